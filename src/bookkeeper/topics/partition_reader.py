"""Reads a partition's stored entries by offset, without decoding them (spec broker §3.2).

`read` returns entries of one segment, with all that is needed to decode them. The caller converts as many as it wants,
and then calls `finish`, so that the next read continues at that entry without a search.

A `SegmentCursor` tracks where a segment's records are stored. Its `place` is at first the segment's own ledger. If a
read there fails, `relocate` moves it to the ledger that compaction or merging has written instead, or to the segment's
offloaded file (an `ArchivedSegment`). An `ArchiveCursor` is such a file, opened for reading forwards.

A segment's `sequence_id` is the Kafka offset of its first record. A *position* counts a segment's records from 1.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from ..client.entry import EntrySpan
from ..client.readable import read_spans
from ..errors import BKError, StreamStateError
from ..runtime import Runtime
from ..streams.formats.decoding import decode_stored
from ..streams.formats.segment import SegmentMetadata, Truncation
from ..streams.formats.stored import StoredRecords
from ..streams.formats.visibility import ALL_VISIBLE, Visibility
from ..streams.reading.archived import ArchivedSegment
from ..streams.reading.cursor import SegmentCursor
from ..streams.reading.interpolation import find_value
from ..streams.reading.original import known_end
from ..streams.transactions.index import PAGE_RECORDS
from .archive_cursors import ArchiveCursor, ArchiveCursors
from .partition_log import MAX_OFFSET, MAX_READ_ENTRIES, PartitionLog, end_offset
from .read_ahead import MemoryPool, ReadAhead


@dataclass(slots=True)
class _LedgerRange:
    """The readable entries of a segment's ledger."""

    segment: SegmentMetadata
    ledger_id: int
    end: int
    """The id after the last readable entry."""


@dataclass(slots=True)
class SegmentRead:
    """The result of a read: consecutive entries of one segment, of which the first may start before `offset`."""

    segment: SegmentMetadata
    offset: int
    epoch: int
    """The leader epoch of the segment's records."""
    keyed: bool
    """Whether the records have keys."""
    visibility: Visibility = ALL_VISIBLE
    """The aborted records, which must be left out."""
    stop: int = MAX_OFFSET
    """No entry that starts at or after this offset may be converted."""
    entries: list[EntrySpan] = field(default_factory=list)
    """The entries, if they come from a ledger."""
    offloaded: list[StoredRecords] = field(default_factory=list)
    """The records of each entry, if they come from an offloaded file."""
    skip_to: int | None = None
    """The offset at which the log continues after all these entries, if records are missing there."""
    is_sequential: bool = False
    """Whether this read continues a recent one. A read from an offloaded file always counts as such."""
    source: _LedgerRange | ArchiveCursor | None = None
    """Where the entries came from, for `finish` and `read_ahead`. None if neither a ledger nor a file was read."""

    @property
    def entry_count(self) -> int:
        return len(self.entries) + len(self.offloaded)


