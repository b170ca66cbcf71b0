"""Records of streams as columns (spec streams §17.2): what a task makes of entries.

| column | type | meaning |
|---|---|---|
| stream | string | its name |
| segment, ledger_id, entry_id, slot | bigint, bigint, bigint, int | where the record is |
| dlsn | string | the same as the text of a position |
| txid | bigint | transaction id |
| sequence_id | bigint | number in the stream, from 0 |
| timestamp | timestamp | the transaction id as milliseconds since 1970, if it can be; null with txidAsTimestamp=false |
| payload | binary | what was appended |
| key, headers | binary, array of key and value | of streams whose codec is kv1; else null |

Files that segments were offloaded to (`archive.segment_file`) have event_time besides: the record's own time, or null.

With rowMode=kafka the columns are those of Spark's Kafka source: a stream that is read by its own name is a topic with
one partition, and the offset of a record is its sequence id. Of a stream whose codec is kv1 (`formats.keyed`) the
payload is the value alone, and the timestamp the record's own, if it has one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import pyarrow as pa
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    DataType,
    IntegerType,
    LongType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from ...streams.errors import CorruptEntryError
from ...streams.formats.columns import HEADERS, decode_columns
from ..errors import OptionError
from ..options import check_columns
from ..pieces import Piece
from ..rows import gathered
from ..typed import SOURCE_COLUMN
from .partitions import SegmentSlice
from .record_columns import Columns
from .stream_options import StreamOptions

DECODE_BYTES = 2 << 20
"""Each decoding step has a fixed cost, which exceeds that of joining entries up to this size."""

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
    "headers": (ArrayType(_HEADER), HEADERS),
}


def record_schema(columns: Iterable[str]) -> StructType:
    """The Spark schema of these columns."""
    marks = {name: {SOURCE_COLUMN: name} for name in ("stream", "topic", "partition", "offset")}
    return StructType([StructField(name, TYPES[name][0], True, marks.get(name)) for name in columns])


def adopt_record_schema(options: StreamOptions, schema: StructType) -> StreamOptions:
    """The options for a schema that the user gave. Raises `OptionError` if it does not fit the data."""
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
    """Makes record batches of pieces of entries."""

    def __init__(self, options: StreamOptions, slices: Mapping[int, SegmentSlice]) -> None:
        self._columns = options.columns
        self._slices = slices
        self._max_bytes = options.reads.max_batch_bytes
        self._max_rows = options.reads.max_batch_rows
        self._txid_as_timestamp = options.txid_as_timestamp
        self._topics = options.topics is not None
        self.schema = pa.schema([pa.field(name, TYPES[name][1]) for name in self._columns])

    def batches(self, pieces: Iterable[Piece]) -> Iterator[pa.RecordBatch]:
        """All records, in order; a batch may be larger than its bounds by what one entry has."""
        return gathered(self._parts(pieces), self._max_bytes, self._max_rows)

    def _parts(self, pieces: Iterable[Piece]) -> Iterator[tuple[pa.RecordBatch, int]]:
        """Yield records and their size. Entries are decoded together."""
        for piece in pieces:
            run, size = piece.run, 0
            entries: list[memoryview] = []
            for entry, data in enumerate(run.entries(), run.first):
                entries.append(data)
                size += len(data)
                if size >= min(DECODE_BYTES, self._max_bytes) or entry == run.last:
                    batch = self._decode(run.ledger_id, entry + 1 - len(entries), entries)
                    if batch.num_rows:
                        yield batch, size
                    entries, size = [], 0

    def _decode(self, ledger: int, first: int, entries: Sequence[memoryview]) -> pa.RecordBatch:
        segment = self._slices[ledger]
        try:
            records = decode_columns(entries, first, enveloped=segment.enveloped)
            columns = Columns(records, segment, ledger, self._txid_as_timestamp, subscribed=self._topics)
            arrays = [columns.column(name, TYPES[name][1]) for name in self._columns]
        except CorruptEntryError as error:
            if len(entries) > 1:
                for entry, data in enumerate(entries, first):  # find the damaged one
                    self._decode(ledger, entry, [data])
            where = f"stream {segment.stream}, segment {segment.number}, ledger {ledger}, entry {first}"
            raise CorruptEntryError(f"{where}: {error}", error.offset) from error
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)
