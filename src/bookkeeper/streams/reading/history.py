"""Lists the segments of a stream, including offloaded ones, and gives out the cursors that read them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

from ...errors import BKError, NoSuchLedgerError, NoSuchLedgerOnMetadataError
from ...runtime.api import Runtime
from ..catalog.offloads import Offloaded
from ..catalog.paths import LogPaths
from ..catalog.truncation_mark import Mark, read_mark
from ..context import NamespaceContext
from ..dlsn import DLSN
from ..errors import lost_segment
from ..formats.segment import SegmentMetadata, Truncation
from ..retention.offloaded import OffloadIndex, with_copies
from ..rows.schema import StreamSchema
from ..segments.store import SegmentStore
from ..segments.tags import first_unseen, has_issuer
from ..segments.windows import NEWEST, Focus, Window, omits_newer, omits_older
from ..transactions.index import AbortedIndex
from ..transactions.notices import Outcomes
from .archived import ArchivedSegment
from .cursor import SegmentCursor
from .decisions import Decisions, Undecided
from .segment_list import after, lacks_number, missing_ids, numbered, retained, still_retained, version_of
from .starts import EARLIEST

END = DLSN(2**62, 0, 0)
"""Beyond the end of every stream."""


class History:
    """The metadata of one stream, as its readers need it."""

    def __init__(
        self, store: SegmentStore, context: NamespaceContext | None = None, paths: LogPaths | None = None
    ) -> None:
        """Without the namespace and the stream's paths, only the segment list and its ledgers are known: no
        offloaded files, replaced ledgers, truncation mark, codec or schema."""
        self.store = store
        self.is_long = False
        """Whether a window has been used."""
        self.name = paths.name if paths else ""
        self.time_bounds: dict[tuple[int, int], tuple[DLSN, int]] = {}
        """What searches by time have learned, by a segment's last number and ledger: see `TimeSearch._bound`."""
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

    def cursor(self, segment: SegmentMetadata) -> SegmentCursor:
        return SegmentCursor(self, segment)

    @cached_property
    def decisions(self) -> Decisions:
        assert self._context is not None
        assert self._paths is not None
        index = AbortedIndex(self._context.tree, self._paths, self._context.notices, self.store.check_identity)
        outcomes = Outcomes(self._context.notices, self._paths.name, index.invalidate)
        return Decisions(self.store, index, outcomes, self.first_sequence_id)

    async def first_undecided(self, newest: Sequence[SegmentMetadata]) -> Undecided | None:
        """Return the record at which readers wait for a transaction, given the end of the segment list."""
        return await self.decisions.first_undecided() if newest and newest[-1].transactional else None

    async def decided(self, segments: Sequence[SegmentMetadata]) -> Sequence[SegmentMetadata]:
        """Return the oldest segments up to any that a transaction keeps from being rewritten or deleted."""
        return await self.decisions.decided(segments) if segments and segments[-1].transactional else segments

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

    def wall_ms(self) -> int:
        return self.runtime.wall_ms()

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
            while omits_newer(live) and not retained(live[:-1]):  # truncated, but not deleted yet
                live = await self.store.listed(Focus(0, ahead=2 * len(live), relist=False))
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
            records = await self.cursor(before).records_before(start)
        except NoSuchLedgerError:
            await self._check_finished(before)
            raise
        if not records and not before.completed:
            await self._check_finished(before)
        return replace(segment, start_sequence_id=first + records)

    async def first_sequence_id(self, segment: SegmentMetadata) -> int:
        """Like `numbered`, for a caller without a list of segments."""
        return (await self.numbered(await self.near(segment.first), segment)).sequence_id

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
                    if await self.cursor(segment).records_before(segment.following):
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

    async def archived(self, segment: SegmentMetadata, error: BKError) -> ArchivedSegment | None:
        """Return the offloaded file of a segment whose ledger failed with `error`, if it has one by now."""
        if self._context is None:
            return None
        copy = await self.offloads.get(segment.number)
        if copy is None or copy.segment.ledger_id != segment.ledger_id:
            return None
        await self.check_allowed(copy)

        async def is_retained() -> bool:
            return await self.offloads.get(segment.number) is not None

        return ArchivedSegment(self.runtime, segment, copy, await self.keyed(), error, is_retained)

    async def check_allowed(self, copy: Offloaded) -> None:
        """Raise `ArchiveError` unless a copy's file lies in an archive that an administrator has allowed."""
        assert self._context is not None
        await self._context.archives.check(copy.uri)

    async def gaps(self) -> list[range]:
        """Return the sequence ids that are missing after offloaded records. Up to release 0.7.0, retention deleted
        segments that had no file yet."""
        if not await self.offloads.may_have_gaps():
            return []
        return missing_ids(await self.segments())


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
