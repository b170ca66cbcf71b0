"""Turns records into table rows, and sets aside those that cannot be decoded or do not fit the table.

Plain JSON and typed rows are decoded many at a time, and everything else one record at a time. The first record with
a new column decides its type.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ... import SchemaError, StreamSchema
from ...ingest.parsing.json_rows import json_text
from ...spark.errors import JobError
from ...spark.streaming.subscription import topic_partition
from ...streams.rows.arrow import decode_rows
from ...streams.rows.types import DataType, struct_of
from ...streams.rows.vectors import arrow_type
from ..columns import (
    DELETED,
    HEADERS,
    KEY,
    NO_FIELDS,
    OFFSET,
    OPERATION,
    PARTITION,
    SOURCE_POSITION,
    SOURCE_TABLE,
    STRING,
    TIMESTAMP,
    TXID,
    Columns,
    as_text,
    children_of,
    column_type,
)
from ..naming import Naming
from ..ordering import SOURCE, Place, places
from .connect_values import START, Wrappers
from .conversions import Targets
from .debezium import NEW_KEY_HEADER, OLD_KEY_HEADER, TOMBSTONE, Change, Source, change_of, unavailable_fields
from .json_values import JsonReader, parse_json
from .key_kinds import Comparison
from .keys import Keys
from .logical_types import Shape
from .long_values import LongValues
from .omission import Omission, is_wrapper, key_field_error
from .registry import FRAME_BYTES, Registry
from .sightings import Numbered, Sightings

READ_COLUMNS = ("stream", "sequence_id", "txid", "timestamp", "key", "payload")
"""The connector's columns that decoding needs."""
DEAD_LETTER = struct_of([("stream", STRING), ("cause", STRING), ("value", DataType("binary"))])
VALUE, UNAVAILABLE, REKEYED = "value", "unavailable", "rekeyed"
CHANGE = pa.schema([(DELETED, pa.bool_()), *SOURCE, (UNAVAILABLE, pa.list_(pa.string())), (REKEYED, pa.bool_())])
"""What a decoded record has besides its own columns and `VALUE`, the struct of its value's columns. `UNAVAILABLE` names
the columns that keep their earlier values, and `REKEYED` marks both records of a changed primary key."""
EVENT = pa.schema({OPERATION: pa.string(), SOURCE_POSITION: pa.int64(), SOURCE_TABLE: pa.string()})
SAMPLE_RECORDS = 16
REVEALING_CHARACTERS = 6
"""The length from which a value is unlikely to be part of a key by chance."""
FIRST_STEP, MAX_STEP = 16, 4096
"""How many records are converted singly before Arrow's parser gets the rest again, with the fields that they had."""

LEGACY_NOTICE = (
    "release 0.4.0 created it, so it lacks Connect's types, the names of Avro's union branches and columns of only "
    "empty values, and old rows may have Debezium's placeholders or repeated keys; only a new table corrects that"
)
PLACEHOLDER_NOTICE = (
    "events lack unchanged long values, and the mode append stores Debezium's placeholder; "
    "use --mode latest, or REPLICA IDENTITY FULL in PostgreSQL"
)
_NO_KEY = "the record has no key, which the mode latest needs"
_NO_PRIMARY_KEY = "; store a table without a primary key with --mode append, and exclude it from any pattern"
_BAD = (ValueError, ArithmeticError, RecursionError, SchemaError, pa.ArrowTypeError, pa.ArrowNotImplementedError)


@dataclass(frozen=True)
class Decoding:
    """How a batch's records become rows."""

    columns: Columns
    """The table's value columns so far."""
    targets: Targets = field(default_factory=Targets)
    naming: Naming = field(default_factory=Naming)
    schemas: Mapping[str, StreamSchema | None] = field(default_factory=dict)
    """The row schema of each typed stream."""
    debezium: bool = False
    latest: bool = False
    dead_letters: bool = False
    topic: bool = True
    """Whether stream names have the form `TOPIC/PARTITION`."""
    legacy: bool = False
    """Whether to keep the types of release 0.4.0."""
    unique_paths: bool = False
    never_empty: Sequence[str] = ()
    """The columns in which the table would turn empty text into null."""
    omission: Omission = field(default_factory=Omission)
    unchecked: frozenset[str] = frozenset()
    """The omitted fields that are not yet known to differ from the key."""
    unseen: frozenset[str] = frozenset()
    """The omitted fields that no record is known to have had."""
    carried: frozenset[str] = frozenset()
    """The fields in which a null can stand for an unchanged value."""


