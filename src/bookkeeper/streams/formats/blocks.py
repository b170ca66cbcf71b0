"""Encodes blocks: the ledger entries that hold the records that compaction has kept (spec streams §10.7).

A block is an ordinary entry whose user records keep their record numbers and transaction ids. They come from many
entries of the original ledger, so a leading control record stores where each one was:

    offset  size  field
    0       3     magic bytes 4b 43 01
    3       4     number of records in the segment's earlier blocks
    7       1     1 if this block's last record and the next block's first come from the same original entry
    8       8n    each record's original entry id
    8+8n    4n    each record's index (slot) in its original entry
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..errors import CorruptEntryError
from .records import CONTROL, HEADER_SIZE, encode_record
from .stored import StoredRecords

MAGIC = b"KC\x01"
_HEAD = struct.Struct(">3si?")

RECORD_OVERHEAD = HEADER_SIZE + 12
"""The bytes that a record takes in a block, apart from its payload."""


class Block(NamedTuple):
    """Consecutive records of one segment, with the entry ids and slots that they had before any compaction."""

    before: int
    """The number of stored records that precede these in the segment."""
    entries: Sequence[int]
    """The original entry id of each record."""
    records: StoredRecords
    continued: bool = False
    """Whether the last original entry has further records in the next block."""

    def part(self, start: int, stop: int) -> Block:
        """Return the records in a range of indexes."""
        if not start and stop >= len(self.entries):
            return self
        continued = self.continued and stop >= len(self.entries)
        return Block(self.before + start, self.entries[start:stop], self.records[start:stop], continued)

    def index_of(self, entry: int, slot: int) -> int:
        """Return how many of the block's records were located before (`entry`, `slot`) in the uncompacted segment."""
        low = bisect_left(self.entries, entry)
        return bisect_left(self.records.slots, slot, low, bisect_right(self.entries, entry, low))

    def since(self, entry: int, slot: int) -> Block:
        """Return the block's records whose position before compaction was at or after `entry` and `slot`."""
        return self.part(self.index_of(entry, slot), len(self.entries))

    def shifted(self, entries: int, records: int) -> Block:
        """Return the block as part of a merged segment in which this many entries and records precede its own."""
        return self._replace(
            entries=[each + entries for each in self.entries], records=self.records.renumbered(records)
        )

    def by_entry(self) -> Iterator[tuple[int, StoredRecords]]:
        """Yield each original entry id with its records."""
        start = 0
        while start < len(self.entries):
            stop = bisect_right(self.entries, self.entries[start], start)
            yield self.entries[start], self.records[start:stop]
            start = stop


def encode_block(block: Block) -> bytes:
    """Encode the records that compaction kept, with their original positions, as the body of a ledger entry."""
    records, count = block.records, len(block.entries)
    addresses = struct.pack(f">{count}q{count}i", *block.entries, *records.slots)
    head = _HEAD.pack(MAGIC, block.before, block.continued) + addresses
    control = encode_record(head, records.txids[0], records.positions[0] - 1, CONTROL)
    users = map(encode_record, records.payloads, records.txids, records.positions)
    return b"".join((control, *users))


def decode_block(stored: StoredRecords) -> Block:
    """Return a compacted entry's records with the positions they had before compaction. Raises `CorruptEntryError`."""
    head = stored.payloads[0] if stored.flags else b""
    entries, slots = decode_addresses(head, len(stored) - 1)
    _, before, continued = _HEAD.unpack_from(head)
    records = StoredRecords(slots, None, stored.positions[1:], stored.txids[1:], stored.payloads[1:])
    return Block(before, entries, records, continued)


def decode_addresses(head: bytes, count: int) -> tuple[Sequence[int], Sequence[int]]:
    """Decode the entry ids and slots that records had before compaction. Raises `CorruptEntryError`."""
    addresses = struct.Struct(f">{count}q{count}i")
    if not (count and head.startswith(MAGIC)) or len(head) != _HEAD.size + addresses.size:
        raise CorruptEntryError("an entry of a compacted segment lacks the addresses of its records", 0)
    fields = addresses.unpack_from(head, _HEAD.size)
    return fields[:count], fields[count:]
