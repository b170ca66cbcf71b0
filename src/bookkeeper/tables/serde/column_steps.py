"""Converts whole columns to dates, times and decimals. Each step covers the usual values of a conversion that
`conversions`, `logical_types` or fastavro defines for single ones. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from ...streams.rows.types import DataType
from ...streams.rows.vectors import arrow_type
from ..columns import STRING
from .layouts import Step

_DATE = r"[12]\d{3}-(?:0[1-9]|1[012])-[0-3]\d"
_TIME = r"[T ](?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,9})?"
_TIME_PATTERNS = {
    "date": _DATE,
    "timestamp": rf"{_DATE}{_TIME}(?:Z|[-+][01]\d:[0-5]\d)?",
    "timestamp_ntz": _DATE + _TIME,
}
_DECIMAL_BYTES = 16


def _only(texts: pa.Array, pattern: str) -> pa.Array:
    matches = pc.match_substring_regex(texts, f"^(?:{pattern})$")
    return pc.if_else(matches, texts, None) if matches.false_count else texts


def time_from_text(kind: DataType) -> Step:
    """Parse ISO 8601, and drop nanoseconds. A `timestamp` without an offset is in UTC."""
    return Step(kind, partial(_time_from_text, kind))


def _time_from_text(kind: DataType, texts: pa.Array) -> pa.Array:
    texts = _only(texts, _TIME_PATTERNS[kind.name])
    if kind.name != "date" and pc.match_substring_regex(texts, r"\.\d{7}").true_count:
        texts = pc.replace_substring_regex(texts, r"(\.\d{6})\d+", r"\1")
    if kind.name == "timestamp" and pc.ends_with(texts, "Z").false_count:
        zones = pc.if_else(pc.match_substring_regex(texts, r"[T ].*[Z+-]"), "", "Z")
        texts = pc.binary_join_element_wise(texts, zones, "")
    return texts.cast(arrow_type(kind))


def decimal_from_text(kind: DataType) -> Step:
    """Parse numbers without an exponent that fit without rounding. The type needs a digit before its point."""
    fraction = rf"(?:\.\d{{1,{kind.scale}}})?" if kind.scale else ""
    pattern = rf"-?(?:0|[1-9]\d{{0,{kind.precision - kind.scale - 1}}}){fraction}"
    return Step(kind, lambda texts: _only(texts, pattern).cast(arrow_type(kind)))


def time_from_number(kind: DataType, nanoseconds: int, covered: range) -> Step:
    """Convert counts of a unit of this many nanoseconds to microseconds, if the result is in the range `covered`."""
    factor = max(nanoseconds // 1000, 1)
    divisor = max(1000 // nanoseconds, 1)

    def convert(counts: pa.Array) -> pa.Array:
        numbers = buffers.unwrap(counts, np.int64) // divisor
        fits = (numbers > covered.start // factor) & (numbers < covered.stop // factor)
        return buffers.wrap(numbers * factor, arrow_type(kind), buffers.validity(counts) & fits)

    return Step(kind, convert)


def date_from_number(covered: range) -> Step:
    def convert(counts: pa.Array) -> pa.Array:
        days = buffers.unwrap(counts, np.int32)
        fits = (days >= covered.start) & (days <= covered[-1])
        return buffers.wrap(days, pa.date32(), buffers.validity(counts) & fits)

    return Step(DataType("date"), convert)


def decimal_from_bytes(kind: DataType) -> Step:
    """Read unscaled integers in two's complement, with the high byte first."""
    return Step(kind, partial(_decimal_from_bytes, kind))


def _decimal_from_bytes(kind: DataType, values: pa.Array) -> pa.Array:
    bounds = buffers.bounds_of(values)
    lengths = buffers.lengths_of(values)
    fits = (lengths > 0) & (lengths <= _DECIMAL_BYTES)
    padded = np.concatenate([buffers.data_of(values)[bounds[0] : bounds[-1]], np.zeros(_DECIMAL_BYTES, np.uint8)])
    words = buffers.gather(padded, bounds[:-1] - bounds[0], f"V{_DECIMAL_BYTES}").view(">i8").reshape(-1, 2)
    high = words[:, 0].astype(np.int64)
    low = words[:, 1].astype(np.uint64)
    surplus = 8 * (_DECIMAL_BYTES - np.clip(lengths, 1, _DECIMAL_BYTES))  # the bits after the value's own
    shift = surplus % 64
    carried = (high.view(np.uint64) << np.uint64(1)) << (63 - shift).astype(np.uint64)
    long_low = (low >> shift.astype(np.uint64) | carried).view(np.int64)
    halves = np.empty((len(values), 2), np.int64)
    halves[:, 0] = np.where(surplus >= 64, high >> shift, long_low)
    halves[:, 1] = high >> np.minimum(surplus, 63)
    decimals = buffers.wrap(halves, arrow_type(kind), fits)
    decimals.validate(full=True)  # checks the precision
    return decimals


def symbol_from_index(symbols: Sequence[str]) -> Step:
    return Step(STRING, lambda indexes: pa.array(symbols, pa.string()).take(indexes))


def distinct_keys(kind: DataType) -> Step:
    """Cover the maps that repeat no key."""

    def check(maps: pa.Array) -> pa.Array:
        bounds = buffers.bounds_of(maps)
        keys = pc.dictionary_encode(maps.keys[bounds[0] : bounds[-1]])
        owners = np.repeat(np.arange(len(maps)), np.diff(bounds))
        pairs = owners * len(keys.dictionary) + buffers.unwrap(keys.indices, np.int32)
        if len(pc.unique(buffers.wrap(pairs))) < len(pairs):
            raise ValueError("a map repeats a key")
        return maps

    return Step(kind, check)
