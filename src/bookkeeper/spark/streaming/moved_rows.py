"""Reads segments that have left their original ledgers, on an executor (spec streams §10.7, §10.8, §18).

Ranges are given as record positions, which compaction preserves. A task reads the ledger chosen at planning time,
because a later compaction drops records whose keys were updated after the end of the read. If that ledger is deleted,
the task continues where the segment cursor finds the records: in another ledger, or in an offloaded file.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

import pyarrow as pa

from ... import CorruptEntryError, Namespace
from ...errors import BKError, NoSuchLedgerOnMetadataError, StreamNotFoundError
from ...streams.catalog.offloads import Offloaded
from ...streams.formats.segment import SegmentMetadata
from ...streams.reading.cursor import SegmentCursor
from ...streams.stream import Stream
from ..archive.ranges import ArchivedRange
from ..planning import EntryRange
from ..reading import RangeReader, ReadStats
from ..session import namespace_session
from .changes import report_loss
from .partitions import SegmentSlice
from .records import RecordBatches
from .stream_options import StreamOptions


class MovedReader:
    """Reads the records of rewritten segments, and of those whose ledger is deleted, for one Spark task."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options
        self._streams: dict[str, Stream] = {}

    def batches(self, part: SegmentSlice) -> Iterator[pa.RecordBatch]:
        """Yield a slice of a segment as Arrow batches. Report data loss if it was truncated or deleted."""
        options, reads, tally = self._options, self._options.reads, ReadStats()
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as connected:
            while True:  # repeats once for each compaction that overtakes the read
                if (kept := part.segment.survivors) is not None:
                    self._check_retained(part, (kept.first_entry, kept.first_slot))
                    ranges = connected.run(self._ranges(connected.client, part))
                    maker = RecordBatches(options, {kept.ledger_id: part})
                    reader = RangeReader(connected.client.client, ranges, reads, tally, stop_at_deleted=True)
                    yield from maker.batches(connected.stream(reader.pieces()))
                    if not reader.unread:
                        break
                    part = replace(part, first=max(part.first, maker.reached))
                place = connected.run(self._relocate(connected.client, part))
                if not isinstance(place, SegmentMetadata):
                    yield from () if place is None else self._archived(part, place)
                    break
                part = _within(place, part)
        tally.report()

    def _check_retained(self, part: SegmentSlice, first: tuple[int, int]) -> None:
        if part.first < first:
            report_loss(self._options, part.stream, f"segment {part.segment.number} was truncated before it was read")

    async def _cursor(self, namespace: Namespace, part: SegmentSlice) -> SegmentCursor:
        if (stream := self._streams.get(part.stream)) is None or stream.context is not namespace.context:
            stream = self._streams[part.stream] = await Stream.load(namespace.context, part.stream)
        return stream.history.cursor(part.segment)

    async def _relocate(self, namespace: Namespace, part: SegmentSlice) -> SegmentMetadata | Offloaded | None:
        """Return where the records of a deleted ledger are now, or report them as lost."""
        why = f"ledger {part.segment.stored_ledger_id} of segment {part.segment.number} was deleted before it was read"
        with suppress(StreamNotFoundError):
            cursor = await self._cursor(namespace, part)
            if await cursor.relocate(NoSuchLedgerOnMetadataError(why), to_file=self._options.read_from != "ledger"):
                return cursor.place if isinstance(cursor.place, SegmentMetadata) else cursor.place.copy
        report_loss(self._options, part.stream, why)
        return None

    def _archived(self, part: SegmentSlice, copy: Offloaded) -> Iterator[pa.RecordBatch]:
        from .archived_rows import ArchiveReader  # Parquet is slow to import, and raw ledgers do not need it

        assert part.stop is not None
        self._check_retained(part, copy.segment.first[1:])
        (first, slot), (end, stop) = max(part.first, copy.segment.first[1:]), part.stop
        piece = ArchivedRange.of(
            part.stream, part.visibility, copy, first, end if stop else end - 1, slot, stop or None
        )
        return ArchiveReader(self._options).batches([piece])

    async def _ranges(self, namespace: Namespace, part: SegmentSlice) -> list[EntryRange]:
        """Return the entry ranges to read from a compacted ledger to get the records of a slice of its segment."""
        segment, kept = part.segment, part.segment.survivors
        assert segment.stored_bytes is not None
        assert kept is not None
        assert part.stop is not None
        first, last = 0, kept.blocks - 1
        with suppress(BKError, CorruptEntryError, StreamNotFoundError):  # the read decides whether data is lost
            cursor = await self._cursor(namespace, part)
            first = await cursor.block_at(*part.first)
            last = min(last, await cursor.block_at(*part.stop))
        if first > last:
            return []
        return [EntryRange(kept.ledger_id, first, last, segment.stored_bytes * (last - first + 1) // kept.blocks)]


def _within(segment: SegmentMetadata, part: SegmentSlice) -> SegmentSlice:
    """Express a slice in the entries of the segment that holds it now, which may have absorbed the planned one."""
    assert part.stop is not None
    before = 0 if segment.merged is None else segment.members.entries[part.segment.number - segment.number]
    first, stop = ((before + entry, slot) for entry, slot in (part.first, part.stop))
    return replace(part, segment=segment, first=first, stop=stop)
