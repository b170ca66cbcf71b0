"""The same orders in each encoding that the table job accepts."""

from __future__ import annotations

import base64
import io
import json
from collections.abc import Callable, Mapping
from typing import Any

import fastavro
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from tests.support.schema_registry import SchemaRegistry

Fields = Mapping[str, Any]
"""By name, an Avro type, the fields of a struct, or the name of one of Connect's logical types with its Avro type."""
Encode = Callable[[dict[str, Any]], bytes]

KEY: Fields = {"id": "long"}
ORDER: Fields = {
    "id": "long", "customer": "string", "status": "string", "cents": "long", "weight": "double", "quantity": "int",
    "note": "string", "gift": "boolean",
}  # fmt: skip
LOGICAL_ORDER: Fields = {
    **ORDER,
    "cents": ("org.apache.kafka.connect.data.Decimal", "bytes"),
    "placed": ("io.debezium.time.MicroTimestamp", "long"),
    "changed": ("io.debezium.time.ZonedTimestamp", "string"),
}
_SOURCE: Fields = {
    "version": "string", "connector": "string", "name": "string", "ts_ms": "long", "snapshot": "string", "db": "string",
    "schema": "string", "table": "string", "txId": "long", "lsn": "long",
}  # fmt: skip
_CONNECT_TYPES = {"long": "int64", "int": "int32"}
_PROTOBUF_TYPES = {"long": "INT64", "int": "INT32", "string": "STRING", "double": "DOUBLE", "boolean": "BOOL"}


def envelope(row: Fields) -> Fields:
    return {"before": row, "after": row, "source": _SOURCE, "op": "string", "ts_ms": "long"}


def with_logical_values(order: dict[str, Any]) -> dict[str, Any]:
    times = {"placed": 1_700_000_000_000_000 + order["id"], "changed": f"2026-03-01T10:00:00.{order['id'] % 10**6:06}Z"}
    return order | times | {"cents": order["cents"].to_bytes(3)}


def change_event(number: int, operation: str, row: dict[str, Any]) -> dict[str, Any]:
    ms = 1_700_000_000_000 + number
    source = {"version": "3.0.0.Final", "connector": "postgresql", "name": "shop", "ts_ms": ms, "snapshot": "false"}
    source |= {"db": "shop", "schema": "public", "table": "orders", "txId": number, "lsn": 100 * number}
    rows = {"before": row, "after": None} if operation == "d" else {"before": None, "after": row}
    return rows | {"source": source, "op": operation, "ts_ms": ms}


def plain_json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), default=lambda data: base64.b64encode(data).decode()).encode()


def connect_json(fields: Fields) -> Encode:
    def schema(kind: Any) -> dict[str, Any]:
        if isinstance(kind, tuple):
            return schema(kind[1]) | {"name": kind[0], "parameters": {"scale": "2"}}
        if isinstance(kind, str):
            return {"type": _CONNECT_TYPES.get(kind, kind), "optional": True}
        return {"type": "struct", "optional": True, "fields": [schema(kind[name]) | {"field": name} for name in kind]}

    prefix = b'{"schema":%b,"payload":' % plain_json(schema(fields))
    return lambda value: prefix + plain_json(value) + b"}"


def _frame(registry: SchemaRegistry, schema: dict[str, str]) -> bytes:
    registry.schemas.append(schema)
    return len(registry.schemas).to_bytes(5)


def avro(registry: SchemaRegistry, fields: Fields) -> Encode:
    def schema(name: str, kind: Any) -> Any:
        if isinstance(kind, tuple):
            return {"type": kind[1], "connect.name": kind[0], "connect.parameters": {"scale": "2"}}
        if isinstance(kind, str):
            return kind
        members = [{"name": each, "type": ["null", schema(each, kind[each])]} for each in kind]
        return {"type": "record", "name": name.title(), "fields": members}

    written = schema("order", fields)
    frame = _frame(registry, {"schema": json.dumps(written)})
    parsed = fastavro.parse_schema(written)

    def encode(value: dict[str, Any]) -> bytes:
        fastavro.schemaless_writer(buffer := io.BytesIO(), parsed, value)
        return frame + buffer.getvalue()

    return encode


def protobuf(registry: SchemaRegistry, fields: Fields) -> Encode:
    file = descriptor_pb2.FileDescriptorProto(name="order.proto", syntax="proto3")
    message = file.message_type.add(name="Order")
    for number, (name, kind) in enumerate(fields.items(), 1):
        message.field.add(name=name, number=number, type=f"TYPE_{_PROTOBUF_TYPES[kind]}")
    frame = _frame(registry, {"schemaType": "PROTOBUF", "schema": base64.b64encode(file.SerializeToString()).decode()})
    order = message_factory.GetMessages([file], descriptor_pool.DescriptorPool())["Order"]
    return lambda value: frame + b"\0" + order(**value).SerializeToString()
