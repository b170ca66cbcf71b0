"""Our broker with 1,000 ACLs, a compaction, 1,000 partitions or many transactions, and against a baseline."""

from __future__ import annotations

import asyncio
import re
import signal
import socket
import statistics
import struct
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count, repeat

from confluent_kafka import Producer
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions

import bookkeeper
from bookkeeper.broker import BrokerConfiguration
from bookkeeper.cli.latency import Latencies
from bookkeeper.runtime.ports import free_port
from bookkeeper.topics.acls import Acl, Acls, Operation, PatternType, Permission, ResourceType

from .. import meter
from ..programs.kafka_client import TRANSACTION_PARTITIONS, Work, commit_steadily, transactional_producer
from ..results import Figures
from ..run import Run
from ..servers import Cluster, Process, http
from . import topics
from .idle_partitions import idle_partitions
from .protocol import WORKLOADS, Endpoint, our_cluster

ACLS = 1000
CLIENT = "User:ANONYMOUS"

COMPACTED_RECORDS, PRODUCER_RATE = 200_000, 250
SETTLE_SECONDS = 11.0
"""Longer than the bookies' checkpoint interval, so that flushing the filled topic falls into neither measurement."""

PARTITIONS, STALLED_CONSUMERS, BACKLOG_BYTES = 1000, 50, 200 << 20

TRANSACTIONAL_PRODUCERS, ETCD_SAMPLES = 50, 10


async def _store_acls(uri: str) -> None:
    """Store the two ACLs that the client needs, among others of all kinds, half of which also name it."""
    acls = [
        Acl(CLIENT, Operation.ALL, ResourceType.TOPIC, "bench-", PatternType.PREFIXED),
        Acl(CLIENT, Operation.READ, ResourceType.GROUP, "bench"),
    ]
    for n in range(ACLS - len(acls)):
        principal, name = (CLIENT, f"bench-{'x' * (n % 40)}-{n}") if n % 2 else (f"User:team{n}", "bench-")
        pattern = PatternType.PREFIXED if n % 3 else PatternType.LITERAL
        operation = Operation.READ if n % 5 else Operation.WRITE
        permission = Permission.ALLOW if n % 7 else Permission.DENY
        acls.append(Acl(principal, operation, ResourceType.TOPIC, name, pattern, permission))
    async with bookkeeper.connect(uri) as client, bookkeeper.open_namespace("/acls", client=client, create=True) as ns:
        await Acls(ns).add(acls)


def acls(run: Run) -> None:
    """Two brokers share the bookies. The CPU time is the broker's alone."""
    cluster, endpoints = our_cluster(run), {}
    asyncio.run(_store_acls(cluster.uri))
    for name, namespace, authorizer in (("1,000 ACLs", "/acls", "StandardAuthorizer"), ("no ACLs", "/open", "")):
        broker, servers = run.hold(cluster.broker("--namespace", namespace, f"-Xauthorizer.class.name={authorizer}"))
        endpoints[name] = Endpoint(servers, [broker.pid])
    for row in ("Produce in batches, 100 B", "Consume a backlog, 100 B", "Produce one record at a time"):
        arguments = (*WORKLOADS[row], run.options.seconds)
        run.compare(row, {name: partial(each.measure, *arguments) for name, each in endpoints.items()})


def latencies(producer: Producer, topic: str, wait: Callable[[], None]) -> Figures:
    """Produce at a steady rate until `wait` returns. The producer does not wait for responses."""
    samples: list[float] = []

    def acknowledged(sent: float, error: object, _message: object) -> None:
        if error:
            raise RuntimeError(f"a record was refused: {error}")
        samples.append((time.perf_counter() - sent) * 1000)

    with ThreadPoolExecutor(1) as threads:
        waiting, due = threads.submit(wait), time.perf_counter()
        while not waiting.done() or len(samples) < 2:
            if (now := time.perf_counter()) >= due:
                producer.produce(topic, bytes(100), b"k", on_delivery=partial(acknowledged, now))
                due += 1 / PRODUCER_RATE
            producer.poll(0.001)
        waiting.result()
    producer.flush(topics.TIMEOUT_SECONDS)
    cuts = statistics.quantiles(samples, n=100, method="inclusive")
    return {"p50 ms": cuts[49], "p99 ms": cuts[98]}


def compaction(run: Run) -> None:
    """Each pair fills a topic, and produces to it before and then during its compaction."""
    port, row = free_port(), "A producer's latency"
    _, servers = run.hold(
        our_cluster(run).broker(f"-Xmetrics.address=127.0.0.1:{port}", "-Xlog.cleaner.backoff.ms=200")
    )
    admin = topics.admin(servers)

    def wait(metric: str, at_least: float = 0.0) -> None:
        started = time.monotonic()
        while (
            not re.search(f"\nbroker_compaction_{metric}", http(port, "/metrics"))
            or time.monotonic() < started + at_least
        ):
            if time.monotonic() > started + topics.TIMEOUT_SECONDS:
                raise TimeoutError(f"the metrics never showed broker_compaction_{metric}")
            time.sleep(0.02 if metric == "running 1" else 0.5)

    for pair in range(run.results.pairs(row), run.options.pairs):
        topics.create(servers, topic := f"t{pair}", config={"segment.bytes": str(8 << 20)})
        keys = (b"%d" % (n % 10_000 if n % 10 else n) for n in count())  # unique keys keep every segment alive
        topics.produce(servers, topic, repeat(0, COMPACTED_RECORDS), keys=keys)
        producer = Producer({"bootstrap.servers": servers, "linger.ms": 0, "socket.nagle.disable": True})
        latencies(producer, topic, partial(wait, "running 0", SETTLE_SECONDS))
        before = latencies(producer, topic, partial(wait, "running 0", run.options.seconds))
        compact = [ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)]
        resource = ConfigResource("topic", topic, incremental_configs=compact)
        admin.incremental_alter_configs([resource])[resource].result()
        wait("running 1")
        run.record(row, latencies(producer, topic, partial(wait, "running 0")), "during compaction")
        run.record(row, before, "before")


