"""Parses and encodes the codec `kv1`, which `keyed` describes. All readers share this parser. Compiled."""

from __future__ import annotations

from collections.abc import Sequence
from operator import index
from typing import Any, Final, final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be
from mypy_extensions import i32, i64

from ...errors import IncorrectParameterError
from .varints import ByteCursor, varint_size, write_varint

MAGIC: Final = b"KV\x01"
HEAD: Final = 0x4B560100
"""The magic bytes and no flags, as one integer."""
HAS_KEY: Final = 1
HAS_HEADERS: Final = 2
HAS_TIME: Final = 4
NO_VALUE: Final = 8
KNOWN_FLAGS: Final = 15

_HEAD_SIZE: Final = 4
_LONGEST_VARINT: Final = 5
_NO_FLAGS: Final = 0xFF
_NO_MAGIC: Final = 0x100
"""These two stand for the flags of a payload that is too short for any."""

HeaderPairs = tuple[tuple[str, bytes | None], ...]


@final
class KeyedFields:
    """The fields of one payload at a time, as ranges of `data`. An absent key or value has the size 0."""

    def __init__(self, data: bytes) -> None:
        self._source = ByteCursor(data, 0)
        self.flags: i64 = 0
        self.is_canonical = False
        """Whether encoding the fields again gives the same payload."""
        self.time: i64 = 0
        self.key_at: i64 = 0
        self.key_size: i64 = 0
        self.value_at: i64 = 0
        self.value_size: i64 = 0
        self.header_count: i64 = 0
        self._headers_at: i64 = 0
        self.name_at: i64 = 0
        """Like the next three, of the header that `read_header` has read."""
        self.name_size: i64 = 0
        self.content_at: i64 = 0
        self.content_size: i64 = 0
        """-1 for null."""

    def locate(self, start: i64, end: i64) -> None:
        """Find the fields of the payload `data[start:end]` as readers do: one that is malformed is a plain value."""
        try:
            self.locate_strictly(start, end)
        except ValueError:
            self._take_as_value(start, end)

    def locate_strictly(self, start: i64, end: i64) -> None:
        """Like `locate`, but raise `ValueError` for a malformed payload that begins with the magic bytes."""
        source = self._source
        flags: i64
        if end - start < _HEAD_SIZE:
            flags = _NO_FLAGS if source.data[start:end] == MAGIC else _NO_MAGIC
        else:
            flags = i64(read_i32_be(source.data, start)) ^ HEAD
        if flags >> 8:
            self._take_as_value(start, end)
            return
        if flags > KNOWN_FLAGS:
            raise ValueError("its flags are missing or unknown")
        source.at = start + _HEAD_SIZE
        source.end = end
        self.flags = flags
        self.is_canonical = True
        self.time = read_i64_be(source.data, source.skip(8)) if flags & HAS_TIME else i64(0)
        self.key_size = self._size() if flags & HAS_KEY else i64(0)
        self.key_at = source.skip(self.key_size)
        self.header_count = 0
        if flags & HAS_HEADERS:
            self._skip_headers()
        self.value_at = source.at
        self.value_size = end - source.at
        if flags & NO_VALUE and self.value_size:
            raise ValueError("a tombstone has a value")

    def _take_as_value(self, start: i64, end: i64) -> None:
        self.is_canonical = False
        self.flags = self.time = self.key_size = self.header_count = 0
        self.key_at = self.value_at = start
        self.value_size = end - start

    def _size(self) -> i64:
        source = self._source
        start = source.at
        size = source.unsigned()
        length = source.at - start
        if length > _LONGEST_VARINT:
            raise ValueError("a varint is too long")
        if length > 1 and length != varint_size(size):
            self.is_canonical = False
        return size

    def _skip_headers(self) -> None:
        self.header_count = self._size()
        self._headers_at = self._source.at
        if not self.header_count:
            self.is_canonical = False
        for _ in range(self.header_count):
            self.read_header()

    def rewind_headers(self) -> None:
        """Make `read_header` begin with the payload's first header."""
        self._source.at = self._headers_at

    def read_header(self) -> None:
        source = self._source
        self.name_size = self._size()
        self.name_at = source.skip_text(self.name_size)
        self.content_size = self._size() - 1
        self.content_at = source.skip(max(self.content_size, 0))

    def name(self) -> bytes:
        return self._bytes(self.name_at, self.name_size)

    def content(self) -> bytes | None:
        return None if self.content_size < 0 else self._bytes(self.content_at, self.content_size)

    def key(self) -> bytes | None:
        return self._bytes(self.key_at, self.key_size) if self.flags & HAS_KEY else None

    def value(self) -> bytes | None:
        return None if self.flags & NO_VALUE else self._bytes(self.value_at, self.value_size)

    def timestamp(self) -> int | None:
        return int(self.time) if self.flags & HAS_TIME else None

    def headers(self) -> HeaderPairs:
        if not self.header_count:
            return ()
        self.rewind_headers()
        found: list[tuple[str, bytes | None]] = []
        for _ in range(self.header_count):
            self.read_header()
            found.append((self.name().decode(), self.content()))
        return tuple(found)

    def load(self, payload: bytes) -> None:
        """Make a payload the `data`, and locate its fields."""
        self._source.data = payload
        self.locate(0, len(payload))

    def _bytes(self, at: i64, size: i64) -> bytes:
        return self._source.data[at : at + size]


