"""A partition's log as its leader sees it: its segments, and its range of offsets (spec broker §3).

The end of the log comes from the completed segments, from the acknowledgements of this broker's writer, or from tailing
the open segment of a native (non-Kafka) writer. The open segment of another broker is not tailed: it may hold
acknowledged records that are not visible, so the end is unknown until that segment is completed or recovered.

A long segment list is loaded only at both ends, so that a takeover does not cost more for an old partition. A request
for an offset in the omitted middle loads more. While the list only grows, its start is not loaded again.

Offsets that are missing after offloaded records are *lost*. A read passes them, like those that compaction has removed.
Records are *dropped* if the stream no longer has them at its end, although they were below the high watermark. Their
offsets are then used again.

A segment's `sequence_id` is the Kafka offset of its first record. The flag `PRODUCER_STATE` in its `status` shows that
a broker wrote it. A merged segment stands for the original segments from its `number` to its `last_number`. The *leader
epoch* of a segment's records is in the high bits of its ledger id, which grow after a restore of the metadata.
A writer *rolls* when it completes its segment and starts the next one.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple, Protocol

from ..client.entry import LedgerEntry
from ..client.reader import LedgerReader
from ..errors import (
    BKError,
    BookKeeperError,
    MetadataUnavailableError,
    NoSuchEntryError,
    NoSuchLedgerError,
    StreamNotFoundError,
    StreamStateError,
)
from ..runtime import TaskScope
from ..runtime.concurrency import gather_bounded
from ..streams.context import NamespaceContext
from ..streams.dlsn import DLSN
from ..streams.errors import CorruptEntryError
from ..streams.formats.decoding import decode_stored
from ..streams.formats.segment import PRODUCER_STATE, SegmentMetadata, Truncation
from ..streams.formats.transactions import stamp
from ..streams.reading.seek import position_of
from ..streams.reading.segment_list import has_gap, with_offsets
from ..streams.reading.times import find_offset_at_latest_time, find_offset_at_time
from ..streams.segments.windows import NEWEST, is_same_list, omits_older, only_appended
from ..streams.stream import Stream
from .offsets import end_of_epoch, epoch_of, start_offset

log = logging.getLogger(__name__)

MAX_UNCONFIRMED_RECORDS = 1_000_000
"""Bounds the search for the end of a segment that keeps growing."""

MAX_READ_ENTRIES = 4096
CONCURRENT_SIZES = 16
MAX_OFFSET = 1 << 63

_NEVER_READ = -1
"""In place of a ledger id: whether the stream's records have keys has not been read yet."""

Repeat = Callable[[str, Callable[[], Awaitable[object]], float], Coroutine[None, None, None]]
"""Runs a named step until it is cancelled, so many seconds apart, and retries it after errors."""


class Epoch(Protocol):
    """The leader epoch of the broker that reads."""

    @property
    def value(self) -> int: ...

    async def synchronise(self) -> object:
        """Catch up with a later epoch that a segment has revealed."""


class CompletedSize(NamedTuple):
    """The total size of a log's completed segments."""

    size: int
    newest_segment: int
    """The highest number among those segments, or -1 if there are none."""


class _Tailing(NamedTuple):
    """The tasks that follow a native writer's open segment."""

    ledger_id: int
    tasks: TaskScope


class _OpenLedger(NamedTuple):
    segment: SegmentMetadata
    reader: LedgerReader


class _Lists(NamedTuple):
    """The segment lists of one update, which the log takes over together if that succeeds."""

    segments: list[SegmentMetadata]
    """The next value of `PartitionLog.segments`."""
    ledger_segments: Sequence[SegmentMetadata]
    """The next value of `PartitionLog.ledger_segments`."""
    ends: Sequence[SegmentMetadata]
    """The next value of `PartitionLog._ends`."""


