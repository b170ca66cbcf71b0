"""Turns a segment's stored entries into Kafka batches, for fetches that miss the tail cache. No I/O.

An entry that holds a producer's original batch is served without conversion, if the consumer is to get all its records.
Other records go into new batches. A `RecordsBuilder` builds one batch at a time, and converts its records from the
stream's encoding to Kafka's.

A *position* here is not a DLSN, but a record's number within its segment, counted from 1.
"""

from __future__ import annotations

from typing import NamedTuple

from librt.strings import BytesWriter

from ... import CorruptEntryError
from ...client.entry import EntrySpan
from ...streams.formats.blocks import decode_block
from ...streams.formats.decoding import decode_stored
from ...streams.formats.entry import holds_batch, open_entry, open_unconverted, producer_codec
from ...streams.formats.kafka_batch import locate
from ...streams.formats.kafka_header import HEADER_SIZE, ZSTD, with_offset
from ...streams.formats.records import encode_record, encode_records
from ...streams.formats.stored import StoredRecords
from ...streams.formats.transcode import RecordsBuilder, has_record_sets
from ...topics.partition_reader import SegmentRead
from ..encoding.batches import build_batch, is_portable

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
    """Collects the records of one read as Kafka batches, compressed with their producer's codec.

    The constructor takes the read's segment and offsets, but none of its entries. Pass the same read to `add`, which
    converts those, and then get the batches from `finish`.

    `is_first` says that the caller has no batch of this partition yet, and so needs at least a part of an entry.
    """

    def __init__(self, read: SegmentRead, options: ReadOptions, *, is_first: bool) -> None:
        self.full = False
        """Whether collecting has ended, at an entry of which some or all records were left out."""
        self.records_end = 0
        """The offset after the last record of the finished batches."""
        self.visibility = read.visibility
        """Tells which offsets have aborted records."""
        self._options = options
        self._is_first = is_first
        self._segment = read.segment
        self._epoch = read.epoch
        self._keyed = read.keyed
        """Whether the stream's records have keys, as Kafka's do."""
        self._stop = read.stop
        """No entry that starts at or after this offset may be collected."""
        self._hidden_positions = tuple(self._position_of(bound) for bound in read.visibility.bounds)
        """The ranges of aborted records, which the builder leaves out, as start, end, start, end and so on."""

        self._finished: list[bytes] = []
        self._finished_bytes = 0
        """The size of the finished batches: before compression for a built one, and as stored for any other."""
        # These two serve only `stored_share`, the compression ratio.
        self._stored_bytes = 0
        """The size of the entries so far, as the ledger has them."""
        self._decompressed_bytes = 0
        """Their size after decompression. A batch that is served whole stays compressed, and adds its stored size."""

        self._base_offset = read.offset
        """The first offset of the batch that is being built."""
        self._codec = 0
        """The compression for that batch, or 0 for none."""
        self._buffer = BytesWriter()
        self._builder_is_stale = False
        """Whether `_add_whole` has moved `_base_offset` since the builder was made. A stale builder is empty."""
        self._builder = self._new_builder()

    def _position_of(self, offset: int) -> int:
        """Convert an offset to a position in the segment, which counts from 1."""
        return offset - self._segment.sequence_id + 1

    def _new_builder(self) -> RecordsBuilder:
        """Return an empty builder for the batch that starts at `_base_offset`. It reuses the buffer of the last one."""
        self._builder_is_stale = False
        first_position = self._position_of(self._base_offset)
        # A record without a timestamp is dated by its txid. If it lacks that too, the segment's first txid is used.
        min_txid = self._segment.first_txid
        may_have_gaps = self._segment.survivors is not None  # only compaction leaves positions without a record
        return RecordsBuilder(
            self._keyed, first_position, min_txid, may_have_gaps, self._buffer, self._hidden_positions
        )

    @property
    def offset(self) -> int:
        """The offset of the next record to collect."""
        return self._base_offset + self._builder.span

    @property
    def size(self) -> int:
        """The bytes collected so far, before compression."""
        return self._finished_bytes + self._builder.size

    @property
    def stored_share(self) -> float:
        """The compression ratio of the entries collected so far: stored size over decompressed size, at most 1."""
        if not self._decompressed_bytes:
            return 1.0
        return min(self._stored_bytes / self._decompressed_bytes, 1.0)

    def add(self, read: SegmentRead) -> int:
        """Collect the records of a read, up to the size limit. Return the number of entries that were added completely.

        A read has either `entries` from a ledger, or `offloaded` ones from a file. Raises `CorruptEntryError`.
        """
        for count, entry in enumerate(read.entries):
            try:
                self._add_entry(entry)
            except ValueError as error:
                where = f"segment {self._segment.number}, entry {entry.entry_id}"
                raise CorruptEntryError(f"{where}: {error}; run `bookkeeper stream verify`", offset=0) from None
            if self.full:
                return count
        for count, records in enumerate(read.offloaded):
            self._add_decoded(records)
            if self.full:
                return count
        if read.skip_to is not None:  # records are missing after these entries, and the log continues there
            self._skip_to(read.skip_to)
        return read.entry_count

    def _add_entry(self, entry: EntrySpan) -> None:
        """Collect the records of one ledger entry, in the cheapest way that its format allows.

        1. A producer's batch is served as it is, if possible.
        2. Otherwise the entry is unwrapped, and its records go to the builder, still encoded.
        3. An entry is decoded first only if it may mix append times, or if its records nest others.
        """
        segment = self._segment
        data = memoryview(entry.frame)[entry.start : entry.end]
        is_producer_batch = segment.holds_batches and holds_batch(data)
        if is_producer_batch:
            was_added = self._add_whole(data)
            if was_added or self.full:
                return

        records: bytes | memoryview = data
        codec = 0
        if segment.enveloped:  # its entries start with a header, and may be compressed
            records = open_entry(data)  # without the header, decompressed, and in the stream's encoding
            codec = producer_codec(data)
        self._stored_bytes += len(data)
        self._decompressed_bytes += len(records)

        # The builder takes a range of a `bytes` object, and no view. If `records` is a view, it is the last part of the
        # entry, so the same bytes end at `entry.end` in the entry's frame.
        if isinstance(records, bytes):
            buffer = records
            end = len(records)
        else:
            buffer = entry.frame
            end = entry.end
        start = end - len(records)

        is_compacted = segment.survivors is not None
        if is_compacted and self._options.append_time:  # it may mix append times, and a batch has only one
            self._add_original_entries(entry, codec)
        elif has_record_sets(buffer, start, end):  # records that nest others, which the builder cannot unpack
            self._add_decoded(decode_stored(segment, entry.copy()).users())  # all but the control records
        else:
            self._add_encoded(buffer, start, end, codec)

    def _add_original_entries(self, entry: EntrySpan, codec: int) -> None:
        """Split an entry that compaction wrote into the entries that it came from, since each has its append time."""
        block = decode_block(decode_stored(self._segment, entry.copy()))
        for _, records in block.by_entry():
            if self.full:
                return
            encoded = b"".join(map(encode_record, records.payloads, records.txids, records.positions))
            self._add_encoded(encoded, 0, len(encoded), codec)

    def _add_whole(self, entry: memoryview) -> bool:
        """Add a producer's batch without rebuilding it, if the consumer can use it. Return whether it was added.

        After False, the caller checks `full`. If that is set, the batch is left to a later read. Otherwise the caller
        rebuilds the batch from its records.
        """
        # After its header, the entry has a control record and then the batch.
        body = open_unconverted(entry)
        batch_start, earlier_records_in_segment, record_count = locate(body)
        batch = memoryview(body)[batch_start:]
        first_offset = self._segment.sequence_id + earlier_records_in_segment
        end_offset = first_offset + record_count

        codec = producer_codec(entry)
        knows_codec = self._options.zstd or codec != ZSTD
        # A stream without keys serves its records in another form, and some clients cannot decompress every LZ4 frame.
        is_readable = self._keyed and knows_codec and is_portable(codec, batch)
        if not is_readable:
            return False
        # The consumer must not get records before its offset, nor aborted ones.
        is_wanted_whole = first_offset == self.offset and not self.visibility.hidden(first_offset, end_offset)
        if not is_wanted_whole:
            return False

        # The batch must be within this read's limits on offsets and size.
        if first_offset >= self._stop:
            self.full = True
            return False
        collected = self.size
        if collected + len(batch) > self._options.max_bytes:
            needs_some_records = self._is_first and not collected  # then rebuilding cuts the batch to the limit
            if not needs_some_records:
                self.full = True
            return False

        if self._builder.span:  # a batch is being built, and comes before this one
            self.finish()
        self._finished.append(with_offset(batch, first_offset, self._epoch))  # sets both in the batch's header
        self._finished_bytes += len(batch)
        self._stored_bytes += len(batch)
        self._decompressed_bytes += len(batch)
        self._base_offset = end_offset
        self.records_end = end_offset
        self._builder_is_stale = True  # `_base_offset` has moved, so `_add_encoded` must make a new builder
        return True

    def _add_decoded(self, records: StoredRecords) -> None:
        if records:
            encoded = encode_records(records.payloads, records.txids, records.positions[0])
            self._add_encoded(encoded, 0, len(encoded))

    def _add_encoded(self, buffer: bytes, start: int, end: int, codec: int = 0) -> None:
        """Add an entry's records, `buffer[start:end]`, to the current batch. Set `full` if any are left out.

        An entry that does not fit is left out whole. Only if nothing is collected yet is it cut to the size limit.
        `codec` is the compression that their producer used, or 0 for none.
        """
        if self._builder_is_stale:
            self._builder = self._new_builder()
        builder = self._builder
        options = self._options
        if self.offset >= self._stop:
            self.full = True
            return
        batch_limit = options.max_bytes - self._finished_bytes - HEADER_SIZE  # for all records of the current batch
        fits = builder.size + end - start <= batch_limit
        if not fits and self.size > 0:
            self.full = True
            return

        # The builder skips aborted records, and those before the batch's first offset. It stops at the first record
        # that would exceed the limit, but always takes at least one.
        added_all = builder.add(buffer, start, end, batch_limit)
        self.full = not added_all
        consumer_knows_codec = options.zstd or codec != ZSTD
        if codec and consumer_knows_codec:
            self._codec = codec  # `finish` compresses the batch with it
        if options.append_time or builder.size >= BATCH_BYTES:  # a batch has only one append time
            self.finish()

    def _skip_to(self, offset: int) -> None:
        """Move past offsets whose records are removed or hidden."""
        self.finish()
        self._base_offset = offset
        self._builder = self._new_builder()

    def finish(self) -> list[bytes]:
        """End the current batch, so that further records start a new one. Return all batches so far.

        The builder has `count` records, and has passed `span` offsets, including those of missing or hidden records.
        Its `record_span` counts the offsets only up to its last record.
        """
        builder = self._builder
        if builder.count:
            batch = build_batch(
                builder, self._base_offset, self._epoch, append_time=self._options.append_time, codec=self._codec
            )
            self._finished.append(batch)
            self._finished_bytes += HEADER_SIZE + builder.size
            self.records_end = self._base_offset + builder.record_span
        if builder.span:  # the next batch starts after these offsets, even if none of them had a record
            self._base_offset = self.offset
            self._codec = 0
            self._builder = self._new_builder()
        return self._finished
