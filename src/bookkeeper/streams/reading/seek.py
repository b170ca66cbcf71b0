"""Finds where to read a stream, given a position, a time or a sequence id (spec streams §9.1, §9.3, §17.5).

Every reader goes through this module, so that all agree on what a restore or a truncation has lost. `resolve` serves
those that read sequentially, `position_of` serves the broker, and `RangePlanner` serves Spark, whose tasks
read ranges of ledgers and offloaded files in parallel.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from ...errors import (
    IncorrectParameterError,
    NoSuchLedgerError,
    NoSuchLedgerOnMetadataError,
    StreamMetadataError,
    StreamNotFoundError,
)
from ...runtime.concurrency import gather_bounded
from .. import archive
from ..catalog.offloads import Offloaded
from ..dlsn import DLSN, UNTAGGED, position_text
from ..errors import TruncatedError
from ..formats.first_entry import legacy_tag, verifiable
from ..formats.records import END_TXID
from ..formats.segment import SegmentMetadata, Truncation
from ..retention.offloaded import with_copies
from ..segments import windows
from ..segments.abandoned import Abandoned
from ..segments.store import segments_from
from ..segments.tags import check_position, first_unseen, follows_purged_anchor, issued
from ..segments.windows import ALL, Focus, Window
from ..writing.arguments import epoch_ms
from .history import END, History
from .original import WINDOW_BYTES, known_end
from .ranges import Extent, Layout, SegmentRange, Snapshot
from .segment_list import (
    after,
    find_txid,
    first_retained,
    numbered,
    truncated_error,
)
from .starts import CLOCK_TXIDS, EARLIEST, Last, Latest, SequenceId, StartAt, TxId
from .times import TimeOf, TimeSearch

log = logging.getLogger(__name__)

CONCURRENT_LEDGERS = 32


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """The arguments of `Namespace.open_reader` that decide where reading starts and ends."""

    until: DLSN | None = None
    tail: bool = False
    ignore_truncation: bool = False
    skip_truncated: bool = False
    skip_lost: bool = False
    abandoned: Abandoned | None = None
    """Recovers the segment of a dead writer; None leaves it alone."""
    window_bytes: int = WINDOW_BYTES
    """How far to read ahead in a ledger, unless `tail` is set."""


# --- restores and truncation ---


def continued(segments: Sequence[SegmentMetadata], position: DLSN, options: ScanOptions) -> DLSN:
    """Return where to continue reading from a saved position, normally the position itself. If a metadata restore or
    re-creation of the stream invalidated it, raise `StalePositionError`, or with `skip_truncated` return the position
    of the first new record."""
    if not options.skip_truncated:
        check_position(segments, position)
    elif (resume := first_unseen(segments, position)) is not None:
        log.warning("position %r is from a lost history of the stream; continuing at %r", position, resume)
        return resume
    return position


async def check_retained(
    history: History, segments: Sequence[SegmentMetadata], position: DLSN, *, ignore_truncation: bool = False
) -> None:
    """Raise `TruncatedError` if records at or after `position` were truncated, or may have been.

    A position between the last truncated record and the first retained one is valid: its reader missed nothing.
    """
    if await _purged_anchor_tag(history, segments, position) not in (None, position.tag):
        raise truncated_error(segments, position)  # its holder has read another history up to these numbers
    at = position
    for segment in segments_from(segments, at.segment):
        if segment.number > at.segment:
            if segment.number > at.segment + 1 or not await _ends_deleted_segment(history, at):
                raise truncated_error(segments, position)
            at = DLSN(segment.number, 0, 0)
        if ignore_truncation or segment.truncation is Truncation.ACTIVE:
            return
        whole = segment.truncation is Truncation.TRUNCATED
        if await _has_records(history, segment, at, segment.end if whole else segment.first):
            raise truncated_error(segments, position)
        if not whole:
            return
        at = segment.following


async def _purged_anchor_tag(history: History, segments: Sequence[SegmentMetadata], position: DLSN) -> int | None:
    """Return the ledger id recorded for the deleted segment just before a position, or None. The id reveals whether the
    position dates from before the stream was recreated or restored."""
    if not follows_purged_anchor(segments, position):
        return None
    mark = await history.mark()
    return mark.deleted.tag if mark is not None and mark.deleted.segment == segments[0].number - 1 else None


async def _ends_deleted_segment(history: History, position: DLSN) -> bool:
    if (mark := await history.mark()) is None:
        await history.check_identity()  # a rename may have removed the mark since the listing
        return False
    ends = mark.deleted, mark.before, mark.discarded
    return any(DLSN(position.segment, 0, 0) < end <= position for end in ends)


async def _has_records(history: History, segment: SegmentMetadata, start: DLSN, end: DLSN) -> bool:
    if start >= end or not segment.records:
        return False
    try:
        return await history.cursor(segment).records_before(start) < await history.cursor(segment).records_before(end)
    except NoSuchLedgerError:
        return True


# --- from a start to a position ---

_Start = DLSN | TxId | SequenceId | Latest | datetime


async def resolve(history: History, start: StartAt, options: ScanOptions) -> tuple[DLSN, int]:
    """Convert a reader's start argument, such as a time or `LATEST`, to an exact position. Return it with the
    transaction id below which the reader must skip records. Raises `TruncatedError`."""
    assert not isinstance(start, Last), "`queries.start_of_last` converts it"
    segments = await _segments_for(history, start)
    if isinstance(start, DLSN):
        start = continued(segments, start, options)
    position, min_txid = await _resolve(history, segments, start, options)
    if windows.omits_older(segments) and position.segment <= segments[0].number:  # an old transaction is undecided
        segments = await history.near(position)
    return issued(segments, position), min_txid


async def _segments_for(history: History, start: _Start) -> Sequence[SegmentMetadata]:
    if isinstance(start, DLSN | Latest):
        return await history.near(start if isinstance(start, DLSN) else END)
    if isinstance(start, SequenceId):
        return await history.at_sequence_id(start.sequence_id)
    txid = start.txid if isinstance(start, TxId) else max(epoch_ms(start), 0)
    if isinstance(start, TxId) or not await history.keyed():
        found = await history.at_txid(txid)
        if isinstance(start, TxId) or any(each.first_txid in CLOCK_TXIDS for each in found):
            return found
    return await history.segments()


async def _resolve(
    history: History, segments: Sequence[SegmentMetadata], start: _Start, options: ScanOptions
) -> tuple[DLSN, int]:
    if start == EARLIEST and not options.ignore_truncation:  # a fixed position reveals a later truncation
        return first_retained(segments, EARLIEST), -1
    if isinstance(start, DLSN):
        if start > after(segments):
            log.warning(
                "position %d/%d/%d is beyond the end of the stream: records appended before it will not be read; "
                "check that the position belongs to this stream, and is not older than a restore or recovery",
                *start,
            )
        if start.segment and not options.skip_truncated and (options.until is None or start < options.until):
            await check_retained(history, segments, start, ignore_truncation=options.ignore_truncation)
        return start, -1
    if isinstance(start, Latest):
        return await _end(history, segments), -1
    if isinstance(start, SequenceId):
        return await _at_sequence_id(history, segments, start.sequence_id, options), -1
    if isinstance(start, datetime):
        return await _at_time(history, segments, max(epoch_ms(start), 0))
    return await _at_txid(history, segments, start.txid), start.txid


async def _end(history: History, segments: Sequence[SegmentMetadata]) -> DLSN:
    """Return the position after the stream's last visible record, and before any undecided transaction."""
    end = await _stored_end(history, segments)
    undecided = await history.first_undecided(segments)
    return end if undecided is None else min(end, undecided.position)


