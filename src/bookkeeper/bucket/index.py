"""The formats of an upload's blocks and of its index (spec tiering §3). No I/O.

A *block* is a run of consecutive entries with their digests, framed like the body of a batch read response. A *part*
is an object that consists of blocks. The index lists all blocks, and itself contains the block of a small ledger.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, NamedTuple

import cramjam
import google_crc32c

from ..errors import BucketUnavailable, CorruptMetadata, DamagedObject
from ..metadata.cluster_state.lost_entries import lost_entries
from ..metadata.formats import ledger as ledger_format
from ..metadata.ledger_metadata import LedgerMetadata, fixed_custom_metadata
from .keys import Upload

MAGIC = b"BKTI"
VERSION = 1

INLINE = -1
"""The `Block.part` of a block that is stored in the index."""

ZSTD_LEVEL = 1
MIN_SAVING = 0.1
"""A block is stored compressed only if that saves this share of its size."""

_PREFIX = struct.Struct(">4sIB")
"""The magic number, the CRC-32C of all that follows it, and the version."""
_CHECKED_FROM = 8
_HEADER = struct.Struct(">q38sqII")
"""The ledger id, the token, the ledger's creation time, the size of its metadata, and the number of blocks."""
_BLOCK = struct.Struct(">qIiIIII")

_codecs: Any = cramjam


class Block(NamedTuple):
    """Where a block is stored, and which entries it has."""

    first_entry: int
    entries: int
    part: int
    offset: int
    size: int
    plain_size: int
    """The size after decompression. It exceeds `size` if, and only if, the block is compressed with zstd."""
    crc: int
    """The CRC-32C of the stored bytes."""

    @property
    def end(self) -> int:
        """The offset of the next block in the same part."""
        return self.offset + self.size


@dataclass(frozen=True, slots=True)
class Index:
    """The description of a complete upload."""

    upload: Upload
    metadata: LedgerMetadata
    """The ledger's metadata when it was uploaded, without the keys that concern the bucket."""
    blocks: Sequence[Block]
    """In the order of entries. They cover all entries, except those whose loss an operator had accepted."""
    inline: bytes = b""
    part_keys: Sequence[str] = ()
    """The objects that `Block.part` counts, if the upload has a `place`. They may have other ledgers' blocks too."""

    def key_of(self, block: Block) -> str:
        """Return the key of the object that has a block."""
        if block.part == INLINE:
            return self.upload.index_key
        return self.part_keys[block.part] if self.upload.place else self.upload.part_key(block.part)

    def find(self, entry_id: int) -> int | None:
        """Return the number of the block with an entry, or None if the upload lacks the entry."""
        number = bisect_right(self.blocks, entry_id, key=attrgetter("first_entry")) - 1
        if number < 0:
            return None
        block = self.blocks[number]
        return number if entry_id < block.first_entry + block.entries else None

    def adjacent(self, number: int, max_bytes: int) -> list[Block]:
        """Return a block, and those after it in the same part, up to `max_bytes` after decompression in all."""
        first = self.blocks[number]
        found = [first]
        size = first.plain_size
        for following in range(number + 1, len(self.blocks)):
            block = self.blocks[following]
            size += block.plain_size
            is_adjacent = block.part == first.part and block.offset == found[-1].end
            if not is_adjacent or size > max_bytes:
                break
            found.append(block)
        return found

    def has_shape_of(self, metadata: LedgerMetadata) -> bool:
        """Return whether this upload has a ledger's id, digest and end.

        Nothing else is compared: custom keys are added and removed, and a move to another store changes `ctime`.
        """
        own = self.metadata
        has_digest = (own.digest_type, own.password) == (metadata.digest_type, metadata.password)
        has_end = not metadata.closed or (own.last_entry_id, own.length) == (metadata.last_entry_id, metadata.length)
        return own.ledger_id == metadata.ledger_id and has_digest and has_end

    def matches(self, metadata: LedgerMetadata) -> bool:
        """Return whether this upload fits a ledger, and has every entry that the ledger does not call lost."""
        if not self.has_shape_of(metadata):
            return False
        omitted = lost_entries(self.metadata)
        lost = lost_entries(metadata)
        stored_count = sum(block.entries for block in self.blocks)
        if stored_count + (omitted.count if omitted else 0) != self.metadata.last_entry_id + 1:
            return False
        return omitted is None or (lost is not None and not lost.missing(omitted))

    def is_upload_of(self, metadata: LedgerMetadata) -> bool:
        """Like `matches`, for a ledger whose tier record does not name this upload. Its id may have been reused."""
        own = self.metadata
        own_custom, custom = fixed_custom_metadata(own), fixed_custom_metadata(metadata)
        has_custom = all(own_custom[key] == custom[key] for key in own_custom.keys() & custom.keys())
        has_origin = (own.ctime, own.quorums) == (metadata.ctime, metadata.quorums)
        return has_origin and has_custom and self.matches(metadata)

    def part_sizes(self) -> dict[str, int]:
        """Return the size of each part by key."""
        return {self.upload.part_key(block.part): block.end for block in self.blocks if block.part != INLINE}

    def is_complete(self, listed: Mapping[str, int]) -> bool:
        """Return whether a listing, as sizes by key, has this index and every part at its full size."""
        has_parts = all(listed.get(key) == size for key, size in self.part_sizes().items())
        return has_parts and self.upload.index_key in listed


