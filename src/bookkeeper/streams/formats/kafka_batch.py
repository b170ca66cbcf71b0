"""Entries that hold a Kafka producer's batch as it came, and their conversion to records (spec streams §5.9).

After the envelope (`entry`), whose uncompressed size is that of the batch's records, such an entry has:

    a control record    the records before the batch, the lowest txid, and the batch's marker or no payload
    the batch           in Kafka's format 2, whose offset and leader epoch mean nothing

The libraries for this are loaded at the first such entry.
"""

from __future__ import annotations

from itertools import count
from struct import Struct
from typing import Any

from ..errors import CorruptEntryError
from .records import HEADER, HEADER_SIZE, leading_control_size

BATCH_HEADER = 61
"""The bytes of a Kafka batch before its records."""

MAX_BYTES, MAX_RECORDS = 1 << 20, 1 << 14
"""The limits on a stored batch's uncompressed records. Converted, they take at most 1.5 MiB."""

CODEC_BITS, LOG_APPEND_TIME = 0x07, 0x08
GZIP, SNAPPY, LZ4, ZSTD = 1, 2, 3, 4

_FIELDS = Struct(">21xh4xq22xi")
"""A batch's attributes, base timestamp and record count."""

_XERIAL_MAGIC, _XERIAL_HEADER_SIZE = b"\x82SNAPPY\0", 16
_TINY_BLOCKS = 4096


def locate(stored: bytes | memoryview) -> tuple[int, int, int]:
    """Return where the batch starts, the number of the segment's records before it, and the number of its own."""
    start = leading_control_size(stored)
    if not start or len(stored) < start + BATCH_HEADER:
        raise CorruptEntryError("the header of a Kafka batch is cut off", len(stored))
    return start, HEADER.unpack_from(stored)[0] >> 16, _FIELDS.unpack_from(stored, start)[2]


def convert(stored: bytes | memoryview, size: int) -> bytes:
    """Return the encoded records of a stored batch, after its marker if it has one. Raises `CorruptEntryError`."""
    from .transcode import EntryBuilder

    start, position, expected = locate(stored)
    attributes, base_time, _ = _FIELDS.unpack_from(stored, start)
    marker = bytes(stored[:start]) if start > HEADER_SIZE else b""
    builder = EntryBuilder(True, position, HEADER.unpack_from(stored)[1], marker, 1 << 30)
    try:
        records = _records(attributes & CODEC_BITS, memoryview(stored)[start + BATCH_HEADER :], size)
        [(body, found)] = builder.convert(records, 0, 0, base_time, bool(attributes & LOG_APPEND_TIME))
    except (ValueError, OverflowError) as error:
        raise CorruptEntryError(f"a Kafka batch is damaged: {error}", start) from None
    if (len(records), found) != (size, expected):
        raise CorruptEntryError(f"a Kafka batch lacks some of its {expected} records or {size} bytes, or has more", 5)
    return body


def _records(codec: int, data: memoryview, size: int) -> bytes:
    if not 0 <= size <= MAX_BYTES:
        raise ValueError(f"its records cannot have {size} bytes")
    if not codec:
        return bytes(data)
    buffer = memoryview(bytearray(size))
    return bytes(buffer[: decompress_into(codec, data, buffer)])


def decompress_into(codec: int, data: memoryview, buffer: memoryview) -> int:
    """Decompress the records of a batch, and return their size.

    Raises `OverflowError` if they do not fit the buffer, and `ValueError` if they are malformed.
    """
    import cramjam

    libraries: Any = cramjam
    try:
        if codec == SNAPPY:
            return _snappy(libraries.snappy, data, buffer)
        if codec not in (GZIP, LZ4, ZSTD):
            raise ValueError(f"unknown compression type {codec}")
        library = libraries.gzip if codec == GZIP else libraries.lz4 if codec == LZ4 else libraries.zstd
        return int(library.decompress_into(data, buffer))
    except libraries.DecompressionError as error:
        raise (OverflowError if "failed to write whole buffer" in str(error) else ValueError)(str(error)) from None


def _snappy(snappy: Any, data: memoryview, buffer: memoryview) -> int:
    """Java uses Xerial's framing, and librdkafka one raw block."""
    framed = data[: len(_XERIAL_MAGIC)] == _XERIAL_MAGIC
    at, size = _XERIAL_HEADER_SIZE * framed, 0
    for block in count():
        if block > _TINY_BLOCKS + size // 256:  # real blocks hold at least 1 KiB
            break
        start, end = (at + 4, at + 4 + int.from_bytes(data[at : at + 4])) if framed else (0, len(data))
        if snappy.decompress_raw_len(data[start:end]) > len(buffer) - size:
            break
        at, size = end, size + int(snappy.decompress_raw_into(data[start:end], buffer[size:]))
        if at >= len(data):
            return size
    raise OverflowError("its blocks are too large or too many")
