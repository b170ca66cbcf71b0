"""The codec `kv1`: records with a key, headers and a timestamp, as in Kafka (spec streams §15.8).

A record of a stream is bytes. Where the stream's policy has the codec `kv1`, these are

    offset  size    field
    0       3       4b 56 01
    3       1       flags: 1 key, 2 headers, 4 time, 8 there is no value
    4       8       time, if flagged: milliseconds since 1970, signed, high byte first
    ...     ...     key, if flagged: varint length, bytes
    ...     ...     headers, if flagged: varint count; of each varint length, name, varint n; n = 0: no value, else
                    n - 1 bytes
    ...     ...     the value: what is left

Varints have seven bits per byte, lowest first. A record without the three magic bytes, such as one written before the
codec was set, is all value. Readers treat a malformed one in the same way.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from struct import Struct

from ...errors import IncorrectParameterError
from ...protocol import protobuf
from ..errors import CorruptEntryError

MAGIC = b"KV\x01"
_KEY, _HEADERS, _TIME, _NO_VALUE = 1, 2, 4, 8
_KNOWN = _KEY | _HEADERS | _TIME | _NO_VALUE
_MILLISECONDS = Struct(">q")
_HEAD = len(MAGIC) + 1
_LONGEST_VARINT = 5
_KEY_OFFSETS = {MAGIC + bytes((_KEY,)): _HEAD, MAGIC + bytes((_KEY | _TIME,)): _HEAD + _MILLISECONDS.size}
_TOMBSTONES = frozenset(MAGIC + bytes((_KEY | _NO_VALUE | more,)) for more in (0, _TIME, _HEADERS, _TIME | _HEADERS))
_TIME_ONLY, _TIME_AND_KEY = MAGIC + bytes((_TIME,)), MAGIC + bytes((_TIME | _KEY,))
_STAMPED = frozenset(MAGIC + bytes((flags,)) for flags in range(_KNOWN + 1) if flags & _TIME)

Headers = Sequence[tuple[str, bytes | None]]
"""Names, which may occur more than once, and values."""


class Codec(StrEnum):
    """The encoding of a stream's payloads."""

    RAW = "raw"
    """Opaque bytes."""
    KV1 = "kv1"
    """Values with keys, headers and timestamps."""


