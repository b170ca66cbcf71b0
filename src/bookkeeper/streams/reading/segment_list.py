"""Look-ups in a stream's ordered list of segments (spec streams §9.1, §9.3). Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from ..dlsn import DLSN, position_text
from ..errors import TruncatedError
from ..formats.segment import FIRST_WITH_SEQUENCE, SegmentMetadata, Truncation
from ..segments.store import segments_from, start_sequence_id
from ..segments.tags import issued, tagged_in


@dataclass(frozen=True, slots=True)
class Start:
    """A position at which reading can start, and the segment that holds it."""

    segment: SegmentMetadata
    position: DLSN


def find_start(segments: Sequence[SegmentMetadata], position: DLSN, *, ignore_truncation: bool = False) -> Start | None:
    """Return the first untruncated position at or after `position`, with its segment; None if there is none yet."""
    for segment in segments_from(segments, position.segment):
        if ignore_truncation:
            return Start(numbered(segments, segment), max(position, DLSN(segment.number, 0, 0)))
        if segment.truncation is not Truncation.TRUNCATED:
            return Start(numbered(segments, segment), max(position, segment.first))
    return None


def past_emptied(segments: Sequence[SegmentMetadata], position: DLSN) -> DLSN:
    """Return a read position advanced past segments that compaction emptied. The last segment is never skipped."""
    passed = None
    for segment in segments_from(segments, position.segment):
        if segment.survivors is None or segment.survivors.records or segment is segments[-1]:
            break
        passed = segment
    return position if passed is None else past(passed)


def past(segment: SegmentMetadata) -> DLSN:
    """Return the position, with its tag, of a reader that has read all of a segment."""
    return tagged_in(segment, segment.following)


def version_of(segments: Iterable[SegmentMetadata], segment: SegmentMetadata) -> SegmentMetadata | None:
    """Return the segment's present metadata, or that of the segment into which it was merged, if it is listed."""
    return next((each for each in segments if each.holds(segment)), None)


def still_retained(segments: Iterable[SegmentMetadata], segment: SegmentMetadata) -> SegmentMetadata | None:
    """Like `version_of`, but return None if all of the segment's records are truncated."""
    found = version_of(segments, segment)
    if found is None or found.truncation is Truncation.TRUNCATED or found.first >= segment.following:
        return None
    return found


def retained(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Return the segments that are not fully truncated."""
    return [segment for segment in segments if segment.truncation is not Truncation.TRUNCATED]


def first_retained(segments: Sequence[SegmentMetadata], position: DLSN) -> DLSN:
    """Return the first position at or after `position` that has not been truncated. If `segments` has no such position,
    return the position at which the stream's next segment will start."""
    start = find_start(segments, position)
    return after(segments) if start is None else start.position


def was_removed_empty(segments: Sequence[SegmentMetadata], begun: SegmentMetadata) -> bool:
    """Return whether an open segment's ledger is missing because the segment was empty and was removed.

    The other possible cause is retention, which always leaves a later segment in the list.
    """
    if begun.completed:
        return False
    if (segment := version_of(segments, begun)) is not None:
        return not segment.completed
    successor = next(segments_from(segments, begun.number), None)
    return successor is None or successor.number <= begun.number


def numbered(segments: Sequence[SegmentMetadata], segment: SegmentMetadata) -> SegmentMetadata:
    """Return a segment's metadata with its first sequence id filled in, unless the previous segment is still open."""
    if segment.completed or segment.version < FIRST_WITH_SEQUENCE:
        return segment
    before = next((other for other in segments if other.last_number == segment.number - 1), None)
    if before is not None and not before.completed:
        return segment
    return replace(segment, start_sequence_id=start_sequence_id(segments, segment.number))


def with_offsets(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Return the segments whose first offset follows from the metadata. Those of old Java writers have none."""
    known = (numbered(segments, segment) for segment in segments)
    return [segment for segment in known if segment.sequence_id >= 0]


def has_gap(segments: Sequence[SegmentMetadata]) -> bool:
    """Return whether a list omits segments between its first and its last."""
    return any(after.number > before.last_number + 1 for before, after in pairwise(segments))


def missing_ids(segments: Sequence[SegmentMetadata]) -> list[range]:
    """Return the sequence ids after a complete list's first retained record that no retained segment has."""
    known = with_offsets(segments)
    kept = retained(known)
    if not kept:
        return []
    starts = [each.sequence_id for each in kept[1:]]
    starts.append(known[-1].sequence_id + known[-1].records)
    gaps = (range(each.sequence_id + each.records, start) for each, start in zip(kept, starts, strict=True))
    return [gap for gap in gaps if gap]


def lacks_number(segment: SegmentMetadata) -> bool:
    """Return whether the sequence id of an in-progress segment's first record has yet to be determined."""
    return not segment.completed and segment.version >= FIRST_WITH_SEQUENCE and segment.start_sequence_id == -1


def find_txid(segments: Sequence[SegmentMetadata], txid: int) -> DLSN:
    """Return the start of the segment that holds the first record with at least the given transaction id. If there is
    no such record, return the start of the segment after the last. Assumes that transaction ids never decrease."""
    for segment in segments:
        left = segment.truncation is not Truncation.TRUNCATED
        if left and (not segment.completed or (segment.records > 0 and segment.last_txid >= txid)):
            return segment.first
    return after(segments)


def after(segments: Sequence[SegmentMetadata]) -> DLSN:
    """Return the position just after all of `segments`, where the stream's next segment will start."""
    return segments[-1].following if segments else DLSN(1, 0, 0)


def truncated_error(segments: Sequence[SegmentMetadata], position: DLSN) -> TruncatedError:
    """Return the error for a read from a truncated position."""
    first = issued(segments, first_retained(segments, position))
    return TruncatedError(
        f"cannot read from {position_text(position)}: the stream was truncated and continues at "
        f"{position_text(first)}; start there, or pass skip_truncated=True (--skip-truncated)",
        str(first),
    )


def missing_ledger(segments: Sequence[SegmentMetadata], segment: SegmentMetadata) -> TruncatedError:
    """Return the error for a retained segment whose ledger does not exist."""
    return TruncatedError(
        f"ledger {segment.stored_ledger_id} of segment {segment.number} was removed before it was read; run "
        "`bookkeeper stream verify`, or pass skip_lost=True (--skip-lost)",
        truncated_error(segments, segment.following).first_available,
    )
