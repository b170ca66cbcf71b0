"""The table of the partitions that are open on this broker (spec broker §6.3).

A write is *cold* if it is a partition's first batch, and must wait for a writer to open. Several cold writes to one
topic start a *prefetch*, which opens the writers of its other partitions before their batches arrive.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from ...runtime import TaskScope
from ...runtime.concurrency import gather_bounded
from ...runtime.steps import one_by_one
from ...topics.topic import OFFSETS_TOPIC, Topic
from ...topics.topic import State as TopicState
from ..encoding.produced import ProducedBatch
from ..errors import Code, KafkaError
from ..repeating import repeat
from .appender import Outcome
from .partition import Partition
from .shared import Shared
from .turns import CONCURRENT_WRITERS
from .writer_manager import WriterManager

IDLE_SECONDS = 300.0

PREFETCH_AFTER = 4
"""Once batches have waited for this many partitions of a topic, the writers of the others are opened concurrently.

An idempotent producer has only five requests in flight, and librdkafka sends one for each partition.
"""


class Partitions:
    """The partitions of this broker that are in use. A partition is opened by its first request."""

    def __init__(self, shared: Shared) -> None:
        self.open: dict[tuple[str, int], Partition] = {}
        """By topic name and partition index."""
        self._writers: dict[Partition, WriterManager] = {}
        self._shared = shared
        self._runtime = shared.runtime
        self._tasks = TaskScope(self._runtime, "partitions")
        self._closing: dict[asyncio.Task[None], None] = {}
        """The tasks that close retired partitions."""
        self._cold_writes: Counter[str] = Counter()
        """By topic id: the partitions whose first batch had to wait for a writer, since the last prefetch."""

    def start(self) -> None:
        self._tasks.spawn(repeat("closing idle partitions", self._close_idle, 30.0), name="idle")

    async def close(self) -> None:
        """Wait until all writers have stored their batches and closed. Call this after leaving the cluster."""
        await self._tasks.close()
        assert not self.open  # on leaving the cluster, `cluster_changed` has retired every partition
        if self._closing:
            await asyncio.wait(self._closing)
        # Close all offloaded files. Each call closes those that were not read since the call before, so it takes two.
        for _ in range(2):
            await self._shared.archives.close_idle()

    def get(self, name: str, index: int, leader_epoch: int = -1) -> Partition:
        """Return a partition that this broker leads, and open it if necessary. Raises `KafkaError`.

        `leader_epoch` is the one that the client knows, or -1 for none. It must be neither newer than this broker's,
        nor from before a metadata restore.
        """
        partition = self.open.get((name, index))
        if partition is None:
            partition = self._open(name, index)
        if leader_epoch >= 0:
            self._shared.cluster.check_epoch(leader_epoch)
        partition.used_at = self._runtime.now()
        return partition

    def _open(self, name: str, index: int) -> Partition:
        """Put a partition into service. Raises `KafkaError` unless it exists, and this broker leads it."""
        cluster = self._shared.cluster
        topic = cluster.topics.get(name)
        # A broker is *active* while it is registered in the metadata store. An inactive broker's list of topics may
        # be outdated, so it must not report a partition as unknown. It leads no partition, so the second check tells
        # the client to look for the leader instead.
        if cluster.active and not _is_open_to_clients(topic, index):
            raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
        if topic is None or not cluster.leads(topic, index):
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)
        partition = Partition(self._shared, topic, index, self._retire)
        self.open[name, index] = partition
        self._writers[partition] = WriterManager(self._shared, partition)
        return partition

    def append(self, partition: Partition, batch: ProducedBatch, done: Outcome) -> None:
        """Append a batch to a partition that `get` has just returned, and call `done` exactly once."""
        manager = self._writers[partition]
        if not manager.was_written:  # only the partition's first batch counts towards a prefetch
            manager.was_written = True
            if partition.appender is None:
                self._count_cold_write(partition.topic)
        manager.append(batch, done)

    def _count_cold_write(self, topic: Topic) -> None:
        """Count a cold write to a topic, and start a prefetch when the count reaches `PREFETCH_AFTER`."""
        increment = 1
        if self._runtime.buggify("broker: prefetch", 0.2):  # only in simulations, so that they prefetch more often
            increment = PREFETCH_AFTER
        before = self._cold_writes[topic.id]
        self._cold_writes[topic.id] += increment
        has_just_reached_threshold = before < PREFETCH_AFTER <= before + increment
        if has_just_reached_threshold:  # further cold writes during this prefetch start no second one
            self._tasks.spawn(self._prefetch_writers(topic), name=f"prefetch {topic.name}")

    async def _prefetch_writers(self, topic: Topic) -> None:
        """Open the writers of those partitions of a topic that this broker leads, and that have had no batch."""

        async def prefetch(index: int) -> None:
            if not self._shared.cluster.leads(topic, index):
                return
            manager = self._writers[self.get(topic.name, index)]  # `get` opens the partition if necessary
            if not manager.was_written:
                await manager.open_early()

        try:
            await gather_bounded(prefetch, range(topic.partitions), CONCURRENT_WRITERS)
        finally:
            del self._cold_writes[topic.id]  # count from 0 again, so that the topic can get another prefetch

    def written(self, topic: Topic, index: int) -> tuple[int, int] | None:
        """Return the number and size of the segment that this broker writes, or None if it has no writer."""
        partition = self.open.get((topic.name, index))
        if partition is None or partition.appender is None:
            return None
        return partition.appender.written

    def cluster_changed(self) -> None:
        """Apply the current topics to the open partitions, and close those that this broker no longer leads."""
        cluster = self._shared.cluster
        # Forget the counts of deleted topics, which no prefetch would ever reset.
        topic_ids = {topic.id for topic in cluster.topics.values()}
        for deleted_id in self._cold_writes.keys() - topic_ids:
            del self._cold_writes[deleted_id]

        for partition, manager in list(self._writers.items()):
            if cluster.leads(partition.topic, partition.index):  # false too if the topic was deleted or created again
                manager.set_topic(cluster.topics[partition.topic.name])  # updates the partition and its writer
            else:
                self._retire(partition, Code.NOT_LEADER_OR_FOLLOWER)

    def _retire(self, partition: Partition, code: Code) -> None:
        """Take a partition out of service, fail its waiting requests with `code`, and close it in the background."""
        if partition.stopped is not None:
            return
        del self.open[partition.topic.name, partition.index]
        manager = self._writers.pop(partition)
        error = KafkaError(code)
        partition.stop(error)
        manager.refuse_waiting(error)
        task = self._runtime.spawn(partition.close(), name=f"closing {partition.log.name}")
        self._closing[task] = None
        task.add_done_callback(self._closing.pop)

    async def _close_idle(self) -> None:
        """Close idle partitions and offloaded files. Writers stay open, because each new one costs a segment."""
        async for partition in one_by_one(self.open.values()):
            is_idle = self._runtime.now() - partition.used_at > IDLE_SECONDS
            if is_idle and partition.appender is None:
                self._retire(partition, Code.NOT_LEADER_OR_FOLLOWER)
        await self._shared.archives.close_idle()


def _is_open_to_clients(topic: Topic | None, index: int) -> bool:
    """Return whether a partition exists, and is neither internal nor being deleted."""
    if topic is None or topic.name == OFFSETS_TOPIC or topic.state is TopicState.DELETING:
        return False
    return 0 <= index < len(topic.leaders)  # including new partitions, which another broker may know to be ready
