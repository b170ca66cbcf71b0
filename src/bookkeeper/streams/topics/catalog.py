"""Creates, changes and deletes topics, and registers (*adopts*) existing streams as topics (spec broker §2).

One stored list, updated by compare-and-set, has all topics. An operation notes its planned change there, changes
the streams, and then marks the topic ready. Any process may complete an interrupted operation with `finish`.

A process can pause between any two steps, so its plan may be out of date. It therefore rereads the topic list after
locking a stream that it will delete, and after reading the version of a stream policy that it will update.
"""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import compress, count, takewhile

from ...errors import NoSuchRecord, RecordExists, StreamConflictError, StreamNotFoundError, Unsupported
from ...metadata.format_level import UPGRADE_COMMAND
from ...metadata.tree import Check, Operation
from ...metadata.walking import gather_bounded
from ..formats.keyed import Codec
from ..names.namespaces import NamespaceSettings
from ..operations import Streams
from ..reading.starts import EARLIEST
from ..retention.choice import RetentionMode, RetentionPolicy
from ..retention.policies import StreamPolicy, decode_policy, encode_policy
from ..rows.schema import SCHEMA
from ..stream import Stream
from .adoptions import store_adoptions
from .configs import (
    LAGS,
    LEVELS,
    check_lags,
    checked_configs,
    compaction_policy,
    configured_settings,
    effective_policy,
    for_level,
    merged_configs,
    with_compaction,
)
from .errors import (
    InvalidPartitionsError,
    InvalidTopicConfigError,
    OldBrokerError,
    TopicExistsError,
    TopicLimitError,
    TopicNotFoundError,
)
from .growth import Growths
from .lists import Contents, LargeTable
from .members import exclude_old_brokers, lowest_level
from .receipts import TopicReceipts
from .tables import FACTORS, Rows
from .topic import (
    DESCRIPTION,
    NO_LEADER,
    OFFSETS_TOPIC,
    Configs,
    Origin,
    State,
    Topic,
    adopted_id,
    check_topic_name,
    describe_topic,
    is_topic_name,
    same_but_for_leaders,
    with_leaders_of,
)
from .topic import DIRECTORY as DIRECTORY
from .topic_list import TopicList

log = logging.getLogger(__name__)

ONLY_PARTITION_0 = "topic %s has several partitions, and readers of the stream of that name see only partition 0"

MAX_PARTITIONS = 20_000
MAX_RECORD_BYTES = 700_000
"""The stored size of all topics, which one transaction can then write. The rest of ZooKeeper's 1 MB is for node ids."""

MAX_REPLICAS = 16

GROWTH_LEVEL = 2
"""The feature level of brokers that can serve an adopted stream with added partitions."""

MAX_ATTEMPTS = 100
CONCURRENT_STREAMS = 32
NAMES_PER_ITERATION = 256
LOCK_SECONDS = 15.0

OFFSETS_RETENTION = RetentionPolicy(RetentionMode.EXPLICIT, max_age=7 * 86400.0)
"""Segments that a snapshot has replaced are kept for a week, because metadata backups still refer to them."""

Change = Callable[[Mapping[str, Topic]], Mapping[str, Topic | None]]
"""Given all topics, returns those to replace, add or, with None, remove."""

Along = Callable[[Mapping[str, Topic], Mapping[str, Topic]], Awaitable[Sequence[Operation]]]
"""Given the old and the new topics, returns operations to commit in the same transaction."""