async def _stored_end(history: History, segments: Sequence[SegmentMetadata]) -> DLSN:
    """A roll's new segment counts once it has records."""
    unfinished = [segment for segment in segments if not segment.completed]
    if not unfinished:
        return after(segments)
    segment = (await history.with_sequence_ids(unfinished) or unfinished[:1])[-1]
    try:
        return await history.cursor(segment).end()
    except NoSuchLedgerError:
        return segment.first


async def _at_sequence_id(
    history: History, segments: Sequence[SegmentMetadata], wanted: int, options: ScanOptions
) -> DLSN:
    following, at = 0, None
    for segment in await history.with_sequence_ids(segments):
        base = segment.sequence_id
        following = base + await history.cursor(segment).records_before(segment.following)
        if segment.truncation is Truncation.TRUNCATED or wanted >= following + (not segment.completed):
            continue
        following, at = base + await history.cursor(segment).records_before(segment.first), segment.first
        if wanted > following:
            return await history.cursor(segment).find_record(wanted - base + 1)
        break
    at = at or after(segments)
    if wanted > following:
        raise IncorrectParameterError(f"the stream has no sequence id {wanted} yet: the next one is {following}")
    if wanted < following and not options.skip_truncated:
        message = f"sequence id {wanted} was truncated: the stream continues at {following}"
        raise TruncatedError(message, str(issued(segments, at)))
    return at


