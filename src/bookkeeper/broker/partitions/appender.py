"""Appends producers' batches through one stream writer, each exactly once (spec broker §4).

The table of producers' sequence numbers exists twice. One copy includes every accepted batch and decides about
duplicates. The other is updated when the writer encodes a batch, so it matches the log at that point, and snapshots are
taken from it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from ... import EndOfStreamError
from ...runtime import Runtime
from ...runtime.shielding import shielded
from ...streams.formats.extents import WrittenExtents
from ...streams.formats.producers import BatchMarker
from ...streams.formats.records import CONTROL, END_TXID, encode_record
from ...streams.formats.transactions import TransactionKey, stamp_in_ledger
from ...topics.admission import cannot_store_keys
from ...topics.partition_writer import Acknowledgement, Entry, PartitionWriter
from ...topics.transactions.stable import StableOffset
from ..cluster.epochs import LeaderEpoch
from ..encoding.batches import ProducedBatch, codec_of, with_offset
from ..encoding.transcode import EntryBuilder, value_prefixes
from ..errors import Code, KafkaError, kafka_error
from ..memory import TailCache
from .log import Log
from .producers import ProducerTable

ENTRY_BYTES = 256 << 10

SNAPSHOT_BYTES = 1 << 20
SNAPSHOT_ENTRIES = 256
"""A snapshot is written after this much data, which bounds the replay. Large snapshots are written less often."""

INLINE_MARKER_BELOW = 64 << 10
"""A smaller batch shares an entry with its marker. A larger one does not, which keeps its entries fast to decode."""

Outcome = Callable[[int | KafkaError], None]
"""Receives the offset of a batch once it is durable, -1 for a stored batch whose offset is unknown, or the error."""


@dataclass(slots=True)
class _Append:
    """The part of a producer's batch that is waiting in the stream writer. Implements `packing.EncodedRecords`."""

    batch: ProducedBatch
    marker: BatchMarker
    offset: int
    count: int
    size: int
    first_txid: int
    last_txid: int
    appender: Appender
    epoch: int = 0
    segment_bytes: int = 0

    def encode(self, position: int, entry: int) -> Sequence[Entry]:
        return self.appender.encode(self, position, entry)


