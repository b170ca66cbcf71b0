"""Finds the nulls in change events that may stand for an unchanged long value. No I/O.

PostgreSQL omits such values from its log, unless the table has REPLICA IDENTITY FULL. Debezium has no placeholder for
numerics, bit strings and most arrays, and sends null. That cannot be told from a real null.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s, Mask
from ..columns import children_of

LONG_ROW_BYTES = 1000
"""Half the size to which PostgreSQL shrinks a row by moving its largest values out, since sizes here are estimates."""
_LONG_DIGITS = 100
_LONG_NUMBER = re.compile(rf"-?[0-9.]{{{_LONG_DIGITS},}}")
_COLLECTION_BYTES, _LENGTH_BYTES, _SCALAR_BYTES = 24, 4, 8
_LONGEST_SCALAR = 48
"""A bound for the size of a number or a time in JSON without a schema, where it counts as text."""


class LongValues:
    """What events have shown about their fields."""

    def __init__(self, fields: Mapping[str, bool]) -> None:
        self.fields = dict(fields)
        """The fields that had a long value, and whether Debezium has ever sent a placeholder for each."""
        self._nulls = Counter[str]()

    def add(self, row: Mapping[str, Any], omitted: Sequence[str], *, incomplete: bool) -> None:
        """Note a row with placeholders in the fields `omitted`. Only an `incomplete` one can lack other values."""
        self.fields.update(dict.fromkeys(omitted, True))
        if incomplete:
            self.add_nulls({name: 1 for name, value in row.items() if value is None})
        if names := [name for name, value in row.items() if name not in self.fields and _may_lack_placeholder(value)]:
            sizes = {name: _size(value) for name, value in row.items()}
            for name in names:
                if sum(min(size, sizes[name]) for size in sizes.values()) > LONG_ROW_BYTES:
                    self.fields[name] = False

    def add_nulls(self, counts: Mapping[str, int]) -> None:
        """Note the nulls in each field of some incomplete rows."""
        self._nulls.update({name: count for name, count in counts.items() if count})

    def may_be_long(self, columns: Mapping[str, pa.Array], count: int, *, is_text: bool) -> Mask:
        """Select the rows among which `add` would find all new fields with long values. The sizes are upper bounds.

        - `is_text`: whether the rows were JSON without a schema.
        """
        selected = np.zeros(count, np.bool_)
        candidates = {name: _candidates(values) for name, values in columns.items() if name not in self.fields}
        names = [name for name, each in candidates.items() if each.any()]
        if not names:
            return selected
        sizes = {name: _size_bounds(values, is_text) for name, values in columns.items()}
        for name in names:
            selected |= candidates[name] & (
                sum(np.minimum(size, sizes[name]) for size in sizes.values()) > LONG_ROW_BYTES
            )
        return selected

    def merge(self, other: LongValues) -> None:
        self.fields |= {name: marked for name, marked in other.fields.items() if not self.fields.get(name)}
        self._nulls += other._nulls

    def without_placeholder(self) -> set[str]:
        return {name for name, has_placeholder in self.fields.items() if not has_placeholder}

    def with_nulls(self) -> set[str]:
        return set(self._nulls)

    def doubtful_nulls(self) -> dict[str, int]:
        return {name: count for name, count in self._nulls.items() if self.fields.get(name) is False}


def _may_lack_placeholder(value: Any) -> bool:
    return bool(_LONG_NUMBER.fullmatch(value)) if isinstance(value, str) else isinstance(value, (list, dict, bytes))


def _candidates(values: pa.Array) -> Mask:
    """Apply `_may_lack_placeholder` to a column."""
    if pa.types.is_nested(values.type) or pa.types.is_binary(values.type):
        return buffers.validity(values)
    if pa.types.is_string(values.type) and (buffers.lengths_of(values) >= _LONG_DIGITS).any():
        return buffers.truth(pc.match_substring_regex(values, f"^{_LONG_NUMBER.pattern}$"))
    return np.zeros(len(values), np.bool_)


def _size(value: Any) -> int:
    if isinstance(value, (list, dict)):
        return _COLLECTION_BYTES + sum(map(_size, value.values() if isinstance(value, dict) else value))
    return len(value) + _LENGTH_BYTES if isinstance(value, (str, bytes)) else 0 if value is None else _SCALAR_BYTES


def _size_bounds(values: pa.Array, is_text: bool) -> Int64s:
    """Return a number for each value of a column that its `_size` does not exceed."""
    kind = values.type
    if kind in (pa.string(), pa.binary()):
        sizes = buffers.lengths_of(values) + _LENGTH_BYTES
    elif pa.types.is_struct(kind):
        sizes = np.full(len(values), _COLLECTION_BYTES)
        for child in values.flatten():
            sizes += _size_bounds(child, is_text)
    elif pa.types.is_nested(kind):
        items = _size_bounds(list(children_of(values).values())[-1], is_text)
        totals = np.concatenate([[0], np.cumsum(np.maximum(items, _SCALAR_BYTES))])
        sizes = _COLLECTION_BYTES + np.diff(totals[buffers.bounds_of(values)])
    else:
        sizes = np.full(len(values), _LONGEST_SCALAR if is_text else _SCALAR_BYTES)
    return sizes * buffers.validity(values)
