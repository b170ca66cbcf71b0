"""The clusters of `extended.py` open with all their state, and their compaction continues."""

import asyncio
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

import bookkeeper
import bookkeeper.sync
from bookkeeper.bookie.storage.entry_log.directories import list_logs
from bookkeeper.bookie.storage.entry_log.removed import RemovedLogs
from bookkeeper.bookie.storage.entry_log.writer import last_log_id
from bookkeeper.errors import LedgerRecoveryError
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.lost_entries import lost_entries
from bookkeeper.protocol.digest import master_key
from bookkeeper.protocol.messages import Status
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.acls import Acls
from tests.simulator.workloads.broker.client import encode_batch
from tests.support.bookie import RawClient, add

from . import cluster, extended
from .archives import archives, case, engine_of
from .cluster import ENTRIES
from .disks import ONE_COPY, running
from .extended import MOVED, PACKED, PARTLY_LOST
from .operated import BATCH, command, fetch_all, serving, succeeded

SINCE_0_4_0 = [case(each) for each in archives("extended") if each.parent.name != "803591b7"]

pytestmark = pytest.mark.long


@pytest.fixture(params=[*map(case, archives("extended"))])
def archive(request):
    return request.param


@pytest.fixture
def engine(archive, upgraded):
    """The storage engine of the cluster in the working directory."""
    return engine_of(archive)


def test_stored_state_is_read_and_compacted_again(engine):
    with bookkeeper.sync.connect(cluster.URI) as client, cluster.running(client, engine):
        check_accepted_loss(client)
        check_stream()
        asyncio.run(check_topics())
        asyncio.run(check_dropped_copy())


async def test_backup_restores_acls_and_compaction(engine):
    for path in Path().glob("meta.db*"):
        path.rename(f"lost-{path}")
    command("metadata", "restore", "backup", "--uri", cluster.URI)
    async with bookkeeper.open_namespace(cluster.NAMESPACE) as namespace:
        assert await Acls(namespace).read() == extended.ACLS
        assert (await namespace.policy("prices")).compaction == extended.POLICY


@pytest.mark.parametrize("archive", SINCE_0_4_0)
def test_packed_fences_refuse_adds_before_and_after_unpacking(engine):
    async def try_adds(*ids):
        raw = RawClient(*await asyncio.open_connection("127.0.0.1", port))
        with closing(raw.writer):
            return [(await raw.v2(add(each, 50, master_key=master_key(b"s")))).status for each in ids]

    def check_fence():
        with running(engine, names=(PACKED,), bookiePort=port) as client:
            unfenced = client.create_ledger(**cluster.SHAPE | ONE_COPY | {"ensemble_size": 1})
            assert asyncio.run(try_adds(MOVED, unfenced.id)) == [Status.EFENCED, Status.EOK]

    port = free_port()
    check_fence()
    assert re.search(r"unpacked [1-9]", command("disks", "unpack-fences", "--conf", f"{PACKED}.conf"))
    check_fence()


@pytest.mark.parametrize("archive", SINCE_0_4_0)
def test_removed_logs_do_not_count_as_lost(engine):
    files, directories = RealRuntime().files, [str(path) for path in Path("b2").glob("disk*/current")]
    [record] = Path("b2").rglob("REMOVED_LOGS")
    sharing = [str(record.parent)] if engine == "db" else directories  # one sequence of ids
    present = sorted(log_id for each in sharing for log_id in list_logs(files, each))
    last = max(last_log_id(files, each) for each in sharing)
    assert len(present) <= last
    assert RemovedLogs(files, str(record.parent), present, last).unexplained == []


def check_accepted_loss(client):
    metadata = client.get_ledger_metadata(PARTLY_LOST)
    lost = range(metadata.ensemble_at(0).index("gone"), len(ENTRIES), 3)
    assert list(lost_entries(metadata)) == list(lost)
    with client.open_ledger(PARTLY_LOST, password=b"s") as reader:
        for entry_id in set(range(len(ENTRIES))) - set(lost):
            assert [entry.data for entry in reader.read(entry_id, entry_id)] == [ENTRIES[entry_id]]


async def check_dropped_copy():
    """Reopen the ledger on the bookie that dropped it, as a restore can. Recovery must not close it as empty."""
    driver = open_driver(cluster.URI, RealRuntime())
    async with bookkeeper.connect(driver=driver) as client:
        stored = await client.get_versioned_metadata(MOVED)
        reopened = replace(stored.value, state=bookkeeper.LedgerState.OPEN, last_entry_id=-1, length=0)
        await driver.ledgers.write(MOVED, reopened.with_ensemble(0, ["b2"]), stored.version)
        with pytest.raises(LedgerRecoveryError):
            await client.recover_ledger(MOVED, password=b"s")


def check_stream():
    def records():
        with namespace.open_reader("prices", tail=False) as reader:
            return [(record.sequence_id, record.key, record.value) for record in reader]

    kept = [(3, b"c", b"1"), (4, b"b", None), (5, b"d", b"1")]
    with cluster.open_namespace() as namespace:
        for _ in range(2):  # the first run only notes orphans
            namespace.maintain(orphan_grace=0)
        assert records() == [(1, b"a", b"2"), *kept]
        extended.append_segment(namespace, [(b"a", b"3")])
        namespace.compact("prices", force=True)
        assert records() == [*kept, (6, b"a", b"3")]


async def check_topics():
    async with serving(with_acls=True) as (namespace, kafka, _):
        assert await Acls(namespace).read() == extended.ACLS
        assert await fetch_all(kafka, "compressed", 0) == dict(enumerate(extended.COMPRESSED))
        assert await fetch_all(kafka, "table", 0) == extended.survivors(1)
        [topic] = (await kafka.call(None, "Metadata", topics=[{"name": "table"}]))["topics"]
        declared = int(extended.DECLARED_FACTOR.read_text()) if extended.DECLARED_FACTOR.exists() else 5
        assert len(topic["partitions"][0]["replica_nodes"]) == declared
        last = await succeeded(kafka, kafka.produce, "table", 0, encode_batch(BATCH))
    await extended.wait_for_cleaner(last["base_offset"] // len(BATCH) + 1)
