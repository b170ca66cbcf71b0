"""The records of a stream wherever they are stored: in ledgers, or in the files of offloaded segments.

A segment's ledger is always tried first. If it fails, even halfway through, the offload index is read again and the
read continues in the file. If compaction or merging has replaced the ledger, the read continues in the new one.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import cached_property
from typing import TypeVar

from ...client.reader import LedgerReader
from ...errors import BKError, NoSuchLedgerError, NoSuchLedgerOnMetadataError, StreamStateError
from ...runtime.api import Runtime
from ..archive import find_txid, read_entries
from ..context import NamespaceContext
from ..dlsn import DLSN
from ..errors import lost_segment
from ..formats.segment import SegmentMetadata, Truncation
from ..formats.stored import StoredRecords
from ..names.paths import LogPaths
from ..names.windows import NEWEST, Focus, Window, omits_older
from ..retention.mark import Mark, read_mark
from ..retention.offloaded import Offloaded, OffloadIndex, with_copies
from ..rows.schema import StreamSchema
from ..segments.store import SegmentStore
from ..segments.tags import first_unseen, has_issuer
from .compacted import CompactedSegment, Original, Regrouping, originals
from .search import decode_stored, find_in_ledger
from .segment_list import after, lacks_number, numbered, retained, still_retained, version_of
from .starts import EARLIEST

T = TypeVar("T")

Entries = AsyncGenerator[tuple[int, StoredRecords], None]
Originals = AsyncGenerator[Original, None]

END = DLSN(2**62, 0, 0)
"""Beyond the end of every stream."""

ARCHIVE_SEEK_ENTRIES = 32
"""A search in an offloaded file stops this close to its target, because each probe decodes a row group."""


class StillOpen(Exception):
    """Raised when a non-tailing read reaches the last visible entry of a ledger that is still open."""


class History:
    """Lists a stream's segments and reads their entries, from ledgers or from offloaded files."""

    def __init__(
        self, store: SegmentStore, context: NamespaceContext | None = None, paths: LogPaths | None = None
    ) -> None:
        """Without the namespace and the stream's paths, only the segment list and its ledgers are known: no
        offloaded files, replaced ledgers, truncation mark, codec or schema."""
        self.store = store
        self.is_long = False
        """Whether a window has been used."""
        self._context = context
        self._paths = paths
        self._settings = context.settings(paths.name) if context and paths else None
        self._had_completed = False

    @property
    def runtime(self) -> Runtime:
        assert self._context is not None
        return self._context.runtime

    @cached_property
    def offloads(self) -> OffloadIndex:
        assert self._context is not None
        assert self._paths is not None
        return OffloadIndex(self._context.tree, self._paths)

    async def keyed(self) -> bool:
        return self._settings is not None and await self._settings.keyed()

    async def schema(self) -> StreamSchema | None:
        return None if self._settings is None else await self._settings.schema()

    async def mark(self) -> Mark | None:
        """Return the record of how far the stream is truncated, if it has one."""
        return await read_mark(self._context.tree, self._paths) if self._context and self._paths else None

    async def check_identity(self) -> None:
        """Raise `StreamNotFoundError` unless the name still refers to the stream that was opened, and
        `StreamMetadataError` while that is being renamed."""
        if self._context is not None:
            await self.store.check_identity()

    def is_past(self, time_ms: int) -> bool:
        return self._context is not None and time_ms <= self.runtime.wall_ms()

    async def segments(self) -> Sequence[SegmentMetadata]:
        return await self.with_offloaded((await self.store.load()).segments)

    async def near(self, position: DLSN | None, ahead: int = 0) -> Sequence[SegmentMetadata]:
        """Return the segments that a reader needs to resume at `position`, or all segments if `position` is None."""
        if position is None:
            return await self.segments()
        return await self.sufficient(await self.store.listed(Focus(position.segment, ahead=ahead)), position, ahead)

    async def search(self, is_before: Callable[[SegmentMetadata], bool], ahead: int = 0) -> Sequence[SegmentMetadata]:
        """Search for the first segment for which the predicate `is_before` is false. Return all or part of the segment
        list, including that segment and its predecessor if they exist."""

        def position_in(segments: Sequence[SegmentMetadata]) -> DLSN:
            found = next((segment for segment in segments if not is_before(segment)), None)
            return after(segments) if found is None else DLSN(found.number, 0, 0)

        focus = Focus(is_before=is_before, ahead=ahead)
        return await self._sufficient(await self.store.listed(focus), focus, position_in)

    async def at_sequence_id(self, wanted: int, ahead: int = 0) -> Sequence[SegmentMetadata]:
        """Return all or part of the segment list, including the segment with this sequence id if there is one."""
        ordered = True

        def is_before(segment: SegmentMetadata) -> bool:
            nonlocal ordered
            ordered &= not segment.completed or segment.sequence_id >= 0  # layouts before version 5 have no ids
            return segment.completed and segment.sequence_id + segment.records <= wanted

        found = await self.search(is_before, ahead)
        return found if ordered else await self.segments()

    async def at_txid(self, txid: int) -> Sequence[SegmentMetadata]:
        """Return all or part of the segment list, including the first segment that reaches this transaction id."""
        return await self.search(lambda each: each.completed and max(each.first_txid, each.last_txid) < txid)

    async def sufficient(
        self, live: Sequence[SegmentMetadata], position: DLSN, ahead: int = 0
    ) -> Sequence[SegmentMetadata]:
        """Return the segments needed to read from `position`, including offloaded ones: the caller's list `live` or a
        window if that is enough, otherwise the stream's full list."""
        return await self._sufficient(live, Focus(position.segment, ahead=ahead), lambda _: position)

    async def _sufficient(
        self, live: Sequence[SegmentMetadata], focus: Focus, position_in: Callable[[Sequence[SegmentMetadata]], DLSN]
    ) -> Sequence[SegmentMetadata]:
        found = await self.with_offloaded(live, focus)
        if isinstance(found, Window):
            self.is_long = self._had_completed = True
            return found if _decides(found, position_in(found)) else await self.segments()
        return await self.segments() if isinstance(live, Window) else found

    async def ends(self, newest: Sequence[SegmentMetadata] | None = None) -> Sequence[SegmentMetadata]:
        """Return the segments in order, possibly with one gap between the oldest retained ones and the newest. The gap
        has only retained, completed segments with sequence ids.

        - `newest`: the result of listing the store with the focus `NEWEST`, if the caller has it.
        """
        live = await self.store.listed(NEWEST) if newest is None else newest
        if not omits_older(last := await self.sufficient(live, END)):
            return last
        focus = Focus(0, relist=omits_older(live))  # otherwise the offload index has just been listed
        if omits_older(live):
            live = await self.store.listed(Focus(0, relist=False))
        oldest = await self._sufficient(live, focus, lambda _: EARLIEST)
        first = [each for each in oldest if each.last_number < last[0].number]
        if retained(first) and all(each.sequence_id >= 0 for each in (first[-1], last[0])):
            return [*first, *last]
        return await self.segments()

    async def with_offloaded(
        self, live: Sequence[SegmentMetadata], focus: Focus | None = None
    ) -> Sequence[SegmentMetadata]:
        if self._context is None:
            return live
        if any(segment.completed for segment in live):
            self._had_completed = True
        elif self._had_completed:
            await self.store.check_not_emptied()
        if live and not omits_older(live) and (live[0].number > 1 or live[0].truncation is not Truncation.ACTIVE):
            offloads = self.offloads
            live = with_copies(live, await offloads.load()) if focus is None else await offloads._around(live, focus)
        await self.check_identity()  # last, so that it covers everything read before
        return live

    async def numbered(self, segments: Sequence[SegmentMetadata], segment: SegmentMetadata) -> SegmentMetadata:
        """Return the metadata, with the first sequence id, of a segment that the caller has found records in.

        Its writer has thus completed the previous segment. `segments` may be older than that, and so may a restored
        store. Then the previous segment's records are counted in its ledger, where all of them are visible.
        Raises `LostSegmentError` if that ledger is empty or missing.
        """
        if not lacks_number(segment) or not lacks_number(segment := numbered(segments, segment)):
            return segment
        start = DLSN(segment.number, 0, 0)
        current = await self.near(start)
        if (own := version_of(current, segment) or segment).completed:
            return replace(segment, start_sequence_id=own.member(segment.number).sequence_id)
        before = next(version_of(current, each) or each for each in segments if each.last_number == segment.number - 1)
        if (first := (await self.numbered(segments, before)).sequence_id) < 0:  # an old format, without sequence ids
            return replace(segment, start_sequence_id=0)
        try:
            records = await self.records_before(before, start)
        except NoSuchLedgerError:
            await self._check_finished(before)
            raise
        if not records and not before.completed:
            await self._check_finished(before)
        return replace(segment, start_sequence_id=first + records)

    async def _check_finished(self, segment: SegmentMetadata) -> None:
        """Raise `LostSegmentError` if a rolled segment without records is still open, so retention is not the cause."""
        if any(each.ledger_id == segment.ledger_id and not each.completed for each in await self.segments()):
            raise lost_segment(segment.number, segment.ledger_id)

    async def with_sequence_ids(self, segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        """Return the segments whose first sequence id is known. That omits the segments of old Java writers, and the
        empty one that a roll has just started."""
        found = []
        for listed in segments:
            if lacks_number(segment := numbered(segments, listed)):
                with suppress(NoSuchLedgerOnMetadataError):  # removed as empty, or deleted by retention
                    if await self.records_before(segment, segment.following):
                        segment = await self.numbered(segments, segment)
            if segment.sequence_id >= 0:
                found.append(segment)
        return found

    async def is_listed(self, segment: SegmentMetadata) -> bool:
        """Return whether a segment is still part of the stream: neither truncated nor removed as empty."""
        return still_retained(await self.segments(), segment) is not None

    async def replacement(self, segment: SegmentMetadata) -> SegmentMetadata | None:
        """Return a segment's current metadata if compaction has replaced its ledger since, or the segment into which it
        was merged, else None."""
        if self._context is None or not await self.store.was_compacted():
            return None
        for each in await self.store.listed(Focus(segment.number)):
            if each.holds(segment) and each.survivors not in (None, segment.survivors):
                return each
        return None

    async def _compacted(
        self,
        segment: SegmentMetadata,
        query: Callable[[CompactedSegment], Awaitable[T]],
        stored: SegmentMetadata | None = None,
    ) -> T:
        """Return the result of `query` on a rewritten segment, or on its replacement `stored`. Retries if that ledger
        was replaced too."""
        while True:
            try:
                return await query(CompactedSegment(self.store, stored or segment, segment))
            except BKError:
                if (stored := await self.replacement(stored or segment)) is None:
                    raise

    async def _continuation(self, segment: SegmentMetadata, start: DLSN) -> SegmentMetadata | None:
        """Return a segment's new metadata after compaction replaced its ledger, so that a read can continue at `start`.
        Return None if the ledger was not replaced, or if the records at `start` have been truncated."""
        newer = await self.replacement(segment)
        if newer is None or newer.truncation is Truncation.TRUNCATED or newer.first > max(start, segment.first):
            return None
        return newer

    async def _survivors(self, segment: SegmentMetadata, start: DLSN, last: int) -> Originals:
        """Yield a rewritten segment's entries from `start` to the end of the segment number `last`."""
        regrouping = Regrouping()
        while start.segment <= last:
            try:
                async with aclosing(CompactedSegment(self.store, segment).blocks(start)) as blocks:
                    async for block in blocks:
                        start = segment.position(block.entries[-1], block.records.slots[-1] + 1)
                        for each in regrouping.add(originals(segment, block), block.continued):
                            if each[0].number > last:
                                return
                            yield each
                break
            except BKError:
                if (newer := await self._continuation(segment, start)) is None:
                    raise
                segment = newer
        for each in regrouping.unfinished:
            if each[0].number <= last:
                yield each

    async def _copy(self, segment: SegmentMetadata, error: BKError) -> tuple[Runtime, Offloaded]:
        """Return the offloaded copy of a segment whose ledger failed with `error`. Without one, raise that error."""
        if self._context is not None:
            copy = await self.offloads.get(segment.number)
            if copy is not None and copy.segment.ledger_id == segment.ledger_id:
                return self.runtime, copy
        raise error

    async def archived(self, segment: SegmentMetadata, start: DLSN, error: BKError) -> Entries:
        """Yield entries from the offloaded file of a segment whose ledger failed with `error`."""
        runtime, copy = await self._copy(segment, error)
        if start < copy.segment.first:
            raise error
        async with aclosing(read_entries(runtime, copy, start, keyed=await self.keyed())) as entries:
            async for entry in entries:
                yield entry

    async def seek_archived(self, segment: SegmentMetadata, number: int, error: BKError) -> Entries:
        """Return an iterator over an offloaded segment's entries, from at or shortly before its `number`-th record."""
        low, high = segment.first.entry, segment.last_entry + 1
        while high - low > ARCHIVE_SEEK_ENTRIES and number > 1:
            middle = (low + high) // 2
            async with aclosing(self.archived(segment, DLSN(segment.number, middle, 0), error)) as probe:
                found = await anext(probe, None)
            low, high = (middle, high) if found is not None and found[1].positions[0] <= number else (low, middle)
        return self.archived(segment, max(DLSN(segment.number, low, 0), segment.first), error)

    def entries(
        self, segment: SegmentMetadata, start: DLSN, *, tail: bool, on_wait: Callable[[], None] = lambda: None
    ) -> Originals:
        """Yield a segment's entries as they were written, starting with the one that holds `start`. After the last
        visible entry of an open segment, call `on_wait` and wait for more if `tail` is set; otherwise raise
        `StillOpen`."""
        if segment.survivors is not None:
            return self._survivors(segment, start, segment.last_number)
        return self._original(segment, start, tail, on_wait)

    async def _original(
        self, segment: SegmentMetadata, start: DLSN, tail: bool, on_wait: Callable[[], None]
    ) -> Originals:
        last = -1
        try:
            async with await self.store.open(segment) as ledger:
                closed = ledger.closed
                if segment.completed and not closed:
                    raise StreamStateError(
                        f"segment {segment.number} is completed, but its ledger is open; recover ledger {ledger.id}"
                    )
                if not closed and start.entry > ledger.last_add_confirmed:
                    on_wait()
                if tail or start.entry <= ledger.last_add_confirmed:
                    async with aclosing((ledger.tail if tail else ledger.entries)(start.entry)) as entries:
                        async for entry in entries:
                            last = entry.entry_id
                            yield segment, last, decode_stored(segment, entry)
                            if not closed and last >= ledger.last_add_confirmed:
                                on_wait()
            if not (closed or tail):
                raise StillOpen
        except BKError as error:
            newer = await self._continuation(segment, start := max(start, DLSN(segment.number, last + 1, 0)))
            if newer is None:
                async with aclosing(self.archived(segment, start, error)) as archived:
                    async for last, stored in archived:
                        yield segment, last, stored
            else:
                async with aclosing(self._survivors(newer, start, segment.number)) as rest:
                    async for each in rest:
                        yield each

    async def records_before(self, segment: SegmentMetadata, position: DLSN) -> int:
        """Count a segment's visible user records before a position, including those that compaction has removed."""
        if position <= DLSN(segment.number, 0, 0):
            return 0
        if segment.completed and position.segment > segment.last_number:
            return segment.records
        if segment.survivors is not None:
            return await self._compacted(segment, lambda each: each.records_before(position))
        try:
            async with await self.store.open(segment) as ledger:
                end = await visible_end(ledger, segment)
                if not end:
                    return 0
                beyond = position.segment > segment.number or position.entry >= end
                stored = decode_stored(segment, await ledger.read_entry(end - 1 if beyond else position.entry))
        except BKError as error:
            if newer := await self.replacement(segment):
                return await self._compacted(segment, lambda each: each.records_before(position), newer)
            async with aclosing(self.archived(segment, position, error)) as entries:
                found = await anext(entries, None)
            return segment.records if found is None else found[1].positions[0] - 1
        later = None if beyond else stored.users(position.slot)
        return later.positions[0] - 1 if later else stored.positions[-1]

    async def stored_before(self, segment: SegmentMetadata, position: DLSN) -> int:
        """Count a segment's visible user records before a position, excluding those that compaction has removed."""
        if segment.survivors is None:
            return await self.records_before(segment, position)
        return await self._compacted(segment, lambda each: each.stored_before(position))

    async def find_stored(self, segment: SegmentMetadata, before: int) -> DLSN:
        """Return the position of a segment's record at index `before`, not counting records that compaction removed.
        Return the segment's end if there are too few records."""
        if segment.survivors is None:
            return await self.find_record(segment, before + 1)
        return await self._compacted(segment, lambda each: each.find_stored(before))

    async def find_block(self, segment: SegmentMetadata, number: int) -> int:
        """Return the id of the entry of a compacted ledger that holds record `number`, or the next record kept."""
        return await CompactedSegment(self.store, segment).find_block(number)

    async def find_txid(self, segment: SegmentMetadata, txid: int) -> DLSN:
        """Return the position of a segment's first record with transaction id >= `txid`, or else the segment's end."""
        if segment.survivors is not None:
            return await self._compacted(segment, lambda each: each.find_txid(txid))
        try:
            return await self._search(segment, lambda stored: stored.txids, txid)
        except BKError as error:
            if newer := await self.replacement(segment):
                return await self._compacted(segment, lambda each: each.find_txid(txid), newer)
            return await find_txid(*await self._copy(segment, error), txid) or segment.end

    async def find_record(self, segment: SegmentMetadata, number: int) -> DLSN:
        """Return the position of a segment's `number`-th record (from 1), or the segment's end if it has fewer."""
        if segment.survivors is not None:
            return await self._compacted(segment, lambda each: each.find_record(number))
        try:
            return await self._search(segment, lambda stored: stored.positions, number)
        except BKError as error:
            if newer := await self.replacement(segment):
                return await self._compacted(segment, lambda each: each.find_record(number), newer)
            async with aclosing(await self.seek_archived(segment, number, error)) as entries:
                async for entry, stored in entries:
                    if stored.positions[-1] >= number:
                        return DLSN(segment.number, entry, stored.slots[max(number - stored.positions[0], 0)])
            return segment.end

    async def _search(
        self, segment: SegmentMetadata, column: Callable[[StoredRecords], Sequence[int]], least: int
    ) -> DLSN:
        async with await self.store.open(segment) as ledger:
            await visible_end(ledger, segment)
            return await find_in_ledger(ledger, segment, column, least)


def _decides(window: Window[SegmentMetadata], position: DLSN) -> bool:
    """Return whether part of a segment list is enough to resume reading at a position, without loading the rest.

    It must include the position's segment and its predecessor, and show the position to be valid and not truncated.
    """
    newest = window[-1:] if window.at_start else window
    return (
        (window.at_start or window[0].number < position.segment)
        and (window.at_end or position.segment <= window[-1].last_number)
        and all(segment.truncation is Truncation.ACTIVE for segment in newest)
        and first_unseen(window, position) is None
        and (position.tag is None or window.at_start or has_issuer(window, position))
    )


async def visible_end(ledger: LedgerReader, segment: SegmentMetadata) -> int:
    """Return the exclusive end of a segment's readable entries: its ledger's last add confirmed plus one."""
    return (ledger.last_add_confirmed if segment.completed else await ledger.read_last_add_confirmed()) + 1
