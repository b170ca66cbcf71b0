"""Finds records by their time, for Python readers, the broker and Spark (spec streams §9.1, broker §3).

Times have no order. As in Kafka, a search finds the first visible record in stream order whose time is late enough.
Transaction ids do have an order. So where a segment's *lead* is known, the most by which a timestamp exceeds its
record's id, a binary search finds the first candidate. Other segments are scanned.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from ...errors import NoSuchLedgerError
from ..dlsn import DLSN
from ..formats.keyed import time_range
from ..formats.keyed_fields import timestamps_of
from ..formats.kinds import CLOCK_TXIDS, record_time
from ..formats.segment import PRODUCER_STATE, SegmentMetadata, lead_bound
from ..formats.stored import StoredRecords
from ..segments.store import segments_from
from ..segments.windows import omits_newer
from .history import END, History
from .original import Originals, StillOpen
from .segment_list import first_retained, has_gap, missing_ledger, retained, still_retained, with_offsets

TimeOf = Callable[[int | None, int], int | None]
"""Chooses a record's timestamp or its transaction id as its time, or neither."""


class Timed(NamedTuple):
    """A record that a search has found."""

    position: DLSN
    sequence_id: int
    time: int


class TimeSearch:
    """Searches a stream for the first record whose time is at least `ms`.

    With `partition`, it raises `NoSuchLedgerError` if an open segment has no ledger, so that a Kafka client retries.
    """

    def __init__(self, history: History, ms: int, time_of: TimeOf = record_time, *, partition: bool = False) -> None:
        self._history = history
        self._ms = ms
        self._time_of = time_of
        self._partition = partition
        self._saw_records = self._saw_times = False

    @property
    def lacks_times(self) -> bool:
        """Whether the search has passed records, and none of them had a time."""
        return self._saw_records and not self._saw_times

    async def first(self, segments: Sequence[SegmentMetadata]) -> Timed | None:
        keyed = await self._history.keyed()
        for key in [key for key in self._history.time_bounds if segments and key[0] < segments[0].number]:
            del self._history.time_bounds[key]
        for segment in retained(segments):
            if (start := await self._start(segment, keyed)) is None:
                continue
            try:
                async with aclosing(self._matches(segment, start, keyed)) as matches:
                    found = await anext(matches, None)
            except NoSuchLedgerError:  # Java removes an empty segment by deleting its ledger first
                if self._partition:
                    raise
                continue
            if found is None:
                continue
            if not self._partition:
                current = await self._history.segments()
                if first_retained(current, found.position) > found.position:  # truncated meanwhile
                    return await self.first(list(segments_from(current, segment.number)))
            return found
        return None

    async def latest(self, segments: Sequence[SegmentMetadata]) -> Timed | None:
        """Return the first of the records with the highest time."""
        best, keyed = None, await self._history.keyed()
        for segment in reversed(retained(segments)):
            if await self._start(segment, keyed) is None:
                continue
            async with aclosing(self._matches(segment, segment.first, keyed)) as matches:
                async for found in matches:
                    if best is None or found.time > best.time or found.position < best.position:
                        best, self._ms = found, found.time
        return best

    def _bound(self, segment: SegmentMetadata, keyed: bool) -> tuple[DLSN, int]:
        """Return a position in a segment, and the lead of the records before it."""
        if segment.status & PRODUCER_STATE or not keyed:  # a broker's transaction id is the highest timestamp so far
            return END, 0
        if (lead := lead_bound(segment)) is not None:
            return END, lead
        return self._history.time_bounds.get((segment.last_number, segment.ledger_id), (segment.first, 0))

    async def _start(self, segment: SegmentMetadata, keyed: bool) -> DLSN | None:
        """Return a position before which no record is late enough, or None if that holds for the whole segment."""
        known, lead = self._bound(segment, keyed)
        if known <= segment.first:
            return segment.first
        self._saw_times = True
        if segment.completed and segment.last_txid < self._ms - lead:
            return None if known == END else known
        if self._ms - lead > segment.first_txid:
            with suppress(NoSuchLedgerError):  # the read finds out what that means
                return min(known, await self._history.cursor(segment).find_txid(self._ms - lead))
        return segment.first

    def _learn(self, segment: SegmentMetadata, member: SegmentMetadata, entry: int, records: StoredRecords) -> None:
        """Extend a segment's bound over an entry, so that a request that is repeated does not read it again."""
        known, lead = self._bound(segment, keyed=True)
        if known < (reached := DLSN(member.number, entry + 1, 0)):
            if times := time_range(records.payloads):
                lead = max(lead, times[1] - records.txids[0])
            count = member.sequence_id - segment.sequence_id + records.positions[-1]
            reached = END if segment.completed and count == segment.records else reached
            self._history.time_bounds[segment.last_number, segment.ledger_id] = reached, lead

    async def _matches(self, segment: SegmentMetadata, start: DLSN, keyed: bool) -> AsyncGenerator[Timed, None]:
        async with aclosing(_visible(self._history, segment, start)) as entries:
            async for member, entry, records in entries:
                self._saw_records = True
                timestamps = timestamps_of(records.payloads) if keyed else [None] * len(records)
                for index in self._candidates(timestamps, records.txids):
                    if (time := self._time_of(timestamps[index], records.txids[index])) is not None:
                        self._saw_times = True
                        if time >= self._ms:
                            position = member.position_type(member.number, entry, records.slots[index])
                            yield Timed(position, member.sequence_id + records.positions[index] - 1, time)
                if keyed and self._saw_times and self._partition:
                    self._learn(segment, member, entry, records)

    def _candidates(self, timestamps: Sequence[int | None], txids: Sequence[int]) -> Sequence[int]:
        """Return the indexes of the records that may match, to save choosing the time of the others."""
        if not self._saw_times:
            return range(len(txids))
        least = self._ms
        has_late_txid = max(txids) >= least
        return [index for index, each in enumerate(timestamps) if (has_late_txid if each is None else each >= least)]


