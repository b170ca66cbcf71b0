"""The binary form of a `schema.MessageType`, written and parsed by the protobuf library.

Fields are written in number order. Unknown fields and unknown enum numbers are skipped. The library is imported on
first use, to keep the start of commands fast.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from ...errors import CorruptMetadata, SerializationError
from .schema import Field, Kind, MessageType, Values


def encode(message: MessageType, values: Values) -> bytes:
    """The binary form of a message. Raises `SerializationError` for a value that its field cannot hold."""
    try:
        data: bytes = _message_class(message)(**values).SerializeToString()
    except ValueError as error:
        raise SerializationError(f"cannot encode a {message.name}: {error}") from None
    return data


def decode(message: MessageType, data: bytes) -> Values:
    """The message in all of `data`. Raises `CorruptMetadata`."""
    try:
        return _values(message, _message_class(message).FromString(data))
    except _decode_errors() as error:
        raise CorruptMetadata(f"not a {message.name}: {error}") from None


def _decode_errors() -> tuple[type[Exception], ...]:
    from google.protobuf.message import DecodeError

    return DecodeError, UnicodeDecodeError


def _values(message: MessageType, parsed: Any) -> Values:
    values: Values = {}
    for descriptor, value in parsed.ListFields():
        field = message.by_number[descriptor.number]
        if field.repeated:
            values[field.name] = [_value(field, item) for item in value]
        else:
            values[field.name] = value if type(value) is int else _value(field, value)
    return message.check_complete(values)


def _value(field: Field, value: Any) -> Any:
    if field.message is not None:
        return _values(field.message, value)
    if isinstance(value, bytes) and field.kind is Kind.STRING:  # how the library returns invalid proto2 strings
        raise CorruptMetadata(f"{field.name} is not UTF-8")
    return value


@cache
def _message_class(message: MessageType) -> Any:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="metadata.proto", syntax="proto2")
    _describe(message, file.message_type.add(name=message.name))
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(message.name))


def _describe(message: MessageType, descriptor: Any) -> None:
    """Required fields are declared optional: `check_complete` reports them by name."""
    for field in message.fields:
        label = "LABEL_REPEATED" if field.repeated else "LABEL_OPTIONAL"
        described = descriptor.field.add(
            name=field.name, number=field.number, label=label, type=f"TYPE_{field.kind.name}"
        )
        if field.message is not None:
            described.type_name = f"Message{field.number}"
            _describe(field.message, descriptor.nested_type.add(name=described.type_name))
        elif field.kind is Kind.ENUM:
            described.type_name = f"Enum{field.number}"
            members = [{"name": name, "number": number} for name, number in field.names.items()]
            descriptor.enum_type.add(name=described.type_name, value=members)
