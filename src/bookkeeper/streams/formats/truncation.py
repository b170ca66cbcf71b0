"""Works out how a truncation changes the metadata of segments (spec streams §10.1). No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from ..dlsn import DLSN
from .segment import FIRST_NUMBERED, FIRST_WITH_TRUNCATION, SegmentMetadata, Truncation


def marks(segments: Sequence[SegmentMetadata], before: DLSN) -> list[tuple[SegmentMetadata, SegmentMetadata]]:
    """Return the old and new metadata of each segment that truncation before a position changes, oldest first."""
    changes = []
    for segment in segments:
        if not segment.completed:
            break  # truncation stops at the first open segment
        flagged = _flagged(segment, before)
        if flagged != segment:
            changes.append((segment, flagged))
    return changes


def marked(segments: Sequence[SegmentMetadata], before: DLSN) -> list[SegmentMetadata]:
    """Return the metadata of these completed segments, with the records before a position flagged as truncated."""
    changed = {old.number: new for old, new in marks(segments, before)}
    return [changed.get(segment.number, segment) for segment in segments]


def _flagged(segment: SegmentMetadata, before: DLSN) -> SegmentMetadata:
    """Return a segment's metadata with its records before `before` flagged as truncated. No flag is ever undone."""
    if segment.truncation is Truncation.TRUNCATED:
        return segment
    if segment.version < FIRST_NUMBERED:
        return segment  # this old format has no segment number to compare the position with
    if before.segment < segment.number:
        return segment  # all its records stay

    last_record = segment.position(segment.last_entry, segment.last_slot)
    cut_is_in_later_segment = before.segment > segment.last_number  # a merged segment has several numbers
    loses_all_records = cut_is_in_later_segment or last_record < before
    if loses_all_records:
        return segment.truncate(before=None)  # None flags the whole segment
    can_be_partly_truncated = segment.version >= FIRST_WITH_TRUNCATION
    hides_more_records = segment.first < before  # `first` is the first position that is not truncated yet
    if can_be_partly_truncated and hides_more_records:
        return segment.truncate(before)
    return segment
