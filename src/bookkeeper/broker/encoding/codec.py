"""Decodes and encodes Kafka's messages, given their layouts (`messages`). Compiled.

A message is a dictionary. Tagged fields are skipped on input, and written only if the message has them. Input is
untrusted: every length is checked before it is used, and the work is linear in the size of the request.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, final

from librt.strings import (
    BytesWriter,
    read_f64_be,
    read_i8,
    read_i16_be,
    read_i32_be,
    read_i64_be,
    write_f64_be,
    write_i8,
    write_i16_be,
    write_i32_be,
    write_i64_be,
)
from mypy_extensions import i8, i16, i32, i64

from ...streams.formats.varints import write_varint

BOOL: Final = 0
INT8: Final = 1
INT16: Final = 2
INT32: Final = 3
INT64: Final = 4
UUID: Final = 5
STRING: Final = 6
BYTES: Final = 7
RECORDS: Final = 8
"""Like `BYTES`, but encoded from a list of pieces, of which the large ones are not copied."""
STRUCT: Final = 9
FLOAT64: Final = 10

MAX_ELEMENTS: Final = 100_000
"""Array elements and tagged fields in one request. Each takes far more memory than its bytes on the wire."""

ELEMENTS_AT_ONCE: Final = 8192
"""A connection decodes or encodes a message with more elements over several loop iterations, which is slower."""

MAX_STRING_BYTES: Final = 32_767
COPY_BELOW: Final = 8192


class LargeMessage(Exception):
    """A message has more elements than the caller will process at once."""


@final
class Field:
    """One field in one version of a message. A whole message is a field of the kind `STRUCT`."""

    def __init__(self, name: str, kind: int, array: bool, nullable: bool, default: object) -> None:
        self.name = name
        self.kind: i64 = kind
        self.array = array
        self.nullable = nullable
        self.default = default
        self.fields: list[Field] = []
        self.absent: dict[str, Any] = {}
        """The defaults of the fields that only other versions have."""
        self.tagged: list[tuple[int, Field]] = []
        """The optional fields with their tags, in ascending order."""


@final
class Decoder:
    """Decodes a Kafka message from `data[at:end]`. Its methods raise `ValueError` or `IndexError` if it is malformed.

    They raise `LargeMessage` after `at_once` elements.
    """

    def __init__(self, data: bytes, at: int, end: int, flexible: bool, at_once: int = MAX_ELEMENTS) -> None:
        self._at_once: i64 = at_once
        self._data = data
        self._at: i64 = at
        self._end: i64 = end
        self._flexible = flexible
        self._elements: i64 = 0

    def client_id(self) -> str:
        """Read the rest of a request header, from its client id on."""
        size = i64(read_i16_be(self._data, self._skip(2)))
        client_id = "" if size == -1 else self._take(size).decode("utf-8", "replace")
        self._skip_tagged_fields()
        return client_id

    def struct(self, layout: Field) -> dict[str, Any]:
        result = layout.absent.copy()
        for field in layout.fields:
            result[field.name] = self._array(field) if field.array else self._value(field, field.nullable)
        self._skip_tagged_fields()
        return result

    def steps(self, layout: Field, result: dict[str, Any]) -> Iterator[None]:
        """Decode a struct into `result`, yielding after each nested struct so that other tasks can run."""
        result.update(layout.absent)
        for field in layout.fields:
            if not field.array:
                result[field.name] = self._value(field, field.nullable)
            elif field.kind != STRUCT:
                result[field.name] = self._array(field)
            else:
                count = int(self._length(False, field.nullable))
                self._count(max(count, 0))
                elements: list[dict[str, Any]] = []
                result[field.name] = None if count < 0 else elements
                for _ in range(count):
                    elements.append({})
                    yield from self.steps(field, elements[-1])
        self._skip_tagged_fields()
        yield None

    def _array(self, field: Field) -> object:
        count = self._length(False, field.nullable)
        if count < 0:
            return None
        self._count(count)
        return [self._value(field, False) for _ in range(count)]

    def _value(self, field: Field, nullable: bool) -> object:
        kind = field.kind
        if kind == INT32:
            return read_i32_be(self._data, self._skip(4))
        if kind == INT64:
            return read_i64_be(self._data, self._skip(8))
        if kind == INT16:
            return read_i16_be(self._data, self._skip(2))
        if kind == INT8:
            return read_i8(self._data, self._skip(1))
        if kind == BOOL:
            return read_i8(self._data, self._skip(1)) != 0
        if kind == STRUCT:
            return None if nullable and read_i8(self._data, self._skip(1)) < 0 else self.struct(field)
        if kind == UUID:
            return self._take(16)
        if kind == FLOAT64:
            return read_f64_be(self._data, self._skip(8))
        size = self._length(kind == STRING, nullable)
        if size < 0:
            return None
        if kind == STRING and size > MAX_STRING_BYTES:
            raise ValueError("a string is too long")
        return self._take(size).decode() if kind == STRING else self._take(size)

    def _length(self, short: bool, nullable: bool) -> i64:
        if self._flexible:
            length = self._varint() - 1
        elif short:
            length = i64(read_i16_be(self._data, self._skip(2)))
        else:
            length = i64(read_i32_be(self._data, self._skip(4)))
        if length < 0 and not nullable:
            raise ValueError("a required field is null")
        return length

    def _varint(self) -> i64:
        value: i64 = 0
        shift: i64 = 0
        while shift < 35:
            byte: i64 = self._data[self._skip(1)]
            value |= (byte & 127) << shift
            if byte < 128:
                return value
            shift += 7
        raise ValueError("a varint is too long")

    def _skip_tagged_fields(self) -> None:
        if self._flexible:
            count = self._varint()
            self._count(count)
            for _ in range(count):
                self._varint()
                self._skip(self._varint())

    def _count(self, elements: i64) -> None:
        self._elements += elements
        if self._elements > MAX_ELEMENTS:
            raise ValueError(f"it has more than {MAX_ELEMENTS} array elements")
        if self._elements > self._at_once:
            raise LargeMessage

    def _skip(self, size: i64) -> i64:
        """Advance by `size` bytes and return the previous offset."""
        start = self._at
        if size < 0 or size > self._end - start:
            raise ValueError("a field exceeds the request")
        self._at = start + size
        return start

    def _take(self, size: i64) -> bytes:
        start = self._skip(size)
        return self._data[start : start + size]


@final
class Encoder:
    """Builds one frame. Missing fields get their defaults. Raises `LargeMessage` after `at_once` elements."""

    def __init__(self, header: bytes, flexible: bool, at_once: int = 1 << 40) -> None:
        self.out = BytesWriter()
        self.out.write(header)
        self.pieces: list[bytes] = []
        self._flexible = flexible
        self._elements_left: i64 = at_once

    def struct(self, layout: Field, message: dict[str, Any]) -> None:
        for field in layout.fields:
            self._field(field, message.get(field.name, field.default))
        if self._flexible:
            self._tagged_fields(layout, message)

    def _tagged_fields(self, layout: Field, message: dict[str, Any]) -> None:
        if not layout.tagged:
            self.out.append(0)
            return
        present = [each for each in layout.tagged if each[1].name in message]
        write_varint(self.out, len(present))
        for tag, field in present:
            inner = Encoder(b"", True)
            inner._field(field, message[field.name])
            write_varint(self.out, tag)
            write_varint(self.out, len(inner.out))
            self.out.write(inner.out.getvalue())

    def steps(self, layout: Field, message: dict[str, Any]) -> Iterator[None]:
        """Encode a struct, yielding after each nested struct so that other tasks can run."""
        for field in layout.fields:
            value: Any = message.get(field.name, field.default)
            if field.array and field.kind == STRUCT and value:
                self._length(len(value), False)
                for element in value:
                    yield from self.steps(field, element)
            else:
                self._field(field, value)
        if self._flexible:
            self._tagged_fields(layout, message)
        yield None

    def finish(self) -> list[bytes]:
        """Return the pieces of the frame: its size, the header and the message."""
        pieces = self.pieces
        if len(self.out) or not pieces:
            pieces.append(self.out.getvalue())
        pieces[0] = sum([len(piece) for piece in pieces]).to_bytes(4, "big") + pieces[0]
        return pieces

    def _field(self, field: Field, value: Any) -> None:
        if not field.array:
            self._value(field, value)
        elif value is None:
            self._length(-1, False)
        else:
            self._elements_left -= len(value)
            if self._elements_left < 0:
                raise LargeMessage
            self._length(len(value), False)
            for element in value:
                self._value(field, element)

    def _value(self, field: Field, value: Any) -> None:
        kind, out = field.kind, self.out
        if kind == INT32:
            write_i32_be(out, i32(int(value)))
        elif kind == INT64:
            write_i64_be(out, i64(int(value)))
        elif kind == INT16:
            write_i16_be(out, i16(int(value)))
        elif kind <= INT8:
            write_i8(out, i8(int(value)))
        elif kind == STRUCT:
            if field.nullable and not field.array:
                write_i8(out, i8(-1 if value is None else 1))
            if value is not None:
                self.struct(field, value)
        elif kind == UUID:
            out.write(value)
        elif kind == FLOAT64:
            write_f64_be(out, float(value))
        elif kind == RECORDS:
            self._records(value or [])
        elif value is None:
            self._length(-1 if field.nullable else 0, kind == STRING)
        else:
            data: bytes = value.encode() if kind == STRING else value
            self._length(len(data), kind == STRING)
            out.write(data)

    def _records(self, batches: list[bytes]) -> None:
        self._length(sum([len(batch) for batch in batches]), False)
        for batch in batches:
            if len(batch) < COPY_BELOW:
                self.out.write(batch)
            else:
                self.pieces.extend([self.out.getvalue(), batch] if len(self.out) else [batch])
                self.out = BytesWriter()

    def _length(self, length: i64, short: bool) -> None:
        if self._flexible:
            write_varint(self.out, length + 1)
        elif short:
            write_i16_be(self.out, i16(length))
        else:
            write_i32_be(self.out, i32(length))


def encode_frame(
    header: bytes, layout: Field, flexible: bool, message: dict[str, Any], at_once: int = 1 << 40
) -> list[bytes]:
    """Encode a header and a message as a size-prefixed frame, and return its buffers."""
    encoder = Encoder(header, flexible, at_once)
    encoder.struct(layout, message)
    return encoder.finish()
