"""Computes the statistics of a data file, for both table formats.

Readers skip files by them, and Spark even deletes whole files by them. So each one holds for every row, or is absent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ..columns import Path, fields_of
from ..storage.files import Storage

FIELD_ID = b"PARQUET:field_id"


class ColumnStatistics(NamedTuple):
    """The statistics of a column of scalars. None stands for unknown."""

    path: Path
    field_id: int | None
    kind: pa.DataType
    size: int
    nulls: int | None
    nans: int | None
    bounds: tuple[Any, Any] | None
    """The least and the greatest value, with text as bytes, and times and unscaled decimals as integers."""


class Statistics(NamedTuple):
    """The statistics of a file, including its deleted rows."""

    rows: int
    columns: Sequence[ColumnStatistics]
    offsets: Sequence[int]
    """The start of each row group."""


def count_nans(rows: pa.Table | pa.RecordBatch) -> dict[str, int]:
    """Count the NaNs of each top-level column of floats, which a Parquet footer does not show."""
    return {name: pc.sum(pc.is_nan(rows[name])).as_py() or 0 for name in _floats(rows.schema)}


def columns_with_nans(rows: pa.Table) -> set[str]:
    """Return the dotted paths of the floats that hold a NaN, outside lists and maps."""
    while any(map(pa.types.is_struct, rows.schema.types)):
        rows = rows.flatten()
    return {
        field.name
        for field, values in zip(rows.schema, rows.columns, strict=True)
        if pa.types.is_floating(field.type) and pc.any(pc.is_nan(values)).as_py()
    }


def footer_columns(schema: pa.Schema, with_nans: Collection[str]) -> list[str] | bool:
    """Return the columns whose statistics a Parquet footer may hold, as PyArrow's `write_statistics`.

    PyArrow's bounds leave out NaN, so `weight > 9` or `weight != 1` would skip a row group that has one.
    """
    if not with_nans:
        return True
    return [name for path, _ in _leaves(pa.struct(schema), ()) if (name := ".".join(path)) not in with_nans]


def _floats(schema: pa.Schema) -> list[str]:
    return [field.name for field in schema if pa.types.is_floating(field.type)]


def read_statistics(storage: Storage, path: str, *, floats: bool = True) -> Statistics:
    """Compute the statistics of an existing file. Without `floats`, only its footer is read."""
    nans = Counter[str]()
    with storage.open(path) as source, pq.ParquetFile(source) as file:
        if floats and (names := _floats(file.schema_arrow)):
            for rows in file.iter_batches(columns=names, use_threads=False):
                nans.update(count_nans(rows))
        return statistics_of(file.metadata, nans)


class Audit(NamedTuple):
    """The result of checking the bounds that a table has for a file."""

    statistics: Statistics
    wrong: list[str]
    """The columns with a value outside them."""


StoredBounds = Mapping[int, tuple[bytes | None, bytes | None]]
"""The lower and the upper bound by field id."""


def audit(storage: Storage, unit: Sequence[tuple[str, StoredBounds]]) -> list[Audit | None]:
    """Check files for the bounds that releases up to 0.5.0 stored without proof. The result is None if a file has none.

    Those releases ignored NaNs, and the row groups that lack bounds because of a long text.
    """
    results: list[Audit | None] = []
    for path, stored in unit:
        found = read_statistics(storage, path)
        doubtful = [each for each in found.columns if each.bounds is None and each.field_id in stored]
        wrong = [
            each.path[0] for each in doubtful if each.nans or _exceeds(storage, path, each, *stored[each.field_id or 0])
        ]
        results.append(Audit(found, wrong) if doubtful else None)
    return results


def _exceeds(storage: Storage, path: str, column: ColumnStatistics, lower: bytes | None, upper: bytes | None) -> bool:
    if len(column.path) > 1 or column.kind not in (pa.string(), pa.binary()):
        return False
    with storage.open(path) as source, pq.ParquetFile(source) as file:
        for rows in file.iter_batches(1024, columns=column.path, use_threads=False):
            values = rows[column.path[0]].cast(pa.binary())
            if pc.less(values, lower).true_count or pc.greater(values, upper).true_count:
                return True
    return False


def statistics_of(footer: pq.FileMetaData, nans: Mapping[str, int]) -> Statistics:
    """Combine the statistics of a file's row groups."""
    groups, columns = [footer.row_group(number) for number in range(footer.num_row_groups)], []
    for index, (path, field) in enumerate(_leaves(pa.struct(footer.schema.to_arrow_schema()), ())):
        chunks = [group.column(index) for group in groups]
        parts, nulls, bounds = [chunk.statistics for chunk in chunks], None, None
        own_nans = nans.get(field.name) if len(path) == 1 else None
        if not footer.schema.column(index).max_repetition_level and all(each and each.has_null_count for each in parts):
            nulls = sum(part.null_count for part in parts)
            # Engines order NaN after all numbers, so bounds without it would mislead them.
            if len(path) == 1 and (own_nans == 0 or not pa.types.is_floating(field.type)):
                bounds = _bounds(field.type, [part for part in parts if part.num_values])
        number, size = (field.metadata or {}).get(FIELD_ID), sum(chunk.total_compressed_size for chunk in chunks)
        columns.append(ColumnStatistics(path, number and int(number), field.type, size, nulls, own_nans, bounds))
    offsets = [each.column(0).dictionary_page_offset or each.column(0).data_page_offset for each in groups]
    return Statistics(footer.num_rows, columns, offsets)


def _leaves(kind: pa.DataType, path: Path) -> Iterator[tuple[Path, pa.Field]]:
    for name, field in fields_of(kind).items():
        yield from _leaves(field.type, (*path, name)) if pa.types.is_nested(field.type) else [((*path, name), field)]


def _bounds(kind: pa.DataType, parts: Sequence[pq.Statistics]) -> tuple[Any, Any] | None:
    if not parts or not all(part.has_min_max for part in parts):  # Parquet omits bounds above 4 KB
        return None
    lower, upper = [part.min_raw for part in parts], [part.max_raw for part in parts]
    if pa.types.is_decimal(kind) and isinstance(lower[0], bytes):
        lower, upper = ([int.from_bytes(each, signed=True) for each in some] for some in (lower, upper))
    if pa.types.is_floating(kind):
        return min(lower) or -0.0, max(upper) or 0.0
    return min(lower), max(upper)
