"""Writes a lone node with the stored formats that 0.4.0 added, like `operated.py`.

It has rotating backups, records of machines, merged segments, users, ACLs with a range, a stream that has gained
partitions, tables, a topic's export and a checkpoint for each kind of ingested file. `extended.py` and `disks.py`
record what is new in a bookie's files.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import bookkeeper
import bookkeeper.spark
from bookkeeper.client.placement.mapping import read_assignments
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.backup_status import read_statuses
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords
from bookkeeper.runtime.ports import PORTS_VARIABLE, free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.spark.launch import spark_session
from bookkeeper.topics.acls import Acl, Operation, ResourceType
from tests.long.kafka_load import PASSWORD, READER, WRITER
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch
from tests.support.tables import FORMATS, encoded
from tests.support.waiting import until, wait_until

from . import cluster
from .cluster import NAMESPACE, RECORDS, ROOT
from .extended import TABLE
from .operated import CENTURY, serving, succeeded

MACHINE, GONE = "release", "gone:3181"
SETTINGS = {
    "machineId": MACHINE,
    "publishMachinesAsRacks": "true",
    "journalPreAllocSizeMB": 1,
    "directMemoryBudgetMb": 32,
    "diskUsageThreshold": 0.999,
    "diskUsageWarnThreshold": 0.998,
}
MERGING = bookkeeper.MergingPolicy(min_segments=2, grace=CENTURY)
ACLS = [
    Acl(f"User:{READER}", Operation.READ, ResourceType.GROUP, "*"),
    Acl(f"User:{READER}", Operation.READ, ResourceType.TOPIC, "*"),
    Acl(f"User:{WRITER}", Operation.WRITE, ResourceType.TOPIC, "*", host="127.0.0.0/8"),
]
UNLIMITED = {
    "cleanup.policy": "",
    "retention.ms": "1",
    "max.decompressed.message.bytes": "5000000",
    "remote.copy.lag.bytes": "1000",
    "remote.copy.lag.ms": "1000",
    "errors.deadletterqueue.group.enable": "true",
}
"""Keeps every record, because its policy is empty."""
PRICES = [[(b"a", b"1"), (b"b", b"1")], [(b"c", b"1"), (b"a", b"2")], [(b"d", b"1")], [(b"b", b"2")]]
"""Keys and values, by segment. The last one makes compaction replace a merged segment."""
FILES = {"logs": "app.log", "deliveries": "1.txt", "cumulative": "all.txt"}
"""For each kind, the only file in the directory of that name, which is ingested to the stream of that name."""


@contextlib.contextmanager
def running(*options, if_refused=None):
    """Run the node. `if_refused` is called if its broker asks for `metadata upgrade`."""

    def has_logged(*texts):
        return node.poll() is not None or any(text in log.read_text() for text in texts)

    command = [sys.executable, "-m", "bookkeeper", "node", "--dir", ROOT, "--conf", "node.conf", "--namespace", "/logs"]
    command += ["--status-address", f"127.0.0.1:{free_port(8)}", *options]
    with (log := Path("node.log")).open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as node:
        try:
            wait_until(lambda: has_logged("node is ready", "metadata upgrade"), "the node has started", 240)
            if if_refused and "metadata upgrade" in log.read_text():
                if_refused()
            wait_until(lambda: has_logged("node is ready"), "the node is ready", 240)
            assert node.poll() is None, log.read_text()
            yield
        finally:
            node.terminate()
    assert node.returncode == 0, log.read_text()
    log.unlink()


@contextlib.asynccontextmanager
async def connected():
    """Yield the driver of the metadata store."""
    driver = open_driver(cluster.URI, RealRuntime())
    await driver.open()
    try:
        yield driver
    finally:
        await driver.close()


def append(namespace, stream, *pairs):
    with namespace.open_writer(stream, create=True, keyed=True) as writer:
        writer.append_batch([encoded(*pair) for pair in pairs])


def write_merged_stream(namespace):
    namespace.create("merged")
    namespace.set_policy(bookkeeper.StreamPolicy(merging=MERGING), "merged")
    positions = []
    for first in range(0, len(RECORDS), 3):
        with namespace.open_writer("merged") as writer:
            positions += writer.append_batch(RECORDS[first : first + 3])
    namespace.subscriptions("merged").commit("billing", positions[4])
    Path("positions.json").write_text(json.dumps([*map(str, positions)]))
    namespace.compact("merged")
    assert namespace.info("merged").segments[0].merged


async def write_merged_topic():
    async with serving() as (namespace, _, _):
        await namespace.topics.create("prices", 1, TABLE)
        await namespace.set_policy(replace(await namespace.policy("prices/0"), merging=MERGING), "prices/0")

    async def is_compacted():
        async with namespace.open_reader("prices/0", tail=False) as reader:
            keys = [record.key async for record in reader]
        segments = (await namespace.info("prices/0")).segments
        return len(keys) == len(set(keys)) and (len(segments) < 3 or segments[0].merged)

    for pairs in PRICES:
        async with serving() as (_, kafka, _):  # its stop completes the segment
            batch = encode_batch([KafkaRecord(value, key, 1_700_000_000_000) for key, value in pairs])
            await succeeded(kafka, kafka.produce, "prices", 0, batch)
        async with serving() as (namespace, kafka, _):
            await succeeded(kafka, kafka.list_offset, "prices", 0)
            await until(is_compacted, "the topic is compacted and merged", pause=0.1)


def write_topics(namespace):
    for user in (READER, WRITER):
        namespace.users.set_password(user, PASSWORD.encode())
    namespace.acls.add(ACLS)
    namespace.topics.create("unlimited", 1, UNLIMITED)
    append(namespace, "unlimited/0", ("key", b"kept"))
    append(namespace, "orders", ("a", {"id": 1}), ("b", {"id": 2}), ("a", None), ("bad", b"not JSON"))
    namespace.topics.alter("orders", partitions=2)
    append(namespace, "orders/1", ("c", {"id": 3}))
    namespace.create("typed", columns="id int")
    namespace.topics.alter("typed", partitions=2)
    append(namespace, "typed", ("a", namespace.schema("typed").encode({"id": 1})), ("a", None))


def update_tables():
    for name in FORMATS:
        options = {"format": name, "mode": "latest", "dead_letters": f"{ROOT}/{name}-letters"}
        bookkeeper.spark.to_table(None, NAMESPACE, "orders", f"{ROOT}/{name}", **options)


def run_spark_jobs(*, again=False):
    """The first run states the kinds of the files, which the checkpoints then remember."""
    with spark_session("release", "local[1]") as spark:
        for kind in FILES:
            source, checkpoint, reading = f"file://{ROOT}/{kind}", f"file://{ROOT}/{kind}-ingested", {"fileKind": kind}
            bookkeeper.spark.ingest(
                spark, NAMESPACE, kind, source, checkpoint=checkpoint, reading={} if again else reading
            )
        bookkeeper.spark.export_stream(spark, NAMESPACE, "typed", f"file://{ROOT}/export", append=again)


async def wait_for_racks_and_a_backup():
    async def has_racks():
        return len((await read_assignments(driver.tree)).machine_racks) == 2

    async def has_backup():
        return any((each.backup_ms or 0) > now_ms for each in (await read_statuses(driver)).values())

    async with connected() as driver:
        await until(has_racks, "the machine is stored as a rack", pause=0.1)
        now_ms = time.time() * 1000
        await until(has_backup, "a backup has everything", pause=0.1)


async def write_records_of_a_failed_bookie():
    """A running cluster soon removes these, so they are written directly."""
    async with connected() as driver:
        records = BookieRecords(driver)
        await records.publish_machine(GONE, "other")
        await records.announce_leaving(GONE)
        await records.declare_lost({GONE})
        await records.announce_refill(GONE, first_round=True)
        await records.publish_waiting(GONE, {"disk": "reason"}, 1)


def main():
    with patch.dict(
        os.environ, {PORTS_VARIABLE: "9300-9899"}
    ):  # bookie ids fix the ports, so no other test may get them
        settings = SETTINGS | {"bookiePort": free_port(2)}
    Path("node.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    for kind, name in FILES.items():
        Path(kind).mkdir()
        Path(kind, name).write_text("first\nsecond\n")
    with running("--init", "--bookies", "2", "--backup-interval", "10"):
        with cluster.open_namespace(create=True) as namespace:
            namespace.set_policy(bookkeeper.StreamPolicy(replication=bookkeeper.Replication(2, 2, 2)))
            write_merged_stream(namespace)
            asyncio.run(write_merged_topic())
            write_topics(namespace)
        update_tables()
        run_spark_jobs()
        asyncio.run(wait_for_racks_and_a_backup())
    asyncio.run(write_records_of_a_failed_bookie())


if __name__ == "__main__":
    main()
