"""The CPU time of each reader of a stream against the baseline, and of a search by time against the broker's.

Only the reading process is measured: the client, or the broker for Kafka's requests. Records have 100 bytes.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial

from confluent_kafka import Consumer, Producer, TopicPartition

from bookkeeper import KeyedRecord, Replication, WritePolicy
from bookkeeper.sync import open_namespace

from . import meter
from .kafka import topics
from .kafka.protocol import Endpoint, our_cluster
from .results import Figures
from .run import Run
from .servers import OURS, Cluster, System

RECORDS = 300_000
SINGLE_RECORDS = 20_000
START_MS = 1_700_000_000_000
SEARCHES = 50


def _uri(cluster: Cluster) -> str:
    return f"distributedlog-{cluster.uri}?namespace=/streams"


def _produced(run: Run, system: System = OURS) -> tuple[Cluster, Endpoint]:
    """Start a cluster whose topic `t` has a record for each millisecond."""
    cluster = our_cluster(run, system)
    broker, servers = run.hold(cluster.broker("-X", "tail.cache.bytes=0"))
    topics.create(servers, "t")
    producer = Producer({"bootstrap.servers": servers, "linger.ms": 200, "queue.buffering.max.messages": 0})
    for number in range(run.scaled(RECORDS)):
        producer.produce("t", bytes(100), timestamp=START_MS + number)
    assert not producer.flush(topics.TIMEOUT_SECONDS)
    with open_namespace(_uri(cluster)) as namespace:
        namespace.recover("t/0", lock_timeout=60)
        assert namespace.count("t/0") == run.scaled(RECORDS)
    return cluster, Endpoint(servers, [broker.pid])


def _append(cluster: Cluster, name: str, count: int, policy: WritePolicy) -> None:
    """Write a stream natively, with each record's timestamp as its append time."""
    with (
        open_namespace(_uri(cluster), create=True, replication=Replication(1, 1, 1)) as namespace,
        namespace.open_writer(name, create=True, keyed=True, policy=policy) as writer,
    ):
        for first in range(START_MS, START_MS + count, 1000):
            times = range(first, min(first + 1000, START_MS + count))
            writer.append_batch([KeyedRecord(bytes(100), event_ms=ms).encode() for ms in times], txid=times[-1])


def _client(system: System, way: str, cluster: Cluster, *arguments: object) -> Figures:
    return {"CPU ms": system.run("bench.programs.read_stream", way, _uri(cluster), *arguments).json()["ms"]}


def read(way: str, run: Run) -> None:
    cluster, _ = _produced(run)
    run.compare(
        f"A read with {way.title()}", {each.name: partial(_client, each, way, cluster, "t/0") for each in run.checkouts}
    )


def single(run: Run) -> None:
    _append(cluster := our_cluster(run), "s", run.scaled(SINGLE_RECORDS), WritePolicy(buffer_bytes=1))
    sides = {each.name: partial(_client, each, "python", cluster, "s") for each in run.checkouts}
    run.compare("A read with Python, one record per entry", sides)


def fetch(run: Run) -> None:
    sides = {each.name: partial(_produced(run, each)[1].run_client, "read", "t") for each in run.checkouts}
    for warm_up in sides.values():
        warm_up()
    run.compare("Fetch", sides)


def search(run: Run) -> None:
    (cluster, endpoint), offset = _produced(run), run.scaled(RECORDS) * 9 // 10
    _append(cluster, "native", run.scaled(RECORDS), WritePolicy())
    consumer = run.hold(closing(Consumer({"bootstrap.servers": endpoint.servers, "group.id": "bench"})))

    def list_offsets(topic: str) -> Figures:
        before = meter.cpu_seconds(*endpoint.pids)
        for _ in range(SEARCHES):
            assert consumer.offsets_for_times([TopicPartition(topic, 0, START_MS + offset)], 60)[0].offset == offset
        return {"CPU ms": (meter.cpu_seconds(*endpoint.pids) - before) / SEARCHES * 1000}

    for writer, topic, stream in ("a broker", "t", "t/0"), ("a native writer", "native", "native"):
        list_offsets(topic)
        python = partial(_client, OURS, "search", cluster, stream, START_MS + offset)
        run.compare(
            f"A search by time in the records of {writer}", {"Python": python, "broker": partial(list_offsets, topic)}
        )


PARTS = {
    "python": partial(read, "python"),
    "single": single,
    "spark": partial(read, "spark"),
    "fetch": fetch,
    "search": search,
}
