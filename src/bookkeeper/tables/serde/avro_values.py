"""Decodes Avro values of any schema."""

from __future__ import annotations

import io
import itertools
import json
from collections.abc import Sequence
from functools import partial
from typing import Any

import fastavro
from fastavro.read import LOGICAL_READERS

from ...streams.rows.types import DataType
from ..columns import STRING
from . import column_steps
from .avro_columns import is_covered, read_avro
from .conversions import DAY, YEARS_1_TO_9999
from .layouts import Layout, ReadColumns, Step, value_by_value
from .logical_types import Field, Form, Shape, list_field, logical_field, map_field, struct_field

_PRIMITIVE = {
    "null": "void", "boolean": "boolean", "int": "int", "long": "bigint", "float": "float", "double": "double",
    "string": "string", "enum": "string", "bytes": "binary", "fixed": "binary",
}  # fmt: skip
_DISTINCT_IN_JSON = ("null", "boolean", "int", "long", "float", "double", "string")
_LOGICAL = {
    ("int", "date"): Field(DataType("date")),
    ("long", "timestamp-millis"): Field(DataType("timestamp"), form=Form.TIME),
    ("long", "timestamp-micros"): Field(DataType("timestamp"), form=Form.TIME),
    ("long", "local-timestamp-millis"): Field(DataType("timestamp_ntz"), form=Form.TIME),
    ("long", "local-timestamp-micros"): Field(DataType("timestamp_ntz"), form=Form.TIME),
    ("int", "time-millis"): Field(STRING, str, Form.TIME),
    ("long", "time-micros"): Field(STRING, str, Form.TIME),
    ("string", "uuid"): Field(STRING, str),
}


class AvroDecoder:
    """Decodes the values of one schema. Unions of several types and recursive records become JSON text.

    - `references`: the schemas that define its named types, each after those that it uses.
    - `legacy`: as release 0.4.0 did, ignore Connect's logical types and omit the names of union branches.
    """

    def __init__(self, schema: str, references: Sequence[str], *, legacy: bool, keys: bool) -> None:
        self._legacy, self._keys, self._numbers = legacy, keys, itertools.count()
        self._named: dict[str, Any] = {}
        for text in (*references, schema):
            given = json.loads(text)
            tagged = self._tagged(given, ())
            self._schema = fastavro.parse_schema(given if legacy else tagged, self._named)
        self._row = self._field(self._schema, ())
        top = self._schema if isinstance(self._schema, dict) else {}
        from_connect = '"connect.name"' in schema
        row = self._row
        self._shape = Shape(row.kind, top.get("name", ""), from_connect, "avro", row.form, row.filled_columns)
        self._lacks_length = top.get("type", self._schema) == "bytes"
        """Confluent's serializers write bytes without their length if they are the whole value."""
        self.differs_from_legacy = tagged != given or self._shape.from_connect

    def __call__(self, value: bytes) -> tuple[Shape, Any]:
        """Decode a value without framing. Raises `ValueError`."""
        if self._lacks_length:
            value = _with_length(value)
        stream = io.BytesIO(value)
        try:
            row = fastavro.schemaless_reader(stream, self._schema)
        except (EOFError, LookupError, ArithmeticError, MemoryError, ValueError) as error:
            raise ValueError(f"the value does not match its Avro schema: {error!r}") from None
        if stream.tell() != len(value):
            raise ValueError("the value is longer than its Avro schema allows")
        return self._shape, self._row.prepared(row)

    def in_bulk(self, value: bytes) -> tuple[bytes, ReadColumns] | None:  # noqa: ARG002
        layout = self._row.layout
        return (b"", partial(read_avro, layout)) if is_covered(layout) and not self._lacks_length else None

    def _tagged(self, schema: Any, siblings: Sequence[Any]) -> Any:
        """Wrap each ambiguous union branch in a record whose one field has its name. The encoding stays the same."""
        if isinstance(schema, list):
            return [self._tagged(each, [other for other in schema if other not in ("null", each)]) for each in schema]
        tag = _branch_name(schema) if siblings else "null"
        if isinstance(schema, dict):
            schema = schema | {
                key: self._tagged(schema[key], ()) for key in ("type", "items", "values") if key in schema
            }
            if "fields" in schema:
                schema["fields"] = [self._tagged_field(each) for each in schema["fields"]]
        if tag in _DISTINCT_IN_JSON:
            return schema
        if (short := tag.rpartition(".")[2]) not in [_branch_name(each).rpartition(".")[2] for each in siblings]:
            tag = short
        return {"type": "record", "name": f"_Branch{next(self._numbers)}", "fields": [{"name": tag, "type": schema}]}

    def _tagged_field(self, field: dict[str, Any]) -> dict[str, Any]:
        kind = self._tagged(field["type"], ())
        return field if kind == field["type"] else {"name": field["name"], "type": kind}  # its default no longer fits

    def _field(self, schema: Any, within: tuple[str, ...]) -> Field:
        if isinstance(schema, list):
            branches = [branch for branch in schema if branch != "null"] or ["null"]
            if len(branches) > 1:
                return Field(STRING, _as_json)
            field = self._field(branches[0], within)
            return field._replace(layout=field.layout._replace(branches=tuple(each != "null" for each in schema)))
        if isinstance(schema, str):
            schema = self._named.get(schema, {"type": schema})
        plain, name = self._plain_field(schema, within), None if self._legacy else schema.get("connect.name")
        return logical_field(plain, name, schema.get("connect.parameters", {}), key=self._keys)

    def _plain_field(self, schema: Any, within: tuple[str, ...]) -> Field:
        kind = schema["type"]
        if kind in ("record", "error"):
            if schema["name"] in within:
                return Field(STRING, _as_json)
            within = (*within, schema["name"])
            fields = {field["name"]: self._field(field["type"], within) for field in schema["fields"]}
            return struct_field(fields, [field["name"] for field in schema["fields"] if _is_filled(field)])
        if kind == "array":
            return list_field(self._field(schema["items"], within))
        if kind == "map":
            field = map_field(Field(STRING, layout=Layout("string")), self._field(schema["values"], within))
            return field._replace(layout=field.layout.then(column_steps.distinct_keys(field.kind)))
        field = _scalar_field(kind, schema)
        stored = Layout("int" if kind == "enum" else _PRIMITIVE[kind], size=schema["size"] if kind == "fixed" else None)
        step = _scalar_step(kind, schema, field)
        return field._replace(layout=stored if step is None else stored.then(step))


