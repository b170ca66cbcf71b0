"""Decodes Protobuf values of any schema into columns."""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from datetime import date
from decimal import Decimal
from functools import partial
from typing import Any

import confluent_kafka.schema_registry.protobuf  # noqa: F401  (loads the files that a registry never serves)
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor as Kind
from google.protobuf.message import DecodeError

from ...streams.rows.types import DataType, array_of, map_of, struct_of
from .logical_types import Form, Shape, decimal_of

Field = tuple[DataType, Callable[[Any], Any]]
"""A column type, and the function that converts a decoded value for it."""

_STRING = DataType("string")
_SCALARS = {
    Kind.CPPTYPE_BOOL: DataType("boolean"),
    Kind.CPPTYPE_INT32: DataType("int"),
    Kind.CPPTYPE_INT64: DataType("bigint"),
    Kind.CPPTYPE_UINT32: DataType("bigint"),
    Kind.CPPTYPE_UINT64: DataType("decimal", (), 20, 0),
    Kind.CPPTYPE_FLOAT: DataType("float"),
    Kind.CPPTYPE_DOUBLE: DataType("double"),
    Kind.CPPTYPE_STRING: _STRING,
}


class ProtobufDecoder:
    """Decodes the messages of one schema file. Recursive messages and `Struct` become JSON text."""

    def __init__(self, schema: str, references: Mapping[str, str], *, keys: bool, sparse: bool) -> None:
        """Both arguments hold base64 file descriptors. `references` has them by the name that imports them.

        `keys` get the values that they have in other encodings, unless they are `sparse`, and so lack default values.
        """
        self._pool, self._references, self._added = descriptor_pool.DescriptorPool(), references, set[str]()
        self._file = self._add("registry-schema.proto", base64.b64decode(schema))
        self._messages: dict[tuple[int, ...], tuple[Any, Shape, Callable[[Any], Any]]] = {}
        self._keys = keys
        self._sparse = sparse

    def _add(self, name: str, serialized: bytes) -> descriptor_pb2.FileDescriptorProto:
        file = descriptor_pb2.FileDescriptorProto.FromString(serialized)
        file.name = name
        for needed in file.dependency:
            if needed not in self._added:
                self._added.add(needed)
                given = self._references.get(needed)
                self._add(needed, base64.b64decode(given) if given else _built_in(needed))
        self._pool.Add(file)
        return file

    def __call__(self, value: bytes) -> tuple[Shape, Any]:
        """Decode a value that starts with its message index. Raises `ValueError`."""
        path, body = _split_index(value)
        message, shape, convert = self._message(path)
        try:
            return shape, convert(message.FromString(body))
        except (DecodeError, json_format.Error) as error:
            raise ValueError(f"the value does not match its Protobuf schema: {error}") from None

    def _message(self, path: tuple[int, ...]) -> tuple[Any, Shape, Callable[[Any], Any]]:
        if path not in self._messages:
            names, candidates = [self._file.package], self._file.message_type
            for index in path:
                if index >= len(candidates):
                    raise ValueError(f"the Protobuf schema has no message with the index {list(path)}")
                names.append(candidates[index].name)
                candidates = candidates[index].nested_type
            descriptor = self._pool.FindMessageTypeByName(".".join(filter(None, names)))
            kind, convert = _struct(descriptor, (), key=self._keys)
            if self._sparse:
                convert = partial(json_format.MessageToDict, preserving_proto_field_name=True)
            shape = Shape(kind, descriptor.full_name, encoding="protobuf", form=_form(kind))
            self._messages[path] = message_factory.GetMessageClass(descriptor), shape, convert
        return self._messages[path]


def _built_in(name: str) -> bytes:
    """Return the descriptor of one of Google's or Confluent's common files."""
    found: bytes = descriptor_pool.Default().FindFileByName(name).serialized_pb
    return found


def _split_index(value: bytes) -> tuple[tuple[int, ...], bytes]:
    """Split a value into the path of its message in the schema, and the message. The path is a list of zigzag
    varints after their count, and the count 0 stands for the first message."""
    numbers: list[int] = []
    number = shift = 0
    for end, byte in enumerate(value[:200], 1):
        number, shift = number | (byte & 0x7F) << shift, shift + 7
        if byte < 0x80:
            if number & 1:
                break
            numbers.append(number >> 1)
            number = shift = 0
            if len(numbers) > numbers[0]:
                return tuple(numbers[1:]) or (0,), value[end:]
    raise ValueError("the value has no valid Protobuf message index")


def _form(row: DataType) -> Form:
    names = {kind.name for _, kind in row.fields}
    if "timestamp" in names:
        return Form.TIME
    return Form.PLAIN if names <= {"boolean", "int", "bigint", "string", "binary", "date"} else Form.NUMBER


def _struct(message: Any, within: tuple[str, ...], *, key: bool) -> Field:
    fields = [
        (field.name, field.has_presence, *_field(field, (*within, message.full_name), key=key))
        for field in message.fields
    ]

    def convert(found: Any) -> dict[str, Any]:
        return {
            name: None if optional and not found.HasField(name) else each(getattr(found, name))
            for name, optional, _, each in fields
        }

    return struct_of((name, kind) for name, _, kind, _ in fields), convert


def _field(field: Any, within: tuple[str, ...], *, key: bool) -> Field:
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        (index, _), (item, each) = (_single(part, within, key=key) for part in field.message_type.fields)
        return map_of(index, item), lambda found: [(name, each(found[name])) for name in sorted(found)]
    kind, each = _single(field, within, key=key)
    repeated = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
    return (array_of(kind), lambda found: list(map(each, found))) if repeated else (kind, each)


def _single(field: Any, within: tuple[str, ...], *, key: bool) -> Field:
    if field.enum_type is not None:
        names = {value.number: value.name for value in reversed(field.enum_type.values)}
        return _STRING, lambda number: names.get(number, str(number))
    if (message := field.message_type) is None:
        return DataType("binary") if field.type == Kind.TYPE_BYTES else _SCALARS[field.cpp_type], lambda value: value
    if key and (found := _key_field(message)) is not None:
        return found
    if message.full_name == "google.protobuf.Timestamp":
        return DataType("timestamp"), lambda time: time.seconds * 1_000_000 + time.nanos // 1000
    if message.file.name == "google/protobuf/wrappers.proto":
        return _single(message.fields[0], within, key=key)[0], lambda wrapper: wrapper.value
    if message.full_name in within or message.file.name == "google/protobuf/struct.proto":
        return _STRING, lambda found: json_format.MessageToJson(found, preserving_proto_field_name=True, indent=None)
    return _struct(message, within, key=key)


def _key_field(message: Any) -> Field | None:
    """Return the field for a message in which Connect's converter writes one of its logical types."""
    is_debeziums_decimal = message.name == "VariableScaleDecimal" and {*message.fields_by_name} == {"scale", "value"}
    if message.full_name == "confluent.type.Decimal" or is_debeziums_decimal:
        return DataType("decimal", (), 38, 0), lambda number: decimal_of(number.scale, number.value)
    if message.full_name == "google.type.Date":
        return DataType("date"), lambda day: date(day.year, day.month, day.day)
    if message.full_name == "google.protobuf.Timestamp":
        return DataType("timestamp"), lambda time: time.seconds * 1_000_000 + Decimal(time.nanos) / 1000
    return None
