"""Reads one input partition on an executor."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pyarrow as pa
from pyspark import TaskContext

from .. import zones
from ..errors import plain_errors
from ..options import ReadOptions
from ..reading import RangeReader, ReadStats
from ..rows import EntryBatches
from ..session import session
from .conditions import within_times
from .moved_rows import MovedReader
from .partitions import Partition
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
    moved = MovedReader(options)
    if partition.compacted:
        for part in partition.compacted:
            yield from moved.batches(part)
        return
    reads, ranges, tally = options.reads, list(partition.ranges), ReadStats()
    maker = RecordBatches(options, partition.slices)
    with session(partition.cluster, reads.configuration(), reads.metadata_timeout) as connected:
        while ranges:
            reader = RangeReader(connected.client, ranges, reads, tally, stop_at_deleted=True)
            yield from maker.batches(connected.stream(reader.pieces()))
            if ranges := reader.unread:
                deleted = ranges.pop(0)
                part, end = partition.slices[deleted.ledger_id], (deleted.last + 1, 0)
                first, stop = max(part.first, (deleted.first, 0)), min(part.stop or end, end)
                yield from moved.batches(replace(part, first=first, stop=stop))
        tally.report()
