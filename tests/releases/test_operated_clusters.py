"""The clusters of `operated.py` keep their data through the background work, a restart and the return of a disk."""

import asyncio
import contextlib
from pathlib import Path

import pytest

import bookkeeper
import bookkeeper.sync
from bookkeeper.client.placement.mapping import read_assignments
from bookkeeper.errors import NoSuchLedgerError
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.rebalance_status import read_status
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.groups import read_groups
from tests.support.waiting import until, wait_until

from . import cluster, operated
from .archives import archives, case, engine_of, is_older
from .cluster import ENTRIES, RECORDS
from .operated import BATCH, succeeded

FREQUENT_COLLECTION = {
    "flushInterval": 200,
    "gcWaitTime": 500,
    "gcOverreplicatedLedgerWaitTime": 500,
    "minorCompactionInterval": 0,
    "majorCompactionInterval": 1,
    "majorCompactionThreshold": 0.99,
}


@pytest.fixture(params=[case(each, long=is_older(each) or engine_of(each) != "db") for each in archives("operated")])
def archive(request):
    return request.param


@pytest.fixture
def engine(archive, upgraded):
    """The storage engine of the cluster in the working directory."""
    return engine_of(archive)


def test_data_survives_background_work(engine):
    with bookkeeper.sync.connect(cluster.URI) as client:
        with cluster.running(client, engine, **FREQUENT_COLLECTION):
            check_ledgers(client)
            asyncio.run(check_members())
            asyncio.run(resume_producer_and_run_retention())
            with cluster.open_namespace() as namespace:
                for _ in range(2):  # the first run only notes orphans
                    namespace.maintain(orphan_grace=0)
            wait_for_garbage_collection(client)
        assert not Path("b1/disk1").exists()
        Path("b1/disk1").mkdir()
        operated.command("shell", "restore-disk", "b1/disk1", "--conf", "b1.conf")
        with cluster.running(client, engine):
            check_ledgers(client)
            check_streams()
            asyncio.run(check_topics())


async def test_placement_and_rebalance_records_are_read(engine):
    driver = open_driver(cluster.URI, RealRuntime())
    await driver.open()
    try:
        assigned, (status, running) = await read_assignments(driver.tree), await read_status(driver)
    finally:
        await driver.close()
    assert assigned.racks == {"b1": "/rack-b1", "b2": "/rack-b2"}
    assert assigned.groups == {"b1": {"fast"}, "b2": {"fast"}}
    assert (status.finished, running) == (True, False)
    assert status.moved_ledgers > 0


async def test_backup_restores_the_topics(engine):
    for path in Path().glob("meta.db*"):
        path.rename(f"lost-{path}")
    operated.command("metadata", "restore", "backup", "--uri", cluster.URI)
    async with bookkeeper.open_namespace(cluster.NAMESPACE) as namespace:
        await check_topic_list(namespace)


@pytest.mark.long
def test_a_backup_from_before_the_upgrade_rolls_forward_and_needs_no_second_upgrade(engine):
    async def delete_topic():
        async with bookkeeper.open_namespace(cluster.NAMESPACE) as namespace:
            await Topics(namespace).delete("both")
            async with namespace.open_writer("later", create=True) as writer:
                await writer.append(b"after the backup")

    async def roll_forward():
        async def only_the_removed_bookie_is_missing():
            return list((await records.status()).unreported) == ["drained"]

        async with bookkeeper.connect_admin(cluster.URI) as admin:
            records = RestoreRecords(
                admin.client.context.driver.unwrapped, (await admin.cluster.identity()).instance_id
            )
            await until(only_the_removed_bookie_is_missing, "the bookies have reported", pause=0.1)
            await admin.roll_forward(force=True)

    async def check_restored():
        async with operated.serving() as (namespace, kafka, _):
            assert await operated.fetch_all(kafka, "default", 0) == dict(enumerate(BATCH * 2))
            assert await Topics(namespace).get("both") is None
            async with namespace.open_reader("later", tail=False) as reader:
                assert [record.payload async for record in reader] == [b"after the backup"]

    with bookkeeper.sync.connect(cluster.URI) as client, cluster.running(client, engine):
        asyncio.run(delete_topic())
    for path in Path().glob("meta.db*"):
        path.rename(f"lost-{path}")
    operated.command("metadata", "restore", "backup", "--uri", cluster.URI)
    with bookkeeper.sync.connect(cluster.URI) as client, cluster.running(client, engine):
        asyncio.run(roll_forward())
        asyncio.run(check_restored())


def wait_for_garbage_collection(client):
    def is_collected(bookie):
        with contextlib.suppress(NoSuchLedgerError):
            return not list(client.list_entries_of(writer.id, bookie))
        return True

    with client.create_ledger(**cluster.SHAPE) as writer:
        writer.append(b"garbage")
    client.delete_ledger(writer.id)
    wait_until(lambda: all(map(is_collected, cluster.BOOKIES)), "the deleted ledger is collected")


async def resume_producer_and_run_retention():
    async def has_expired():
        return (await succeeded(kafka, kafka.list_offset, "expiring", 0, -2))["offset"] == count

    async with operated.serving() as (namespace, kafka, _):
        for number in range(3):  # two retries, which must be recognised, and a new batch
            await operated.produce(kafka, number)
        await Topics(namespace).create("expiring", 1, {"retention.ms": "1"})
        for count in (1, 2):  # the second expiry shows that the first pass has ended
            async with namespace.open_writer("expiring/0") as writer:
                await writer.append(bookkeeper.KeyedRecord(value=b"expiring").encode())
            await until(has_expired, f"record {count} expires", pause=0.1)


def check_ledgers(client):
    assert operated.is_replicated(client)
    for ledger_id in (*operated.REPLICATED, *operated.SINGLE):
        with client.open_ledger(ledger_id, password=b"s") as reader:
            assert [entry.data for entry in reader] == ENTRIES


def check_streams():
    with cluster.open_namespace() as namespace:
        policy = namespace.policy("retained")
        assert (policy.retention.max_age, policy.placement) == (operated.CENTURY, bookkeeper.BookieGroups(("fast",)))
        with namespace.open_reader("retained", tail=False) as reader:
            assert [record.payload for record in reader] == RECORDS[8:]
        with namespace.open_reader("widened", tail=False) as reader:
            assert [record.row for record in reader] == operated.WIDENED


async def check_members():
    async with bookkeeper.open_namespace(cluster.NAMESPACE) as namespace:
        (member,) = (await read_groups(namespace))["members"].members
    assert (member.instance_id, sorted(member.partitions)) == ("static", [("default", 0), ("default", 1)])


async def check_topic_list(namespace):
    stored = await Topics(namespace).stored()
    assert stored["retained"].adopted
    for name, configs in operated.TOPICS.items():
        assert stored[name].partitions == 2
        assert stored[name].configs in (configs, configs | operated.UNCOMPACTED)


async def check_topics():
    """Overwritten keys and tombstones stay: 0.2.0 promised that, and later recordings have a compaction lag."""
    async with operated.serving() as (namespace, kafka, _):
        await check_topic_list(namespace)
        for partition in operated.PARTITIONS:
            assert await operated.fetch_all(kafka, *partition) == dict(enumerate(BATCH * 3)), partition
        for topic, index, offset in (("delete", 0, 3), ("compact", 1, 6)):
            assert (await succeeded(kafka, kafka.committed, "billing", topic, index))["committed_offset"] == offset