class PartitionLog:
    """Follows a partition's stream. Calls `on_change` when its offset range or its segments change."""

    def __init__(
        self, context: NamespaceContext, name: str, epoch: Epoch, repeat: Repeat, on_change: Callable[[], None]
    ) -> None:
        self.name = name
        self.loaded = False
        """Whether the segment list has been loaded at least once."""
        self.start = 0
        """The log start offset."""
        self.end = 0
        """The high watermark. It never falls."""
        self.last_entry = DLSN(0, -1, 0)
        """A position in the open segment's entry with the newest record below `end`."""
        self.keyed = False
        """Whether the stream's records have keys. Valid after `segment_with`."""
        self.lost_records = False
        """Whether records below `end` were dropped. Their offsets are used again, so a new log must take over.

        Despite its name, this flag is unrelated to lost offsets."""
        self.segments: list[SegmentMetadata] = []
        """The segments with known offsets, including offloaded ones. Of a long list, its ends and what reads need."""
        self.ledger_segments: Sequence[SegmentMetadata] = ()
        """The stream's own list of segments, whose ledgers normally exist. Of a long list, only the newest."""

        self._context = context
        self._epoch = epoch
        self._repeat = repeat
        self._on_change = on_change
        self._closed = False
        self._stream: Stream | None = None
        self._loading = asyncio.Lock()
        """Held while `_stream` is loaded."""

        # Following the segment list.
        self._refreshing = asyncio.Lock()
        """Held while `segments` is updated."""
        self._refreshed: Sequence[SegmentMetadata] | None = None
        """What `refresh` has listed since the watch's last result: empty if it failed, None if it has not run."""
        self._ends: Sequence[SegmentMetadata] = ()
        """The oldest and newest segments, as last loaded from the store. Empty if they may be out of date."""
        self._watching_truncation: TaskScope | None = None

        # What reads need to know of the segments.
        self._first: SegmentMetadata | None = None
        """The segment that `start` was computed from."""
        self._start_is_exact = True
        """False if `_first` is partly truncated and could not be read. `start` may then be too low."""
        self._compacted_end = 0
        """Compaction may have removed records below this offset."""
        self._keyed_read_at = _NEVER_READ
        """The newest segment's ledger id when `keyed` was last read."""
        self._lost: list[range] = []
        """The lost offsets that reads have found."""

        # Reading ledgers.
        self._ledger: _OpenLedger | None = None
        """The reader that `open_ledger` has returned last."""
        self._tailing: _Tailing | None = None

        # The cache of `completed_size`.
        self._list_version = 0
        """Rises whenever the segment list may have changed."""
        self._sized_version = -1
        """The `_list_version` for which `_completed_size` is valid. At first it matches none."""
        self._completed_size = CompletedSize(size=0, newest_segment=-1)
        self._ledger_sizes: dict[int, int] = {}
        """The lengths in bytes that were read from the metadata of ledgers, by ledger id."""

    @property
    def stream(self) -> Stream:
        assert self._stream is not None
        return self._stream

    @property
    def has_open_broker_segment(self) -> bool:
        """Whether any broker, including this one, has a segment open. Only the last two segments can be open."""
        return any(not each.completed and each.status & PRODUCER_STATE for each in self.ledger_segments[-2:])

    @property
    def transactional(self) -> bool:
        return bool(self.ledger_segments) and self.ledger_segments[-1].transactional

    @property
    def native_from(self) -> int:
        """The first offset of the newest segment, if that is a native writer's and is being tailed, else `MAX_OFFSET`.

        A native writer has no Kafka transactions, so the records from this offset on need not be searched for any.
        """
        if self._tailing is None or not self.segments:
            return MAX_OFFSET
        newest = self.segments[-1]
        # During an update, `_tailing` can still name the previous segment.
        return newest.sequence_id if newest.ledger_id == self._tailing.ledger_id else MAX_OFFSET

    async def load_stream(self) -> Stream:
        """Return the stream, loading it on the first call. The partition's reads and writers share this handle."""
        async with self._loading:
            if self._stream is None:
                self._stream = await Stream.load(self._context, self.name)
        return self._stream

    async def close(self) -> None:
        self._closed = True
        if self._watching_truncation is not None:
            await self._watching_truncation.close()
        await self._stop_tailing()
        await self._replace_ledger(None)

    # --- following the segment list ---

    async def follow(self) -> None:
        """Reload the segment list now and on every change. Raises `StreamNotFoundError` once the stream is deleted."""
        stream = await self.load_stream()
        async with aclosing(stream.segments.watch(NEWEST)) as changes:
            async for watched in changes:
                async with self._refreshing:
                    await self._apply_watched(watched)

    async def _apply_watched(self, watched: Sequence[SegmentMetadata]) -> None:
        """Update the log after the watch has delivered a segment list, without going back to an older list.

        That could happen if `refresh` has read a list since the watch's previous one. The two lists then decide:

        - The watch's list continues the other: it is applied.
        - They are the same: `refresh` has applied it already.
        - Otherwise either may be the newer one, so the store is asked.
        """
        self._list_version += 1
        refreshed = self._refreshed
        if refreshed is None or only_appended(refreshed, watched):
            await self._update(watched)
        elif not watched:
            await self._update()  # an empty list must not count as the same, because a failed `refresh` leaves one too
        elif not is_same_list(watched, refreshed):
            await self._update()
        self._refreshed = None

    async def refresh(self, recovered: Sequence[SegmentMetadata] = ()) -> None:
        """Reload the partition's segment list and offset range, including a non-Kafka writer's open segment.

        A writer that has just opened the stream can pass the segments that it found as `recovered`. If they continue
        the known list, that saves listing the store. The empty default never counts as continuing it.

        The resulting list is left in `_refreshed`, so that `_apply_watched` does not replace it with an older one.
        """
        async with self._refreshing:
            self._refreshed = ()  # stays empty if the update fails, which makes `_apply_watched` ask the store
            if only_appended(self.ledger_segments, recovered):
                await self._update(recovered)
            else:
                await self._update()
            self._refreshed = self.ledger_segments

    async def _update(self, given: Sequence[SegmentMetadata] | None = None) -> None:
        """Update the segments and the offset range from the `given` list, or from the store if there is none.

        Sets `lost_records` if records below the high watermark were dropped. The caller holds `_refreshing`.
        """
        stream = await self.load_stream()
        was_loaded = self.loaded
        old_start = self.start
        old_end = self.end
        old_newest = self.segments[-2:]  # a roll changes two segments

        listed = await stream.history.store.listed(NEWEST) if given is None else given
        # The oldest segments need no reload if the list has only grown. Without a `given` list, reload everything.
        may_reuse_oldest = given is not None and only_appended(self.ledger_segments, listed)
        lists = await self._with_oldest_segments(listed, may_reuse_oldest)

        # Before declaring records dropped, rule out that the list is incomplete or out of date.
        omits_middle = has_gap(lists.segments)
        if omits_middle and _lacks_records(lists.segments, self.segments, old_end):
            # A segment that seems to be dropped may only have moved into the omitted middle.
            whole_list = await stream.history.segments()
            lists = lists._replace(segments=with_offsets(whole_list))
        if not self.lost_records and _lacks_records(lists.segments, self.segments, old_end):
            if given is not None:  # that list may be older than the last append, so start again from the store
                await self._update()
                return
            self.lost_records = True
            self._on_change()

        await self._prepare_for(lists.segments)
        await self._switch_to(lists)
        has_changed = self.start != old_start or lists.segments[-2:] != old_newest
        if has_changed or not was_loaded:
            self._on_change()

    async def _prepare_for(self, segments: Sequence[SegmentMetadata]) -> None:
        """Load what reads of a new segment list need: the leader epoch, the log start offset and `keyed`."""
        await self._catch_up_with_epoch(segments)
        await self._update_start(segments)
        # `keyed` is otherwise loaded by the next read. If the log is in use, load it now, so that consumers continue
        # if the metadata store fails later.
        has_native_writer = _open_native_segment(segments) is not None
        has_loaded_keyed = self._keyed_read_at != _NEVER_READ
        if has_native_writer or has_loaded_keyed:
            await self._load_codec(segments)

    async def _switch_to(self, lists: _Lists) -> None:
        """Make these the log's segment lists, and start or stop the background tasks as they require."""
        self._set_segments(lists.segments, lists.ledger_segments)
        self._ends = lists.ends
        if self.loaded and self.transactional:
            # `_set_segments` may have advanced `end` past records of an open transaction. `_on_change` makes the
            # partition track its last stable offset, which hides them from consumers of committed records. So call it
            # before the next await, during which a fetch could run.
            self._on_change()
        self._watch_truncation()
        await self._tail(_open_native_segment(lists.segments))
        self.loaded = True

    async def _with_oldest_segments(self, listed: Sequence[SegmentMetadata], may_reuse_oldest: bool) -> _Lists:
        """Complete a listing, which has only the newest segments of a long stream, with the oldest ones.

        The oldest decide the log's start. They are loaded from the store, unless `may_reuse_oldest` is set and the
        cached `_ends` is recent enough.

        The result has the completed list without the segments whose first offset is unknown (`with_offsets`), the
        unchanged listing, and the list to cache for the next update.
        """
        cached_ends = self._ends
        self._ends = ()  # if this update fails, the next one must not reuse a list that may be out of date
        if may_reuse_oldest:
            joined = _continued(cached_ends, listed)  # empty if the cache is empty or too old
            if joined:
                # The cache stays as it was loaded, because `_continued` judges its age by the segments started since.
                return _Lists(with_offsets(joined), listed, ends=cached_ends)
        loaded_ends = await self.stream.history.ends(listed)
        return _Lists(with_offsets(loaded_ends), listed, ends=loaded_ends)

    async def _catch_up_with_epoch(self, segments: Sequence[SegmentMetadata]) -> None:
        """Reload the broker's leader epoch if a new segment was written in a later one.

        `self.epoch_of` caps the epoch of served records at the broker's own. So without the reload, that segment's
        records would be served with the broker's outdated epoch.
        """
        newest_is_unchanged = self.loaded and segments[-1:] == self.segments[-1:]
        if newest_is_unchanged:
            return
        has_later_epoch = any(epoch_of(segment.ledger_id) > self._epoch.value for segment in segments[-2:])
        if has_later_epoch:
            await self._epoch.synchronise()

    def _set_segments(self, segments: list[SegmentMetadata], listed: Sequence[SegmentMetadata]) -> None:
        """Store new values of `segments` and of `ledger_segments` (`listed`), and the offsets that follow from them."""
        newest_have_changed = listed != self.ledger_segments
        oldest_has_changed = segments[:1] != self.segments[:1]  # `listed` omits the start of a long list
        if newest_have_changed or oldest_has_changed:
            self._list_version += 1  # invalidates the cached size
        self.segments = segments
        self.ledger_segments = listed
        self._compacted_end = _compacted_end(segments)
        if segments:
            self.end = max(self.end, end_offset(segments[-1]))

    async def _load_codec(self, segments: Sequence[SegmentMetadata]) -> None:
        """Update `keyed` from the stream's settings, unless that was done since the newest of these segments began.

        The setting is the stream's *codec*. Once per segment is enough, because a change applies only to new segments.
        """
        if segments and segments[-1].ledger_id != self._keyed_read_at:
            keyed = await self.stream.history.keyed()
            # Raises if the stream was renamed or deleted. Its settings went with it, so `keyed` could be wrong.
            await self.stream.segments.check_identity()
            self.keyed = keyed
            self._keyed_read_at = segments[-1].ledger_id

    # --- the start of the log ---

    async def _update_start(self, segments: Sequence[SegmentMetadata]) -> None:
        """Advance the log start offset if the oldest retained segment has changed.

        In a partly truncated segment, finding that offset can take a read of its ledger. If that fails, the segment's
        first offset is used until `correct_start` succeeds, so that the other segments stay readable.
        """
        retained = (each for each in segments if each.truncation is not Truncation.TRUNCATED)
        first = next(retained, None)  # None if there are no records left; the log then starts at its end
        if first is not None and first == self._first:
            return
        try:
            start = await start_offset(self.stream.history, segments)
            self._start_is_exact = True
        except (BKError, CorruptEntryError) as error:
            if first is None or isinstance(error, MetadataUnavailableError):
                raise  # the cause is not an unreadable segment
            text = "%s: its oldest segment %d is unreadable, but the others work: %s"
            log.warning(text, self.name, first.number, error)
            start = first.sequence_id
            self._start_is_exact = False
        self.start = max(self.start, start)
        self._first = first

    async def correct_start(self, segment: SegmentMetadata) -> None:
        """Before a read of a partly truncated segment, compute the log start offset again if it may be too low.

        It may be if `_update_start` could not read that segment. Raises if the segment is still unreadable.
        """
        if not self._start_is_exact and segment.truncation is Truncation.PARTLY:
            start = await start_offset(self.stream.history, [segment])
            self.start = max(self.start, start)
            if segment == self._first:  # another version of the segment's metadata may be truncated at another offset
                self._start_is_exact = True

    def is_as_written(self, offset: int) -> bool:
        """Return whether all records from an offset on are certain to be still in the log, as they were written.

        Only then may a fetch be served from the broker's cache of written batches. Two things can have removed such
        records: compaction, and a truncation whose extent is not known yet. The offset must not be below `start`.
        """
        if offset < self._compacted_end:
            return False
        if self._start_is_exact or self._first is None:
            return True
        return offset >= end_offset(self._first)  # an unknown part of the oldest segment is truncated

    def _watch_truncation(self) -> None:
        """Start watching the stream's truncation point if the partition is offloaded, unless that runs already.

        The expiry of offloaded files moves that point but not the segment list, so `follow` does not notice it.
        """
        if self._closed or self._watching_truncation is not None:
            return
        has_offloaded_files = self.stream.offloads.was_listed  # as of the last listing of the stream's offloaded files
        if not has_offloaded_files:
            return
        self._watching_truncation = TaskScope(self._context.runtime, f"truncation of {self.name}")
        # `_repeat` restarts the watch after an error, with a pause of at least a second.
        watching = self._repeat(f"watching {self.name}", self._refresh_on_truncation, 1.0)
        self._watching_truncation.spawn(watching, name="watch")

    async def _refresh_on_truncation(self) -> None:
        """Reload the log now and whenever the stream's truncation point changes. Runs until it is cancelled."""
        path = self.stream.paths.truncation(self.stream.records.incarnation)
        async with aclosing(self._context.tree.watch(path)) as changes:
            async for _ in changes:
                with suppress(StreamNotFoundError):  # `follow` reports it
                    await self.refresh()

    # --- the end of the log ---

    def advance(self, end: int, last: DLSN) -> None:
        """Advance the high watermark to `end`. `last` is a position in the entry with the newest record."""
        if end > self.end:
            self.end = end
            self.last_entry = last
            self._on_change()

    async def _tail(self, segment: SegmentMetadata | None) -> None:
        """Make the high watermark follow a native writer's open segment. With None, stop following."""
        if segment is None:
            await self._stop_tailing()
            return
        follows_another_segment = self._tailing is not None and self._tailing.ledger_id != segment.ledger_id
        if follows_another_segment:
            await self._stop_tailing()
        if self._tailing is None and not self._closed:
            tasks = TaskScope(self._context.runtime, f"tail of {self.name}")
            self._tailing = _Tailing(segment.ledger_id, tasks)
            tasks.spawn(self._repeat(f"tailing {self.name}", partial(self._poll, segment), 1.0), name="poll")
            # If the writer dies, this task recovers the segment, which makes its last records visible.
            tasks.spawn(self.stream.abandoned().follow(), name="abandoned")

        # Read the current end now, so that the caller sees it without waiting for `_poll`.
        with suppress(NoSuchEntryError, NoSuchLedgerError):  # the ledger may still be empty
            ledger = await self.open_ledger(segment)
            self._advance_to_entry(segment, await ledger.read_last_entry())

    async def _poll(self, segment: SegmentMetadata) -> None:
        """Advance the high watermark as the entries of an open segment are confirmed. Runs until it is cancelled."""
        async with await self.stream.segments.open(segment) as ledger:
            entries = ledger.tail(max(ledger.last_add_confirmed, 0))  # that is -1 while no entry is confirmed
            async with aclosing(entries):
                async for entry in entries:
                    if entry.entry_id == ledger.last_add_confirmed:  # only the newest entry decides the end
                        self._advance_to_entry(segment, entry)
        # The ledger is closed. Do not return, or `_repeat` would start again. `_tail` cancels this task once the
        # segment list shows the segment as completed.
        await asyncio.Event().wait()

    def _advance_to_entry(self, segment: SegmentMetadata, entry: LedgerEntry) -> None:
        self.advance(_offset_after(segment, entry), DLSN(segment.number, entry.entry_id, 0))

    async def _stop_tailing(self) -> None:
        tailing = self._tailing
        self._tailing = None
        if tailing is not None:
            await tailing.tasks.close()

    async def is_beyond_unconfirmed_records(self, offset: int) -> bool:
        """Return whether an offset is past the log's end, even counting records beyond the last add confirmed.

        Another leader may have served such records, so a consumer can validly ask for the offsets after them.
        """
        await self.refresh()
        if offset <= self.end:
            return False
        if not self.segments or self.segments[-1].completed:
            return True
        open_segment = self.segments[-1]
        if await self._has_records_after(open_segment):
            return False  # recovery will give those records their offsets, which may include `offset`
        return not await self._reaches(open_segment, offset)

    async def _has_records_after(self, open_segment: SegmentMetadata) -> bool:
        """Return whether a later segment than this open one has any record, confirmed or not.

        A restore can leave such a second open segment. `segments` omits it, because its offsets are not known yet.
        """
        newest = self.ledger_segments[-1]
        if newest.number <= open_segment.number:
            return False
        # `_reaches` computes a segment's end as its `sequence_id` plus its number of records. So this tests for at
        # least one record, although the `sequence_id` of that segment is no real offset yet.
        after_first_record = newest.sequence_id + 1
        return await self._reaches(newest, after_first_record)

    async def _reaches(self, segment: SegmentMetadata, offset: int) -> bool:
        """Return whether an open segment's records, confirmed or not, extend to an offset above the high watermark."""
        end = await self._unconfirmed_end(segment, offset)
        return end is not None and offset <= end

    async def end_with_unconfirmed_records(self) -> int:
        """Return the log's end, counting records beyond the last add confirmed. Another leader may have served them."""
        if not self.segments or self.segments[-1].completed:
            return self.end
        end = await self._unconfirmed_end(self.segments[-1], self.end + MAX_UNCONFIRMED_RECORDS)
        return self.end if end is None else max(end, self.end)

    async def _unconfirmed_end(self, segment: SegmentMetadata, enough: int) -> int | None:
        """Return the offset after the last record that the bookies have of an open segment, confirmed or not.

        Returns None if they have no entry beyond the high watermark. The search stops early once the result has reached
        the offset `enough`.
        """
        next_entry = 0
        if self.last_entry.segment == segment.number:  # skip the entries below the high watermark
            next_entry = self.last_entry.entry + 1
        ledger = await self.open_ledger(segment)
        end = None
        with suppress(NoSuchEntryError, NoSuchLedgerError):  # there are no more entries
            while end is None or end < enough:
                entries = await ledger.batch_read_unconfirmed(next_entry, max_count=MAX_READ_ENTRIES)
                next_entry = entries[-1].entry_id + 1
                end = _offset_after(segment, entries[-1])
        return end

    # --- finding an offset's segment ---

    async def segment_with(self, offset: int) -> SegmentMetadata:
        """Return the segment that holds an offset, or the one before it if the offset is lost.

        Reloads the segment list once if no known segment fits. Raises `StreamStateError` if still none does.
        """
        segment = await self._known_segment_with(offset)
        if segment is None:
            await self.refresh()
            segment = await self._known_segment_with(offset)
        if segment is None:
            raise StreamStateError(f"no segment holds offset {offset}; run `bookkeeper stream verify`")
        return segment

    async def _known_segment_with(self, offset: int) -> SegmentMetadata | None:
        """Like `segment_with`, but return None instead of reloading a segment list that is too old to tell.

        It also brings `keyed` up to date, which the caller needs in order to decode the segment's records.
        """
        # `keyed` must be loaded again for each new segment, and another may start during that load, hence the loop.
        # The segment is chosen only afterwards, so that its metadata does not go out of date during these awaits.
        while self.segments and self.segments[-1].ledger_id != self._keyed_read_at:
            await self._load_codec(self.segments)
        await self._load_omitted(offset)
        segment = self._last_starting_by(offset)
        if segment is None:
            return None
        if segment.completed and offset < end_offset(segment):
            return segment
        # An open segment has no stored end. But if it has the log's newest record (`last_entry`), it holds every offset
        # from its start to the high watermark.
        if not segment.completed and segment.number == self.last_entry.segment:
            return segment
        # If the offset is still in a gap after `_load_omitted`, it may be lost. `segment` is the one before the gap.
        is_between_segments = self._index_after_gap(offset) is not None
        if is_between_segments and await self.lost_offsets_at(offset) is not None:
            return segment
        return None

    async def completed_segment_at(self, offset: int) -> SegmentMetadata | None:
        """Return the completed segment that starts exactly at an offset, if one is known."""
        with suppress(BookKeeperError):  # the segment then counts as unknown, and a read of it reports the error
            await self._load_omitted(offset)
        segment = self._last_starting_by(offset)
        if segment is not None and segment.completed and segment.sequence_id == offset:
            return segment
        return None

    def _last_starting_by(self, offset: int) -> SegmentMetadata | None:
        """Return the newest loaded segment that starts at or before an offset."""
        index = bisect_right(self.segments, offset, key=_first_offset)
        return self.segments[index - 1] if index else None

    def _index_after_gap(self, offset: int) -> int | None:
        """If an offset falls into a gap of `segments`, return the index of the segment after the gap, else None.

        The segments of a gap were either not loaded, or are lost.
        """
        index = bisect_right(self.segments, offset, key=_first_offset)
        if not 0 < index < len(self.segments):
            return None  # a gap has a loaded segment on each side
        before = self.segments[index - 1]
        after = self.segments[index]
        is_omitted = offset >= end_offset(before) and has_gap([before, after])
        return index if is_omitted else None

    async def _load_omitted(self, offset: int) -> None:
        """If an offset falls into a gap of `segments`, load the segment that holds it, and insert that there.

        The segments that follow it are loaded too, about `len(self.segments)` of them. So the list doubles each time,
        and a consumer that reads the whole log causes few loads.
        """
        if self._index_after_gap(offset) is None:
            return
        async with self._refreshing:
            index = self._index_after_gap(offset)  # the list may have changed during the wait for the lock
            if index is None:
                return
            older = self.segments[:index]
            newer = self.segments[index:]
            found = with_offsets(await self.stream.history.at_sequence_id(offset, ahead=len(self.segments)))
            number_before_gap = older[-1].last_number
            number_after_gap = newer[0].number
            between = [
                each for each in found if number_before_gap < each.number and each.last_number < number_after_gap
            ]
            self.segments = [*older, *between, *newer]

    async def lost_offsets_at(self, offset: int) -> range | None:
        """Return the range of lost offsets that includes this one, or None if the offset is not lost.

        Unless a known range includes it, the stream's ranges are read again. Each new one is remembered and logged.
        """
        if offset < self.start:
            return None  # it was truncated, not lost
        is_known = any(offset in each for each in self._lost)
        if not is_known:
            for gap in await self.stream.history.gaps():
                if gap not in self._lost:
                    self._lost.append(gap)
                    text = "consumers of %s skip the offsets %d to %d, which were deleted before they were offloaded"
                    log.warning(text, self.name, gap[0], gap[-1])
        return next((each for each in self._lost if offset in each), None)

    async def open_ledger(self, segment: SegmentMetadata) -> LedgerReader:
        """Return a reader of a segment's ledger. The log keeps the latest one open, so the caller must not close it."""
        if self._ledger is not None and self._ledger.segment == segment:
            return self._ledger.reader
        reader = await self.stream.segments.open(segment)
        await self._replace_ledger(_OpenLedger(segment, reader))
        if self._closed:  # `close` may have run during the awaits, and nothing else would close this reader
            await self._replace_ledger(None)
        return reader

    async def _replace_ledger(self, ledger: _OpenLedger | None) -> None:
        """Replace the cached ledger reader and close the old one, which does not affect its reads in flight."""
        old = self._ledger
        self._ledger = ledger
        if old is not None:
            await old.reader.close()

    # --- queries ---

    async def position_at(self, offset: int) -> DLSN:
        """Convert an offset in the log's range to a position in the stream: a segment, an entry and a slot.

        If no segment holds the offset, because it is lost or is the log's end after a completed segment, the result is
        the position that follows the last segment before the offset.
        """
        await self._load_omitted(offset)
        segments: Sequence[SegmentMetadata] = self.segments
        if self._index_after_gap(offset) is not None:
            # `_load_omitted` has found no segment with the offset. The last segment before the offset may be in the
            # same gap of `self.segments`, so take the whole list.
            segments = await self.stream.history.segments()
        searchable = with_offsets(segments)  # the whole list can include segments whose first offset is unknown
        # Through `history`, the search reads the segment's ledger or offloaded file to find the entry and the slot.
        return await position_of(self.stream.history, searchable, offset)

    async def find_time(self, ms: int) -> tuple[int, int] | None:
        """Return the offset and time of the first visible record whose time is at least `ms`, if any."""
        return await find_offset_at_time(self.stream.history, self.segments, ms)

    async def find_latest_time(self, flushed_txid: int) -> tuple[int, int] | None:
        """Return the offset and time of the first record with the highest time, if there is a record.

        Each record of a stream has a number called its *txid*, which is unrelated to Kafka's transactions. Brokers set
        it to the highest record time so far. So the log's last txid is normally the highest time, and a search for it
        saves a scan. `flushed_txid` is the last txid of this broker's writer, or 0 if there is none.
        """
        # If the newest segment is open, its metadata lacks its last txid. So also consider the writer's last txid, and
        # that of the previous segment.
        last_txid = max([flushed_txid, *(each.last_txid for each in self.segments[-2:])])
        return await find_offset_at_latest_time(self.stream.history, self.segments, last_txid)

    async def end_of_epoch(self, epoch: int, current: int) -> int | None:
        """Return the offset of the first record whose leader epoch is later than `epoch`, or None if there is none.

        `current` is the broker's epoch, at which the epochs of records are capped, as in `epoch_of`.
        """
        return await end_of_epoch(self.stream.history, self.segments, epoch, current)

    async def epoch_at(self, offset: int) -> int:
        return self.epoch_of(await self.segment_with(offset))

    async def stamp_at(self, offset: int) -> int:
        return stamp(await self.segment_with(offset), offset)

    def epoch_of(self, segment: SegmentMetadata) -> int:
        """Return the leader epoch with which a segment's records are served, which never exceeds the broker's own."""
        return min(epoch_of(segment.ledger_id), self._epoch.value)

    async def producer_state(self, now_ms: int) -> tuple[bytes | None, bool]:
        """Load the state of the idempotent producers, which brokers store in their segments.

        Call it only while no segment is open. The batches that were written after the stored snapshot are replayed on
        top of it. Their producers count as last active at `now_ms`.

        Returns `(snapshot, may_be_deleted)`. The snapshot is None if none was found. The flag then says whether one may
        have been deleted with its segment, as opposed to never written.
        """
        segments = self.ledger_segments
        if not _has_broker_segment(segments):  # a broker may have written an older segment, which a long list omits
            segments = await self.all_ledger_segments()
        snapshot = await self.stream.producers.load(segments, now_ms)
        if snapshot is not None:
            return snapshot, False
        if _has_broker_segment(segments):
            log.info("%s: the producer state was deleted with its segment", self.name)
            return None, True
        # No broker has written any remaining segment, but one may have written a segment that retention has deleted.
        has_deleted_segments = bool(segments) and segments[0].number > 1  # numbers start at 1
        return None, has_deleted_segments

    async def all_ledger_segments(self) -> Sequence[SegmentMetadata]:
        """Return the stream's whole segment list, oldest first.

        Of a long list, `ledger_segments` has only the newest segments. The older ones are then read from the store. The
        newest still come from `ledger_segments`, so that the result is not ahead of what this log has seen.
        """
        newest = self.ledger_segments
        if not omits_older(newest):
            return newest
        stored = await self.stream.segments.load()
        older = [each for each in stored.segments if each.number < newest[0].number]
        return _followed_by(older, newest)

    async def completed_size(self) -> CompletedSize:
        """Return the size of the completed segments. The result is cached until the segment list changes."""
        version = self._list_version  # before the awaits, so that a change during them invalidates the result
        if version != self._sized_version:
            completed = [each for each in await self.all_ledger_segments() if each.completed]
            newest_segment = completed[-1].last_number if completed else -1
            self._completed_size = CompletedSize(await self._size_of(completed), newest_segment)
            self._sized_version = version
        return self._completed_size

    async def _size_of(self, completed: Sequence[SegmentMetadata]) -> int:
        """Return the total bytes of the ledgers that hold these completed segments.

        Compaction and merging record a ledger's size in the segment's metadata. Any other size must be looked up in
        the ledger's metadata.
        """
        recorded_sizes: dict[int | None, int] = {}  # by ledger id, so that no ledger counts twice
        ledgers_to_look_up: list[int] = []
        for segment in completed:
            ledger_id = segment.stored_ledger_id  # None if compaction has left no record, and so no ledger
            # A fully truncated segment may have lost its ledger already, which only a look-up shows.
            may_be_deleted = segment.truncation is Truncation.TRUNCATED
            if segment.stored_bytes is not None and not may_be_deleted:
                recorded_sizes[ledger_id] = segment.stored_bytes
            elif ledger_id is not None:
                ledgers_to_look_up.append(ledger_id)
        looked_up_sizes = await self._look_up_sizes(ledgers_to_look_up)
        return sum(recorded_sizes.values()) + sum(looked_up_sizes.values())

    async def _look_up_sizes(self, ledger_ids: Sequence[int]) -> dict[int, int]:
        """Return the bytes of these closed ledgers by id, from the cache or else from the metadata store.

        A ledger that the store no longer has gets 0. The cache keeps only `ledger_ids`, which bounds its size.
        """
        cached = self._ledger_sizes
        sizes = {ledger_id: cached[ledger_id] for ledger_id in ledger_ids if ledger_id in cached}
        self._ledger_sizes = sizes  # before the reads, so that their results are kept even if one of them fails

        async def read_size(ledger_id: int) -> None:
            sizes[ledger_id] = await self._context.ledgers.size(ledger_id)

        uncached = [ledger_id for ledger_id in ledger_ids if ledger_id not in sizes]
        await gather_bounded(read_size, uncached, CONCURRENT_SIZES)
        return sizes


