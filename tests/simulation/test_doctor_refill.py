"""The doctor warns for as long as a bookie that returned empty lacks entries."""

import asyncio

from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Severity
from bookkeeper.doctor.inspection import inspect_cluster

from .scenario import play


def test_the_doctor_warns_until_the_refill_is_complete():
    async def scenario(s):
        bk = await s.connect("w")

        async def severity():
            snapshot = await s.on("w", inspect_cluster(bk))
            return {finding.name: finding.severity for finding in run_checks(snapshot)}.get("bookie-refilling")

        await s.append(await s.create(bk, 2, 2, 2))
        assert await severity() is None
        s.cut("b1", "b2")
        s.cluster.format_bookie("b1")
        assert await s.cluster.start_bookie("b1")
        assert await severity() is Severity.WARNING
        s.cut("b1", "b2", False)
        while await severity() is not None:
            await asyncio.sleep(1)
        assert not s.cluster.bookies["b1"].storage.is_limbo(0)

    play(scenario, bookies=2)


def test_a_bookie_that_died_during_its_refill_counts_only_while_a_ledger_names_it():
    async def scenario(s):
        bk = await s.connect("w")

        async def refilling():
            return (await s.on("w", inspect_cluster(bk))).refilling

        await s.append(await s.create(bk, 2, 2, 2))
        s.cut("b1", "b2")
        s.cluster.format_bookie("b1")
        assert await s.cluster.start_bookie("b1")
        s.cluster.machine("b1").kill()
        await asyncio.sleep(10)  # its session ends
        assert await refilling() == {"b1:3181"}
        s.history.forget(0)
        await s.on("w", bk.delete_ledger(0))
        assert not await refilling()

    play(scenario, bookies=2)
