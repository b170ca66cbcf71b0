"""The state of a partition that this broker leads (spec broker §6.3).

The modules around it act on that state: `writer_manager` appends batches, `batch_reader` reads them, `offsets` and
`deletion` serve the offset APIs, and `registry` opens and closes partitions.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable

from ...errors import StreamNotFoundError
from ...runtime import TaskScope
from ...streams.formats.transactions import TransactionKey
from ...topics.admission import Admission
from ...topics.partition_log import PartitionLog
from ...topics.topic import Topic
from ...topics.transactions.aborts import Span, hide_unattended
from ...topics.transactions.stable import StableOffset
from ..errors import Code, KafkaError
from ..repeating import repeat
from .appender import Appender, load_producers
from .batch_reader import BatchReader
from .outages import Outage
from .producers import ProducerTable
from .shared import Shared
from .slow_reads import SlowReads

log = logging.getLogger(__name__)

UNWRITABLE_SECONDS = 60.0
"""How long a failed write counts in the metrics if no other write follows."""

READY_SECONDS = 10.0
"""How long a request waits for a partition's recovery."""

MISS_REPORT_SECONDS = 60.0


class Partition:
    """A partition's log, its current writer and its health. If the partition's stream or records disappear, it calls
    the `retire` callback to be taken out of service."""

    def __init__(self, shared: Shared, topic: Topic, index: int, retire: Callable[[Partition, Code], None]) -> None:
        now = shared.runtime.now
        self._shared = shared
        self._retire = retire
        self.topic = topic
        self.index = index
        self.admission = Admission(topic, shared.cluster.largest_record)

        name = topic.stream(index)
        # The log serves no record with a higher epoch than the broker's record epoch, which `leader_epoch` tracks.
        # It gets `repeat` as an argument for its background tasks, because `topics` may not import from `broker`.
        # Both the log and `stable` call `changed` when they have changed.
        self.log = PartitionLog(shared.namespace.context, name, shared.cluster.leader_epoch, repeat, self.changed)
        self.reader = BatchReader(shared, self.log)
        self.slow_reads = SlowReads(shared, name, self.changed)
        self.stable = StableOffset(self.log, shared.notices, now, self.changed)
        """Tracks the last stable offset, once the partition may have transactions."""
        self.cache_key = object()
        """Identifies this partition in the tail cache, which must not keep it alive."""

        self.appender: Appender | None = None
        """Set while this broker has the stream's writer."""
        self.writer_wanted = asyncio.Event()
        """Set when there may be a reason to open a writer."""
        self.stopped: KafkaError | None = None
        """The error for all further requests, once the partition is out of service."""
        self.on_next_change: dict[Callable[[], None], None] = {}
        """An ordered set. Each is called once, when the end of the log or the state of the partition next changes."""

        # Use and health.
        self.opened_at = now()
        self.used_at = self.opened_at
        """When a request last asked for the partition. An idle one is closed."""
        self.write_failed_at = -math.inf
        """When the writer last failed or could not be opened, or minus infinity if no failure counts."""
        self.writes = Outage(now)
        """Detects that Produce requests keep failing or waiting. `reads` does the same for fetches."""
        self.reads = Outage(now)
        self._recovery = Outage(now)
        """Detects that loading the log, or recovering another broker's open segment, takes too long."""
        self._recovery.started()  # the log is not loaded yet
        self._is_recovering = True
        self._next_miss_report = self.opened_at
        """When `report_missed` may log again."""

        self.tasks = TaskScope(shared.runtime, f"partition {name}")
        # This loads the log and keeps it current. `interval` is only the shortest pause before it starts again.
        following = repeat(f"reading the segments of {name}", self._follow_segments, interval=0.1)
        self.tasks.spawn(following, name="follow")

    async def _follow_segments(self) -> None:
        try:
            await self.log.follow()
        except StreamNotFoundError:
            self._retire(self, Code.UNKNOWN_TOPIC_OR_PARTITION)

    def stop(self, reason: KafkaError) -> None:
        """Refuse further requests to the partition. Batches already passed to its writer are written until `close`."""
        assert self.stopped is None
        self.stopped = reason
        self.changed()

    async def close(self) -> None:
        """End the tasks of a stopped partition, including the one that holds its writer, and close its readers."""
        assert self.stopped is not None
        await self.tasks.close()
        self.stable.close()
        await self.slow_reads.close()
        await self.reader.close()
        await self.log.close()

    def set_topic(self, topic: Topic) -> None:
        """Apply the topic's current metadata, and the cluster's limit on the size of a record."""
        largest_record = self._shared.cluster.largest_record
        if topic is not self.topic or largest_record != self.admission.largest:
            self.admission = Admission(topic, largest_record)
        self.topic = topic

    # --- changes ---

    def changed(self) -> None:
        """React to a change of the log, the last stable offset or the writer, and wake the requests that wait.

        The caller does not say what has changed, so each step looks at the present state.
        """
        if self.log.lost_records and self.stopped is None:
            self._retire_after_loss()

        # Ask for a recovery if one is needed, and time it.
        needs_recovery = self.appender is None and self.log.has_open_broker_segment
        if needs_recovery:
            self.writer_wanted.set()  # a new writer recovers the segment that another broker has left open
        is_recovering = needs_recovery or not self.log.loaded
        if is_recovering != self._is_recovering:
            self._set_recovering(is_recovering)

        # Keep the last stable offset current, once the log may have transactions.
        if self.stable.in_use:
            self.stable.log_changed()
        elif self.log.transactional:
            self.track_transactions()

        # Wake the requests that wait.
        callbacks = self.on_next_change
        if callbacks:
            self.on_next_change = {}  # first, because a callback may register again
            for callback in callbacks:
                callback()

    def _retire_after_loss(self) -> None:
        """Take a partition that has lost records out of service, until the next request opens it again.

        New records will reuse the offsets of the lost ones, so whatever this object has cached for them is wrong.
        """
        log.warning(
            "%s has lost records below offset %d, and their offsets are used again: reset the consumer groups that "
            "had read them, or they skip new records",
            self.log.name,
            self.log.end,
        )
        self._retire(self, Code.NOT_LEADER_OR_FOLLOWER)

    def _set_recovering(self, is_recovering: bool) -> None:
        """Note that a recovery has begun or ended, so that `outage` can report one that lasts."""
        self._is_recovering = is_recovering
        if is_recovering:
            self._recovery.started()
        else:
            self._recovery.ended()

    @property
    def end_is_known(self) -> bool:
        """Whether the partition's high watermark includes every record that a broker has acknowledged."""
        # Another broker's open segment may have acknowledged records that only its recovery reveals.
        return self.log.loaded and (self.appender is not None or not self.log.has_open_broker_segment)

    def is_readable(self, *, read_committed: bool) -> bool:
        """Return whether the offset up to which a consumer may read is known."""
        if read_committed and not self.stable.is_known:
            return False
        return self.end_is_known

    async def ready(self) -> None:
        """Wait until the end of the log is known. Raises `KafkaError`."""
        await self.until(lambda: self.end_is_known)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a change that makes a condition true. Raises `KafkaError` on a timeout or if the partition stops."""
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

    # --- health ---

    @property
    def is_unwritable(self) -> bool:
        """Whether the partition's writer recently failed or could not be opened, and no batch was stored since."""
        failed_recently = self._shared.runtime.now() - self.write_failed_at < UNWRITABLE_SECONDS
        has_recovered = self.appender is not None and self.appender.has_stored_a_batch
        return failed_recently and not has_recovered

    @property
    def outage(self) -> str:
        """The reason why clients have been unable to use the partition for a while. Empty if they can."""
        cause = self.writes.cause or self.reads.cause
        if cause:
            return cause
        if self.end_is_known:  # clients wait for a recovery only until the end of the log is known
            return ""
        return self._recovery.cause

    def report_missed(self, offset: int) -> None:
        """Log a fetch of deleted records, at most once a minute."""
        now = self._shared.runtime.now()
        if offset < 0 or now < self._next_miss_report:  # a negative offset never had a record
            return
        self._next_miss_report = now + MISS_REPORT_SECONDS
        text = "a consumer of %s has missed offsets %d to %d, which were deleted; check the retention"
        log.warning(text, self.log.name, offset, self.log.start - 1)

    # --- producers and transactions ---

    def track_transactions(self) -> None:
        """Start following the last stable offset, which a partition without transactions does not need.

        Call this only while `stable.in_use` is false. It sets that flag, and so runs once for a partition.
        """
        # If the log may already have transactions, the offset is unknown until the task below has searched them.
        self.stable.enable(had_transactions=self.log.transactional)
        if not self.tasks.closed:  # a partition that is being closed starts no task
            following = repeat(f"following the transactions of {self.log.name}", self.stable.maintain)
            self.tasks.spawn(following, name="transactions")

    async def hide(self, key: TransactionKey) -> Span:
        """Add an aborted transaction's records to the index of aborted ones. Raises `BookKeeperError`.

        This first makes sure that no batch of the transaction is still on its way into the log, which the index would
        miss.

        Returns the *stamp* of the transaction's first record in this partition, and the stamp after its last record.
        Both are 0 if no record was found. A stamp is an offset combined with its epoch, so a restore never reuses it.
        """
        await self.ready()
        appender = self.appender
        if appender is None:
            # Only another broker can still write such a batch. `hide_unattended` fences it, waiting up to
            # `lock_seconds` for the stream's lock. Only the leader may do that, so confirm that this broker still is.
            await self._shared.cluster.confirm(self.topic, self.index)
            return await hide_unattended(self.log.stream, key, lock_seconds=1.0)

        # This broker has the writer, so it is enough to wait until all its batches so far are stored.
        await appender.durable()
        if appender is not self.appender:
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER, "the partition's writer has changed")
        # `stable` finds the transaction's records in earlier writers' segments, but must be given this writer's.
        written_ranges = appender.extents.stamps(key)
        return await self.stable.hide(key, written_ranges)

    async def producers(self) -> list[tuple[int, int, int, int]]:
        """Return each known producer's id, epoch, last sequence number and time of last use."""
        await self.ready()
        if self.appender is not None:
            return self.appender.table.latest()
        table = await self.stored_producers(self._shared.runtime.wall_ms())
        return table.latest()

    async def stored_producers(self, now_ms: int) -> ProducerTable:
        """Load the state of the idempotent producers from the log, whose segments must all be completed."""
        return await load_producers(self.log, now_ms, self._highest_forgotten_id)

    async def _highest_forgotten_id(self, state_was_deleted: bool) -> int:
        """Return the highest producer id whose sequence numbers this partition may have lost, or -1 if it lost none.

        `load_producers` calls this if it finds no producer state. Normally no producer has then written here. But any
        producer so far may have, if the state can have been deleted:

        - with old segments of this stream, which `state_was_deleted` says, or
        - with an earlier stream of the same name.
        """
        if state_was_deleted or await self.log.stream.name_was_used():
            return await self._shared.producer_ids.highest()
        return -1