async def position_of(history: History, segments: Sequence[SegmentMetadata], offset: int) -> DLSN:
    """Convert an in-range Kafka offset to a record position (DLSN). All segments must have sequence ids."""
    segment = segments[bisect_right(segments, offset, key=lambda each: each.sequence_id) - 1]
    if segment.completed and offset >= segment.sequence_id + segment.records:
        return segment.following
    if offset == segment.sequence_id:
        return DLSN(segment.number, 0, 0)
    return await history.cursor(segment).find_record(offset - segment.sequence_id + 1)


async def _at_txid(history: History, segments: Sequence[SegmentMetadata], txid: int) -> DLSN:
    at = find_txid(segments, txid)
    segment = next((each for each in segments if each.number <= at.segment <= each.last_number), None)
    if segment is not None and txid > segment.first_txid:
        with suppress(NoSuchLedgerError):  # the read finds out what that means
            return await history.cursor(segment).find_txid(txid)
    return at


# --- search by time ---


async def _at_time(history: History, segments: Sequence[SegmentMetadata], ms: int) -> tuple[DLSN, int]:
    txids = [txid for each in segments for txid in (each.first_txid, each.last_txid)]
    clocked = any(txid in CLOCK_TXIDS for txid in txids)
    if await history.keyed():
        position = await _at_timestamp(history, segments, ms)
        waits = (clocked or not txids) and not history.is_past(ms) and position == await _end(history, segments)
        return position, ms if waits else -1  # a future time applies to the append times of later records
    if ms in CLOCK_TXIDS and not clocked:
        if any(txid != END_TXID for txid in txids):
            raise _no_times()
        if history.is_past(ms):  # an empty stream: every record to come is later, whatever its transaction id
            return after(segments), -1
    return await _at_txid(history, segments, ms), ms


async def _at_timestamp(history: History, segments: Sequence[SegmentMetadata], ms: int) -> DLSN:
    end, search = await _end(history, segments), TimeSearch(history, ms)
    found = await search.first(segments)
    if search.lacks_times:
        raise _no_times()
    return end if found is None else min(found.position, end)


def _no_times() -> IncorrectParameterError:
    return IncorrectParameterError(
        "cannot start at a time: the stream's transaction ids are not times and its records have no timestamps; "
        "start at a transaction id, sequence id or position"
    )


# --- from positions to ranges ---


def _without_absorbed(extents: Sequence[Extent]) -> list[Extent]:
    """Drop the segments that a merged one has absorbed while they were being measured, and its repetitions."""
    found: list[Extent] = []
    for extent in extents:
        segment = extent.segment
        while segment.merged is not None and found and segment.holds(found[-1].segment):
            found.pop()
        if not (found and found[-1].segment.merged is not None and found[-1].segment.holds(segment)):
            found.append(extent)
    return found


