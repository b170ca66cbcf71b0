"""Compression of entries and record sets, selected by the two lowest bits of their flags (spec streams §5.1, §5.3).

Java treats the undefined codecs 2 and 3 as uncompressed. Here they count as corruption, except for an entry's codec 2,
which `entry` handles.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, TypeVar

import cramjam

from ..errors import CorruptEntryError

CODEC_BITS = 0x3

_CRAMJAM: Any = cramjam  # its type hints lack the submodules

Buffer = TypeVar("Buffer", bytes, memoryview)

MAX_BODY_BYTES = 5 << 20
"""The limit on the uncompressed records of an entry or set. Readers refuse a header that claims more.

Only the broker writes more than 1 MiB, for a single record. Readers up to release 0.2.0 refuse that.
"""


class Compression(IntEnum):
    """The compression of entries, named `none` and `lz4` in policies."""

    NONE = 0
    """No compression."""
    LZ4 = 1
    """LZ4 block format."""


def lz4_block(data: bytes | memoryview) -> bytes:
    """Compress data as one LZ4 block, without its size."""
    return bytes(_CRAMJAM.lz4.compress_block(data, store_size=False))


def pack(data: bytes | memoryview, compression: Compression) -> bytes | memoryview:
    """Compress encoded records for storage."""
    return lz4_block(data) if compression is Compression.LZ4 else data


def unpack(stored: Buffer, flags: int, size: int, at: int) -> Buffer | bytes:
    """Return stored records, decompressed to `size` bytes. Raises `CorruptEntryError`, reporting byte offset `at`."""
    codec = flags & CODEC_BITS
    if not 0 <= size <= MAX_BODY_BYTES:
        raise CorruptEntryError(f"{size} bytes of records are more than an entry may have", at)
    if codec == Compression.NONE:
        if size != len(stored):
            raise CorruptEntryError(f"{len(stored)} bytes are stored for {size}, and not compressed", at)
        return stored
    if codec == Compression.LZ4:
        return _decompress(stored, size, at)
    raise CorruptEntryError(f"unknown compression codec {codec}", at)


def _decompress(block: bytes | memoryview, size: int, at: int) -> bytes:
    data = bytearray(size)
    try:
        length = _CRAMJAM.lz4.decompress_block_into(block, data, output_len=size)
    except _CRAMJAM.DecompressionError:
        raise CorruptEntryError(f"the LZ4 block is damaged or does not fit into {size} bytes", at) from None
    if length != size:
        raise CorruptEntryError(f"the LZ4 block holds {length} bytes, expected {size}", at)
    return bytes(data)
