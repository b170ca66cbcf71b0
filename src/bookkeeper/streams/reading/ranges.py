"""Maps a range of stream positions to the ledgers and files that hold its records. No I/O.

`seek.RangePlanner` loads a `Layout`, so that other processes can read its ranges in parallel (spec streams §17.4).

A layout's positions are meant for checkpoints. Each includes the id of the ledger that holds the preceding record, so
that a resumed read can detect a recreated stream, even if Java or an earlier release recreated it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from ...metadata.ledger_metadata import LedgerMetadata
from ..catalog.offloads import Offloaded
from ..dlsn import DLSN, position_text
from ..formats.first_entry import legacy_tag, verifiable, with_own_ledger
from ..formats.segment import SegmentMetadata, Survivors
from ..segments.tags import (
    LOST_WITH_SITE,
    end_tag,
    follows_cut,
    is_beyond_cut,
    is_from_other_history,
    ledger_ids,
    ledger_in,
)
from .segment_list import first_retained


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A ledger's metadata, last readable entry and size, captured when a read is planned."""

    metadata: LedgerMetadata
    last: int
    """The id of the last readable entry; -1 for an empty ledger."""
    bytes: int
    """The payload size up to and including that entry."""

    @property
    def ledger_id(self) -> int:
        return self.metadata.ledger_id

    @property
    def last_add_confirmed(self) -> int:
        return self.last


@dataclass(frozen=True, slots=True)
class Extent:
    """The readable entries of one segment, and the ledger or file to read them from."""

    segment: SegmentMetadata
    entries: int | None = None
    """The number of readable entries; None if the segment was not measured, because it is not needed."""
    final: bool = False
    """Whether reading may continue in the next segment. An empty open segment may be removed and its number reused."""
    bytes: int = 0
    records: int = 0
    """The number of records; 0 while the segment is open."""
    source: Snapshot | Offloaded | Survivors | None = None
    """After compaction, `entries` still counts the original entries, but `bytes` and `records` only the survivors."""

    @property
    def entry_bytes(self) -> float:
        """The average payload size of an entry."""
        return self.bytes / self.entries if self.entries else 0.0

    @property
    def entry_records(self) -> float:
        """The average number of records in an entry; 1 if that is unknown."""
        return self.records / self.entries if self.records and self.entries else 1.0


class SegmentRange(NamedTuple):
    """The entries `first` to `last` of one segment. Those of a merged segment are counted through all its members."""

    extent: Extent
    first: int
    last: int
    first_slot: int
    """The first record to read in entry `first`."""
    stop_slot: int | None = None
    """The first record to omit in entry `last`; None reads it to the end."""

    @property
    def entries(self) -> int:
        return self.last - self.first + 1


