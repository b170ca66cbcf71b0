"""Converts whole columns of ingested data to their target types. Each value is kept exactly or refused.

The module `conversion` defines the rules. For speed, Arrow converts the common formats, where its result is the same.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import tzinfo

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...spark.zones import INSTANT, instants
from ...streams.formats import buffers
from .conversion import converter, is_numeric, skipped_time

Problems = dict[int, str]
"""The error message for each refused value, by row index."""

INTEGER = r"(0|-?[1-9]\d{0,17})"
FRACTION = r"-?(0|[1-9]\d*)(\.\d+)?"
DATE = r"[1-9]\d{3}-\d\d-\d\d"
LOCAL_TIME = DATE + r"[T ]\d\d:\d\d(:\d\d(\.\d{1,6})?)?"
OFFSET_TIME = LOCAL_TIME + r"(Z|[-+][01]\d:[0-5]\d)"
BOOLEAN = "(true|false|True|False|TRUE|FALSE)"
EXACT_DOUBLE_LENGTH = 15

_LOCAL = pa.timestamp("us")


def convert(values: pa.Array, kind: pa.DataType, zone: tzinfo, *, declared: bool = False) -> tuple[pa.Array, Problems]:
    """Cast a column to the type `kind`. Return the new column, with nulls for invalid values, and the errors by row.

    Raises `ValueError` if the types are incompatible. `conversion.converter` describes `zone` and `declared`.
    """
    source = values.type
    if source == kind:
        return values, {}
    if values.null_count == len(values):
        return pa.nulls(len(values), kind), {}
    if pa.types.is_nested(source) or pa.types.is_nested(kind):
        return _nested(values, kind, zone, declared)
    if source == pa.string():
        return _from_text(values, kind, zone, declared)
    if kind == pa.string():
        return values.cast(kind), {}
    if is_numeric(source) and is_numeric(kind):
        if _is_checked(source, kind):
            with suppress(pa.ArrowInvalid):
                return values.cast(kind), {}
        return _from_text(_number_text(values, kind), kind, zone, declared)
    if pa.types.is_temporal(source) != pa.types.is_temporal(kind):
        raise ValueError(f"a {source} is not a {kind}, because its unit is unknown; keep its type")
    return _time(values, kind, zone) if pa.types.is_timestamp(kind) else _round_trip(values, kind)


def matches(texts: pa.Array, pattern: str) -> buffers.Mask:
    return mask(pc.match_substring_regex(texts, f"^{pattern}$"))


def mask(flags: pa.Array) -> buffers.Mask:
    """Convert an Arrow boolean array to a NumPy mask. A null counts as false."""
    found: buffers.Mask = buffers.unwrap(flags.cast(pa.uint8()), np.bool_) & buffers.validity(flags)
    return found


def selected(values: pa.Array, rows: buffers.Mask) -> pa.Array:
    """Return the column with null in every row that the mask does not select."""
    if rows.sum() == len(values) - values.null_count:
        return values
    return values.take(buffers.wrap(np.arange(len(values)), valid=rows))


def exact_doubles(texts: pa.Array, numbers: buffers.Mask) -> buffers.Mask:
    """Return a mask of the `numbers` whose text certainly survives a round trip through a double."""
    short = np.diff(buffers.bounds_of(texts)) <= EXACT_DOUBLE_LENGTH
    if (long := numbers & ~short).any():
        short |= mask(pc.equal(selected(texts, long).cast(pa.float64()).cast(pa.string()), texts))
    return numbers & short


def _from_text(texts: pa.Array, kind: pa.DataType, zone: tzinfo, declared: bool) -> tuple[pa.Array, Problems]:
    left, parts, problems = buffers.validity(texts).copy(), [], {}
    for rows, parsed in _plain(texts, kind, declared):
        try:
            part = selected(texts, rows).cast(parsed)
        except pa.ArrowInvalid:  # such as 30 February
            continue
        if kind == INSTANT and parsed == _LOCAL:
            part, skipped = instants(part, zone)
            rows &= ~skipped
        parts.append(selected(part.cast(kind), rows))
        left &= ~rows
        if not left.any():
            break
    if left.any():
        function, others = converter(kind, zone, declared=declared), []
        for row, text in zip(np.flatnonzero(left).tolist(), selected(texts, left).drop_null().to_pylist(), strict=True):
            try:
                others.append(function(text))
            except ValueError as error:
                others.append(None)
                problems[row] = str(error)
        parts.append(buffers.spread(pa.array(others, kind), left))
    return parts[0] if len(parts) == 1 else pc.coalesce(*parts), problems


def _plain(texts: pa.Array, kind: pa.DataType, declared: bool) -> Iterator[tuple[buffers.Mask, pa.DataType]]:
    """For each text format that Arrow can parse directly, yield a mask of its rows and the type to parse them as."""
    if pa.types.is_integer(kind):
        yield matches(texts, INTEGER), kind
    elif pa.types.is_decimal(kind):
        whole = kind.precision - kind.scale
        digits = rf"(0|[1-9]\d{{0,{whole - 1}}})" if whole else "0"
        yield matches(texts, rf"-?{digits}(\.\d{{1,{kind.scale}}})?" if kind.scale else f"-?{digits}"), kind
    elif pa.types.is_floating(kind) and declared:
        yield matches(texts, r"-?\d{1,20}(\.\d+)?([eE](-\d\d?|\+?0?\d))?"), pa.float64()
    elif kind == pa.float64():
        yield exact_doubles(texts, matches(texts, FRACTION)), kind
    elif pa.types.is_boolean(kind):
        yield matches(texts, BOOLEAN), kind
    elif pa.types.is_date(kind):
        yield matches(texts, DATE), kind
    elif pa.types.is_timestamp(kind):
        yield matches(texts, LOCAL_TIME), _LOCAL
        if kind.tz:
            yield matches(texts, OFFSET_TIME), kind


def _is_checked(source: pa.DataType, kind: pa.DataType) -> bool:
    """Return whether Arrow's cast between two numeric types is safe, meaning that it never silently alters a value."""
    if pa.types.is_decimal(source) and pa.types.is_decimal(kind):
        return bool(source.precision + max(0, kind.scale - source.scale) <= 38)  # rescaling wraps at 128 bits
    return (source, kind) == (pa.float32(), pa.float64()) or not any(map(pa.types.is_floating, (source, kind)))


