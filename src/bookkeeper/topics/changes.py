"""Carries out the creations and changes of topics in their streams (spec broker §2.1).

A request's first transaction lists its topics as `changing`, and prepares as many of their partitions as fit. The
others follow in chunks. Each chunk depends on the topic list and is idempotent, so any process may repeat it. Then one
receipt covers all the topics, and a last transaction makes them ready.

A stream becomes a partition in one transaction, which finds it without segments and stores the topic's description in
its settings. A stream with segments but without that description is another application's, and withdraws the change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from ..errors import RecordTooLarge, StreamConflictError, StreamMetadataError, StreamNotFoundError
from ..metadata.transactions import MAX_ATTEMPTS, TreeTransaction, in_halves, transact
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..streams.catalog.paths import LogPaths, check_layout, parse_max_segment
from ..streams.catalog.settings import decode_settings, read_settings, settings_path, store_settings
from ..streams.catalog.streams import create_stream
from ..streams.formats.keyed import Codec
from ..streams.formats.label import Action, Decision
from ..streams.operations import Streams
from ..streams.reading.starts import EARLIEST
from ..streams.retention.choice import RetentionMode, RetentionPolicy
from ..streams.retention.policies import OFFLOADED_FILES, StreamPolicy, decode_policy, encode_policy
from ..streams.rows.schema import SCHEMA
from ..streams.subscriber_receipts import subscribers_of
from .adoptions import describe_stream
from .configs import configured_settings
from .errors import TopicExistsError
from .topic import (
    DESCRIPTION,
    OFFSETS_TOPIC,
    State,
    Topic,
    describe_topic,
    described_topic,
    same_but_for_leaders,
    when_ready,
    with_leaders_of,
)
from .topic_list import TopicList

CHUNK = 256
"""The most partitions in one transaction. They make 2,300 records, whose encoding pauses the event loop for 50 ms."""

OFFSETS_RETENTION = RetentionPolicy(RetentionMode.EXPLICIT, max_age=7 * 86400.0)
"""Segments that a snapshot has replaced are kept for a week, because metadata backups still refer to them."""

Intend = Callable[[TreeTransaction], Awaitable[Sequence[Topic]]]
"""Writes a request's topics to the list, or finds them there, and returns those that are `changing`."""


class Partition(NamedTuple):
    topic: Topic
    number: int

    @property
    def stream(self) -> str:
        return self.topic.stream(self.number)

    @property
    def is_new(self) -> bool:
        return self.number >= self.topic.partitions


def partitions_of(topics: Sequence[Topic]) -> list[Partition]:
    """Return the topics' partitions, including those that are being created or deleted."""
    return [Partition(topic, number) for topic in topics for number in range(len(topic.leaders))]


class _Basis(NamedTuple):
    """What a partition's settings derive from, apart from the namespace's."""

    topic: Topic
    own: Mapping[str, Any]
    first: Mapping[str, Any] | None
    """The settings of partition 0, if this one is added to a topic."""
    keyed: bool


class _Begun(NamedTuple):
    topics: Sequence[Topic]
    unprepared: Sequence[Partition]


