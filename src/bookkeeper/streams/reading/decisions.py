"""Finds where a segment's undecided transactions begin, and which of its records were aborted (spec broker §10.4).

A stream has no end markers. The marker of each batch names its transaction, and that transaction's notice tells whether
it is decided. So every process finds the same stable end, without a broker. The checkpoint only shortens the search.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from typing import NamedTuple

from ...errors import BKError, NoSuchLedgerOnMetadataError
from ..dlsn import DLSN
from ..formats.decoding import decode_stored
from ..formats.extents import Extent
from ..formats.kinds import CONTROL
from ..formats.segment import PRODUCER_STATE, SegmentMetadata, Truncation
from ..formats.stored import StoredRecords
from ..formats.transactions import OFFSET_BITS, TransactionKey, stamp
from ..formats.visibility import ALL_VISIBLE, Visibility
from ..segments.store import SegmentStore
from ..segments.windows import NEWEST, omits_older
from ..transactions.index import AbortedIndex
from ..transactions.notices import Outcomes
from .extents import Head, read_extents
from .original import OriginalSegment, visible_end
from .segment_list import lacks_number

READ_ENTRIES = 1024
READ_BYTES = 1 << 20
REMEMBERED_SEGMENTS = 1024

ALL_OFFSETS = range(1 << OFFSET_BITS)


class Frontier(NamedTuple):
    """The end of a segment's decided entries."""

    entry: int = 0
    records: int = 0
    """The segment's records before it."""
    blocker: TransactionKey | None = None
    """The undecided transaction whose batch starts there. None at the end of an open segment."""


class Undecided(NamedTuple):
    """The first record of an undecided transaction."""

    position: DLSN
    offset: int
    key: TransactionKey | None
    """None at the start of a segment that was not searched."""


class _Batch(NamedTuple):
    entry: int
    before: int
    key: TransactionKey


_Steps = AsyncGenerator[tuple[list[_Batch], Frontier], None]
"""The steps of a search: the batches that may be undecided, and where the step ends."""


def _batches(heads: Iterable[Head]) -> list[_Batch]:
    return [_Batch(each.entry, each.position, batch[0]) for each in heads if (batch := each.batch())]


def _has_markers(segment: SegmentMetadata) -> bool:
    return segment.transactional and bool(segment.status & PRODUCER_STATE)


def _end(segment: SegmentMetadata) -> int:
    return stamp(segment, segment.sequence_id + segment.records)


