"""The outcomes of transactions survive the loss of the metadata store (spec broker §10.6)."""

import asyncio
from io import BytesIO

import pytest

from bookkeeper.administration import Admin
from bookkeeper.administration.backup.export import write_backup
from bookkeeper.administration.backup.files import verify
from bookkeeper.administration.backup.restore import restore
from bookkeeper.errors import StreamStateError
from bookkeeper.metadata.cluster_state.backup_file import BackupError, Header
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.streams.catalog.namespaces import bind
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.groups import StoredGroup, encode_change, group_change, removal_change, replay
from bookkeeper.topics.partition_writer import GroupLogWriter
from tests.simulator.workloads.broker.client import KafkaRecord
from tests.simulator.workloads.streams.base import namespace_of

from .rig import CLIENT, simulated
from .test_transactions import end, fetched, producer, read, send

pytestmark = pytest.mark.slow

URI = "memory://test"
LOG = "__consumer_offsets/0"


async def back_up(k):
    driver, backup = k.sim.cluster.driver(CLIENT), BytesIO()
    await bind(driver.tree, k.ns.path, encode_binding(Binding.to(URI)))
    header = Header(instance_id=await driver.admin.instance_id(), time_ms=k.now_ms(), layout=None)
    await write_backup(driver, header, [k.ns.path], backup)
    return backup


async def restore_store(k, backup, **options):
    cluster, runtime = k.sim.cluster, k.sim.cluster.client_runtime(CLIENT)
    for name in list(k.brokers.running):
        k.brokers.kill(name)
    cluster.restore_metadata({table: [] for table in Table})
    await k.ns.client.close()
    await (driver := MemoryDriver(cluster.store, runtime, name=CLIENT)).open()
    await restore(runtime, driver, URI, backup, verify(backup), **options)
    await driver.close()
    await asyncio.sleep(15)
    k.ns = namespace_of(k.sim, await cluster.client(runtime).__aenter__(), path=k.ns.path)


async def lose_store(k, backup, **options):
    """Restore a backup, and return the report of rolling forward."""
    await restore_store(k, backup, **options)
    report = await Admin(k.ns.client).roll_forward()
    await k.restart()
    return report


async def transact(p, values):
    """Commit each letter before x, and abort the others."""
    for value in values:
        await send(p, value)
        await end(p, value < "x")


@pytest.mark.parametrize("backup_has_transactions", [False, True])
@simulated(bookie_settings={"gcWaitTime": 10_000, "flushInterval": 5000})
async def test_aborts_stay_hidden_after_the_log_has_dropped_their_records(k, backup_has_transactions, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", 1)
    await k.create()
    await k.commit(0)
    if backup_has_transactions:
        await transact(await producer(k), "x")
    backup = await back_up(k)
    await transact(await producer(k), "aybz")
    await k.restart()
    for offset in [1] * 30 + [2]:
        await k.commit(offset)
        await asyncio.sleep(0.5)
    assert await (await Stream.load(k.ns.context, LOG)).truncation().free()  # as after seven days
    await asyncio.sleep(25)
    report = await lose_store(k, backup)
    assert [each.name for each in report.streams if each.gaps] == [LOG]
    assert (await read(k), await k.committed()) == ("ab", 2)


@simulated()
async def test_a_failed_batch_that_a_restore_finds_on_the_bookies_stays_aborted(k):
    await k.create()
    await transact(p := await producer(k), "a")
    backup = await back_up(k)
    await send(p, "x")
    for bookie in k.sim.cluster.names:
        k.sim.mute(bookie, "k1", True)
    failed = await k.client.produce("t", 0, p.batch("t", 0, [KafkaRecord(b"y")]), p.name)
    k.sim.world.heal()
    assert failed["error_code"]
    await producer(k)
    assert await fetched(k, committed=False) == "ax"
    await lose_store(k, backup)
    assert (await read(k), await fetched(k, committed=False)) == ("a", "axy")


@pytest.mark.parametrize("replaced", [True, False])
@simulated()
async def test_a_gap_in_a_log_matters_only_without_a_later_snapshot(k, replaced):
    async def write(change):
        writer = await GroupLogWriter.open(k.ns, "log")
        await writer.append(*encode_change(change))
        await writer.close()

    await k.ns.create("log")
    groups = {"g": StoredGroup(generation=3)}
    for change in (
        removal_change("a"),
        removal_change("b"),
        {"snapshot": [group_change(*each) for each in groups.items()]} if replaced else removal_change("c"),
    ):
        await write(change)
    await k.ns.client.delete_ledger((await k.ns.info("log")).segments[1].ledger_id, ignore_stream=True)
    if replaced:
        assert (await replay(k.ns, "log")).groups == groups
    else:
        with pytest.raises(StreamStateError, match="log has lost sequence ids 1 to 1"):
            await replay(k.ns, "log")


@simulated()
async def test_a_backup_with_transactions_must_roll_forward(k):
    await k.create()
    await transact(await producer(k), "a")
    with pytest.raises(BackupError, match="aborted records"):
        await lose_store(k, await back_up(k), roll_forward=False)
    assert not k.sim.cluster.store.records(Table.TREE)


@simulated()
async def test_a_topic_that_was_deleted_without_a_receipt_leaves_no_aborted_records(k):
    k.ns.context.decisions.enabled = False
    await k.create()
    await transact(p := await producer(k), "a")
    backup = await back_up(k)
    await transact(p, "x")
    await k.ns.topics.delete("t")
    await k.create()
    await transact(await producer(k), "byc")
    await lose_store(k, backup)
    [aside] = [name async for name in k.ns.list(recursive=True) if ".restored-" in name]
    async with k.ns.open_reader(aside, tail=False) as reader:
        assert ([each async for each in reader], await read(k)) == ([], "bc")
