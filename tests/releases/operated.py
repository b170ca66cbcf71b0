"""Writes a cluster that a broker and an operator have worked on, like `cluster.py`.

Nothing in it expires within a century, so the tests do not depend on the age of the recording.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import patch

from confluent_kafka import Consumer

import bookkeeper
import bookkeeper.sync
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord, encode_batch
from tests.support.waiting import wait_until

from . import cluster
from .cluster import ENTRIES, RECORDS

CENTURY = 100 * 365 * 86_400
REPLICATED, SINGLE = range(8), range(8, 12)  # ledger ids; no refill can hide the loss of a single copy
WIDENED = [{"id": 1, "note": None}, {"id": 1 << 40, "note": "wide"}]
TOPICS = {
    "default": {},
    "delete": {"cleanup.policy": "delete", "retention.ms": str(CENTURY * 1000)},
    "compact": {"cleanup.policy": "compact", "retention.ms": "1"},
    "both": {"cleanup.policy": "compact,delete", "retention.bytes": "1000000"},
}
UNCOMPACTED = {"min.compaction.lag.ms": str(CENTURY * 1000)}
"""Makes a release that compacts keep every record, as 0.2.0 does. `extended.py` records compaction."""
PARTITIONS = [(topic, index) for topic in TOPICS for index in (0, 1)]
BATCH = [
    KafkaRecord(b"first", b"key", 1_700_000_000_000, (("trace", b"1"),)),
    KafkaRecord(b"second", b"key", 1_700_000_000_001),
    KafkaRecord(None, b"deleted", 1_700_000_000_002),
    KafkaRecord(b"last", b"other", 1_700_000_000_003),
]


def command(*words):
    return subprocess.check_output([sys.executable, "-m", "bookkeeper", *words], text=True)


@contextlib.asynccontextmanager
async def serving(*, with_acls=False):
    """Run a broker. Yields its namespace, a client and its address. No ACL restricts that client."""
    port = free_port()
    settings = {
        "listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "log.retention.check.interval.ms": 200,
        "producer.id.expiration.ms": CENTURY * 1000,
        "offsets.retention.minutes": CENTURY / 60,
        "offsets.topic.num.partitions": 2,
        "group.initial.rebalance.delay.ms": 0,
    }
    if with_acls:
        settings |= {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:ANONYMOUS"}
    async with (
        bookkeeper.open_namespace(cluster.NAMESPACE, replication=bookkeeper.Replication(2, 2, 2)) as namespace,
        Broker(namespace, BrokerConfiguration.from_mapping(settings)) as broker,
    ):
        kafka = KafkaClient(RealRuntime(), [("127.0.0.1", port)])
        try:
            yield namespace, kafka, broker.bootstrap_servers
        finally:
            kafka.reset()


async def succeeded(kafka, request, *arguments):
    response = await kafka.retry(lambda: request(*arguments))
    assert response["error_code"] == 0, (arguments, response)
    return response


async def fetch_all(kafka, *partition):
    """Return a partition's records by offset."""
    end, records, offset = (await succeeded(kafka, kafka.list_offset, *partition))["offset"], {}, 0
    while offset < end:
        fetched = await succeeded(kafka, kafka.fetch, *partition, offset)
        records, offset = records | fetched["records"], fetched["next_offset"]
    return records


async def produce(kafka, number):
    """Send the idempotent producer's batch of this number to every partition."""
    batch = encode_batch(BATCH, (int(Path("producer-id").read_text()), 0, number * len(BATCH)))
    for partition in PARTITIONS:
        assert (await succeeded(kafka, kafka.produce, *partition, batch))["base_offset"] == number * len(BATCH)


def write_ledgers(client, ids, **shape):
    for ledger_id in ids:
        with client.create_ledger(**cluster.SHAPE | shape) as writer:
            assert writer.id == ledger_id
            writer.append_many(ENTRIES)


def is_replicated(client):
    with contextlib.suppress(bookkeeper.errors.BKError):
        listed = (client.list_entries_of(each, bookie) for each in REPLICATED for bookie in cluster.BOOKIES)
        return all(list(ids) == [*range(len(ENTRIES))] for ids in listed)
    return False


def write_streams():
    slow_clock = patch.object(RealRuntime, "wall_ms", lambda _: int(time.time() * 1000) - 3_600_000)
    with slow_clock, cluster.open_namespace(create=True) as namespace:  # so that retention must record a sighting
        for part in (RECORDS[:6], RECORDS[6:]):
            with namespace.open_writer("retained", create=True) as writer:
                positions = list(writer.append_batch(part))
    with cluster.open_namespace() as namespace:
        namespace.truncate("retained", positions[2], delete=True)
        retention = bookkeeper.RetentionPolicy(bookkeeper.RetentionMode.AUTO, max_age=CENTURY)
        policy = bookkeeper.StreamPolicy(retention=retention, placement=bookkeeper.BookieGroups(("fast",)))
        namespace.set_policy(policy, "retained")
        namespace.maintain()
        namespace.create("widened", columns="id int")
        with namespace.open_writer("widened") as writer:
            writer.append(namespace.schema("widened").encode({"id": 1}))
        schema = namespace.add_columns("widened", "id bigint, note string")
        with namespace.open_writer("widened") as writer:
            writer.append(schema.encode(WIDENED[1]))


def join_group(servers):
    """Returns a consumer that is still a member."""
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "members", "group.instance.id": "static"})
    consumer.subscribe(["default"])
    wait_until(lambda: consumer.poll(0.1) or consumer.assignment(), "partitions are assigned")
    return consumer


async def write_topics_and_crash(bookies):
    """Each partition gets a completed segment and an open one."""
    async with serving() as (namespace, kafka, _):
        for name, configs in TOPICS.items():
            await Topics(namespace).create(name, 2, configs | UNCOMPACTED if hasattr(namespace, "compact") else configs)
        producer = await succeeded(kafka, lambda: kafka.call(None, "InitProducerId", transactional_id=None))
        Path("producer-id").write_text(str(producer["producer_id"]))
        await produce(kafka, 0)
        await succeeded(kafka, kafka.commit, "billing", "delete", 0, 3)
    async with serving() as (_, kafka, servers):
        _member = await asyncio.to_thread(join_group, servers)
        await succeeded(kafka, kafka.fetch, "retained", 0, 8)  # adopts the stream
        await produce(kafka, 1)
        await succeeded(kafka, kafka.commit, "billing", "compact", 1, 6)
        command("metadata", "backup", "backup", "--uri", cluster.URI)
        bookies.close()
        os._exit(0)


def main(engine):
    asyncio.run(cluster.initialize())
    client = bookkeeper.sync.connect(cluster.URI)
    with cluster.running(client, engine, names=(*cluster.BOOKIES, "drained")):
        write_ledgers(client, REPLICATED)
        command("rebalance", "--drain", "drained", "--apply", "--uri", cluster.URI)
        for name in cluster.BOOKIES:
            command("bookies", "assign", name, "--group", "fast", "--rack", f"/rack-{name}", "--uri", cluster.URI)
    shutil.rmtree("drained")
    shutil.rmtree("b1/disk1")
    command("shell", "remove-disk", "b1/disk1", "--conf", "b1.conf")
    with cluster.running(client, engine):
        wait_until(lambda: is_replicated(client), "the substitute is refilled")
        write_ledgers(client, SINGLE, write_quorum=1, ack_quorum=1)
        write_streams()
    with contextlib.ExitStack() as bookies:
        bookies.enter_context(cluster.running(client, engine, crash=True))
        asyncio.run(write_topics_and_crash(bookies))


if __name__ == "__main__":
    main(*sys.argv[1:])
