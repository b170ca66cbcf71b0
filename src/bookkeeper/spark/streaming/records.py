"""Defines the DataFrame columns of a stream, and decodes ledger entries into them (spec streams §17.2).

docs/reference/spark.md describes the columns. Two more, `event_time` and `raw_payload`, exist only in
offloaded Parquet files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import pyarrow as pa
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    BooleanType,
    DataType,
    IntegerType,
    LongType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from ... import CorruptEntryError
from ...streams.formats.columns import HEADERS, decode_block_columns, decode_columns
from ...streams.formats.entry import uncompressed_size
from ..errors import OptionError
from ..options import check_columns
from ..pieces import EntryRun
from ..rows import gathered
from ..typed import SOURCE_COLUMN
from .partitions import SegmentSlice
from .record_columns import Columns
from .stream_options import StreamOptions

DECODE_BYTES = 2 << 20
"""The uncompressed bytes to decode in one call. Up to this size, joining entries costs less than another call."""

_TIMESTAMP = pa.timestamp("us", tz="UTC")
_HEADER = StructType([StructField("key", StringType()), StructField("value", BinaryType())])
TYPES: dict[str, tuple[DataType, pa.DataType]] = {
    "stream": (StringType(), pa.string()),
    "segment": (LongType(), pa.int64()),
    "ledger_id": (LongType(), pa.int64()),
    "entry_id": (LongType(), pa.int64()),
    "slot": (IntegerType(), pa.int32()),
    "dlsn": (StringType(), pa.string()),
    "txid": (LongType(), pa.int64()),
    "sequence_id": (LongType(), pa.int64()),
    "timestamp": (TimestampType(), _TIMESTAMP),
    "event_time": (TimestampType(), _TIMESTAMP),
    "payload": (BinaryType(), pa.binary()),
    "raw_payload": (BinaryType(), pa.binary()),
    "key": (BinaryType(), pa.binary()),
    "value": (BinaryType(), pa.binary()),
    "topic": (StringType(), pa.string()),
    "partition": (IntegerType(), pa.int32()),
    "offset": (LongType(), pa.int64()),
    "timestampType": (IntegerType(), pa.int32()),
    "deleted": (BooleanType(), pa.bool_()),
    "headers": (ArrayType(_HEADER), HEADERS),
}


def record_schema(columns: Iterable[str]) -> StructType:
    """Return the Spark schema of these record columns."""
    marks = {name: {SOURCE_COLUMN: name} for name in ("stream", "topic", "partition", "offset")}
    return StructType([StructField(name, TYPES[name][0], True, marks.get(name)) for name in columns])


def adopt_record_schema(options: StreamOptions, schema: StructType) -> StreamOptions:
    """Return read options that select the record columns given with `.schema(...)`. Raises `OptionError`."""
    columns = check_columns([field.name for field in schema.fields], tuple(TYPES))
    if not set(columns) <= set(options.every):
        raise OptionError(f"the schema has unavailable columns; choose from {', '.join(options.every)}")
    for field in schema.fields:
        wanted = TYPES[field.name][0]
        if field.dataType != wanted or not field.nullable:
            raise OptionError(
                f"the column {field.name} is {wanted.simpleString()} and nullable: declare that type and cast "
                "in the query"
            )
    return options.with_columns(columns)


class RecordBatches:
    """Decodes the entries of a stream into Arrow batches with one row per record."""

    def __init__(self, options: StreamOptions, slices: Mapping[int, SegmentSlice]) -> None:
        self._columns = options.columns
        self._slices = slices
        self._max_bytes = options.reads.max_batch_bytes
        self._max_rows = options.reads.max_batch_rows
        self._txid_as_timestamp = options.txid_as_timestamp
        self._topics = options.topics is not None
        self.reached = (0, 0)
        """The original entry and slot after the last record that was decoded from a compacted segment."""
        self.schema = pa.schema([pa.field(name, TYPES[name][1]) for name in self._columns])

    def batches(self, pieces: Iterable[EntryRun]) -> Iterator[pa.RecordBatch]:
        """Yield the records in ledger entries as Arrow batches, in order. One entry may overshoot `maxBatchBytes`."""
        return gathered(self._parts(pieces), self._max_bytes, self._max_rows)

    def _parts(self, pieces: Iterable[EntryRun]) -> Iterator[tuple[pa.RecordBatch, int]]:
        """Decode several entries at a time, and yield each Arrow batch of records with their uncompressed size."""
        for piece in pieces:
            run, size = piece.run, 0
            size_of = uncompressed_size if self._slices[run.ledger_id].segment.enveloped else len
            entries: list[memoryview] = []
            for entry, data in enumerate(run.entries(), run.first):
                entries.append(data)
                size += size_of(data)
                if size >= min(DECODE_BYTES, self._max_bytes) or entry == run.last:
                    batch = self._decode(run.ledger_id, entry + 1 - len(entries), entries)
                    if batch.num_rows:
                        yield batch, size
                    entries, size = [], 0

    def _decode(self, ledger: int, first: int, entries: Sequence[memoryview]) -> pa.RecordBatch:
        part = self._slices[ledger]
        segment = part.segment
        try:
            if segment.survivors is None:
                records = decode_columns(entries, first, enveloped=segment.enveloped)
            else:
                records = decode_block_columns(entries)
                self.reached = int(records.entries[-1]), int(records.slots[-1]) + 1
            columns = Columns(records, part, self._txid_as_timestamp, subscribed=self._topics)
            arrays = [columns.column(name, TYPES[name][1]) for name in self._columns]
        except CorruptEntryError as error:
            if len(entries) > 1:
                for entry, data in enumerate(entries, first):  # find the damaged one
                    self._decode(ledger, entry, [data])
            where = f"stream {part.stream}, segment {segment.number}, ledger {ledger}, entry {first}"
            raise CorruptEntryError(f"{where}: {error}", error.offset) from error
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)
