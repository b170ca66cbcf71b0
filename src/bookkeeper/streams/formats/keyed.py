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

`keyed_fields` has the parser and the encoder.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from ..errors import CorruptEntryError
from .keyed_fields import (
    HAS_HEADERS,
    HAS_KEY,
    HAS_TIME,
    KNOWN_FLAGS,
    MAGIC,
    NO_VALUE,
    key_of,
    strict_fields_of,
    value_of,
)
from .keyed_fields import encode_keyed as encode_keyed

_TIME_SIZE = 8
_HEAD = len(MAGIC) + 1
_TOMBSTONES = frozenset(
    MAGIC + bytes((HAS_KEY | NO_VALUE | more,)) for more in (0, HAS_TIME, HAS_HEADERS, HAS_TIME | HAS_HEADERS)
)
_TIME_ONLY = MAGIC + bytes((HAS_TIME,))
_STAMPED = frozenset(MAGIC + bytes((flags,)) for flags in range(KNOWN_FLAGS + 1) if flags & HAS_TIME)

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
        try:
            return cls(*strict_fields_of(payload))
        except ValueError as error:
            raise CorruptEntryError(f"malformed keyed record: {error}", _HEAD) from None


def is_encoded(payload: bytes) -> bool:
    """Return whether the readers of a keyed stream take a payload for anything but a plain value."""
    return payload.startswith(MAGIC) and value_of(payload) != payload


def time_range(payloads: Sequence[bytes]) -> tuple[int, int] | None:
    """Return bounds for the timestamps of one or more payloads, or None if none has one.

    Payloads with the same flags and sign sort by their timestamps, so the usual batch needs no code per record.
    """
    low, high, end = min(payloads), max(payloads), _HEAD + _TIME_SIZE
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


def is_tombstone(payload: bytes) -> bool:
    """Return whether a payload has a key and no value."""
    return payload[:_HEAD] in _TOMBSTONES and key_of(payload) is not None
