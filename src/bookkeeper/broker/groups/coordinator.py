"""The coordinator of the consumer groups in one partition of the offsets topic (spec broker §5).

It holds the lock of that partition's stream and keeps the groups in memory. A change is applied when it is queued, and
reported to the client when it is durable. If any write fails, the whole state is dropped and read from the log again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from ... import SegmentLimitError
from ...errors import BookKeeperError, NotEnoughBookiesError
from ...runtime import TaskScope
from ...runtime.shielding import shielded
from ...runtime.tasks import first_completed
from ...streams.dlsn import DLSN
from ...streams.formats.transactions import GROUP, Transaction, TransactionKey
from ...topics.group_members import Consumer
from ...topics.groups import (
    Change,
    StoredGroup,
    apply_change,
    encode_change,
    end_change,
    generation_change,
    partition_of_group,
    removal_change,
    snapshot_change,
)
from ...topics.partition_writer import GroupLogWriter
from ...topics.topic import OFFSETS_TOPIC, Topic
from ...topics.transactions.carried import CarriedAborts
from ...topics.transactions.coordinator import TransactionCoordinator
from ...topics.transactions.losses import load_log
from ..errors import Code, KafkaError
from ..partitions.outages import Outage
from ..partitions.partition import UNWRITABLE_SECONDS
from ..partitions.shared import Shared
from ..repeating import repeat
from .consumer_group import FIRST_EPOCH, ConsumerGroup
from .group import Group

log = logging.getLogger(__name__)

SNAPSHOT_BYTES = 4 << 20
SNAPSHOT_SEGMENTS = 16
"""The log is replaced by a snapshot when it has grown by either, and to at least twice the previous snapshot."""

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
        return not (group.members or group.pending) and _last_use(group) < oldest

    def group(self, group_id: str, *, create: bool = False) -> Group | ConsumerGroup:
        """Return a consumer group. For an unknown id, return an empty one, which is kept only with `create`."""
        if (group := self.groups.get(group_id)) is not None:
            return group
        stored, limit = self.stored.get(group_id), self._shared.config.group_max_count
        if create and stored is None and max(len(self.stored), len(self.groups)) * self.topic.partitions >= limit:
            log.warning("refusing a new group, because there are about %d (group.max.count)", limit)
            raise KafkaError(Code.POLICY_VIOLATION)
        stored, store, shared = stored or StoredGroup(), partial(self._store, group_id), self._shared
        if stored.consumers is None:
            group = Group(self._runtime, shared.config, stored, store)
        else:
            group = ConsumerGroup(self._runtime, shared.config, lambda: shared.cluster.topics, stored, store)
        if create or group.members:
            self.groups[group_id] = group
        return group

    def classic_group(self, group_id: str, *, create: bool = False) -> Group:
        """Return a group for a member of the classic protocol, which with `create` is a new one."""
        if not isinstance(group := self.group(group_id, create=create), Group):
            group = self._change_protocol(group_id, group, create)
        assert isinstance(group, Group)
        return group

    def consumer_group(self, group_id: str, *, create: bool) -> ConsumerGroup:
        """Like `classic_group`, for the consumer protocol."""
        if not isinstance(group := self.group(group_id, create=create), ConsumerGroup):
            group = self._change_protocol(group_id, group, create)
        assert isinstance(group, ConsumerGroup)
        return group

    def _change_protocol(self, group_id: str, group: Group | ConsumerGroup, joins: bool) -> Group | ConsumerGroup:
        if not joins:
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
        return self.group(group_id, create=True)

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
            for group_id in self.stored:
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
        ids = await self.transactions.encoded_ids()
        snapshot = snapshot_change(self.stored) | self._aborts.in_snapshot(copies)
        self._aborts.apply(snapshot)
        writes = self._queue(records := encode_change(snapshot, ids))
        self._bytes_to_snapshot = max(SNAPSHOT_BYTES, 2 * sum(map(len, records)))
        await writer.flush()
        self._first_segment = writes[0].result().segment
        await writer.truncate(self._first_segment)

    async def _expire(self) -> None:
        """Drop the offsets of deleted topics and of topics that a group has left, and groups that are long unused."""
        if await self._clock.read() is None:
            return
        known = {
            (name, committed.topic_id)
            for group in self.stored.values()
            for (name, _), committed in group.offsets.items()
        }
        await self._shared.cluster.refresh()  # after `known`, so that it has every topic in there that still exists
        deleted = known - {(topic.name, topic.id) for topic in self._shared.cluster.topics.values()}
        now = self._clock.cached()
        oldest = now.earliest - self._shared.config.offsets_retention_minutes * 60_000
        self.groups = {name: group for name, group in self.groups.items() if not group.is_unused}
        for name, group in list(self.stored.items()):
            _limit_times(group, now.latest)
            void = [key for key, committed in group.offsets.items() if (key[0], committed.topic_id) in deleted]
            if void and not group.pending:
                self.append(removal_change(name, void))
            if name in self.groups and (left := self.groups[name].topics_left({each for each, _ in group.offsets})):
                self._expire_offsets(name, left, oldest)
            if name not in self.groups and not group.pending and (_last_use(group) < oldest or not group.offsets):
                if group.offsets:
                    self._log_expiry(name, [*group.offsets])
                self.delete(name)

    def _expire_offsets(self, name: str, topics: set[str], oldest: float) -> None:
        offsets = self.stored[name].offsets
        topics = topics - {topic for _, (topic, _) in self.stored[name].pending}
        if old := [key for key, committed in offsets.items() if key[0] in topics and committed.time_ms < oldest]:
            self._log_expiry(name, old)
            self.append(removal_change(name, old))

    def _log_expiry(self, name: str, partitions: list[tuple[str, int]]) -> None:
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


def _last_use(group: StoredGroup) -> int:
    return max([group.time_ms, *(committed.time_ms for committed in group.offsets.values())])


def _limit_times(group: StoredGroup, now_ms: int) -> None:
    """Lower a group's times that lie in the future, because they were taken while the time was unknown."""
    group.time_ms = min(group.time_ms, now_ms)
    group.offsets |= {
        key: each._replace(time_ms=now_ms) for key, each in group.offsets.items() if each.time_ms > now_ms
    }
