"""The encoding of the records within an entry (spec streams §5.2, §5.4).

    offset  size  field
    0       8     bits 0-15: flags; bits 16-47: position; the others are 0
    8       8     transaction id (txid)
    16      4     length of the payload
    20      ...   payload

The position counts the segment's user records from 1. A record set counts for each payload and carries the position of
its first. Control records and the end-of-stream marker repeat the last position.

Batches are encoded with a few bulk calls, because Python code per record would dominate the cost.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from struct import Struct, error
from typing import Any

from ..errors import CorruptEntryError
from .kinds import CONTROL as CONTROL
from .kinds import END as END
from .kinds import FLAGS
from .kinds import SET as SET
from .record_set import decode_set
from .stored import StoredRecords

HEADER = Struct(">qqi")
HEADER_SIZE = HEADER.size

END_TXID = (1 << 63) - 1
"""The transaction id of the end of a stream, and of control records after it."""

CONTROL_PAYLOAD = b"control"
END_PAYLOAD = b"endOfStream"

LARGEST_PAYLOAD = 1_040_384 - HEADER_SIZE

MIN_UNIFORM = 4
"""Entries with fewer records skip the fast path for records of equal size."""

CACHED_RECORDS = 1024
"""Layouts of larger entries are not cached: they take about 128 bytes per record."""

_STEP = 1 << 16
_POSITIONS = (1 << 31) - 1


def encode_record(payload: bytes, txid: int, position: int, flags: int = 0) -> bytes:
    """Encode one record with its header."""
    return HEADER.pack(position << 16 | flags, txid, len(payload)) + payload


def encode_records(payloads: Sequence[bytes], txids: Iterable[int], first_position: int) -> bytes:
    """Encode user records with consecutive positions from `first_position` on."""
    count = len(payloads)
    pieces: list[Any] = [b""] * (2 * count)
    begin = first_position << 16
    pieces[0::2] = map(HEADER.pack, range(begin, begin + count * _STEP, _STEP), txids, map(len, payloads))
    pieces[1::2] = payloads
    return b"".join(pieces)


def decode_records(body: bytes) -> StoredRecords:
    """Decode the records of an entry's body, expanding record sets. Raises `CorruptEntryError`."""
    start = leading_control_size(body)
    records = _decode_uniform(body, start)
    if records is None:
        return _decode_each(body)
    return records.after(_decode_each(body[:start])[0]) if start else records


def leading_control_size(body: bytes | memoryview) -> int:
    """Return the size of the control record that the Kafka broker may put at the start of an entry, or 0 if none."""
    if len(body) < HEADER_SIZE:
        return 0
    metadata, _, length = HEADER.unpack_from(body)
    return HEADER_SIZE + length if metadata & FLAGS == CONTROL and length >= 0 else 0


def _decode_uniform(body: bytes, start: int = 0) -> StoredRecords | None:
    """Decode all records with one `struct` call, as a fast path. Return None unless they have equal sizes, consecutive
    positions and no flags."""
    if len(body) < start + HEADER_SIZE:
        return None
    first, _, length = HEADER.unpack_from(body, start)
    count, rest = divmod(len(body) - start, HEADER_SIZE + length) if length >= 0 else (0, 1)
    position = first >> 16
    if rest or count < MIN_UNIFORM or first & FLAGS or not 0 <= position <= _POSITIONS - count:
        return None
    fields = (_cached_layout if count <= CACHED_RECORDS else _layout)(length, count).unpack_from(body, start)
    metadata, txids, lengths, payloads = fields[::4], fields[1::4], fields[2::4], fields[3::4]
    if lengths.count(length) != count or metadata != tuple(range(first, first + count * _STEP, _STEP)):
        return None
    return StoredRecords(range(count), None, range(position, position + count), txids, payloads)


def _decode_each(body: bytes) -> StoredRecords:
    flags: list[int] = []
    positions: list[int] = []
    txids: list[int] = []
    payloads: list[bytes] = []
    unpack = HEADER.unpack_from
    at, end = 0, len(body)
    try:
        while at < end:
            metadata, txid, length = unpack(body, at)
            start = at + HEADER_SIZE
            stop = start + length
            if length < 0 or stop > end:
                raise CorruptEntryError(f"a record with {length} bytes does not fit its entry", at)
            own, position = metadata & FLAGS, metadata >> 16 & _POSITIONS
            if own & SET:
                inner = _decode_set_at(body[start:stop], start)
                flags += [0] * len(inner)
                positions += range(position, position + len(inner))
                txids += [txid] * len(inner)
                payloads += inner
            else:
                flags.append(own)
                positions.append(position)
                txids.append(txid)
                payloads.append(body[start:stop])
            at = stop
    except error:
        raise CorruptEntryError("the header of a record is cut off", at) from None
    return StoredRecords(range(len(payloads)), flags if any(flags) else None, positions, txids, payloads)


def _layout(length: int, count: int) -> Struct:
    """Return a `Struct` that unpacks `count` records with payloads of `length` bytes into one flat tuple."""
    return Struct(">" + f"{HEADER.format[1:]}{length}s" * count)


_cached_layout = lru_cache(maxsize=64)(_layout)


def _decode_set_at(payload: bytes, at: int) -> list[bytes]:
    try:
        return decode_set(payload)
    except CorruptEntryError as caught:
        raise CorruptEntryError(f"in the record set at byte {at}: {caught}", at + caught.offset) from caught
