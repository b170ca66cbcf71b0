"""Random seeds with autorecovery (`--healing`)."""

from __future__ import annotations

import pytest

from bookkeeper.autorecovery.copying.copy import Copier
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.simulation.checkers.history import Violation
from bookkeeper.simulation.checkers.metadata_states import check_step
from bookkeeper.simulation.runner import run_seed
from bookkeeper.simulation.workloads.options import Options
from bookkeeper.types import BookieId, LedgerState
from tests.support.scale import scaled

from .healing import skip_verification
from .test_autorecovery_mutations import record_changes_first

HEALING = Options(healing=True)


def test_a_ledger_in_recovery_may_be_repaired_before_its_last_fragment_only() -> None:
    """PI-13."""
    a, b, c, d = map(BookieId, ("a:1", "b:1", "c:1", "d:1"))
    before = LedgerMetadata(1, 3, 3, 2, {0: (a, b, c), 8: (b, c, d)}, LedgerState.IN_RECOVERY)
    check_step(before, before.with_ensemble(0, (a, d, c)))
    for other in (before.with_ensemble(8, (b, c, a)), before.with_ensemble(9, (a, b, c))):
        with pytest.raises(Violation, match="changed during recovery"):
            check_step(before, other)


@pytest.mark.parametrize("seed", range(scaled(1, 8)))
def test_every_ledger_ends_fully_replicated(seed: int) -> None:
    """PI-19, LV-5, ACT-19: nothing acknowledged is lost, and repair completes without removing a good replica."""
    report = run_seed(seed, HEALING)
    assert report.violation is None, f"{report.violation}\nreplay with --healing --seed {seed}"


@pytest.mark.long
def test_changing_the_metadata_before_copying_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    record_changes_first(monkeypatch)
    assert any(run_seed(seed, HEALING).violation is not None for seed in range(100))


@pytest.mark.long
def test_copying_nothing_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: object) -> None:
        """Copy nothing."""

    skip_verification(monkeypatch)
    monkeypatch.setattr(Copier, "copy", nothing)
    assert any("has not acknowledged" in (run_seed(seed, HEALING).violation or "") for seed in range(100))
