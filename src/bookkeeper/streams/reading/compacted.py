"""Reads and searches the ledger that holds the records remaining in a compacted segment (spec streams §10.7).

Records keep their original positions and numbers. A removed record's position is not stored, so it is assigned a slot
after the preceding remaining record. This preserves order, and the exact offset of a truncation at a removed record.

A merged segment is stored in the same way (§10.8). Its members answer as they did before the merge.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from typing import NamedTuple

from ..dlsn import DLSN
from ..formats.blocks import Block, decode_block
from ..formats.decoding import decode_stored
from ..formats.segment import SegmentMetadata
from ..formats.stored import StoredRecords
from ..segments.store import SegmentStore
from .original import WINDOW_BYTES, Original, Originals, Select, last_selected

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

    def __init__(self, store: SegmentStore, segment: SegmentMetadata, part: SegmentMetadata | None = None) -> None:
        """`part` is an earlier version of the segment, or one that it has absorbed. Searches then stay within that, and
        count records from its start."""
        assert segment.survivors is not None
        self._start, self._stop = DLSN((part or segment).number, 0, 0), (part or segment).following
        index = self._start.segment - segment.number
        self._skipped = segment.members.records[index] if index else 0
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

    async def _at(self, address: tuple[int, int]) -> tuple[_Survivor, _Survivor]:
        return await self._around(lambda block: block.index_of(*address))

    async def _numbered(self, number: int) -> tuple[_Survivor, _Survivor]:
        return await self._around(lambda block: bisect_left(block.records.positions, number))

    def _in_member(self, index: int, previous: _Survivor, following: _Survivor) -> tuple[_Survivor, _Survivor]:
        """Replace neighbours that lie outside a member of a merged segment with that member's start and end."""
        entries, records = self._segment.members.entries, self._segment.members.records
        if previous.entry < entries[index]:
            previous = previous._replace(entry=entries[index], slot=-1, number=records[index])
        if following.entry >= entries[index + 1]:
            following = following._replace(entry=entries[index + 1], slot=0, number=records[index + 1] + 1)
        return previous, following

    def _position(self, entry: int, slot: int) -> DLSN:
        return min(max(self._segment.position(entry, slot), self._segment.first, self._start), self._stop)

    async def block_at(self, entry: int, slot: int) -> int:
        """Return the id of the entry (block) in the compacted ledger that holds the first remaining record at or after
        an original entry and slot. If there is no such record, return the number of blocks."""
        kept = self._survivors
        if entry >= kept.entries:
            return kept.blocks
        return 0 if (entry, slot) <= (kept.first_entry, kept.first_slot) else (await self._at((entry, slot)))[1].block

    async def blocks(self, start: DLSN, window_bytes: int = WINDOW_BYTES) -> Blocks:
        """Yield the records that compaction kept, starting at the position `start`, as one `Block` per ledger entry."""
        kept, address = self._survivors, self._segment.address(start)
        if (first := await self.block_at(*address)) == kept.blocks:
            return
        async with (
            await self._store.open(self._segment) as ledger,
            aclosing(ledger.entries(first, kept.blocks - 1, window_bytes=window_bytes)) as entries,
        ):
            async for entry in entries:
                yield decode_block(decode_stored(self._segment, entry)).since(*address)

    async def entries(self, start: DLSN, window_bytes: int = WINDOW_BYTES) -> Originals:
        """Yield the same records grouped by the entries in which they were written."""
        if start >= self._stop:
            return
        regrouping = Regrouping()
        async with aclosing(self.blocks(start, window_bytes)) as blocks:
            async for block in blocks:
                for each in regrouping.add(originals(self._segment, block), block.continued):
                    if each[0].number >= self._stop.segment:
                        return
                    yield each
        for each in regrouping.unfinished:
            if each[0].number < self._stop.segment:
                yield each

    async def last(self, select: Select) -> Original | None:
        start = await self.find_stored(max(await self.stored_before(self._stop) - 1, 0))
        found = await last_selected(self.entries(start), select)
        return found or await last_selected(self.entries(max(self._segment.first, self._start)), select)

    async def records_before(self, position: DLSN) -> int:
        """Return how many records preceded `position` in the segment before compaction. The count may be too low if
        compaction removed the record at that position."""
        return max(await self._records_before(min(position, self._stop)) - self._skipped, 0)

    async def _records_before(self, position: DLSN) -> int:
        segment, kept = self._segment, self._survivors
        if position >= segment.end:
            return segment.records
        entry, slot = segment.address(position)
        member = segment.member(max(position.segment, segment.number))
        if (entry, slot) == (first := (kept.first_entry, kept.first_slot)):
            return kept.truncated
        if (is_past := position >= member.end) or position[1:] == (0, 0) or (entry, slot) < first:
            return member.sequence_id - segment.sequence_id + is_past * member.records
        previous, following = await self._at((entry, slot))
        if segment.merged is not None:
            previous, following = self._in_member(position.segment - segment.number, previous, following)
        if entry == following.entry:
            return max(following.number - 1 - (following.slot - slot), previous.number)
        if entry == previous.entry:
            return min(previous.number + slot - previous.slot - 1, following.number - 1)
        return previous.number

    async def stored_before(self, position: DLSN) -> int:
        """Return how many of the segment's records before `position` were kept by compaction."""
        return max(await self._stored_before(min(position, self._stop)) - await self._stored_before(self._start), 0)

    async def _stored_before(self, position: DLSN) -> int:
        if position <= (self._segment.number, 0, 0):
            return 0
        if position >= self._segment.end:
            return self._survivors.records
        return (await self._at(self._segment.address(position)))[1].before

    async def find_record(self, number: int) -> DLSN:
        """Return the position of the segment's `number`-th record, counting from 1 and including the records that
        compaction removed. Return the segment's end if there are too few records."""
        previous, following = await self._numbered(number := min(number + self._skipped, self._segment.records + 1))
        if self._segment.merged is not None:
            previous, following = self._in_member(self._segment.members.at_record(number), previous, following)
        near = following if number == following.number or previous.entry == following.entry else previous
        return self._position(near.entry, near.slot + number - near.number)

    async def find_block(self, number: int) -> int:
        """Return the id of the entry that holds record `number`, or the next record that compaction kept."""
        return 0 if number <= 1 else (await self._numbered(number))[1].block

    async def find_stored(self, before: int) -> DLSN:
        """Return the position of the record at index `before` among those that compaction kept, or the segment's end if
        there are too few."""
        before += await self._stored_before(self._start)
        _, found = await self._around(lambda block: min(max(before - block.before, 0), len(block.entries)))
        return self._position(found.entry, found.slot)

    async def find_txid(self, txid: int) -> DLSN:
        """Return the position of the first kept record with a transaction id >= `txid`, or else the segment's end."""
        _, found = await self._around(lambda block: bisect_left(block.records.txids, txid))
        return self._position(found.entry, found.slot)


