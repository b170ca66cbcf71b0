"""Random seeds with autorecovery (`--healing`)."""

from __future__ import annotations

import pytest

from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.types import BookieId, LedgerState
from tests.simulator.checkers.history import Violation
from tests.simulator.checkers.metadata_states import check_step
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled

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
