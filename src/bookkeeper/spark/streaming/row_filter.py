"""Evaluates the conditions of `where` on the stored columns of typed rows, with the results of Spark SQL.

A comparison with null is unknown. NaN equals itself and exceeds every number. A float is compared as a double, and an
integer or decimal exactly. A time without an offset is in the session's zone.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from functools import reduce
from math import floor, isnan
from typing import Any

import pyarrow as pa

from ...streams.rows.types import DataType
from ..errors import OptionError
from ..where import NAME, Condition
from ..zones import zone_named

_BITS = {"tinyint": 7, "smallint": 15, "int": 31, "bigint": 63}
_DATE, _TIME = r"\d{4}-\d\d-\d\d", r"(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?"
_LITERALS: dict[str, tuple[str, Callable[[str], Any], str]] = {
    **dict.fromkeys((*_BITS, "decimal"), (r"([-\d.]+)", Fraction, "12.5")),
    **dict.fromkeys(("float", "double"), (r"'?([-+\d.e]+|nan|-?inf(?:inity)?)'?", float, "1.5e3 or 'NaN'")),
    "boolean": (r"(true|false)", lambda text: text.lower() == "true", "true"),
    "string": (r"'(.*)'", str, "'text'"),
    "binary": (r"x'(.*)'", bytes.fromhex, "x'00ff'"),
    "date": (rf"(?:date\s*)?'({_DATE})'", date.fromisoformat, "'2024-01-31'"),
    "timestamp": (rf"(?:timestamp\s*)?'({_DATE}{_TIME}.*)?)'", datetime.fromisoformat, "'2024-01-31 12:00:00'"),
    "timestamp_ntz": (rf"(?:timestamp_ntz\s*)?'({_DATE}{_TIME})?)'", datetime.fromisoformat, "'2024-01-31 12:00:00'"),
}
"""By type: the form of a literal, its parser, and an example."""


@dataclass(frozen=True, slots=True)
class RowCondition:
    """A condition from the `where` option, bound to a column or struct field of a stream's row schema."""

    path: tuple[str, ...]
    kind: DataType
    operator: str
    values: tuple[Any, ...]
    on_driver: tuple[Any, ...]
    """The condition's literals with times in the Spark driver's time zone, for a session that sets no zone."""

    @classmethod
    def bind(cls, condition: Condition, row: DataType) -> RowCondition:
        """Resolve a condition against a row type. Raises `OptionError` for an unknown column or a mistyped value."""
        kind, path = row, []
        for part in re.findall(NAME, condition.column):
            name = part[1:-1].replace("``", "`") if part.startswith("`") else part
            fields = {each.lower(): (each, child) for each, child in kind.fields if kind.name == "struct"}
            if name.lower() not in fields:
                raise OptionError(
                    f"where: there is no column {condition.column}; use segment, txid, sequence_id, timestamp or a "
                    f"stored column: {', '.join(dict(row.fields))}"
                )
            name, kind = fields[name.lower()]
            path.append(name)
        values = tuple(_value(text, kind, condition.column) for text in condition.values)
        return cls(
            tuple(path),
            kind,
            condition.operator,
            values,
            tuple(map(_localized, values)) if kind.name == "timestamp" else values,
        )

    def holds(self, rows: pa.RecordBatch, zone: tzinfo | None) -> pa.Array:
        """Evaluate the condition to true, false or null for each row."""
        import pyarrow.compute as pc  # slow to import, and planners do not need it

        column = reduce(lambda parent, name: pc.struct_field(parent, [name]), self.path[1:], rows[self.path[0]])
        order = (self._compare(column, value, zone or UTC) for value in (self.values if zone else self.on_driver))
        match self.operator:
            case "is null" | "is not null":
                held = column.is_null()
            case "<" | ">=":
                held = next(order)[0]
            case "<=" | ">":
                held = pc.or_(*next(order))
            case "between" | "not between":
                held = pc.and_kleene(pc.invert(next(order)[0]), pc.or_(*next(order)))
            case _:
                held = reduce(pc.or_kleene, (equal for _, equal in order))
        return pc.invert(held) if "not" in self.operator or self.operator in (">", ">=", "!=", "<>") else held

    def _compare(self, column: pa.Array, value: Any, zone: tzinfo) -> tuple[pa.Array, pa.Array]:
        """Return two row masks: `column < value` and `column == value`."""
        import pyarrow.compute as pc

        if value is None:
            return (unknown := pa.nulls(len(column), pa.bool_())), unknown
        if isinstance(value, float):
            column = column.cast(pa.float64())
            if isnan(value):
                return pc.invert(nan := pc.is_nan(column)), nan
        elif isinstance(value, datetime):
            instant = value.replace(tzinfo=value.tzinfo or (zone if self.kind.name == "timestamp" else UTC))
            value = (instant - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
        elif isinstance(value, Fraction):
            exact, value = value, _nearest(value, self.kind)
            if value != exact:
                less = (pc.less_equal if value < exact else pc.less)(column, pa.scalar(value, column.type))
                return less, pc.and_(less, False)
        scalar = pa.scalar(value, column.type)
        return pc.less(column, scalar), pc.equal(column, scalar)


def matching(rows: pa.RecordBatch, conditions: Sequence[RowCondition], zone: tzinfo | None) -> pa.Array:
    """Return the mask of the rows that meet all conditions."""
    import pyarrow.compute as pc

    return reduce(pc.and_, (each.holds(rows, zone) for each in conditions))


def _value(text: str, kind: DataType, column: str) -> Any:
    if text.lower() == "null" or kind.name == "void":
        return None
    if kind.name not in _LITERALS:
        raise OptionError(f"where: the column {column} is {kind}, which only `is null` tests; use DataFrame.where()")
    form, parse, example = _LITERALS[kind.name]
    try:
        if (match := re.fullmatch(form, text, re.IGNORECASE | re.DOTALL)) is None:
            raise ValueError(text)
        return parse(re.sub(r"\\(.)", r"\1", match[1]))
    except ValueError:
        raise OptionError(f"where: the column {column} is {kind}, so write {text} like {example}") from None


def _localized(time: datetime | None) -> datetime | None:
    if time is None or time.tzinfo is not None:
        return time
    return time.replace(tzinfo=timezone(zone_named(None).utcoffset(time) or timedelta()))


def _nearest(value: Fraction, kind: DataType) -> int | Decimal:
    """Round `value` down to the integer or decimal type `kind`, clamping it to that type's range."""
    if kind.name in _BITS:
        limit = 1 << _BITS[kind.name]
        return min(max(floor(value), -limit), limit - 1)
    limit = 10**kind.precision - 1
    return Decimal(f"{min(max(floor(value * 10**kind.scale), -limit), limit)}e-{kind.scale}")
