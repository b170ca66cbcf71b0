"""The columns of a table: how they evolve, and how Arrow arrays are converted to them. No I/O."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from .. import SchemaError
from ..spark.errors import OptionError
from ..streams.rows.evolution import merge
from ..streams.rows.types import DataType, array_of, leaves, map_of, struct_of
from ..streams.rows.vectors import arrow_type

Path = tuple[str, ...]
"""The names that lead to a nested column. Those within arrays and maps are `element`, `key` and `value`."""

VOID, STRING, NO_FIELDS = DataType("void"), DataType("string"), DataType("struct")
NESTED = ("struct", "array", "map")

KEY, PARTITION, OFFSET, TIMESTAMP, TXID, DELETED = "_key", "_partition", "_offset", "_timestamp", "_txid", "_deleted"
RECORD_COLUMNS = {
    KEY: DataType("binary"),
    PARTITION: DataType("int"),
    OFFSET: DataType("bigint"),
    TIMESTAMP: DataType("timestamp"),
    TXID: DataType("bigint"),
    DELETED: DataType("boolean"),
}
"""The columns that describe a record, as opposed to those of its value."""
HEADERS = "_headers"
HEADERS_TYPE = array_of(struct_of([("key", STRING), ("value", DataType("binary"))]))
OPERATION, SOURCE_POSITION, SOURCE_TABLE = "_operation", "_source_position", "_source_table"
OPTIONAL_COLUMNS = {
    "headers": {HEADERS: HEADERS_TYPE},
    "change_columns": {OPERATION: STRING, SOURCE_POSITION: DataType("bigint")},
    "source_tables": {SOURCE_TABLE: STRING},
}
"""The columns about a record that each option adds. The job sets the last one itself."""
OPTIONAL_TYPES = {name: kind for columns in OPTIONAL_COLUMNS.values() for name, kind in columns.items()}
CHANGE_TYPE = "_change_type"
"""The column of Delta's change feed that says what happened to a row."""
PLACEHOLDER = "_empty"
"""The only field of a struct that has had none, which Parquet cannot store. It is always null."""

MAX_COLUMNS = 2000
"""The limit on columns, nested ones included. It stops JSON objects with unbounded keys from ruining a table."""
MAX_DEPTH = 30
EXACT_IN_DOUBLE = 1 << 53

_SCALARS = {
    "null": "void", "bool": "boolean", "int8": "int", "int16": "int", "int32": "int", "int64": "bigint",
    "duration[us]": "bigint", "float": "float", "double": "double", "date32[day]": "date",
    "string": "string", "large_string": "string", "string_view": "string",
    "binary": "binary", "large_binary": "binary", "binary_view": "binary",
}  # fmt: skip
"""Column types by Arrow's name. Only types that both table formats have are used."""


@dataclass(frozen=True, slots=True)
class Columns:
    """A row type, and what limits its evolution. Columns are named by their dotted paths."""

    row: DataType = NO_FIELDS
    large: frozenset[str] = frozenset()
    """The `bigint` columns with a value that a `double` cannot hold exactly."""

    @classmethod
    def of(cls, rows: pa.StructArray) -> Columns:
        """Return the columns that hold these rows. Raises `SchemaError`."""
        large = [path for path, leaf in leaf_arrays(rows) if leaf.type == pa.int64() and _has_large(leaf)]
        return cls(column_type(rows.type), frozenset(large))

    def merged(self, other: Columns, *, unique_paths: bool = False) -> Columns:
        """Return the narrowest columns that hold the rows of both without loss. Raises `SchemaError`.

        - `unique_paths`: refuse a column `a.b` beside a column `a` with the field `b`, as Iceberg does.
        """
        if other.row == self.row and other.large <= self.large:
            return self
        large = self.large | other.large
        row = widened(self.row, other.row, (), large)
        if sum(1 for _ in leaves(row)) > MAX_COLUMNS:
            raise SchemaError(f"the table would exceed {MAX_COLUMNS:,} columns; declare a map for varying field names")
        seen: dict[str, Path] = {}
        for path, _ in walk(row) if unique_paths else ():
            if seen.setdefault(dotted := ".".join(path), path) != path:
                outer = max(path, seen[dotted], key=len)[:-1]
                raise SchemaError(f"Iceberg would have two columns {dotted}; {advice(outer)}")
        return Columns(row, large)


class TypeConflictError(SchemaError):
    """No type holds both a column's values and a new one."""

    def __init__(self, path: Path, both: str) -> None:
        super().__init__(f"the column {'.'.join(path)} would hold both {both}; {advice(path)}")


