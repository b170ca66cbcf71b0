"""Reads one input partition on an executor."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

import pyarrow as pa
from pyspark import TaskContext

from ...errors import StreamNotFoundError
from ...streams.retention.offloaded import Offloaded
from .. import zones
from ..archive.ranges import ArchivedRange
from ..errors import plain_errors
from ..options import ReadOptions
from ..planning import EntryRange
from ..reading import RangeReader, ReadStats
from ..rows import EntryBatches
from ..session import namespace_session, session
from .changes import report_loss
from .compacted_rows import CompactedReader
from .conditions import within_times
from .partitions import Partition, SegmentSlice
from .records import RecordBatches
from .stream_options import StreamOptions
from .typed_rows import typed_batches


def read_ledgers(options: ReadOptions, partition: Partition) -> Iterator[pa.RecordBatch]:
    """Yield a row for each entry of a partition of raw ledgers."""
    tally = ReadStats()
    with plain_errors(), session(options.uri, options.configuration(), options.metadata_timeout) as connected:
        reader = RangeReader(connected.client, partition.ranges, options, tally)
        yield from EntryBatches(options).batches(connected.stream(reader.pieces()))
        tally.report()


def read_streams(options: StreamOptions, partition: Partition) -> Iterator[pa.RecordBatch]:
    """Yield a row for each record of an input partition that is within the read's time range and matches `where`."""
    with plain_errors():
        batches, typed = _filtered(options, partition), options.typed
        if typed is not None:
            task, timed = TaskContext.get(), any(each.kind.name == "timestamp" for each in typed.conditions)
            zone = zones.zone_named(name) if task and timed and (name := task.getLocalProperty(zones.SETTING)) else None
            batches = typed_batches(batches, typed, partition.schemas, strict=options.strict_rows, zone=zone)
        yield from batches


def _filtered(options: StreamOptions, partition: Partition) -> Iterator[pa.RecordBatch]:
    compared = (*options.where.columns, *(("stream", "timestamp") if partition.times else ()))
    if not compared:
        return _records(options, partition)
    wide = options.with_columns(tuple(dict.fromkeys((*options.columns, *compared))))
    return options.where.filtered(within_times(_records(wide, partition), partition.times), list(options.columns))


def _records(options: StreamOptions, partition: Partition) -> Iterator[pa.RecordBatch]:
    from .archived_rows import ArchiveReader  # Parquet is slow to import, and raw ledgers do not need it

    if partition.archived:
        yield from ArchiveReader(options).batches(partition.archived)
        return
    compacted = CompactedReader(options)
    if partition.compacted:
        for part in partition.compacted:
            yield from compacted.batches(part)
        return
    reads, ranges, tally = options.reads, list(partition.ranges), ReadStats()
    maker, fallback = RecordBatches(options, partition.slices), _Fallback(options)
    with session(partition.cluster, reads.configuration(), reads.metadata_timeout) as connected:
        while ranges:
            reader = RangeReader(connected.client, ranges, reads, tally, stop_at_deleted=True)
            yield from maker.batches(connected.stream(reader.pieces()))
            if ranges := reader.unread:
                deleted = ranges.pop(0)
                part, end = partition.slices[deleted.ledger_id], (deleted.last + 1, 0)
                first, stop = max(part.first, (deleted.first, 0)), min(part.stop or end, end)
                rest = replace(part, first=first, stop=stop, original_ledger=deleted.ledger_id)
                if compacted.is_compacted(rest):
                    yield from compacted.batches(rest)
                else:
                    yield from ArchiveReader(options).batches(fallback.ranges(deleted, part))
        tally.report()


class _Fallback:
    """Finds the offloaded files of segments whose ledgers were deleted after the read was planned."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options
        self._indexes: dict[str, Mapping[int, Offloaded]] = {}

    def ranges(self, deleted: EntryRange, part: SegmentSlice) -> list[ArchivedRange]:
        """Return the part of a deleted ledger's entry range that was offloaded, and report the rest as lost."""
        copy = self._copy(part.stream, part.number)
        if copy is None or copy.segment.ledger_id != deleted.ledger_id:
            why = f"ledger {deleted.ledger_id} of segment {part.number} was deleted before it was read"
            report_loss(self._options, part.stream, why)
            return []
        first = max((deleted.first, 0), part.first)
        if first < copy.segment.first[1:]:
            report_loss(self._options, part.stream, f"segment {part.number} was truncated before it was read")
            first = copy.segment.first[1:]
        stop = part.stop[1] if part.stop is not None and part.stop[0] == deleted.last else None
        return [ArchivedRange.of(part.stream, copy, first[0], deleted.last, first[1], stop)]

    def _copy(self, stream: str, number: int) -> Offloaded | None:
        if self._options.read_from != "ledger" and number not in self._indexes.get(stream, {}):
            reads = self._options.reads
            opening = namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout)
            with opening as connected, suppress(StreamNotFoundError):
                self._indexes[stream] = connected.run(connected.client.context.offloads(stream).load())
        return self._indexes.get(stream, {}).get(number)
