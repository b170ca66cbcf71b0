"""A partition that this broker leads, and the table of those that are open (spec broker §6.3).

A leader opens the stream's writer only to append, or to recover another broker's segment. It keeps the writer until
another client queues for the lock, such as Spark's sink or the next leader. Batches that arrive without a writer wait
in order until one is open again. Every writer starts from the log alone, so a takeover, a hand-over and a failed append
are all the same case.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from ... import Namespace
from ...errors import BookKeeperError, StreamNotFoundError
from ...runtime import Runtime, TaskScope
from ...runtime.concurrency import gather_bounded
from ...runtime.steps import one_by_one
from ...runtime.tasks import first_completed
from ...streams.formats.segment import PRODUCER_STATE
from ...streams.formats.segment import Truncation as Marking
from ...streams.formats.transactions import Participant, Transaction, TransactionKey
from ...topics.admission import Admission
from ...topics.partition_writer import PartitionWriter
from ...topics.replicas import min_quorums
from ...topics.rolling import with_rolling
from ...topics.topic import OFFSETS_TOPIC, Topic
from ...topics.topic import State as TopicState
from ...topics.transactions.aborts import Span, hide_unattended
from ...topics.transactions.following import NoticeFollower
from ...topics.transactions.rules import Producer, Refused, admit
from ...topics.transactions.stable import StableOffset
from ..cluster.producer_ids import ProducerIds
from ..cluster.view import Cluster
from ..config import BrokerConfiguration
from ..encoding.produced import ProducedBatch
from ..errors import Code, KafkaError, kafka_error
from ..memory import Pool, TailCache
from ..repeating import repeat
from .appender import Appender, Outcome, load_producers
from .log import ArchiveCursors, Log
from .outages import Outage
from .turns import CONCURRENT_WRITERS, Turn, Turns

log = logging.getLogger(__name__)

MAX_WAITING_BYTES = 32 << 20
"""The limit on batches queued for a partition without a writer, so that it cannot block the other partitions."""

SETTINGS_SECONDS = 1.0
"""Refused batches cause at most one read of a stream's codec and schema in this time."""

POLICY_SECONDS = 3600.0
"""How often a writer's rolling follows the stream's and the namespace's policy. Less than a new writer's `roll_age`."""

UNWRITABLE_SECONDS = 60.0
"""How long a failed write counts in the metrics if no other write follows."""

READY_SECONDS = 10.0
IDLE_SECONDS = 300.0

PREFETCH_AFTER = 4
"""Once batches have waited for this many partitions of a topic, the writers of the others are opened concurrently.

An idempotent producer has only five requests in flight, and librdkafka sends one for each partition.
"""


@dataclass(frozen=True, slots=True)
class Shared:
    """The services and caches that a broker's partitions, coordinators and handlers share."""

    runtime: Runtime
    namespace: Namespace
    config: BrokerConfiguration
    cluster: Cluster
    producer_ids: ProducerIds
    cache: TailCache
    archives: ArchiveCursors
    responses: Pool
    notices: NoticeFollower
    turns: Turns = field(default_factory=Turns)