class PartitionReader:
    """Reads the entries of a partition's log, from its ledgers or from its offloaded files."""

    def __init__(self, runtime: Runtime, log: PartitionLog, archives: ArchiveCursors, memory: MemoryPool) -> None:
        self._log = log
        self._archives = archives
        self._ahead = ReadAhead(runtime, log.name, memory)

    async def close(self) -> None:
        await self._ahead.close()

    async def read(self, offset: int, max_bytes: int, stable: int | None = None) -> SegmentRead:
        """Read about `max_bytes` of entries from an offset below the high watermark. The caller must call `finish`.

        The result has at least one entry, or else `skip_to`. To read only committed records, pass the last stable
        offset as `stable`. Raises the errors of a stream reader.
        """
        log = self._log
        listed = await log.segment_with(offset)
        if _lacks(listed, offset):
            # The record may be *lost*: deleted before it was offloaded. Consumers skip lost offsets. For a record that
            # was truncated instead, `_read_segment` raises.
            lost = await log.lost_offsets_at(offset)
            if lost is not None:
                return SegmentRead(listed, offset, log.epoch_of(listed), log.keyed, skip_to=lost.stop)

        cursor = log.stream.history.cursor(listed)
        while True:  # try each place to which the records have moved
            try:
                return await self._read_segment(cursor, offset, max_bytes, stable)
            except BKError as error:
                has_moved = await cursor.relocate(error)
                if not has_moved:
                    raise

    async def _read_segment(
        self, cursor: SegmentCursor, offset: int, max_bytes: int, stable: int | None
    ) -> SegmentRead:
        """Return the entries at an offset from the ledger or file that the cursor points to. Arguments: as for `read`.

        If the record at that offset is aborted, nothing is read, and `skip_to` is the next visible offset.
        """
        log = self._log
        # `cursor.segment` is the segment as the log listed it. `cursor.stored` is the same object, unless `relocate`
        # has found that compaction or merging has replaced the segment. The log's list is then out of date.
        segment = cursor.stored
        was_replaced = segment is not cursor.segment
        if was_replaced:
            await log.refresh()
        await log.correct_start(segment)
        if offset < log.start:  # it is truncated, and the steps below would skip it as if compaction had removed it
            raise StreamStateError(f"offset {offset} was deleted while it was being read")

        visibility, stop = await self._committed_records(segment, offset, stable)
        read = SegmentRead(segment, offset, log.epoch_of(segment), log.keyed, visibility, stop)
        first_visible = visibility.next_shown(offset)
        if first_visible > offset:
            read.skip_to = first_visible
            return read

        archive = await self._archive_cursor(cursor, offset)
        if archive is None:
            await self._read_ledger(read, cursor, max_bytes)
        else:
            await self._read_archive(read, archive, max_bytes)
        can_skip = read.skip_to is not None and read.skip_to > offset
        if not read.entry_count and not can_skip:
            raise StreamStateError(f"segment {segment.number} lacks offset {offset}; run `bookkeeper stream verify`")
        return read

    async def _committed_records(
        self, segment: SegmentMetadata, offset: int, stable: int | None
    ) -> tuple[Visibility, int]:
        """Return which records from an offset on are committed, and the offset at which the read must stop.

        Aborted records are marked in a bitmap, which is stored in pages of `PAGE_RECORDS` offsets. So that only a few
        pages are loaded, the read stops after that many offsets, or earlier at the last stable offset, `stable`.

        If `stable` is None, the consumer also reads uncommitted records: all are visible, and there is no stop.
        """
        # `cleaned` is set once compaction has processed the segment, which removes its aborted records.
        may_have_aborted_records = segment.transactional and segment.cleaned is None
        if stable is None or not may_have_aborted_records:
            return ALL_VISIBLE, MAX_OFFSET
        stable_end = min(stable, end_offset(segment)) if segment.completed else stable  # within this segment
        stop = min(stable_end, offset + PAGE_RECORDS)
        # An entry that starts before `stop` is converted whole. One more page covers its records beyond `stop`.
        visibility_end = min(stable_end, stop + PAGE_RECORDS)
        visibility = await self._log.stream.history.decisions.visibility(segment, offset, visibility_end)
        return visibility, stop

    async def finish(self, read: SegmentRead, *, used_entries: int, next_offset: int) -> None:
        """End a read, of which the caller has used up the first `used_entries`.

        The other entries, and the place in the ledger or file, are kept for the read that starts at `next_offset`. A
        file is closed instead if its segment ends there.
        """
        source = read.source
        if isinstance(source, _LedgerRange):
            next_entry = read.entries[0].entry_id + used_entries
            self._ahead.keep((source.ledger_id, next_entry), read.entries[used_entries:])
            self._ahead.note_end(source.ledger_id, next_offset, next_entry)
        elif isinstance(source, ArchiveCursor):
            if next_offset < end_offset(read.segment):
                source.unread(read.offloaded[used_entries:])
                await self._archives.put(read.segment.ledger_id, next_offset, source)
            else:
                await source.close()

    def read_ahead(self, read: SegmentRead, bytes_per_fetch: int) -> None:
        """Start fetching the ledger entries that follow a read, in the background, for the consumer's next fetch.

        Does nothing if the read did not come from a ledger, or has reached the last readable entry.
        """
        ledger = read.source
        if not isinstance(ledger, _LedgerRange):
            return
        first = read.entries[-1].entry_id + 1
        if first >= ledger.end:
            return
        largest_entry = max(each.end - each.start for each in read.entries)
        size = max(self._ahead.read_size(bytes_per_fetch), largest_entry)  # a read returns at least one entry
        self._ahead.start((ledger.ledger_id, first), size, partial(self._read_entries, ledger, first, size))

    # --- ledgers ---

    async def _read_ledger(self, read: SegmentRead, cursor: SegmentCursor, max_bytes: int) -> None:
        """Fill in the entries of a read from the segment's ledger, or from those that were read ahead.

        Also sets `skip_to` if they are the last of a compacted segment, whose offsets may extend beyond its records.
        """
        segment = read.segment
        is_compacted = segment.survivors is not None
        if is_compacted and not segment.stored_records:  # compaction has removed every record
            read.skip_to = end_offset(segment)
            return

        readable = await self._readable_range(segment)
        # `finish` notes where each read has stopped. If one has stopped at this offset, that saves the search.
        previous_read = self._ahead.find_end(readable.ledger_id, read.offset)
        if previous_read is None:
            first_entry = await self._find_entry(cursor, readable, read.offset)
        else:
            first_entry = previous_read.next_entry
            read.is_sequential = previous_read.is_recent

        if first_entry < readable.end:  # false if compaction has kept no record from this offset on
            # Prefer the entries that `finish` or `read_ahead` has left in memory.
            read.entries = await self._ahead.take((readable.ledger_id, first_entry))
            if not read.entries:
                read.entries = await self._read_entries(readable, first_entry, max_bytes)
            read.source = readable
        no_entries_follow = first_entry + len(read.entries) >= readable.end
        if is_compacted and no_entries_follow:
            read.skip_to = end_offset(segment)  # compaction has removed the rest

    async def _readable_range(self, segment: SegmentMetadata) -> _LedgerRange:
        """Return a segment's ledger, and the end of the entries that may be read from it.

        A completed segment is readable to the end of its ledger. An open one is readable up to the entry at the high
        watermark, `log.last_entry`, which can be ahead of the last add confirmed that the ledger's reader knows.
        """
        log = self._log
        # If the high watermark is in another segment by now, the writer has left this one since it was looked up.
        has_rolled = not segment.completed and segment.number != log.last_entry.segment
        if has_rolled:
            # Treat it as completed. For this changed copy, `open_ledger` also opens a new reader, which knows the end.
            segment = replace(segment, completed=True)
        if segment.completed:
            end = known_end(await log.open_ledger(segment), segment)
        else:
            end = log.last_entry.entry + 1
        assert segment.stored_ledger_id is not None
        return _LedgerRange(segment, segment.stored_ledger_id, end)

    async def _read_entries(self, ledger: _LedgerRange, first: int, max_bytes: int) -> list[EntrySpan]:
        """Read at least one entry from the bookies, and about `max_bytes`."""
        reader = await self._log.open_ledger(ledger.segment)
        count = min(ledger.end - first, MAX_READ_ENTRIES)
        return await read_spans(reader, first, count, max(max_bytes, 1))

    async def _find_entry(self, cursor: SegmentCursor, ledger: _LedgerRange, offset: int) -> int:
        """Return the id of the entry that holds the record at an offset.

        If compaction has removed that record, return the id of the entry with the next record that it has kept.
        """
        segment = ledger.segment
        is_compacted = segment.survivors is not None
        # The cursor knows the different layout of a compacted segment, and needs no read for a segment's first offset.
        if is_compacted or offset == segment.sequence_id:
            return await cursor.entry_with(offset)
        # Search by interpolation in the ledger that the log has open. The cursor would open it again, which is slower.
        position = offset - segment.sequence_id + 1
        record_count = segment.records or self._log.end - segment.sequence_id  # `records` is 0 while it is open
        entry_ids = range(segment.first.entry, ledger.end)
        read_positions = partial(self._record_positions, segment)
        # `below` and `above` are the positions just outside these entries, from which the search guesses where to read.
        entry_id, _slot = await find_value(read_positions, entry_ids, position, below=0, above=record_count + 1)
        return entry_id

    async def _record_positions(self, segment: SegmentMetadata, entry_id: int) -> Sequence[int]:
        reader = await self._log.open_ledger(segment)
        [entry] = await reader.read_unconfirmed(entry_id, entry_id)
        return decode_stored(segment, entry).positions

    # --- offloaded files ---

    async def _archive_cursor(self, cursor: SegmentCursor, offset: int) -> ArchiveCursor | None:
        """Return the segment's offloaded file, open at or shortly before an offset, or None to read the ledger instead.

        The file is used if an earlier read has left it open at this offset, or if `cursor` has relocated to it.
        """
        segment = cursor.stored
        left_open = self._archives.take(segment.ledger_id, offset)
        if left_open is not None:
            return left_open
        if isinstance(cursor.place, ArchivedSegment):  # the ledger has failed, and `place` is now the file
            position = offset - segment.sequence_id + 1
            return ArchiveCursor(await cursor.place.entries_near(position))
        return None

    async def _read_archive(self, read: SegmentRead, archive: ArchiveCursor, max_bytes: int) -> None:
        """Fill in the entries of a read from an offloaded file.

        If there are any, the file stays open for `finish`. After an error, or if the file has no more entries, it is
        closed here. In the latter case the caller raises, so `finish` never gets the closed file.
        """
        position = read.offset - read.segment.sequence_id + 1
        try:
            read.offloaded = await archive.read(position, max_bytes)
        finally:
            if not read.offloaded:
                await archive.close()
        read.source = archive
        read.is_sequential = True  # a file is only read forwards


def _lacks(segment: SegmentMetadata, offset: int) -> bool:
    """Return whether a segment that starts at or before an offset has no retained record there."""
    is_beyond = segment.completed and offset >= end_offset(segment)
    return is_beyond or segment.truncation is Truncation.TRUNCATED