def _survivor(block: Block, index: int, entry_id: int) -> _Survivor:
    record = block.records[index]
    return _Survivor(block.entries[index], record.slot, record.position, block.before + index, entry_id)


def originals(segment: SegmentMetadata, block: Block) -> Iterator[Original]:
    """Yield a block's records by entry. Those of a merged segment are numbered as in its members."""
    member = segment.member(segment.number)
    for entry, stored in block.by_entry():
        position = segment.position(entry)
        if position.segment != member.number:
            member = segment.member(position.segment)
        if before := member.sequence_id - segment.sequence_id:
            stored = stored.renumbered(-before)
        yield member, position.entry, stored


class Regrouping:
    """Joins the records of an original entry that were stored in several blocks."""

    def __init__(self) -> None:
        self.unfinished: list[Original] = []
        """The entry that continues in the next block."""

    def add(self, entries: Iterable[Original], continued: bool) -> list[Original]:
        """Take the entries of the next block, and return those that are complete."""
        found = [*self.unfinished, *entries]
        if self.unfinished and len(found) > 1:
            (segment, entry, first), (other, following, second) = found[:2]
            if (segment.number, entry) == (other.number, following):
                found[:2] = [(segment, entry, _joined(first, second))]
        self.unfinished = [found.pop()] if continued and found else []
        return found


def _joined(first: StoredRecords, second: StoredRecords) -> StoredRecords:
    return StoredRecords(
        [*first.slots, *second.slots],
        None,
        [*first.positions, *second.positions],
        [*first.txids, *second.txids],
        [*first.payloads, *second.payloads],
    )