class TopicChanges:
    """Completes the topics of a namespace that are `changing`."""

    def __init__(self, namespace: Streams, topic_list: TopicList) -> None:
        self._namespace, self._context, self._list = namespace, namespace.context, topic_list
        self._defaults = settings_path(namespace.path, None)

    async def carry_out(self, names: Sequence[str], intend: Intend) -> None:
        """Begin a change of these topics, and return once they are ready or gone.

        Raises what `intend` raises, `StreamConflictError`, and `TopicExistsError` after it has withdrawn a change.
        """
        size, overtaken = CHUNK, list[str]()

        async def begin(tx: TreeTransaction) -> _Begun | None:
            partitions = partitions_of(topics := await intend(tx))
            await self.prepare(tx, partitions[:size])
            return _Begun(topics, partitions[size:]) if topics else None

        async def conclude(begun: _Begun | None) -> None:
            make_ready = partial(self._make_ready, begun.topics if begun else (), count())
            overtaken[:] = await transact(self._context.tree, make_ready)

        for _ in range(MAX_ATTEMPTS):
            overtaken.clear()
            try:
                if names == [OFFSETS_TOPIC]:  # it has no receipt, and coordinators need it during a restore
                    await self._prepare_rest(begun := await transact(self._context.tree, begin))
                    await conclude(begun)
                else:
                    await self._context.transact(begin, receipt=self._prepare_rest, then=conclude)
            except RecordTooLarge:
                if not size:
                    raise
                size //= 2
                continue
            except TopicExistsError:
                await transact(self._context.tree, partial(self._withdraw, names))
                raise
            if not overtaken:
                return
            intend = partial(self._pending, [*overtaken])
        raise StreamConflictError(f"topic {names[0]} has too many concurrent changes; try again")

    async def finish(self, names: Sequence[str]) -> None:
        """Complete the pending changes of these topics, whichever process or release began them."""
        await self.carry_out(names, partial(self._pending, names))

    async def _pending(self, names: Sequence[str], tx: TreeTransaction) -> list[Topic]:
        stored = (await self._list.read_in(tx)).value
        return [stored[name] for name in names if name in stored and stored[name].state is State.CHANGING]

    async def _prepare_rest(self, begun: _Begun | None) -> Decision | None:
        """Prepare the remaining partitions, and return the decision for the receipt."""

        async def prepare(chunk: Sequence[Partition], tx: TreeTransaction) -> None:
            stored = (await self._list.read_in(tx)).value
            current = {each.name for each in topics if same_but_for_leaders(stored.get(each.name), each)}
            await self.prepare(tx, [each for each in chunk if each.topic.name in current])

        topics, rest = begun or ((), ())
        for start in range(0, len(rest), CHUNK):
            await in_halves(rest[start : start + CHUNK], lambda some: self._context.transact(partial(prepare, some)))
        await gather_bounded(self._inherit_subscribers, topics, AT_ONCE)
        firsts = [each.stream(0) for each in topics if each.name != OFFSETS_TOPIC]
        labels = [*filter(None, await gather_bounded(partial(describe_stream, self._context), firsts, AT_ONCE))]
        return Decision(Action.TOPIC, labels) if labels else None

    async def _make_ready(self, topics: Sequence[Topic], attempts: Iterator[int], tx: TreeTransaction) -> list[str]:
        """Return the topics that another request has changed meanwhile, and which therefore stay `changing`."""
        await tx.hold(self._list.updating)
        (node, stored), ready, overtaken = self._list.last_read, {}, []
        is_listed = topics and all(same_but_for_leaders(stored.value.get(each.name), each) for each in topics)
        if not next(attempts) and is_listed and node is not None:
            tx.assume(self._list.path, node)  # a broker's watch has read the list since, which saves a round trip
        else:
            stored = await self._list.read_in(tx)
        for topic in topics:
            if (now := stored.value.get(topic.name)) is None or now.id != topic.id:
                continue
            if same_but_for_leaders(now, topic):
                ready[topic.name] = when_ready(now)
            elif now.state is State.CHANGING:
                overtaken.append(topic.name)
        await self._list.change_in(tx, stored, ready)
        return overtaken

    # --- the streams of other applications ---

    async def used_stream(self, tx: TreeTransaction, topic: Topic, *, is_listed: bool) -> str | None:
        """Return a stream that has segments, and whose name a new partition needs. If the change `is_listed` already,
        the streams that it has prepared do not count."""
        present = set(await tx.children(f"{self._context.path}/{topic.name}"))
        new = [each for each in partitions_of([topic]) if each.is_new and str(each.number) in present]
        await tx.prefetch([self._settings(each) for each in new], [self._paths(each).segments for each in new])
        for each in new:
            if await tx.children(self._paths(each).segments) and not (is_listed and await self._is_prepared(tx, each)):
                return each.stream
        return None

    async def _is_prepared(self, tx: TreeTransaction, partition: Partition) -> bool:
        with suppress(StreamMetadataError):
            own = decode_settings(await tx.get(path := self._settings(partition)), path)
            described = described_topic(partition.stream, own)
            return described is not None and described.id == partition.topic.id
        return False

    async def without_used_streams(self, tx: TreeTransaction, topic: Topic) -> Topic | None:
        """Return a listed topic without its new partitions if one's stream is another application's, or None if that
        leaves no partition."""
        is_growing = topic.state is State.CHANGING and topic.name != OFFSETS_TOPIC
        if not (is_growing and await self.used_stream(tx, topic, is_listed=True)):
            return topic
        before = replace(topic, leaders=topic.leaders[: topic.partitions])
        return with_leaders_of(before, topic) if topic.partitions else None

    async def _withdraw(self, names: Sequence[str], tx: TreeTransaction) -> None:
        await tx.hold(self._list.updating)
        stored = await self._list.read_in(tx)
        listed = [stored.value[name] for name in names if name in stored.value]
        await self._list.change_in(
            tx, stored, {each.name: await self.without_used_streams(tx, each) for each in listed}
        )

    # --- the partitions ---

    def _paths(self, partition: Partition) -> LogPaths:
        return LogPaths(self._context.path, partition.stream)

    def _settings(self, partition: Partition) -> str:
        return settings_path(self._context.path, partition.stream)

    def paths_for(self, topics: Sequence[Topic]) -> list[str]:
        """Return the records that a transaction will read to create these topics, for it to prefetch."""
        settings = [self._settings(each) for each in partitions_of(topics)[:CHUNK]]
        directories = [f"{self._context.path}/{topic.name}" for topic in topics]
        return [self._defaults, f"{self._defaults}/streams", *settings, *directories]

    async def prepare(self, tx: TreeTransaction, partitions: Sequence[Partition]) -> None:
        """Create the streams of the new partitions, and apply the topics' configurations to all."""
        every = [*map(self._paths, partitions)]
        await tx.prefetch([self._defaults, *map(self._settings, partitions), *(paths.top for paths in every)])
        await tx.prefetch(
            path
            for each, paths in zip(partitions, every, strict=True)
            for path in (paths.records() if each.is_new else [paths.version])
        )
        default = decode_policy(decode_settings(await tx.peek(self._defaults), self._defaults), self._context.path)
        previous, settings = None, dict[str, Any]()
        for done, (each, paths) in enumerate(zip(partitions, every, strict=True), 1):
            if (basis := await self._prepare_partition(tx, each, paths)) is not None:
                if basis != previous:  # a topic's partitions are usually alike
                    previous, settings = basis, _settings_of(basis, each.stream, default)
                store_settings(tx, paths.namespace, paths.name, settings)  # even if equal, so a delayed write fails
            if not done % AT_ONCE:
                await asyncio.sleep(0)

    async def _prepare_partition(self, tx: TreeTransaction, partition: Partition, paths: LogPaths) -> _Basis | None:
        """Create a new partition's stream. Return what its settings derive from, or None if it has no stream."""
        topic, was_written = partition.topic, True
        if (layout := await tx.get(paths.version)) is not None:
            check_layout(layout.data, paths)
        elif not partition.is_new:
            return None  # it was deleted natively, which must not block the other partitions
        if partition.is_new:
            was_written = await self._create_stream(tx, partition, paths)
        own = await read_settings(tx, paths.namespace, paths.name)
        first = None
        if partition.is_new and topic.partitions:
            first_path = self._settings(Partition(topic, 0))
            first = decode_settings(await tx.peek(first_path), first_path) or None
        return _Basis(topic, own, first, keyed=not was_written)

    async def _create_stream(self, tx: TreeTransaction, partition: Partition, paths: LogPaths) -> bool:
        """Create the missing records of a new partition's stream. Return whether it has ever had a segment."""
        self._context.check_writable()
        create_stream(tx, paths)
        if (counter := await tx.get(paths.segments)) is None:
            return False
        may_be_foreign = partition.topic.name != OFFSETS_TOPIC and not await self._is_prepared(tx, partition)
        if may_be_foreign and await tx.children(paths.segments):
            raise stream_in_use(partition.topic, partition.stream)
        return bool(parse_max_segment(counter.data, paths.segments))

    async def _inherit_subscribers(self, topic: Topic) -> None:
        """Give new partitions the subscribers that both the first and the last partition have. Such a subscriber is
        taken to read the whole topic, so retention and compaction must wait for it there too."""

        async def subscribe(number: int) -> None:
            for subscriber in sorted(first.keys() & last.keys()):
                await subscribers_of(self._context, topic.stream(number)).store(subscriber, EARLIEST, forward_only=True)

        subscriptions = self._namespace.subscriptions
        if 0 < topic.partitions < len(topic.leaders):
            with suppress(StreamNotFoundError):
                first, last = [await subscriptions(topic.stream(n)).list() for n in (0, topic.partitions - 1)]
                if same_but_for_leaders((await self._list.read()).get(topic.name), topic):
                    await gather_bounded(subscribe, range(topic.partitions, len(topic.leaders)), AT_ONCE)


def stream_in_use(topic: Topic, stream: str) -> TopicExistsError:
    return TopicExistsError(
        f"topic {topic.name} cannot use stream {stream}, which already has records: rename or delete the stream"
    )


def _settings_of(basis: _Basis, stream: str, default: StreamPolicy) -> dict[str, Any]:
    """Return a partition's settings. The name of its `stream` is only for errors."""
    topic, own, first, keyed = basis
    model = first or own
    if first is not None and topic.grown:  # its policy was set on the stream, so no configuration records it
        own = encode_policy(decode_policy(first, topic.name), own)
    settings = configured_settings(topic, own, model, default)
    if first is not None:
        settings |= {key: first[key] for key in (SCHEMA, OFFLOADED_FILES) if key in first}
    settings[DESCRIPTION] = describe_topic(topic)
    policy = decode_policy(settings, stream)
    if topic.name == OFFSETS_TOPIC:
        policy = replace(policy, retention=OFFSETS_RETENTION, codec=Codec.RAW)
    elif keyed:
        policy = replace(policy, codec=Codec.KV1)
    return encode_policy(policy, settings)
