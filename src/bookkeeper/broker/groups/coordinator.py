"""The coordinator of the consumer groups in one partition of the offsets topic (spec broker §5).

It holds the lock of that partition's stream and keeps the groups in memory. A change is applied when it is queued, and
reported to the client when it is durable. If any write fails, the whole state is dropped and read from the log again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from typing import Any

from ... import SegmentLimitError
from ...errors import BookKeeperError, NotEnoughBookiesError
from ...runtime import TaskScope
from ...runtime.shielding import shielded
from ...runtime.steps import STEP
from ...runtime.tasks import first_completed
from ...streams.dlsn import DLSN
from ...streams.formats.transactions import GROUP, Transaction, TransactionKey
from ...topics.group_members import Consumer
from ...topics.groups import (
    Change,
    SnapshotEncoder,
    StoredGroup,
    TopicPartition,
    apply_change,
    encode_change,
    end_change,
    generation_change,
    group_change,
    partition_of_group,
    removal_change,
)
from ...topics.partition_writer import GroupLogWriter
from ...topics.topic import OFFSETS_TOPIC, Topic
from ...topics.transactions.carried import CarriedAborts, Copies
from ...topics.transactions.coordinator import TransactionCoordinator
from ...topics.transactions.losses import load_log
from ..errors import Code, KafkaError
from ..partitions.outages import Outage
from ..partitions.partition import UNWRITABLE_SECONDS
from ..partitions.shared import Shared
from ..repeating import repeat
from .consumer_group import FIRST_EPOCH, ConsumerGroup
from .expiry import last_use, lower_future_times, offsets_of_deleted_topics, old_offsets
from .group import Group
from .limit import GroupLimit

log = logging.getLogger(__name__)

SNAPSHOT_BYTES = 4 << 20
SNAPSHOT_SEGMENTS = 16
"""The log is replaced by a snapshot when it has grown by either, and to at least twice the previous snapshot."""

SNAPSHOT_ROUNDS = 3
"""How often a snapshot encodes in steps: all groups, and then those that have changed meanwhile."""

GROUP_COST = 10
"""The work for a group or a member, in that for an offset. A step is `STEP` of these units."""

LOAD_WAIT_SECONDS = 2.0

TRANSACTION_CHECK_SECONDS = 1.0
EXPIRY_CHECK_SECONDS = 60.0


class Coordinator:
    """The group coordinator for one partition of the offsets topic. It runs from construction until `close`."""

    def __init__(self, shared: Shared, topic: Topic, index: int) -> None:
        self.topic = topic
        self.index = index
        self.stored: dict[str, StoredGroup] = {}
        self.groups: dict[str, Group | ConsumerGroup] = {}
        """The groups that have members, or had requests lately."""
        self.transactions: TransactionCoordinator | None = None
        """Set while the state is loaded."""
        self._has_transactions = asyncio.Event()
        self._aborts = CarriedAborts()
        self._shared = shared
        self._runtime = shared.runtime
        self._name = topic.stream(index)
        self._writer: GroupLogWriter | None = None
        """Set while the state is loaded."""
        self._latest: asyncio.Future[DLSN] | None = None
        """The write of the newest change."""
        self._limit = GroupLimit(shared.config.group_max_count / topic.partitions, shared.runtime.now)
        self._changed: dict[str, None] | None = None
        """While a snapshot is being encoded, the groups that it must encode again."""
        self._loaded = asyncio.Event()
        self._snapshot_due = asyncio.Event()
        self._bytes_to_snapshot = 0
        self._first_segment: int | None = None
        self._clock = shared.namespace.context.ledgers.clock
        self._failed_at = -math.inf
        self._writes, self._loads = Outage(self._runtime.now), Outage(self._runtime.now)
        self._tasks = TaskScope(self._runtime, f"coordinator {index}")
        self._tasks.spawn(repeat(f"coordinating the groups in {self._name}", self._run, 0.05), name="run")

    async def close(self) -> None:
        await self._tasks.close()

    @property
    def is_loaded(self) -> bool:
        return self._writer is not None and self._writer.is_owner

    @property
    def is_unwritable(self) -> bool:
        """Whether the most recent write to the offsets topic failed, within the last `UNWRITABLE_SECONDS`."""
        return self._runtime.now() - self._failed_at < UNWRITABLE_SECONDS

    @property
    def outage(self) -> str:
        """The reason why its groups have been unable to commit for a while. Empty if they can."""
        return self._writes.cause or self._loads.cause

    async def loaded(self) -> None:
        """Wait briefly until the groups are loaded from the offsets topic. Raises `KafkaError`."""
        if self._writer is None:
            try:
                async with asyncio.timeout(LOAD_WAIT_SECONDS):
                    await self._loaded.wait()
            except TimeoutError:
                raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS) from None
        if not self.is_loaded:
            raise KafkaError(Code.NOT_COORDINATOR)

    async def confirm(self) -> None:
        """Raise `BookKeeperError` unless this coordinator still owns its partition of the offsets topic."""
        if (writer := self._writer) is not None:
            await writer.confirm_ownership()
        if writer is None or writer is not self._writer:
            raise KafkaError(Code.NOT_COORDINATOR)

    async def durable(self) -> None:
        """Wait until all changes to groups and offsets so far are durable. Raises `BookKeeperError`."""
        if self._writer is None:
            raise KafkaError(Code.NOT_COORDINATOR)
        if self._latest is not None:
            await shielded(self._latest)

    def now_ms(self) -> int:
        """Return an upper bound of the time, so that no wrong clock can expire offsets early."""
        return self._clock.cached().latest

    def exists(self, group_id: str) -> bool:
        return group_id in self.stored or group_id in self.groups

    def is_abandoned(self, group: StoredGroup) -> bool:
        """Return whether a group has had no member and no commit for `group.metrics.retention.minutes`."""
        oldest = self._clock.cached().earliest - self._shared.config.group_metrics_retention_minutes * 60_000
        return not (group.members or group.pending) and last_use(group) < oldest

    def group(self, group_id: str, *, creator: str | None = None) -> Group | ConsumerGroup:
        """Return a consumer group. For an unknown id, return an empty one, which is kept only with a `creator`.

        That is the principal of a request that may create the group. Raises `KafkaError` if there are too many.
        """
        if (group := self.groups.get(group_id)) is not None:
            return group
        stored = self.stored.get(group_id)
        if creator is not None and stored is None:
            self._limit.admit(group_id, creator, self.stored)
        stored, store, shared = stored or StoredGroup(), partial(self._store, group_id), self._shared
        if stored.consumers is None:
            group = Group(self._runtime, shared.config, stored, store)
        else:
            group = ConsumerGroup(self._runtime, shared.config, lambda: shared.cluster.topics, stored, store)
        if creator is not None or group.members:
            self.groups[group_id] = group
        return group

    def classic_group(self, group_id: str, *, creator: str | None = None) -> Group:
        """Return a group for a member of the classic protocol. A new member passes its principal as `creator`."""
        if not isinstance(group := self.group(group_id, creator=creator), Group):
            group = self._change_protocol(group_id, group, creator)
        assert isinstance(group, Group)
        return group

    def consumer_group(self, group_id: str, *, creator: str | None) -> ConsumerGroup:
        """Like `classic_group`, for the consumer protocol."""
        if not isinstance(group := self.group(group_id, creator=creator), ConsumerGroup):
            group = self._change_protocol(group_id, group, creator)
        assert isinstance(group, ConsumerGroup)
        return group

    def _change_protocol(
        self, group_id: str, group: Group | ConsumerGroup, creator: str | None
    ) -> Group | ConsumerGroup:
        if creator is None:
            raise KafkaError(Code.UNKNOWN_MEMBER_ID)
        is_classic = isinstance(group, Group)
        if group.members:
            protocol = "classic" if is_classic else "consumer"
            message = f"the members of {group_id!r} have group.protocol={protocol}: use that, or stop all of them first"
            log.warning("refusing a consumer, because %s", message)  # not every client shows the message
            raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL, message)
        self.groups.pop(group_id).close(Code.UNKNOWN_MEMBER_ID)
        if is_classic:
            self._store(group_id, StoredGroup("consumer", generation=FIRST_EPOCH), {})
        else:
            self._store(group_id, StoredGroup("consumer"))
        return self.group(group_id, creator=creator)

    def delete(self, group_id: str) -> asyncio.Future[Any]:
        if (group := self.groups.pop(group_id, None)) is not None:
            group.close(Code.UNKNOWN_MEMBER_ID)
        return self.append(removal_change(group_id))

    # --- offsets in transactions ---

    async def apply_outcomes(self, group_ids: list[str], *producer_ids: int) -> dict[int, Transaction | None]:
        """Commit the groups' pending offsets whose transaction is decided, since an abort would have dropped them.

        Return the notices that were read, including those of `producer_ids`. Raises `BookKeeperError`.
        """
        writer, pending = self._writer, self._pending(group_ids)
        if not (wanted := [*producer_ids, *(key.producer_id for _, key in pending)]):
            return {}
        notices = await self._shared.notices.read(wanted)
        if writer is None or writer is not self._writer:
            raise KafkaError(Code.NOT_COORDINATOR)
        for name, key in filter(pending.__contains__, self._pending(group_ids)):
            if (notice := notices[key.producer_id]) is None or key.serial <= notice.decided_through(name, GROUP):
                self.append(end_change(name, key, committed=True))
        return notices

    def _pending(self, group_ids: list[str]) -> dict[tuple[str, TransactionKey], None]:
        return {(name, key): None for name in group_ids if name in self.stored for key, _ in self.stored[name].pending}

    async def drop_pending(self, group_id: str, key: TransactionKey) -> None:
        """Discard a revoked transaction's offsets. It writes even without any, which fences former coordinators."""
        await shielded(self.append(end_change(group_id, key, committed=False)))

    # --- the log ---

    def _store(
        self, group_id: str, generation: StoredGroup, consumers: Mapping[str, Consumer | None] | None = None
    ) -> asyncio.Future[Any]:
        generation.time_ms = self.now_ms()
        return self.append(generation_change(group_id, generation, consumers))

    def append(self, change: Change) -> asyncio.Future[DLSN]:
        """Apply a group change in memory, append it to the offsets topic, and return the future of that append."""
        group_id = change.get("g")
        if group_id in self._limit.unstored and "end" not in change:  # that alone creates no group
            change = change | {"creator": self._limit.unstored.pop(group_id)}
        if group_id is not None and self._changed is not None:
            self._changed[group_id] = None
        apply_change(self.stored, change)
        self._aborts.apply(change)
        if "transactions" in change or "pending" in change:
            self._has_transactions.set()
        self._latest = self._queue(encode_change(change))[-1]
        self._writes.started()
        self._latest.add_done_callback(self._written)
        return self._latest

    def _written(self, write: asyncio.Future[DLSN]) -> None:
        error = KafkaError(Code.NOT_COORDINATOR) if write.cancelled() else write.exception()
        self._writes.ended(error)
        self._failed_at = self._runtime.now() if error else -math.inf

    def _queue(self, records: list[bytes]) -> list[asyncio.Future[DLSN]]:
        self._bytes_to_snapshot -= sum(map(len, records))
        if self._runtime.buggify("broker: early snapshot of groups"):
            self._bytes_to_snapshot = 0
        if self._bytes_to_snapshot <= 0:
            self._snapshot_due.set()
        try:
            if self._writer is None:
                raise KafkaError(Code.NOT_COORDINATOR)
            return [self._writer.append(record) for record in records]
        except BookKeeperError as error:
            failed: asyncio.Future[DLSN] = asyncio.get_running_loop().create_future()
            failed.set_exception(error)
            failed.exception()  # nobody has to await it
            return [failed]

    async def _run(self) -> None:
        """Lock the offsets partition, load its groups, and serve them until its writer fails or loses the lock, or
        another client asks for the lock to change a group."""
        namespace = self._shared.namespace
        await self._shared.cluster.refresh()
        if not self._shared.cluster.leads(self.topic, self.index):
            return
        writer, self._aborts = None, CarriedAborts()
        try:
            with self._loads.request():
                writer = await GroupLogWriter.open(namespace, self._name)
                self.stored, size, self._first_segment, ids = await load_log(namespace, writer, self._aborts.apply)
            self._bytes_to_snapshot = SNAPSHOT_BYTES - size
            await self._clock.read()
            self._writer, self._latest = writer, None
            for group_id, stored in self.stored.items():
                if stored.members:
                    self.group(group_id)
            max_ids = self._shared.config.transactional_id_max_count / self.topic.partitions
            self.transactions = TransactionCoordinator(namespace, ids, writer, self.append, max_ids)
            if ids or any(group.pending for group in self.stored.values()):
                self._has_transactions.set()
            self._loaded.set()
            work = self._maintain(writer), self._maintain_transactions(self.transactions)
            await first_completed([*writer.reasons_to_close(), *work])
        finally:
            self._writer, groups, self.groups, self.stored = None, self.groups, {}, {}
            self._limit.unstored.clear()
            self._loaded.clear()
            for group in groups.values():
                group.close(Code.NOT_COORDINATOR)
            transactions, self.transactions = self.transactions, None
            try:
                if transactions is not None:
                    await transactions.close()
            finally:
                if writer is not None:
                    await writer.close()

    async def _maintain_transactions(self, transactions: TransactionCoordinator) -> None:
        async def check() -> None:
            await self._has_transactions.wait()
            await transactions.abort_overdue()
            if waiting := [name for name, group in self.stored.items() if group.pending]:
                await self.apply_outcomes(waiting)
            elif not transactions.unfinished:
                self._has_transactions.clear()

        await self._has_transactions.wait()
        expire = partial(transactions.expire, self._shared.config.transactional_id_expiration_ms)
        await first_completed(
            [
                repeat(f"checking the transactions in {self._name}", check, TRANSACTION_CHECK_SECONDS),
                repeat(f"expiring the transactional ids in {self._name}", expire, EXPIRY_CHECK_SECONDS),
            ]
        )

    async def _maintain(self, writer: GroupLogWriter) -> None:
        config = self._shared.config
        interval = (config.offsets_retention_check_interval_ms or config.log_retention_check_interval_ms) / 1000

        async def step() -> None:
            await first_completed([asyncio.sleep(interval), self._snapshot_due.wait()])
            self._snapshot_due.clear()
            await self._expire()
            segments = await writer.last_segment()
            self._first_segment = self._first_segment or segments
            if self._bytes_to_snapshot <= 0 or segments - self._first_segment >= SNAPSHOT_SEGMENTS:
                await self._snapshot(writer)

        await repeat(f"compacting {self._name}", step, min(interval, 1.0))

    async def _snapshot(self, writer: GroupLogWriter) -> None:
        """Compact the offsets partition: write all groups to a new segment, then truncate the earlier segments."""
        assert self.transactions is not None
        if self.transactions.stored or self._aborts:
            await self.transactions.start()  # after a restore, the earlier segments are needed until then
        copies = await self._aborts.read(self._shared.namespace)
        try:
            await writer.roll()
        except (NotEnoughBookiesError, SegmentLimitError):
            return  # the writer has logged it
        records = await self._encode_snapshot(self.transactions, copies)
        writes = self._queue(records)
        self._bytes_to_snapshot = max(SNAPSHOT_BYTES, 2 * sum(map(len, records)))
        await writer.flush()
        self._first_segment = writes[0].result().segment
        await writer.truncate(self._first_segment)

    async def _encode_snapshot(self, transactions: TransactionCoordinator, copies: Copies) -> list[bytes]:
        """Encode the whole state in steps, while requests change it. The result is current until the caller awaits."""
        encoder = SnapshotEncoder()
        self._changed = {}
        try:
            async for names in _steps(self.stored, self.stored):
                encoder.add([group_change(name, self.stored[name]) for name in names if name in self.stored])
            for _ in range(SNAPSHOT_ROUNDS - 1):
                changed = self._changed
                self._changed = {}
                async for names in _steps(changed, self.stored):
                    encoder.add(self._replacements(names))
            ids = await transactions.encoded_ids()
            encoder.add(self._replacements(self._changed))
        finally:
            self._changed = None
        aborts = self._aborts.in_snapshot(copies)
        self._aborts.apply({"snapshot": [], **aborts})
        return encoder.finish(aborts, ids)

    def _replacements(self, group_ids: Iterable[str]) -> list[Change]:
        """Return the changes that replace any earlier state of these groups by their current one."""
        changes = []
        for group_id in group_ids:
            changes.append(removal_change(group_id))
            if group_id in self.stored:
                changes.append(group_change(group_id, self.stored[group_id]))
        return changes

    async def _expire(self) -> None:
        """Drop the offsets of deleted topics and of topics that a group has left, and groups that are long unused."""
        if await self._clock.read() is None:
            return
        known: set[tuple[str, str]] = set()
        async for _, group in groups_in_steps(self.stored):
            known.update((topic, committed.topic_id) for (topic, _), committed in group.offsets.items())
        await self._shared.cluster.refresh()  # after `known`, so that it has every topic in there that still exists
        deleted = known - {(topic.name, topic.id) for topic in self._shared.cluster.topics.values()}
        async for names in _steps(self.groups, {}):
            for name in names:
                self._forget_if_unused(name)
        async for name, group in groups_in_steps(self.stored):
            self._expire_group(name, group, deleted)

    def _forget_if_unused(self, group_id: str) -> None:
        """Drop a group from `groups` if it has no members. Its stored state stays."""
        group = self.groups.get(group_id)
        if group is not None and group.is_unused:
            del self.groups[group_id]
            self._limit.unstored.pop(group_id, None)

    def _expire_group(self, name: str, group: StoredGroup, deleted_topics: set[tuple[str, str]]) -> None:
        now = self._clock.cached()
        oldest_ms = now.earliest - self._shared.config.offsets_retention_minutes * 60_000
        lower_future_times(group, now.latest)
        void = offsets_of_deleted_topics(group, deleted_topics) if deleted_topics else []
        if void and not group.pending:
            self.append(removal_change(name, void))

        live = self.groups.get(name)
        if live is not None:
            left_topics = live.topics_left({topic for topic, _ in group.offsets})
            expired = old_offsets(group, left_topics, oldest_ms)
            if expired:
                self._log_expiry(name, expired)
                self.append(removal_change(name, expired))
            return
        is_expired = not group.offsets or last_use(group) < oldest_ms
        if is_expired and not group.pending:
            if group.offsets:
                self._log_expiry(name, [*group.offsets])
            self.delete(name)

    def _log_expiry(self, name: str, partitions: list[TopicPartition]) -> None:
        offsets = self.stored[name].offsets
        log.warning(
            "deleting the offsets that group %r has not used for offsets.retention.minutes; `bookkeeper group reset` "
            "can restore them: %s",
            name,
            ", ".join(f"{topic}:{index}={offsets[topic, index].offset}" for topic, index in sorted(partitions)),
        )