def advice(path: Path, kind: str = "string") -> str:
    """Return the remedy that gives a column this type."""

    def quoted(name: str) -> str:
        return name if re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII) else f"`{name.replace('`', '``')}`"

    for name in reversed(path[1:]):
        kind = f"array<{kind}>" if name == "element" else f"struct<{quoted(name)}:{kind}>"
    return f"declare it with --schema '{quoted(path[0])} {kind}'"


def widened(old: DataType, new: DataType, path: Path, large: frozenset[str] = frozenset()) -> DataType:
    """Return the narrowest type that keeps the values of both types distinct. Raises `SchemaError`."""
    if old == new or VOID in (old, new):
        return new if old == VOID else old
    if old.name == new.name and old.name in NESTED:
        if old.name == "map" and old.children[0] != new.children[0]:
            raise TypeConflictError(path, f"{old} and {new}")
        known = dict(old.fields)
        known |= {name: widened(known.get(name, VOID), kind, (*path, name), large) for name, kind in new.fields}
        return replace(old, fields=struct_of(known.items()).fields)
    try:
        wider = merge(old, new, convert=STRING not in (old, new))
    except SchemaError:
        raise TypeConflictError(path, f"{old!s:.60} and {new!s:.60}") from None
    if wider.name == "double" and ".".join(path) in large:
        raise TypeConflictError(path, "fractions and integers beyond 2^53")
    return replace(wider, renamed=False)


def walk(kind: DataType, path: Path = ()) -> Iterator[tuple[Path, DataType]]:
    """Yield every type within a type, outer ones first."""
    for name, child in kind.fields:
        yield (*path, name), child
        yield from walk(child, (*path, name))


def retyped(kind: DataType, types: Mapping[str, DataType], path: str = "") -> DataType:
    """Replace the types at these dotted paths."""
    fields = ((name, types.get(path + name) or retyped(child, types, f"{path}{name}.")) for name, child in kind.fields)
    return replace(kind, fields=tuple(fields)) if types and kind.fields else kind


def overlap(kind: DataType, other: DataType) -> DataType:
    """Return a type without the fields that `other` lacks."""
    if kind.name != other.name or kind.name not in NESTED:
        return kind
    known = dict(other.fields)
    return replace(
        kind, fields=tuple((name, overlap(each, known[name])) for name, each in kind.fields if name in known)
    )


def column_type(kind: pa.DataType, depth: int = 0) -> DataType:
    """Return the column type for an Arrow type. Raises `SchemaError`."""
    if depth > MAX_DEPTH:
        raise SchemaError(f"the value has more than {MAX_DEPTH} levels")
    if pa.types.is_struct(kind):
        return struct_of((field.name, column_type(field.type, depth + 1)) for field in kind)
    if pa.types.is_map(kind):
        return map_of(column_type(kind.key_type, depth + 1), column_type(kind.item_type, depth + 1))
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return array_of(column_type(kind.value_type, depth + 1))
    if pa.types.is_decimal(kind):
        return DataType("decimal", (), kind.precision, kind.scale)
    if pa.types.is_timestamp(kind):
        return DataType("timestamp" if kind.tz else "timestamp_ntz")
    if str(kind) not in _SCALARS:
        raise SchemaError(f"columns of type {kind} are not supported")
    return DataType(_SCALARS[str(kind)])


def checked_row(schema: pa.Schema, table: str) -> DataType:
    """Return the columns of a table. Raises `OptionError` if its owner has added one that the job cannot write."""
    for field in schema:
        try:
            column_type(field.type)
        except SchemaError as error:
            raise OptionError(
                f"the job cannot write the column {field.name} of {table}, because {error}; "
                "drop it, and add it as a string or as binary"
            ) from None
    return column_type(pa.struct(schema))


def storable(kind: DataType, *, keep_empty: bool) -> DataType | None:
    """Return a type that Parquet can store, without the fields that have held only nulls, or None if nothing is left.

    With `keep_empty`, structs get a placeholder and arrays hold strings, if they have had only empty values.
    """
    if kind.name not in NESTED:
        return None if kind == VOID else kind
    missing = STRING if keep_empty and kind.name != "struct" else None
    children = ((name, storable(child, keep_empty=keep_empty) or missing) for name, child in kind.fields)
    fields = tuple((name, child) for name, child in children if child is not None)
    if not fields or (kind.name == "map" and len(fields) < 2):
        return struct_of([(PLACEHOLDER, DataType("boolean"))]) if keep_empty else None
    return replace(kind, fields=fields)


def changed_types(old: DataType, new: DataType) -> dict[Path, tuple[DataType, DataType]]:
    """Return the old and the new type of each column whose type differs by more than added fields."""
    known = {} if old == new else dict(walk(old))
    pairs = ((path, known[path], kind) for path, kind in walk(new) if path in known)
    return {path: (was, now) for path, was, now in pairs if replace(was, fields=()) != replace(now, fields=())}