def _stalled_consumer(servers: str, topic: str, partitions: int) -> socket.socket:
    """Fetch everything with Fetch v4, and never read the response."""
    request = struct.pack(">hhih", 1, 4, 0, 0) + struct.pack(">iiiib", -1, 500, 1, 50 << 20, 0)
    request += struct.pack(">ih", 1, len(topic)) + topic.encode() + struct.pack(">i", partitions)
    request += b"".join(struct.pack(">iqi", partition, 0, 1 << 20) for partition in range(partitions))
    host, _, port = servers.rpartition(":")
    connection = socket.create_connection((host, int(port)))
    connection.sendall(struct.pack(">i", len(request)) + request)
    return connection


def partitions(run: Run) -> None:
    """Record a broker's memory as it gets more to do, and its successor's CPU time after SIGKILL."""

    def record(row: str, broker: Process) -> None:
        run.record(row, {"resident MB": meter.megabytes(broker.pid), "CPU s so far": meter.cpu_seconds(broker.pid)})

    cluster, topic, most = our_cluster(run, store="zookeeper"), "wide", run.scaled(PARTITIONS, 10)
    first, servers = run.hold(cluster.broker())
    record("Idle", first)
    topics.create(servers, topic, most // 10)
    topics.produce(servers, topic, range(most // 10))
    record(f"{most // 10:,} partitions", first)
    admin = topics.admin(servers)
    admin.create_partitions([NewPartitions(topic, most)], request_timeout=topics.TIMEOUT_SECONDS)[topic].result()
    topics.produce(servers, topic, range(most))
    record(f"{most:,} partitions", first)
    backlog = run.scaled(BACKLOG_BYTES)
    topics.produce(servers, topic, (number % most for number in range(backlog // 10_000)), 10_000)
    record(f"After {backlog >> 20} MiB were produced", first)
    with ExitStack() as stalled:
        for _ in range(STALLED_CONSUMERS):
            stalled.enter_context(_stalled_consumer(servers, topic, most))
        meter.wait_idle(first.pid)
        record(f"With {STALLED_CONSUMERS} stalled consumers too", first)
    first.stop(signal.SIGKILL)
    second, servers = run.hold(cluster.broker())
    topics.produce(servers, topic, range(most))
    record("A successor that has stored a record in each partition", second)


def _etcd_megabytes(cluster: Cluster) -> Figures:
    assert cluster.store.server is not None
    metrics = dict(
        re.findall(r"^etcd_mvcc_db_total_size_(\w+) (\S+)$", http(cluster.store.server.port, "/metrics"), re.M)
    )
    return {"etcd's file MB": float(metrics["in_bytes"]) / 1e6, "in use MB": float(metrics["in_use_in_bytes"]) / 1e6}


def transactions_on_etcd(run: Run) -> None:
    """Record etcd's size while each producer commits every 100 ms, or as often as it can.

    etcd keeps between five and ten minutes of history, so its file can level off only after ten.
    """
    cluster, minutes = our_cluster(run, store="etcd"), run.options.minutes / ETCD_SAMPLES
    _, servers = run.hold(cluster.broker())
    topics.create(servers, "transactions", TRANSACTION_PARTITIONS)
    work = Work(servers, "transactions", 100, 60 * minutes, False)
    producers = [transactional_producer(work, number) for number in range(run.scaled(TRANSACTIONAL_PRODUCERS, 2))]

    def commits(producer: Producer) -> int:
        commit_steadily(work, producer, work.seconds, latency := Latencies())
        return latency.count

    with ThreadPoolExecutor(len(producers)) as threads:
        for sample in range(1, ETCD_SAMPLES + 1):
            began, committed = time.perf_counter(), sum(threads.map(commits, producers))
            figures = {"commits/s": committed / (time.perf_counter() - began)} | _etcd_megabytes(cluster)
            run.record(f"{len(producers)} transactional producers, after {sample * minutes:.3g} minutes", figures)


def against_baseline(run: Run) -> None:
    """Produce and Fetch without transactions. Each checkout has its own cluster. The CPU time is the broker's alone."""
    if run.options.baseline is None:
        run.results.notes.append("Without `--baseline`, Produce and Fetch were not compared with another checkout.")
        return
    endpoints = {}
    for system in run.checkouts:
        broker, servers = run.hold(our_cluster(run, system).broker())
        endpoints[system.name] = Endpoint(servers, [broker.pid], cached_bytes=BrokerConfiguration().tail_cache_bytes)
    for row in (
        "Produce in batches, 100 B",
        "Produce one record at a time",
        "Producer to consumer at 1,000/s",
        "Consume at the tail, 100 B",
        "Consume a backlog, 100 B",
        "Consume a backlog, 1 KB of JSON with zstd",
    ):
        arguments = (*WORKLOADS[row], run.options.seconds)
        sides = {name: partial(each.measure, *arguments) for name, each in endpoints.items()}
        run.compare(f"{row}, against the baseline", sides)


PARTS = {
    "ACLs": acls,
    "compaction": compaction,
    "partitions": partitions,
    "idle consumers": idle_partitions,
    "transactions on etcd": transactions_on_etcd,
    "baseline": against_baseline,
}
