"""Replaced bookies, stale metadata reads and restored metadata in the simulator."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from bookkeeper.bookie.storage.db_storage import DbLedgerStorage
from bookkeeper.bookie.storage.gc.store_guard import StoreGuard
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords
from bookkeeper.protocol import v3
from bookkeeper.protocol.digest import master_key
from bookkeeper.protocol.messages import AddRequest, Flags
from tests.simulator.checkers.history import Violation
from tests.simulator.faults.data_loss import FORMAT
from tests.simulator.runner import run_seed
from tests.simulator.workloads.ledgers.programs import PASSWORD
from tests.simulator.workloads.options import Options
from tests.simulator.world.stale_reads import STALE_READ
from tests.support.scale import scaled

from .scenario import BOOKIES, play, refused
from .test_empty_bookie import move_to_spares, storage

FREQUENT_GC = {"gcWaitTime": 1000}


def test_random_runs_with_replaced_bookies_and_stale_reads():
    reports = []
    for seed in range(30):
        reports.append(run_seed(seed, Options(replacing=True, stale_reads=True)))
        if len(reports) >= scaled(2, 30) and any(FORMAT in report.injected for report in reports):
            break
    failed = {report.seed: report.violation for report in reports if report.violation}
    assert not failed, "replay: python -m tests.simulator --replacing --stale-reads --seed N"
    assert any(FORMAT in report.injected for report in reports)


def test_recovery_through_a_lagging_replica_finds_the_newest_ensemble():
    async def scenario(s):
        replicas = s.cluster.use_replicas()
        writer = await s.create(await s.connect("w"), 2, 2, 2)
        await s.append(writer, 2)
        r = await s.connect("r")
        replicas.lag("r")
        old = s.stored(writer)
        name = old.last_ensemble[1][0].partition(":")[0]
        await s.cluster.stop_bookie(name)
        await s.append(writer, 2)
        await s.start(name)
        seen = await s.on("r", r.context.driver.ledgers.read(writer.id))
        assert seen.value.ensembles == old.ensembles != s.stored(writer).ensembles
        assert STALE_READ in s.world.seen
        await s.recover(r, writer.id)
        assert s.stored(writer).last_entry_id == 3

    play(scenario)


async def over_replicated(s):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer)
    old = await move_to_spares(s, await s.connect("r"), writer)
    await asyncio.sleep(15)
    for name in old:
        await s.cluster.stop_bookie(name)
        assert await s.cluster.start_bookie(name)
        assert not await s.on(name, storage(s, name).has_entries(writer.id))
    await asyncio.sleep(1)
    await refused(s, writer)


def test_collecting_an_over_replicated_ledger_keeps_its_fence(monkeypatch):
    settings = {**FREQUENT_GC, "gcOverreplicatedLedgerWaitTime": 1000}
    play(over_replicated, bookies=4, settings=settings)
    monkeypatch.setattr(DbLedgerStorage, "drop_entries", DbLedgerStorage.delete_ledger)
    with pytest.raises(Violation):
        play(over_replicated, bookies=4, settings=settings)


def test_a_bookie_accepts_copies_of_a_ledger_that_it_collected_as_over_replicated():
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 2, 2, 2)
        await s.append(writer)
        r = await s.connect("r", protocol="v3")
        name, _ = await move_to_spares(s, r, writer)
        copy = await s.on(name, storage(s, name).read_entry(writer.id, 0))
        await asyncio.sleep(15)
        assert not await s.on(name, storage(s, name).has_entries(writer.id))

        async def replicate():
            result = asyncio.get_running_loop().create_future()
            sink = SimpleNamespace(
                on_add_responses=lambda _, stored, _failed: result.set_result(stored),
            )
            request = AddRequest(
                ledger_id=writer.id, entry_id=0, master_key=master_key(PASSWORD), entry=copy, flags=Flags.RECOVERY_ADD
            )
            channel = r.context.bookies.open_add_channel(s.cluster.bookie_id(name), writer.id, sink, version=3)
            channel.send(v3.encode_request(request))
            return await result

        assert await s.on("r", replicate()) == [0]
        assert await s.on(name, storage(s, name).read_entry(writer.id, 0)) == copy

    play(scenario, bookies=4, settings={**FREQUENT_GC, "gcOverreplicatedLedgerWaitTime": 4000})


def test_a_refill_is_visible_from_registration_until_it_is_complete():
    async def scenario(s):
        await s.append(await s.create(await s.connect("w"), 2, 2, 2))
        s.cut("b1", "b2")
        s.cluster.format_bookie("b1")
        assert await s.cluster.start_bookie("b1")
        assert await s.on("w", BookieRecords(s.cluster.driver("w")).refilling()) == [s.cluster.bookie_id("b1")]
        s.cut("b1", "b2", False)
        while await s.on("w", BookieRecords(s.cluster.driver("w")).refilling()):
            await asyncio.sleep(0.1)
        assert not storage(s, "b1").is_limbo(0)
        await s.check("b1")

    play(scenario, bookies=2)


async def restored(s, *, stopped=(), age=0):
    """One ledger is older than the backup. Another is newer, and `age` seconds old at the restore."""
    bk = await s.connect("w")
    older = await s.create(bk)
    await s.append(older, 2)
    snapshot = s.cluster.snapshot_metadata()
    await s.append(older, 2)
    newer = await s.create(bk)
    await s.append(newer, 3)
    await asyncio.sleep(age)
    for name in stopped:
        s.cluster.machine(name).power_off()
    s.cluster.restore_metadata(snapshot)
    s.metadata.restored(s.cluster.store)
    await s.start(*stopped)
    await asyncio.sleep(20)
    for name in BOOKIES:
        assert storage(s, name).ledger_exists(newer.id), "collected after the restore"
        await s.check(name)
    r = await s.connect("r")
    assert (await s.create(r)).id > newer.id
    await s.recover(r, older.id)
    assert s.stored(older).last_entry_id == 3


@pytest.mark.parametrize("age", [0.1, 15])
@pytest.mark.parametrize("stopped", [(), BOOKIES])
def test_a_restore_deletes_no_entries_and_reuses_no_id(stopped, age):
    """MF-9."""
    play(partial(restored, stopped=stopped, age=age), settings=FREQUENT_GC)


def test_an_undetected_restore_deletes_entries(monkeypatch):
    async def no_sign(*_):
        return None

    monkeypatch.setattr(StoreGuard, "_sign_of_restore", no_sign)
    with pytest.raises(AssertionError, match="collected after the restore"):
        play(restored, settings=FREQUENT_GC)
