"""Converts values to the declared types of their columns. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cached_property, partial
from typing import Any

import pyarrow as pa

from ... import SchemaError
from ...ingest.parsing.conversion import converter, parse_time
from ...ingest.parsing.json_rows import Number, json_text
from ...streams.rows.types import DataType
from ...streams.rows.vectors import arrow_type
from ..columns import (
    NESTED,
    NO_FIELDS,
    STRING,
    VOID,
    Path,
    advice,
    as_text,
    children_of,
    column_type,
    converted,
    walk,
    widened,
    with_children,
)
from ..plan import EPOCH_UNITS

Convert = Callable[[Any], Any]

TIMES = ("date", "timestamp", "timestamp_ntz")
DAY = 86_400_000_000
_EPOCH, _MICROSECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)
YEARS_1_TO_9999 = range(-719_162 * DAY, 2_932_897 * DAY)
_FRACTION = re.compile(r"([.,]\d{6})\d+")


@dataclass(frozen=True)
class Targets:
    """The types that a table's columns have, or are declared to get."""

    row: DataType = NO_FIELDS
    inferred: frozenset[str] = frozenset()
    """The columns whose type the job has chosen. They take only values that stay distinct in it."""
    epoch_units: Mapping[str, str] = field(default_factory=dict)
    """The unit of the numbers in each column of times. The empty name stands for the others."""

    @cached_property
    def _types(self) -> dict[Path, DataType]:
        return dict(walk(self.row))

    def type_at(self, path: Path) -> DataType:
        return self._types.get(path, VOID)

    def is_declared(self, path: Path) -> bool:
        return self.type_at(path) != VOID and ".".join(path) not in self.inferred

    def parser(self, kind: DataType, path: Path) -> Convert:
        """Return the function that converts a parsed JSON value to a scalar type, or raises `ValueError`."""
        name = ".".join(path)
        unit = self.epoch_units.get(name) or self.epoch_units.get("")
        parse = partial(_time, kind, unit) if kind.name in TIMES else converter(arrow_type(kind), UTC, declared=True)

        def convert(value: Any) -> Any:
            try:
                return parse(value)
            except (ValueError, ArithmeticError):
                numeric = kind.name in TIMES and isinstance(value, Number)
                remedy = f"state its unit with --epoch-unit {name}=s, ms, us or ns" if numeric else advice(path)
                raise ValueError(f"{json_text(value):.60} does not fit the column {name} ({kind}); {remedy}") from None

        return convert

    def applied(self, values: pa.Array, path: Path = ()) -> pa.Array:
        """Convert typed values where a declared column cannot widen to hold them. Raises `ValueError`."""
        wanted = self.type_at(path) if path else self.row
        if wanted.name in NESTED and pa.types.is_nested(values.type):
            children = children_of(values).items()
            return with_children(values, {name: self.applied(each, (*path, name)) for name, each in children})
        if wanted.name in NESTED or not self.is_declared(path):
            return values
        with suppress(SchemaError):
            widened(wanted, column_type(values.type), path)
            return values
        if wanted == STRING:
            return converted(values, pa.string())
        parse, text = self.parser(wanted, path), Number if pa.types.is_integer(values.type) else str
        if wanted.name == "timestamp_ntz" and pa.types.is_timestamp(values.type):
            return values.cast(arrow_type(wanted))
        parsed = [None if each is None else parse(text(as_text(each))) for each in values.to_pylist()]
        return pa.array(parsed, arrow_type(wanted))


def microseconds(time: datetime) -> int:
    """Return a time since the epoch. One without an offset is in UTC."""
    return ((time if time.tzinfo else time.replace(tzinfo=UTC)) - _EPOCH) // _MICROSECOND


def _time(kind: DataType, unit: str | None, value: Any) -> int:
    """Return the microseconds since the epoch, or for a date the days."""
    if isinstance(value, Number) and unit is not None and abs(Decimal(value)) < 1 << 70:
        found = int((Decimal(value) * EPOCH_UNITS[unit] / 1000).to_integral_value("ROUND_FLOOR"))
        fits = found in YEARS_1_TO_9999
    elif type(value) is str:
        time = parse_time(re.sub(r"^(.{10}[T ]\d\d)(?![:\d])", r"\1:00", _FRACTION.sub(r"\1", value)))
        found, fits = microseconds(time), kind.name == "timestamp" or time.tzinfo is None
    else:
        raise ValueError
    if not fits or (kind.name == "date" and found % DAY):
        raise ValueError
    return found // DAY if kind.name == "date" else found
