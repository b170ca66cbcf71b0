"""Column types, their Avro schemas, and the rules of evolution. Pure.

Every value except a map key is a union of null and its type. `sqlType` marks the types that Avro has no name for.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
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

_NEEDS_ESCAPE = re.compile(r"^[0-9]|[^A-Za-z0-9_]|_(?=x[0-9A-F]{4})")
_ESCAPED = re.compile(r"_x([0-9A-F]{4,6})_")


@dataclass(frozen=True, slots=True)
class DataType:
    """A scalar, `decimal`, `struct`, `array` (with the field `element`) or `map` (with `key` and `value`)."""

    name: str
    fields: tuple[tuple[str, DataType], ...] = ()
    precision: int = 0
    scale: int = 0

    @property
    def children(self) -> list[DataType]:
        return [kind for _, kind in self.fields]

    @property
    def width(self) -> int:
        """The stored bytes of a decimal."""
        return 8 if self.precision <= 18 else 16

    def __str__(self) -> str:
        if self.name == "decimal":
            return f"decimal({self.precision},{self.scale})"
        if self.name == "struct":
            return f"struct<{','.join(f'{name}:{kind}' for name, kind in self.fields)}>"
        return f"{self.name}<{','.join(map(str, self.children))}>" if self.fields else self.name


def struct_of(fields: Iterable[tuple[str, DataType]]) -> DataType:
    """Raises `SchemaError` for names that Spark and Parquet could not tell apart."""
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


def merge(stored: DataType, new: DataType, path: str = "", *, renames: bool = False) -> DataType:
    """Return the type that holds the values of both. Raises `SchemaError`.

    - `renames`: allow a struct both to gain and to lack fields.
    """
    if "void" in (stored.name, new.name):
        return new if stored.name == "void" else stored
    if replace(stored, fields=()) != replace(new, fields=()):
        raise SchemaError(f"the column {path[:-1]} is stored as {stored}, not {new}; use the stored type")
    known, given = dict(stored.fields), dict(new.fields)
    added, omitted = [name for name in given if name not in known], [name for name in known if name not in given]
    if added and omitted and not renames:
        raise SchemaError(
            f"the rows add the column {path}{added[0]} and lack {path}{omitted[0]}, and columns cannot be renamed; "
            "include all stored columns when you add one, if only as nulls, or use another stream"
        )
    for name, kind in given.items():
        known[name] = merge(known[name], kind, f"{path}{name}.", renames=renames) if name in known else kind
    return replace(stored, fields=struct_of(known.items()).fields)


def to_avro(row: DataType, *, primitive: bool = False) -> Any:
    """Return the Avro schema of a row type.

    - `primitive`: the same encoding without logical types, with maps as arrays of pairs and unescaped names. It keeps
      values that Python's types cannot hold, such as the year 10000 or a repeated key.
    """
    return _avro(row, "Row", primitive)


def _avro(kind: DataType, own: str, primitive: bool) -> Any:
    """Types are named by their path, so that Avro's schema resolution matches them across versions."""

    def nullable(child: DataType, name: str) -> list[Any]:
        return ["null"] if child.name == "void" else ["null", _avro(child, f"{own}._{_escape(name)}", primitive)]

    if kind.name in SCALARS:
        scalar = SCALARS[kind.name]
        return scalar["type"] if primitive or len(scalar) == 1 else dict(scalar)
    if kind.name == "array":
        return {"type": "array", "items": nullable(kind.children[0], "element")}
    if kind.name == "decimal":
        logical = {} if primitive else {"logicalType": "decimal", "precision": kind.precision, "scale": kind.scale}
        return {"type": "fixed", "name": own, "size": kind.width, **logical}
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


def from_avro(schema: Any) -> DataType:
    """Invert `to_avro`. Raises `ValueError`, `LookupError` or `TypeError` for other schemas."""
    if isinstance(schema, list):
        return from_avro(schema[-1])
    if isinstance(schema, str):
        schema = {"type": schema}
    match schema["type"]:
        case "record":
            return struct_of((_unescape(field["name"]), from_avro(field["type"])) for field in schema["fields"])
        case "fixed":
            return DataType("decimal", (), int(schema["precision"]), int(schema["scale"]))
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
