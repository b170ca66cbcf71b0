"""Random seeds in which bookies lose acknowledged entries (`--losing`)."""

from __future__ import annotations

from typing import Any

import pytest

from bookkeeper.bookie import bookie as bookie_module
from tests.simulator.faults.data_loss import LOSE_DISK, LOSE_UNSYNCED
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


def test_a_bookie_restores_lost_entries_from_the_others() -> None:
    """BI-24, G12, A4."""
    with_losses = 0
    for seed in range(20):
        report = run_seed(seed, Options(losing=True))
        assert not report.violation, f"replay: --losing --seed {seed}"
        unsynced = any(f"'{key}': False" in report.description for key in ("journalSyncData", "journalWriteData"))
        if LOSE_DISK in report.injected or (LOSE_UNSYNCED in report.injected and unsynced):
            assert any("restored all missing entries" in what for what in report.seen), f"seed {seed}"
            if (with_losses := with_losses + 1) == scaled(2, 4):
                return
    pytest.fail(f"only {with_losses} seeds injected a loss")


@pytest.mark.long
def test_without_protection_some_seed_finds_a_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_protection(*_: Any, **__: Any) -> int:
        return 0

    monkeypatch.setattr(bookie_module, "protect", no_protection)
    assert any(run_seed(seed, Options(losing=True)).violation is not None for seed in range(100))
