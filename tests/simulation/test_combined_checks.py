"""The combined workload excuses only what one of its faults explains."""

import asyncio
import errno

import pytest

from bookkeeper.doctor.thresholds import EXAMPLES
from bookkeeper.errors import MetadataError
from tests.simulator.checkers.history import Violation
from tests.simulator.faults.outages import LONG_OUTAGE
from tests.simulator.workloads.combined import restores
from tests.simulator.workloads.combined.liveness import Liveness
from tests.simulator.workloads.combined.restores import Restorer
from tests.simulator.workloads.planned_faults import PlannedFaults
from tests.simulator.world.cluster import STORE

from .scenario import play


def test_a_live_ledger_is_not_excused_by_the_examples_before_it():
    async def scenario(s):
        check, bk = Liveness(s, PlannedFaults(s)), await s.connect("v")
        for _ in range(EXAMPLES + 1):
            await s.on("v", check.strand_a_ledger(bk))
        assert await s.on("v", check.problem(bk)) is None
        s.history.removed.remove(max(s.metadata.ledger_ids()))
        assert "doctor reports unre" in await s.on("v", check.problem(bk))

    play(scenario)


def test_a_stranded_ledger_excuses_no_absent_bookie():
    async def scenario(s):
        faults = PlannedFaults(s)
        check, bk = Liveness(s, faults), await s.connect("v")
        await s.on("v", check.strand_a_ledger(bk))
        await s.cluster.stop_bookie("b4")
        assert "lost-bookies" in await s.on("v", check.problem(bk))
        faults.nemesis.damaged["b4"] = None
        assert await s.on("v", check.problem(bk)) is None

    play(scenario, bookies=4)


def test_only_a_disk_that_is_still_dead_may_be_reported():
    async def scenario(s):
        check, bk = Liveness(s, PlannedFaults(s)), await s.connect("v")
        s.report.injected[LONG_OUTAGE] += 1
        failed = s.cluster.machine("b1").disk.failed
        failed["/ledgers2"] = errno.EIO
        await s.until(lambda: s.cluster.is_serving("b1") and s.cluster.bookies["b1"].substitutes)
        await asyncio.sleep(2)
        assert await s.on("v", check.problem(bk)) is None
        failed.clear()
        assert "disk-failed" in await s.on("v", check.problem(bk))

    settings = {"diskFailurePolicy": "continue", "diskFailureTimeoutSec": 6, "diskCheckInterval": 1000}
    play(scenario, bookies=4, settings={**settings, "ledgerDirectories": "/ledgers1,/ledgers2"})


def test_a_backup_is_repeated_if_a_fault_has_hit_it():
    async def scenario(s):
        await s.create(await s.connect("w"))
        s.cut(restores.OPERATOR, STORE)
        s.world.loop.call_later(30, s.cut, restores.OPERATOR, STORE, False)
        backup = await s.on(restores.OPERATOR, Restorer(s, None, None, None, None)._back_up())
        assert restores.verify(backup).ledgers == 1
        assert s.world.seen["restore: the backup is repeated"]

    play(scenario)


def test_a_backup_that_fails_without_a_fault_fails_the_run(monkeypatch):
    async def refuse(*_):
        raise MetadataError("the namespace keeps changing")

    async def scenario(s):
        await s.on(restores.OPERATOR, Restorer(s, None, None, None, None)._back_up())

    monkeypatch.setattr(restores, "write_backup", refuse)
    with pytest.raises(Violation, match="the backup failed, and no fault explains it"):
        play(scenario)
