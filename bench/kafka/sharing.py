"""A quiet producer's latency beside a greedy client of the same broker, on ours and on Kafka, with and without quotas.

The clients share the machine's cores with the servers, so the latencies include waits for a core.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, repeat
from typing import NamedTuple

from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from bookkeeper.runtime.real import RealRuntime
from tests.simulator.workloads.broker.client import KafkaClient

from ..programs.greedy import CLIENT_ID, VALUE_BYTES
from ..results import Figures
from ..run import Run
from ..servers import OURS, Process
from . import apache, topics
from .broker import latencies
from .protocol import our_cluster

BYTE_RATE = 5_000_000
QUOTAS = {"producer_byte_rate": BYTE_RATE, "consumer_byte_rate": BYTE_RATE, "request_percentage": 10}
BACKLOG_BYTES = 200_000_000
"""More than the tail cache, so that a replay reads from the bookies."""
IDLE_PARTITIONS = 500
RAMP_SECONDS = 1.0
ACCURACY_SECONDS = 60.0

ROWS = {
    "Large batches": ("produce", "MB/s"),
    "Large batches with zstd": ("zstd", "MB/s"),
    "32 consumers replay": ("replay", "MB/s"),
    "16 loops of Metadata": ("metadata", "requests/s"),
}

_TOPICS = map("greedy-{}".format, count())


class _Brokers(NamedTuple):
    servers: str
    replicas: list[int] | None
    """With several brokers, the assignment that gives every topic the same leader."""

    def create(self, topic: str) -> None:
        wanted = NewTopic(topic, 1) if self.replicas is None else NewTopic(topic, 1, replica_assignment=[self.replicas])
        admin = topics.admin(self.servers)
        admin.create_topics([wanted], request_timeout=topics.TIMEOUT_SECONDS)[topic].result()

    def delete(self, topic: str) -> None:
        admin = topics.admin(self.servers)
        admin.delete_topics([topic])[topic].result(topics.TIMEOUT_SECONDS)

    @contextmanager
    def quotas(self, limits: dict[str, int]) -> Iterator[None]:
        """Give the greedy client these quotas for the block."""
        asyncio.run(self._alter_quotas(limits, remove=False))
        time.sleep(RAMP_SECONDS)  # until every broker has them
        yield
        asyncio.run(self._alter_quotas(limits, remove=True))

    async def _alter_quotas(self, limits: dict[str, int], *, remove: bool) -> None:
        host, _, port = self.servers.partition(",")[0].rpartition(":")
        client = KafkaClient(RealRuntime(), [(host, int(port))])
        entity = [{"entity_type": "client-id", "entity_name": CLIENT_ID}]
        operations = [{"key": kind, "value": limit, "remove": remove} for kind, limit in limits.items()]
        response = await client.call(None, "AlterClientQuotas", entries=[{"entity": entity, "ops": operations}])
        client.reset()
        if response["entries"][0]["error_code"]:
            raise RuntimeError(f"the quotas were refused: {response}")


def _sides(run: Run) -> dict[str, _Brokers]:
    _, ours = run.hold(our_cluster(run).broker())
    kafka, _ = run.hold(apache.brokers(run.directory()))
    sides = {OURS.name: _Brokers(ours, None), "Kafka": _Brokers(kafka, [*range(apache.BROKERS)])}
    for brokers in sides.values():
        brokers.create("quiet")
        brokers.create("backlog")
        topics.create(brokers.servers, "idle", run.scaled(IDLE_PARTITIONS))
        topics.produce(brokers.servers, "backlog", repeat(0, run.scaled(BACKLOG_BYTES // VALUE_BYTES)), VALUE_BYTES)
    for pattern, _ in ROWS.values():
        _measure(run, sides["Kafka"], pattern, {}, run.options.warm / len(ROWS))
    return sides


def _measure(
    run: Run, brokers: _Brokers, pattern: str, limits: dict[str, int], seconds: float
) -> tuple[float, Figures]:
    """Return the greedy client's rate, and the quiet producer's latency meanwhile."""
    writes = pattern in ("produce", "zstd")
    topic = next(_TOPICS) if writes else "backlog"
    if writes:
        brokers.create(topic)
    quiet = Producer({"bootstrap.servers": brokers.servers, "linger.ms": 0, "socket.nagle.disable": True})
    latencies(quiet, "quiet", lambda: None)  # connects
    words = [sys.executable, "-m", "bench.programs.greedy", pattern, brokers.servers, topic, seconds + RAMP_SECONDS]
    with brokers.quotas(limits), Process(words, OURS.environment(), run.directory() / "greedy.txt") as greedy:
        greedy.wait_for_line("^ready")
        time.sleep(RAMP_SECONDS)
        figures = latencies(quiet, "quiet", partial(time.sleep, seconds))
        rate = json.loads(greedy.wait_for_line("^{"))["rate"]
    if writes:
        brokers.delete(topic)
    return rate, figures


def beside(row: str, run: Run) -> None:
    pattern, unit = ROWS[row]

    def measure(brokers: _Brokers, limits: dict[str, int]) -> Figures:
        rate, figures = _measure(run, brokers, pattern, limits, run.options.seconds)
        return figures | {f"greedy {unit}": rate}

    for name, limits in (row, {}), (f"{row}, with quotas", QUOTAS):
        run.compare(name, {side: partial(measure, brokers, limits) for side, brokers in run.shared(_sides).items()})


def accuracy(run: Run) -> None:
    """Measure a client's rate against its byte quota."""

    def measure(brokers: _Brokers, pattern: str, kind: str) -> Figures:
        rate, _ = _measure(run, brokers, pattern, {kind: BYTE_RATE}, ACCURACY_SECONDS * run.options.scale)
        return {"MB/s": rate}

    for pattern, kind in ("produce", "producer_byte_rate"), ("consume", "consumer_byte_rate"):
        sides = {side: partial(measure, brokers, pattern, kind) for side, brokers in run.shared(_sides).items()}
        run.compare(f"{kind} of {BYTE_RATE / 1e6:g} MB/s", sides, pairs=1)


PARTS = {row: partial(beside, row) for row in ROWS} | {"accuracy of quotas": accuracy}
