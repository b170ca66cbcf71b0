"""Reads a stream sequentially, segment by segment (spec streams §9).

The scan looks up the next segment only after it has read the current one to the end of its closed ledger. It never
moves past an open segment without entries, because that segment may be removed and its number reused.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace

from ...errors import BKError, NoSuchLedgerError, NoSuchLedgerOnMetadataError, StreamStateError, TooManyRequestsError
from ..dlsn import DLSN
from ..errors import CorruptEntryError, EndOfStreamError, LostSegmentError
from ..formats.records import END, END_TXID
from ..formats.segment import SegmentMetadata, Truncation
from ..rows.schema import StreamSchema
from ..segments.store import segments_from
from ..segments.tags import issued
from ..segments.windows import Focus, Window
from .compacted import originals
from .history import History
from .lost import LostRecords, lost_entries, lost_ledger, salvage
from .original import StillOpen
from .outage import Outage
from .records import RecordBatch, batch_type
from .seek import ScanOptions, check_retained, continued
from .segment_list import (
    Start,
    find_start,
    lacks_number,
    missing_ledger,
    numbered,
    past,
    past_emptied,
    version_of,
    was_removed_empty,
)

log = logging.getLogger(__name__)

RELIST_DIVISOR = 100
"""A list of n segments serves n / 100 further completed segments, so that a long stream is not listed n times."""


class Scan:
    """Reads a stream from `position` on, omitting records with a transaction id below `min_txid`.

    `on_wait` is called before each wait for records that are not visible yet.
    """

    def __init__(
        self,
        history: History,
        options: ScanOptions,
        position: DLSN,
        min_txid: int = -1,
        on_wait: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_wait = on_wait
        self._history = history
        self._options = options
        self._position = position
        self._min_txid = min_txid
        self._keyed: bool | None = None
        self._schema: StreamSchema | None = None
        self._passed: set[tuple[int, bool]] = set()
        """Ledger id and completion of segments that were read without moving the position."""
        self._segments: Sequence[SegmentMetadata] = ()
        self._reuses = 0
        self._ahead = 0
        """Further segments to load with the next window. It grows as the scan goes on."""
        self._counted: tuple[DLSN, int] = (position, -1)
        """The position after the last entry that was read, and its segment's records up to there."""
        self._follower: asyncio.Future[None] | None = None
        self._checked_writer = False
        self._uncounted: int | None = None
        """The number of an open segment in which an unknown number of lost records were skipped."""

    @property
    def reached_until(self) -> bool:
        return self._options.until is not None and self._position >= self._options.until

    def issued(self, position: DLSN) -> DLSN:
        return issued(self._segments, position)

    async def batches(self) -> AsyncGenerator[RecordBatch | LostRecords | None, None]:
        """Yield the stream's record batches in order, and a `LostRecords` for any lost records that are skipped. After
        each segment, yield None so that the caller can pause prefetching."""
        outage = Outage(waits_forever=self._options.tail)
        try:
            while not self.reached_until and (start := await self._next_segment()) is not None:
                if self._options.until is not None and start.position >= self._options.until:
                    self._position = start.position
                    return
                self._follow_writer(start.segment)
                at_end = False
                try:
                    async with aclosing(self._read(start.segment, start.position)) as batches:
                        async for batch in batches:
                            outage.end()
                            yield batch
                except StillOpen:
                    at_end = not await self._revealed()
                except TooManyRequestsError as error:
                    await outage.wait(error)
                    self._reuses = 0
                except (BKError, CorruptEntryError) as error:
                    if self._options.skip_lost and await self._history.replacement(start.segment):
                        self._reuses = 0
                    elif self._options.skip_lost and _has_lost_blocks(start.segment, error):
                        async with aclosing(self._salvage(start)) as rest:
                            async for each in rest:
                                yield each
                    elif (lost := await self._lost(start, error)) is not None:
                        yield self._skip(lost)
                    elif isinstance(error, NoSuchLedgerError):
                        await self._ledger_missing(start.segment, error)
                    else:
                        raise
                if (lost := await self._lost_whole(start)) is not None:
                    yield self._skip(lost)
                elif at_end:
                    return
                yield None
        finally:
            if self._follower is not None:
                self._follower.cancel()
                await asyncio.wait([self._follower])

    def _follow_writer(self, segment: SegmentMetadata) -> None:
        abandoned = self._options.abandoned
        if abandoned is not None and self._options.tail and not segment.completed and self._follower is None:
            self._follower = abandoned.start()

    async def _revealed(self) -> bool:
        """Recover a dead writer's segment, once per scan; return whether that made more records visible."""
        if self._options.abandoned is None or self._checked_writer:
            return False
        self._checked_writer = True
        return await self._options.abandoned.try_recover()

    async def _lost(self, start: Start, error: Exception) -> LostRecords | None:
        """After a failed read, return the range of permanently lost records to skip, or None if none may be skipped."""
        if not self._options.skip_lost:
            return None
        segments = await self._history.segments()
        listed = version_of(segments, start.segment)
        at = max(self._position, start.position)
        if listed is None:
            return None
        is_hidden = listed.truncation is Truncation.TRUNCATED or at < listed.first
        if is_hidden and (isinstance(error, NoSuchLedgerError) or not self._options.ignore_truncation):
            return None
        segment = numbered(segments, listed)
        counted_at, counted = self._counted
        before = 0 if at == (segment.number, 0, 0) else counted if counted_at == at and counted >= 0 else None
        if segment.merged is not None:
            before = _records_before(segment, at, counted if counted_at == at else -1)
        try:
            async with await self._history.store.open(segment) as ledger:
                return None if segment.survivors else await lost_entries(ledger, segment, at, before)
        except NoSuchLedgerOnMetadataError:
            if await self._history.replacement(segment):
                return None
            return None if before == 0 and not segment.completed else lost_ledger(segment, at, before)

    async def _lost_whole(self, start: Start) -> LostRecords | None:
        """Check an open segment that returned no entry. If the next one has records, this one has lost its own, and is
        not the end of the stream: raise `LostSegmentError`, or with `skip_lost` return the range to skip."""
        segment, (counted_at, counted) = start.segment, self._counted
        was_read, was_skipped = counted >= 0 and counted_at.segment == segment.number, self._uncounted == segment.number
        if segment.completed or self._segments[-1].number == segment.number or (was_read and not was_skipped):
            return None
        if self._options.abandoned is not None:
            await self._options.abandoned.try_recover()  # even if it fails, it reveals the next segment's last records
        if was_skipped:
            return None
        try:
            await self._history.with_sequence_ids([*segments_from(self._segments, segment.number)])
        except LostSegmentError:
            if not self._options.skip_lost:
                raise
            return lost_ledger(segment, start.position, None, "the ledger is empty or does not exist")
        return None

    def _skip(self, lost: LostRecords) -> LostRecords:
        self._position = lost.end
        if lost.sequence_ids is None:
            self._uncounted = lost.start.segment
        return lost

    async def _numbered(self, segment: SegmentMetadata) -> SegmentMetadata:
        """Add an open segment's first sequence id. It stays negative if skipped records leave it unknown."""
        try:
            return await self._history.numbered(self._segments, segment)
        except LostSegmentError:
            if not self._options.skip_lost:
                raise
        except (BKError, CorruptEntryError):
            if self._uncounted != segment.number - 1:
                raise
        return replace(segment, start_sequence_id=segment.sequence_id)

    async def _salvage(self, start: Start) -> AsyncGenerator[RecordBatch | LostRecords, None]:
        """Read the rest of a compacted segment, skipping the entries that are lost for good."""
        segment, until = start.segment, self._options.until or start.segment.following
        async with (
            await self._history.store.open(segment) as ledger,
            aclosing(salvage(ledger, segment, max(self._position, start.position))) as found,
        ):
            async for each in found:
                if not isinstance(each, LostRecords):
                    for member, entry, stored in originals(segment, each):
                        kind = batch_type(bool(self._keyed), self._schema, member.tag)
                        wanted = await self._history.cursor(segment).visible(member, stored.users(0, self._min_txid))
                        if wanted and (batch := kind(member, entry, wanted).before(until)) is not None:
                            yield batch
                elif each.start < until:
                    yield each
        self._position = past(segment)

    async def _read(self, segment: SegmentMetadata, start: DLSN) -> AsyncGenerator[RecordBatch, None]:
        if self._keyed is None or self._schema is not None:  # each segment may bring a new version
            self._schema = await self._history.schema()
        if self._keyed is None:
            self._keyed = await self._history.keyed()
        cursor, until, number = self._history.cursor(segment), self._options.until, -1
        reading = cursor.entries(
            start,
            tail=self._options.tail,
            min_txid=self._min_txid,
            on_wait=self._on_wait,
            window_bytes=self._options.window_bytes,
        )
        async with aclosing(reading) as entries:
            async for written, entry, wanted, stored in entries:
                if written.number != number:  # a merged segment has several
                    member, number, position = written, written.number, written.position_type
                    kind = batch_type(self._keyed, self._schema, member.tag)
                if wanted and lacks_number(member):  # this can fail, so the position moves afterwards
                    member = await self._numbered(member)
                self._position = position(number, entry + 1, 0)
                self._counted = self._position, stored.positions[-1]
                if wanted:
                    whole = kind(member, entry, wanted)
                    if (batch := whole if until is None else whole.before(until)) is not None:
                        yield batch
                if until is not None and self._position >= until:
                    return
                if stored.flags is not None and stored.flags[-1] & END:
                    raise _sealed()
        if segment.number and (segment.completed or self._position > DLSN(segment.number, 0, 0)):
            self._position = past(segment)
            self._passed.clear()
        else:  # empty, or of version 1, which has no numbers
            self._position = DLSN(segment.number, 0, 0)
            self._passed.add((segment.ledger_id, segment.completed))

    async def _ledger_missing(self, segment: SegmentMetadata, error: NoSuchLedgerError) -> None:
        """Handle a segment whose ledger does not exist: let the scan move past it, or raise if records were lost."""
        self._reuses = 0
        segments = await self._history.segments()
        listed = version_of(segments, segment)
        untouched = self._position <= DLSN(segment.number, 0, 0)
        if listed is None or listed.truncation is Truncation.TRUNCATED:
            if listed is None and not untouched and was_removed_empty(segments, segment):
                raise StreamStateError(f"segment {segment.number} was removed while it was being read")
            if listed is not None and self._options.ignore_truncation:
                await self._check_retained(segments, ignore_truncation=False)
                self._passed.add((listed.ledger_id, True))
                if self._position.segment:
                    self._position = segment.following
        elif untouched and not listed.completed and isinstance(error, NoSuchLedgerOnMetadataError):
            # Java removes an empty segment by deleting its ledger first
            log.warning("ledger %d of the open segment %d does not exist", listed.ledger_id, listed.number)
            self._position = DLSN(segment.number, 0, 0)
            self._passed.add((listed.ledger_id, False))
        elif listed.first <= segment.first:
            raise missing_ledger(segments, segment)

    async def _next_segment(self) -> Start | None:
        """Return the segment and position to read next. A tailing reader waits until there is one."""
        if self._reuses:
            self._reuses -= 1
            if (start := await self._start_in(self._segments)) is not None and start.segment.completed:
                return start
        # Unlike a watch, this can reuse the long listing that resolved the start.
        if not self._options.tail or (self._history.is_long and not self._segments):
            start = await self._start_in_new(await self._history.near(self._position, self._ahead))
            if start is not None or not self._options.tail:
                return start
        focus = Focus(self._position.segment, ahead=self._ahead)
        async with aclosing(self._history.store.watch(focus)) as lists:  # a watch outlasts an outage of the store
            async for live in lists:
                segments = await self._history.sufficient(live, self._position, self._ahead)
                if (start := await self._start_in_new(segments)) is not None:
                    return start
                self._on_wait()
        return None

    async def _start_in_new(self, segments: Sequence[SegmentMetadata]) -> Start | None:
        total = segments.total if isinstance(segments, Window) else len(segments)
        self._segments, self._reuses = segments, total // RELIST_DIVISOR
        self._ahead = min(2 * self._ahead + 1, self._reuses)
        return await self._start_in(segments)

    async def _start_in(self, segments: Sequence[SegmentMetadata]) -> Start | None:
        ignore = self._options.ignore_truncation
        self._position = continued(segments, self._position, self._options)
        await self._check_retained(segments, ignore_truncation=ignore)
        self._position = past_emptied(segments, self._position)
        left = [each for each in segments if (each.ledger_id, True) not in self._passed] if self._passed else segments
        start = find_start(left, self._position, ignore_truncation=ignore)
        if start is None:
            if segments and segments[-1].last_txid == END_TXID:
                raise _sealed()
        elif (start.segment.ledger_id, start.segment.completed) in self._passed:
            return None
        return start

    async def _check_retained(self, segments: Sequence[SegmentMetadata], *, ignore_truncation: bool) -> None:
        if self._position.segment and not self._options.skip_truncated:
            await check_retained(self._history, segments, self._position, ignore_truncation=ignore_truncation)


def _has_lost_blocks(segment: SegmentMetadata, error: Exception) -> bool:
    """Return whether a read error is in a compacted segment whose ledger still exists, and so can be salvaged."""
    return segment.survivors is not None and not isinstance(error, NoSuchLedgerOnMetadataError)


def _records_before(merged: SegmentMetadata, position: DLSN, counted: int) -> int | None:
    """Return a merged segment's records before a position, given those of its member (`counted`), or -1 if unknown."""
    within = 0 if position[1:] == (0, 0) else counted
    return None if within < 0 else merged.members.records[position.segment - merged.number] + within


def _sealed() -> EndOfStreamError:
    return EndOfStreamError("reached the end of the stream, which was sealed")