class Coordinators:
    """The coordinators of the partitions of the offsets topic that this broker leads."""

    def __init__(self, shared: Shared) -> None:
        self.open: dict[int, Coordinator] = {}
        self._shared = shared
        self._closing: dict[asyncio.Task[None], None] = {}

    def cluster_changed(self) -> None:
        cluster = self._shared.cluster
        for index, coordinator in list(self.open.items()):
            if not cluster.leads(coordinator.topic, index):
                del self.open[index]
                task = self._shared.runtime.spawn(coordinator.close(), name=f"closing coordinator {index}")
                self._closing[task] = None
                task.add_done_callback(self._closing.pop)
        if (topic := cluster.topics.get(OFFSETS_TOPIC)) is not None:
            for index in range(topic.partitions):
                if index not in self.open and cluster.leads(topic, index):
                    self.open[index] = Coordinator(self._shared, topic, index)

    async def close(self) -> None:
        """Wait until all coordinators have closed. Call this after the broker has left the cluster."""
        assert not self.open
        if self._closing:
            await asyncio.wait(self._closing)

    async def of(self, group_id: str) -> Coordinator:
        """Return a group's coordinator once it has loaded its state from the offsets topic. Raises `KafkaError`."""
        topic = self._shared.cluster.topics.get(OFFSETS_TOPIC)
        coordinator = None if topic is None else self.open.get(partition_of_group(group_id, len(topic.leaders)))
        if coordinator is None:
            raise KafkaError(Code.NOT_COORDINATOR)
        await coordinator.loaded()
        return coordinator


async def groups_in_steps(stored: Mapping[str, StoredGroup]) -> AsyncIterator[tuple[str, StoredGroup]]:
    """Yield the groups with their ids, and let the event loop run in between. Skips those deleted meanwhile."""
    async for names in _steps(stored, stored):
        for name in names:
            if name in stored:
                yield name, stored[name]


async def _steps(group_ids: Iterable[str], stored: Mapping[str, StoredGroup]) -> AsyncIterator[list[str]]:
    """Yield a copy of `group_ids` in lists of about equal work, and let the event loop run after each."""
    step: list[str] = []
    cost = 0
    for group_id in list(group_ids):
        step.append(group_id)
        cost += GROUP_COST
        if (group := stored.get(group_id)) is not None:
            cost += len(group.offsets) + GROUP_COST * len(group.members)
        if cost >= STEP:
            yield step
            step = []
            cost = 0
            await asyncio.sleep(0)
    yield step