def end_offset(segment: SegmentMetadata) -> int:
    """Return the offset after a completed segment. For an open segment, this is its first offset."""
    return segment.sequence_id + segment.records


def _first_offset(segment: SegmentMetadata) -> int:
    return segment.sequence_id


def _offset_after(segment: SegmentMetadata, entry: LedgerEntry) -> int:
    """Return the offset after an entry's last record. `positions` counts the segment's records from 1."""
    return segment.sequence_id + decode_stored(segment, entry).positions[-1]


def _has_broker_segment(segments: Sequence[SegmentMetadata]) -> bool:
    return any(each.status & PRODUCER_STATE for each in segments)


def _open_native_segment(segments: Sequence[SegmentMetadata]) -> SegmentMetadata | None:
    """Return the newest segment if it is open, and its writer is not a broker."""
    if not segments:
        return None
    newest = segments[-1]
    is_from_broker = newest.status & PRODUCER_STATE
    if newest.completed or is_from_broker:
        return None
    return newest


def _followed_by(older: list[SegmentMetadata], newest: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Join two lists of segments that may overlap. Where they do, the first one counts."""
    if not older:
        return list(newest)
    return older + [each for each in newest if each.number > older[-1].last_number]


def _continued(earlier: Sequence[SegmentMetadata], newest: Sequence[SegmentMetadata]) -> Sequence[SegmentMetadata]:
    """Extend a cached list, `earlier`: return its completed segments, followed by the later ones of `newest`.

    An empty result tells the caller to load both ends of the list from the store. It is empty if either list is, or if
    more than one segment has started since `earlier` was loaded.

    So about every second roll causes a load. That keeps the joined list short, and reveals any truncation of offloaded
    segments, which a listing of the newest ones does not show.
    """
    if not earlier or not newest:
        return []
    new_segments = newest[-1].number - earlier[-1].last_number
    if new_segments > 1:
        return []
    completed = [each for each in earlier if each.completed]
    return _followed_by(completed, newest)


def _lacks_records(segments: Sequence[SegmentMetadata], earlier: Sequence[SegmentMetadata], end: int) -> bool:
    """Return whether the list `segments` lacks records that the log had when its list was `earlier`.

    `end` is the high watermark of that time. Records that retention has removed from the start do not count.
    """
    if not segments:
        return end > 0
    ends_too_early = segments[-1].completed and end_offset(segments[-1]) < end
    if ends_too_early:
        return True
    return any(_was_dropped(old, segments, end) for old in earlier[-2:])  # only the last two can have been open


def _was_dropped(old: SegmentMetadata, segments: Sequence[SegmentMetadata], end: int) -> bool:
    """Return whether recovery has dropped `old`, a segment of an earlier list, from the current list `segments`.

    Only a segment that was open and had records below the high watermark `end` counts. The end offset of `segments`
    does not reveal such a drop, because new records may have reused the offsets since.
    """
    had_open_records = not old.completed and old.sequence_id < end
    removed_by_retention = old.sequence_id < segments[0].sequence_id
    if not had_open_records or removed_by_retention:
        return False
    is_still_listed = any(each.holds(old) for each in reversed(segments))
    return not is_still_listed


def _compacted_end(segments: Sequence[SegmentMetadata]) -> int:
    """Return the offset after the newest segment that compaction or merging has rewritten, or 0 if there is none.

    The segments in a gap of the list are unknown, and so count as rewritten.
    """
    successor: SegmentMetadata | None = None
    for segment in reversed(segments):
        if successor is not None and has_gap([segment, successor]):
            return successor.sequence_id
        is_rewritten = segment.survivors is not None
        if is_rewritten:
            return end_offset(segment)
        successor = segment
    return 0
