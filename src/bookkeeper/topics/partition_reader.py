"""The reader of a partition: its range of offsets, reads by offset, and search by time (spec broker §3).

The end of the log comes from the completed segments, from the acknowledgements of this broker's writer, or from tailing
the open segment of a native (non-Kafka) writer. The open segment of another broker is not tailed: it may hold
acknowledged records that are not visible, so the end is unknown until that segment is completed or recovered.

A read hands stored entries to a `Converter`. The segment cursor decides where they are, and which are visible.

A long segment list is loaded only at both ends, so that a takeover does not cost more for an old partition. A read in
the gap between them loads more. While the list only grows, as in a takeover, its old end is not loaded again.

Offsets that are missing after offloaded records are *lost*. A read passes them, like those that compaction has removed.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

from ..client.entry import EntrySpan, LedgerEntry
from ..client.readable import read_spans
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
from ..streams.formats.stored import StoredRecords
from ..streams.formats.transactions import stamp
from ..streams.formats.visibility import ALL_VISIBLE, Visibility
from ..streams.reading.archived import ArchivedSegment
from ..streams.reading.cursor import SegmentCursor
from ..streams.reading.interpolation import find_value
from ..streams.reading.original import Originals, known_end
from ..streams.reading.seek import position_of
from ..streams.reading.segment_list import has_gap, with_offsets
from ..streams.reading.times import find_offset_at_latest_time, find_offset_at_time
from ..streams.segments.windows import NEWEST, is_same_list, omits_older, only_appended
from ..streams.stream import Stream
from ..streams.transactions.index import PAGE_RECORDS
from .offsets import end_of_epoch, epoch_of, start_offset

log = logging.getLogger(__name__)

MAX_HIDDEN_RECORDS = 1_000_000
"""Bounds the search for the end of a segment that keeps growing."""

MAX_READ_ENTRIES = 4096
MAX_ARCHIVE_CURSORS = 8
CONCURRENT_SIZES = 16
MAX_OFFSET = 1 << 63


Repeat = Callable[[str, Callable[[], Awaitable[object]], float], Coroutine[None, None, None]]
"""Runs a named step until it is cancelled, so many seconds apart, and retries it after errors."""


class Epoch(Protocol):
    """The leader epoch of the broker that reads."""

    @property
    def value(self) -> int: ...

    async def synchronise(self) -> object:
        """Catch up with a later epoch that a segment has revealed."""


class SegmentRead(NamedTuple):
    """The start of a read, and what its converter must know to decode the segment."""

    segment: SegmentMetadata
    offset: int
    epoch: int
    keyed: bool
    visibility: Visibility
    stop: int = MAX_OFFSET
    """No entry that starts at or after this offset may be converted."""


class StoredEntries(NamedTuple):
    """Access to the undecoded entries of the ledger that holds a segment. They never change, so they may be cached."""

    ledger_id: int
    end: int
    """The id after the last readable entry."""
    find: Callable[[int], Awaitable[int]]
    """Returns the id of the entry to read for an offset."""
    read: Callable[[int, int], Awaitable[list[EntrySpan]]]
    """Returns at least one entry from an id on, and about so many bytes."""


class Converter(Protocol):
    """Turns the stored records of one `SegmentRead` into a response."""

    full: bool

    @property
    def offset(self) -> int:
        """The offset of the next record to convert."""

    def add_records(self, stored: StoredRecords) -> None: ...
    def skip_to(self, offset: int) -> None: ...


C = TypeVar("C", bound=Converter)


@dataclass(slots=True)
class _Archive:
    """A read cursor in the Parquet file of an offloaded segment."""

    entries: Originals
    unfinished: StoredRecords | None = None
    """The entry that did not fit the previous read."""


@dataclass(slots=True)
class _Sizes:
    """The cached sizes of a log's completed segments."""

    by_ledger: dict[int, int] = field(default_factory=dict)
    changes: int = 0
    """Counts the changes of the segment list."""
    total: tuple[int, int, int] = (-1, 0, 0)
    """The value of `changes` at the last `completed_size`, and its result."""


