"""Decodes Protobuf values of any schema into columns."""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping, Sequence
from datetime import date
from decimal import Decimal
from functools import partial
from itertools import compress
from operator import attrgetter, methodcaller
from typing import Any, NamedTuple

import confluent_kafka.schema_registry.protobuf  # noqa: F401  (loads the files that a registry never serves)
import numpy as np
import pyarrow as pa
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor as Kind
from google.protobuf.message import DecodeError

from ...streams.formats import buffers
from ...streams.formats.columns import Spans
from ...streams.rows.types import DataType, array_of, map_of, struct_of
from ...streams.rows.vectors import arrow_type, structs
from .layouts import Decoded, ReadColumns
from .logical_types import Form, Shape, decimal_of


class Field(NamedTuple):
    """A column type, and how decoded values become its values."""

    kind: DataType
    convert: Callable[[Any], Any] | None = None
    members: Sequence[Member] = ()
    """Those of a message that becomes a struct."""

    def converted(self, value: Any) -> Any:
        return value if self.convert is None else self.convert(value)


class Member(NamedTuple):
    name: str
    is_optional: bool
    """Whether it is null unless it is set."""
    field: Field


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
        self._messages: dict[tuple[int, ...], tuple[Any, Shape, Field]] = {}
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
        message, shape, field = self._message(path)
        try:
            return shape, field.converted(message.FromString(body))
        except (DecodeError, json_format.Error) as error:
            raise ValueError(f"the value does not match its Protobuf schema: {error}") from None

    def in_bulk(self, value: bytes) -> tuple[bytes, ReadColumns] | None:
        if self._sparse:
            return None
        path, body = _split_index(value)
        message, _, field = self._message(path)
        return value[: len(value) - len(body)], partial(_read, message, field)

    def _message(self, path: tuple[int, ...]) -> tuple[Any, Shape, Field]:
        if path not in self._messages:
            names, candidates = [self._file.package], self._file.message_type
            for index in path:
                if index >= len(candidates):
                    raise ValueError(f"the Protobuf schema has no message with the index {list(path)}")
                names.append(candidates[index].name)
                candidates = candidates[index].nested_type
            descriptor = self._pool.FindMessageTypeByName(".".join(filter(None, names)))
            row = _struct(descriptor, (), key=self._keys)
            if self._sparse:
                row = Field(row.kind, partial(json_format.MessageToDict, preserving_proto_field_name=True))
            shape = Shape(row.kind, descriptor.full_name, encoding="protobuf", form=_form(row.kind))
            self._messages[path] = message_factory.GetMessageClass(descriptor), shape, row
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


def _read(message: Any, row: Field, values: Spans) -> Decoded:
    parse = message.FromString
    parsed = []
    taken = np.ones(len(values.starts), np.bool_)
    for value in values.array().to_pylist():
        try:
            parsed.append(parse(value))
        except DecodeError:
            taken[len(parsed)] = False
            parsed.append(message())
    try:
        return Decoded(taken, _column(row, parsed))
    except json_format.Error as error:
        raise ValueError(str(error)) from None


def _column(field: Field, values: list[Any]) -> pa.Array:
    """Convert decoded values. Those of a struct are converted a member at a time, which is several times quicker."""
    if not field.members:
        return pa.array(values if field.convert is None else list(map(field.convert, values)), arrow_type(field.kind))
    children = []
    for name, is_optional, member in field.members:
        is_set = list(map(methodcaller("HasField", name), values)) if is_optional else None
        child = _column(member, list(map(attrgetter(name), values if is_set is None else compress(values, is_set))))
        children.append(child if is_set is None else buffers.spread(child, np.array(is_set, np.bool_)))
    return structs(field.kind, children, len(values))


def _struct(message: Any, within: tuple[str, ...], *, key: bool) -> Field:
    members = [
        Member(field.name, field.has_presence, _field(field, (*within, message.full_name), key=key))
        for field in message.fields
    ]

    def convert(found: Any) -> dict[str, Any]:
        return {
            name: None if is_optional and not found.HasField(name) else field.converted(getattr(found, name))
            for name, is_optional, field in members
        }

    return Field(struct_of((each.name, each.field.kind) for each in members), convert, members)


def _field(field: Any, within: tuple[str, ...], *, key: bool) -> Field:
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        index, item = (_single(part, within, key=key) for part in field.message_type.fields)
        kind = map_of(index.kind, item.kind)
        return Field(kind, lambda found: [(name, item.converted(found[name])) for name in sorted(found)])
    single = _single(field, within, key=key)
    repeated = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
    return Field(array_of(single.kind), lambda found: list(map(single.converted, found))) if repeated else single


def _single(field: Any, within: tuple[str, ...], *, key: bool) -> Field:
    if field.enum_type is not None:
        names = {value.number: value.name for value in reversed(field.enum_type.values)}
        return Field(_STRING, lambda number: names.get(number) or str(number))
    if (message := field.message_type) is None:
        return Field(DataType("binary") if field.type == Kind.TYPE_BYTES else _SCALARS[field.cpp_type])
    if key and (found := _key_field(message)) is not None:
        return found
    if message.full_name == "google.protobuf.Timestamp":
        return Field(DataType("timestamp"), lambda time: time.seconds * 1_000_000 + time.nanos // 1000)
    if message.file.name == "google/protobuf/wrappers.proto":
        return Field(_single(message.fields[0], within, key=key).kind, attrgetter("value"))
    if message.full_name in within or message.file.name == "google/protobuf/struct.proto":
        return Field(_STRING, partial(json_format.MessageToJson, preserving_proto_field_name=True, indent=None))
    return _struct(message, within, key=key)


def _key_field(message: Any) -> Field | None:
    """Return the field for a message in which Connect's converter writes one of its logical types."""
    is_debeziums_decimal = message.name == "VariableScaleDecimal" and {*message.fields_by_name} == {"scale", "value"}
    if message.full_name == "confluent.type.Decimal" or is_debeziums_decimal:
        return Field(DataType("decimal", (), 38, 0), lambda number: decimal_of(number.scale, number.value))
    if message.full_name == "google.type.Date":
        return Field(DataType("date"), lambda day: date(day.year, day.month, day.day))
    if message.full_name == "google.protobuf.Timestamp":
        return Field(DataType("timestamp"), lambda time: time.seconds * 1_000_000 + Decimal(time.nanos) / 1000)
    return None
