"""Appends producers' batches through one stream writer, each exactly once (spec broker §4).

The table of producers' sequence numbers exists twice. One copy includes every accepted batch and decides about
duplicates. The other is updated when the writer encodes a batch, so it matches the log at that point, and snapshots are
taken from it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from ... import EndOfStreamError
from ...streams.dlsn import DLSN
from ...streams.formats import kafka_batch
from ...streams.formats.entry import encode_batch_entry
from ...streams.formats.extents import WrittenExtents
from ...streams.formats.kafka_header import with_offset
from ...streams.formats.producers import BatchMarker
from ...streams.formats.records import CONTROL, END_TXID, encode_record
from ...streams.formats.transactions import TransactionKey, stamp_in_ledger
from ...streams.formats.transcode import EntryBuilder, value_prefixes
from ...topics.admission import cannot_store_keys
from ...topics.partition_log import PartitionLog
from ...topics.partition_writer import Entry, OpenSegment, PartitionWriter
from ...topics.transactions.stable import StableOffset
from ..encoding.produced import ProducedBatch
from ..errors import Code, KafkaError, kafka_error
from ..network.pacing import take_turn
from .producers import ProducerTable
from .shared import Shared

ENTRY_BYTES = 256 << 10

SNAPSHOT_BYTES = 1 << 20
SNAPSHOT_ENTRIES = 256
"""A snapshot is written after this much data, which bounds the replay. Large snapshots are written less often."""

INLINE_MARKER_BELOW = 64 << 10
"""A smaller batch shares an entry with its marker. A larger one does not, which keeps its entries fast to decode."""

WHOLE_FROM = 1 << 10
"""A batch with fewer bytes of records is converted even where it could be stored as it came. Its header would take much
of the space, and native readers would pay more for its conversion than the broker does."""

Outcome = Callable[[int | KafkaError], None]
"""Receives the offset of a batch once it is durable, -1 for a stored batch whose offset is unknown, or the error."""


class _Converted(NamedTuple):
    """The entries of a batch, which are valid only after so many records of a segment."""

    position: int
    entries: list[Entry]


class _Append:
    """The part of a producer's batch that is in the stream writer. Implements `accumulator.EncodedBatch`."""

    __slots__ = (
        "account", "appender", "batch", "count", "done", "epoch", "first_txid", "followers", "last_txid", "marker",
        "offset", "prepared", "result", "segment_bytes", "size",
    )  # fmt: skip

    def __init__(
        self,
        appender: Appender,
        batch: ProducedBatch,
        marker: BatchMarker | None,
        offset: int,
        floor: int,
        done: Outcome,
    ) -> None:
        self.appender, self.batch, self.marker, self.done = appender, batch, marker, done
        self.account = appender.scheduler.current
        """The producer's, unless the batch has waited for a writer or for its transaction's state."""
        self.offset = self.result = offset
        """`result` is the offset to report, which is that of an earlier attempt if it has stored a part."""
        self.count = batch.record_count - (marker.skipped if marker else 0)
        self.size = batch.size
        first, last = batch.summary.first_time, batch.summary.max_time
        self.first_txid, self.last_txid = first if first > floor else floor, last if last > floor else floor
        self.epoch = self.segment_bytes = 0
        self.followers: tuple[Callable[[Exception | None], object], ...] = ()
        """Each gets the writer's failure, or None once this batch is durable."""
        self.prepared: _Converted | None = None

    def preparation(self, position: int) -> Awaitable[None] | None:
        """Return the conversion of a batch that is too large to be stored whole, unless that is done."""
        is_large = len(self.batch.records) - self.batch.start > kafka_batch.MAX_BYTES
        is_prepared = self.prepared is not None and self.prepared.position == position  # a roll changes the position
        if not is_large or is_prepared:
            return None
        return self.appender.prepare(self, position)

    def encode(self, segment: OpenSegment, position: int, entry: int) -> Sequence[Entry]:
        scheduler = self.appender.scheduler
        if scheduler.current is self.account:
            return self.appender.encode(self, segment, position, entry)
        previous_account = scheduler.switch(self.account)  # the writer's own task sends it, as it does any large batch
        try:
            return self.appender.encode(self, segment, position, entry)
        finally:
            scheduler.switch(previous_account)

    def settle(self, outcome: DLSN | Exception) -> None:
        self.appender.settle(self, outcome)


