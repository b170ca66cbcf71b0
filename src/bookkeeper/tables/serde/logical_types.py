"""The column types of Kafka Connect's and Debezium's logical types, which are the same in JSON and in Avro."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime
from decimal import Decimal
from enum import IntEnum
from functools import partial
from typing import Any, NamedTuple, Protocol

from ...streams.rows.types import DataType, array_of, map_of, struct_of
from ..columns import STRING
from . import column_steps
from .conversions import DAY, Convert, microseconds
from .layouts import UNCOVERED, Layout, ReadColumns, Step, value_by_value

INFINITY = 9_223_372_036_825_200_000
"""The microseconds that stand for PostgreSQL's time `infinity`, as in its JDBC driver."""
_CONNECT, _TIME = "org.apache.kafka.connect.data.", "io.debezium.time."
_ZONED, _LOCAL = DataType("timestamp"), DataType("timestamp_ntz")


class Form(IntEnum):
    """How far some values differ from those that Connect writes as JSON without a schema, or as Protobuf."""

    PLAIN = 0
    NUMBER = 1
    """Decimals or fractions, which JSON without a schema spells otherwise."""
    TIME = 2
    """Times, whose unit or spelling neither of those encodings has."""


class Field(NamedTuple):
    """A column type, and the function that prepares a non-null decoded value for it, if one is needed."""

    kind: DataType
    prepare: Convert | None = None
    form: Form = Form.PLAIN
    filled: frozenset[str] = frozenset()
    """The dotted paths within a struct of the fields that have a default or cannot be null."""
    layout: Layout = UNCOVERED
    """How to get the same values as a column."""

    @property
    def filled_columns(self) -> frozenset[str]:
        """The `filled` fields of this row, or for a change event, of its field `after`."""
        if not {"op", "after"} <= dict(self.kind.fields).keys():
            return self.filled
        return frozenset(path.removeprefix("after.") for path in self.filled if path.startswith("after."))

    def prepared(self, value: Any) -> Any:
        return value if self.prepare is None or value is None else self.prepare(value)


class Shape(NamedTuple):
    """The schema of decoded values."""

    kind: DataType
    name: str = ""
    from_connect: bool = False
    encoding: str = ""
    form: Form = Form.PLAIN
    filled: frozenset[str] | None = None
    """The value of `Field.filled_columns`, or None if the encoding does not say."""


class Decoder(Protocol):
    """Decodes the values of one schema, without their frame."""

    def __call__(self, value: bytes) -> tuple[Shape | None, Any]:
        """Decode one value. Raises `ValueError`."""

    def in_bulk(self, value: bytes) -> tuple[bytes, ReadColumns] | None:
        """Return the prefix of values like this valid one, and what decodes the rest of many such, if anything does."""


def list_field(item: Field) -> Field:
    prepare = item.prepare and (lambda items: list(map(item.prepared, items)))
    return Field(array_of(item.kind), prepare, item.form, layout=Layout("array", {"element": item.layout}))


def map_field(key: Field, item: Field) -> Field:
    def prepare(found: Any) -> Any:
        pairs = found.items() if isinstance(found, dict) else found
        return [(key.prepared(name), item.prepared(each)) for name, each in pairs]

    layout = Layout("map", {"key": key.layout, "value": item.layout}) if key.layout == Layout("string") else UNCOVERED
    return Field(map_of(key.kind, item.kind), prepare, layout=layout)


def struct_field(fields: Mapping[str, Field], filled: Collection[str]) -> Field:
    special = {name: field.prepare for name, field in fields.items() if field.prepare}

    def prepare(row: dict[str, Any]) -> dict[str, Any]:
        if not row.keys() <= fields.keys():
            raise ValueError(f"the schema has no field {min(row.keys() - fields.keys())}")
        return row | {name: each(value) for name, each in special.items() if (value := row.get(name)) is not None}

    kind = struct_of((name, field.kind) for name, field in fields.items())
    form = max((field.form for field in fields.values()), default=Form.PLAIN)
    nested = (f"{name}.{path}" for name, field in fields.items() for path in field.filled)
    layout = Layout("struct", {name: field.layout for name, field in fields.items()})
    return Field(kind, prepare, form, frozenset((*filled, *nested)), layout)