def _located(payload: bytes) -> KeyedFields:
    fields = KeyedFields(payload)
    fields.locate(0, len(payload))
    return fields


def value_of(payload: bytes) -> bytes | None:
    return _located(payload).value()


def key_of(payload: bytes) -> bytes | None:
    return _located(payload).key()


def headers_of(payload: bytes) -> HeaderPairs:
    return _located(payload).headers()


def time_of(payload: bytes) -> int | None:
    return _located(payload).timestamp()


def strict_fields_of(payload: bytes) -> tuple[bytes | None, bytes | None, HeaderPairs, int | None]:
    """Return a payload's value, key, headers and timestamp. Raises `ValueError` if it is malformed."""
    fields = KeyedFields(payload)
    fields.locate_strictly(0, len(payload))
    return fields.value(), fields.key(), fields.headers(), fields.timestamp()


def timestamps_of(payloads: Sequence[bytes]) -> list[int | None]:
    fields = KeyedFields(b"")
    times: list[int | None] = []
    for payload in payloads:
        fields.load(payload)
        times.append(fields.timestamp())
    return times


def split_payloads(
    payloads: Sequence[bytes],
) -> tuple[list[bytes | None], list[bytes | None], list[HeaderPairs], list[int | None]]:
    """Return the values, keys, headers and timestamps of payloads."""
    fields = KeyedFields(b"")
    values: list[bytes | None] = []
    keys: list[bytes | None] = []
    headers: list[HeaderPairs] = []
    times: list[int | None] = []
    for payload in payloads:
        fields.load(payload)
        values.append(fields.value())
        keys.append(fields.key())
        headers.append(fields.headers())
        times.append(fields.timestamp())
    return values, keys, headers, times


def encode_keyed(value: Any, key: Any = None, headers: Any = (), event_ms: Any = None) -> bytes:
    """Encode the fields of a `KeyedRecord` as one payload. They are untyped, because compiled code would refuse the
    buffers and NumPy integers that applications may use."""
    flags: i64 = NO_VALUE if value is None else 0
    flags |= (0 if key is None else HAS_KEY) | (HAS_HEADERS if headers else 0) | (0 if event_ms is None else HAS_TIME)
    out = BytesWriter()
    write_i32_be(out, i32(HEAD | flags))
    if event_ms is not None:
        if not -(1 << 63) <= event_ms < 1 << 63:
            raise IncorrectParameterError(f"{event_ms} ms is out of range for a timestamp")
        write_i64_be(out, index(event_ms))
    if key is not None:
        _write_sized(out, _as_bytes(key), 0)
    if flags & HAS_HEADERS:
        write_varint(out, len(headers))
        for name, content in headers:
            _write_sized(out, name.encode(), 0)
            if content is None:
                write_varint(out, 0)
            else:
                _write_sized(out, _as_bytes(content), 1)
    if value is not None:
        out.write(_as_bytes(value))
    return out.getvalue()


def _as_bytes(data: Any) -> bytes:
    return data if isinstance(data, bytes) else bytes(memoryview(data))


def _write_sized(out: BytesWriter, data: bytes, added: i64) -> None:
    write_varint(out, len(data) + added)
    out.write(data)
