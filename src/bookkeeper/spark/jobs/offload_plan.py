"""Decides which segments an offload copies and deletes. The dry run reports this plan, and the real run executes it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ...streams.catalog.offloads import Offloaded
from ...streams.dlsn import DLSN
from ...streams.formats.segment import SegmentMetadata, Truncation
from ...streams.retention.choice import MIN_KEPT


class Deletion(NamedTuple):
    """The oldest segments of a stream, whose ledgers an offload job plans to delete."""

    segments: list[SegmentMetadata]
    reason: str | None
    """Why the stream's next segment keeps its ledger; None if there is no further segment."""


def wanted(
    segments: Sequence[SegmentMetadata], done: Iterable[int], completed_before: int, keep: int
) -> list[SegmentMetadata]:
    """Return the segments to offload: those completed by the time `completed_before`, except the `keep` newest, fully
    truncated ones, and those already offloaded (`done`)."""
    skipped = {*done, *_newest(segments, keep)}
    return [
        segment
        for segment in segments
        if segment.completed
        and segment.number > 0
        and segment.number not in skipped
        and segment.completed_ms <= completed_before
        and segment.truncation is not Truncation.TRUNCATED
    ]


def deletion(
    segments: Sequence[SegmentMetadata],
    index: Mapping[int, Offloaded],
    completed_before: int,
    keep: int,
    unread: DLSN | None,
) -> Deletion:
    """Return the oldest segments whose ledgers may be deleted after the offload. Truncated segments need no copy.

    - `unread`: the position of the slowest subscriber; None without subscribers.
    """
    kept, last = _newest(segments, keep), _newest(segments, MIN_KEPT)
    for count, segment in enumerate(segments):
        copy = index.get(segment.number)
        obstacles = (
            (not segment.completed, "it is still being written"),
            (segment.number == 0, "its format is too old to be offloaded"),
            (segment.number in kept, f"it is among the newest {keep} completed segments"),
            (segment.number in last, "a stream always keeps its newest completed segment"),
            (segment.completed_ms > completed_before, "it is not old enough"),
            (unread is not None and unread.segment <= segment.number, "a subscriber has not read past it"),
            (copy is not None and copy.segment.ledger_id != segment.ledger_id, "its file is of another ledger"),
        )
        for applies, reason in obstacles:
            if applies:
                return Deletion(list(segments[:count]), reason)
    return Deletion(list(segments), None)


def _newest(segments: Sequence[SegmentMetadata], count: int) -> set[int]:
    return set([segment.number for segment in reversed(segments) if segment.completed][:count])
