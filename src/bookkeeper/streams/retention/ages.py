"""Bounds the completion times of segments without trusting a single clock (spec streams §10.3). No I/O.

A writer's completion time counts if the bookies confirmed its clock. For any other segment, the time at which retention
first saw it completed is an upper bound, and so is the confirmed time of a later segment.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace

from ...client.clocks import TOLERANCE_MS
from ..catalog.truncation_mark import Sightings
from ..formats.segment import SegmentMetadata

RESOLUTION = 100
"""Sightings are at least `max_age` divided by this apart, which bounds their number."""


def with_sighting(seen: Sightings, segments: Sequence[SegmentMetadata], now_ms: int, max_age: float) -> Sightings:
    """Return an updated copy of `seen`, the (segment number, time) pairs that record when retention first saw segments
    completed. These times give a segment's age when its stored completion time cannot be trusted."""
    seen = tuple(each for each in seen if each[1] <= now_ms)  # a later one is from a wrong clock
    newest = next((each for each in reversed(segments) if each.completed), None)
    if newest is None or _is_trusted(newest, now_ms):
        return seen
    if seen and (newest.number <= seen[-1][0] or now_ms - seen[-1][1] < max_age * 1000 / RESOLUTION):
        return seen
    expired = sum(time < now_ms - max_age * 1000 for _, time in seen)
    return (*seen[max(expired - 1, 0) :], (newest.number, now_ms - 1))


def with_safe_times(segments: Sequence[SegmentMetadata], seen: Sightings, now_ms: int) -> list[SegmentMetadata]:
    """Return the segments with each untrusted completion time replaced by an upper bound, so none expires too early."""
    found, bound = [], now_ms
    for segment in reversed(segments):
        if _is_trusted(segment, now_ms):
            bound = min(bound, segment.completed_ms)
        elif segment.completed:
            index = bisect_left(seen, (segment.last_number,))
            bound = min(bound, seen[index][1]) if index < len(seen) else bound
            claimed = segment.completed_ms if segment.completed_ms <= now_ms else bound
            segment = replace(segment, completed_ms=max(claimed, bound))
        found.append(segment)
    return found[::-1]


def _is_trusted(segment: SegmentMetadata, now_ms: int) -> bool:
    return segment.completed and segment.time_confirmed and segment.completed_ms <= now_ms + TOLERANCE_MS
