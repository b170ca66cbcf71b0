"""Column types and their Avro schemas. No I/O.

Every value except a map key is a union of null and its type. `sqlType` marks the types that Avro has no name for.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from ..errors import SchemaError

SCALARS: dict[str, dict[str, str]] = {
    "void": {"type": "null"},
    "boolean": {"type": "boolean"},
    "tinyint": {"type": "int", "sqlType": "tinyint"},
    "smallint": {"type": "int", "sqlType": "smallint"},
    "int": {"type": "int"},
    "bigint": {"type": "long"},
    "float": {"type": "float"},
    "double": {"type": "double"},
    "string": {"type": "string"},
    "binary": {"type": "bytes"},
    "date": {"type": "int", "logicalType": "date"},
    "timestamp": {"type": "long", "logicalType": "timestamp-micros"},
    "timestamp_ntz": {"type": "long", "logicalType": "local-timestamp-micros"},
    "interval day to second": {"type": "long", "sqlType": "interval day to second"},
}
"""Avro types by Spark SQL name."""
INTEGER_DIGITS = {"tinyint": 3, "smallint": 5, "int": 10, "bigint": 19}
MAX_PRECISION = 38

_NEEDS_ESCAPE = re.compile(r"^[0-9]|[^A-Za-z0-9_]|_(?=x[0-9A-F]{4})")
_ESCAPED = re.compile(r"_x([0-9A-F]{4,6})_")


@dataclass(frozen=True, slots=True)
class DataType:
    """A column or row type: a scalar, `decimal`, `struct`, `array` (field `element`) or `map` (`key` and `value`)."""

    name: str
    fields: tuple[tuple[str, DataType], ...] = ()
    precision: int = 0
    scale: int = 0
    renamed: bool = False
    """For a widened decimal: its Avro name includes its width and scale, which fingerprints and resolution ignore."""

    @property
    def children(self) -> list[DataType]:
        return [kind for _, kind in self.fields]

    @property
    def width(self) -> int:
        """The number of bytes in which a value of this decimal type is stored."""
        return 8 if self.precision <= 18 else 16

    def __str__(self) -> str:
        if self.name == "decimal":
            return f"decimal({self.precision},{self.scale})"
        if self.name == "struct":
            return f"struct<{','.join(f'{name}:{kind}' for name, kind in self.fields)}>"
        return f"{self.name}<{','.join(map(str, self.children))}>" if self.fields else self.name


def struct_of(fields: Iterable[tuple[str, DataType]]) -> DataType:
    """Build a struct type. Raises `SchemaError` for names that Spark and Parquet could not tell apart."""
    made = DataType("struct", tuple(fields))
    seen: dict[str, str] = {}
    for name, _ in made.fields:
        if not name:
            raise SchemaError("a column has an empty name; rename it")
        if name.lower() in seen:
            raise SchemaError(f"the columns {seen[name.lower()]} and {name} have the same name; rename one")
        seen[name.lower()] = name
    return made


def array_of(element: DataType) -> DataType:
    return DataType("array", (("element", element),))


def map_of(key: DataType, value: DataType) -> DataType:
    return DataType("map", (("key", key), ("value", value)))


def leaves(kind: DataType, path: str = "") -> Iterator[tuple[str, DataType]]:
    """Yield the scalar types within a type, with their dotted paths."""
    if kind.name not in ("struct", "array", "map"):
        yield path[:-1], kind
    for name, child in kind.fields:
        yield from leaves(child, f"{path}{name}.")


def to_avro(row: DataType, *, primitive: bool = False, earlier: Sequence[DataType] = ()) -> Any:
    """Return the Avro schema of a row type.

    - `primitive`: omit logical types, describe maps as arrays of pairs, and leave names unescaped. The encoding is the
      same, but decoding keeps values that Python's types cannot hold, such as the year 10000 or a repeated map key.
    - `earlier`: older row types whose data the schema must be able to read. Where Avro cannot promote a column's older
      type, that type is added to the column's union.
    """
    return _avro(row, "Row", primitive, earlier)


def _avro(kind: DataType, own: str, primitive: bool, earlier: Sequence[DataType] = ()) -> Any:
    """Return a type's Avro schema. Types are named by path, so that schema resolution matches them across versions."""

    def nullable(child: DataType, name: str) -> list[Any]:
        if child.name == "void":
            return ["null"]
        path, before = f"{own}._{_escape(name)}", [old for each in earlier for key, old in each.fields if key == name]
        return ["null", *(_avro(each, path, primitive, before) for each in (child, *_unpromoted(child, before)))]

    if kind.name in SCALARS:
        scalar = SCALARS[kind.name]
        return scalar["type"] if primitive or len(scalar) == 1 else dict(scalar)
    if kind.name == "array":
        return {"type": "array", "items": nullable(kind.children[0], "element")}
    if kind.name == "decimal":
        logical = {} if primitive else {"logicalType": "decimal", "precision": kind.precision, "scale": kind.scale}
        name = f"{own}.d{kind.width}_{kind.scale}" if kind.renamed else own
        return {"type": "fixed", "name": name, "size": kind.width, **logical}
    if kind.name == "struct":
        fields = [
            {"name": name if primitive else _escape(name), "type": nullable(child, name), "default": None}
            for name, child in kind.fields
        ]
        return {"type": "record", "name": own, "fields": fields}
    key, value = kind.children
    if key.name == "string" and not primitive:
        return {"type": "map", "values": nullable(value, "value")}
    pair = [{"name": "key", "type": nullable(key, "key")[-1]}, {"name": "value", "type": nullable(value, "value")}]
    return {"type": "array", "sqlType": "map", "items": {"type": "record", "name": own, "fields": pair}}


def _unpromoted(kind: DataType, earlier: Sequence[DataType]) -> list[DataType]:
    """Return a column's earlier types that Avro cannot promote to its current type, `kind`. Each needs its own branch
    in the column's Avro union, so that old rows stay readable."""
    if kind.name not in ("decimal", "string"):
        return []

    def branch(each: DataType) -> object:
        return (each.width, each.scale, each.renamed) if each.name == "decimal" else each.name

    found = {
        branch(each): each
        for each in sorted(earlier, key=lambda each: each.precision)
        if each.name == "decimal" and branch(each) != branch(kind)
    }
    return [*found.values(), *([DataType("bigint")] if any(each.name in INTEGER_DIGITS for each in earlier) else [])]


def from_avro(schema: Any) -> DataType:
    """Parse an Avro schema that `to_avro` wrote. Raises `ValueError`, `LookupError` or `TypeError` for any other."""
    if isinstance(schema, list):
        return from_avro(schema[-1])
    if isinstance(schema, str):
        schema = {"type": schema}
    match schema["type"]:
        case "record":
            return struct_of((_unescape(field["name"]), from_avro(field["type"])) for field in schema["fields"])
        case "fixed":
            renamed = schema["name"].rpartition(".")[2].startswith("d")
            return DataType("decimal", (), int(schema["precision"]), int(schema["scale"]), renamed)
        case "map":
            return map_of(DataType("string"), from_avro(schema["values"]))
        case "array":
            items = from_avro(schema["items"])
            return map_of(*items.children) if schema.get("sqlType") == "map" else array_of(items)
    for name, scalar in SCALARS.items():
        if scalar == schema:
            return DataType(name)
    raise ValueError(f"unknown type {schema}")


def _escape(name: str) -> str:
    return _NEEDS_ESCAPE.sub(lambda found: f"_x{ord(found[0]):04X}_", name)


def _unescape(name: str) -> str:
    return _ESCAPED.sub(lambda found: chr(int(found[1], 16)), name)
