"""Works out how a truncation changes the metadata of segments (spec streams §10.1). No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from ..dlsn import DLSN
from .segment import FIRST_NUMBERED, FIRST_WITH_TRUNCATION, SegmentMetadata, Truncation


def flag_changes(segments: Sequence[SegmentMetadata], before: DLSN) -> list[tuple[SegmentMetadata, SegmentMetadata]]:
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
    changed = {old.number: new for old, new in flag_changes(segments, before)}
    return [changed.get(segment.number, segment) for segment in segments]


def _flagged(segment: SegmentMetadata, before: DLSN) -> SegmentMetadata:
    """Return a segment's metadata with its truncation flags set. No flag is ever undone.

    `before` is the position of the first record to keep, which may lie in any segment of the stream.
    """
    if segment.truncation is Truncation.TRUNCATED:
        return segment
    if segment.version < FIRST_NUMBERED:
        return segment  # this old format has no segment number to compare the position with
    if before.segment < segment.number:
        return segment  # all its records stay

    last_position = segment.position(segment.last_entry, segment.last_slot)
    is_earlier_segment = before.segment > segment.last_number  # a merged segment spans `number` to `last_number`
    loses_all_records = is_earlier_segment or last_position < before
    if loses_all_records:
        return segment.truncate(before=None)  # None flags the whole segment

    # The first record to keep is in this segment.
    if segment.version < FIRST_WITH_TRUNCATION:
        return segment  # this old format has no field for a first position, so it is flagged whole or not at all
    hides_more_records = segment.first < before  # `first` is the first position that is not truncated yet
    if hides_more_records:
        return segment.truncate(before)
    return segment
