"""`Namespace.topics`: the operations on Kafka topics that applications and commands use."""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import AsyncGenerator, Container, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from ..client.opening import Opening
from ..errors import UnsafeOperationError
from ..runtime.concurrency import gather_bounded
from ..streams.operations import Streams
from ..streams.reading.starts import Start
from ..streams.retention.choice import OffloadedFiles, checked_choice
from .bucket_state import has_bucket, has_bucket_for
from .catalog import CONCURRENT_STREAMS, Topics
from .configs import checked_configs, config_warnings, default_configs
from .consumer import TopicConsumer
from .errors import TopicExistsError, TopicNotFoundError
from .groups import read_groups
from .members import Node, read_brokers
from .offloaded_files import offloaded_partitions
from .offsets import VISIBLE_AFTER_SECONDS, partition_offsets
from .producer import TopicProducer
from .records import TopicRecord
from .topic import Configs, Topic

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """A partition's stream, leader and offsets."""

    partition: int
    stream: str
    leader: str | None
    """The `HOST:PORT` of the broker that serves it, or None if that broker is not running."""
    start: int
    """The offset of the oldest retained record, or `end` if there is none."""
    end: int
    """The offset after the newest visible record."""


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic with the state of its partitions, returned by `TopicAdmin.info`."""

    topic: Topic
    partitions: Sequence[PartitionInfo]
    offline: Sequence[int]
    """The partitions that no broker serves."""
    missing: int = 0
    """The offsets after offloaded records that retention deleted before they had a file, up to release 0.7.0."""

    @property
    def records(self) -> int:
        """The number of retained offsets. A compacted topic has fewer records."""
        return sum(each.end - each.start for each in self.partitions) - self.missing


class TopicAdmin:
    """The Kafka topics of a namespace. No call needs a running broker."""

    def __init__(self, namespace: Streams) -> None:
        self._namespace = namespace
        self._catalog = Topics(namespace)

    async def list(self) -> builtins.list[Topic]:
        """Return all topics by name, including the streams that clients can use as topics."""
        return await self._catalog.list()

    async def get(self, name: str) -> Topic | None:
        """Return a topic, or None if it does not exist."""
        return await self._catalog.get(name)

    async def info(self, name: str) -> TopicInfo:
        """Return a topic with each partition's leader and offsets. Raises `TopicNotFoundError`."""
        topic, brokers = await self._existing(name), await self.brokers()
        leaders = [node and node.address for node in map(brokers.get, topic.leaders)]
        partitions = [
            PartitionInfo(index, topic.stream(index), leaders[index], *offsets)
            for index, offsets in enumerate(await partition_offsets(self._namespace, topic))
        ]
        missing = 0
        for stream in await offloaded_partitions(self._namespace.context, topic):
            missing += sum(map(len, await stream.history.gaps()))
        return TopicInfo(topic, partitions, offline_partitions(topic, brokers), missing)

    async def configs(self, name: str) -> dict[str, str]:
        """Return all configurations in effect, as brokers report them. Raises `TopicNotFoundError`."""
        topic = await self._existing(name)
        own = {key: value for key, value in topic.configs.items() if value is not None}
        policy = await self._catalog.policy(topic, 0)
        defaults = default_configs(policy, has_bucket=await has_bucket(self._namespace.context.client))
        return dict(sorted((defaults | own).items()))

    async def read(
        self, name: str, start: Start = "earliest", *, partitions: Sequence[int] | None = None, tail: bool = False
    ) -> AsyncGenerator[TopicRecord, None]:
        """Yield a topic's records, merged by time. Each partition keeps its order. No offset is committed.

        - `start`: `"earliest"`, `"latest"`, a datetime, an offset, or -N for the last N records of each partition. To
          resume, pass `{partition: next offset}`; the partitions that it omits are read from their beginning.
          Any start of `open_reader` works too, and so does any text of `--from`, such as `"1h ago"`.
        - `partitions`: read only these.
        - `tail`: after the existing records, yield new ones as they arrive, also those of new partitions.

        Raises `TopicNotFoundError`; `IncorrectParameterError` for a partition or offset that does not exist;
        `TruncatedError` if records are deleted before they are read; and the other errors of a stream reader.
        """
        async with aclosing(self._read_batches(name, start, partitions=partitions, tail=tail)) as batches:
            async for batch in batches:
                for record in batch:
                    yield record

    async def _read_batches(
        self, name: str, start: Start = "earliest", *, partitions: Sequence[int] | None = None, tail: bool = False
    ) -> AsyncGenerator[Sequence[TopicRecord], None]:
        """Like `read`, but yield many records at a time. The blocking API passes them to its caller's thread."""
        consumer = TopicConsumer(self._namespace, await self._existing(name), partitions, recovers=True)
        await consumer.seek(start)
        async with aclosing(consumer.batches(tail=tail)) as batches:
            async for batch in batches:
                yield batch

    def open_producer(self, name: str, *, lock_timeout: float | None = 30.0) -> Opening[TopicProducer]:
        """Open a producer for an existing topic. Await the result or use it in `async with`.

        A partition has one writer at a time. The producer takes it for its first record, and hands it over whenever a
        broker or another producer asks. Each handover starts a segment, so use Kafka clients to write from several
        processes at once.

        - `lock_timeout`: seconds that a record waits for its partition's writer to leave; None waits indefinitely.

        Raises `TopicNotFoundError`.
        """

        async def opened() -> TopicProducer:
            return TopicProducer(self._namespace, await self._existing(name), lock_timeout)

        return Opening(opened(), "TopicAdmin.open_producer")

    async def brokers(self) -> dict[int, Node]:
        """Return the running brokers by node id, oldest first."""
        return await read_brokers(self._namespace)

    async def create(
        self,
        name: str,
        partitions: int = 1,
        configs: Configs | None = None,
        *,
        exist_ok: bool = False,
        replication_factor: int | None = None,
    ) -> Topic:
        """Create a topic with one stream per partition, and return it. Repeat the call if it was interrupted.

        - `configs`: Kafka's topic configurations, such as `{"retention.ms": "60000"}`.
        - `exist_ok`: return an existing topic unchanged.
        - `replication_factor`: the factor that brokers report to Kafka clients. One above 3 raises the quorums.

        Raises `TopicExistsError`, `InvalidTopicError`, `InvalidPartitionsError`, `InvalidTopicConfigError`,
        `TopicLimitError`.
        """
        create = partial(self._catalog.create, name, partitions, configs, replication_factor=replication_factor)
        try:
            return await self._warned(await create())
        except TopicExistsError:
            await self._catalog.finish(name)  # an earlier creation or deletion may have been interrupted
            if exist_ok:
                return await self.get(name) or await create()
            raise

    async def alter(
        self,
        name: str,
        *,
        partitions: int | None = None,
        configs: Configs | None = None,
        replication_factor: int | None = None,
        offloaded_files: OffloadedFiles | str | None = None,
    ) -> Topic:
        """Add partitions to a topic or change its configurations, and return it. Idempotent.

        - `partitions`: the new total. Keys then map to other partitions than before.
        - `configs`: the configurations to set. None resets one to its default; those not named are kept.
        - `offloaded_files`: `"delete"` lets retention, truncation and deletion remove offloaded files, and `"keep"`
          lets the files outlive them.

        Raises `TopicNotFoundError`, `InvalidPartitionsError`, `InvalidTopicConfigError`, `TopicLimitError`.
        """
        choice = checked_choice(offloaded_files)
        changes, topic = checked_configs(configs or {}), await self._existing(name)
        if changes and (partitions or replication_factor):  # a refusal must not leave the other changes made
            await self._catalog.configure(name, lambda _: changes, dry_run=True)
        if replication_factor is not None and partitions:
            await self._catalog.declare_replication_factor(await self.identify(name), replication_factor, dry_run=True)
        if partitions is not None and partitions != topic.partitions:
            topic = await self._catalog.add_partitions(name, partitions)
        if replication_factor is not None:
            await self._catalog.declare_replication_factor(await self.identify(name), replication_factor)
            topic = await self._existing(name)
        if choice is OffloadedFiles.KEEP:  # in this order, no file expires by a limit that is not meant for it
            await self._store_choice(topic.streams, choice)
        if changes:
            topic = await self._warned(await self._catalog.configure(name, lambda _: changes))
        if choice is OffloadedFiles.DELETE:
            await self._store_choice(topic.streams, choice)
        return topic

    async def _store_choice(self, streams: Sequence[str], choice: OffloadedFiles) -> None:
        store = partial(self._namespace.update_policy, offloaded_files=choice)
        await gather_bounded(store, streams, CONCURRENT_STREAMS)

    async def awaiting_compaction(self, names: Sequence[str] = ()) -> builtins.list[Topic]:
        """Return the topics for `enable_compaction`: the named ones, or else all that request compaction but do not
        have it yet. Raises `TopicNotFoundError`."""
        if names:
            return [await self._existing(name) for name in dict.fromkeys(names)]
        return [each for each in (await self._catalog.stored()).values() if each.awaits_compaction and each.partitions]

    async def enable_compaction(self, topics: Sequence[Topic]) -> None:
        """Let `cleanup.policy=compact` take effect for topics that got it under release 0.2.0. Idempotent.

        Raises `TopicNotFoundError` or `InvalidTopicConfigError`, and then changes no topic.
        """
        await self._catalog.enable_compaction(topics)

    async def identify(self, name: str) -> Topic:
        """Return a topic with its id, assigning one to a stream that no client has used as a topic yet.

        Finds a topic whose deletion was interrupted too. Raises `TopicNotFoundError`.
        """
        await self._catalog.adopt([name])
        return (await self._catalog.stored()).get(name) or await self._existing(name)

    async def delete(
        self, topic: str | Topic, *, force: bool = False, offloaded_files: OffloadedFiles | str | None = None
    ) -> None:
        """Delete a topic with its streams and records. The offsets that groups have committed for it become void.

        - `topic`: a name, or the result of `identify`, which protects a later topic of the same name.
        - `force`: delete it although a running group consumes it.
        - `offloaded_files`: `"keep"` or `"delete"`. Default: what `alter` or the namespace's policy has chosen.

        Raises `TopicNotFoundError`; `UnsafeOperationError` for a running group, and for offloaded files that nothing
        decides about or that cannot be deleted. After `NotOwnerError` or `LockError`, clients no longer see the topic,
        but a writer or subscriber still uses one of its streams: stop it and repeat the call.
        """
        choice = checked_choice(offloaded_files)
        name, topic_id = (topic, None) if isinstance(topic, str) else (topic.name, topic.id or None)
        if not force and await self._consumers(name):
            await asyncio.sleep(VISIBLE_AFTER_SECONDS)  # they may just have left
            if groups := await self._consumers(name):
                raise UnsafeOperationError(
                    f"topic {name} is being consumed by group {', '.join(groups)}: stop the consumers, or pass force"
                )
        if choice is not None:
            await self._choose_for_deletion(name, topic_id, choice)
        await self._catalog.delete(name, topic_id=topic_id)

    async def _choose_for_deletion(self, name: str, topic_id: str | None, choice: OffloadedFiles) -> None:
        """Store the choice in the offloaded partitions, because any process may finish the deletion."""
        topic = await self.identify(name)
        if topic_id in (None, topic.id):
            streams = await offloaded_partitions(self._namespace.context, topic)
            for stream in streams:
                await stream.files.check_deletion(choice)
            await self._store_choice([each.name for each in streams], choice)

    async def _consumers(self, name: str) -> builtins.list[str]:
        """Return the groups that have a member assigned to one of a topic's partitions."""
        groups = await read_groups(self._namespace) if await self.get(name) else {}
        return [group_id for group_id, group in groups.items() if any(topic == name for topic, _ in group.owners)]

    async def _existing(self, name: str) -> Topic:
        if (topic := await self.get(name)) is None:
            raise topic_not_found(self._namespace, name)
        return topic

    async def _warned(self, topic: Topic) -> Topic:
        is_tiering = await has_bucket_for(self._namespace.context.client, topic.configs)
        for warning in config_warnings(topic, has_bucket=is_tiering):
            log.warning("%s", warning)
        return topic


def topic_not_found(namespace: Streams, name: str) -> TopicNotFoundError:
    return TopicNotFoundError(f"there is no topic {name} in {namespace.path}; see `bookkeeper topic list`")


def offline_partitions(topic: Topic, brokers: Container[int]) -> list[int]:
    """Return a topic's partitions that lack a live leader. While brokers are running, a stream that no Kafka client has
    used yet does not count as offline."""
    return topic.offline(brokers) if topic.id or not brokers else []