class Appender:
    """Deduplicates and appends the batches of one partition, for the lifetime of one stream writer.

    `partition_log.end` must be the end of the stream, and `table` the producer state at that offset.
    """

    def __init__(
        self,
        shared: Shared,
        writer: PartitionWriter,
        partition_log: PartitionLog,
        stable: StableOffset,
        table: ProducerTable,
        cache_key: Hashable,
    ) -> None:
        self.writer = writer
        self.scheduler = shared.scheduler
        self._buggify = shared.runtime.buggify
        self._clock = writer.clock
        self._log = partition_log
        self._accepted, self._logged = table, table.copy()
        self._cache = shared.cache
        self._cache_key = cache_key
        self._stable = stable
        self.extents = WrittenExtents(stable.is_decided)
        self._epoch = shared.cluster.leader_epoch
        self._expiration_ms = shared.config.producer_id_expiration_ms
        self._next_offset = partition_log.end
        self._latest: _Append | None = None
        """The newest batch, while it is in flight."""
        self._failure: Exception | None = None
        self._bytes_to_snapshot = self._snapshot_entry = self._segment_epoch = 0
        self.written = (0, 0)
        """The number of the segment with the newest acknowledged batch, and its size in bytes up to that batch."""

    @property
    def has_stored_a_batch(self) -> bool:
        return self.written != (0, 0)

    @property
    def producers(self) -> int:
        return len(self._accepted)

    @property
    def table(self) -> ProducerTable:
        return self._accepted

    async def durable(self) -> None:
        """Wait until the batches so far are acknowledged, and this writer is known to be the only one."""
        settled = asyncio.Event()
        self._after_latest(lambda _: settled.set())
        await settled.wait()
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        await self.writer.confirm_ownership()

    def append(self, batch: ProducedBatch, done: Outcome, serial: int = 0) -> None:
        """Deduplicate a producer's batch and pass it to the stream writer, which must be open. Batches complete in
        order. The caller must first call `refusal` to check the batch against the stream's codec and schema.
        `serial` names the transaction to which it was just admitted."""
        floor, marker = self.writer.last_txid, None
        if floor == END_TXID:
            done(kafka_error(EndOfStreamError(f"stream {self._log.name} is sealed"), Code.POLICY_VIOLATION))
            return
        if batch.producer_id >= 0:
            identity = batch.producer_id, batch.producer_epoch, batch.sequence, batch.record_count
            try:
                stored, offset = self._accepted.stored_records(*identity, batch.is_oldest)
            except KafkaError as error:
                if error.error_code is Code.DUPLICATE_SEQUENCE_NUMBER:
                    self._when_durable(done, error)
                else:
                    done(error)
                return
            if stored == batch.record_count:
                batch.reported_time = self._accepted.append_time(batch.producer_id, batch.sequence)
                self._when_durable(done, offset)
                return
            if stored:  # its two parts get different times
                batch.reported_time = -1
            marker = BatchMarker(*identity, stored, serial)
        append = _Append(self, batch, marker, self._next_offset, floor if floor > 0 else 0, done)
        self.writer.append(append)
        self._latest = append
        self._next_offset += append.count
        if serial:
            assert self.writer.transactional
            self._stable.appended(TransactionKey(batch.producer_id, serial), append.offset, self._next_offset)
        if marker is not None:
            now_ms = self._clock.cached().latest
            append.result = self._accepted.add(marker, append.count, append.offset, now_ms, batch.reported_time)

    def refusal(self, batch: ProducedBatch) -> KafkaError | None:
        """Return the error to send if a produced batch does not fit the stream writer's codec or schema, else None."""
        stream, schema = self._log.name, self.writer.schema
        if not (self.writer.keyed or batch.summary.values_only):
            return KafkaError(Code.INVALID_RECORD, cannot_store_keys(stream))
        if schema is not None and not all(map(schema.recognises, value_prefixes(batch.records, batch.start))):
            return KafkaError(Code.INVALID_RECORD, f"stream {stream} has typed rows: encode the values with its schema")
        return None

    def _when_durable(self, done: Outcome, outcome: int | KafkaError) -> None:
        """Respond to a duplicate batch once the original, which may still be in flight and fail, is durable."""
        self._after_latest(lambda error: done(outcome if error is None else _kafka_failure(error)))

    def _after_latest(self, follower: Callable[[Exception | None], object]) -> None:
        if self._latest is None:
            follower(self._failure)
        else:
            self._latest.followers += (follower,)

    def settle(self, append: _Append, outcome: DLSN | Exception) -> None:
        """Publish a batch that is durable, and respond to it and to the duplicates that wait for it."""
        if append is self._latest:
            self._latest = None
        if isinstance(outcome, Exception):
            self._failure = outcome
            append.done(_kafka_failure(outcome))
        else:
            batch, start, end = append.batch, append.offset, append.offset + append.count
            if append.count == batch.record_count and self.writer.keyed:  # or the stored records differ from the batch
                self._cache.put(self._cache_key, start, end, with_offset(batch.data, start, append.epoch))
            self.written = outcome.segment, append.segment_bytes
            self._stable.acknowledged(start, end)
            self._log.advance(end, outcome)
            append.done(append.result)
        for follower in append.followers:
            follower(self._failure)

    def encode(self, append: _Append, open_segment: OpenSegment, position: int, entry: int) -> list[Entry]:
        """Encode a batch as ledger entries, after a producer state snapshot if one is due or the segment is new."""
        batch, marker, entries = append.batch, append.marker, []
        segment = open_segment.metadata
        append.segment_bytes = open_segment.size
        assert segment.start_sequence_id in (-1, append.offset - position)
        if position == 0:
            self._segment_epoch = self._epoch.issued(segment.ledger_id)
            self.extents.start_segment(stamp_in_ledger(segment.ledger_id, append.offset))
        append.epoch = self._segment_epoch
        due = entry >= self._snapshot_entry or self._bytes_to_snapshot <= 0
        if entry == 0 or due or self._buggify("broker: early producer snapshot"):
            states = [self._snapshot(entry)]
            if position and self.writer.transactional:
                is_full = self._buggify("broker: full extent list", 0.5)
                states.append(self.extents.encode(entry + 1, is_full=is_full))
            entries += [self.writer.entry(encode_record(s, append.first_txid, position, CONTROL), 0, 0) for s in states]
        self._bytes_to_snapshot -= len(batch.records)
        if marker is not None:
            if marker.serial:
                key = TransactionKey(batch.producer_id, marker.serial)
                self.extents.add(key, entry + len(entries), position, position + append.count)
            self._logged.add(marker, append.count, append.offset, self._clock.cached().latest)
        if segment.holds_batches and self._is_kept_whole(append):
            head = encode_record(marker.encode() if marker else b"", append.first_txid, position, CONTROL)
            payload = encode_batch_entry(head, batch.data, len(batch.records) - batch.start, batch.codec)
            entries.append((payload, append.count, 1 if marker else 0))
        elif append.prepared is not None:
            assert append.prepared.position == position
            entries += append.prepared.entries
            append.prepared = None
        else:
            entries += self._convert(append, position)
        for payload, _, _ in entries:
            append.segment_bytes += len(payload)
        return entries

    def _is_kept_whole(self, append: _Append) -> bool:
        batch = append.batch
        size = len(batch.records) - batch.start
        fits = size <= kafka_batch.MAX_BYTES and batch.record_count == append.count <= kafka_batch.MAX_RECORDS
        return fits and (size >= WHOLE_FROM or self._buggify("broker: a small batch kept whole", 0.7))

    async def prepare(self, append: _Append, position: int) -> None:
        """Convert a large batch ahead of `encode`, in its producer's turns. The stream writer's task calls this."""
        convert = partial(self._convert_in_steps, append, position)
        if append.account is None:
            await convert()
        else:
            await self.scheduler.run(append.account, convert)

    async def _convert_in_steps(self, append: _Append, position: int) -> None:
        entries = []
        for entry in self._convert(append, position):
            entries.append(entry)
            if append.account is None:  # it takes no turns
                await asyncio.sleep(0)
            else:
                await take_turn()
        append.prepared = _Converted(position, entries)

    def _convert(self, append: _Append, position: int) -> Iterator[Entry]:
        """Encode a batch's records as those of a stream, after its marker."""
        batch, prefix = append.batch, b""
        tiny = self._buggify("broker: an entry for each record", 0.2)
        if append.marker is not None:
            prefix = encode_record(append.marker.encode(), append.first_txid, position, CONTROL)
            if tiny or len(batch.records) >= INLINE_MARKER_BELOW:
                yield self.writer.entry(prefix, 0, 0)
                prefix = b""
        builder = EntryBuilder(self.writer.keyed, position, append.first_txid, prefix, 1 if tiny else ENTRY_BYTES)
        skip = batch.record_count - append.count
        for body, count in builder.entries(batch.records, batch.start, skip, batch.base_time, batch.append_time >= 0):
            yield self.writer.entry(body, count, batch.codec)

    def _snapshot(self, entry: int) -> bytes:
        now = self._clock.cached()
        for table in (self._logged, self._accepted):
            table.limit_times(now.latest)
            table.expire(now.earliest - self._expiration_ms)
        snapshot = self._logged.encode()
        self._bytes_to_snapshot = max(SNAPSHOT_BYTES, 8 * len(snapshot))
        self._snapshot_entry = entry + max(SNAPSHOT_ENTRIES, len(snapshot) // 64)
        return snapshot


def _kafka_failure(error: Exception) -> KafkaError:
    """Return a failed append's Kafka error. REQUEST_TIMED_OUT means that the batch may have been stored."""
    return kafka_error(error, Code.REQUEST_TIMED_OUT)


async def load_producers(
    partition_log: PartitionLog, now_ms: int, forgotten: Callable[[bool], Awaitable[int]]
) -> ProducerTable:
    """Rebuild the state of a partition's idempotent producers.

    All segments must be completed. If no state is found, `forgotten(may_have_been_deleted)` is called to get the
    highest producer id whose state may be lost.
    """
    snapshot, may_be_deleted = await partition_log.producer_state(now_ms)
    return ProducerTable(await forgotten(may_be_deleted)) if snapshot is None else ProducerTable.decode(snapshot)
