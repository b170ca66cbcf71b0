"""The rows of a Parquet file, in types that Spark has. Arrow reads them, because Spark refuses nanosecond columns."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql.pandas.types import from_arrow_type

from ... import SchemaError
from ...spark.errors import OptionError
from ...spark.typed import stored_type
from ...streams.rows.evolution import merge
from ...streams.rows.vectors import arrow_type

BATCH_ROWS, BATCH_BYTES = 8192, 4 << 20
_WIDER = {
    pa.uint8(): pa.int16(),
    pa.uint16(): pa.int32(),
    pa.uint32(): pa.int64(),
    pa.uint64(): pa.decimal128(20, 0),
    pa.float16(): pa.float32(),
    pa.date64(): pa.date32(),
    pa.large_string(): pa.string(),
    pa.string_view(): pa.string(),
    pa.large_binary(): pa.binary(),
    pa.binary_view(): pa.binary(),
}


def needs_spark(stream: pa.NativeFile) -> bool:
    """Return whether a Parquet file uses Spark's legacy calendar, or a type that only Spark can decode."""
    footer = pq.read_metadata(stream).metadata or {}
    schema = footer.get(b"org.apache.spark.sql.parquet.row.metadata", b"")
    special = re.search(rb'[tT]ype":"(variant|udt|interval|geo)', schema)
    return bool(special) or any(key.startswith(b"org.apache.spark.legacy") for key in footer)


def row_group_starts(stream: pa.NativeFile, size: int) -> list[tuple[int, int]]:
    """Return (row group, row number) split points about `size` bytes apart, the last being the Parquet file's end."""
    metadata, starts, row, waiting = pq.read_metadata(stream), [], 1, 0
    for number in range(metadata.num_row_groups):
        if waiting >= size:
            starts.append((number, row))
            waiting = 0
        group = metadata.row_group(number)
        row, waiting = row + group.num_rows, waiting + group.total_byte_size
    return [*starts, (metadata.num_row_groups, row)]


def spark_types(stream: pa.NativeFile) -> dict[str, pa.DataType]:
    file = pq.ParquetFile(stream)
    int96 = any(column.physical_type == "INT96" for column in file.schema)
    return {field.name: _spark_type(field.type, int96) for field in file.schema_arrow}


def in_spark_type(values: pa.Array, own: pa.DataType, wanted: pa.DataType) -> pa.Array:
    """Cast a Parquet column to the Spark-compatible type `own`. To keep its nanoseconds, a timestamp column is not cast
    if it is already text or will be stored as text (`wanted` is string). Raises `pa.ArrowException`."""
    textual = pa.types.is_timestamp(own) and pa.string() in (wanted, values.type)
    return values if textual else values.cast(own)


def parquet_columns(stream: pa.NativeFile, warn: Callable[[str], None]) -> dict[str, pa.DataType]:
    """Return a Parquet file's column types, with string for timestamps that need nanoseconds. Raises `ValueError`."""
    file, columns = pq.ParquetFile(stream), spark_types(stream)
    if len(columns) < len(file.schema_arrow):
        raise ValueError("two columns have the same name")
    times = [field.name for field in file.schema_arrow if pa.types.is_timestamp(field.type) and field.type.unit == "ns"]
    for batch in parquet_batches(stream, times) if times else ():
        for name in times:
            values = batch[name]
            if columns[name] != pa.string() and (
                values.type == pa.string() or _any_nanos(values.cast(columns[name], safe=False), values)
            ):
                warn(f"the column {name} has nanoseconds, which a Spark timestamp cannot hold; it is read as text")
                columns[name] = pa.string()
    return columns


