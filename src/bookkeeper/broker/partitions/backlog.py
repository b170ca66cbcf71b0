"""Turns a segment's stored entries into Kafka batches, for fetches that miss the tail cache. No I/O.

A producer's batch that was stored as it came is served so, if the consumer is to get all of it. Other records are
built into new batches.
"""

from __future__ import annotations

from typing import NamedTuple

from librt.strings import BytesWriter

from ... import CorruptEntryError
from ...client.entry import EntrySpan
from ...streams.formats.blocks import decode_block
from ...streams.formats.decoding import decode_stored
from ...streams.formats.entry import holds_batch, open_entry, open_unconverted, producer_codec
from ...streams.formats.kafka_batch import ZSTD, locate
from ...streams.formats.records import encode_record, encode_records
from ...streams.formats.stored import StoredRecords
from ...streams.formats.transcode import RecordsBuilder, has_record_sets
from ...topics.partition_reader import SegmentRead
from ..encoding.batches import HEADER_SIZE, build_batch, is_portable, with_offset

BATCH_BYTES = 128 << 10
"""A batch ends with the entry that takes it to this size, so that it is finished while it is in the CPU's cache."""


class ReadOptions(NamedTuple):
    """The size limit, timestamp type and allowed compression of the record batches built for a Fetch response."""

    max_bytes: int
    """The limit on their size before compression, which also bounds the work of one read."""
    append_time: bool
    """Whether the topic has `message.timestamp.type=LogAppendTime`."""
    zstd: bool
    """Whether the version of the request allows that codec."""
    stable: int | None = None
    """The last stable offset, if only committed records are wanted."""
    markers: bool = False
    """Whether the client is known to skip control batches."""


class BatchCollector:
    """Collects the records of one segment as Kafka batches, compressed with their producer's codec."""

    def __init__(self, read: SegmentRead, options: ReadOptions) -> None:
        self.options = options
        self.epoch = read.epoch
        self.full = False
        """Whether records of the last entry were left out."""
        self.after_records = 0
        """The offset after the last record of the finished batches."""
        self._segment = read.segment
        self._keyed = read.keyed
        self._stop = read.stop
        self.visibility = read.visibility
        self._bounds = tuple(bound - read.segment.sequence_id + 1 for bound in read.visibility.bounds)
        self._codec = 0
        self._done: list[bytes] = []
        self._done_bytes = self._stored_bytes = self._body_bytes = 0
        self._base = read.offset
        self._buffer = BytesWriter()
        self._is_stale = False
        """Whether the builder, which is then empty, was made for an earlier offset."""
        self._records = self._new_builder()

    def _new_builder(self) -> RecordsBuilder:
        segment, self._is_stale = self._segment, False
        position = self._base - segment.sequence_id + 1
        sparse = segment.survivors is not None
        return RecordsBuilder(self._keyed, position, segment.first_txid, sparse, self._buffer, self._bounds)

    @property
    def offset(self) -> int:
        """The offset of the next record to collect."""
        return self._base + self._records.span

    @property
    def size(self) -> int:
        """The bytes collected so far, before compression."""
        return self._done_bytes + self._records.size

    @property
    def stored_share(self) -> float:
        """The compression ratio of the entries collected so far: stored size over decompressed size, at most 1."""
        return min(self._stored_bytes / self._body_bytes, 1.0) if self._body_bytes else 1.0

    def add_entries(self, entries: list[EntrySpan]) -> int:
        """Collect the records of ledger entries for a Fetch response, up to its size limit. Return the number of
        entries that were added completely. Raises `CorruptEntryError`."""
        for count, entry in enumerate(entries):
            try:
                self._add_entry(entry)
            except ValueError as error:
                where = f"segment {self._segment.number}, entry {entry.entry_id}"
                raise CorruptEntryError(f"{where}: {error}; run `bookkeeper stream verify`", 0) from None
            if self.full:
                return count
        return len(entries)

    def _add_entry(self, entry: EntrySpan) -> None:
        data = memoryview(entry.frame)[entry.start : entry.end]
        if self._segment.holds_batches and holds_batch(data) and self._add_whole(data):
            return
        opened, codec = (open_entry(data), producer_codec(data)) if self._segment.enveloped else (data, 0)
        body, end = (opened, len(opened)) if isinstance(opened, bytes) else (entry.frame, entry.end)
        start = end - len(opened)
        self._stored_bytes += len(data)
        self._body_bytes += len(opened)
        if self.options.append_time and self._segment.survivors is not None:
            for _, stored in decode_block(decode_stored(self._segment, entry.copy())).by_entry():  # each has its time
                if not self.full:
                    body = b"".join(map(encode_record, stored.payloads, stored.txids, stored.positions))
                    self._add(body, 0, len(body), codec)
        elif has_record_sets(body, start, end):
            self.add_records(decode_stored(self._segment, entry.copy()).users())
        else:
            self._add(body, start, end, codec)

    def _add_whole(self, entry: memoryview) -> bool:
        """Serve a producer's batch as it is stored, or note that it does not fit. Return False to rebuild it."""
        start, position, count = locate(stored := open_unconverted(entry))
        first, size, options = self._segment.sequence_id + position, len(stored) - start, self.options
        codec = producer_codec(entry)
        batch = memoryview(stored)[start:]
        is_readable = self._keyed and (options.zstd or codec != ZSTD) and is_portable(codec, batch)
        if not is_readable or first != self.offset or self.visibility.hidden(first, first + count):
            return False
        if first >= self._stop or self.size + size > options.max_bytes:
            self.full = bool(self.size) or first >= self._stop
            return self.full  # alone, it is cut to the limit
        if self._records.span:
            self.finish()
        self._done.append(with_offset(batch, first, self.epoch))
        self._done_bytes += size
        self._stored_bytes += size
        self._body_bytes += size
        self._base = self.after_records = first + count
        self._is_stale = True
        return True

    def add_records(self, stored: StoredRecords) -> None:
        if stored:
            body = encode_records(stored.payloads, stored.txids, stored.positions[0])
            self._add(body, 0, len(body))

    def _add(self, body: bytes, start: int, end: int, codec: int = 0) -> None:
        """Add an entry's records, `body[start:end]`, if they fit. Only the first entry may be added in part."""
        if self._is_stale:
            self._records = self._new_builder()
        records, options = self._records, self.options
        room = options.max_bytes - self._done_bytes - HEADER_SIZE
        if (records.size + end - start > room and self.size) or self.offset >= self._stop:
            self.full = True
            return
        self.full = not records.add(body, start, end, room)
        if codec and (codec != ZSTD or options.zstd):
            self._codec = codec
        if options.append_time or records.size >= BATCH_BYTES:  # a batch has only one append time
            self.finish()

    def skip_to(self, offset: int) -> None:
        """Move past offsets whose records are removed or hidden."""
        self.finish()
        self._base = offset
        self._records = self._new_builder()

    def finish(self) -> list[bytes]:
        """End the current batch, and return all batches."""
        if (records := self._records).count:
            append_time = self.options.append_time
            self._done.append(build_batch(records, self._base, self.epoch, append_time=append_time, codec=self._codec))
            self.after_records = self._base + records.record_span
            self._done_bytes += HEADER_SIZE + records.size
        if records.span:
            self._base, self._codec = self.offset, 0
            self._records = self._new_builder()
        return self._done
