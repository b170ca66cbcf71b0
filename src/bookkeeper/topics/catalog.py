"""Creates, changes and deletes topics, and registers (*adopts*) existing streams as topics (spec broker §2).

One stored list has all topics. An operation validates its request and records it there. `changes` or `deletions` then
carries it out in the streams, which any process may do for an interrupted operation too.
"""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import count, takewhile

from ..errors import BookKeeperError, StreamConflictError, Unsupported
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import Operation
from ..runtime.concurrency import gather_bounded
from ..streams.catalog.settings import (
    NamespaceSettings,
    read_settings,
    store_settings,
)
from ..streams.catalog.streams import assign_topic_mark
from ..streams.operations import Streams
from ..streams.retention.policies import StreamPolicy
from .adoptions import store_adoptions
from .bucket_state import has_bucket_for
from .changes import TopicChanges, stream_in_use
from .configs import (
    LAGS,
    check_lags,
    check_supported,
    checked_configs,
    compaction_policy,
    effective_policy,
    merged_configs,
    new_policy,
    with_compaction,
)
from .deletions import LOCK_SECONDS as LOCK_SECONDS
from .deletions import TopicDeletions
from .errors import (
    InvalidPartitionsError,
    InvalidTopicConfigError,
    TopicExistsError,
    TopicNotFoundError,
)
from .growth import Growths
from .lists import LargeTable
from .replicas import MIN_INSYNC, check_bookies, min_quorums, with_factor, with_min_insync
from .tables import FACTORS, Rows
from .topic import DIRECTORY as DIRECTORY
from .topic import (
    NO_LEADER,
    OFFSETS_TOPIC,
    Configs,
    Origin,
    State,
    Topic,
    adopted_id,
    check_topic_name,
    is_topic_name,
    same_but_for_leaders,
    when_ready,
)
from .topic_list import MAX_PARTITIONS as MAX_PARTITIONS
from .topic_list import TopicList

log = logging.getLogger(__name__)

ONLY_PARTITION_0 = "topic %s has several partitions, and readers of the stream of that name see only partition 0"