class Decisions:
    """One process's knowledge of a stream's transactions."""

    def __init__(
        self,
        store: SegmentStore,
        index: AbortedIndex,
        outcomes: Outcomes,
        first_sequence_id: Callable[[SegmentMetadata], Awaitable[int]],
    ) -> None:
        self.index = index
        self.outcomes = outcomes
        self._store = store
        self._first_sequence_id = first_sequence_id
        self._decided = 0
        """A stamp below which all records are decided."""
        self._frontiers: dict[int, Frontier] = {}
        self._extents: dict[int, list[Extent]] = {}
        """The extents of undecided completed segments, by the stamp of their end."""
        self._reading_extents = asyncio.Lock()
        self._open_segment = -1, 0
        """The ledger id and first sequence id of the latest open segment that was searched."""

    async def visibility(self, segment: SegmentMetadata, start: int, stop: int) -> Visibility:
        """Return the aborted ones among a segment's sequence ids, which this object must have found decided."""
        if not segment.transactional or segment.cleaned is not None or start >= stop:  # compaction has removed them
            return ALL_VISIBLE
        base = stamp(segment, 0)
        ranges = await self.index.aborted(base + start, base + stop)
        return Visibility(tuple(at - base for each in ranges for at in (each.start, each.stop)))

    async def frontier(self, segment: SegmentMetadata, entries: int = 0) -> Frontier | None:
        """Return how far a segment is decided, or None if all that it has or will get is. The search covers its
        readable entries, and at least `entries`."""
        if self._is_decided(segment):
            return None
        self._assume(await self.index.checkpoint())
        if self._is_decided(segment):
            return None
        steps = self._search_completed(segment) if segment.completed else self._search_open(segment, entries)
        try:
            async with aclosing(steps):
                async for batches, reached in steps:
                    if (blocked := await self._advance(segment, batches, reached)) is not None:
                        return blocked
        except BKError as error:
            if not _is_gone(segment, error):
                raise
            self.index.invalidate()
        return None if segment.completed else self._frontiers.get(segment.ledger_id, Frontier())

    async def blocker(self, segment: SegmentMetadata, entry: int, stored: StoredRecords) -> TransactionKey | None:
        """Return the transaction that a sequential reader must wait for before it delivers this entry."""
        known = self._frontiers.get(segment.ledger_id, Frontier())
        if entry < known.entry:
            return None
        if entry > known.entry:
            found = await self.frontier(segment, entry + 1)
        else:
            first = stored[0]
            batches = _batches([Head(entry, first.position, first.payload)]) if first.flags == CONTROL else []
            found = await self._advance(segment, batches, Frontier(entry + 1, stored.positions[-1]))
        return found.blocker if found is not None and found.entry <= entry else None

    async def decided(self, segments: Sequence[SegmentMetadata]) -> Sequence[SegmentMetadata]:
        """Return the segments before the first completed one with undecided records, which may be neither rewritten nor
        deleted."""
        for index, segment in enumerate(segments):
            if segment.completed and await self.frontier(segment) is not None:
                return segments[:index]
        return segments

    async def first_undecided(self, *, completed_only: bool = False) -> Undecided | None:
        """Return the stream's first readable record whose transaction is undecided. With `completed_only`, that is at
        the latest the start of an open segment, which may have acknowledged records that are not readable yet."""
        for segment in await self._recent():
            if completed_only and not segment.completed:
                return Undecided(DLSN(segment.number, 0, 0), await self._base(segment), None)
            if (found := await self._frontier_if_listed(segment)) is not None and found.blocker is not None:
                offset = await self._base(segment) + found.records
                return Undecided(DLSN(segment.number, found.entry, 0), offset, found.blocker)
        return None

    async def _frontier_if_listed(self, segment: SegmentMetadata) -> Frontier | None:
        try:
            return await self.frontier(segment)
        except NoSuchLedgerOnMetadataError:  # an empty segment was removed
            return None

    async def extents(self, offsets: range = ALL_OFFSETS) -> list[tuple[int, Extent]]:
        """Return at least the undecided records of the completed segments that have any of these offsets. Each extent
        comes with the first stamp of its segment, and those of one transaction ascend."""
        found: list[tuple[int, Extent]] = []
        for segment in await self._recent():
            if segment.completed and offsets.start - segment.records < segment.sequence_id < offsets.stop:
                try:
                    base = stamp(segment, segment.sequence_id)
                    found += [(base, each) for each in await self._extents_of(segment)]
                except BKError as error:
                    if not _is_gone(segment, error):
                        raise
        return found

    async def _extents_of(self, segment: SegmentMetadata) -> list[Extent]:
        async with self._reading_extents:
            if (found := self._extents.get(_end(segment))) is None:
                searched = self._frontiers.get(segment.ledger_id, Frontier()).records
                decided = max(searched, self._decided - stamp(segment, segment.sequence_id))
                async with await self._store.open(segment) as ledger:
                    found = self._extents[_end(segment)] = await read_extents(ledger, segment, decided)
                self.index.invalidate()  # the lists omit aborted transactions too
            return found

    async def _recent(self) -> list[SegmentMetadata]:
        """Return the segments that may have undecided records."""
        self._assume(await self.index.checkpoint())
        segments = await self._store.listed(NEWEST)
        if omits_older(segments) and not any(map(self._follows_only_decided, segments)):
            segments = (await self._store.load()).segments
        await self._store.check_identity()
        return [each for each in segments if not self._is_decided(each)]

    def _follows_only_decided(self, segment: SegmentMetadata) -> bool:
        if segment.completed and _has_markers(segment):
            return stamp(segment, segment.sequence_id) <= self._decided
        return not segment.transactional

    def _is_decided(self, segment: SegmentMetadata) -> bool:
        if not _has_markers(segment):
            return True
        if segment.survivors is not None:
            self._assume(_end(segment))
        searched = self._frontiers.get(segment.ledger_id, Frontier()).records
        return segment.completed and (_end(segment) <= self._decided or searched == segment.records)

    def _assume(self, decided: int) -> None:
        if decided > self._decided:
            self._decided = decided
            self._extents = {end: each for end, each in self._extents.items() if end > decided}
            self.index.invalidate()

    async def _base(self, segment: SegmentMetadata) -> int:
        if not lacks_number(segment):
            return segment.sequence_id
        if self._open_segment[0] != segment.ledger_id:
            self._open_segment = segment.ledger_id, await self._first_sequence_id(segment)
        return self._open_segment[1]

    async def _advance(self, segment: SegmentMetadata, batches: list[_Batch], reached: Frontier) -> Frontier | None:
        """Move the segment's frontier over the decided ones of its next batches, and return it if one is left."""
        await self.outcomes.refresh([each.key for each in batches])
        waiting = (each for each in batches if not self.outcomes.is_decided(each.key))
        blocked = next((Frontier(each.entry, each.before, each.key) for each in waiting), None)
        known = self._frontiers.pop(segment.ledger_id, Frontier())
        self._frontiers[segment.ledger_id] = Frontier(*max(known[:2], (blocked or reached)[:2]))
        if len(self._frontiers) > REMEMBERED_SEGMENTS:
            del self._frontiers[next(iter(self._frontiers))]
        return blocked

    async def _search_completed(self, segment: SegmentMetadata) -> _Steps:
        extents = await self._extents_of(segment)
        searched = self._frontiers.get(segment.ledger_id, Frontier()).records
        batches = [_Batch(entry, bounds[0], key) for key, entry, bounds in extents if bounds[0] >= searched]
        while len(batches) > READ_ENTRIES:  # `outcomes` remembers a limited number
            step, batches = batches[:READ_ENTRIES], batches[READ_ENTRIES:]
            yield step, Frontier(batches[0].entry, batches[0].before)
        yield batches, Frontier(segment.last_entry + 1, segment.records)
        self._extents.pop(_end(segment), None)

    async def _search_open(self, segment: SegmentMetadata, entries: int) -> _Steps:
        """Read the markers from the segment's frontier or the checkpoint on."""
        at, records, _ = self._frontiers.get(segment.ledger_id, Frontier())
        async with await self._store.open(segment) as ledger:
            end = max(await visible_end(ledger, segment), entries)
            if at < end and (skipped := self._decided - stamp(segment, await self._base(segment))) > records:
                at = max(at, min((await OriginalSegment(self._store, segment).find_record(skipped)).entry, end - 1))
            while at < end:
                count = min(end - at, READ_ENTRIES)
                read = await ledger.batch_read_unconfirmed(at, max_count=count, max_size=READ_BYTES)
                at, batches = read[-1].entry_id + 1, _batches(Head.of(each.entry_id, each.data) for each in read)
                yield batches, Frontier(at, decode_stored(segment, read[-1]).positions[-1])


def _is_gone(segment: SegmentMetadata, error: BKError) -> bool:
    """Return whether a failed read concerns a segment that was rewritten, offloaded or given up, and so decided."""
    given_up = segment.truncation is Truncation.TRUNCATED
    return segment.completed and (given_up or isinstance(error, NoSuchLedgerOnMetadataError))
