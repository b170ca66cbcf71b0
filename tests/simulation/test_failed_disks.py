"""A bookie continues without a failed disk (`--failing-disks`)."""

import asyncio
import errno

import pytest

from bookkeeper.bookie.disk_failures import MAX_RESTARTS
from bookkeeper.bookie.host.exit_code import ExitCode
from bookkeeper.bookie.host.mounts import REORDERED_REMEDY
from bookkeeper.bookie.storage.engines import DB, SORTED
from bookkeeper.errors import BookKeeperError
from tests.simulator.faults.data_loss import FAIL_DISK
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled
from tests.support.substitutes import substitute_regardless

from .scenario import play, refused

SETTINGS = {
    "ledgerDirectories": "/d0,/d1,/d2",
    "diskFailurePolicy": "continue",
    "diskCheckInterval": 1000,
    "diskFailureTimeoutSec": 3,
}


async def eventually(condition):
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.1)


def fail(s, root, code=errno.EIO):
    s.tap.promises["b1"].lose(s.tap.promises.values())
    s.cluster.machine("b1").disk.failed[root] = code


async def refilled(s):
    cluster = s.cluster
    await eventually(
        lambda: cluster.is_serving("b1") and not cluster.uses_failed_disk("b1") and not cluster.in_limbo("b1")
    )
    return cluster.bookies["b1"]


async def three_writers(s, **quorums):
    """One writer for each directory, in their order."""
    bk = await s.connect("w")
    writers = [await s.create(bk, **quorums) for _ in range(3)]
    for writer in writers:
        await s.append(writer, 4)
    await asyncio.sleep(2)
    return sorted(writers, key=lambda writer: writer.id % 3)


async def held(s, writer):
    return list(await s.on("b1", s.cluster.bookies["b1"].storage.list_entries(writer.id)))


@pytest.mark.parametrize("code", [errno.EIO, errno.EROFS], ids=errno.errorcode.get)
@pytest.mark.parametrize("engine", [DB, SORTED])
def test_each_failed_disk_is_substituted_and_refilled(engine, code):
    async def scenario(s):
        writers = await three_writers(s)
        for count, root in enumerate(("/d0", "/d1"), 1):
            fail(s, root, code)
            bookie = await refilled(s)
            assert len(bookie.health().substitutes) == count
            assert not bookie.state.read_only
            assert [await held(s, writer) for writer in writers] == [[0, 1, 2, 3]] * 3
        later = await three_writers(s, ack=3)
        s.cluster.machine("b1").power_off()
        assert await s.cluster.start_bookie("b1")
        assert not s.cluster.in_limbo("b1")
        assert [await held(s, writer) for writer in (*writers, *later)] == [[0, 1, 2, 3]] * 6

    play(scenario, settings=SETTINGS | {"ledgerStorageClass": engine})


def test_only_the_ledgers_of_the_failed_disk_are_fenced():
    async def scenario(s):
        writers = await three_writers(s)
        fail(s, "/d1")
        bookie = await refilled(s)
        assert [bookie.storage.is_fenced(writer.id) for writer in writers] == [False, True, False]
        await s.append(writers[0])
        await refused(s, writers[1])

    play(scenario, settings=SETTINGS)


def test_the_only_replica_is_never_denied_and_the_journal_returns_what_it_has(monkeypatch):
    substitute_regardless(monkeypatch)

    async def scenario(s):
        writers = await three_writers(s, ensemble=1, write=1, ack=1)
        await s.on("b1", s.cluster.bookies["b1"].parts.checkpointer.flush())
        await s.append(writers[1], 2)
        fail(s, "/d1")
        await eventually(lambda: s.cluster.is_serving("b1") and s.cluster.bookies["b1"].substitutes)
        assert list(await s.on("b1", s.cluster.bookies["b1"].storage.held_entries(writers[1].id))) == [4, 5]
        reader = await s.connect("r")
        await s.recover(reader, writers[0].id)
        with pytest.raises(BookKeeperError):
            await s.recover(reader, writers[1].id)
        assert not s.stored(writers[1]).closed

    play(scenario, bookies=1, settings=SETTINGS | {"flushInterval": 10**6})


@pytest.mark.parametrize("engine", [DB, SORTED])
def test_a_power_loss_at_any_step_of_a_substitution_loses_no_fence(engine):
    def crash_after(calls):
        async def scenario(s):
            writers = await three_writers(s)
            await s.recover(await s.connect("r"), writers[0].id)
            machine = s.cluster.machine("b1")
            machine.kill()
            fail(s, "/d0")
            machine.disk.faults.crash_after_calls = calls
            started = await s.cluster.start_bookie("b1")
            machine.power_off()
            assert await s.cluster.start_bookie("b1")
            assert s.cluster.bookies["b1"].storage.is_fenced(writers[0].id)
            await refilled(s)
            assert [await held(s, writer) for writer in writers] == [[0, 1, 2, 3]] * 3
            return started

        return play(scenario, seed=calls, settings=SETTINGS | {"ledgerStorageClass": engine})

    assert any(crash_after(calls) for calls in range(10, 2000, scaled(97, 1)))