class Topics:
    """The topics of a namespace. All calls raise `StreamMetadataError` and the errors of the metadata store."""

    def __init__(self, namespace: Streams) -> None:
        self.topic_list = TopicList(namespace)
        self.path = self.topic_list.path
        self.factors = LargeTable(namespace, FACTORS)
        """The declared replication factors by topic id."""
        self.growths = Growths(namespace)
        self._namespace = namespace
        self._context = namespace.context
        self._tree = namespace.context.tree
        self._runtime = namespace.context.runtime
        self._receipts = TopicReceipts(namespace.context, self._check_intent)
        self._updating = asyncio.Lock()

    # --- reading ---

    async def get(self, name: str) -> Topic | None:
        """Look up a topic by name, or return None. Also finds existing streams that can be served as that topic."""
        return next(iter(await self.find([name])), None)

    async def list(self) -> builtins.list[Topic]:
        """Return all topics by name, including existing streams that clients can use as topics. Changes nothing."""
        return await self.find(await self.names())

    async def names(self) -> builtins.list[str]:
        """Return the names of all registered topics, and of the top-level streams that might be served as topics."""
        listing = await self._tree.children(self._namespace.path)
        return sorted(filter(is_topic_name, {*await self.stored(), *(listing.names if listing else ())}))

    async def stored(self) -> Mapping[str, Topic]:
        """Read the stored topic list, including the offsets topic and topics that are being created or deleted."""
        return await self.topic_list.read()

    async def find(self, names: Sequence[str]) -> builtins.list[Topic]:
        """Look up topics by name, omitting unknown ones. A plain stream that can serve as a topic is included."""
        stored = await self.stored()
        stale, found = await self._survey(stored, names)
        topics = (found.get(name) or (None if name in stale else stored.get(name)) for name in names)
        return [topic for topic in topics if topic and topic.partitions and is_topic_name(topic.name)]

    async def policy(self, topic: Topic, partition: int) -> StreamPolicy:
        """Return the policy that a broker applies to a partition."""
        own = await self._context.settings(topic.stream(partition)).own()
        return effective_policy(topic, own, await self._context.defaults.own())

    async def _survey(
        self, stored: Mapping[str, Topic], names: Sequence[str]
    ) -> tuple[dict[str, Topic], dict[str, Topic]]:
        """Check the stored topic list against the actual streams, for the given names. Return two maps by name: topics
        whose stream was deleted or replaced, and new topics that could be registered for existing streams."""
        stale: dict[str, Topic] = {}
        found: dict[str, Topic] = {}
        for start in range(0, len(names), NAMES_PER_ITERATION):
            await asyncio.sleep(0)
            part = await self._survey_part(stored, names[start : start + NAMES_PER_ITERATION])
            stale |= part[0]
            found |= part[1]
        return stale, found

    async def _survey_part(
        self, stored: Mapping[str, Topic], names: Sequence[str]
    ) -> tuple[dict[str, Topic], dict[str, Topic]]:
        paths = self._context.logs.paths
        adopted = [each for name in names if (each := stored.get(name)) and each.adopted and each.partitions]
        markers = await self._tree.get_many([paths(topic.stream(0)).topic for topic in adopted])
        stale = {
            topic.name: topic
            for topic, marker in zip(adopted, markers, strict=True)
            if marker is None or adopted_id(topic.name, marker.data) != topic.id
        }
        unknown = [name for name in names if is_topic_name(name) and (name not in stored or name in stale)]
        roots = await self._tree.get_many([paths(each).segments for name in unknown for each in (name, f"{name}/0")])
        found = {}
        for name, single, first in zip(unknown, roots[::2], roots[1::2], strict=True):
            if single is not None:
                found[name] = Topic(name, "", 1, (NO_LEADER,), origin=Origin.STREAM)
            elif first is not None:
                below = {stream async for stream in self._namespace.list(name)}
                if size := len([*takewhile(below.__contains__, (f"{name}/{index}" for index in count()))]):
                    found[name] = Topic(name, "", size, (NO_LEADER,) * size, origin=Origin.STREAMS)
        return stale, found

    # --- changing the record ---

    async def update(self, change: Change, *, dry_run: bool = False, along: Along | None = None) -> Mapping[str, Topic]:
        """Change the topic list by compare-and-set and return the result. `change` may be called several times.

        Raises what `change` raises, `TopicLimitError` and `StreamConflictError`.
        """
        return await self._update(change, dry_run, {}, along)

    async def _update(
        self, change: Change, dry_run: bool, factors: Rows, along: Along | None = None
    ) -> Mapping[str, Topic]:
        """Change the topic list by compare-and-set, and return it. The replication factors in `factors` are stored
        first, so that a new topic is never visible without its factor."""
        async with self._updating:
            for _ in range(MAX_ATTEMPTS):
                node, stored = await self.topic_list.load()
                old = stored.value
                new = {name: topic for name, topic in {**old, **change(old)}.items() if topic is not None}
                if new == old:
                    return old
                _check_limits(old, contents := await self.topic_list.encoded(stored, new))
                if dry_run:
                    return new
                if node is None:
                    await self._tree.make(self.path)
                    continue
                guard = [*await along(old, new)] if along else []
                if factors:
                    await self._store_factors(factors)
                    table, declared = await self.factors.load()
                    if table is None or not factors.items() <= declared.value.items():
                        continue  # another process pruned them, because their topic is not listed yet
                    guard.append(Check(self.factors.path, table.version))
                if await self.topic_list.store(node, stored, contents, guard):
                    return new
        raise StreamConflictError("the topic list has too many concurrent changes; try again")

    async def adopt(self, names: Sequence[str], limit: int = MAX_PARTITIONS) -> None:
        """Register existing streams with these names as Kafka topics, and unregister those whose stream is gone.

        - `limit`: the maximum number of topics in the namespace that may be registered in this way.
        """
        await self._register(names, limit, partial(store_adoptions, self._context))

    async def _register(
        self, names: Sequence[str], limit: int, before: Callable[[Sequence[str]], Awaitable[None]] | None = None
    ) -> None:
        """Like `adopt`, without a receipt. `before` gets each new topic's first stream before clients can see it."""
        stored = await self.stored()
        spare = max(limit - sum(topic.adopted for topic in stored.values()), 0)
        stale, found = await self._survey(stored, names if spare else [name for name in names if name in stored])
        if stale:
            await self.update(lambda topics: {n: None for n, old in stale.items() if _has_id(topics, old)})
        found_ids = await gather_bounded(self._identified, [*found.values()][:spare], CONCURRENT_STREAMS)
        if new := {topic.name: topic for topic in found_ids if topic is not None}:
            if before is not None:
                await before([topic.stream(0) for topic in new.values()])
            await self.update(lambda topics: {name: topic for name, topic in new.items() if name not in topics})

    async def _identified(self, topic: Topic) -> Topic | None:
        """Assign an id to a topic made from existing streams. Return the topic, or None if partition 0's stream is
        gone. The id derives from a random value in that stream's metadata, so a re-created stream gets a new id."""
        path = self._context.logs.paths(topic.stream(0)).topic
        with suppress(RecordExists, NoSuchRecord):
            await self._tree.create(path, self._runtime.uuid().encode())
        marker = await self._tree.get(path, fresh=True)
        return None if marker is None else replace(topic, id=adopted_id(topic.name, marker.data))

    # --- operations ---

    async def create(
        self,
        name: str,
        partitions: int = 1,
        configs: Configs | None = None,
        *,
        dry_run: bool = False,
        replication_factor: int | None = None,
    ) -> Topic:
        """Create a topic with one stream per partition, and return it. With `dry_run`, only validate the request.

        - `replication_factor`: the factor that brokers report to Kafka clients. It does not affect ledger quorums.

        Raises `InvalidTopicError`, `InvalidPartitionsError`, `InvalidTopicConfigError`, `TopicExistsError`,
        `TopicLimitError`.
        """
        check_topic_name(name)
        check_lags(configs := checked_configs(configs or {}))
        if LEVELS.keys() & configs.keys():
            configs = merged_configs({}, for_level(configs, await lowest_level(self._namespace)))
        topic = self._new(name, partitions, configs)
        factors = {} if replication_factor is None else {topic.id: _checked_factor(replication_factor)}
        _, listed = await self.topic_list.load()
        stale, found = await self._survey(stored := listed.value, [name])
        if found:
            raise TopicExistsError(f"topic {name} already exists as a stream")

        def change(topics: Mapping[str, Topic]) -> dict[str, Topic]:
            if _has_id(topics, topic):  # an earlier attempt succeeded, and its response was lost
                return {}
            if name in topics and not (stale and _has_id(topics, stale[name])):
                deleting = topics[name].state is State.DELETING
                raise TopicExistsError(f"topic {name} {'is still being deleted' if deleting else 'already exists'}")
            return {name: topic}

        _check_limits(stored, await self.topic_list.encoded(listed, {**stored, **change(stored)}))
        await self._check_unused(topic)
        if topic.requests_compaction and not dry_run:
            topic = replace(topic, compaction_enabled=await self._prepare_compaction(name))
        return await self._run(name, change, dry_run, factors)

    async def create_offsets_topic(self, partitions: int) -> None:
        """Create the internal topic of the consumer groups unless it exists."""
        topic = self._new(OFFSETS_TOPIC, partitions, {})
        await self._run(OFFSETS_TOPIC, lambda topics: {} if OFFSETS_TOPIC in topics else {OFFSETS_TOPIC: topic}, False)

    def _new(self, name: str, partitions: int, configs: Configs) -> Topic:
        topic_id = self._runtime.uuid().replace("-", "")
        return Topic(name, topic_id, 0, _unassigned(partitions), configs, state=State.CHANGING)

    async def add_partitions(self, name: str, total: int, *, dry_run: bool = False) -> Topic:
        """Raise the number of partitions to `total`. Keys then map to other partitions than before.

        An adopted stream keeps its name as partition 0, so that offsets, subscribers and checkpoints stay valid.

        Raises `TopicNotFoundError`, `InvalidPartitionsError`, `TopicLimitError`; `TopicExistsError` if the stream of a
        new partition already has records.
        """

        def change(topics: Mapping[str, Topic]) -> dict[str, Topic]:
            topic = _existing(topics, name)
            if total <= topic.partitions or total < len(topic.leaders):
                raise InvalidPartitionsError(
                    f"topic {name} already has {len(topic.leaders)} partitions, and can only get more"
                )
            leaders = topic.leaders + _unassigned(total)[len(topic.leaders) :]
            return {name: replace(topic, leaders=leaders, state=State.CHANGING)}

        await self.adopt([name])
        await self._check_unused(planned := (await self.update(change, dry_run=True))[name])
        if planned.grown:
            try:
                await exclude_old_brokers(self._namespace, "adding partitions", GROWTH_LEVEL, dry_run=dry_run)
            except OldBrokerError as error:
                raise InvalidPartitionsError(f"topic {name} is a single stream, and {error}") from None
            if not dry_run:
                log.warning(ONLY_PARTITION_0, name)
        if not dry_run:
            await self.growths.record(planned)
        return await self._run(name, change, dry_run)

    async def declare_replication_factor(self, topic: Topic, factor: int) -> None:
        """Set the replication factor that brokers report to Kafka clients for a topic. This does not change the quorums
        of its ledgers. Raises `InvalidTopicConfigError`."""
        await self._store_factors({topic.id: _checked_factor(factor)})

    async def _store_factors(self, declared: Rows) -> None:
        """Store replication factors by topic id, and remove those of topics that are not in the topic list."""
        guard: builtins.list[Check] = []

        async def change(factors: Rows) -> Rows:
            node, stored = await self.topic_list.load()
            ids = {each.id for each in stored.value.values()}
            guard[:] = [Check(self.path, node.version)] if node is not None and factors.keys() - ids else []
            return {**{key: value for key, value in factors.items() if key in ids}, **declared}

        await self.factors.update(change, guard)

    async def configure(self, name: str, changes: Callable[[Configs], Configs], *, dry_run: bool = False) -> Topic:
        """Change a topic's configurations, and return the updated topic.

        The callback `changes` receives the current configurations and returns those to set; a value of None resets one.
        Raises `TopicNotFoundError`, `InvalidTopicConfigError`, `TopicLimitError`.
        """

        def change(topics: Mapping[str, Topic]) -> dict[str, Topic]:
            topic = _existing(topics, name)
            wanted = checked_configs(changes(topic.configs))
            configs = merged_configs(topic.configs, for_level(wanted, level))
            changed = replace(topic, configs=configs, state=State.CHANGING)
            if may_compact and changed.requests_compaction and not topic.requests_compaction:
                changed = replace(changed, compaction_enabled=True)
            if wanted.keys() & LAGS:
                check_lags(configs)
            compaction_policy(changed)
            return {name: changed}

        await self.adopt([name])
        level, may_compact = await lowest_level(self._namespace), True
        planned = change(stored := await self.stored())[name]
        if planned.compacts and not stored[name].compacts:
            try:
                await self._check_compactable(planned)
            except InvalidTopicConfigError as error:
                if stored[name].compaction_enabled:
                    raise
                may_compact = False  # release 0.2.0 accepts the policy, and keeps every record
                log.warning("topic %s will not be compacted: %s", name, error)
        if may_compact and not dry_run:
            may_compact = planned.compacts and await self._prepare_compaction(name)
        return await self._run(name, change, dry_run)

    async def _check_compactable(self, topic: Topic) -> None:
        """Raise `InvalidTopicConfigError` if a partition cannot store keys, or has offloaded segments."""

        async def check(stream: str) -> None:
            if not await (settings := self._context.settings(stream)).keyed():
                command = f"bookkeeper stream policy {stream} --codec kv1"
                raise InvalidTopicConfigError(f"stream {stream} needs keys to be compacted: run `{command}`")
            try:
                await settings.check_compactable()
            except Unsupported as error:
                raise InvalidTopicConfigError(str(error)) from None

        await gather_bounded(check, topic.streams, CONCURRENT_STREAMS)

    async def _prepare_compaction(self, name: str) -> bool:
        """Bar brokers of release 0.2.0, which lack compaction, from the cluster, and return True. If such a broker is
        running, warn and return False, so that the topic can still be used without compaction."""
        try:
            await exclude_old_brokers(self._namespace, "compaction")
        except OldBrokerError as error:
            log.warning("topic %s keeps every record: %s, then run `bookkeeper topic enable-compaction`", name, error)
            return False
        return True

    async def enable_compaction(self, topics: Sequence[Topic]) -> None:
        """Let `cleanup.policy=compact` take effect for topics that got it under release 0.2.0. Idempotent.

        Raises `OldBrokerError`, `TopicNotFoundError` or `InvalidTopicConfigError`, and then changes no topic.
        """

        def change(stored: Mapping[str, Topic]) -> dict[str, Topic]:
            changed = {}
            for topic in topics:
                if (current := _existing(stored, topic.name)).id != topic.id:
                    raise TopicNotFoundError(f"topic {topic.name} was deleted and created again")
                changed[topic.name] = replace(current, compaction_enabled=True, state=State.CHANGING)
                if compaction_policy(changed[topic.name]) is None:
                    command = f"bookkeeper topic alter {topic.name} --config cleanup.policy=compact"
                    raise InvalidTopicConfigError(f"topic {topic.name} does not request compaction: run `{command}`")
            return changed

        for planned in change(await self.stored()).values():
            await self._check_compactable(planned)
        if topics:
            await exclude_old_brokers(self._namespace, "compaction")
            await self.update(change)
        for topic in topics:
            await self.finish(topic.name)

    async def delete(self, name: str, *, topic_id: str | None = None) -> None:
        """Delete a topic with its streams, even if they existed before the topic. Raises `TopicNotFoundError`.

        - `topic_id`: delete only the topic with this id, not a later one of the same name.

        After `NotOwnerError` or `LockError`, the topic is gone for clients, but a native writer or subscriber still
        uses a stream. A running broker, or another call, finishes the deletion.
        """
        check_topic_name(name)
        await self._context.gate.enter()
        await self.adopt([name])
        if (topic := (await self.stored()).get(name)) is None or topic_id not in (None, topic.id):
            raise TopicNotFoundError(f"there is no topic {name}")
        with suppress(TopicExistsError):
            await self._withdraw_if_used(topic)
        await self.update(
            lambda topics: (
                {name: replace(topics[name], partitions=0, state=State.DELETING)} if _has_id(topics, topic) else {}
            )
        )
        await self.finish(name)

    async def _run(self, name: str, change: Change, dry_run: bool, factors: Rows | None = None) -> Topic:
        if name != OFFSETS_TOPIC:
            await self._context.gate.enter()  # or rolling forward would replace this change
        topic = (await self._update(change, dry_run, factors or {}))[name]
        if not dry_run:
            await self.finish(name)
        return replace(topic, partitions=len(topic.leaders), state=State.READY)

    # --- changing the streams ---

    async def finish(self, name: str) -> None:
        """Complete a topic's pending change by creating, updating or deleting the streams of its partitions. Raises
        `StreamConflictError`, and the same errors as `create` and `delete`."""
        if name != OFFSETS_TOPIC:
            await self._context.gate.follow()
        for _ in range(MAX_ATTEMPTS):
            topic = (await self.stored()).get(name)
            if topic is None or topic.state is State.READY:
                return
            await self._withdraw_if_used(topic)
            with suppress(StreamConflictError):
                await self.update(partial(_finished, topic, await self._apply(topic)))
        raise StreamConflictError(f"topic {name} has too many concurrent changes; try again")

    async def _apply(self, topic: Topic) -> Topic | None:
        """Carry out a pending change in a topic's streams, and return the topic as it is then."""
        partitions = range(len(topic.leaders))
        if topic.state is State.DELETING:
            await self._receipts.deleting(topic)
            await gather_bounded(partial(self._delete_stream, topic), partitions, CONCURRENT_STREAMS)
            return None
        await gather_bounded(partial(self._prepare_stream, topic), partitions, CONCURRENT_STREAMS)
        await self._receipts.changed(topic)
        return replace(topic, partitions=len(partitions), state=State.READY)

    async def _check_unused(self, topic: Topic) -> None:
        """Raise `TopicExistsError` if the stream that a new partition would use already has records."""
        streams = [topic.stream(index) for index in range(topic.partitions, len(topic.leaders))]

        async def used(stream: str) -> bool:
            listing = await self._tree.children(self._context.logs.paths(stream).segments, fresh=True)
            return bool(listing and listing.names)

        for stream in compress(streams, await gather_bounded(used, streams, CONCURRENT_STREAMS)):
            raise TopicExistsError(
                f"topic {topic.name} cannot use stream {stream}, which already has records: rename or delete the stream"
            )

    async def _withdraw_if_used(self, topic: Topic) -> None:
        """Cancel the creation of partitions and raise `TopicExistsError` if a new partition's stream has records."""
        try:
            if topic.state is State.CHANGING and topic.name != OFFSETS_TOPIC:
                await self._check_unused(topic)
        except TopicExistsError:
            before = replace(topic, leaders=topic.leaders[: topic.partitions]) if topic.partitions else None
            after = (await self.update(partial(_finished, topic, before))).get(topic.name)
            if after is None or len(after.leaders) < len(topic.leaders):  # else another process had finished it
                raise

    async def _check_intent(self, topic: Topic) -> None:
        if not same_but_for_leaders((await self.stored()).get(topic.name), topic):
            raise StreamConflictError(f"topic {topic.name} was changed concurrently")

    async def _prepare_stream(self, topic: Topic, partition: int) -> None:
        context, stream, keyed = self._context, topic.stream(partition), False
        records = NamespaceSettings(context.tree, context.path)
        if partition >= topic.partitions:
            await self._check_intent(topic)
            context.check_writable()
            keyed = not (await context.logs.create(stream, exist_ok=True)).max_segment.value
        try:
            guard = await context.settings(stream).guard()
        except StreamNotFoundError:
            await self._check_intent(topic)
            return  # it was deleted natively, which must not block the other partitions
        found, default = await records.for_update(stream), await context.defaults.own_policy()
        first = await records.get(topic.stream(0)) if 0 < topic.partitions <= partition else None
        own = found.value
        if first is not None and topic.grown:  # its policy was set on the stream, so no configuration records it
            own = encode_policy(decode_policy(first.value, topic.name), own)
        settings = configured_settings(topic, own, (first or found).value, default)
        if first is not None and SCHEMA in first.value:
            settings[SCHEMA] = first.value[SCHEMA]
        settings[DESCRIPTION] = describe_topic(topic)
        policy = decode_policy(settings, stream)
        if topic.name == OFFSETS_TOPIC:
            policy = replace(policy, retention=OFFSETS_RETENTION, codec=Codec.RAW)
        elif keyed:
            policy = replace(policy, codec=Codec.KV1)
        await self._check_intent(topic)
        await records.put(encode_policy(policy, settings), stream=stream, expected=found.version, guard=guard)
        if first is not None:
            await self._inherit_subscribers(topic, stream)

    async def _inherit_subscribers(self, topic: Topic, stream: str) -> None:
        """Give a new partition the subscribers that both the first and the last partition have. Such a subscriber is
        taken to read the whole topic, so retention and compaction must wait for it here too."""
        with suppress(StreamNotFoundError):
            first, last = [
                await self._namespace.subscriptions(topic.stream(n)).list() for n in (0, topic.partitions - 1)
            ]
            subscriptions = self._namespace.subscriptions(stream)
            for subscriber in sorted(first.keys() & last.keys()):
                await subscriptions._store(subscriber, EARLIEST, forward_only=True)

    async def store_compaction(self, topic: Topic, partition: int) -> None:
        """Store a topic's compaction policy in a partition's stream. The two can differ after a change made through the
        stream API or by release 0.2.0."""
        stream, records = topic.stream(partition), NamespaceSettings(self._tree, self._context.path)
        own = await self._context.settings(stream).own()
        if with_compaction(topic, own) != own:
            guard, found = await self._context.settings(stream).guard(), await records.for_update(stream)
            await self._check_intent(topic)
            await records.put(with_compaction(topic, found.value), stream=stream, expected=found.version, guard=guard)

    async def _delete_stream(self, topic: Topic, partition: int) -> None:
        with suppress(StreamNotFoundError, NoSuchRecord):
            stream = await Stream.load(self._context, topic.stream(partition))
            lock = await stream.lock(LOCK_SECONDS)
            try:
                await self._check_intent(topic)
                if topic.adopted and not partition:
                    marker = await self._tree.get(stream.paths.topic, fresh=True)
                    if marker is None or adopted_id(topic.name, marker.data) != topic.id:
                        return  # another stream has taken the name
                await stream.delete(lock)
            finally:
                await lock.release()


