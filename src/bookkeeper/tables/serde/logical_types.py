"""The column types of Kafka Connect's and Debezium's logical types, which are the same in JSON and in Avro."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from decimal import Decimal
from enum import IntEnum
from functools import partial
from typing import Any, NamedTuple

from ...streams.rows.types import DataType, array_of, map_of, struct_of
from ..columns import STRING
from .conversions import DAY, Convert, microseconds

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


Decoder = Callable[[bytes], tuple[Shape | None, Any]]
"""Decodes one value, or raises `ValueError`. JSON without a schema has no shape."""


def list_field(item: Field) -> Field:
    return Field(array_of(item.kind), item.prepare and (lambda items: list(map(item.prepared, items))), item.form)


def map_field(key: Field, item: Field) -> Field:
    def prepare(found: Any) -> Any:
        pairs = found.items() if isinstance(found, dict) else found
        return [(key.prepared(name), item.prepared(each)) for name, each in pairs]

    return Field(map_of(key.kind, item.kind), prepare)


def struct_field(fields: Mapping[str, Field], filled: Collection[str]) -> Field:
    special = {name: field.prepare for name, field in fields.items() if field.prepare}

    def prepare(row: dict[str, Any]) -> dict[str, Any]:
        if not row.keys() <= fields.keys():
            raise ValueError(f"the schema has no field {min(row.keys() - fields.keys())}")
        return row | {name: each(value) for name, each in special.items() if (value := row.get(name)) is not None}

    kind = struct_of((name, field.kind) for name, field in fields.items())
    form = max((field.form for field in fields.values()), default=Form.PLAIN)
    nested = (f"{name}.{path}" for name, field in fields.items() for path in field.filled)
    return Field(kind, prepare, form, frozenset((*filled, *nested)))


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
    return Field(found.kind, lambda value: found.prepared(plain.prepared(value)), found.form)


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


_LOGICAL: dict[tuple[str | None, str], Field] = {
    (f"{_CONNECT}Date", "int"): Field(DataType("date")),
    (f"{_CONNECT}Time", "int"): Field(STRING, partial(_time_of_day, 10**6)),
    (f"{_CONNECT}Timestamp", "bigint"): Field(_ZONED, partial(_instant, 10**6)),
    (f"{_TIME}Date", "int"): Field(DataType("date")),
    (f"{_TIME}Time", "int"): Field(STRING, partial(_time_of_day, 10**6)),
    (f"{_TIME}MicroTime", "bigint"): Field(STRING, partial(_time_of_day, 1000)),
    (f"{_TIME}NanoTime", "bigint"): Field(STRING, partial(_time_of_day, 1)),
    (f"{_TIME}Timestamp", "bigint"): Field(_LOCAL, partial(_instant, 10**6)),
    (f"{_TIME}MicroTimestamp", "bigint"): Field(_LOCAL, partial(_instant, 1000)),
    (f"{_TIME}NanoTimestamp", "bigint"): Field(_LOCAL, partial(_instant, 1)),
    (f"{_TIME}ZonedTimestamp", "string"): Field(_ZONED, _iso_instant),
    (f"{_TIME}IsoTimestamp", "string"): Field(_LOCAL, _iso_instant),
    (f"{_TIME}IsoDate", "string"): Field(DataType("date"), lambda text: _iso_instant(text.removesuffix("Z")) // DAY),
    ("io.debezium.data.VariableScaleDecimal", "struct"): Field(
        STRING, lambda value: f"{decimal_of(value['scale'], value['value']):f}"
    ),
}
