"""The one way to a segment's records, for Python readers, the broker and Spark (spec streams §9.6).

The cursor decides where the records are stored, where they end, which are visible, and where a search by time begins.
It starts in the ledger that the segment's metadata names. If that fails, even halfway through, it moves to the ledger
that compaction or merging has written instead, or to the offloaded file. Positions are the same in all three.

The broker and Spark convert stored entries with decoders of their own. They take the entries from the cursor's `place`,
call `follow` or `relocate` when that fails, and hand the segment's `Visibility` to the decoder.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Protocol, TypeVar

from ...client.reader import LedgerReader
from ...errors import BKError
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata, Truncation
from ..formats.stored import StoredRecords
from ..formats.visibility import ALL_VISIBLE, Visibility
from ..segments.store import SegmentStore
from .archived import ArchivedSegment
from .compacted import CompactedSegment
from .decisions import Decisions, Frontier
from .original import WINDOW_BYTES, Original, OriginalSegment, StillOpen, visible_end
from .segment_list import lacks_number

T = TypeVar("T")

Entries = AsyncGenerator[tuple[SegmentMetadata, int, StoredRecords, StoredRecords], None]
"""Yields the segment and id with which each entry was written, its visible records, and all its stored records."""


class StreamLookups(Protocol):
    """The metadata of a stream that its cursors consult. `History` implements and describes it."""

    store: SegmentStore

    @property
    def decisions(self) -> Decisions: ...
    async def first_sequence_id(self, segment: SegmentMetadata) -> int: ...
    async def replacement(self, segment: SegmentMetadata) -> SegmentMetadata | None: ...
    async def archived(self, segment: SegmentMetadata, error: BKError) -> ArchivedSegment | None: ...


class SegmentCursor:
    """Reads and searches one segment, wherever it is stored. It holds no resources, and serves one task at a time."""

    def __init__(self, stream: StreamLookups, segment: SegmentMetadata) -> None:
        self.segment = segment
        """The segment as it was listed. Results stay within it, and count from its start, also after a merge."""
        self.place: SegmentMetadata | ArchivedSegment = segment
        """The version of the segment whose ledger holds the records now, or their file."""
        self._stream = stream
        self._first_sequence_id: int | None = None

    # --- where the records are ---

    async def relocate(self, error: BKError, *, to_file: bool = True) -> bool:
        """Move `place` on after its ledger failed with `error`. Return False if the records are nowhere else."""
        if isinstance(self.place, ArchivedSegment):
            return False
        found: SegmentMetadata | ArchivedSegment | None = await self._stream.replacement(self.place)
        if found is None and to_file and self.place.survivors is None:
            found = await self._stream.archived(self.segment, error)
        self.place = found or self.place
        return found is not None

    async def follow(self, read: Callable[[], Awaitable[T]], *, to_file: bool = True) -> T:
        """Return the result of `read`, which uses `place`. It is called again each time that the records have moved."""
        while True:
            try:
                return await read()
            except BKError as error:
                if not await self.relocate(error, to_file=to_file):
                    raise

    @property
    def stored(self) -> SegmentMetadata:
        """The metadata that describes the entries at `place`."""
        return self.segment if isinstance(self.place, ArchivedSegment) else self.place

    async def open(self) -> LedgerReader:
        """Open the ledger at `place`."""
        return await self._stream.store.open(self.stored)

    def _records(self) -> OriginalSegment | CompactedSegment | ArchivedSegment:
        if isinstance(self.place, ArchivedSegment):
            return self.place
        return OriginalSegment(self._stream.store, self.place) if self.place.survivors is None else self._rewritten()

    def _rewritten(self) -> CompactedSegment:
        return CompactedSegment(self._stream.store, self.stored, self.segment)

    async def entry_with(self, sequence_id: int) -> int:
        """Return the entry of the ledger at `place` that holds this record, or the next one that compaction kept."""
        if (number := sequence_id - self.stored.sequence_id + 1) == 1:
            return 0
        if self.stored.survivors is not None:
            return await self._rewritten().find_block(number)
        return (await self._records().find_record(number)).entry

    async def block_at(self, entry: int, slot: int) -> int:
        """Like `entry_with`, for an original entry and slot of the rewritten segment at `place`."""
        return await self._rewritten().block_at(entry, slot)

    # --- where they end ---

    async def end(self) -> DLSN:
        """Return the position after an open segment's readable entries."""
        async with await self.open() as ledger:
            return DLSN(self.segment.number, await visible_end(ledger, self.segment), 0)

    # --- which are visible ---

    async def frontier(self, entries: int = 0) -> Frontier | None:
        """Return how far the segment's transactions are decided, or None if no reader has to wait in it."""
        if not self.segment.transactional:
            return None
        if isinstance(self.place, ArchivedSegment):  # only decided segments are offloaded
            self._stream.decisions.index.invalidate()
            return None
        return await self._stream.decisions.frontier(self.place, entries)

    async def visibility(self) -> Visibility:
        """Return the hidden ones of the segment's decided records."""
        if not self.segment.transactional:
            return ALL_VISIBLE
        frontier = await self.follow(self.frontier)
        stop = await self.records_before(self.segment.following) if frontier is None else frontier.records
        return await self._visibility(self.segment, 0, stop)

    async def visible(self, member: SegmentMetadata, users: StoredRecords) -> StoredRecords:
        """Return the committed ones of decided user records that were written in the segment `member`."""
        if not (users and member.transactional):
            return users
        visibility = await self._visibility(member, users.positions[0] - 1, users.positions[-1])
        return visibility.select(users, await self._first_of(member))

    async def _visibility(self, member: SegmentMetadata, start: int, stop: int) -> Visibility:
        first = await self._first_of(member) if start < stop else 0
        return await self._stream.decisions.visibility(self.segment, first + start, first + stop)

    async def _first_of(self, member: SegmentMetadata) -> int:
        if not lacks_number(member):
            return member.sequence_id
        if self._first_sequence_id is None:
            self._first_sequence_id = await self._stream.first_sequence_id(member)
        return self._first_sequence_id

    async def entries(
        self,
        start: DLSN,
        *,
        tail: bool = False,
        min_txid: int = -1,
        on_wait: Callable[[], None] = lambda: None,
        window_bytes: int = WINDOW_BYTES,
    ) -> Entries:
        """Yield the entries from `start` on. Records before it, or below `min_txid`, do not count as visible.

        After the last readable entry of an open segment, and before an undecided transaction, call `on_wait` and wait
        if `tail` is set; otherwise raise `StillOpen`.
        """
        may_hide = self.segment.transactional
        while True:
            records, (number, first, slot), done = self._records(), start, (self.segment.number, 0)
            if isinstance(records, OriginalSegment):
                entries = records.entries(start, tail, on_wait, window_bytes)
            elif isinstance(records, CompactedSegment):
                entries = records.entries(start, window_bytes)
            else:
                entries = records.entries(start)
            try:
                async with aclosing(entries):
                    may_wait = may_hide and await self.frontier() is not None
                    async for member, entry, stored in entries:
                        if may_wait:
                            await self._until_decided(entry, stored, on_wait if tail else None)
                        users = stored.users(slot if entry == first and member.number == number else 0, min_txid)
                        yield member, entry, await self.visible(member, users) if may_hide else users, stored
                        done = member.number, entry + 1
                return
            except BKError as error:
                start = max(start, DLSN(*done, 0))
                if not await self.relocate(error) or self._was_truncated(start):
                    raise

    async def _until_decided(self, entry: int, stored: StoredRecords, on_wait: Callable[[], None] | None) -> None:
        decisions = self._stream.decisions
        while (key := await decisions.blocker(self.segment, entry, stored)) is not None:
            if on_wait is None:
                raise StillOpen
            on_wait()
            await decisions.outcomes.wait(key)

    def _was_truncated(self, position: DLSN) -> bool:
        """Return whether the ledger that has replaced the listed one lacks records from `position` on."""
        if isinstance(newer := self.place, ArchivedSegment):
            return False
        return newer.truncation is Truncation.TRUNCATED or newer.first > max(position, self.segment.first)

    async def last(self) -> Original | None:
        """Return the last entry that has visible records, with only those."""
        frontier = await self.follow(self.frontier)

        async def select(member: SegmentMetadata, users: StoredRecords) -> StoredRecords:
            if frontier is not None and users:
                users = users.where(each <= frontier.records for each in users.positions)
            return await self.visible(member, users)

        return await self.follow(lambda: self._records().last(select))

    async def count(self, start: DLSN, end: DLSN) -> int:
        """Count the visible records from `start` to before `end`."""
        if not self.segment.transactional or self.segment.cleaned is not None:
            return await self.stored_between(start, end)
        frontier = await self.follow(self.frontier)
        low, high = await self.records_before(start), await self.records_before(end)
        high = high if frontier is None else min(high, frontier.records)
        bounds = (await self._visibility(self.segment, low, high)).bounds
        return max(high - low, 0) - sum(bounds[1::2]) + sum(bounds[::2])

    async def stored_between(self, start: DLSN, end: DLSN) -> int:
        """Like `count`, including the records of aborted and open transactions."""
        return max(await self.stored_before(end) - await self.stored_before(start), 0) if start < end else 0

    # --- numbers and positions, which hidden records keep ---

    async def records_before(self, position: DLSN) -> int:
        """Count the readable user records before a position, including those that compaction has removed."""
        if position <= DLSN(self.segment.number, 0, 0):
            return 0
        if self.segment.completed and position.segment > self.segment.last_number:
            return self.segment.records
        return await self.follow(lambda: self._records().records_before(position))

    async def stored_before(self, position: DLSN) -> int:
        """Count the readable user records before a position, excluding those that compaction has removed."""
        if self.segment.survivors is None:
            return await self.records_before(position)
        return await self.follow(lambda: self._rewritten().stored_before(position))

    async def find_record(self, number: int) -> DLSN:
        """Return the position of the `number`-th record (from 1), or the segment's end if it has fewer."""
        return await self.follow(lambda: self._records().find_record(number))

    async def find_stored(self, before: int) -> DLSN:
        """Return the position of the record at index `before`, not counting records that compaction removed. Return
        the segment's end if there are too few records."""
        if self.segment.survivors is None:
            return await self.find_record(before + 1)
        return await self.follow(lambda: self._rewritten().find_stored(before))

    async def find_txid(self, txid: int) -> DLSN:
        """Return the position of the first record with at least this transaction id, or else the segment's end."""
        return await self.follow(lambda: self._records().find_txid(txid))
