"""Turns records into table rows, and sets aside those that cannot be decoded or do not fit the table.

Records are decoded many at a time. If that fails, each half is tried separately, down to the records at fault. So a
decoder needs no error handling per record, and the first record with a new column decides its type.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from .... import SchemaError, StreamSchema
from ....streams.internal import DataType, decode_rows, struct_of
from ...errors import JobError
from ...streaming.subscription import topic_partition
from .columns import (
    DELETED,
    KEY,
    OFFSET,
    PARTITION,
    RECORD_COLUMNS,
    TIMESTAMP,
    TXID,
    Columns,
    column_type,
    converted,
    schema_of,
)
from .json_values import MAX_INFERRED, decode_json
from .registry import Registry

READ_COLUMNS = ("stream", "sequence_id", "txid", "timestamp", "key", "payload")
"""The connector's columns that decoding needs."""
DEAD_LETTER = struct_of(
    [
        *((name, DataType("string")) for name in ("stream", "cause")),
        ("value", DataType("binary")),
        *((name, kind) for name, kind in RECORD_COLUMNS.items() if name != DELETED),
    ]
)
FRAME_BYTES = 5
"""Confluent's framing: a zero byte, then the schema id as a big-endian 32-bit integer."""
_UNFRAMED, _TOMBSTONE = -1, -2
_IMAGES = ("before", "after")
_CONNECT_WRAPPER = r'(?s)^\s*\{\s*"schema"\s*:.*?,\s*"payload"\s*:(.*)\}\s*$'


@dataclass(frozen=True)
class Decoding:
    """How a batch's records become rows."""

    columns: Columns
    """The table's value columns so far."""
    schemas: Mapping[str, StreamSchema | None] = field(default_factory=dict)
    """The row schema of each typed stream."""
    registry: Mapping[str, str] | None = None
    debezium: bool = False
    needs_key: bool = False
    dead_letters: bool = False
    topic: bool = True
    """Whether stream names have the form `TOPIC/PARTITION`."""