def _number_text(values: pa.Array, kind: pa.DataType) -> pa.Array:
    """Format numbers as text for parsing as the type `kind`. For an integer type, whole floats get no exponent."""
    if not (pa.types.is_floating(values.type) and pa.types.is_integer(kind)):
        return values.cast(pa.string())
    with suppress(pa.ArrowInvalid):
        return values.cast(pa.int64()).cast(pa.string())
    numbers = values.to_pylist()
    return pa.array([None if each is None else str(int(each) if each.is_integer() else each) for each in numbers])


def _time(values: pa.Array, kind: pa.DataType, zone: tzinfo) -> tuple[pa.Array, Problems]:
    zoned = pa.types.is_timestamp(values.type) and values.type.tz is not None
    if zoned and not kind.tz:
        raise ValueError("it has a time zone, which timestamp_ntz would drop; use timestamp")
    if zoned or not kind.tz:
        return values.cast(kind), {}
    converted, skipped = instants(values, zone)
    problems = {row: skipped_time(str(values[row]), zone) for row in np.flatnonzero(skipped).tolist()}
    return selected(converted, buffers.validity(values) & ~skipped), problems


def _round_trip(values: pa.Array, kind: pa.DataType) -> tuple[pa.Array, Problems]:
    converted = values.cast(kind)
    same = mask(pc.equal(converted.cast(values.type), values))
    altered = np.flatnonzero(buffers.validity(values) & ~same).tolist()
    return selected(converted, same), {row: f"{values[row]} is not a {kind}" for row in altered}


def _nested(values: pa.Array, kind: pa.DataType, zone: tzinfo, declared: bool) -> tuple[pa.Array, Problems]:
    if values.type.id != kind.id:
        raise ValueError(f"it is {values.type}")
    present, problems, children = values.drop_null(), Problems(), []
    rows = np.flatnonzero(buffers.validity(values))
    if pa.types.is_struct(kind):
        given = dict(zip(values.type.names, present.flatten(), strict=True))
        if extra := [name for name in given if name not in kind.names and given[name].null_count < len(present)]:
            raise ValueError(f"the schema has no field {extra[0]!r}")
        parts = [(f"{each.name}: ", given.get(each.name, pa.nulls(len(present))), each.type) for each in kind]
    else:
        bounds = buffers.bounds_of(present)
        items, rows = present.values[int(bounds[0]) : int(bounds[-1])], np.repeat(rows, np.diff(bounds))
        pairs = pa.types.is_map(kind)
        types = (kind.key_type, kind.item_type) if pairs else (kind.value_type,)
        parts = [("", *each) for each in zip(items.flatten() if pairs else [items], types, strict=True)]
    for prefix, child, target in parts:
        converted, found = convert(child, target, zone, declared=declared)
        children.append(converted)
        problems |= {int(rows[at]): prefix + problem for at, problem in found.items()}
    if pa.types.is_struct(kind):
        built = pa.Array.from_buffers(kind, len(present), [None], children=children)
    elif pa.types.is_map(kind) and children[0].null_count:
        raise ValueError(f"a key does not fit {kind.key_type}")
    else:
        make = pa.MapArray if pa.types.is_map(kind) else pa.ListArray
        built = make.from_arrays(buffers.wrap((bounds - bounds[0]).astype(np.int32)), *children, type=kind)
    return buffers.spread(built, buffers.validity(values)), problems