class ArchiveCursors:
    """Keeps a few readers of offloaded segments open between fetches. Each holds a thread and a row group."""

    def __init__(self) -> None:
        self._cursors: OrderedDict[tuple[int, int], _Archive] = OrderedDict()
        self._idle: list[tuple[int, int]] = []

    def take(self, ledger_id: int, offset: int) -> _Archive | None:
        return self._cursors.pop((ledger_id, offset), None)

    async def put(self, ledger_id: int, offset: int, cursor: _Archive) -> None:
        unused = self._cursors.pop((ledger_id, offset), None)
        self._cursors[ledger_id, offset] = cursor
        if len(self._cursors) > MAX_ARCHIVE_CURSORS:
            unused = self._cursors.popitem(last=False)[1]
        if unused is not None:
            await unused.entries.aclose()

    async def close_idle(self) -> None:
        """Close the read cursors of offloaded segments that have not moved since the previous call."""
        idle, self._idle = self._idle, list(self._cursors)
        for key in idle:
            if (cursor := self._cursors.pop(key, None)) is not None:
                await cursor.entries.aclose()


class PartitionReader:
    """Reads a partition's stream by offset. Calls `on_change` when its offset range or its segments change."""

    def __init__(
        self,
        context: NamespaceContext,
        name: str,
        epoch: Epoch,
        archives: ArchiveCursors,
        repeat: Repeat,
        on_change: Callable[[], None],
    ) -> None:
        self.name = name
        self.loaded = False
        self.start = 0
        self.end = 0
        """The high watermark. It never falls."""
        self._compacted_end = 0
        """Compaction may have removed records below this offset."""
        self.lost_records = False
        """Whether records below `end` were dropped. Their offsets are used again, so a new reader must take over."""
        self.segments: list[SegmentMetadata] = []
        """The segments with known offsets, including offloaded ones. Of a long list, its ends and what reads need."""
        self.ledger_segments: Sequence[SegmentMetadata] = ()
        """The stream's own list of segments, whose ledgers normally exist. Of a long list, only the newest."""
        self._context, self._epoch, self._archives, self._on_change = context, epoch, archives, on_change
        self._stream: Stream | None = None
        self._loading, self._refreshing = asyncio.Lock(), asyncio.Lock()
        self._keyed = False
        self._codec_read_at = -1
        """The newest segment's ledger id when the codec was last read."""
        self._first: SegmentMetadata | None = None
        """The segment that `start` was computed from."""
        self._start_is_exact = True
        self._last_entry = (0, -1)
        """The number of the open segment, and its entry with the newest record below `end`."""
        self._repeat = repeat
        self._ledger: tuple[SegmentMetadata, LedgerReader] | None = None
        self._tailing: tuple[int, TaskScope] | None = None
        self._refreshed: Sequence[SegmentMetadata] | None = None
        """What `refresh` has listed since the watch's last result: empty if it failed, None if it has not run."""
        self._ends: Sequence[SegmentMetadata] = ()
        """The latest result of `History.ends`. Empty once a completed segment may have changed since."""
        self._sizes = _Sizes()
        self._lost: list[range] = []
        """The lost offsets that reads have found."""
        self._following_mark: TaskScope | None = None
        self._closed = False

    @property
    def stream(self) -> Stream:
        assert self._stream is not None
        return self._stream

    @property
    def has_open_broker_segment(self) -> bool:
        return any(not each.completed and each.status & PRODUCER_STATE for each in self.ledger_segments[-2:])

    @property
    def transactional(self) -> bool:
        return bool(self.ledger_segments) and self.ledger_segments[-1].transactional

    @property
    def native_from(self) -> int:
        """The first offset of the open segment that is being tailed, which has no transactions; else `MAX_OFFSET`."""
        tailed = self._tailing is not None and self.segments and self.segments[-1].ledger_id == self._tailing[0]
        return self.segments[-1].sequence_id if tailed else MAX_OFFSET

    async def load_stream(self) -> Stream:
        """Return the stream, loading it on the first call. The partition's reads and writers share this handle."""
        async with self._loading:
            self._stream = self._stream or await Stream.load(self._context, self.name)
        return self._stream

    async def close(self) -> None:
        self._closed = True
        if self._following_mark is not None:
            await self._following_mark.close()
        await self._stop_tailing()
        await self._cache_reader(None)

    async def completed_size(self) -> tuple[int, int]:
        """Return the bytes of the completed segments, and the highest number among them. Reads only the ledgers that
        the previous call did not have."""
        if (changes := self._sizes.changes) != self._sizes.total[0]:
            completed = [each for each in await self.all_ledger_segments() if each.completed]
            newest = completed[-1].last_number if completed else -1
            self._sizes.total = changes, await self._size_of(completed), newest
        return self._sizes.total[1:]

    async def all_ledger_segments(self) -> Sequence[SegmentMetadata]:
        """Return `ledger_segments` with any older ones that it omits."""
        if not omits_older(newest := self.ledger_segments):
            return newest
        older = (await self.stream.segments.load()).segments
        older = [each for each in older if each.number < newest[0].number]
        return [*older, *(each for each in newest if not older or each.number > older[-1].last_number)]

    async def _size_of(self, completed: Sequence[SegmentMetadata]) -> int:
        ledgers = {  # the ledger of a truncated segment may be deleted
            each.stored_ledger_id: None if each.truncation is Truncation.TRUNCATED else each.stored_bytes
            for each in completed
        }
        recorded = sum(filter(None, ledgers.values()))
        ids = [each for each, size in ledgers.items() if each is not None and size is None]
        known = self._sizes.by_ledger
        sizes = self._sizes.by_ledger = {each: known[each] for each in ids if each in known}

        async def read(ledger_id: int) -> None:
            sizes[ledger_id] = await self._context.ledgers.size(ledger_id)

        await gather_bounded(read, [each for each in ids if each not in sizes], CONCURRENT_SIZES)
        return recorded + sum(sizes.values())

    # --- the range of offsets ---

    async def follow(self) -> None:
        """Reload the segment list now and on every change. Raises `StreamNotFoundError` once the stream is deleted."""
        async with aclosing((await self.load_stream()).segments.watch(NEWEST)) as changes:
            async for watched in changes:
                async with self._refreshing:
                    self._sizes.changes += 1
                    if self._refreshed is None or only_appended(self._refreshed, watched):
                        await self._update(watched)
                    elif not watched or not is_same_list(watched, self._refreshed):
                        await self._update()  # either list may be the newer one
                    self._refreshed = None

    async def refresh(self, recovered: Sequence[SegmentMetadata] = ()) -> None:
        """Reload the partition's segment list and offset range, including a non-Kafka writer's open segment.

        - `recovered`: the list of a writer that has just opened. It saves the listing if it continues the known list.
        """
        async with self._refreshing:
            self._refreshed = ()
            await self._update(recovered if only_appended(self.ledger_segments, recovered) else None)
            self._refreshed = self.ledger_segments

    async def _update(self, watched: Sequence[SegmentMetadata] | None = None) -> None:
        """Update the partition's segments and offset range from the list `watched`, or from the store if it is None."""
        history = (await self.load_stream()).history
        before, end = (self.loaded, self.start, self.segments[-2:]), self.end
        own = await history.store.listed(NEWEST) if watched is None else watched
        ends, self._ends = self._ends, ()
        if watched is None or not only_appended(self.ledger_segments, own) or not (found := _continued(ends, own)):
            found = ends = await history.ends(own)
        segments = with_offsets(found)
        if has_gap(segments) and _lacks_records(segments, self.segments, end):  # they may be in the gap
            segments = with_offsets(await history.segments())
        if not self.lost_records and _lacks_records(segments, self.segments, end):
            if watched is not None:  # it may be older than `end`
                await self._update()
                return
            self.lost_records = True
            self._on_change()
        changed = not self.loaded or segments[-1:] != self.segments[-1:]
        if changed and any(epoch_of(each.ledger_id) > self._epoch.value for each in segments[-2:]):
            await self._epoch.synchronise()
        first = next((each for each in segments if each.truncation is not Truncation.TRUNCATED), None)
        if first is None or first != self._first:
            await self._find_start(segments, first)
        last = segments[-1] if segments else None
        native = last is not None and not last.completed and not last.status & PRODUCER_STATE
        if native or self._codec_read_at != -1:
            await self._load_codec(segments)  # now, so that consumers continue while the metadata store is down
        self._sizes.changes += own != self.ledger_segments or segments[:1] != self.segments[:1]
        self.segments, self.ledger_segments, self._compacted_end = segments, own, _compacted_end(segments)
        self.end, self._ends = max(self.end, 0 if last is None else last.sequence_id + last.records), ends
        if self.loaded and self.transactional:
            self._on_change()  # at once, so that no undecided record passes for a stable one
        self._follow_mark()
        await self._tail(last if native else None)
        self.loaded = True
        if before != (True, self.start, segments[-2:]):
            self._on_change()

    def _follow_mark(self) -> None:
        """Watch the truncation mark of an offloaded partition. No listing shows that its oldest files have expired."""
        stream = self.stream

        async def follow() -> None:
            async with aclosing(self._context.tree.watch(stream.paths.truncation(stream.records.life))) as changes:
                async for _ in changes:
                    with suppress(StreamNotFoundError):  # `follow` reports it
                        await self.refresh()

        if stream.offloads.was_listed and self._following_mark is None and not self._closed:
            self._following_mark = TaskScope(self._context.runtime, f"truncation of {self.name}")
            self._following_mark.spawn(self._repeat(f"watching {self.name}", follow, 1.0), name="watch")

    async def _find_start(self, segments: Sequence[SegmentMetadata], first: SegmentMetadata | None) -> None:
        """If the oldest ledger is unreadable, the start of its segment stands in until a consumer needs that ledger."""
        try:
            start, self._start_is_exact = await start_offset(self.stream.history, segments), True
        except (BKError, CorruptEntryError) as error:
            if first is None or isinstance(error, MetadataUnavailableError):
                raise
            log.warning(
                "%s: its oldest segment %d is unreadable, but the others work: %s", self.name, first.number, error
            )
            start, self._start_is_exact = first.sequence_id, False
        self.start, self._first = max(self.start, start), first

    async def position_at(self, offset: int) -> DLSN:
        """Convert an offset in the log's range to a position."""
        await self._include(offset)
        segments = self.segments if self._gap_at(offset) is None else await self.stream.history.segments()
        return await position_of(self.stream.history, with_offsets(segments), offset)

    async def _include(self, offset: int) -> None:
        """Add the segment with this offset to `segments` if that omits it, with more of its successors each time."""
        if self._gap_at(offset) is None:
            return
        async with self._refreshing:
            if (index := self._gap_at(offset)) is None:
                return
            segments = self.segments
            found = with_offsets(await self.stream.history.at_sequence_id(offset, ahead=len(segments)))
            after, before = segments[index - 1].last_number, segments[index].number
            between = [each for each in found if after < each.number and each.last_number < before]
            self.segments = [*segments[:index], *between, *segments[index:]]

    def _gap_at(self, offset: int) -> int | None:
        """Return the index in `segments` at which the segment with this offset is omitted, or None if it is not."""
        index = bisect_right(self.segments, offset, key=lambda segment: segment.sequence_id)
        if not 0 < index < len(self.segments):
            return None
        before, after = self.segments[index - 1 : index + 1]
        return index if offset >= before.sequence_id + before.records and has_gap([before, after]) else None

    async def _load_codec(self, segments: Sequence[SegmentMetadata]) -> None:
        """Reload whether the stream's records have keys. Reads once per segment, as changes apply only to new ones."""
        if segments and segments[-1].ledger_id != self._codec_read_at:
            keyed = await self.stream.history.keyed()
            await self.stream.segments.check_identity()  # a renamed or deleted stream has taken its settings with it
            self._keyed, self._codec_read_at = keyed, segments[-1].ledger_id

    def advance(self, end: int, last: DLSN) -> None:
        """Advance the high watermark to `end`. `last` is a position in the entry with the newest record."""
        if end > self.end:
            self.end, self._last_entry = end, (last.segment, last.entry)
            self._on_change()

    async def _tail(self, segment: SegmentMetadata | None) -> None:
        if self._tailing is not None and (segment is None or segment.ledger_id != self._tailing[0]):
            await self._stop_tailing()
        if segment is None:
            return
        if self._tailing is None and not self._closed:
            tasks = TaskScope(self._context.runtime, f"tail of {self.name}")
            self._tailing = segment.ledger_id, tasks
            tasks.spawn(self._repeat(f"tailing {self.name}", partial(self._poll, segment), 1.0), name="poll")
            tasks.spawn(self.stream.abandoned().follow(), name="abandoned")
        with suppress(NoSuchEntryError, NoSuchLedgerError):
            self._advance_to_entry(segment, await (await self._open(segment)).read_last_entry())

    async def _poll(self, segment: SegmentMetadata) -> None:
        async with await self.stream.segments.open(segment) as ledger:
            entries = ledger.tail(max(ledger.last_add_confirmed, 0))
            async with aclosing(entries):
                async for entry in entries:
                    if entry.entry_id == ledger.last_add_confirmed:
                        self._advance_to_entry(segment, entry)
        await asyncio.Event().wait()  # the ledger is closed; `refresh` ends this task when the segment is completed

    def _advance_to_entry(self, segment: SegmentMetadata, entry: LedgerEntry) -> None:
        self.advance(_offset_after(segment, entry), DLSN(segment.number, entry.entry_id, 0))

    async def _stop_tailing(self) -> None:
        tailing, self._tailing = self._tailing, None
        if tailing is not None:
            await tailing[1].close()

    async def is_beyond_hidden_records(self, offset: int) -> bool:
        """Return whether an offset is past the log's end, even counting records beyond the last add confirmed."""
        await self.refresh()
        if not self.segments or self.segments[-1].completed or offset <= self.end:
            return offset > self.end
        segment, newest = self.segments[-1], self.ledger_segments[-1]
        if newest.number > segment.number and await self._reaches(newest, newest.sequence_id + 1):
            return False  # records after an unfinished roll, as a restore leaves them, get their offsets by recovery
        return not await self._reaches(segment, offset)

    async def _reaches(self, segment: SegmentMetadata, offset: int) -> bool:
        """Return whether an open segment's records, confirmed or not, extend to an offset above the high watermark."""
        return (end := await self._unconfirmed_end(segment, offset)) is not None and offset <= end

    async def end_with_hidden_records(self) -> int:
        """Return the log's end, counting records beyond the last add confirmed. Another leader may have served them."""
        if not self.segments or self.segments[-1].completed:
            return self.end
        return max(await self._unconfirmed_end(self.segments[-1], self.end + MAX_HIDDEN_RECORDS) or 0, self.end)

    async def _unconfirmed_end(self, segment: SegmentMetadata, enough: int) -> int | None:
        """Return the offset after an open segment's records above the high watermark, or None without any. Stops
        reading at the offset `enough`."""
        number, entry = self._last_entry
        ledger, entry, end = await self._open(segment), entry if number == segment.number else -1, None
        with suppress(NoSuchEntryError, NoSuchLedgerError):
            while end is None or end < enough:
                last = (await ledger.batch_read_unconfirmed(entry + 1, max_count=MAX_READ_ENTRIES))[-1]
                entry, end = last.entry_id, _offset_after(segment, last)
        return end

    # --- reading ---

    async def find_time(self, ms: int) -> tuple[int, int] | None:
        """Return the offset and time of the first visible record whose time is at least `ms`, if any."""
        return await find_offset_at_time(self.stream.history, self.segments, ms)

    async def find_latest_time(self, flushed_txid: int) -> tuple[int, int] | None:
        """Return the offset and time of the first record with the highest time, given the writer's last txid or 0."""
        last_txid = max([flushed_txid, *(each.last_txid for each in self.segments[-2:])])
        return await find_offset_at_latest_time(self.stream.history, self.segments, last_txid)

    async def end_of_epoch(self, epoch: int, current: int) -> int | None:
        """Return the offset of the first record of a later leader epoch, or None if there is none."""
        return await end_of_epoch(self.stream.history, self.segments, epoch, current)

    async def epoch_at(self, offset: int) -> int:
        return self._epoch_of(await self._segment_with(offset))

    async def stamp_at(self, offset: int) -> int:
        return stamp(await self._segment_with(offset), offset)

    def _epoch_of(self, segment: SegmentMetadata) -> int:
        return min(epoch_of(segment.ledger_id), self._epoch.value)

    async def producer_state(self, now_ms: int) -> tuple[bytes | None, bool]:
        """Return the snapshot of the idempotent producers' state if there is one, and else whether one may have been
        deleted. All segments must be completed."""
        segments = self.ledger_segments
        if not any(each.status & PRODUCER_STATE for each in segments):
            segments = await self.all_ledger_segments()
        if (snapshot := await self.stream.producers.load(segments, now_ms)) is not None:
            return snapshot, False
        if lost := any(each.status & PRODUCER_STATE for each in segments):
            log.info("%s: the producer state was deleted with its segment", self.name)
        return None, lost or (bool(segments) and segments[0].number > 1)

    def is_as_written(self, start: int) -> bool:
        """Return whether no record from an offset on is removed, so that a cached copy may be served."""
        may_be_truncated = (
            not self._start_is_exact and self._first and start < self._first.sequence_id + self._first.records
        )
        return start >= self._compacted_end and not may_be_truncated

    async def continues_at(self, offset: int, has_room: bool) -> bool:
        """Return whether a read should go on because a completed segment starts at `offset`. One without records needs
        no room in the response."""
        with suppress(BookKeeperError):  # the next read reports it
            await self._include(offset)
        index = bisect_right(self.segments, offset, key=lambda segment: segment.sequence_id)
        if not index or (segment := self.segments[index - 1]).sequence_id != offset or not segment.completed:
            return False
        return has_room or not segment.stored_records

    async def convert(
        self,
        offset: int,
        begin: Callable[[SegmentRead], C],
        add_entries: Callable[[C, StoredEntries], Awaitable[bool]],
        stable: int | None = None,
    ) -> C:
        """Read from the segment that holds `offset`, and return a converter that has moved past at least that offset.

        - `begin`: creates the converter. It is called again if the segment moves to another ledger or to a file.
        - `add_entries`: gives the converter as many entries as it wants, and returns whether it took the last.
        - `stable`: the last stable offset, to read only committed records.
        """
        listed = await self._segment_with(offset)
        if _lacks(listed, offset) and (lost := await self._lost_at(offset)) is not None:
            skipping = begin(SegmentRead(listed, offset, self._epoch_of(listed), self._keyed, ALL_VISIBLE))
            skipping.skip_to(lost.stop)
            return skipping
        cursor = self.stream.history.cursor(listed)

        async def read() -> C:
            if (segment := cursor.stored) is not listed:
                await self.refresh()
            if not self._start_is_exact and segment.truncation is Truncation.PARTLY:
                start = await start_offset(self.stream.history, [segment])
                self.start, self._start_is_exact = max(self.start, start), segment == self._first
            if offset < self.start:  # truncated records must not pass for a gap
                raise StreamStateError(f"offset {offset} was deleted while it was being read")
            visibility, stop = await self._committed(segment, offset, stable)
            converter = begin(SegmentRead(segment, offset, self._epoch_of(segment), self._keyed, visibility, stop))
            try:
                if (shown := visibility.next_shown(offset)) > offset:
                    converter.skip_to(shown)
                else:
                    await self._fill(cursor, converter, partial(add_entries, converter))
            except BKError:
                if converter.offset == offset:  # otherwise the next read handles it
                    raise
            if converter.offset == offset:
                raise StreamStateError(
                    f"segment {segment.number} lacks offset {offset}; run `bookkeeper stream verify`"
                )
            return converter

        return await cursor.follow(read)

    async def _committed(self, segment: SegmentMetadata, offset: int, stable: int | None) -> tuple[Visibility, int]:
        """Return the aborted records near an offset, and where a read must stop. No entry has a page of records."""
        if stable is None or not segment.transactional or segment.cleaned is not None:
            return ALL_VISIBLE, MAX_OFFSET
        end = min(stable, segment.sequence_id + segment.records) if segment.completed else stable
        stop = min(end, offset + PAGE_RECORDS)
        return await self.stream.history.decisions.visibility(segment, offset, min(end, stop + PAGE_RECORDS)), stop

    async def _fill(
        self, cursor: SegmentCursor, converter: Converter, add_entries: Callable[[StoredEntries], Awaitable[bool]]
    ) -> None:
        segment, offset = cursor.stored, converter.offset
        if (archive := self._archives.take(segment.ledger_id, offset)) is not None:
            await self._read_archive(archive, segment, converter)
        elif isinstance(cursor.place, ArchivedSegment):
            entries = await cursor.place.entries_near(offset - segment.sequence_id + 1)
            await self._read_archive(_Archive(entries), segment, converter)
        elif segment.survivors is None:
            await add_entries(await self._stored_entries(cursor))
        elif not segment.stored_records or await add_entries(await self._stored_entries(cursor)):
            converter.skip_to(segment.sequence_id + segment.records)  # compaction has removed the rest

    async def _lost_at(self, offset: int) -> range | None:
        """Return the lost offsets that include this one, if any. Each range is reported when it is first found."""
        if offset < self.start:
            return None
        if not any(offset in each for each in self._lost):
            for gap in await self.stream.history.gaps():
                if gap not in self._lost:
                    self._lost.append(gap)
                    text = "consumers of %s skip the offsets %d to %d, which were deleted before they were offloaded"
                    log.warning(text, self.name, gap[0], gap[-1])
        return next((each for each in self._lost if offset in each), None)

    async def _segment_with(self, offset: int) -> SegmentMetadata:
        """Return the segment that holds an offset, or the one before it if the offset is lost."""
        for refreshed in (False, True):
            if refreshed:
                await self.refresh()
            while self.segments and self.segments[-1].ledger_id != self._codec_read_at:
                await self._load_codec(self.segments)  # first: an open segment may be completed during an await
            await self._include(offset)
            if (index := bisect_right(self.segments, offset, key=lambda segment: segment.sequence_id)) > 0:
                segment = self.segments[index - 1]
                if segment.completed and offset < segment.sequence_id + segment.records:
                    return segment
                if not segment.completed and segment.number == self._last_entry[0]:
                    return segment
                if self._gap_at(offset) is not None and await self._lost_at(offset) is not None:
                    return segment
        raise StreamStateError(f"no segment holds offset {offset}; run `bookkeeper stream verify`")

    async def _stored_entries(self, cursor: SegmentCursor) -> StoredEntries:
        """An open segment ends with the acknowledged entries, which can be ahead of its last add confirmed."""
        segment = cursor.stored
        if not segment.completed and segment.number != self._last_entry[0]:  # it has rolled since it was looked up
            segment = replace(segment, completed=True)
        end = known_end(await self._open(segment), segment) if segment.completed else self._last_entry[1] + 1

        async def read(first: int, size: int) -> list[EntrySpan]:
            return await read_spans(await self._open(segment), first, min(end - first, MAX_READ_ENTRIES), max(size, 1))

        async def positions(entry: int) -> Sequence[int]:
            [found] = await (await self._open(segment)).read_unconfirmed(entry, entry)
            return decode_stored(segment, found).positions

        async def find(offset: int) -> int:
            """Search through the cached reader, because opening a ledger takes longer than the search."""
            if segment.survivors is not None or offset == segment.sequence_id:
                return await cursor.entry_with(offset)
            number, records = offset - segment.sequence_id + 1, segment.records or self.end - segment.sequence_id
            return (await find_value(positions, range(segment.first.entry, end), number, 0, records + 1))[0]

        assert segment.stored_ledger_id is not None
        return StoredEntries(segment.stored_ledger_id, end, find, read)

    async def _open(self, segment: SegmentMetadata) -> LedgerReader:
        if self._ledger is not None and self._ledger[0] == segment:
            return self._ledger[1]
        ledger = await self.stream.segments.open(segment)
        await self._cache_reader((segment, ledger))
        if self._closed:
            await self._cache_reader(None)
        return ledger

    async def _cache_reader(self, ledger: tuple[SegmentMetadata, LedgerReader] | None) -> None:
        """Replace the cached ledger reader and close the old one, which does not affect its reads in flight."""
        old, self._ledger = self._ledger, ledger
        if old is not None:
            await old[1].close()

    async def _read_archive(self, cursor: _Archive, segment: SegmentMetadata, converter: Converter) -> None:
        try:
            if cursor.unfinished is not None:
                converter.add_records(cursor.unfinished)
            while not converter.full and (entry := await anext(cursor.entries, None)) is not None:
                cursor.unfinished = entry[2]
                converter.add_records(cursor.unfinished)
        except BaseException:
            await cursor.entries.aclose()
            raise
        if converter.offset < segment.sequence_id + segment.records:
            await self._archives.put(segment.ledger_id, converter.offset, cursor)
        else:
            await cursor.entries.aclose()


