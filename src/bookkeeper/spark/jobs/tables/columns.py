"""The columns of a table: how they evolve, and how Arrow arrays are converted to them. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from .... import SchemaError
from ....streams.internal import DataType, array_of, arrow_type, changes, leaves, map_of, merge, struct_of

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
    """A row type, and what limits its evolution."""

    row: DataType = DataType("struct")  # noqa: RUF009
    large: frozenset[str] = frozenset()
    """The `bigint` columns with a value that a `double` cannot hold exactly."""

    @classmethod
    def of(cls, rows: pa.StructArray) -> Columns:
        """Return the columns that hold these rows. Raises `SchemaError`."""
        large = [path for path, leaf in leaf_arrays(rows) if leaf.type == pa.int64() and count_large(leaf)]
        return cls(column_type(rows.type), frozenset(large))

    def merged(self, other: Columns) -> Columns:
        """Return the narrowest columns that hold the rows of both without loss. Raises `SchemaError`."""
        if other.row == self.row and other.large <= self.large:
            return self
        row, large = merge(self.row, other.row, convert=True), self.large | other.large
        kinds = dict(leaves(row))
        if len(kinds) > MAX_COLUMNS:
            raise SchemaError(f"the table would exceed {MAX_COLUMNS:,} columns; declare a map for varying field names")
        for path, kind in (*leaves(self.row), *leaves(other.row)):
            if kind.name not in ("void", "string") and kinds[path].name == "string":
                raise SchemaError(f"the column {path} would hold both text and numbers")
            if path in large and kinds[path].name == "double":
                raise SchemaError(f"the column {path} would hold both fractions and integers beyond 2^53")
        return Columns(row, large)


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


def storable(kind: DataType) -> DataType | None:
    """Remove the parts of a type that have held only nulls and empty values. Returns None if nothing is left."""
    if kind.name not in ("struct", "array", "map"):
        return None if kind.name == "void" else kind
    fields = tuple((name, kept) for name, child in kind.fields if (kept := storable(child)) is not None)
    if not fields or (kind.name == "map" and len(fields) < 2):
        return None
    return replace(kind, fields=fields)


def is_widened(old: DataType, new: DataType) -> bool:
    """Return whether a column has changed its type, so that files written with `old` must be rewritten."""
    return any(changes(old, new, added=False))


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


def count_large(numbers: pa.Array, limit: float = EXACT_IN_DOUBLE) -> int:
    """Count the numbers whose magnitude exceeds `limit`."""
    return pc.sum(pc.or_(pc.greater(numbers, limit), pc.less(numbers, -limit))).as_py() or 0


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
    if pa.types.is_map(kind) and pa.types.is_struct(values.type):
        return _as_map(values, kind)
    if pa.types.is_nested(kind) and _shape(values.type) != _shape(kind):
        raise pa.ArrowInvalid(f"a value of type {values.type} does not fit the type {kind}")
    if pa.types.is_struct(kind):
        found = {field.name: values.field(index) for index, field in enumerate(values.type)}
        children = [
            converted(found[field.name], field.type) if field.name in found else pa.nulls(len(values), field.type)
            for field in kind
        ]
        return pa.Array.from_buffers(kind, len(values), [values.is_valid().buffers()[1]], children=children)
    if pa.types.is_map(kind):
        pairs = [converted(values.keys, kind.key_type), converted(values.items, kind.item_type)]
        return _with_elements(values, kind, pa.StructArray.from_arrays(pairs, fields=[kind.key_field, kind.item_field]))
    if pa.types.is_list(kind):
        values = values.cast(pa.list_(values.type.value_field)) if pa.types.is_large_list(values.type) else values
        return _with_elements(values, kind, converted(values.values, kind.value_type))
    if pa.types.is_timestamp(kind) and kind.tz and pa.types.is_string(values.type):
        zoned = pc.match_substring_regex(values, r"[T ].*[Z+-]")
        return pc.if_else(zoned, values, None).cast(kind).fill_null(
            pc.if_else(zoned, None, values).cast(pa.timestamp("us")).cast(kind)
        )  # fmt: skip
    return values.cast(kind)


def _shape(kind: pa.DataType) -> str:
    """Return the name of a type without its parameters, such as `list`."""
    return str(kind).partition("<")[0].removeprefix("large_")


def _as_map(objects: pa.StructArray, kind: pa.DataType) -> pa.Array:
    """Convert a struct to a map that has its non-null fields."""
    children = objects.flatten()
    present = [pc.indices_nonzero(child.is_valid()).to_numpy().astype(np.int64) for child in children]
    rows = np.concatenate([np.zeros(0, np.int64), *present])
    order = np.argsort(rows, kind="stable")
    names = pa.array([field.name for field in objects.type], pa.string()).cast(kind.key_type)
    keys = names.take(np.repeat(np.arange(len(names)), list(map(len, present)))[order])
    parts = [converted(child.drop_null(), kind.item_type) for child in children]
    items = pa.concat_arrays([pa.nulls(0, kind.item_type), *parts]).take(order)
    offsets = pa.array(np.searchsorted(rows[order], np.arange(len(objects) + 1)), pa.int32())
    pairs = pa.StructArray.from_arrays([keys, items], fields=[kind.key_field, kind.item_field])
    buffers = [objects.is_valid().buffers()[1], offsets.buffers()[1]]
    return pa.Array.from_buffers(kind, len(objects), buffers, children=[pairs])


def _with_elements(lists: pa.Array, kind: pa.DataType, elements: pa.Array) -> pa.Array:
    return pa.Array.from_buffers(kind, len(lists), lists.buffers()[:2], offset=lists.offset, children=[elements])
