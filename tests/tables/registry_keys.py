"""Keys in a schema registry's framing. Their columns are given as pairs of a type and a value."""

import base64
import io
import json

import fastavro
from confluent_kafka.schema_registry.confluent.types import decimal_pb2
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, timestamp_pb2
from google.type import date_pb2

MESSAGES = {"decimal": decimal_pb2.Decimal, "date": date_pb2.Date, "timestamp": timestamp_pb2.Timestamp}


def _registered(file):
    return {"schema": base64.b64encode(file.SerializeToString()).decode(), "schemaType": "PROTOBUF"}


def framed(registry, schema):
    """Register a schema, and return the bytes with which its records start."""
    if schema not in registry.schemas:
        registry.schemas.append(schema)
    return (registry.schemas.index(schema) + 1).to_bytes(5)


def avro_key(registry, name="Key", **columns):
    fields = [{"name": column, "type": kind} for column, (kind, _) in columns.items()]
    schema = {"type": "record", "name": name, "fields": fields}
    body = io.BytesIO()
    fastavro.schemaless_writer(body, schema, {column: value for column, (_, value) in columns.items()})
    return framed(registry, {"schema": json.dumps(schema)}) + body.getvalue()


def protobuf_key(registry, **columns):
    """Write a key as Kafka Connect's converter does: in proto3, with a plain field for each NOT NULL column."""
    pool = descriptor_pool.DescriptorPool()
    file = descriptor_pb2.FileDescriptorProto(name="key.proto", package="shop", syntax="proto3")
    message = file.message_type.add(name="Key")
    for number, (name, (kind, _)) in enumerate(columns.items(), 1):
        if kind in MESSAGES:
            descriptor = MESSAGES[kind].DESCRIPTOR
            pool.AddSerializedFile(descriptor.file.serialized_pb)
            file.dependency.append(descriptor.file.name)
            message.field.add(name=name, number=number, type="TYPE_MESSAGE", type_name=f".{descriptor.full_name}")
        else:
            message.field.add(name=name, number=number, type=f"TYPE_{kind.upper()}")
    pool.Add(file)
    key = message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Key"))
    body = key(**{name: value for name, (_, value) in columns.items()}).SerializeToString()
    return framed(registry, _registered(file)) + b"\0" + body