def _lacks(segment: SegmentMetadata, offset: int) -> bool:
    """Return whether a segment that starts at or before an offset has no retained record there."""
    is_beyond = segment.completed and offset >= segment.sequence_id + segment.records
    return is_beyond or segment.truncation is Truncation.TRUNCATED


def _continued(ends: Sequence[SegmentMetadata], newest: Sequence[SegmentMetadata]) -> Sequence[SegmentMetadata]:
    """Return the completed segments of an earlier list, followed by the later ones of `newest`.

    The result is empty from the second new segment on. That keeps the list short, and bounds the delay of a truncation
    of offloaded segments, which no listing shows.
    """
    if not (ends and newest) or newest[-1].number > ends[-1].last_number + 1:
        return []
    completed = [each for each in ends if each.completed]
    return [*completed, *(each for each in newest if not completed or each.number > completed[-1].last_number)]


def _lacks_records(segments: Sequence[SegmentMetadata], earlier: Sequence[SegmentMetadata], end: int) -> bool:
    """Return whether a stream has lost records below offset `end` since it had the segment list `earlier`."""
    if not segments:
        return end > 0
    if segments[-1].completed and segments[-1].sequence_id + segments[-1].records < end:
        return True
    return any(
        not old.completed
        and segments[0].sequence_id <= old.sequence_id < end  # retention may have deleted an older one
        and not any(each.holds(old) for each in reversed(segments))
        for old in earlier[-2:]
    )


def _compacted_end(segments: Sequence[SegmentMetadata]) -> int:
    """Return the offset after the newest segment that was rewritten, or that may have been because it is omitted."""
    following: list[SegmentMetadata] = []
    for segment in reversed(segments):
        if has_gap([segment, *following]):
            return following[0].sequence_id
        if segment.survivors is not None:
            return segment.sequence_id + segment.records
        following = [segment]
    return 0


def _offset_after(segment: SegmentMetadata, entry: LedgerEntry) -> int:
    return segment.sequence_id + decode_stored(segment, entry).positions[-1]
