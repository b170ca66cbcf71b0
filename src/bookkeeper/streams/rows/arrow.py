"""Arrow record batches to and from the records of a typed stream. Needs numpy and pyarrow."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from ..errors import SchemaError
from ..formats import buffers
from . import vectors
from .schema import HEADER_SIZE, StreamSchema, header_of
from .types import DataType


def arrow_schema(schema: StreamSchema) -> pa.Schema:
    return pa.schema(vectors.arrow_type(schema.row))


def encode_rows(batch: pa.RecordBatch, row: DataType) -> pa.Array:
    """Encode each row of an Arrow batch as an Avro payload, using the row schema `row`. Raises `SchemaError`."""
    batch = batch.select([name for name, _ in row.fields])
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid as error:
            raise SchemaError(
                f"the column {name} has an invalid value ({error}); cast strings that are not UTF-8 to binary"
            ) from None
    parts: vectors.Parts = [header_of(row)]
    for (name, kind), column in zip(row.fields, batch.columns, strict=True):
        try:
            parts += vectors.write_nullable(kind, column)
        except pa.ArrowInvalid as error:
            raise SchemaError(f"the column {name} is stored as {kind}, which cannot hold a value: {error}") from None
    return buffers.join(parts, batch.num_rows)


def decode_rows(
    values: pa.Array,
    schema: StreamSchema,
    wanted: DataType | None = None,
    *,
    strict: bool = True,
    partial: bool = False,
) -> pa.RecordBatch:
    """Decode Avro-encoded rows into an Arrow batch. A null value gives null in every column. Raises `SchemaError`.

    - `wanted`: the columns to return, by default all. Those that a row was written without are null.
    - `strict`: if false, a value that cannot be decoded counts as null.
    - `partial`: do not verify the other columns, which is faster.
    """
    wanted = wanted or schema.row
    assert values.type == pa.binary()
    try:
        rows = _by_columns(values, schema, wanted, partial)
    except (ValueError, IndexError):
        rows = _by_rows(values.to_pylist(), schema, wanted, strict)
    columns = [rows.field(index) for index in range(len(wanted.fields))]  # a null row is null in its fields too
    return pa.RecordBatch.from_arrays(columns, schema=pa.schema(rows.type))


def _by_columns(values: pa.Array, schema: StreamSchema, wanted: DataType, partial: bool) -> pa.Array:
    data, bounds, valid = buffers.data_of(values), buffers.bounds_of(values), buffers.validity(values)
    starts, ends = bounds[:-1][valid], bounds[1:][valid]
    headers = buffers.gather(data, starts, f"S{HEADER_SIZE}")
    reader = vectors.Reader(data, int((bounds[-1] - bounds[0]) / vectors.BYTES_PER_STEP))
    chunks, indexes = [], []
    for header, version in schema.by_header.items():
        rows = np.flatnonzero(headers == header)
        if len(rows):
            chunk, reached = (reader.pick if partial else reader.read)(version, wanted, starts[rows] + HEADER_SIZE)
            if (reached > ends[rows] if partial else reached != ends[rows]).any():
                raise ValueError("a row does not end with its record")
            chunks.append(chunk)
            indexes.append(rows)
    if not chunks or sum(map(len, chunks)) != len(starts):
        raise ValueError("no rows, or an unknown header")
    if len(chunks) > 1:
        chunks = [pa.concat_arrays(chunks).take(buffers.wrap(np.argsort(np.concatenate(indexes))))]
    return buffers.spread(chunks[0], valid)


def _by_rows(values: list[bytes | None], schema: StreamSchema, wanted: DataType, strict: bool) -> pa.Array:
    try:
        return _column(wanted, [None if value is None else schema.primitives(value, wanted) for value in values])
    except (SchemaError, pa.ArrowInvalid, OverflowError) as error:
        if strict:
            raise SchemaError(str(error)) from None
    if len(values) == 1:
        return pa.nulls(1, vectors.arrow_type(wanted))
    half = len(values) // 2
    return pa.concat_arrays([_by_rows(part, schema, wanted, strict) for part in (values[:half], values[half:])])


def _column(kind: DataType, values: list[Any]) -> pa.Array:
    """Build an Arrow array from Avro's primitive values."""
    present = [value for value in values if value is not None]
    if kind.name == "void" or not present:
        return pa.nulls(len(values), vectors.arrow_type(kind))
    match kind.name:
        case "struct":
            children = [_column(child, [row.get(name) for row in present]) for name, child in kind.fields]
            array = vectors.structs(kind, children, len(present))
        case "array" | "map":
            items = [item for value in present for item in value]
            children = [
                _column(child, items if kind.name == "array" else [pair[name] for pair in items])
                for name, child in kind.fields
            ]
            array = vectors.collections(kind, children, np.fromiter(map(len, present), np.int64))
        case "decimal":
            array = vectors.decimals(kind, np.frombuffer(b"".join(present), np.uint8))
        case _:
            return pa.array(values, vectors.arrow_type(kind))
    return buffers.spread(array, np.array([value is not None for value in values]))
