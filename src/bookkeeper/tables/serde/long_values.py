"""Finds the nulls in change events that may stand for an unchanged long value. No I/O.

PostgreSQL omits such values from its log, unless the table has REPLICA IDENTITY FULL. Debezium has no placeholder for
numerics, bit strings and most arrays, and sends null. That cannot be told from a real null.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

LONG_ROW_BYTES = 1000
"""Half the size to which PostgreSQL shrinks a row by moving its largest values out, since sizes here are estimates."""
_LONG_NUMBER = re.compile(r"-?[0-9.]{100,}")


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
            self._nulls.update(name for name, value in row.items() if value is None)
        if names := [name for name, value in row.items() if name not in self.fields and _may_lack_placeholder(value)]:
            sizes = {name: _size(value) for name, value in row.items()}
            for name in names:
                if sum(min(size, sizes[name]) for size in sizes.values()) > LONG_ROW_BYTES:
                    self.fields[name] = False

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


def _size(value: Any) -> int:
    if isinstance(value, (list, dict)):
        return 24 + sum(map(_size, value.values() if isinstance(value, dict) else value))
    return len(value) + 4 if isinstance(value, (str, bytes)) else 0 if value is None else 8