class Partition:
    """Serves reads and writes of a partition that this broker leads. If the partition's stream or records disappear, it
    calls the `retire` callback to be taken out of service."""

    def __init__(self, shared: Shared, topic: Topic, index: int, retire: Callable[[Partition, Code], None]) -> None:
        self.topic = topic
        self.index = index
        self.admission = Admission(topic, shared.cluster.largest_record)
        context, epoch = shared.namespace.context, shared.cluster.leader_epoch
        self.log = Log(context, topic.stream(index), epoch, shared.archives, shared.responses, self._changed)
        self.stable = StableOffset(self.log, shared.notices, shared.runtime.now, self._changed)
        self._needs_transactions = False
        self.stopped: KafkaError | None = None
        self.appender: Appender | None = None
        self.on_next_change: dict[Callable[[], None], None] = {}
        """Each is called once, when the end of the log or the state of the partition next changes."""
        self.used_at = self.opened_at = shared.runtime.now()
        self.writes, self.reads = Outage(shared.runtime.now), Outage(shared.runtime.now)
        self._recovery, self._recovering = Outage(shared.runtime.now), True
        self._recovery.started()
        self.was_written = False
        """Whether a producer has sent it a batch."""
        self._next_miss_report = self.opened_at
        self._writer_expected = False
        self._tried_writer = False
        """Whether it has tried to open a writer. If so, a segment that the log shows as open may be completed."""
        self._shared = shared
        self._retire = retire
        self._waiting: deque[tuple[ProducedBatch, Outcome]] = deque()
        self._waiting_bytes = 0
        self._writer_wanted = asyncio.Event()
        self._reconfigured = asyncio.Event()
        self._batches_waiting = asyncio.Event()
        self._settings_expiry = 0.0
        self._failed_at = -math.inf
        self._tasks = TaskScope(shared.runtime, f"partition {self.log.name}")
        self._tasks.spawn(repeat(f"reading the segments of {self.log.name}", self._follow, 0.1), name="follow")
        self._tasks.spawn(repeat(f"opening {self.log.name} for writing", self._run_writer), name="write")

    def stop(self, reason: KafkaError) -> None:
        """Refuse further requests to the partition. Batches already passed to its writer are written until `close`."""
        if self.stopped is None:
            self.stopped = reason
            self._refuse_waiting(reason)
            self._changed()

    async def close(self) -> None:
        assert self.stopped is not None
        await self._tasks.close()
        self.stable.close()
        await self.log.close()

    def update(self, topic: Topic) -> None:
        """Apply updated topic metadata, and reconfigure the writer if necessary."""
        has_changed = topic.configs != self.topic.configs or min_quorums(topic) != min_quorums(self.topic)
        was_changing = self.topic.state is not TopicState.READY
        if topic.state is TopicState.READY and (was_changing or has_changed):
            self._reconfigured.set()
        if (largest := self._shared.cluster.largest_record) != self.admission.largest or topic is not self.topic:
            self.admission = Admission(topic, largest)
        self.topic = topic
        if self.appender is not None:
            self.appender.writer.allow_batches(self._shared.cluster.stores_batches(topic))

    def _changed(self) -> None:
        if self.log.lost_records and self.stopped is None:
            log.warning(
                "%s has lost records below offset %d, and their offsets are used again: reset the consumer groups that "
                "had read them, or they skip new records",
                self.log.name,
                self.log.end,
            )
            self._retire(self, Code.NOT_LEADER_OR_FOLLOWER)
        if self.appender is None and self.log.has_open_broker_segment:
            self._writer_wanted.set()
        if self.stable.in_use:
            self.stable.log_changed()
        elif self.log.transactional:
            self._track_transactions()
        if self._recovering == self.end_is_known:
            self._recovering = not self._recovering
            (self._recovery.started if self._recovering else self._recovery.ended)()
        if callbacks := self.on_next_change:
            self.on_next_change = {}
            for callback in callbacks:
                callback()

    def _track_transactions(self) -> None:
        self.stable.enable(had_transactions=self.log.transactional)
        if not self._tasks.closed:
            step = repeat(f"following the transactions of {self.log.name}", self.stable.maintain)
            self._tasks.spawn(step, name="transactions")

    async def _follow(self) -> None:
        try:
            await self.log.follow()
        except StreamNotFoundError:
            self._retire(self, Code.UNKNOWN_TOPIC_OR_PARTITION)

    @property
    def end_is_known(self) -> bool:
        """Whether the partition's high watermark includes every record that a broker has acknowledged."""
        return self.log.loaded and (self.appender is not None or not self.log.has_open_broker_segment)

    @property
    def is_unwritable(self) -> bool:
        """Whether the partition's writer recently failed or could not be opened, and no batch was stored since."""
        recent = self._shared.runtime.now() - self._failed_at < UNWRITABLE_SECONDS
        return recent and not (self.appender and self.appender.written[0])

    @property
    def outage(self) -> str:
        """The reason why clients have been unable to use the partition for a while. Empty if they can."""
        return self.writes.cause or self.reads.cause or ("" if self.end_is_known else self._recovery.cause)

    async def ready(self) -> None:
        """Wait until the end of the log is known. Raises `KafkaError`."""
        await self._until(lambda: self.end_is_known)

    async def _until(self, condition: Callable[[], bool]) -> None:
        changed = asyncio.Event()
        try:
            async with asyncio.timeout(READY_SECONDS):
                while self.stopped is None and not condition():
                    changed.clear()
                    self.on_next_change[changed.set] = None
                    await changed.wait()
        except TimeoutError:
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER, f"{self.log.name} is still being recovered") from None
        finally:
            self.on_next_change.pop(changed.set, None)
        if self.stopped is not None:
            raise KafkaError(self.stopped.error_code)

    # --- writing ---

    def append(self, batch: ProducedBatch, done: Outcome) -> None:
        """Store a batch, and call `done` exactly once. Batches are stored in the order of the calls."""
        if self.stopped is not None:
            done(self.stopped)
        elif self.appender is not None and not self._waiting and self.appender.writer.is_owner:
            if batch.transactional_id is not None:
                self._wait(batch, done)
            elif (refusal := self.appender.refusal(batch)) is None:
                self.appender.append(batch, done)
            elif self._shared.runtime.now() < self._settings_expiry:
                done(refusal)
            else:
                self._wait(batch, done)
        elif self._waiting and self._waiting_bytes + batch.size > MAX_WAITING_BYTES:
            done(KafkaError(Code.NOT_ENOUGH_REPLICAS, f"too many batches are waiting for the lock of {self.log.name}"))
        else:
            self._wait(batch, done)

    def _wait(self, batch: ProducedBatch, done: Outcome) -> None:
        self._waiting.append((batch, done))
        self._waiting_bytes += batch.size
        self._writer_wanted.set()
        self._batches_waiting.set()

    async def prefetch_writer(self) -> None:
        """Open the stream's writer before a producer needs it, unless a non-Kafka client wrote the last segment."""
        with suppress(KafkaError):
            await self.ready()
            if self.appender is None and all(each.status & PRODUCER_STATE for each in self.log.ledger_segments[-1:]):
                self._writer_expected = True
                self._writer_wanted.set()
                await self._until(lambda: not self._writer_expected)

    def _take_waiting(self) -> Iterator[tuple[ProducedBatch, Outcome]]:
        """Dequeue and yield the batches that are waiting for a stream writer, including any queued meanwhile."""
        while self._waiting:
            self._waiting_bytes -= self._waiting[0][0].size
            yield self._waiting.popleft()

    def _append_waiting(self, appender: Appender, count: int, notices: Mapping[int, Transaction | None]) -> bool:
        """Append or refuse the oldest waiting batches. Return False if one needs a writer for transactions."""
        for _ in range(min(count, len(self._waiting))):
            (batch, done), serial = self._waiting[0], 0
            if (refusal := appender.refusal(batch)) is None and batch.transactional_id is not None:
                producer = Producer(batch.transactional_id, batch.producer_id, batch.producer_epoch)
                try:
                    serial = admit(
                        notices[producer.id], producer, Participant(self.topic.name, self.topic.id, self.index)
                    )
                except Refused as error:
                    refusal = kafka_error(error, Code.INVALID_TXN_STATE)
            if serial and not appender.writer.transactional:
                self._needs_transactions = True
                return False
            next(self._take_waiting())
            if refusal is None:
                appender.append(batch, done, serial)
            else:
                done(refusal)
        return True

    def _refuse_waiting(self, error: KafkaError) -> None:
        for _, done in self._take_waiting():
            done(error)

    async def _run_writer(self) -> None:
        """Wait until a writer is needed, open it, and append batches until it fails or must be released."""
        await self._writer_wanted.wait()
        if self._tried_writer and not (self._waiting or self._writer_expected):
            with suppress(StreamNotFoundError):
                await self.log.refresh()  # needless queueing for the lock would make a deletion fail
        self._writer_wanted.clear()
        if self.stopped is not None or not (self._waiting or self._writer_expected or self.log.has_open_broker_segment):
            return
        writer, self._tried_writer = None, True
        try:
            writer = await self._open_writer()
            await self._serve(writer)
        except Exception as error:
            self._failed_at = self._shared.runtime.now()
            self._refuse_waiting(kafka_error(error, Code.NOT_ENOUGH_REPLICAS))
            if not isinstance(error, KafkaError | StreamNotFoundError):
                raise
        finally:
            self.appender, self._writer_expected = None, False
            self.stable.set_writing(False)
            if writer is not None:  # a deletion waits for the lock, and has no use for a completed segment
                await (writer.abort() if self._is_deleted() else writer.close(self._shared.turns.closing))
            if self._waiting:
                self._writer_wanted.set()
                self._batches_waiting.set()
            self._changed()

    def _is_deleted(self) -> bool:
        now = self._shared.cluster.topics.get(self.topic.name)
        return now is not None and now.id == self.topic.id and now.state is TopicState.DELETING

    async def _open_writer(self) -> PartitionWriter:
        async def confirm() -> None:
            """A deposed broker must not make the leader give up the lock, and the topic may be created again."""
            await turn.take()
            await self._shared.cluster.confirm(self.topic, self.index)

        turn = Turn(self._shared.turns.opening)
        try:
            await turn.take()
            stream = await self.log.load_stream()
            return await PartitionWriter.open(stream, confirm, self._needs_transactions, turn.give_up)
        finally:
            turn.give_up()

    async def _serve(self, writer: PartitionWriter) -> None:
        shared, runtime = self._shared, self._shared.runtime
        recovered = await writer.recovered()
        await self.log.refresh(recovered)
        now = await writer.clock.bounds()
        table = await load_producers(self.log, now.latest, self._highest_forgotten_id)
        if not (recovered and writer.is_owner and self.log.ledger_segments[-1:] == recovered[-1:]):
            await writer.confirm_ownership()  # so the segments just read are those that the writer recovered
        expiration_ms = shared.config.producer_id_expiration_ms
        writer.allow_batches(shared.cluster.stores_batches(self.topic))
        self.appender = Appender(
            runtime, writer, self.log, table, shared.cache, shared.cluster.leader_epoch, expiration_ms, self.stable
        )
        if writer.transactional and not self.stable.in_use:
            self._track_transactions()
        self.stable.set_writing(True)
        self._writer_expected = False
        if all(batch.transactional_id is None for batch, _ in self._waiting):
            self._append_waiting(self.appender, len(self._waiting), {})
        self._changed()
        outdated = self._follow_policy(writer), self._admit_waiting(self.appender)
        await first_completed([*writer.reasons_to_close(), *outdated])
        if not writer.is_owner:
            self._failed_at = runtime.now()
        elif self.appender.written[0]:
            self._failed_at = -math.inf

    async def _follow_policy(self, writer: PartitionWriter) -> None:
        """Keep applying the topic's format and its limits on a segment's size and age to the open writer. Reopening the
        writer instead would always need a new segment, and enough bookies for a full ensemble. Return if that is needed
        all the same, because the quorums have changed."""
        if not self.topic.configs:  # the writer's own policy serves until then, which spares a takeover the read
            await self._until_policy_is_due()
        while True:
            self._reconfigured.clear()
            policy = await self._shared.cluster.catalog.policy(self.topic, self.index)
            if await writer.has_outdated_quorums(min_quorums(self.topic)):
                return
            writer.set_rolling(with_rolling(self.topic, policy))
            await writer.apply_format()
            await self._until_policy_is_due()

    async def _until_policy_is_due(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(POLICY_SECONDS):
                await self._reconfigured.wait()

    async def _admit_waiting(self, appender: Appender) -> None:
        """Append the batches that wait for a read of the store, until the writer must be reopened for one of them.

        A batch in a transaction needs its producer's current notice. One that does not fit the stream's record format
        or row schema needs the current settings.
        """
        writer, now = appender.writer, self._shared.runtime.now
        while True:
            await self._batches_waiting.wait()
            self._batches_waiting.clear()
            batches = [batch for batch, _ in self._waiting]
            if now() >= self._settings_expiry and any(map(appender.refusal, batches)):
                if await writer.is_outdated():
                    break
                self._settings_expiry = now() + SETTINGS_SECONDS
            try:
                producers = [each.producer_id for each in batches if each.transactional_id is not None]
                notices = await self._shared.notices.read(producers) if producers else {}
            except BookKeeperError as error:
                self._refuse_waiting(kafka_error(error, Code.NOT_ENOUGH_REPLICAS))
                continue
            if not (writer.is_owner and self._append_waiting(appender, len(batches), notices)):
                break

    async def _highest_forgotten_id(self, lost: bool) -> int:
        """Return the highest producer id whose sequence numbers this partition may have lost, or -1 if it lost none."""
        if lost or await self.log.stream.name_was_used():
            return await self._shared.producer_ids.highest()
        return -1

    # --- transactions ---

    async def hide(self, key: TransactionKey) -> Span:
        """Add a revoked transaction's records to the index of aborted ones. Raises `BookKeeperError`."""
        await self.ready()
        if (appender := self.appender) is None:
            await self._shared.cluster.confirm(self.topic, self.index)
            return await hide_unattended(self.log.stream, key, 1.0)
        await appender.durable()
        if appender is not self.appender:
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER, "the partition's writer has changed")
        return await self.stable.hide(key, appender.extents.stamps(key))

    async def producers(self) -> list[tuple[int, int, int, int]]:
        """Return each known producer's id, epoch, last sequence number and time of last use."""
        await self.ready()
        if self.appender is not None:
            return self.appender.table.latest()
        return (await load_producers(self.log, self._shared.runtime.wall_ms(), self._highest_forgotten_id)).latest()

    # --- offsets ---

    async def is_out_of_range(self, offset: int) -> bool:
        """Return whether an offset is certainly past the end. A wrong True makes consumers skip or repeat records."""
        if (appender := self.appender) is not None:
            await appender.writer.confirm_ownership()
            return offset > self.log.end
        return self.end_is_known and await self.log.is_beyond_hidden_records(offset)

    async def latest(self) -> int:
        """Return the partition's high watermark. Raises `KafkaError` and the errors of reading."""
        if self.appender is None and self.log.loaded:
            await self.log.refresh()
        await self.ready()
        return self.log.end

    def report_missed(self, offset: int) -> None:
        """Log a fetch of deleted records, at most once a minute."""
        if offset >= 0 and (now := self._shared.runtime.now()) >= self._next_miss_report:
            self._next_miss_report = now + 60
            text = "a consumer of %s has missed offsets %d to %d, which were deleted; check the retention"
            log.warning(text, self.log.name, offset, self.log.start - 1)

    async def highest_position(self) -> int:
        """Return an offset that no consumer has passed. Consumers go back to it after a change of leader."""
        await self.latest()
        if (appender := self.appender) is None:
            return await self.log.end_with_hidden_records()
        await appender.writer.confirm_ownership()
        return self.log.end

    async def find_time(self, time_ms: int | None) -> tuple[int, int] | None:
        """Return the offset and timestamp of the first record at or after `time_ms`, or None if there is none. If
        `time_ms` is None, find the record with the highest timestamp."""
        await self.ready()
        flushed = 0 if self.appender is None else await self.appender.writer.flush()
        await self.log.refresh()
        return await (self.log.find_latest_time(flushed) if time_ms is None else self.log.find_time(time_ms))

    async def size(self) -> int:
        """Return the partition's bytes before replication. An open segment counts only if this broker is writing it."""
        await self.ready()
        number, size = (0, 0) if self.appender is None else self.appender.written
        completed, newest = await self.log.completed_size()
        return completed + size * (newest < number)

    async def delete_records(self, offset: int) -> int:
        """Delete the records before an offset, or all with -1, up to the last stable one. Return the new start."""
        if self.topic.compacted:
            raise KafkaError(Code.POLICY_VIOLATION, "records cannot be deleted from a compacted topic")
        end = await self.latest()
        if not -1 <= offset <= end:
            raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
        await self.stable.update()
        offset = min(end if offset == -1 else offset, self.stable.offset)
        stream, truncation = self.log.stream, self.log.stream.truncation()
        await self.log.refresh()
        if offset > self.log.start:
            if self._in_open_segment(offset) and self.appender is not None:
                await self.appender.writer.roll()
                await self.log.refresh()
            if self._in_open_segment(offset):
                log.warning("cannot delete records of %s: they are in another writer's open segment", self.log.name)
                raise KafkaError(Code.POLICY_VIOLATION)
            position = await self.log.position_at(start := max(offset, self.log.start))
            if names := await stream.overtaken(position):
                text = "cannot delete records of %s that are unread by %s; use `bookkeeper stream truncate --force`"
                log.warning(text, self.log.name, ", ".join(names))
                raise KafkaError(Code.POLICY_VIOLATION)
            await truncation.truncate(position, offset=start, frees=True)
        if offset >= self.log.start:  # also for a repeated request, whose first attempt may have ended here
            await truncation.free()
            await self.log.refresh()
            if (left := self.log.segments) and left[0].truncation is Marking.PARTLY:
                text = "%s: the deleted records of segment %d keep their space until all below offset %d are deleted"
                log.info(text, self.log.name, left[0].number, left[0].sequence_id + left[0].records)
        return self.log.start

    def _in_open_segment(self, offset: int) -> bool:
        last = self.log.segments[-1]
        return not last.completed and offset > last.sequence_id