def schema_of(row: DataType) -> pa.Schema:
    return pa.schema(arrow_type(row))


def leaf_arrays(values: pa.Array, path: str = "") -> Iterator[tuple[str, pa.Array]]:
    """Yield the arrays of scalars within an array, under the paths that `leaves` gives them."""
    if pa.types.is_struct(values.type):
        for field, child in zip(values.type, values.flatten(), strict=True):
            yield from leaf_arrays(child, f"{path}{field.name}.")
    elif pa.types.is_map(values.type):
        yield from leaf_arrays(values.keys, f"{path}key.")
        yield from leaf_arrays(values.items, f"{path}value.")
    elif pa.types.is_list(values.type):
        yield from leaf_arrays(values.flatten(), f"{path}element.")
    else:
        yield path[:-1], values


def _has_large(numbers: pa.Array) -> bool:
    return any(abs(bound or 0) > EXACT_IN_DOUBLE for bound in pc.min_max(numbers).as_py().values())


def conformed(rows: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """Convert rows to a schema, matching fields by name. Missing ones are null, and others are dropped."""
    names = set(rows.schema.names)
    arrays = [
        converted(rows.column(field.name), field.type) if field.name in names else pa.nulls(len(rows), field.type)
        for field in schema
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=schema)


def converted(values: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert an array to a type, matching struct fields by name. Raises `ArrowInvalid` instead of losing digits."""
    if values.type == kind:
        return values
    if values.null_count == len(values):
        return pa.nulls(len(values), kind)
    if kind == pa.string() and column_type(values.type) != STRING:
        return pa.array([None if each is None else as_text(each) for each in values.to_pylist()], kind)
    if not pa.types.is_nested(kind):
        return values.cast(kind)
    found = children_of(values)
    children = [
        converted(found[name], field.type) if name in found else pa.nulls(len(values), field.type)
        for name, field in fields_of(kind).items()
    ]
    return assembled(values, kind, children)


def as_text(value: Any, *, quoted: bool = False) -> str:
    """Return a typed value for a `string` column: nested ones as JSON, bytes as Base64, and times as ISO 8601."""
    if isinstance(value, dict):
        members = [(name, each) for name, each in value.items() if each is not None]
        return "{" + ",".join(":".join(as_text(part, quoted=True) for part in pair) for pair in members) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(as_text(each, quoted=True) for each in value) + "]"
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, bytes):
        value = base64.b64encode(value).decode()
    elif hasattr(value, "isoformat"):
        value = value.isoformat()
    return value if isinstance(value, str) and not quoted else json.dumps(value, ensure_ascii=False, default=str)


def fields_of(kind: pa.DataType) -> dict[str, pa.Field]:
    """Return the fields within an Arrow type, under their names in a `Path`."""
    if pa.types.is_struct(kind):
        return {field.name: field for field in kind}
    if pa.types.is_map(kind):
        return {"key": kind.key_field, "value": kind.item_field}
    return {"element": kind.value_field} if pa.types.is_nested(kind) else {}


def with_fields(kind: pa.DataType, fields: list[pa.Field]) -> pa.DataType:
    """Return a nested Arrow type with other fields."""
    if pa.types.is_struct(kind):
        return pa.struct(fields)
    return pa.map_(fields[0].with_nullable(False), fields[1]) if pa.types.is_map(kind) else pa.list_(*fields)


def children_of(values: pa.Array) -> dict[str, pa.Array]:
    """Return the arrays within a nested array, under their names in a `Path`."""
    if pa.types.is_struct(values.type):
        return dict(zip(fields_of(values.type), values.flatten(), strict=True))
    return {"key": values.keys, "value": values.items} if pa.types.is_map(values.type) else {"element": values.values}


def with_children(values: pa.Array, children: Mapping[str, pa.Array]) -> pa.Array:
    """Return a nested array with other children."""
    kind = with_fields(values.type, [pa.field(name, child.type) for name, child in children.items()])
    return assembled(values, kind, list(children.values()))


def assembled(like: pa.Array, kind: pa.DataType, children: list[pa.Array]) -> pa.Array:
    """Return a nested array of these children, with the nulls and the lengths of `like`."""
    if pa.types.is_struct(kind):
        return pa.Array.from_buffers(kind, len(like), [like.is_valid().buffers()[1]], children=children)
    if pa.types.is_map(kind):
        children = [pa.StructArray.from_arrays(children, fields=[kind.key_field, kind.item_field])]
    buffers = [like.is_valid().buffers()[1], pa.array(like.offsets.to_numpy(), pa.int32()).buffers()[1]]
    return pa.Array.from_buffers(kind, len(like), buffers, children=children)