class EncodedRecord(bytes):
    """The result of `KeyedRecord.encode`. A writer tells it from a value with the same bytes by its type."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class KeyedRecord:
    """A Kafka-style record with a key, headers and a timestamp. `encode` it for `append_batch` or `append_many`."""

    value: bytes | None
    """The value; None for a tombstone."""
    key: bytes | None = None
    """The key, or None."""
    headers: Headers = ()
    """Names and values."""
    event_ms: int | None = None
    """The timestamp in milliseconds since 1970, or None."""

    def encode(self) -> bytes:
        """Encode all fields as one payload. Raises `IncorrectParameterError` for a timestamp out of range."""
        return EncodedRecord(encode_keyed(self.value, self.key, self.headers, self.event_ms))

    @classmethod
    def decode(cls, payload: bytes) -> KeyedRecord:
        """Split a payload into value, key, headers and timestamp. A payload that is not in the keyed format becomes the
        value unchanged. Raises `CorruptEntryError`."""
        if not payload.startswith(MAGIC):
            return cls(payload)
        try:
            return _decode(payload)
        except (ValueError, IndexError) as error:
            raise CorruptEntryError(f"malformed keyed record: {error}", _HEAD) from None


def encode_keyed(
    value: bytes | None, key: bytes | None = None, headers: Headers = (), event_ms: int | None = None
) -> bytes:
    """Encode a value, key, headers and timestamp as one payload, without creating a `KeyedRecord`."""
    flags = 0
    parts = [b""]
    if event_ms is not None:
        if not -(1 << 63) <= event_ms < 1 << 63:
            raise IncorrectParameterError(f"{event_ms} ms is out of range for a timestamp")
        flags |= _TIME
        parts.append(_MILLISECONDS.pack(event_ms))
    if key is not None:
        flags |= _KEY
        parts += protobuf.varint(len(key)), key
    if headers:
        flags |= _HEADERS
        parts.append(protobuf.varint(len(headers)))
        for name, content in headers:
            text = name.encode()
            parts += protobuf.varint(len(text)), text
            parts += (b"\0",) if content is None else (protobuf.varint(len(content) + 1), content)
    if value is None:
        flags |= _NO_VALUE
    else:
        parts.append(value)
    parts[0] = MAGIC + bytes((flags,))
    return b"".join(parts)


def decode_keyed(payload: bytes) -> KeyedRecord:
    """Split a payload as readers do: one that is malformed is a plain value."""
    try:
        return _decode(payload) if payload.startswith(MAGIC) else KeyedRecord(payload)
    except (ValueError, IndexError):
        return KeyedRecord(payload)


def is_encoded(payload: bytes) -> bool:
    """Return whether the readers of a keyed stream take a payload for anything but a plain value."""
    return payload.startswith(MAGIC) and decode_keyed(payload).value != payload


def stamped_from(payloads: Sequence[bytes], ms: int, *, or_unstamped: bool) -> list[int]:
    """Return the indexes of the payloads that may have a timestamp of at least `ms`, which is not negative, or
    optionally none at all. This is much faster than decoding them."""
    least, end = ms.to_bytes(8) if ms < 1 << 63 else b"\x80", _HEAD + _MILLISECONDS.size
    if or_unstamped:
        return [index for index, each in enumerate(payloads) if each[_HEAD:end] >= least or not _is_stamped(each)]
    return [index for index, each in enumerate(payloads) if each[_HEAD:end] >= least and each[:_HEAD] in _STAMPED]


def time_range(payloads: Sequence[bytes]) -> tuple[int, int] | None:
    """Return bounds for the timestamps of one or more payloads, or None if none has one.

    Payloads with the same flags and sign sort by their timestamps, so the usual batch needs no code per record.
    """
    low, high, end = min(payloads), max(payloads), _HEAD + _MILLISECONDS.size
    if high < _TIME_ONLY or low[: len(MAGIC)] > MAGIC:
        return None
    if low[: _HEAD + 1] == high[: _HEAD + 1] and len(low) >= end <= len(high):
        payloads = low, high
    heads = {each[:end] for each in payloads}
    times = [int.from_bytes(each[_HEAD:], signed=True) for each in heads if each[:_HEAD] in _STAMPED]
    return (min(times), max(times)) if times else None


def may_have_timestamp(payload: bytes) -> bool:
    """Return whether a payload begins like one with a timestamp."""
    return payload[:_HEAD] in _STAMPED


def _is_stamped(payload: bytes) -> bool:
    head, at = payload[:_HEAD], _HEAD + _MILLISECONDS.size
    if len(payload) > at and (
        head == _TIME_ONLY or (head == _TIME_AND_KEY and payload[at] < 128 and payload[at] < len(payload) - at)
    ):
        return True
    return head in _STAMPED and decode_keyed(payload).event_ms is not None


def key_of(payload: bytes) -> bytes | None:
    """Return a payload's key; None if it has none or is malformed."""
    at = _KEY_OFFSETS.get(payload[:_HEAD])
    try:
        if at is not None and (size := payload[at]) < 128 and at + size < len(payload):
            return payload[at + 1 : at + 1 + size]
        return _decode(payload).key if payload.startswith(MAGIC) else None
    except (ValueError, IndexError):
        return None


def is_tombstone(payload: bytes) -> bool:
    """Return whether a payload has a key and no value."""
    return payload[:_HEAD] in _TOMBSTONES and key_of(payload) is not None


def _decode(payload: bytes) -> KeyedRecord:
    """Parse a payload's key, headers, time and value. Raises `ValueError` or `IndexError` if it is malformed."""
    flags, at = payload[_HEAD - 1], _HEAD
    if flags & ~_KNOWN:
        raise ValueError(f"its flags are {flags}")
    event_ms = key = None
    headers: list[tuple[str, bytes | None]] = []
    if flags & _TIME:
        if len(payload) < at + _MILLISECONDS.size:
            raise ValueError("its time is cut off")
        (event_ms,) = _MILLISECONDS.unpack_from(payload, at)
        at += _MILLISECONDS.size
    if flags & _KEY:
        key, at = _sized(payload, at)
    if flags & _HEADERS:
        count, at = protobuf.read_varint(payload, at, _LONGEST_VARINT)
        for _ in range(count):
            name, at = _sized(payload, at)
            size, at = protobuf.read_varint(payload, at, _LONGEST_VARINT)
            content, at = _taken(payload, at, size - 1) if size else (None, at)
            headers.append((name.decode(), content))
    if flags & _NO_VALUE and at < len(payload):
        raise ValueError("a tombstone has a value")
    return KeyedRecord(None if flags & _NO_VALUE else payload[at:], key, tuple(headers), event_ms)


def _sized(payload: bytes, at: int) -> tuple[bytes, int]:
    size, at = protobuf.read_varint(payload, at, _LONGEST_VARINT)
    return _taken(payload, at, size)


def _taken(payload: bytes, at: int, size: int) -> tuple[bytes, int]:
    if at + size > len(payload):
        raise ValueError("it is cut off")
    return payload[at : at + size], at + size