def test_a_bookie_that_cannot_refill_asks_autorecovery():
    async def scenario(s):
        writers = await three_writers(s)
        s.cluster.overrides["b1"] = {"forceReadOnlyBookie": True}
        s.cluster.machine("b1").kill()
        fail(s, "/d2")
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(10)
        marks = s.cluster.driver("b1").underreplication
        found = [await s.on("b1", marks.info(writer.id)) for writer in writers]
        assert [mark and list(mark.replicas) for mark in found] == [None, None, ["b1:3181"]]

    play(scenario, settings=SETTINGS)


def test_a_passing_error_restarts_the_bookie_on_the_same_disks_but_not_for_ever():
    async def scenario(s):
        storage_failed = OSError(errno.EIO, "a bad sector")
        for _ in range(MAX_RESTARTS):
            before = s.cluster.bookies["b1"]
            s.cluster.machine("b1").incarnation.context.run(before.storage._has_failed, storage_failed)
            await eventually(lambda before=before: s.cluster.bookies["b1"] is not before and s.cluster.is_serving("b1"))
            assert not s.cluster.bookies["b1"].substitutes
        fail(s, "/d0")
        await eventually(lambda: not s.cluster.is_up("b1"))
        assert s.cluster.exit_codes["b1"] is ExitCode.BOOKIE_EXCEPTION

    play(scenario, settings=SETTINGS)


@pytest.mark.parametrize("root", ["/d1", "/journal"])
def test_the_exit_policy(root):
    async def scenario(s):
        fail(s, root)
        await eventually(lambda: not s.cluster.is_up("b1"))
        assert s.cluster.exit_codes["b1"] is ExitCode.BOOKIE_EXCEPTION
        assert not await s.cluster.start_bookie("b1")

    play(scenario, settings=SETTINGS | {"diskFailurePolicy": "exit"})


def test_a_failed_journal_leaves_reads_and_promises_nothing_more():
    async def scenario(s):
        writers = await three_writers(s, ensemble=1, write=1, ack=1)
        reader = await s.connect("r")
        await s.recover(reader, writers[0].id)
        bookie, disk = s.cluster.bookies["b1"], s.cluster.machine("b1").disk
        disk.failed["/journal"] = errno.EIO
        with pytest.raises(BookKeeperError):
            await s.append(writers[1])
        await asyncio.sleep(30)
        assert (bookie.serving, bookie.state.read_only, bookie.health().failed_journals) == (True, True, ["/journal"])
        assert not bookie.health().stalled
        await s.recover(reader, writers[0].id)
        with pytest.raises(BookKeeperError):
            await s.recover(reader, writers[2].id)
        assert not bookie.storage.is_fenced(writers[2].id)
        assert not any(partition.dirty for partition in bookie.storage.directories)

    play(scenario, bookies=1, settings=SETTINGS | {"flushInterval": 10**6})


def test_seeds():
    reports = [run_seed(seed, Options(failing_disks=True)) for seed in range(scaled(1, 30))]
    assert not {report.seed: report.violation for report in reports if report.violation}, "replay: --failing-disks"
    assert any(FAIL_DISK in report.injected for report in reports)


@pytest.mark.parametrize("order_returns", [False, True])
def test_a_failed_disk_is_substituted_after_the_directories_were_reordered(order_returns):
    async def scenario(s):
        writers, cluster = await three_writers(s), s.cluster
        reordered = {"ledgerDirectories": "/d2,/d1,/d0", "allowStorageExpansion": True}
        await cluster.stop_bookie("b1")
        cluster.overrides["b1"] = reordered
        await s.start("b1")
        cluster.machine("b1").kill()
        fail(s, "/d0")
        if order_returns:  # the labels then look as if two mounts were swapped
            cluster.overrides["b1"] = {}
            assert not await cluster.start_bookie("b1")
            assert REORDERED_REMEDY in cluster.refusals["b1"]
            cluster.overrides["b1"] = reordered
        await s.start("b1")
        assert len((await refilled(s)).health().substitutes) == 1
        assert [await held(s, writer) for writer in writers] == [[0, 1, 2, 3]] * 3

    play(scenario, settings=SETTINGS | {"ledgerStorageClass": SORTED})
