"""A cluster with a broker, the means to use it through each interface, and the measurement of a row."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from confluent_kafka import Consumer, Producer, TopicPartition
from pyspark.sql.datasource import CaseInsensitiveDict
from typer.testing import CliRunner

import bookkeeper
import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.spark.source import BookKeeperDataSource
from tests.support.waiting import wait_until

from .. import meter
from ..kafka import topics
from ..results import Figures
from ..run import Run
from ..servers import OURS, Cluster
from .inputs import Input

T = TypeVar("T")

FIGURE, NEIGHBOUR, SUBJECT = "CPU µs", "neighbour", "subject"

Work = Callable[[], int]
"""Does what is measured, and returns its number of records or other units."""
Side = Callable[[], Work]
"""Prepares one measurement."""


class Site:
    def __init__(self, run: Run, cluster: Cluster | None = None) -> None:
        self.run = run
        self.directory = run.directory()
        self.cluster = cluster or run.hold(Cluster(OURS, self.directory / "cluster", 3, "etcd", zkTimeout=600_000))
        self.uri = f"distributedlog-{self.cluster.uri}?namespace=/streams"
        self.namespace = run.hold(bookkeeper.sync.open_namespace(self.uri, create=True))
        self.broker, self.servers = run.hold(self.cluster.broker("-X", "tail.cache.bytes=0"))
        self._numbers = itertools.count()

    def name(self) -> str:
        return f"n{next(self._numbers)}"

    def compare(self, what: str, against: str, label: str, subject: Side, neighbour: Side) -> None:
        sides = {NEIGHBOUR: partial(self._cost, neighbour), SUBJECT: partial(self._cost, subject)}
        self.run.compare(f"{what}, against {against} {label}", sides)

    def _cost(self, side: Side) -> Figures:
        work = side()
        servers = [self.broker.pid, self.cluster.store.pid, *self.cluster.pids]
        servers_before = meter.cpu_seconds(*servers)
        client_before = time.process_time()
        units = work()
        client = time.process_time() - client_before
        total = client + meter.cpu_seconds(*servers) - servers_before
        return {FIGURE: total / units * 1e6, "client's CPU µs": client / units * 1e6}

    def with_asyncio(self, use: Callable[[bookkeeper.Namespace], Awaitable[T]]) -> T:
        """Run a coroutine on the blocking namespace's own event loop, which has its connections open."""

        async def run() -> T:
            return await use(self.namespace._namespace)

        return self.namespace._thread.submit(run()).result()

    def command(self, *words: object) -> bytes:
        """Run a command in this process, and return its output."""
        result = CliRunner().invoke(app, [*map(str, words), "--uri", self.cluster.uri], catch_exceptions=False)
        if result.exit_code:
            raise RuntimeError(f"{words} exited with {result.exit_code}: {result.output[-2000:]}")
        return result.stdout_bytes

    def topic(self, partitions: int, **configs: str) -> str:
        topics.create(self.servers, name := self.name(), partitions, configs)
        return name

    def produce(self, topic: str, given: Input, **settings: Any) -> int:
        failures: list[object] = []
        settings |= {"compression.type": given.codec, "linger.ms": 50, "queue.buffering.max.messages": 0}
        settings |= {"delivery.report.only.error": True, "on_delivery": lambda error, _: failures.append(error)}
        producer = Producer({"bootstrap.servers": self.servers, "log_level": 0, **settings})
        producer.list_topics(topic, topics.TIMEOUT_SECONDS)
        for record in given.records:
            producer.produce(topic, record.value, record.key, headers=record.headers or None)
        if producer.flush(topics.TIMEOUT_SECONDS) or failures:
            raise RuntimeError(f"not all records were acknowledged: {failures[:3]}")
        return len(given.records)

    def filled(self, given: Input, partitions: int, **configs: str) -> str:
        """Return a new topic with the input, once all readers can see that."""
        topic = self.topic(partitions, **configs)
        count = self.produce(topic, given)
        streams = [f"{topic}/{index}" for index in range(partitions)]
        wait_until(lambda: sum(map(self.namespace.count, streams)) == count, "all records are visible")
        return topic

    def consume(self, topic: str, given: Input, partitions: int, **settings: Any) -> int:
        settings |= {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 2}
        consumer = Consumer({"bootstrap.servers": self.servers, "fetch.wait.max.ms": 50, "log_level": 0, **settings})
        consumer.assign([TopicPartition(topic, index, 0) for index in range(partitions)])
        count = 0
        deadline = time.monotonic() + topics.TIMEOUT_SECONDS
        while count < len(given.records):
            messages = consumer.consume(min(1000, len(given.records) - count), 0.2)
            if time.monotonic() > deadline or (messages and messages[-1].error()):
                raise RuntimeError(f"the consumer got {count} of {len(given.records)} records")
            count += len(messages)
        consumer.close()
        return count

    def spark_read(self, **options: str) -> int:
        """Plan and read as Spark's Python workers do."""
        source = BookKeeperDataSource(CaseInsensitiveDict(uri=self.uri, **options))
        reader = source.reader(source.schema())
        return sum(len(batch) for part in reader.partitions() for batch in reader.read(part))


def exactly(expected: int, work: Work) -> Side:
    """Return a side that needs no preparation, and fails unless it has handled this many units."""

    def checked() -> int:
        if (count := work()) != expected:
            raise RuntimeError(f"got {count} records instead of {expected}")
        return count

    return lambda: checked