def _scalar_field(kind: str, schema: Any) -> Field:
    logical = schema.get("logicalType", "")
    if logical == "decimal" and kind in ("bytes", "fixed"):
        decimal = DataType("decimal", (), schema["precision"], schema.get("scale", 0))
        return Field(decimal, form=Form.NUMBER) if decimal.precision <= 38 else Field(STRING, str, Form.NUMBER)
    form = Form.NUMBER if kind in ("float", "double") else Form.PLAIN
    return _LOGICAL.get((kind, logical)) or Field(DataType(_PRIMITIVE[kind]), form=form)


def _scalar_step(kind: str, schema: Any, field: Field) -> Step | None:
    """Return what converts a column of stored values as fastavro and the field convert one, if anything must."""
    logical = schema.get("logicalType", "")
    if kind == "enum":
        return column_steps.symbol_from_index(schema["symbols"])
    if (read := LOGICAL_READERS.get(f"{kind}-{logical}")) is None:
        return None
    if field.kind.name == "decimal":
        return column_steps.decimal_from_bytes(field.kind)
    if field.kind.name == "date":
        return column_steps.date_from_number(range(YEARS_1_TO_9999.start // DAY, YEARS_1_TO_9999.stop // DAY))
    if field.kind.name in ("timestamp", "timestamp_ntz"):
        return column_steps.time_from_number(field.kind, 10**6 if logical.endswith("millis") else 1000, YEARS_1_TO_9999)
    return value_by_value(field.kind, lambda value: field.prepared(read(value, schema, None)))


def _is_filled(field: dict[str, Any]) -> bool:
    is_optional = isinstance(field["type"], list) and "null" in field["type"]
    return field.get("default") is not None or not is_optional


def _with_length(value: bytes) -> bytes:
    encoded = io.BytesIO()
    fastavro.schemaless_writer(encoded, "bytes", value)
    return encoded.getvalue()


def _branch_name(schema: Any) -> str:
    if isinstance(schema, str):
        return schema
    if "name" in schema:
        return ".".join(filter(None, (schema.get("namespace"), schema["name"])))
    return str(schema.get("logicalType") or schema["type"])


def _as_json(value: Any) -> str:
    """Return a value as JSON text. As in Avro's own JSON, each byte becomes one character."""
    return json.dumps(value, default=lambda other: other.decode("latin-1") if isinstance(other, bytes) else str(other))
