"""Turns records into table rows, and sets aside those that cannot be decoded or do not fit the table.

The rules are written for one record at a time, and the first record with a new column decides its type. Most records
need no decision of their own, and are decoded many at a time: `encodings` turns them into columns, `groups` finds those
that the rules treat alike, and the rules then see only the first of each group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s, Mask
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
from ..ordering import COMMITTED, POSITION, SOURCE, Place, places
from .connect_values import Wrappers
from .conversions import Targets
from .debezium import (
    DELETED_FIELD,
    NEW_KEY_HEADER,
    OLD_KEY_HEADER,
    OPERATION_FIELD,
    TOMBSTONE,
    Change,
    Source,
    change_of,
    row_field,
    unavailable_fields,
)
from .encodings import Encodings
from .groups import SMALLEST_GROUP, Group, Values, groups_of, without_doubts
from .json_values import JsonReader, parse_json
from .key_kinds import Comparison
from .keys import Keys
from .layouts import BAD_VALUE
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
"""How many records are converted singly before the rest are tried in bulk again, with what those have shown."""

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
        self._encodings = Encodings(self._json, debezium=decoding.debezium)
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
            if schema is not None and not self._decoding.debezium:
                regular = self._regular(rest)
                self._add_typed(_where(rest, regular), schema)
                rest = rest.filter(pc.invert(regular))
            self._add_any(rest, schema)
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
            with suppress(*BAD_VALUE):
                values = omission.found_in(self._change(record["payload"], schema)[1].row)
                self.equals_key |= {(name, _reveals(parts, value)) for name, value in values if value is not None}

    def skim(self, records: pa.RecordBatch) -> None:
        """Only add to the `sightings`, and skip bad records."""
        for stream in pc.unique(records.column("stream")).to_pylist():
            some = _where(records, pc.equal(records.column("stream"), stream))
            for number, value in enumerate(some.column("payload").to_pylist()):
                with suppress(*BAD_VALUE):
                    self.sightings.add(number, *self._change(value, self._decoding.schemas.get(stream)))
            self.sightings.locate(partial(self._places, some))

    def _regular(self, records: pa.RecordBatch) -> pa.BooleanArray:
        valid = records.column("payload").is_valid()
        return pc.and_(valid, records.column("key").is_valid()) if self._decoding.latest else valid

    def _add_typed(self, records: pa.RecordBatch, schema: StreamSchema) -> None:
        values = records.column("payload")
        self._store(records, lambda part: decode_rows(values[part], schema).to_struct_array())

    def _add_any(self, records: pa.RecordBatch, schema: StreamSchema | None) -> None:
        """Add records in bulk where that is possible. The first of the others may make it possible for more."""
        step = FIRST_STEP
        tried = None
        while len(records):
            learned = self._encodings.version, self._json.seen, len(self._type_errors), len(self.long_values.fields)
            if learned != tried and len(records) >= SMALLEST_GROUP:
                tried = learned
                records = self._add_in_bulk(records, schema)
            self._add_singly(records[:step], schema)
            records = records[step:]
            step *= 8

    def _add_in_bulk(self, records: pa.RecordBatch, schema: StreamSchema | None) -> pa.RecordBatch:
        """Add the records that need no decision of their own, and return the others."""
        left = np.ones(len(records), np.bool_)
        ordinary = ~_has_any_header(records, (OLD_KEY_HEADER, NEW_KEY_HEADER))
        if self._decoding.latest:
            ordinary &= buffers.validity(records.column("key"))
        for values in self._encodings.decode(records.column("payload"), ordinary, only_tombstones=schema is not None):
            by_kind: dict[tuple[DataType, str | None], list[Group]] = {}
            for group in self._decided(records, values, schema):
                field = None if group.change.row is None else self._row_field(group.change)
                by_kind.setdefault((self._kind(group.shape), field), []).append(group)
            for (kind, field), groups in by_kind.items():
                rows = pa.nulls(len(values.numbers), arrow_type(kind)) if field is None else values.rows(field, kind)
                if self._is_from_database(groups[0].shape) and isinstance(groups[0].change.row, dict):
                    groups = without_doubts(groups, self._kept_columns(rows), self.long_values, self._decoding.carried)
                if groups:
                    left[self._store_groups(records, values, groups, rows)] = False
        return records if left.all() else records.filter(buffers.wrap(left.view(np.uint8)).cast(pa.bool_()))

    def _decided(self, records: pa.RecordBatch, values: Values, schema: StreamSchema | None) -> Iterator[Group]:
        """Apply the rules to the first record of each group, and yield the groups that they accept as they are."""
        for members in groups_of(values):
            try:
                shape, change = self._change(records.column("payload")[values.numbers[members[0]]].as_py(), schema)
            except BAD_VALUE:
                continue
            is_admitted = shape is None or self._type_errors.get(shape.kind, "") is None
            hides_omitted = bool(self._decoding.omission.names) and is_wrapper(dict(self._kind(shape).fields))
            if is_admitted and not hides_omitted and change.operation != "t":
                yield Group(members, shape, change)

    def _kind(self, shape: Shape | None) -> DataType:
        return self._json.seen.row if shape is None else shape.kind

    def _row_field(self, change: Change) -> str:
        """Return the field of a value that has the row, or "" if that is the whole value."""
        return row_field(change.operation) if self._decoding.debezium else ""

    def _kept_columns(self, rows: pa.StructArray) -> dict[str, pa.Array]:
        """Return the fields of rows, with nulls for those that are omitted."""
        omits = self._decoding.omission.omits
        return {name: pa.nulls(len(rows)) if omits(name) else each for name, each in children_of(rows).items()}

    def _store_groups(self, records: pa.RecordBatch, values: Values, groups: Sequence[Group], rows: pa.Array) -> Int64s:
        """Add the members of groups with rows of one type, in their order. Return their numbers among the records."""
        owners = np.full(len(rows), -1, np.int32)
        for index, group in enumerate(groups):
            owners[group.members] = index
        members = np.flatnonzero(owners >= 0)
        descriptions = pa.array([_description(each.change) for each in groups], pa.struct([*CHANGE, *EVENT]))
        changes = children_of(descriptions.take(buffers.wrap(owners[members])))
        if values.places is not None:
            position, committed = (_taken(each, members) for each in values.places)
            changes |= {POSITION: position, COMMITTED: committed, SOURCE_POSITION: position}
        numbers = values.numbers[members]
        self._store(_taken(records, numbers), _as_struct(_taken(rows, members)).__getitem__, pa.record_batch(changes))
        if self._decoding.latest:
            ends = {int(values.numbers[each.members[end]]) for each in groups if each.change.table for end in (0, -1)}
            for number in sorted(ends):
                self.sightings.add(number, *self._change(records.column("payload")[number].as_py(), None))
            self.sightings.locate(partial(self._places, records))
        return numbers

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
                except BAD_VALUE as error:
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
            if shape is None and row is not None:
                self._encodings.add_envelope(row)
            if change.row is None or (change.operation == "d" and self._decoding.latest):
                return Shape(NO_FIELDS), change if change.row is None else change._replace(row=None)
            return shape and Shape(dict(shape.kind.fields)[row_field(change.operation)], filled=shape.filled), change
        if shape is not None and shape.from_connect:
            rewritten = isinstance(row, dict) and row.get(DELETED_FIELD) in ("true", True) and not self._decoding.legacy
            if row is None or rewritten:
                return shape, Change("d", None if self._decoding.latest else row)
        if row is None and (shape is None or shape.kind.name == "struct"):
            raise ValueError("the value is null, but not a tombstone")
        flattened = shape is not None and shape.from_connect and shape.name.rpartition(".")[2] == "Value"
        if not flattened or not isinstance(row, dict):
            return shape, Change("u", row)
        return shape, Change("r" if row.get(OPERATION_FIELD) == "r" else "u", row, may_omit=True, table=Source())

    def _decode(self, value: bytes) -> tuple[Shape | None, Any]:
        if len(value) >= FRAME_BYTES and value[0] == 0:
            frame, body = value[:FRAME_BYTES], value[FRAME_BYTES:]
            if self._registry is None:
                raise ValueError(
                    f"the value names schema {int.from_bytes(frame)} of a schema registry; give the registry's URL"
                )
            if (decode := self._registry.decoder(int.from_bytes(frame))) is None:
                self._encodings.add_json(frame)
                return None, parse_json(body)
            shape, row = decode(body)
            self._encodings.add_registered(frame, decode, body, shape)
            return shape, row
        wrapper = self._wrappers.of(value)
        if wrapper is not None and wrapper.field is not None:
            if not self._decoding.legacy:
                self._encodings.add_connect(wrapper)
                return wrapper.decode(value)
            self.notices.add(LEGACY_NOTICE)
            if wrapper.payload(value).strip() == b"null":
                return Shape(NO_FIELDS, from_connect=True), None
        if wrapper is not None and self._decoding.debezium:
            self._encodings.add_json(wrapper.prefix, is_wrapped=True)
            return None, parse_json(wrapper.payload(value))
        return None, parse_json(value)

    def _is_from_database(self, shape: Shape | None) -> bool:
        return self._decoding.debezium or (shape is not None and shape.from_connect)

    def _row(self, records: pa.RecordBatch, number: int, shape: Shape | None, change: Change) -> _Row:
        decoding, row, deleted = self._decoding, self._decoding.omission.of_value(change.row), change.operation == "d"
        omitted = unavailable_fields(row) if self._is_from_database(shape) and isinstance(row, dict) else []
        if change.may_omit and isinstance(row, dict):
            moved = change.operation == "c" and None in row.values() and _has_header(records, number, OLD_KEY_HEADER)
            incomplete = moved or change.is_incomplete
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
        return _Row(number, row, _description(change, columns, rekeyed=rekeyed))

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
            except BAD_VALUE as error:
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
        except BAD_VALUE:  # after a colon, and in a library's message, the cause may quote the value
            return None, cause.partition(":")[0] if cause.startswith("the ") else "the value cannot be decoded"


def _description(change: Change, unavailable: Sequence[str] = (), *, rekeyed: bool = False) -> tuple[Any, ...]:
    """Return the values of the columns `CHANGE` and `EVENT`."""
    operation = None if change is TOMBSTONE else change.operation
    event = operation, change.position, change.table and change.table.name
    return change.operation == "d", *change.source, unavailable or None, rekeyed, *event


def _reveals(key_parts: set[str], value: Any) -> bool:
    text = as_text(value)
    if isinstance(value, str) and len(text) >= REVEALING_CHARACTERS:
        return any(text in part for part in key_parts)
    return text in key_parts


def _has_header(records: pa.RecordBatch, number: int, name: str) -> bool:
    headers = records.column("headers")[number].values if "headers" in records.schema.names else None
    return headers is not None and name in headers.field("key").to_pylist()


def _has_any_header(records: pa.RecordBatch, names: Sequence[str]) -> Mask:
    found = np.zeros(len(records), np.bool_)
    if "headers" in records.schema.names:
        headers = records.column("headers")
        matches = buffers.truth(pc.is_in(headers.flatten().field("key"), pa.array(names)))
        found[np.repeat(np.arange(len(records)), buffers.lengths_of(headers))[matches]] = True
    return found


def _taken(values: Any, indexes: Int64s) -> Any:
    """Select by ascending indexes, without a copy if they are consecutive."""
    if indexes[-1] - indexes[0] == len(indexes) - 1:
        return values[int(indexes[0]) : int(indexes[-1]) + 1]
    return values.take(buffers.wrap(indexes))


def _where(records: pa.RecordBatch, wanted: pa.Array) -> pa.RecordBatch:
    return records if wanted.false_count == 0 else records.filter(wanted)


def _array(values: Sequence[Any], kind: DataType, part: slice) -> pa.StructArray:
    return _as_struct(pa.array(values[part], arrow_type(kind)))


def _as_struct(values: pa.Array) -> pa.StructArray:
    """Return values as rows. One that is no struct becomes the column `value`."""
    return values if pa.types.is_struct(values.type) else pa.StructArray.from_arrays([values], ["value"])
