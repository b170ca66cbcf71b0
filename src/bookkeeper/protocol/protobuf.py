"""Protobuf's encoding, read and written by hand: where the generated code is too slow, or more than is needed.

A varint has seven bits a byte, lowest first, the top bit set on all but the last byte. A negative int64 is written as
its 64-bit two's complement, in ten bytes. A message is a row of fields, in any order:

| part | bytes |
|---|---|
| tag | varint of (field number << 3) or wire type |
| wire type 0 | varint: int32, int64, bool, enum |
| wire type 2 | varint size, then that many bytes: string (UTF-8), bytes, nested message |
| wire types 1, 5 | 8 and 4 bytes |
| wire types 3, 4 | open and close a group: only skipped |
"""

from __future__ import annotations

from collections.abc import Iterator

VARINT, FIXED64, BYTES, GROUP, GROUP_END, FIXED32 = range(6)
"""Wire types."""

MAX_DEPTH = 32
"""Nesting that is followed, of groups and of messages. Ours are two deep; more is an attack on the stack."""

_LONGEST = 10
_LONGEST_TAG = 5
_LAST_NUMBER = (1 << 29) - 1
_MASK64 = (1 << 64) - 1
_FIXED = {FIXED64: 8, FIXED32: 4}

_ONE_BYTE = [bytes((n,)) for n in range(0x80)]
_CONTINUED = [bytes((n | 0x80,)) for n in range(0x80)]


class NotProtobuf(ValueError):
    """The bytes are not a message; the text says why."""


def varint(value: int) -> bytes:
    """Encode an int64 or uint64."""
    if 0 <= value < 0x80:
        return _ONE_BYTE[value]
    if value < 0:
        value += 1 << 64
    assert 0 <= value < 1 << 64
    encoded = b""
    while value > 0x7F:
        encoded += _CONTINUED[value & 0x7F]
        value >>= 7
    return encoded + _ONE_BYTE[value]


def read_varint(data: bytes, at: int, longest: int = _LONGEST) -> tuple[int, int]:
    """The varint at `at` as a uint64, and where it ends. Raises `NotProtobuf` if it ends neither within the data nor
    within `longest` bytes."""
    value = shift = 0
    for end, byte in enumerate(data[at : at + longest], at + 1):
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & _MASK64, end
        shift += 7
    raise NotProtobuf("truncated varint" if at + longest > len(data) else f"a number of over {longest} bytes")


def tag(number: int, wire_type: int) -> bytes:
    """What stands in front of a field's value."""
    return varint(number << 3 | wire_type)


def sized(value: bytes) -> bytes:
    """A value of wire type `BYTES`."""
    return varint(len(value)) + value


def fields(data: bytes) -> Iterator[tuple[int, int, int | bytes]]:
    """Number, wire type and value of each field of a message: a uint64 of `VARINT`, else bytes. Groups are left out.

    Raises `NotProtobuf` where the data stops being a message.
    """
    at = 0
    while at < len(data):
        number, wire_type, at = _read_tag(data, at)
        if wire_type == GROUP:
            at = _behind_group(data, at, number)
        else:
            value, at = _read_value(data, at, number, wire_type)
            yield number, wire_type, value


def _read_tag(data: bytes, at: int) -> tuple[int, int, int]:
    """Field number, wire type, and where the tag ends."""
    both, at = read_varint(data, at, _LONGEST_TAG)
    number = both >> 3
    if not 0 < number <= _LAST_NUMBER:
        raise NotProtobuf(f"a field has the number {number}")
    return number, both & 7, at


def _read_value(data: bytes, at: int, number: int, wire_type: int) -> tuple[int | bytes, int]:
    if wire_type == VARINT:
        return read_varint(data, at)
    if wire_type == BYTES:
        size, at = read_varint(data, at)
    elif wire_type in _FIXED:
        size = _FIXED[wire_type]
    else:
        raise NotProtobuf(f"field {number} has wire type {wire_type}")
    if size > len(data) - at:
        raise NotProtobuf(f"field {number} has {size} bytes, of which {len(data) - at} are there")
    return data[at : at + size], at + size


def _behind_group(data: bytes, at: int, number: int) -> int:
    """Where the group `number` ends whose tag ends at `at`."""
    inside = [number]
    while inside:
        if len(inside) > MAX_DEPTH:
            raise NotProtobuf("groups are nested too deep")
        number, wire_type, at = _read_tag(data, at)
        if wire_type == GROUP:
            inside.append(number)
        elif wire_type != GROUP_END:
            _, at = _read_value(data, at, number, wire_type)
        elif inside.pop() != number:
            raise NotProtobuf(f"group {number} ends and was not open")
    return at