class _Row(NamedTuple):
    number: int
    value: Any
    change: tuple[Any, ...]


class RecordDecoder:
    """Decodes the records of one task, and collects the rows, the dead letters and the columns that they need."""

    def __init__(self, decoding: Decoding, registry: Registry | None = None) -> None:
        self._decoding, self._registry, self._wrappers = decoding, registry, Wrappers()
        self._json = JsonReader(decoding.columns, decoding.targets, decoding.naming, self._admit, decoding.omission)
        self._type_errors: dict[DataType, str | None] = {}
        self._json_frames: set[bytes] = set()
        self.columns = decoding.columns
        self.rows: list[pa.RecordBatch] = []
        self.dead_letters: list[pa.RecordBatch] = []
        self.sightings = Sightings()
        self.seen: set[str] = set()
        """The unseen fields that a record has had."""
        self.notices: set[str] = set()
        self.long_values = LongValues({})
        self.equals_key: set[tuple[str, bool]] = set()
        """Whether each sampled value of an unchecked field was also its record's key."""

    def add(self, records: pa.RecordBatch) -> None:
        """Decode records with the columns `READ_COLUMNS`. Raises `JobError`, and the errors of `Registry.decoder`."""
        for stream in pc.unique(records.column("stream")).to_pylist():
            rest = _where(records, pc.equal(records.column("stream"), stream))
            schema = self._decoding.schemas.get(stream)
            if self._decoding.omission.names:
                self._check_keys(rest, schema)
            if self._decoding.debezium:
                self._add_singly(rest, schema)
            elif schema is None:
                self._add_json(rest)
            else:
                regular = self._regular(rest)
                self._add_typed(_where(rest, regular), schema)
                self._add_singly(rest.filter(pc.invert(regular)), schema)
        if self._registry is not None and self._registry.lost_meaning:
            self.notices.add(LEGACY_NOTICE)

    def _check_keys(self, records: pa.RecordBatch, schema: StreamSchema | None) -> None:
        """Refuse a key with an omitted field. A plain key has no names, so compare it with some of the values."""
        omission, keys = self._decoding.omission, Keys(self._registry, Comparison.PRIMARY)
        for key in omission.doubtful_keys(records["key"]):
            for name, _ in omission.found_in(keys.value(key)):
                raise key_field_error(name)
        for record in records.select(["key", "payload"])[: SAMPLE_RECORDS * bool(self._decoding.unchecked)].to_pylist():
            decoded = record["key"] and keys.value(record["key"])
            parts = set(map(as_text, decoded.values() if isinstance(decoded, dict) else [decoded]))
            with suppress(*_BAD):
                values = omission.found_in(self._change(record["payload"], schema)[1].row)
                self.equals_key |= {(name, _reveals(parts, value)) for name, value in values if value is not None}

    def skim(self, records: pa.RecordBatch) -> None:
        """Only add to the `sightings`, and skip bad records."""
        for stream in pc.unique(records.column("stream")).to_pylist():
            some = _where(records, pc.equal(records.column("stream"), stream))
            for number, value in enumerate(some.column("payload").to_pylist()):
                with suppress(*_BAD):
                    self.sightings.add(number, *self._change(value, self._decoding.schemas.get(stream)))
            self.sightings.locate(partial(self._places, some))

    def _regular(self, records: pa.RecordBatch) -> pa.BooleanArray:
        valid = records.column("payload").is_valid()
        return pc.and_(valid, records.column("key").is_valid()) if self._decoding.latest else valid

    def _add_typed(self, records: pa.RecordBatch, schema: StreamSchema) -> None:
        values = records.column("payload")
        self._store(records, lambda part: decode_rows(values[part], schema).to_struct_array())

    def _add_json(self, records: pa.RecordBatch) -> None:
        step, tried = FIRST_STEP, Columns()
        while len(records):
            if self._json.seen != tried:
                tried, records = self._json.seen, self._add_plain_json(records)
            self._add_singly(records[:step], None)
            records, step = records[step:], step * 8

    def _add_plain_json(self, records: pa.RecordBatch) -> pa.RecordBatch:
        """Add the records that Arrow can parse, and return the others."""
        values, regular = records.column("payload"), self._regular(records)
        fields = dict(self._json.seen.row.fields)
        if self._decoding.omission.names and is_wrapper(fields):  # Arrow would keep the payload's omitted fields
            return records
        if "schema" in fields:
            regular = pc.and_not_kleene(regular, pc.match_substring_regex(values, START))
        if regular.false_count:
            values = pc.if_else(regular, values, b"")
        if self._json_frames:
            framed = pc.is_in(pc.binary_slice(values, 0, FRAME_BYTES), pa.array(self._json_frames))
            values = pc.if_else(framed, pc.binary_replace_slice(values, 0, FRAME_BYTES, b""), values)
        if (found := self._json.read_plain(values)) is None:
            return records
        self._store(_where(records, found[0]), found[1].__getitem__)
        return records.filter(pc.invert(found[0]))

    def _add_singly(self, records: pa.RecordBatch, schema: StreamSchema | None) -> None:
        for start in range(0, len(records), MAX_STEP):
            some, causes = records.slice(start, MAX_STEP), {}
            groups: dict[int, tuple[DataType | None, list[_Row]]] = {}
            keyless = some.column("key").is_null().to_pylist()
            for number, value in enumerate(some.column("payload").to_pylist()):
                try:
                    shape, change = self._change(value, schema)
                    if change.operation == "t":
                        if not self._decoding.latest:
                            raise ValueError("a truncation has no row in the mode append; use --mode latest")
                    elif keyless[number] and self._decoding.latest:
                        raise ValueError(_NO_KEY + _NO_PRIMARY_KEY * self._decoding.debezium)
                    else:
                        kind, row = shape and shape.kind, self._row(some, number, shape, change)
                        if id(kind) not in groups and kind is not None:
                            self._admit_type(kind)
                        groups.setdefault(id(kind), (kind, []))[1].append(row)
                    if self._decoding.latest:
                        self.sightings.add(number, shape, change)
                except _BAD as error:
                    causes[number] = str(error)
            self.sightings.locate(partial(self._places, some))
            self._reject(some.take(np.fromiter(causes, int)), list(causes.values()))
            for kind, rows in groups.values():
                numbers, values, changes = zip(*rows, strict=True)
                described = pa.RecordBatch.from_struct_array(pa.array(changes, pa.struct([*CHANGE, *EVENT])))
                self._store(some.take(list(numbers)), partial(_array, values, kind or self._json.seen.row), described)

    def _change(self, value: bytes | None, schema: StreamSchema | None) -> tuple[Shape | None, Change]:
        """Decode a value, and return the shape of its row and what it does."""
        if value is None:
            return Shape(NO_FIELDS), TOMBSTONE
        shape, row = self._decode(value) if schema is None else (Shape(schema.row), schema.decode(value))
        if self._decoding.debezium:
            change = change_of(row)
            if change.row is None or (change.operation == "d" and self._decoding.latest):
                return Shape(NO_FIELDS), change if change.row is None else change._replace(row=None)
            part = "before" if change.operation == "d" else "after"
            return shape and Shape(dict(shape.kind.fields)[part], filled=shape.filled), change
        if shape is not None and shape.from_connect:
            rewritten = isinstance(row, dict) and row.get("__deleted") in ("true", True) and not self._decoding.legacy
            if row is None or rewritten:
                return shape, Change("d", None if self._decoding.latest else row)
        if row is None and (shape is None or shape.kind.name == "struct"):
            raise ValueError("the value is null, but not a tombstone")
        flattened = shape is not None and shape.from_connect and shape.name.rpartition(".")[2] == "Value"
        if not flattened or not isinstance(row, dict):
            return shape, Change("u", row)
        return shape, Change("r" if row.get("__op") == "r" else "u", row, may_omit=True, table=Source())

    def _decode(self, value: bytes) -> tuple[Shape | None, Any]:
        if len(value) >= FRAME_BYTES and value[0] == 0:
            frame, body = value[:FRAME_BYTES], value[FRAME_BYTES:]
            if self._registry is None:
                raise ValueError(
                    f"the value names schema {int.from_bytes(frame)} of a schema registry; give the registry's URL"
                )
            if (decode := self._registry.decoder(int.from_bytes(frame))) is not None:
                return decode(body)
            self._json_frames.add(frame)
            return None, parse_json(body)
        if (wrapper := self._wrappers.of(value)) is not None and wrapper.field is not None:
            if not self._decoding.legacy:
                return wrapper.decode(value)
            self.notices.add(LEGACY_NOTICE)
            if wrapper.payload(value).strip() == b"null":
                return Shape(NO_FIELDS, from_connect=True), None
        return None, parse_json(wrapper.payload(value) if wrapper and self._decoding.debezium else value)

    def _row(self, records: pa.RecordBatch, number: int, shape: Shape | None, change: Change) -> _Row:
        decoding, row, deleted = self._decoding, self._decoding.omission.of_value(change.row), change.operation == "d"
        from_database = decoding.debezium or (shape is not None and shape.from_connect)
        omitted = unavailable_fields(row) if from_database and isinstance(row, dict) else []
        if change.may_omit and isinstance(row, dict):
            moved = change.operation == "c" and None in row.values() and _has_header(records, number, OLD_KEY_HEADER)
            incomplete = moved or change.operation == "u"
            self.long_values.add(row, omitted, incomplete=incomplete)
            if incomplete and decoding.carried:
                omitted += [name for name in decoding.carried if name in row and row[name] is None]
        if omitted and decoding.latest:
            row = row | dict.fromkeys(omitted)
        elif omitted:
            self.notices.add(PLACEHOLDER_NOTICE)
        columns = [] if deleted else [column for name in omitted if (column := decoding.naming.column((), name))]
        rekeyed = bool(columns) and change.operation == "c"
        if deleted and change.position is not None:
            rekeyed = _has_header(records, number, NEW_KEY_HEADER)
        row = self._json.convert(row) if shape is None else row
        operation = None if change is TOMBSTONE else change.operation
        event = operation, change.position, change.table and change.table.name
        return _Row(number, row, (deleted, *change.source, columns or None, rekeyed, *event))

    def _places(self, records: pa.RecordBatch, events: Sequence[Numbered]) -> Iterable[Place]:
        if not events:
            return ()
        some = records.take([number for number, _ in events])
        sources = pa.array([change.source for _, change in events], pa.struct(SOURCE))
        return places(pa.record_batch(self._described(some) | children_of(sources)))

    def _store(
        self, records: pa.RecordBatch, build: Callable[[slice], pa.StructArray], changes: pa.RecordBatch | None = None
    ) -> None:
        """Add records whose values have one type. If only some of the values fail, each half is tried separately."""
        parts = [slice(0, len(records))] if len(records) else []
        while parts:
            some = records[part := parts.pop()]
            try:
                self._admit(Columns.of(values := self._fitted(build(part))))
            except _BAD as error:
                if len(some) == 1:
                    self._reject(some, [str(error)])
                else:
                    parts += slice(middle := part.start + len(some) // 2, part.stop), slice(part.start, middle)
                continue
            own = (
                {DELETED: pa.repeat(False, len(some))}
                if changes is None
                else children_of(changes[part].to_struct_array())
            )
            self.rows.append(pa.record_batch({VALUE: values, **self._described(some), **own}))

    def _admit_type(self, kind: DataType) -> None:
        """Add the columns for typed values. Raises `SchemaError`."""
        if kind not in self._type_errors:
            try:
                self._admit(Columns.of(self._fitted(_array((), kind, slice(0)))))
                self._json.expect(self.columns.row)
                self._type_errors[kind] = None
            except SchemaError as error:
                self._type_errors[kind] = str(error)
        if cause := self._type_errors[kind]:
            raise SchemaError(cause)

    def _fitted(self, values: pa.StructArray) -> pa.StructArray:
        if self._decoding.unseen - self.seen:
            self.seen |= self._decoding.unseen & self._decoding.omission.named_in(column_type(values.type))
        values = self._decoding.targets.applied(
            self._decoding.naming.of_array(self._decoding.omission.of_array(values))
        )
        for name in self._decoding.never_empty:
            found = children_of(values).get(name)
            if found is not None and found.type == pa.string() and pc.equal(found, "").true_count:
                raise ValueError(f"Delta would read the empty text in {name} as null; choose another --partition-by")
        return values

    def _admit(self, needed: Columns) -> None:
        self.columns = self.columns.merged(needed, unique_paths=self._decoding.unique_paths)

    def _described(self, records: pa.RecordBatch) -> dict[str, pa.Array]:
        partition = topic_partition(records.column("stream")[0].as_py())[1] if self._decoding.topic else 0
        return {
            KEY: records.column("key"),
            PARTITION: pa.repeat(pa.scalar(partition, pa.int32()), len(records)),
            OFFSET: records.column("sequence_id"),
            TIMESTAMP: records.column("timestamp"),
            TXID: records.column("txid"),
        } | ({HEADERS: records.column("headers")} if "headers" in records.schema.names else {})

    def _reject(self, records: pa.RecordBatch, causes: list[str]) -> None:
        if not causes:
            return
        values = records.column("payload")
        if self._decoding.omission.names:
            schema = self._decoding.schemas.get(records.column("stream")[0].as_py())
            pairs = [self._without_omitted(*each, schema) for each in zip(values.to_pylist(), causes, strict=True)]
            values, causes = pa.array([value for value, _ in pairs], pa.binary()), [cause for _, cause in pairs]
        causes = [cause.encode(errors="backslashreplace").decode() for cause in causes]
        if not self._decoding.dead_letters:
            raise JobError(
                f"stream {records.column('stream')[0]}, offset {records.column('sequence_id')[0]}: {causes[0]}. "
                "To set such records aside, name a dead-letter table with --dead-letters"
            )
        letters = {"stream": records.column("stream"), "cause": causes, "value": values}
        self.dead_letters.append(pa.record_batch(letters | self._described(records)))

    def _without_omitted(
        self, value: bytes | None, cause: str, schema: StreamSchema | None
    ) -> tuple[bytes | None, str]:
        """Return a bad record's row as JSON, if it has one, and a cause that quotes no omitted field."""
        try:
            shape, change = self._change(value, schema)
            if not isinstance(change.row, dict):
                return None, cause
            row = self._decoding.omission.of_value(change.row, unchecked=True)
            return (json_text(row) if shape is None else as_text(row)).encode(errors="backslashreplace"), cause
        except _BAD:  # after a colon, and in a library's message, the cause may quote the value
            return None, cause.partition(":")[0] if cause.startswith("the ") else "the value cannot be decoded"


def _reveals(key_parts: set[str], value: Any) -> bool:
    text = as_text(value)
    if isinstance(value, str) and len(text) >= REVEALING_CHARACTERS:
        return any(text in part for part in key_parts)
    return text in key_parts


def _has_header(records: pa.RecordBatch, number: int, name: str) -> bool:
    headers = records.column("headers")[number].values if "headers" in records.schema.names else None
    return headers is not None and name in headers.field("key").to_pylist()


def _where(records: pa.RecordBatch, wanted: pa.Array) -> pa.RecordBatch:
    return records if wanted.false_count == 0 else records.filter(wanted)


def _array(values: Sequence[Any], kind: DataType, part: slice) -> pa.StructArray:
    """Build the rows of some values. One that is no struct becomes the column `value`."""
    rows = pa.array(values[part], arrow_type(kind))
    return rows if kind.name == "struct" else pa.StructArray.from_arrays([rows], ["value"])