class Appender:
    """Deduplicates and appends the batches of one partition, for the lifetime of one stream writer.

    `partition_log.end` must be the end of the stream, and `table` the producer state at that offset.
    """

    def __init__(
        self,
        runtime: Runtime,
        writer: PartitionWriter,
        partition_log: Log,
        table: ProducerTable,
        cache: TailCache,
        epoch: LeaderEpoch,
        expiration_ms: int,
        stable: StableOffset,
    ) -> None:
        self.writer = writer
        self._runtime = runtime
        self._clock = writer.clock
        self._log = partition_log
        self._accepted, self._logged = table, table.copy()
        self._cache = cache
        self._stable = stable
        self.extents = WrittenExtents(stable.is_decided)
        self._epoch = epoch
        self._expiration_ms = expiration_ms
        self._next_offset = partition_log.end
        self._latest: Acknowledgement | None = None
        self._bytes_to_snapshot = self._snapshot_entry = 0
        self.written = (0, 0)
        """The number of the segment with the newest acknowledged batch, and its size in bytes up to that batch."""

    @property
    def producers(self) -> int:
        return len(self._accepted)

    @property
    def table(self) -> ProducerTable:
        return self._accepted

    async def durable(self) -> None:
        """Wait until the batches so far are acknowledged, and this writer is known to be the only one."""
        if self._latest is not None:
            await shielded(self._latest)
        await self.writer.confirm_ownership()

    def append(self, batch: ProducedBatch, done: Outcome, serial: int = 0) -> None:
        """Deduplicate a producer's batch and queue it in the stream writer, which must be open. Batches complete in
        order. The caller must first call `refusal` to check the batch against the stream's codec and schema.
        `serial` names the transaction to which it was just admitted."""
        try:
            if self.writer.last_txid == END_TXID:
                raise kafka_error(EndOfStreamError(f"stream {self._log.name} is sealed"), Code.POLICY_VIOLATION)
            stored, offset = 0, -1
            if batch.producer_id >= 0:
                identity = batch.producer_id, batch.producer_epoch, batch.sequence, batch.record_count
                stored, offset = self._accepted.stored_records(*identity, batch.is_oldest)
        except KafkaError as error:
            if error.error_code is Code.DUPLICATE_SEQUENCE_NUMBER:
                self._when_durable(done, error)
            else:
                done(error)
            return
        if stored == batch.record_count:
            self._when_durable(done, offset)
            return
        marker = BatchMarker(
            batch.producer_id, batch.producer_epoch, batch.sequence, batch.record_count, stored, serial
        )
        floor = max(self.writer.last_txid, 0)
        txids = max(floor, batch.summary.first_time), max(floor, batch.summary.max_time)
        append = _Append(batch, marker, self._next_offset, batch.record_count - stored, batch.size, *txids, self)
        self._latest = self.writer.append(append)
        self._next_offset += append.count
        offset = append.offset
        if serial:
            assert self.writer.transactional
            self._stable.appended(TransactionKey(batch.producer_id, serial), offset, self._next_offset)
        if batch.producer_id >= 0:
            offset = self._accepted.add(marker, append.count, append.offset, self._clock.cached().latest)
        self._latest.add_done_callback(partial(self._acknowledged, append, offset, done))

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
        if self._latest is None:
            done(outcome)
        else:
            self._latest.add_done_callback(lambda latest: done(_failure(latest) or outcome))

    def _acknowledged(self, append: _Append, offset: int, done: Outcome, future: Acknowledgement) -> None:
        if (failure := _failure(future)) is not None:
            done(failure)
            return
        positions, end = future.result(), append.offset + append.count
        assert positions.sequence_ids == range(append.offset, end)
        if not append.marker.skipped and self.writer.keyed:  # otherwise the stored records differ from the batch
            self._cache.put(self._log.key, append.offset, end, with_offset(append.batch, append.offset, append.epoch))
        self.written = positions.first.segment, append.segment_bytes
        self._stable.acknowledged(append.offset, end)
        self._log.advance(end, positions.runs[-1].first)
        done(offset)

    def encode(self, append: _Append, position: int, entry: int) -> list[Entry]:
        """Encode a batch as ledger entries, after a producer state snapshot if one is due or the segment is new."""
        batch, entries, prefix = append.batch, [], b""
        ledger_id, segment_bytes = self.writer.open_segment
        append.epoch = self._epoch.issued(ledger_id)
        tiny = self._runtime.buggify("broker: an entry for each record", 0.2)
        if position == 0:
            self.extents.start_segment(stamp_in_ledger(ledger_id, append.offset))
        due = entry >= self._snapshot_entry or self._bytes_to_snapshot <= 0
        if entry == 0 or due or self._runtime.buggify("broker: early producer snapshot"):
            entries.append((encode_record(self._snapshot(entry), append.first_txid, position, CONTROL), 0))
            if position and self.writer.transactional:
                extents = self.extents.encode(entry + 1, is_full=self._runtime.buggify("broker: full extent list", 0.5))
                entries.append((encode_record(extents, append.first_txid, position, CONTROL), 0))
        self._bytes_to_snapshot -= len(batch.records)
        if append.marker.serial:
            key = TransactionKey(batch.producer_id, append.marker.serial)
            self.extents.add(key, entry + len(entries), position, position + append.count)
        if batch.producer_id >= 0:
            self._logged.add(append.marker, append.count, append.offset, self._clock.cached().latest)
            prefix = encode_record(append.marker.encode(), append.first_txid, position, CONTROL)
            if tiny or len(batch.records) >= INLINE_MARKER_BELOW:
                entries.append((prefix, 0))
                prefix = b""
        builder = EntryBuilder(self.writer.keyed, position, append.first_txid, prefix, 1 if tiny else ENTRY_BYTES)
        skip, same_time = append.marker.skipped, batch.append_time >= 0
        entries += builder.convert(batch.records, batch.start, skip, batch.base_time, same_time)
        encoded = [self.writer.entry(body, count, codec_of(batch.data) if count else 0) for body, count in entries]
        append.segment_bytes = segment_bytes + sum([len(each.payload) for each in encoded])
        return encoded

    def _snapshot(self, entry: int) -> bytes:
        now = self._clock.cached()
        for table in (self._logged, self._accepted):
            table.limit_times(now.latest)
            table.expire(now.earliest - self._expiration_ms)
        snapshot = self._logged.encode()
        self._bytes_to_snapshot = max(SNAPSHOT_BYTES, 8 * len(snapshot))
        self._snapshot_entry = entry + max(SNAPSHOT_ENTRIES, len(snapshot) // 64)
        return snapshot


def _failure(future: Acknowledgement) -> KafkaError | None:
    """Return an append's Kafka error, or None on success. REQUEST_TIMED_OUT means the batch may have been stored."""
    error = future.exception()
    return None if error is None else kafka_error(error, Code.REQUEST_TIMED_OUT)


async def load_producers(partition_log: Log, now_ms: int, forgotten: Callable[[bool], Awaitable[int]]) -> ProducerTable:
    """Rebuild the state of a partition's idempotent producers.

    All segments must be completed. If no state is found, `forgotten(may_have_been_deleted)` is called to get the
    highest producer id whose state may be lost.
    """
    snapshot, may_be_deleted = await partition_log.producer_state(now_ms)
    return ProducerTable(await forgotten(may_be_deleted)) if snapshot is None else ProducerTable.decode(snapshot)
