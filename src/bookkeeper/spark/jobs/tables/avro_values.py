"""Decodes Avro values of any schema into columns."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Sequence
from typing import Any

import fastavro
import pyarrow as pa

from ....streams.internal import DataType, array_of, arrow_type, map_of, struct_of

Field = tuple[DataType, Callable[[Any], Any] | None]
"""A column type, and the function that prepares a non-null decoded value for it, if one is needed."""

_STRING = DataType("string")
_PRIMITIVE = {
    "null": "void", "boolean": "boolean", "int": "int", "long": "bigint", "float": "float", "double": "double",
    "string": "string", "enum": "string", "bytes": "binary", "fixed": "binary",
}  # fmt: skip
_LOGICAL: dict[tuple[str, str], Field] = {
    ("int", "date"): (DataType("date"), None),
    ("long", "timestamp-millis"): (DataType("timestamp"), None),
    ("long", "timestamp-micros"): (DataType("timestamp"), None),
    ("long", "local-timestamp-millis"): (DataType("timestamp_ntz"), None),
    ("long", "local-timestamp-micros"): (DataType("timestamp_ntz"), None),
    ("int", "time-millis"): (_STRING, str),
    ("long", "time-micros"): (_STRING, str),
    ("string", "uuid"): (_STRING, str),
}


class AvroDecoder:
    """Decodes the values of one schema. Unions of several types and recursive records become JSON text."""

    def __init__(self, schema: str, references: Sequence[str]) -> None:
        """`references` are the schemas that define its named types, each after those that it uses."""
        self._named: dict[str, Any] = {}
        for text in (*references, schema):
            self._schema = fastavro.parse_schema(json.loads(text), self._named)
        kind, self._prepare = self._field(self._schema, ())
        self._is_record = kind.name == "struct"
        self._type = arrow_type(kind)

    def __call__(self, values: pa.Array) -> pa.StructArray:
        """Decode values without framing. Raises `ValueError`."""
        rows = pa.array(list(map(self._read, values.to_pylist())), self._type)
        return rows if self._is_record else pa.StructArray.from_arrays([rows], ["value"])

    def _read(self, value: bytes) -> Any:
        stream = io.BytesIO(value)
        try:
            row = fastavro.schemaless_reader(stream, self._schema)
        except (EOFError, LookupError, ArithmeticError, MemoryError, ValueError) as error:
            raise ValueError(f"the value does not match its Avro schema: {error!r}") from None
        if stream.tell() != len(value):
            raise ValueError("the value is longer than its Avro schema allows")
        return _prepared(self._prepare, row)

    def _field(self, schema: Any, within: tuple[str, ...]) -> Field:
        if isinstance(schema, list):
            branches = [branch for branch in schema if branch != "null"] or ["null"]
            return self._field(branches[0], within) if len(branches) == 1 else (_STRING, _as_json)
        if isinstance(schema, str):
            schema = self._named.get(schema, {"type": schema})
        kind, logical = schema["type"], schema.get("logicalType", "")
        if kind in ("record", "error"):
            return (_STRING, _as_json) if schema["name"] in within else self._record(schema, (*within, schema["name"]))
        if kind == "array":
            item, each = self._field(schema["items"], within)
            return array_of(item), each and (lambda items: [_prepared(each, one) for one in items])
        if kind == "map":
            item, each = self._field(schema["values"], within)
            return map_of(_STRING, item), each and (lambda found: {key: _prepared(each, found[key]) for key in found})
        if logical == "decimal" and kind in ("bytes", "fixed"):
            decimal = DataType("decimal", (), schema["precision"], schema.get("scale", 0))
            return (decimal, None) if decimal.precision <= 38 else (_STRING, str)
        return _LOGICAL.get((kind, logical)) or (DataType(_PRIMITIVE[kind]), None)

    def _record(self, schema: Any, within: tuple[str, ...]) -> Field:
        fields = {field["name"]: self._field(field["type"], within) for field in schema["fields"]}
        special = {name: prepare for name, (_, prepare) in fields.items() if prepare}

        def prepare(row: dict[str, Any]) -> dict[str, Any]:
            return row | {name: _prepared(each, row[name]) for name, each in special.items()}

        return struct_of((name, kind) for name, (kind, _) in fields.items()), prepare if special else None


def _prepared(prepare: Callable[[Any], Any] | None, value: Any) -> Any:
    return value if prepare is None or value is None else prepare(value)


def _as_json(value: Any) -> str:
    """Return a value as JSON text. As in Avro's own JSON, each byte becomes one character."""
    return json.dumps(value, default=lambda other: other.decode("latin-1") if isinstance(other, bytes) else str(other))
