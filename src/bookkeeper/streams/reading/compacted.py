"""Reads and searches the ledger that holds the records remaining in a compacted segment (spec streams §10.7).

Records keep their original positions and numbers. A removed record's position is not stored, so it is assigned a slot
after the preceding remaining record. This preserves order, and the exact offset of a truncation at a removed record.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import NamedTuple

from ..dlsn import DLSN
from ..formats.blocks import Block, decode_block
from ..formats.segment import SegmentMetadata
from ..formats.stored import StoredRecords
from ..segments import SegmentStore
from .search import decode_stored

Blocks = AsyncGenerator[Block, None]


class _Survivor(NamedTuple):
    entry: int
    slot: int
    number: int
    """Its number among the segment's original records, from 1."""
    before: int
    """The number of survivors before it."""
    block: int


class CompactedSegment:
    """Looks up records in a compacted segment's ledger. Calls raise client errors once that ledger is deleted."""

    def __init__(self, store: SegmentStore, segment: SegmentMetadata) -> None:
        assert segment.survivors is not None
        self._store = store
        self._segment = segment
        self._survivors = segment.survivors

    async def _around(self, index_in: Callable[[Block], int]) -> tuple[_Survivor, _Survivor]:
        """Return the nearest records that compaction kept before and after a search target, or the segment's start or
        end where there is none. The callback `index_in` returns how many of a block's records precede the target."""
        kept = self._survivors
        previous = _Survivor(kept.first_entry, kept.first_slot - 1, kept.truncated, -1, -1)
        following = _Survivor(kept.entries, 0, self._segment.records + 1, kept.records, kept.blocks)
        if not kept.blocks:
            return previous, following
        async with await self._store.open(self._segment) as ledger:
            while following.block - previous.block > 1:
                middle = (previous.block + following.block) // 2
                block = decode_block(decode_stored(self._segment, await ledger.read_entry(middle)))
                index = index_in(block)
                if index:
                    previous = _survivor(block, index - 1, middle)
                if index < len(block.entries):
                    following = _survivor(block, index, middle)
        return previous, following

    async def _at(self, position: DLSN) -> tuple[_Survivor, _Survivor]:
        return await self._around(lambda block: block.index_of(position.entry, position.slot))

    async def _numbered(self, number: int) -> tuple[_Survivor, _Survivor]:
        return await self._around(lambda block: bisect_left(block.records.positions, number))

    def _position(self, entry: int, slot: int) -> DLSN:
        return max(DLSN(self._segment.number, entry, slot), self._segment.first)

    async def block_at(self, position: DLSN) -> int:
        """Return the id of the entry (block) in the compacted ledger that holds the first remaining record at or after
        `position`. If there is no such record, return the number of blocks."""
        kept = self._survivors
        if position.entry >= kept.entries:
            return kept.blocks
        return 0 if position[1:] <= (kept.first_entry, kept.first_slot) else (await self._at(position))[1].block

    async def blocks(self, start: DLSN) -> Blocks:
        """Yield the records that compaction kept, starting at the position `start`, as one `Block` per ledger entry."""
        kept, first = self._survivors, await self.block_at(start)
        if first == kept.blocks:
            return
        async with (
            await self._store.open(self._segment) as ledger,
            aclosing(ledger.entries(first, kept.blocks - 1)) as entries,
        ):
            async for entry in entries:
                yield decode_block(decode_stored(self._segment, entry)).since(start.entry, start.slot)

    async def records_before(self, position: DLSN) -> int:
        """Return how many records preceded `position` in the segment before compaction. The count may be too low if
        compaction removed the record at that position."""
        kept = self._survivors
        if position >= self._segment.end:
            return self._segment.records
        if position[1:] <= (first := (kept.first_entry, kept.first_slot)):
            return kept.truncated if position[1:] == first else 0
        previous, following = await self._at(position)
        if position.entry == following.entry:
            return max(following.number - 1 - (following.slot - position.slot), previous.number)
        if position.entry == previous.entry:
            return min(previous.number + position.slot - previous.slot - 1, following.number - 1)
        return previous.number

    async def stored_before(self, position: DLSN) -> int:
        """Return how many of the segment's records before `position` were kept by compaction."""
        if position >= self._segment.end:
            return self._survivors.records
        return 0 if position <= DLSN(self._segment.number, 0, 0) else (await self._at(position))[1].before

    async def find_record(self, number: int) -> DLSN:
        """Return the position of the segment's `number`-th record, counting from 1 and including the records that
        compaction removed. Return the segment's end if there are too few records."""
        previous, following = await self._numbered(number := min(number, self._segment.records + 1))
        near = following if number == following.number or previous.entry == following.entry else previous
        return self._position(near.entry, near.slot + number - near.number)

    async def find_block(self, number: int) -> int:
        """Return the id of the entry that holds record `number`, or the next record that compaction kept."""
        return 0 if number <= 1 else (await self._numbered(number))[1].block

    async def find_stored(self, before: int) -> DLSN:
        """Return the position of the record at index `before` among those that compaction kept, or the segment's end if
        there are too few."""
        _, found = await self._around(lambda block: min(max(before - block.before, 0), len(block.entries)))
        return self._position(found.entry, found.slot)

    async def find_txid(self, txid: int) -> DLSN:
        """Return the position of the first kept record with a transaction id >= `txid`, or else the segment's end."""
        _, found = await self._around(lambda block: bisect_left(block.records.txids, txid))
        return self._position(found.entry, found.slot)


def _survivor(block: Block, index: int, entry_id: int) -> _Survivor:
    record = block.records[index]
    return _Survivor(block.entries[index], record.slot, record.position, block.before + index, entry_id)


async def original_entries(blocks: Blocks) -> AsyncGenerator[tuple[int, StoredRecords], None]:
    """Regroup a compacted segment's records into their original entries, and yield each (entry id, records) once."""
    unfinished: list[tuple[int, StoredRecords]] = []
    async with aclosing(blocks):
        async for block in blocks:
            entries = list(block.by_entry())
            if unfinished and unfinished[0][0] == entries[0][0]:
                entries[0] = entries[0][0], _joined(unfinished.pop()[1], entries[0][1])
            entries[:0] = unfinished
            unfinished = [entries.pop()] if block.continued else []
            for entry in entries:
                yield entry
    for entry in unfinished:  # a later compaction has removed its other records
        yield entry


def _joined(first: StoredRecords, second: StoredRecords) -> StoredRecords:
    return StoredRecords(
        [*first.slots, *second.slots],
        None,
        [*first.positions, *second.positions],
        [*first.txids, *second.txids],
        [*first.payloads, *second.payloads],
    )