async def _visible(history: History, segment: SegmentMetadata, start: DLSN) -> Originals:
    """Yield a segment's visible records by entry. Those that a concurrent truncation has deleted are skipped."""
    try:
        async with aclosing(history.cursor(segment).entries(start)) as entries:
            async for member, entry, visible, _ in entries:
                if visible:
                    yield member, entry, visible
                await asyncio.sleep(0)
    except StillOpen:
        return
    except NoSuchLedgerError:
        segments = await history.segments()
        if (listed := still_retained(segments, segment)) is None:
            return
        if not listed.completed:
            raise
        if listed.first <= start:
            raise missing_ledger(segments, segment) from None
        async with aclosing(_visible(history, listed, listed.first)) as rest:
            async for each in rest:
                if each[0].number > segment.last_number:
                    return
                yield each


async def find_offset_at_time(history: History, segments: Sequence[SegmentMetadata], ms: int) -> tuple[int, int] | None:
    """Return the sequence id and time of a partition's first visible record whose time is at least `ms`. `segments` are
    those with offsets, and may have a gap."""
    search = TimeSearch(history, ms, partition=True).first
    if not has_gap(segments):
        found = await search(segments)
    else:
        # Transaction ids never decrease, so if the first is a time, the later ones are too.
        is_ordered = segments[0].first_txid in CLOCK_TXIDS and not await history.keyed()
        near = await history.at_txid(ms) if is_ordered else await history.segments()
        if (found := await search(with_offsets(near))) is None and omits_newer(near):
            found = await search(with_offsets(await history.segments()))
    return None if found is None else (found.sequence_id, found.time)


async def find_offset_at_latest_time(
    history: History, segments: Sequence[SegmentMetadata], last_txid: int
) -> tuple[int, int] | None:
    """Return the offset and timestamp of the first visible record that has a partition's highest timestamp.

    Brokers store the highest timestamp so far as the transaction id, so `last_txid` normally locates the record. If the
    record was deleted or not written by a broker, the partition is scanned.
    """
    written = all(each.status & PRODUCER_STATE for each in segments[-1:])
    if written and (found := await find_offset_at_time(history, segments, last_txid)) and found[1] == last_txid:
        return found
    segments = with_offsets(await history.segments()) if has_gap(segments) else segments
    best = await TimeSearch(history, 0, partition=True).latest(segments)
    return None if best is None else (best.sequence_id, best.time)
