"""Reads ranges of compacted and merged segments on an executor (spec streams §10.7, §10.8).

Ranges are given as record positions, which compaction preserves. A task reads the ledger chosen at planning time,
because a later compaction drops records whose keys were updated after the end of the read. If that ledger is deleted,
the task continues in the ledger that replaced it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

import pyarrow as pa

from ... import CorruptEntryError, Namespace
from ...errors import BKError, StreamNotFoundError
from ...streams.formats.segment import SegmentMetadata
from ...streams.names.windows import Focus
from ...streams.reading.compacted import CompactedSegment
from ...streams.stream import Stream
from ..planning import EntryRange
from ..reading import RangeReader, ReadStats
from ..session import namespace_session
from .changes import report_loss
from .partitions import SegmentSlice
from .records import RecordBatches
from .stream_options import StreamOptions


class CompactedReader:
    """Reads the records of compacted segments as Arrow batches, for one Spark task."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options
        self._streams: dict[str, Stream] = {}

    def is_compacted(self, part: SegmentSlice) -> bool:
        """Return whether compaction has rewritten a segment by now."""
        reads = self._options.reads
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as connected:
            return connected.run(self._current(connected.client, part)) is not None

    def batches(self, part: SegmentSlice) -> Iterator[pa.RecordBatch]:
        """Yield a slice of a compacted segment as Arrow batches. Report data loss if it was truncated or deleted."""
        options, reads, tally, deleted = self._options, self._options.reads, ReadStats(), None
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as connected:
            while True:  # repeats once for each compaction that overtakes the read
                segment = part.planned or connected.run(self._current(connected.client, part))
                if segment is None or (kept := segment.survivors) is None or kept == deleted:
                    report_loss(options, part.stream, f"segment {part.number} was deleted before it was read")
                    break
                part = _within(segment, part)
                if part.first < (kept.first_entry, kept.first_slot):
                    report_loss(options, part.stream, f"segment {part.number} was truncated before it was read")
                ranges = connected.run(self._ranges(connected.client, segment, part))
                maker = RecordBatches(options, {kept.ledger_id: part})
                reader = RangeReader(connected.client.client, ranges, reads, tally, stop_at_deleted=True)
                yield from maker.batches(connected.stream(reader.pieces()))
                if not reader.unread:
                    break
                part, deleted = replace(part, first=max(part.first, maker.reached), planned=None), kept
        tally.report()

    async def _stream(self, namespace: Namespace, name: str) -> Stream:
        if (stream := self._streams.get(name)) is None or stream.context is not namespace.context:
            stream = self._streams[name] = await Stream.load(namespace.context, name)
        return stream

    async def _current(self, namespace: Namespace, part: SegmentSlice) -> SegmentMetadata | None:
        with suppress(StreamNotFoundError):
            stream = await self._stream(namespace, part.stream)
            for each in await stream.segments.listed(Focus(part.number)):
                if each.survivors is not None and each.number <= part.number <= each.last_number:
                    return each if each.ledger_of(part.number) == part.original_ledger else None
        return None

    async def _ranges(self, namespace: Namespace, segment: SegmentMetadata, part: SegmentSlice) -> list[EntryRange]:
        """Return the entry ranges to read from a compacted ledger to get the records of a slice of its segment."""
        assert segment.stored_bytes is not None
        assert segment.survivors is not None
        assert part.stop is not None
        kept = segment.survivors
        first, last = 0, kept.blocks - 1
        with suppress(BKError, CorruptEntryError, StreamNotFoundError):  # the read decides whether data is lost
            search = CompactedSegment((await self._stream(namespace, part.stream)).segments, segment)
            first = await search.block_at(*part.first)
            last = min(last, await search.block_at(*part.stop))
        if first > last:
            return []
        return [EntryRange(kept.ledger_id, first, last, segment.stored_bytes * (last - first + 1) // kept.blocks)]


def _within(segment: SegmentMetadata, part: SegmentSlice) -> SegmentSlice:
    """Express a slice in the entries of the segment that holds it now, which may have absorbed the planned one."""
    assert part.stop is not None
    before = 0 if segment.merged is None else segment.members.entries[part.number - segment.number]
    return replace(
        part,
        number=segment.number,
        first_txid=segment.first_txid,
        sequence_id=segment.sequence_id,
        first=(before + part.first[0], part.first[1]),
        stop=(before + part.stop[0], part.stop[1]),
        tag=segment.tag,
        original_ledger=segment.ledger_id,
        planned=segment,
    )