class RecordDecoder:
    """Decodes the records of one task, and collects the rows, the dead letters and the columns that they need."""

    def __init__(self, decoding: Decoding, registry: Registry | None = None) -> None:
        self._decoding = decoding
        self._registry = registry
        self._envelope: dict[str, DataType] = {}
        """The fields of the last change events in JSON, which the next ones probably have too."""
        self.columns = decoding.columns
        self.rows: list[pa.RecordBatch] = []
        self.dead_letters: list[pa.RecordBatch] = []

    def add(self, records: pa.RecordBatch) -> None:
        """Decode records with the columns `READ_COLUMNS`. Raises `JobError`, and the errors of `Registry.decoder`."""
        for stream in pc.unique(records.column("stream")).to_pylist():
            own = _where(records, pc.equal(records.column("stream"), stream))
            if self._decoding.needs_key and own.column("key").null_count:
                keyless = own.column("key").is_null()
                self._reject(own.filter(keyless), stream, "the record has no key, which the mode latest needs")
                own = own.filter(pc.invert(keyless))
            for frame, alike in self._by_frame(own, stream):
                self._add_or_split(alike, stream, frame)

    def _by_frame(self, records: pa.RecordBatch, stream: str) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Group records by their schema id, or else as `_UNFRAMED` or `_TOMBSTONE`."""
        values = records.column("payload")
        frames = np.where(values.is_null().to_numpy(zero_copy_only=False), _TOMBSTONE, _UNFRAMED)
        if self._decoding.schemas.get(stream) is None:
            framed = pc.and_(pc.starts_with(values, "\0"), pc.greater_equal(pc.binary_length(values), FRAME_BYTES))
            framed = framed.fill_null(False)
            ids = b"".join(pc.binary_slice(values.filter(framed), 1, FRAME_BYTES).to_pylist())
            frames[framed.to_numpy(zero_copy_only=False)] = np.frombuffer(ids, ">u4")
        for frame in pc.unique(pa.array(frames)).to_pylist():
            yield frame, _where(records, pa.array(frames == frame))

    def _add_or_split(self, records: pa.RecordBatch, stream: str, frame: int) -> None:
        try:
            values, deleted = self._changes(records.column("payload"), stream, frame)
            values = _renamed(values)
            self.columns = self.columns.merged(Columns.of(values))
        except (ValueError, OverflowError, RecursionError, pa.ArrowException, SchemaError) as error:
            if isinstance(error, MemoryError):
                raise
            cause = str(error)
        else:
            names = [each.name for each in values.type]
            columns = {**dict(zip(names, values.flatten(), strict=True)), **self._position(records, stream)}
            self.rows.append(pa.record_batch({**columns, DELETED: deleted}))
            return
        if len(records) == 1:
            self._reject(records, stream, cause)
            return
        for half in records[: len(records) // 2], records[len(records) // 2 :]:
            self._add_or_split(half, stream, frame)

    def _changes(self, values: pa.Array, stream: str, frame: int) -> tuple[pa.StructArray, pa.Array]:
        """Return the row of each value, and whether it deletes its key."""
        if frame == _TOMBSTONE:
            return pa.nulls(len(values), pa.struct([])), pa.repeat(True, len(values))
        rows = self._decode(values, stream, frame)
        if self._decoding.debezium:
            return _unwrap_debezium(rows)
        if rows.null_count:
            raise ValueError("the value is null, but not a tombstone")
        return rows, pa.repeat(False, len(values))

    def _decode(self, values: pa.Array, stream: str, frame: int) -> pa.StructArray:
        if (schema := self._decoding.schemas.get(stream)) is not None:
            return decode_rows(values, schema).to_struct_array()
        if frame != _UNFRAMED:
            if self._registry is None:
                raise ValueError(f"the value names schema {frame} of a schema registry; give the registry's URL")
            values = pc.binary_replace_slice(values, 0, FRAME_BYTES, b"")
            if (decode := self._registry.decoder(frame)) is not None:
                return decode(values)
        if not self._decoding.debezium:
            return decode_json(values, self.columns.row)
        payloads = pc.replace_substring_regex(values, _CONNECT_WRAPPER, r"\1", max_replacements=1)
        envelope = self._envelope if len(values) > MAX_INFERRED else {}
        events = decode_json(payloads, struct_of((envelope | dict.fromkeys(_IMAGES, self.columns.row)).items()))
        self._envelope = dict(column_type(events.type).fields)
        return events

    def _position(self, records: pa.RecordBatch, stream: str) -> dict[str, pa.Array]:
        partition = topic_partition(stream)[1] if self._decoding.topic else 0
        return {
            KEY: records.column("key"),
            PARTITION: pa.repeat(pa.scalar(partition, pa.int32()), len(records)),
            OFFSET: records.column("sequence_id"),
            TIMESTAMP: records.column("timestamp"),
            TXID: records.column("txid"),
        }

    def _reject(self, records: pa.RecordBatch, stream: str, cause: str) -> None:
        if not self._decoding.dead_letters:
            raise JobError(
                f"stream {stream}, offset {records.column('sequence_id')[0]}: {cause}. "
                "To set such records aside, name a dead-letter table"
            )
        columns = [records.column("stream"), pa.repeat(cause, len(records)), records.column("payload")]
        columns += self._position(records, stream).values()
        self.dead_letters.append(pa.RecordBatch.from_arrays(columns, schema=schema_of(DEAD_LETTER)))


def _where(records: pa.RecordBatch, wanted: pa.Array) -> pa.RecordBatch:
    return records if wanted.false_count == 0 else records.filter(wanted)


def _renamed(rows: pa.StructArray) -> pa.StructArray:
    """Prefix `value` to fields that have the name of a record column."""
    names = [each.name for each in rows.type]
    if not any(name.lower() in RECORD_COLUMNS for name in names):
        return rows
    names = [f"value{name}" if name.lower() in RECORD_COLUMNS else name for name in names]
    return pa.StructArray.from_arrays(rows.flatten(), names)


def _unwrap_debezium(events: pa.StructArray) -> tuple[pa.StructArray, pa.Array]:
    """Return the row after each change event, or before it for a deletion, and whether it is a deletion."""
    parts = dict(zip((each.name for each in events.type), events.flatten(), strict=True))
    nothing = pa.nulls(len(events))
    operations = pc.if_else(events.is_null(), "d", parts.get("op", nothing).cast(pa.string()))
    if unknown := set(pc.unique(operations).to_pylist()) - {"c", "r", "u", "d"}:
        other = unknown.pop()
        raise ValueError(f"Debezium's operation {other!r} is not supported" if other else "the value has no field op")
    deleted = pc.equal(operations, "d")
    images = [parts.get(name, nothing) for name in _IMAGES]
    images = [pa.nulls(len(events), pa.struct([])) if each.null_count == len(each) else each for each in images]
    if not all(pa.types.is_struct(each.type) for each in images):
        raise ValueError("the fields before and after must be objects")
    if pc.and_not(images[1].is_null(), deleted).true_count:
        raise ValueError("the change event has no field after")
    both = pa.struct(schema_of(Columns.of(images[1]).merged(Columns.of(images[0])).row))
    positions = np.arange(len(events)) + len(events) * pc.invert(deleted).to_numpy(zero_copy_only=False)
    return pa.concat_arrays([converted(each, both) for each in images]).take(positions), deleted
