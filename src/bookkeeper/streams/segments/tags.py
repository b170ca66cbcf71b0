"""Keeps record positions unique when segment numbers are reused after a metadata restore (spec streams §5.6). No I/O.

Java requires contiguous segment numbers, so they cannot skip ahead after a restore as ledger ids do. Instead, the first
segment whose number may have been used before is flagged `TAGGED`, as are all later ones. Positions in these segments
carry a *tag*: the segment's ledger id, which is never reused. Other positions keep Java's text format.

A position's *anchor* is the segment of the preceding record. If the segment that now has the anchor's number has a
different tag than the position, the position refers to records that no longer exist.

A segment that was *cut short* by the loss of a site keeps its ledger id, so positions beyond its end have the right
tag. They are stale all the same. That includes the start of the next segment, whose holder has read to the earlier
site's end. So the new site issues that position with another tag, the segment's *end tag*.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ...metadata.stores.id_blocks import BLOCK_BITS, LAST_INITIAL_BLOCK
from ..dlsn import DLSN, UNTAGGED, position_text
from ..errors import StalePositionError
from ..formats.segment import SegmentMetadata
from .store import segments_from

LOST_WITH_SITE = "beyond the point from which this site was recovered, so the records just before it may be lost"

_END_BIT = 1 << 62
"""Turns a ledger id into an end tag. No counter issues such an id."""


def end_tag(segment: SegmentMetadata) -> int:
    assert segment.is_cut_short
    return segment.ledger_id | _END_BIT


def ledger_in(tag: int) -> int:
    """Return the ledger id in a tag, which may be an end tag."""
    return tag if tag == UNTAGGED else tag & ~_END_BIT


def needs_tag(previous: SegmentMetadata | None, ledger_id: int) -> bool:
    """Return whether a new segment's positions must include its ledger id, because its number may have been used
    before. This holds for the first segment after a metadata restore and for all later ones."""
    if previous is not None and previous.tag is not None:
        return True
    same_block = previous is not None and previous.ledger_id >> BLOCK_BITS == ledger_id >> BLOCK_BITS
    return follows_restore(ledger_id) and not same_block


def follows_restore(ledger_id: int) -> bool:
    """Return whether a ledger id is in the range that is allocated only after a restore from a metadata backup."""
    return ledger_id >> BLOCK_BITS > LAST_INITIAL_BLOCK


def issued(segments: Sequence[SegmentMetadata], position: DLSN) -> DLSN:
    """Return the position with `DLSN.tag` identifying the segment of the preceding record, so that the position can be
    recognised as stale if a metadata restore replaces that segment.

    If that segment was the last one deleted, the oldest remaining one is used. Any other unknown segment leaves the
    position unchanged.
    """
    number = _anchor(position)
    anchor = _numbered(segments, number + bool(segments and 0 < number == segments[0].number - 1))
    return position if anchor is None else _issue(anchor, position)


def tagged_in(segment: SegmentMetadata, position: DLSN) -> DLSN:
    """Return a position in a segment or at its end, with the tag that a reader of that segment has there."""
    return _issue(segment.member(min(max(_anchor(position), segment.number), segment.last_number)), position)


def _issue(anchor: SegmentMetadata, position: DLSN) -> DLSN:
    if anchor.is_cut_short and position == anchor.following:
        return position.tagged(end_tag(anchor))
    return anchor.position_type(*position)


def is_beyond_cut(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether an earlier site has issued a position after the end of a segment that was cut short."""
    anchor = _numbered(segments, _anchor(position))
    if anchor is None or not anchor.is_cut_short or position.tag is None:
        return False
    return _issued_by(anchor, position.tag) and position > (anchor.number, anchor.last_entry + 1, 0)


