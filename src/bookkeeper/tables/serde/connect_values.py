"""Decodes the JSON of Kafka Connect's converter, in which each value is `{"schema": ..., "payload": ...}`."""

from __future__ import annotations

import base64
import json
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any, NamedTuple

from ...streams.rows.types import DataType
from .conversions import Convert
from .layouts import Layout, Step
from .logical_types import Field, Form, Shape, list_field, logical_field, map_field, struct_field

START = r'^\s*\{\s*"schema"\s*:\s*'
MAX_SCHEMAS = 32
_START, _PAYLOAD = re.compile(START.encode()), re.compile(r'\s*,\s*"payload"\s*:')
_DECODER = json.JSONDecoder(parse_float=Decimal)


class Wrapper(NamedTuple):
    """The part of a value before its payload."""

    prefix: bytes
    field: Field | None
    """None if the schema is not one of Connect."""
    shape: Shape | None

    def payload(self, value: bytes) -> bytes:
        rest = value[len(self.prefix) :].rstrip()
        return rest[:-1] if rest.endswith(b"}") else b""

    def decode(self, value: bytes) -> tuple[Shape | None, Any]:
        """Decode a value by the schema. Raises `ValueError`."""
        assert self.field is not None
        try:
            return self.shape, self.field.prepared(_DECODER.decode(self.payload(value).decode()))
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise ValueError(f"the value does not match its Connect schema: {error}") from None


class Wrappers:
    """Recognises Connect's values, and parses each schema once."""

    def __init__(self, *, keys: bool = False) -> None:
        self._keys, self._known = keys, list[Wrapper]()

    def of(self, value: bytes) -> Wrapper | None:
        for known in self._known:
            if value.startswith(known.prefix):
                return known
        if not (start := _START.match(value)):
            return None
        try:
            schema, end = _DECODER.raw_decode(text := value.decode(), start.end())
        except (ValueError, RecursionError):
            return None
        if not (payload := _PAYLOAD.match(text, end)):
            return None
        found = Wrapper(text[: payload.end()].encode(), None, None)
        with suppress(ValueError, TypeError, LookupError, AttributeError):
            field = self._field(schema)
            shape = Shape(field.kind, str(schema.get("name", "")), True, "connect", field.form, field.filled_columns)
            found = found._replace(field=field, shape=shape)
        self._known = [found, *self._known[:MAX_SCHEMAS]]
        return found

    def _field(self, schema: Any) -> Field:
        match schema["type"]:
            case "struct":
                filled = [each["field"] for each in schema["fields"] if _is_filled(each)]
                plain = struct_field({each["field"]: self._field(each) for each in schema["fields"]}, filled)
            case "array":
                items = list_field(self._field(schema["items"]))
                plain = items._replace(prepare=lambda value: items.prepared(_only(list)(value)))
            case "map":
                plain = map_field(self._field(schema["keys"]), self._field(schema["values"]))
            case scalar:
                plain = _SCALARS[scalar]
        return logical_field(plain, schema.get("name"), schema.get("parameters") or {}, key=self._keys)


def _is_filled(field: Any) -> bool:
    return field.get("default") is not None or not field.get("optional", False)


def _only(kind: type) -> Convert:
    def check(value: Any) -> Any:
        if type(value) is not kind:
            raise ValueError(f"{value!r:.60} is not of the type {kind.__name__}")
        return value

    return check


def _bytes(value: Any) -> bytes | Decimal:
    """Decode Base64. With `decimal.format=NUMERIC`, a decimal is a number instead."""
    return base64.b64decode(value, validate=True) if isinstance(value, str) else Decimal(value)


_FLOAT = DataType("float")
_TO_FLOAT = Step(_FLOAT, lambda doubles: doubles.cast("float32", safe=False))
_SCALARS = {
    **dict.fromkeys(("int8", "int16", "int32"), Field(DataType("int"), _only(int), layout=Layout("int"))),
    "int64": Field(DataType("bigint"), _only(int), layout=Layout("bigint")),
    "float": Field(_FLOAT, float, Form.NUMBER, layout=Layout("double").then(_TO_FLOAT)),
    "double": Field(DataType("double"), float, Form.NUMBER, layout=Layout("double")),
    "boolean": Field(DataType("boolean"), _only(bool), layout=Layout("boolean")),
    "string": Field(DataType("string"), _only(str), layout=Layout("string")),
    "bytes": Field(DataType("binary"), _bytes, layout=Layout("binary")),
}