def _checked_factor(factor: int) -> int:
    if not 1 <= factor <= MAX_REPLICAS:
        raise InvalidTopicConfigError(f"the replication factor {factor} is invalid: expected 1 to {MAX_REPLICAS}")
    return factor


def _unassigned(partitions: int) -> tuple[int, ...]:
    if not 1 <= partitions <= MAX_PARTITIONS:
        raise InvalidPartitionsError(f"a topic needs 1 to {MAX_PARTITIONS} partitions, not {partitions}")
    return (NO_LEADER,) * partitions


def _existing(topics: Mapping[str, Topic], name: str) -> Topic:
    if not is_topic_name(name) or name not in topics or not topics[name].partitions:
        raise TopicNotFoundError(f"there is no topic {name}")
    return topics[name]


def _has_id(topics: Mapping[str, Topic], topic: Topic) -> bool:
    return topic.name in topics and topics[topic.name].id == topic.id


def _finished(topic: Topic, result: Topic | None, topics: Mapping[str, Topic]) -> dict[str, Topic | None]:
    if not same_but_for_leaders(topics.get(topic.name), topic):
        return {}
    return {topic.name: result and with_leaders_of(result, topics[topic.name])}


def _check_limits(old: Mapping[str, Topic], contents: Contents[Mapping[str, Topic]]) -> None:
    """Raise `TopicLimitError` if added topics, partitions or configurations make the stored topic list too large."""
    new = contents.value
    grown = (
        name not in old or len(topic.leaders) > len(old[name].leaders) or topic.configs != old[name].configs
        for name, topic in new.items()
        if name != OFFSETS_TOPIC
    )
    if not any(grown):
        return
    if (total := sum(len(topic.leaders) for topic in new.values())) > MAX_PARTITIONS:
        raise TopicLimitError(f"a namespace holds at most {MAX_PARTITIONS} partitions, not {total}; delete topics")
    if contents.size > MAX_RECORD_BYTES:
        remedy = "delete topics" if contents.split else f"delete topics, or run `{UPGRADE_COMMAND}`"
        raise TopicLimitError(f"the list of {len(new)} topics would exceed {MAX_RECORD_BYTES} bytes; {remedy}")