class RangePlanner:
    """Splits a stream into entry ranges that Spark tasks read in parallel, and reports records that were lost."""

    def __init__(
        self,
        history: History,
        reopen: Callable[[], Awaitable[History]],
        measure: Callable[[SegmentMetadata], Awaitable[Snapshot]],
        on_loss: Callable[[str], None],
        read_from: str,
    ) -> None:
        """Create a planner of the entry ranges to read from a stream. No metadata is read until `load` is called.

        - `reopen`: opens the stream by name again, in case it was deleted and recreated.
        - `measure`: returns the readable part of a segment's ledger.
        - `on_loss`: called with the reason when records are missing. The records are skipped unless it raises.
        - `read_from`: the copy of an offloaded segment to use: `ledger`, `archive`, or `auto` to prefer the ledger.
        """
        self.history = history
        self.layout = Layout(())
        """The result of the last `load`."""
        self._is_partial = False
        """Whether `layout` may omit segments."""
        self._reopen = reopen
        self._measure = measure
        self._on_loss = on_loss
        self._read_from = read_from

    async def load(self, since: DLSN = EARLIEST, until: DLSN = END) -> None:
        """Reload the segment list, and the sizes of the segments from `since` on. A long list is limited to the
        segments from `since` to `until` and their neighbours. Raises `StreamNotFoundError`."""
        await self._load(since, since, min(max(until.segment - since.segment, 0), ALL))

    async def load_near(self, position: DLSN) -> None:
        """Reload and measure the segments near a position, or all if they are few. Raises `StreamNotFoundError`."""
        await self._load(EARLIEST, position, 0)
        if self._is_partial and position == END and (found := await self.history.first_undecided(self.layout.segments)):
            await self._load(EARLIEST, found.position, ALL)

    async def load_all(self) -> None:
        """Extend the loaded segments to all."""
        if self._is_partial:
            await self._load(EARLIEST, None, 0)

    async def load_txid(self, txid: int) -> None:
        """Make sure that the loaded segments include the first one that reaches this transaction id."""
        if self._is_partial:
            await self.load_near(find_txid(await self.history.at_txid(txid), txid))

    async def _load(self, since: DLSN, near: DLSN | None, ahead: int) -> None:
        try:
            live, copies = await self._list(near, ahead)
        except StreamNotFoundError:
            self.history = await self._reopen()
            live, copies = await self._list(near, ahead)
        segments = with_copies(live, copies)
        files = {copy.segment.ledger_id: copy for copy in copies.values()}
        ledgers = {} if self._read_from == "archive" else {segment.ledger_id: segment for segment in live}

        async def extent(segment: SegmentMetadata) -> Extent:
            if segment.last_number < since.segment or segment.truncation is Truncation.TRUNCATED:
                return Extent(segment)
            if (kept := segment.survivors) is not None:
                return Extent(segment, kept.entries, True, segment.stored_bytes or 0, kept.records, kept)
            copy = files.get(segment.ledger_id)
            if copy is None or ledgers.get(segment.ledger_id) == segment:
                with suppress(NoSuchLedgerOnMetadataError):
                    return await self._in_ledger(segments, segment)
            if copy is not None:
                return Extent(segment, copy.entries, True, copy.bytes, copy.rows, copy)
            if newer := await self.history.replacement(segment):
                return await extent(newer)
            if not segment.completed:
                return Extent(segment)
            self._on_loss(f"ledger {segment.ledger_id} of segment {segment.number} no longer exists")
            return Extent(segment, since.entry if since.segment == segment.number else 0, final=True)

        self.layout = Layout(_without_absorbed(await gather_bounded(extent, segments, CONCURRENT_LEDGERS)))

    async def _list(self, near: DLSN | None, ahead: int) -> tuple[Sequence[SegmentMetadata], Mapping[int, Offloaded]]:
        store = self.history.store
        live = (await store.load()).segments if near is None else await store.listed(Focus(near.segment, ahead=ahead))
        numbers = None if near is None else await self._window(live, near, ahead)
        if numbers is not None:
            live = [each for each in live if each.number in numbers]
        elif isinstance(live, Window):
            live = (await store.load()).segments
        copies = {} if self._read_from == "ledger" else await self.history.offloads.load(numbers)
        with suppress(StreamMetadataError):  # being renamed: its segments stay valid until it is gone
            await self.history.check_identity()
        self._is_partial = numbers is not None
        return live, copies

    async def _window(self, live: Sequence[SegmentMetadata], position: DLSN, ahead: int) -> range | None:
        """Return the segment numbers that suffice to plan a read from `position`, or None if all are needed."""
        follows_many = bool(live) and live[0].number > windows.SHORT and self._read_from != "ledger"
        if not (follows_many or isinstance(live, Window)):
            return None
        with suppress(StreamMetadataError):
            found = await self.history.sufficient(live, verifiable(position), ahead)
            if isinstance(found, Window) and (found is live or self._read_from != "ledger"):
                return range(0 if found.at_start else found[0].number, found[-1].last_number + 1)
        return None

    async def _in_ledger(self, segments: Sequence[SegmentMetadata], segment: SegmentMetadata) -> Extent:
        known = self.layout.at(segment.number)
        ledger = None if known is None else known.source
        if not (isinstance(ledger, Snapshot) and ledger.ledger_id == segment.ledger_id and ledger.metadata.closed):
            ledger = await self._measure(segment)
        segment = await self.history.numbered(segments, segment) if ledger.last >= 0 else numbered(segments, segment)
        final = ledger.metadata.closed and (segment.completed or ledger.last >= 0)
        end = known_end(ledger, segment)
        if (frontier := await self.history.cursor(segment).frontier(end)) is not None and frontier.entry < end:
            return Extent(segment, frontier.entry, False, ledger.bytes * frontier.entry // end, 0, ledger)
        return Extent(segment, end, final, ledger.bytes, segment.records, ledger)

    async def locate(self, start: DLSN | SequenceId) -> DLSN:
        """Convert the start that a user requested into a DLSN to checkpoint. If the start no longer exists, report data
        loss and return the first available position. Raises `IncorrectParameterError` for an unwritten sequence id."""
        try:
            if isinstance(start, SequenceId):
                start, _ = await resolve(self.history, start, ScanOptions())
            elif start.tag != legacy_tag(self.layout.position(*start)):
                check_position(await self.history.segments(), start)
        except TruncatedError as error:
            self._on_loss(str(error))
            start = DLSN.parse(error.first_available)
        if self._is_partial and None in (self.layout.at(start.segment - 1), self.layout.at(start.segment)):
            await self.load_near(DLSN(*start))
        return self.layout.position(*start)

    def file_to_search(self, txid: int) -> Offloaded | None:
        """Return the offloaded file that a search for this transaction id would have to open, if any."""
        extent = self.layout.at(find_txid(self.layout.segments, txid).segment)
        source = extent.source if extent is not None and txid > extent.segment.first_txid else None
        return source if isinstance(source, Offloaded) else None

    async def find_txid(self, txid: int) -> DLSN:
        """Return the position of the first record with at least this transaction id, else the end."""
        if (copy := self.file_to_search(txid)) is not None:
            await self.history.check_allowed(copy)
            return await archive.find_txid(self.history.runtime, copy, txid) or copy.segment.end
        return await _at_txid(self.history, self.layout.segments, txid)

    async def find_time(self, ms: int, time_of: TimeOf) -> DLSN | None:
        """Return the position of the first visible record in the loaded segments whose time is at least `ms`."""
        found = await TimeSearch(self.history, ms, time_of).first(self.layout.segments)
        return None if found is None else found.position

    async def resume(self, start: DLSN) -> DLSN:
        """Return where to continue from a checkpointed position, and report any lost records to `on_loss`."""
        if self._is_partial and self.layout.resume(start)[1] is not None:  # where to continue depends on all segments
            await self._load(start, None, 0)
        layout, anchored = self.layout, self.layout.anchored(start)
        position, why = layout.resume(start)
        if position > start and not layout.is_stale(start):
            with suppress(TruncatedError):
                await check_retained(self.history, layout.segments, DLSN(*start))
                why = None
        # The mark does not record the ledger of an untagged segment.
        if not why and await _purged_anchor_tag(self.history, layout.segments, anchored) not in (
            None,
            UNTAGGED,
            start.tag,
        ):
            position, why = layout.earliest, "it was restored or recreated, and then truncated before it was read"
        if why is not None:
            self._on_loss(why)
            await self.load(position)
        return position

    def ranges(self, start: DLSN, end: DLSN) -> list[SegmentRange]:
        """Return the entry ranges in [`start`, `end`), and report any data loss. `start` must come from `resume`."""
        layout = self.layout
        if layout.is_stale(end):  # a replayed batch; the next one continues with the new records
            end, why = layout.resume(end)
            self._on_loss(why or "")
        if (reached := layout.end(start)) < end:
            short = f"it ends at {position_text(DLSN(*reached))}, before {position_text(DLSN(*end))}"
            self._on_loss(layout.resume(reached)[1] or short)
        return layout.between(start, end)