def is_from_other_history(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether a position refers to segments that a metadata restore or a re-creation of the stream discarded.

    A reader waiting past the stream's end must check again after a new segment appears: until then, a discarded
    position that carries no ledger id cannot be detected.
    """
    tag, number = position.tag, _anchor(position)
    if tag is None or number < 1:
        return False
    if _numbered(segments, number) is not None:
        return not has_issuer(segments, position)
    if segments and number < segments[-1].last_number:
        return False  # deleted: the truncation rules decide
    return tag != UNTAGGED or (bool(segments) and (segments[-1].tag is not None or segments[-1].is_cut_short))


def _first_new_segment(segments: Sequence[SegmentMetadata], position: DLSN) -> int:
    """Return the number of the first segment written after the metadata restore or stream re-creation that invalidated
    a position. That segment may not exist yet."""
    tag = position.tag
    assert tag is not None
    if tag == UNTAGGED:
        newer = (each.number for each in segments if each.tag is not None)
    else:
        newer = (number for number, ledger_id in ledger_ids(segments) if ledger_id > ledger_in(tag))
    return next(newer, segments[-1].last_number + 1 if segments else 1)


def ledger_ids(segments: Sequence[SegmentMetadata]) -> Iterator[tuple[int, int]]:
    """Yield the number and the original ledger id of each segment, including the members of merged ones."""
    for each in segments:
        yield from enumerate([each.ledger_id] if each.merged is None else each.members.ledger_ids, each.number)


def first_unseen(segments: Sequence[SegmentMetadata], position: DLSN) -> DLSN | None:
    """Return where a reader should resume if a metadata restore or a re-creation of the stream has invalidated its
    position. Return None if the position is still valid."""
    if not is_from_other_history(segments, position):
        return None
    if is_beyond_cut(segments, position):
        return issued(segments, DLSN(_anchor(position) + 1, 0, 0))
    first = _first_new_segment(segments, position)
    return None if position == (first, 0, 0) else issued(segments, DLSN(min(first, position.segment), 0, 0))


def has_issuer(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether a position came from these segments, and not from ones lost in a metadata restore. The ledger id
    in the position must match the segment that it points into, or the segment of the preceding record."""
    tag, numbers = position.tag, (_anchor(position), position.segment)
    if tag is None or is_beyond_cut(segments, position):
        return False
    return any(_issued_by(_numbered(segments, number), ledger_in(tag)) for number in numbers)


def follows_cut(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether a position is the first one after a segment that was cut short."""
    anchor = _numbered(segments, _anchor(position))
    return anchor is not None and anchor.is_cut_short and position == anchor.following


def check_position(segments: Sequence[SegmentMetadata], position: DLSN) -> None:
    """Raise `StalePositionError` if a metadata restore or a re-creation of the stream invalidated the position."""
    if (resume := first_unseen(segments, position)) is None:
        return
    if follows_cut(segments, resume):
        raise StalePositionError(
            f"position {position_text(position)} is {LOST_WITH_SITE}. The new records start at {position_text(resume)}",
            str(resume),
        )
    present = issued(segments, position)
    hint = f"; in the present stream these numbers are {position_text(present)}" if present.tag != position.tag else ""
    purged = segments and resume.segment == segments[0].number > 1
    records = "Some new records may have been truncated; the others" if purged else "The new records"
    raise StalePositionError(
        f"position {position_text(position)} is not from this stream's history: the metadata was restored, or the "
        f"stream was deleted and created again. {records} start at {position_text(resume)}{hint}",
        str(resume),
    )


def is_reached(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether a reader's position is still within the stream, which a metadata restore may have rolled back."""
    last = segments[-1].last_number if segments else 0
    return _anchor(position) <= last and first_unseen(segments, position) is None


def follows_purged_anchor(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether the record before a position was in the segment that retention deleted last. In that case the
    segment list alone cannot show whether the position is stale."""
    first = segments[0] if segments else None
    if first is None or first.tag is None or position.tag in (None, first.tag):
        return False
    if position.tag is not None and position.tag != ledger_in(position.tag):  # only this history has issued it
        return False
    return _anchor(position) == first.number - 1 > 0


def _anchor(position: DLSN) -> int:
    return position.segment if position[1:] > (0, 0) else position.segment - 1


def _numbered(segments: Sequence[SegmentMetadata], number: int) -> SegmentMetadata | None:
    found = next(segments_from(segments, number), None)
    return found.member(number) if found is not None and found.number <= number else None


def _issued_by(segment: SegmentMetadata | None, tag: int) -> bool:
    return segment is not None and (segment.tag is None if tag == UNTAGGED else segment.ledger_id == tag)
