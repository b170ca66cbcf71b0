"""Writes and recognises the LZ4 data that every Kafka client can read. No I/O.

LZ4's frame format also allows blocks that depend on each other, and several frames in a row. Java's consumer fails at
such a batch, and cannot pass it.
"""

from __future__ import annotations

from ...streams.formats.codec import lz4_block

_MAGIC = b"\x04\x22\x4d\x18"
_SHORTEST_HEADER = 7

_CONTENT_CHECKSUM = 0x04
_CONTENT_SIZE = 0x08
_BLOCK_CHECKSUMS = 0x10
_OPTIONS = _CONTENT_CHECKSUM | _CONTENT_SIZE | _BLOCK_CHECKSUMS
_VERSION_1_WITH_INDEPENDENT_BLOCKS = 0x60

_BLOCK_SIZE_BITS = 0x7FFFFFFF

_MAX_BLOCKS = 4096
"""Bounds the work. Clients fill blocks of at least 64 KiB, so this many hold more than any batch."""

_BLOCK_BYTES = 64 << 10
_HEADER = _MAGIC + b"\x60\x40\x82"
"""Independent blocks of at most `_BLOCK_BYTES` without checksums, and the checksum of those two bytes."""
_UNCOMPRESSED = 0x80000000
_END = bytes(4)


def compress(data: bytes) -> bytes:
    """Return one frame of independent blocks. cramjam's own frames have checksums, and cost 14 µs more each."""
    parts = [_HEADER]
    for start in range(0, len(data), _BLOCK_BYTES):
        plain = data[start : start + _BLOCK_BYTES]
        block = lz4_block(plain)
        if len(block) < len(plain):
            parts += len(block).to_bytes(4, "little"), block
        else:
            parts += (len(plain) | _UNCOMPRESSED).to_bytes(4, "little"), plain
    return b"".join([*parts, _END])


def is_portable(data: bytes | memoryview) -> bool:
    """Return whether `data` is exactly one frame of independent blocks."""
    if len(data) < _SHORTEST_HEADER or data[:4] != _MAGIC:
        return False
    flags = data[4]
    if flags & ~_OPTIONS != _VERSION_1_WITH_INDEPENDENT_BLOCKS:
        return False
    position = _SHORTEST_HEADER + (8 if flags & _CONTENT_SIZE else 0)
    block_trailer = 4 if flags & _BLOCK_CHECKSUMS else 0
    frame_trailer = 4 if flags & _CONTENT_CHECKSUM else 0
    for _ in range(_MAX_BLOCKS):
        size = int.from_bytes(data[position : position + 4], "little") & _BLOCK_SIZE_BITS
        position += 4
        if not size:
            return position + frame_trailer == len(data)
        position += size + block_trailer
    return False