def compress_block(body: bytes) -> bytes:
    """Return the bytes to store for a block's framed entries. Releases the interpreter lock."""
    buffer = bytearray(len(body) + len(body) // 256 + 64)  # zstd's bound; a growing buffer costs two thirds more
    size = _codecs.zstd.compress_into(body, buffer, level=ZSTD_LEVEL)
    is_worthwhile = size <= (1 - MIN_SAVING) * len(body)
    return bytes(memoryview(buffer)[:size]) if is_worthwhile else body


def checksum(data: bytes) -> int:
    return int(google_crc32c.value(data))


def decode_block(key: str, block: Block, stored: bytes) -> bytes:
    """Return the framed entries of a block in the object `key`. Raises `DamagedObject`."""
    if len(stored) != block.size or checksum(stored) != block.crc:
        raise DamagedObject(f"{key} is damaged: the block from entry {block.first_entry} on fails its checksum")
    if block.plain_size == block.size:
        return stored
    return bytes(_codecs.zstd.decompress(stored, output_len=block.plain_size))


def encode_index(index: Index) -> bytes:
    metadata = ledger_format.serialize(index.metadata)
    ledger_id, token, _ = index.upload
    header = _HEADER.pack(ledger_id, token.encode(), index.metadata.ctime, len(metadata), len(index.blocks))
    table = b"".join([_BLOCK.pack(*block) for block in index.blocks])
    checked = b"".join([bytes([VERSION]), header, metadata, table, index.inline])
    return MAGIC + checksum(checked).to_bytes(4) + checked


def decode_index(upload: Upload, data: bytes) -> Index:
    """Parse the index of an upload. Raises `DamagedObject`, or `BucketUnavailable` if a later release wrote it."""
    key = upload.index_key
    if len(data) < _PREFIX.size + _HEADER.size:
        raise DamagedObject(f"{key} is damaged: it is too short")
    magic, crc, version = _PREFIX.unpack_from(data)
    if magic != MAGIC or crc != checksum(data[_CHECKED_FROM:]):
        raise DamagedObject(f"{key} is damaged: it fails its checksum")
    if version != VERSION:
        raise BucketUnavailable(f"{key} has format version {version}; upgrade this server")

    ledger_id, token, ctime, metadata_size, block_count = _HEADER.unpack_from(data, _PREFIX.size)
    if (ledger_id, token) != (upload.ledger_id, upload.token.encode()):
        raise DamagedObject(f"{key} is damaged: it is the index of another upload")
    metadata_at = _PREFIX.size + _HEADER.size
    table_at = metadata_at + metadata_size
    inline_at = table_at + block_count * _BLOCK.size
    try:
        metadata = ledger_format.parse(data[metadata_at:table_at], ledger_id, ctime)
        blocks = [Block(*fields) for fields in _BLOCK.iter_unpack(data[table_at:inline_at])]
    except (CorruptMetadata, struct.error) as error:
        raise DamagedObject(f"{key} is damaged: {error}") from None
    return Index(upload, metadata, blocks, data[inline_at:])