def logical_field(plain: Field, name: str | None, parameters: Mapping[str, str], *, key: bool) -> Field:
    """Return the field for a schema's name, given that of its underlying type. A `key` keeps its nanoseconds."""
    if key and name in (f"{_TIME}MicroTimestamp", f"{_TIME}NanoTimestamp"):
        return plain
    if (name, plain.kind.name) == (f"{_CONNECT}Decimal", "binary"):
        scale, precision = int(parameters["scale"]), int(parameters.get("connect.decimal.precision", 38))
        if 0 <= scale <= precision <= 38:
            found = Field(DataType("decimal", (), precision, scale), partial(decimal_of, scale), Form.NUMBER)
        else:
            found = Field(STRING, lambda value: f"{decimal_of(scale, value):f}", Form.NUMBER)
    elif key and name == "io.debezium.data.VariableScaleDecimal":
        found = Field(STRING, lambda value: decimal_of(value["scale"], value["value"]), Form.NUMBER)
    elif (name, plain.kind.name) in _LOGICAL:
        found = _LOGICAL[name, plain.kind.name]
        found = found._replace(form=Form.PLAIN if found.prepare is None else Form.TIME)
    else:
        return plain
    layout = plain.layout.then(_step(name, found))
    return Field(found.kind, lambda value: found.prepared(plain.prepared(value)), found.form, layout=layout)


def _step(name: str | None, logical: Field) -> Step:
    """Return the conversion of a whole column of a logical type's underlying values."""
    if logical.kind.name == "decimal":
        return column_steps.decimal_from_bytes(logical.kind)
    if name in _TIMESTAMPS:
        return column_steps.time_from_number(*_TIMESTAMPS[name], range(-INFINITY, INFINITY))
    if name == f"{_TIME}ZonedTimestamp":
        return column_steps.time_from_text(_ZONED)
    if logical.kind.name == "date" and logical.prepare is None:
        return column_steps.date_from_number(range(-(1 << 31), 1 << 31))
    return value_by_value(logical.kind, logical.prepared)


def decimal_of(scale: int, value: bytes | Decimal) -> Decimal:
    if isinstance(value, Decimal):
        return value
    if abs(scale) > 1 << 20:
        raise ValueError(f"a decimal has the scale {scale}")
    return Decimal((*Decimal(int.from_bytes(value, signed=True)).as_tuple()[:2], -scale))


def _instant(nanoseconds: int, value: int) -> int:
    return max(-INFINITY, min(value * nanoseconds // 1000, INFINITY))


def _iso_instant(text: str) -> int:
    if text in ("infinity", "-infinity"):
        return -INFINITY if text[0] == "-" else INFINITY
    end = text.index("-", 1)
    cycles, year = divmod(int(text[:end]) - 2000, 400)  # Python lacks most years, but the calendar repeats
    return microseconds(datetime.fromisoformat(f"{2000 + year}{text[end:]}")) + cycles * 146_097 * DAY


def _time_of_day(nanoseconds: int, value: int) -> str:
    seconds, rest = divmod(abs(value) * nanoseconds, 10**9)
    fraction = f".{rest:09}".removesuffix("000") if rest else ""
    return f"{'-' * (value < 0)}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}{fraction}"


_TIMESTAMPS = {
    f"{_CONNECT}Timestamp": (_ZONED, 10**6),
    f"{_TIME}Timestamp": (_LOCAL, 10**6),
    f"{_TIME}MicroTimestamp": (_LOCAL, 1000),
    f"{_TIME}NanoTimestamp": (_LOCAL, 1),
}
"""The column type of each count since the epoch, and the nanoseconds of its unit."""
_LOGICAL: dict[tuple[str | None, str], Field] = {
    **{(name, "bigint"): Field(kind, partial(_instant, unit)) for name, (kind, unit) in _TIMESTAMPS.items()},
    (f"{_CONNECT}Date", "int"): Field(DataType("date")),
    (f"{_CONNECT}Time", "int"): Field(STRING, partial(_time_of_day, 10**6)),
    (f"{_TIME}Date", "int"): Field(DataType("date")),
    (f"{_TIME}Time", "int"): Field(STRING, partial(_time_of_day, 10**6)),
    (f"{_TIME}MicroTime", "bigint"): Field(STRING, partial(_time_of_day, 1000)),
    (f"{_TIME}NanoTime", "bigint"): Field(STRING, partial(_time_of_day, 1)),
    (f"{_TIME}ZonedTimestamp", "string"): Field(_ZONED, _iso_instant),
    (f"{_TIME}IsoTimestamp", "string"): Field(_LOCAL, _iso_instant),
    (f"{_TIME}IsoDate", "string"): Field(DataType("date"), lambda text: _iso_instant(text.removesuffix("Z")) // DAY),
    ("io.debezium.data.VariableScaleDecimal", "struct"): Field(
        STRING, lambda value: f"{decimal_of(value['scale'], value['value']):f}"
    ),
}