CONCURRENT_STREAMS = 32
NAMES_PER_ITERATION = 256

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
        self._changes = TopicChanges(namespace, self.topic_list)
        self._deletions = TopicDeletions(namespace, self.topic_list, self._changes)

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
        settings = NamespaceSettings(self._tree, self._context.path)
        (own, _), (defaults, _) = await settings.stamped(topic.stream(partition), None)
        return effective_policy(topic, own, defaults)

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

        async def update(tx: TreeTransaction) -> Mapping[str, Topic]:
            await tx.hold(self.topic_list.updating)
            old = await self.topic_list.read_in(tx)
            new = await self.topic_list.change_in(tx, old, change(old.value))
            if dry_run:
                tx.discard()
            elif along is not None and new is not old.value:
                tx.include(*await along(old.value, new))
            return new

        return await transact(self._tree, update)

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
        if found:
            await self._context.formats.require_current()  # before their streams are marked
        found_ids = await gather_bounded(self._identified, [*found.values()][:spare], CONCURRENT_STREAMS)
        if new := {topic.name: topic for topic in found_ids if topic is not None}:
            if before is not None:
                await before([topic.stream(0) for topic in new.values()])
            await self.update(lambda topics: {name: topic for name, topic in new.items() if name not in topics})

    async def _identified(self, topic: Topic) -> Topic | None:
        """Assign an id to a topic made from existing streams. Return the topic, or None if partition 0's stream is
        gone. The id derives from a random value in that stream's metadata, so a re-created stream gets a new id."""
        paths = self._context.logs.paths(topic.stream(0))
        marker = await assign_topic_mark(self._tree, paths, self._runtime.uuid().encode())
        return None if marker is None else replace(topic, id=adopted_id(topic.name, marker))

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

        - `replication_factor`: the factor that brokers report to Kafka clients. One above 3 raises the quorums.

        Raises `InvalidTopicError`, `InvalidPartitionsError`, `InvalidTopicConfigError`, `TopicExistsError`,
        `TopicLimitError`.
        """
        topic = await self._planned(name, partitions, configs, replication_factor)
        factors = {} if replication_factor is None else {topic.id: replication_factor}
        if isinstance(result := (await self._create([topic], factors, dry_run))[name], BookKeeperError):
            raise result
        return result

    async def create_offsets_topic(self, partitions: int) -> None:
        """Create the internal topic of the consumer groups unless it exists."""
        topic = self._new(OFFSETS_TOPIC, partitions, {})
        await self._change(OFFSETS_TOPIC, lambda topics: {OFFSETS_TOPIC: topics.get(OFFSETS_TOPIC, topic)}, False)

    async def _planned(self, name: str, partitions: int, configs: Configs | None, factor: int | None) -> Topic:
        """Validate a new topic. Whether its name is free is decided later."""
        check_topic_name(name)
        configs = checked_configs(configs or {})
        check_lags(configs)
        check_supported(configs, changed=configs, has_bucket=await has_bucket_for(self._context.client, configs))
        topic = with_min_insync(self._new(name, partitions, configs))
        if factor is not None:
            topic = with_factor(topic, factor)
        if min_quorums(topic) is not None and await self.get(name) is None:
            await check_bookies(self._context, None, topic, new_policy(topic, await self._context.defaults.own()))
        return topic

    def _new(self, name: str, partitions: int, configs: Configs) -> Topic:
        topic_id = self._runtime.uuid().replace("-", "")
        return Topic(name, topic_id, 0, _unassigned(partitions), configs, state=State.CHANGING)

    async def _create(
        self, topics: Sequence[Topic], factors: Rows, dry_run: bool
    ) -> dict[str, Topic | BookKeeperError]:
        """Create topics together. Return each one, or the error if its name is taken. Raises any other error."""
        names, results = [topic.name for topic in topics], dict[str, Topic | BookKeeperError]()

        async def intend(tx: TreeTransaction) -> builtins.list[Topic]:
            await tx.hold(self.topic_list.updating)
            lists = *self.topic_list.paths_for(names), *(self.factors.paths_for(factors) if factors else ())
            await tx.prefetch([*lists, *self._changes.paths_for(topics), *self._paths_for_leaders()])
            stored = await self.topic_list.read_in(tx)
            refused = await self._refusals(tx, stored.value, topics)
            new = {each.name: each for each in topics if each.name not in refused and not _has_id(stored.value, each)}
            if not dry_run:
                new = await self._with_leaders(tx, stored.value, _with_compaction_enabled(new))
            listed = await self.topic_list.change_in(tx, stored, new)
            if new and factors:
                await self._store_factors(tx, listed, factors)
            own = [listed[name] for name in names if name not in refused]
            results.update({each.name: when_ready(each) for each in own} | refused)
            if dry_run:
                tx.discard()
            return [] if dry_run else [each for each in own if each.state is State.CHANGING]

        await self._changes.carry_out(names, intend)
        return results

    async def _refusals(
        self, tx: TreeTransaction, stored: Mapping[str, Topic], topics: Sequence[Topic]
    ) -> dict[str, TopicExistsError]:
        """Return an error for each new topic whose name is taken. An earlier attempt may have listed the topic."""
        new, refused = [topic for topic in topics if not _has_id(stored, topic)], {}
        names = [each.name for each in new if each.name in stored or await tx.peek(f"{self._context.path}/{each.name}")]
        stale, found = await self._survey(stored, names)
        for topic in new:
            if (name := topic.name) in found:
                refused[name] = TopicExistsError(f"topic {name} already exists as a stream")
            elif name in stored and name not in stale:
                problem = "is still being deleted" if stored[name].state is State.DELETING else "already exists"
                refused[name] = TopicExistsError(f"topic {name} {problem}")
            elif stream := await self._changes.used_stream(tx, topic, is_listed=False):
                refused[name] = stream_in_use(topic, stream)
        return refused

    async def _with_leaders(
        self, _tx: TreeTransaction, _stored: Mapping[str, Topic], new: dict[str, Topic], /
    ) -> dict[str, Topic]:
        """Let a broker choose the leaders of new topics. Otherwise the controller does, in a transaction of its own."""
        return new

    def _paths_for_leaders(self) -> Sequence[str]:
        return ()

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

        async def check(tx: TreeTransaction) -> Topic:
            stored = await self.topic_list.read_in(tx)
            planned = (await self.topic_list.change_in(tx, stored, change(stored.value)))[name]
            if stream := await self._changes.used_stream(tx, planned, is_listed=False):
                raise stream_in_use(planned, stream)
            tx.discard()
            return planned

        await self.adopt([name])
        planned = await transact(self._tree, check)
        if planned.grown and not dry_run:
            log.warning(ONLY_PARTITION_0, name)
        if not dry_run:
            await self.growths.record(planned)
        return await self._change(name, change, dry_run)

    async def declare_replication_factor(self, topic: Topic, factor: int, *, dry_run: bool = False) -> None:
        """Set the replication factor that brokers report to Kafka clients for a topic. One above 3 raises the quorums
        of its new segments. Raises `InvalidTopicConfigError`, `TopicNotFoundError`."""

        def change(topics: Mapping[str, Topic]) -> dict[str, Topic]:
            current = _existing(topics, topic.name)
            if current.id != topic.id:
                raise TopicNotFoundError(f"topic {topic.name} was deleted and created again")
            return {topic.name: replace(with_factor(current, factor), state=State.CHANGING)}

        stored = await self.stored()
        planned = change(stored)[topic.name]
        if planned.enforced_factor != stored[topic.name].enforced_factor:
            await check_bookies(self._context, stored[topic.name], planned, await self.policy(planned, 0))
            await self._change(topic.name, change, dry_run)
        if not dry_run:
            await self._declare_factors({topic.id: factor})

    async def _declare_factors(self, declared: Rows) -> None:
        async def declare(tx: TreeTransaction) -> None:
            await self._store_factors(tx, (await self.topic_list.read_in(tx)).value, declared)

        await transact(self._tree, declare)

    async def _store_factors(self, tx: TreeTransaction, topics: Mapping[str, Topic], declared: Rows) -> None:
        """Store replication factors by topic id, and remove those of topics that are not listed."""
        ids, old = {each.id for each in topics.values()}, await self.factors.read_in(tx)
        await self.factors.write_in(
            tx, old, {key: each for key, each in {**old.value, **declared}.items() if key in ids}
        )

    async def configure(self, name: str, changes: Callable[[Configs], Configs], *, dry_run: bool = False) -> Topic:
        """Change a topic's configurations, and return the updated topic.

        The callback `changes` receives the current configurations and returns those to set; a value of None resets one.
        Raises `TopicNotFoundError`, `InvalidTopicConfigError`, `TopicLimitError`.
        """

        def change(topics: Mapping[str, Topic]) -> dict[str, Topic]:
            topic = _existing(topics, name)
            wanted = checked_configs(changes(topic.configs))
            configs = merged_configs(topic.configs, wanted)
            check_supported(configs, changed=wanted, has_bucket=has_bucket)
            changed = replace(topic, configs=configs, state=State.CHANGING)
            if MIN_INSYNC in wanted:
                changed = with_min_insync(changed)
            if changed.requests_compaction and not topic.requests_compaction:
                changed = replace(changed, compaction_enabled=True)
            if wanted.keys() & LAGS:
                check_lags(configs)
            compaction_policy(changed)
            return {name: changed}

        await self.adopt([name])
        stored = await self.stored()
        old = _existing(stored, name).configs
        has_bucket = await has_bucket_for(self._context.client, merged_configs(old, changes(old)))
        planned = change(stored)[name]
        if planned.enforced_min_insync != stored[name].enforced_min_insync:
            await check_bookies(self._context, stored[name], planned, await self.policy(planned, 0))
        if planned.compacts and not stored[name].compacts:
            await self._check_compactable(planned)
        return await self._change(name, change, dry_run)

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

    async def enable_compaction(self, topics: Sequence[Topic]) -> None:
        """Let `cleanup.policy=compact` take effect for topics that got it under release 0.2.0. Idempotent.

        Raises `TopicNotFoundError` or `InvalidTopicConfigError`, and then changes no topic.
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
        if name not in (found := await self._begin_deletions({name: topic_id})):
            raise TopicNotFoundError(f"there is no topic {name}")
        await self._finish_deletion(found[name])

    async def _begin_deletions(self, wanted: Mapping[str, str | None]) -> dict[str, Topic | None]:
        """Like `TopicDeletions.begin`, also for streams that are not yet adopted."""
        found = await self._context.transact(partial(self._deletions.begin, wanted, adopted_too=False))
        if others := {name: topic_id for name, topic_id in wanted.items() if name not in found}:
            await self.adopt([*others])
            found |= await self._context.transact(partial(self._deletions.begin, others, adopted_too=True))
        return found

    async def _finish_deletion(self, topic: Topic | None) -> None:
        errors: builtins.list[BookKeeperError | None] = []
        await self._deletions.finish([topic] if topic else [], lambda _, error: errors.append(error))
        for error in filter(None, errors):
            raise error

    async def _change(self, name: str, change: Change, dry_run: bool) -> Topic:
        """Apply a change that leaves a topic `changing`, carry that out, and return the topic."""

        async def intend(tx: TreeTransaction) -> builtins.list[Topic]:
            await tx.hold(self.topic_list.updating)
            stored = await self.topic_list.read_in(tx)
            changed[:] = [(await self.topic_list.change_in(tx, stored, change(stored.value)))[name]]
            if dry_run:
                tx.discard()
            return [] if dry_run else [each for each in changed if each.state is State.CHANGING]

        changed: builtins.list[Topic] = []
        await self._changes.carry_out([name], intend)
        return when_ready(changed[0])

    async def finish(self, name: str) -> None:
        """Complete a topic's pending change by creating, updating or deleting the streams of its partitions. Raises
        `StreamConflictError`, and the same errors as `create` and `delete`."""
        await self._changes.finish([name])
        if (topic := (await self.stored()).get(name)) is not None and topic.state is State.DELETING:
            await self._finish_deletion(topic)

    async def store_compaction(self, topic: Topic, partition: int) -> None:
        """Store a topic's compaction policy in a partition's stream. The two can differ after a change made through the
        stream API or by release 0.2.0."""
        paths = self._context.logs.paths(topic.stream(partition))

        async def store(tx: TreeTransaction) -> None:
            own = await read_settings(tx, paths.namespace, paths.name)
            if (wanted := with_compaction(topic, own)) != own and await tx.get(paths.version) is not None:
                if not same_but_for_leaders((await self.topic_list.read_in(tx)).value.get(topic.name), topic):
                    raise StreamConflictError(f"topic {topic.name} was changed concurrently")
                store_settings(tx, paths.namespace, paths.name, wanted)

        await transact(self._tree, store)


def _with_compaction_enabled(new: dict[str, Topic]) -> dict[str, Topic]:
    """Let `cleanup.policy=compact` take effect for those of the new topics that have it."""
    compacted = [topic for topic in new.values() if topic.requests_compaction]
    return new | {topic.name: replace(topic, compaction_enabled=True) for topic in compacted}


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