class Layout:
    """A snapshot of a stream for planning reads: each segment's readable entries, and where they are stored."""

    def __init__(self, extents: Sequence[Extent]) -> None:
        self.extents = extents
        self.segments = [extent.segment for extent in extents]

    def _index(self, number: int) -> int:
        return bisect_left(self.segments, number, key=attrgetter("last_number"))

    def at(self, number: int) -> Extent | None:
        """Return the readable entries and location of the segment with this number, if it is listed."""
        index = self._index(number)
        return self.extents[index] if index < len(self.extents) and self.segments[index].number <= number else None

    def _ledger(self, number: int) -> int | None:
        return None if (extent := self.at(number)) is None else extent.segment.ledger_of(number)

    def position(self, number: int, entry: int, slot: int = 0) -> DLSN:
        """Return the DLSN of a segment number, entry and slot, for use in a checkpoint. It includes a ledger id, if
        known, so that a later metadata restore or re-creation of the stream can be detected."""
        extent, own, previous = self.at(number), self._ledger(number), self._ledger(number - 1)
        holder = own if entry else previous
        if slot and None in (own, holder):  # in the stream's first entry, only its own ledger identifies a position
            holder = own
        before = None if entry or slot else self.at(number - 1)
        if before is not None and before.segment.is_cut_short:
            holder = end_tag(before.segment)
        position = DLSN(number, entry, slot).tagged(holder)
        if extent and number > 1 and not entry and (slot or (previous is None and extent.segment.completed)):
            return with_own_ledger(position, own)
        return position

    def first_from(self, position: DLSN) -> DLSN:
        """Return the first untruncated position from `position` on. If there is none, return the position at which the
        stream's next segment will start."""
        return self.position(*first_retained(self.segments, position))

    @property
    def earliest(self) -> DLSN:
        return self.first_from(DLSN(0, 0, 0))

    @property
    def latest(self) -> DLSN:
        """The position after the stream's last readable record, even if retention has left gaps before it."""
        end = self.end(self.earliest)
        while (following := self.resume(end)[0]) > end:
            end = self.end(following)
        return end

    def end(self, start: DLSN) -> DLSN:
        """Return the position at which a read from `start` must stop: the end of the contiguous readable records."""
        reached = start
        for extent in self.extents[self._index(start.segment) :]:
            if extent.entries is None or extent.segment.number > reached.segment:
                break
            reached = max(reached, _before_entry(extent, extent.entries))
        return start if reached == start else self.position(*reached)

    def after_entries(self, ranges: Sequence[SegmentRange], count: int) -> DLSN:
        """Return the position reached by reading `count` entries from `ranges`, which must have at least that many."""
        for each in ranges:
            if count <= each.entries:
                break
            count -= each.entries
        return self.position(*_before_entry(each.extent, each.first + count))

    def between(self, start: DLSN, end: DLSN) -> list[SegmentRange]:
        """Return the readable ranges from `start` to before `end`."""
        found = []
        for extent in self.extents[self._index(start.segment) : self._index(end.segment) + 1]:
            segment, stop = extent.segment, (extent.entries or 0, 0)
            if end.segment <= segment.last_number:
                stop = min(stop, segment.address(end))
            if (first := segment.address(start)) < stop:
                last = stop[0] if stop[1] else stop[0] - 1
                found.append(SegmentRange(extent, first[0], last, first[1], stop[1] or None))
        return found

    def anchored(self, position: DLSN) -> DLSN:
        """Return the position to use when checking a checkpoint for staleness."""
        return position if self.at(position.segment) is None else verifiable(position)

    def is_stale(self, position: DLSN) -> bool:
        """Return whether a metadata restore or a re-creation of the stream has made a position invalid."""
        return is_from_other_history(self.segments, self.anchored(position))

    def _first_unseen(self, stale: DLSN) -> DLSN:
        """Return the start of the first segment that was written after a position became stale."""
        if is_beyond_cut(self.segments, self.anchored(stale)):
            return DLSN(stale.segment + (self.anchored(stale)[1:] > (0, 0)), 0, 0)
        # Ledger ids need not ascend along a stream, but all new ones are higher than the tag.
        highest = max(ledger_in(stale.tag or 0), ledger_in(legacy_tag(stale) or 0))
        read = (number for number, ledger_id in ledger_ids(self.segments) if ledger_id <= highest)
        return DLSN(max((each for each in read if each < stale.segment), default=0) + 1, 0, 0)

    def resume(self, start: DLSN) -> tuple[DLSN, str | None]:
        """Return the position at which a read checkpointed at `start` can resume, and a message that explains why
        records may be skipped or repeated, for example after a truncation. The message is None if `start` is valid."""
        text, own = position_text(DLSN(*start)), self.at(start.segment)
        if self.is_stale(start):
            unseen = self._first_unseen(start)
            why = f"the metadata was restored, or the stream was deleted and recreated, after the query reached {text}"
            if follows_cut(self.segments, unseen):
                why = f"the query has reached {text}, which is {LOST_WITH_SITE}"
            return self.first_from(unseen), why
        first = first_retained(self.segments, start)
        if start.segment > first.segment or (own is not None and _lacks_entry(own, start)):
            return self.earliest, f"it ends before {text}: the position is wrong, or it was deleted and recreated"
        if first <= start or (self.at(first.segment) is None and start >= self.earliest):  # no record follows the gap
            return start, None
        why = f"the data at {text} was truncated; the first available position is {position_text(first)}"
        return self.position(*first), why if start < self.earliest else f"segment {start.segment} is missing"


def _before_entry(extent: Extent, entry: int) -> DLSN:
    """Return the position just before an entry. The end of a finished segment is expressed as the start of the
    following one, so that the position stays valid after retention deletes the finished segment."""
    return extent.segment.following if extent.final and entry == extent.entries else extent.segment.position(entry)


def _lacks_entry(extent: Extent, position: DLSN) -> bool:
    """Return whether a position lies beyond the readable entries of its segment."""
    if extent.entries is None or extent.segment.merged is None:
        return extent.entries is not None and position.entry > extent.entries
    starts, index = extent.segment.members.entries, position.segment - extent.segment.number
    return position.entry > starts[index + 1] - starts[index]
