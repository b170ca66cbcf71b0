"""Converts a file's statistics to the metrics of Iceberg's manifests, and checks stored ones. No I/O."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

import pyarrow as pa
from pyiceberg.io.pyarrow import MetricModeTypes, StatisticsCollector
from pyiceberg.manifest import DATA_FILE_TYPE, DataFile
from pyiceberg.utils.truncate import truncate_upper_bound_binary_string, truncate_upper_bound_text_string

from ..statistics import Statistics

_MAPS = ("column_sizes", "value_counts", "null_value_counts", "nan_value_counts", "lower_bounds", "upper_bounds")


def metrics(statistics: Statistics | None, plan: Mapping[int, StatisticsCollector]) -> dict[str, Any]:
    """Return the fields of a manifest's entry. `plan` has the owner's choice of metrics for each column."""
    assert statistics is not None
    found: dict[str, Any] = {name: {} for name in _MAPS}
    for column in statistics.columns:
        if column.field_id is None or column.field_id not in plan:
            continue
        mode, values = plan[column.field_id].mode, list[Any]([column.size])
        if mode.type != MetricModeTypes.NONE and (column.nulls is not None or column.nans):
            # If the counts show that all values are NaN, Iceberg skips the file for `weight > 9`, which NaN satisfies.
            values += None if column.nans == statistics.rows else statistics.rows, column.nulls, column.nans
            if mode.type != MetricModeTypes.COUNTS and column.bounds is not None:
                values += _encoded(column.kind, *column.bounds, mode.length)
        for name, value in zip(_MAPS, values, strict=False):
            if value is not None:
                found[name][column.field_id] = value
    return found | {"record_count": statistics.rows, "split_offsets": list(statistics.offsets)}


def _encoded(kind: pa.DataType, lower: Any, upper: Any, length: int | None) -> list[bytes]:
    """Return both bounds in Iceberg's binary form, or neither if the upper one cannot be shortened."""
    if kind == pa.string():
        text = truncate_upper_bound_text_string(upper.decode(), length)
        return [] if text is None else [lower.decode()[:length].encode(), text.replace("\ud800", "\ue000").encode()]
    if kind == pa.binary():
        data = truncate_upper_bound_binary_string(upper, length)
        return [] if data is None else [lower[:length], data]
    if pa.types.is_decimal(kind):
        return [each.to_bytes(max(each, ~each).bit_length() // 8 + 1, signed=True) for each in (lower, upper)]
    codes = {32: "<f", 64: "<d"} if pa.types.is_floating(kind) else {1: "?", 32: "<i", 64: "<q"}
    return [struct.pack(codes[kind.bit_width], each) for each in (lower, upper)]


def with_metrics(file: DataFile, found: Mapping[str, Any]) -> DataFile:
    """Return a copy of a manifest's entry that has only these metrics."""
    kept = {field.name: file[at] for at, field in enumerate(DATA_FILE_TYPE[2].fields) if field.name not in _MAPS}
    copy = DataFile.from_args(**{**kept, **found})
    copy.spec_id = file.spec_id
    return copy


def stored_bounds(file: DataFile) -> dict[int, tuple[bytes | None, bytes | None]]:
    lower, upper = file.lower_bounds or {}, file.upper_bounds or {}
    return {number: (lower.get(number), upper.get(number)) for number in {*lower, *upper}}