class Partitions:
    """The partitions of this broker that are in use. A partition is opened by its first request."""

    def __init__(self, shared: Shared) -> None:
        self.open: dict[tuple[str, int], Partition] = {}
        self._shared = shared
        self._runtime = shared.runtime
        self._tasks = TaskScope(self._runtime, "partitions")
        self._closing: dict[asyncio.Task[None], None] = {}
        self._cold_writes: Counter[str] = Counter()
        """By topic id: the partitions whose first batch had to wait for a writer, since the last prefetch."""

    def start(self) -> None:
        self._tasks.spawn(repeat("closing idle partitions", self._close_idle, 30.0), name="idle")

    async def close(self) -> None:
        """Wait until all writers have stored their batches and closed. Call this after leaving the cluster."""
        await self._tasks.close()
        assert not self.open
        if self._closing:
            await asyncio.wait(self._closing)
        for _ in range(2):
            await self._shared.archives.close_idle()

    def get(self, name: str, index: int, leader_epoch: int = -1) -> Partition:
        """Return a partition that this broker leads. `leader_epoch` is the client's. Raises `KafkaError`."""
        cluster = self._shared.cluster
        partition = self.open.get((name, index))
        if partition is None:
            topic = cluster.topics.get(name)
            is_listed = topic is not None and topic.state is not TopicState.DELETING and 0 <= index < len(topic.leaders)
            if cluster.active and (name == OFFSETS_TOPIC or not is_listed):  # another broker may know that it is ready
                raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
            if topic is None or not cluster.leads(topic, index):
                raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)
            partition = self.open[name, index] = Partition(self._shared, topic, index, self._retire)
        if leader_epoch >= 0:
            cluster.check_epoch(leader_epoch)
        partition.used_at = self._runtime.now()
        return partition

    def append(self, partition: Partition, batch: ProducedBatch, done: Outcome) -> None:
        """Append a batch to a partition. Once several partitions of a topic have had to wait for a writer to open, the
        writers of its remaining partitions are opened in the background."""
        if not partition.was_written:
            partition.was_written, topic = True, partition.topic
            if partition.appender is None:
                self._cold_writes[topic.id] += PREFETCH_AFTER if self._runtime.buggify("broker: prefetch", 0.2) else 1
                if self._cold_writes[topic.id] == PREFETCH_AFTER:
                    self._tasks.spawn(self._prefetch_writers(topic), name=f"prefetch {topic.name}")
        partition.append(batch, done)

    async def _prefetch_writers(self, topic: Topic) -> None:
        async def prefetch(index: int) -> None:
            if self._shared.cluster.leads(topic, index) and not (partition := self.get(topic.name, index)).was_written:
                await partition.prefetch_writer()

        try:
            await gather_bounded(prefetch, range(topic.partitions), CONCURRENT_WRITERS)
        finally:
            del self._cold_writes[topic.id]

    def written(self, topic: Topic, index: int) -> tuple[int, int] | None:
        """Return the number and size of the segment that this broker writes, or None if it has no writer."""
        partition = self.open.get((topic.name, index))
        return None if partition is None or partition.appender is None else partition.appender.written

    def cluster_changed(self) -> None:
        cluster = self._shared.cluster
        for topic_id in self._cold_writes.keys() - {topic.id for topic in cluster.topics.values()}:
            del self._cold_writes[topic_id]
        for partition in list(self.open.values()):
            if cluster.leads(partition.topic, partition.index):
                partition.update(cluster.topics[partition.topic.name])
            else:
                self._retire(partition, Code.NOT_LEADER_OR_FOLLOWER)

    def _retire(self, partition: Partition, code: Code) -> None:
        if partition.stopped is None:
            del self.open[partition.topic.name, partition.index]
            partition.stop(KafkaError(code))
            task = self._runtime.spawn(partition.close(), name=f"closing {partition.log.name}")
            self._closing[task] = None
            task.add_done_callback(self._closing.pop)

    async def _close_idle(self) -> None:
        """Close idle partitions and offloaded files. Writers stay open, because each new one costs a segment."""
        async for partition in one_by_one(self.open.values()):
            if partition.appender is None and self._runtime.now() - partition.used_at > IDLE_SECONDS:
                self._retire(partition, Code.NOT_LEADER_OR_FOLLOWER)
        await self._shared.archives.close_idle()
