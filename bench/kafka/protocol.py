"""The same Kafka client on our broker and on warm Apache Kafka, with synced and with default topics.

Our broker has three bookies and SQLite, and so has the baseline's. The servers' CPU time includes the bookies'.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count, repeat

from confluent_kafka import Producer

from bookkeeper.broker import BrokerConfiguration

from .. import meter
from ..programs.kafka_client import KEYED_RATES
from ..results import Figures
from ..run import Run
from ..servers import OURS, SMALL_CACHES, Cluster, System
from . import apache, topics

FILLER_BYTES = 900_000
ORDERS_PER_SECOND = 200_000
"""The table job's records for each of `--seconds`."""
STEADY, MAX_WARMING_ROUNDS = 0.95, 12
"""Kafka is warm for small requests once a round needs at least this share of the previous one's CPU time."""

_TOPICS = map("bench-{}".format, count())


@dataclass(frozen=True)
class Endpoint:
    """Brokers under measurement."""

    servers: str
    pids: Sequence[int]
    synced: bool = False
    """Topics are created with `flush.messages=1`."""
    cached_bytes: int = 0
    """This much is written to another topic before a backlog is read, so that none of it is in the tail cache."""
    uri: str = ""

    def measure(self, workload: str, size: int, seconds: float) -> Figures:
        """Run a workload of `bench.programs.kafka_client` on a new topic."""
        topic = next(_TOPICS)
        if workload.startswith("read"):
            self.run_client(workload.replace("read", "write"), topic, size, seconds)
            workload = "read"
            if self.cached_bytes:
                topics.produce(
                    self.servers, "bench-filler", repeat(0, self.cached_bytes // FILLER_BYTES + 1), FILLER_BYTES
                )
            meter.wait_idle()
        figures = self.run_client(workload, topic, size, seconds)
        admin = topics.admin(self.servers)
        admin.delete_topics([topic])[topic].result(60)
        os.sync()  # unsynced writes must not slow the next system down
        return figures

    def run_client(self, workload: str, topic: str, size: int = 100, seconds: float = 0) -> Figures:
        before, words = meter.cpu_seconds(*self.pids), (workload, self.servers, topic, size, seconds, self.synced)
        found = OURS.run("bench.programs.kafka_client", *words).json()
        speed = {figure: found[key] for key, figure in (("rate", "records/s"), ("p50_ms", "p50 ms")) if key in found}
        return speed | {"servers' CPU µs": (meter.cpu_seconds(*self.pids) - before) / found["total"] * 1e6}


def our_cluster(run: Run, system: System = OURS, store: str = "sqlite") -> Cluster:
    return run.hold(Cluster(system, run.directory() / "cluster", store=store, **SMALL_CACHES))


def _ours(run: Run) -> dict[str, Endpoint]:
    found = {}
    for system in run.checkouts:
        cluster = our_cluster(run, system)
        broker, servers = run.hold(cluster.broker())
        pids, cached = [broker.pid, *cluster.pids], BrokerConfiguration().tail_cache_bytes
        found[system.name] = Endpoint(servers, pids, cached_bytes=cached, uri=cluster.uri)
    return found


def _endpoints(run: Run) -> dict[str, Endpoint]:
    ours = run.shared(_ours)
    kafka = Endpoint(*run.hold(apache.brokers(run.directory())), synced=True)
    # A JVM compiles code by the number of calls, so small requests come first.
    for workload, share in (("alone", 0.25), ("tail", 0.2), ("write", 0.35), ("read", 0.1), ("follow", 0.1)):
        kafka.measure(workload, 100, run.options.warm * share)
    return ours | {"Kafka, synced": kafka, "Kafka, default": replace(kafka, synced=False)}


def compare(row: str, workload: str, size: int, run: Run) -> None:
    sides = run.shared(_endpoints).items()
    run.compare(row, {name: partial(each.measure, workload, size, run.options.seconds) for name, each in sides})


def _warm_keyed(run: Run) -> None:
    kafka, before = run.shared(_endpoints)["Kafka, default"], math.inf
    for _ in range(MAX_WARMING_ROUNDS):
        cost = kafka.measure("keyed 5000", EVENT_BYTES, run.options.warm / 5)["servers' CPU µs"]
        if cost >= STEADY * before:
            return
        before = cost
    run.results.notes.append("Kafka's CPU time for keyed events was still falling after its warm-up")


def compare_keyed(row: str, run: Run) -> None:
    run.shared(_warm_keyed)
    compare(row, KEYED[row], EVENT_BYTES, run)


def native_readers(run: Run) -> None:
    """Compare the checkouts' CPU time to read what a producer has written, in Python and as Spark's workers do."""

    def read(system: System, way: str) -> Figures:
        uri = f"distributedlog-{endpoints[system.name].uri}?namespace=/streams"
        found = system.run("bench.programs.read_stream", way, uri, f"{topic}/0").json()
        return {"CPU µs per record": found["ms"] * 1000 / found["result"]}

    endpoints = run.shared(_ours)
    for workload, what in ("write", "random"), ("write JSON", "JSON with zstd"):
        topic = next(_TOPICS)
        for each in endpoints.values():
            each.run_client(workload, topic, EVENT_BYTES, run.options.seconds / 10)
        for way in "python", "spark":
            sides = {system.name: partial(read, system, way) for system in run.checkouts}
            run.compare(f"Native reader, {way}, {EVENT_BYTES} B, {what}", sides)


def table_job(run: Run) -> None:
    """Compare the checkouts' CPU time to append what a producer has written to a table, without Spark's share."""

    def store(system: System) -> Figures:
        uri = f"distributedlog-{endpoints[system.name].uri}?namespace=/streams"
        job = json.dumps({"uri": uri, "source": topic, "table": str(run.directory())})
        found = json.loads(system.run("bench.connector.table_stages", job, 1, 2).output.splitlines()[-1])
        assert found["records"] == orders
        return {"CPU µs per record": found["CPU s"] * 1e6 / orders}

    endpoints, orders = run.shared(_ours), int(run.options.seconds * ORDERS_PER_SECOND)
    for codec in "none", "zstd":
        topic = next(_TOPICS)
        for each in endpoints.values():
            producer = Producer({"bootstrap.servers": each.servers, "compression.type": codec})
            for n in range(orders):
                producer.produce(
                    topic, json.dumps({"order": n, "store": f"store-{n % 400}", "cents": n % 1009}), str(n)
                )
                if n % 50_000 == 0 or n == orders - 1:
                    producer.flush()
        run.compare(f"Table job, compression {codec}", {each.name: partial(store, each) for each in run.checkouts})


def _warm_transactions(run: Run) -> None:
    for workload in TRANSACTIONS.values():
        run.shared(_endpoints)["Kafka, synced"].measure(workload, 100, run.options.warm / len(TRANSACTIONS))


def compare_transactions(row: str, run: Run) -> None:
    run.shared(_warm_transactions)
    compare(row, TRANSACTIONS[row], 100, run)


TRANSACTIONS = {
    "Transactions of 100 ms over six partitions, 100 B; latency of the commit": "transact",
    "Transactions of six records every 100 ms; latency from the first record": "small transactions",
}
EVENT_BYTES = 250
KEYED = {f"Keyed events on 24 partitions, {rate:,}/s": f"keyed {rate}" for rate in KEYED_RATES}
KEYED["Keyed events on 24 partitions, two per request"] = "keyed pairs"
WORKLOADS = {
    "Produce in batches, 100 B": ("write", 100),
    "Produce in batches, 1 KB": ("write", 1024),
    "Produce one record at a time": ("alone", 100),
    "Producer to consumer at 1,000/s": ("tail", 100),
    "Consume at the tail, 100 B": ("follow", 100),
    "Consume a backlog, 100 B": ("read", 100),
    "Consume a backlog, 1 KB": ("read", 1024),
    "Consume a backlog, 1 KB of JSON with zstd": ("read JSON", 1024),
}
PARTS = {row: partial(compare, row, *workload) for row, workload in WORKLOADS.items()}
PARTS |= {row: partial(compare_transactions, row) for row in TRANSACTIONS}
PARTS |= {row: partial(compare_keyed, row) for row in KEYED} | {
    "Native readers": native_readers,
    "Table job": table_job,
}
