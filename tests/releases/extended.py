"""Writes a cluster with the stored formats that 0.3.0 added, like `operated.py`.

It has compacted segments, ACLs, a declared replication factor, compressed and large Kafka records, an accepted loss
and a bookie's record of a dropped copy. The other recordings hold the ingest checkpoint and `lastSynced`.
From 0.4.0 on, it also has a list of removed entry logs, and a third bookie with packed fences.
"""

import asyncio
import contextlib
import gzip
import shutil
import sys
from pathlib import Path

import bookkeeper
import bookkeeper.config
import bookkeeper.sync
from bookkeeper.errors import NoSuchLedgerError
from bookkeeper.topics.acls import Acl, Acls, Operation, PatternType, Permission, ResourceType
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch, encode_records
from tests.support.waiting import until, wait_until

from . import cluster
from .operated import BATCH, CENTURY, command, fetch_all, serving, succeeded, write_ledgers

MOVED, PARTLY_LOST = 0, 1  # ledger ids
GZIP = 1
DECLARED_FACTOR = Path("replication-factor")
"""Recordings up to 0.7.0 lack this file, and declare 5."""
HAS_PACKED_FENCES = "packedFencesThreshold" in bookkeeper.config.ServerConfiguration.model_fields
PACKED = "packed"  # a bookie
COMPRESSED = [KafkaRecord(b"text " * 100, b"key", 1_700_000_000_000), KafkaRecord(bytes(2_000_000), None, 1)]
ACLS = {
    Acl("User:shop", Operation.WRITE, ResourceType.TOPIC, "shop.", PatternType.PREFIXED),
    Acl("User:*", Operation.READ, ResourceType.GROUP, "billing", permission_type=Permission.DENY, host="127.0.0.1"),
}
TABLE = {
    "cleanup.policy": "compact",
    "min.cleanable.dirty.ratio": "0",
    "delete.retention.ms": str(CENTURY * 1000),
    "file.delete.delay.ms": str(CENTURY * 1000),  # so the replaced ledgers are still listed
}
POLICY = bookkeeper.CompactionPolicy(delete_retention=CENTURY, grace=0)
SEGMENTS = [[(b"a", b"1")], [(b"a", b"2"), (b"b", b"1"), (b"c", b"1")], [(b"b", None), (b"d", b"1")]]
"""Keys and values. Compaction empties the first segment, leaves a gap in the second, and keeps all of the third."""


def move_and_lose_copies(client, engine):
    def is_dropped():
        with contextlib.suppress(NoSuchLedgerError):
            return not list(client.list_entries_of(MOVED, "b2"))
        return True

    collecting = {"flushInterval": 200, "gcWaitTime": 500, "gcOverreplicatedLedgerWaitTime": 500}
    with cluster.running(client, engine, names=("b2",)):
        write_ledgers(client, [MOVED], ensemble_size=1, write_quorum=1, ack_quorum=1)
    with cluster.running(client, engine, **collecting):
        command("shell", "recover", "-f", "b2", "--uri", cluster.URI)
        wait_until(is_dropped, "the surplus copy is dropped")
        if HAS_PACKED_FENCES:
            wait_until(lambda: any(Path("b2").rglob("REMOVED_LOGS")), "its entry log is removed")
    with cluster.running(client, engine, names=(*cluster.BOOKIES, "gone")):
        write_ledgers(client, [PARTLY_LOST], ensemble_size=3, write_quorum=1, ack_quorum=1)
    shutil.rmtree("gone")


def append_segment(namespace, pairs):
    with namespace.open_writer("prices") as writer:
        writer.append_batch([bookkeeper.KeyedRecord(key=key, value=value).encode() for key, value in pairs])


def write_stream():
    with cluster.open_namespace(create=True) as namespace:
        namespace.create("prices")
        namespace.set_policy(bookkeeper.StreamPolicy(codec=bookkeeper.Codec.KV1, compaction=POLICY), "prices")
        for pairs in SEGMENTS:
            append_segment(namespace, pairs)
        assert namespace.compact("prices").removed == 2


def survivors(batches):
    """The records of the topic `table` by offset, once this many copies of `BATCH` are compacted."""
    return dict(enumerate(BATCH[1:], (batches - 1) * len(BATCH) + 1))


async def wait_for_cleaner(batches):
    async def is_compacted():
        return await fetch_all(kafka, "table", 0) == survivors(batches)

    async with serving(with_acls=True) as (_, kafka, _):
        await until(is_compacted, "the topic is compacted", pause=0.1)


async def write_topics():
    async with serving(with_acls=True) as (namespace, kafka, _):
        await Acls(namespace).add(ACLS)
        await Topics(namespace).create("table", 1, TABLE, replication_factor=3)  # a higher one needs as many bookies
        DECLARED_FACTOR.write_text("3")
        await Topics(namespace).create("compressed")
        await succeeded(kafka, kafka.produce, "table", 0, encode_batch(BATCH))
        batch = encode_batch(COMPRESSED, flags=GZIP, body=gzip.compress(encode_records(COMPRESSED)))
        await succeeded(kafka, kafka.produce, "compressed", 0, batch)
    await wait_for_cleaner(1)


def main(engine):
    asyncio.run(cluster.initialize())
    with bookkeeper.sync.connect(cluster.URI) as client:
        move_and_lose_copies(client, engine)
        with cluster.running(client, engine):
            command("losses", str(PARTLY_LOST), "--gone", "gone", "--apply", "--uri", cluster.URI)
            write_stream()
            asyncio.run(write_topics())
            command("metadata", "backup", "backup", "--uri", cluster.URI)
        if HAS_PACKED_FENCES:
            with cluster.running(client, engine, names=(PACKED,), packedFencesThreshold=1):
                assert any(Path(PACKED).rglob("*unpack-fences*"))


if __name__ == "__main__":
    main(*sys.argv[1:])