def parquet_batches(
    stream: pa.NativeFile, columns: list[str] | None = None, groups: range | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield a Parquet file's rows in order, as Arrow batches. Raises `ValueError`.

    An INT96 timestamp column with sub-microsecond digits becomes text, as Arrow's nanoseconds overflow after 2262.
    """
    options = {"page_checksum_verification": True, "buffer_size": 1 << 20, "pre_buffer": False}
    file, fine = (pq.ParquetFile(stream, coerce_int96_timestamp_unit=unit, **options) for unit in ("us", "ns"))
    fields = zip(file.schema_arrow, fine.schema_arrow, strict=True)
    int96 = [one.name for one, other in fields if one.type != other.type and (columns is None or one.name in columns)]
    for number in range(file.num_row_groups) if groups is None else groups:
        group = file.metadata.row_group(number)
        rows = max(1, min(BATCH_ROWS, BATCH_BYTES * group.num_rows // max(1, group.total_byte_size)))
        nanos = fine.iter_batches(rows, [number], int96, use_threads=False)
        for batch in file.iter_batches(rows, [number], columns, use_threads=False):
            yield _with_nanos(batch, next(nanos).select(int96)) if int96 else batch


def row_texts(batch: pa.RecordBatch) -> list[bytes]:
    """Return a text for each row that is equal for equal rows, whatever the order of columns, or added null ones."""
    columns = {
        name.lower(): (column.cast(pa.string()) if pa.types.is_temporal(column.type) else column).to_pylist()
        for name, column in zip(batch.schema.names, batch.columns, strict=True)
    }
    names = sorted(columns)
    rows = ([(name, columns[name][row]) for name in names] for row in range(batch.num_rows))
    return [repr([pair for pair in row if pair[1] is not None]).encode() for row in rows]


def _with_nanos(batch: pa.RecordBatch, nanos: pa.RecordBatch) -> pa.RecordBatch:
    for name in nanos.schema.names:
        if not _any_nanos(batch[name], nanos[name]):
            continue
        if pa.types.is_nested(batch[name].type):
            raise ValueError(f"the column {name} has nested times with nanoseconds; convert them to text or round them")
        digits = pc.utf8_lpad(_remainder(batch[name], nanos[name]).cast(pa.string()), 3, "0")
        text = pc.binary_join_element_wise(batch[name].cast(pa.timestamp("us")).cast(pa.string()), digits, "")
        batch = batch.set_column(batch.schema.get_field_index(name), name, text)
    return batch


def _any_nanos(micros: pa.Array, nanos: pa.Array) -> bool:
    """Return whether any timestamp has sub-microsecond digits, given one column read at both precisions."""
    if pa.types.is_struct(nanos.type):
        return any(map(_any_nanos, micros.flatten(), nanos.flatten()))
    if pa.types.is_nested(nanos.type):
        return _any_nanos(micros.values, nanos.values)
    if not pa.types.is_timestamp(nanos.type) or micros.type.unit == nanos.type.unit:
        return False
    return bool(pc.any(pc.not_equal(_remainder(micros, nanos), 0)).as_py())


def _remainder(micros: pa.Array, nanos: pa.Array) -> pa.Array:
    """Return each timestamp's sub-microsecond part in nanoseconds. This is correct even if `nanos` overflowed."""
    return pc.subtract(nanos.cast(pa.int64()), pc.multiply(micros.cast(pa.int64()), 1000))


def common_type(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    """Return a common type for a column whose type differs between files. Raises `ValueError` if there is none."""
    if pa.string() in (one, other) and any(map(pa.types.is_timestamp, (one, other))):
        return pa.string()
    if pa.types.is_struct(one) and pa.types.is_struct(other):
        fields = {field.name: field.type for field in one}
        fields |= {each.name: common_type(fields.get(each.name, pa.null()), each.type) for each in other}
        return pa.struct(fields)
    if pa.types.is_list(one) and pa.types.is_list(other):
        return pa.list_(common_type(one.value_type, other.value_type))
    try:
        schemas = [pa.schema({"column": each}) for each in (one, other)]
        found = pa.unify_schemas(schemas, promote_options="permissive").types[0]
    except pa.ArrowException:
        found = None
    if found is None or ("decimal" in f"{one}{other}" and "decimal128" not in str(found)):
        raise ValueError(f"is {other} here and {one} in earlier data; name its type in the schema")
    return found


def evolved_type(stored: pa.DataType, found: pa.DataType, *, widen: bool) -> pa.DataType:
    """Return a stream's column type `stored`, extended by any new struct fields in a file's column type `found`. With
    `widen`, numeric types are also widened to fit the file's values."""
    if pa.types.is_struct(stored) and pa.types.is_struct(found):
        fields = {field.name: field.type for field in stored}
        for each in found:
            fields[each.name] = evolved_type(fields.get(each.name, pa.null()), each.type, widen=widen)
        return pa.struct(fields)
    if pa.types.is_list(stored) and pa.types.is_list(found):
        return pa.list_(evolved_type(stored.value_type, found.value_type, widen=widen))
    if pa.types.is_map(stored) and pa.types.is_map(found):
        return pa.map_(stored.key_type, evolved_type(stored.item_type, found.item_type, widen=widen))
    if pa.types.is_null(stored):
        return found
    with suppress(SchemaError, OptionError):
        if widen and pa.string() not in (stored, found):
            old, new = (stored_type(from_arrow_type(each, prefer_timestamp_ntz=True)) for each in (stored, found))
            return arrow_type(merge(old, new, convert=True))
    return stored


def without_nulls(kind: pa.DataType) -> pa.DataType:
    """Return an Arrow type with every null type in it, at any depth, replaced by string."""
    return _map_leaves(kind, lambda leaf: pa.string() if pa.types.is_null(leaf) else leaf)


def _spark_type(kind: pa.DataType, int96: bool) -> pa.DataType:
    def convert(leaf: pa.DataType) -> pa.DataType:
        if pa.types.is_timestamp(leaf):
            return pa.timestamp("us", "UTC" if leaf.tz or (int96 and leaf.unit == "ns") else None)
        if pa.types.is_decimal(leaf):
            return pa.decimal128(leaf.precision, leaf.scale) if leaf.precision <= 38 else pa.string()
        if pa.types.is_duration(leaf):
            return pa.duration("us")
        if pa.types.is_time(leaf):
            return pa.string()
        return pa.binary() if pa.types.is_fixed_size_binary(leaf) else _WIDER.get(leaf, leaf)

    return _map_leaves(kind, convert)


def _map_leaves(kind: pa.DataType, convert: Callable[[pa.DataType], pa.DataType]) -> pa.DataType:
    if isinstance(kind, pa.BaseExtensionType):
        return _map_leaves(kind.storage_type, convert)
    if pa.types.is_dictionary(kind):
        return _map_leaves(kind.value_type, convert)
    if pa.types.is_struct(kind):
        return pa.struct([(field.name, _map_leaves(field.type, convert)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(_map_leaves(kind.key_type, convert), _map_leaves(kind.item_type, convert))
    return pa.list_(_map_leaves(kind.value_type, convert)) if pa.types.is_nested(kind) else convert(kind)
