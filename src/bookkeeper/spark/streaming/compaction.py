"""Detects that compaction may have removed a deletion before a query read it (spec streams §17.4).

A segment's first compaction removes the earlier records of the keys that it deletes. Its tombstones follow after the
policy's `delete_retention`. So a query keeps a deleted key only if it began before that first compaction, and reaches
the segment after the tombstones have expired. The query's offsets carry what is needed to tell.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ... import Namespace
from ...errors import StreamNotFoundError
from ...runtime.concurrency import gather_bounded
from ...streams.dlsn import DLSN
from ...streams.formats.segment import SegmentMetadata
from ...streams.reading.ranges import Layout
from ..planning import AT_ONCE
from .offsets import Offset


class CompactionWatch:
    """Compares a query's offsets with the compacted segments of its streams."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._is_compacted: dict[str, bool] = {}

    async def annotated(self, start: Offset, end: Offset, layouts: Mapping[str, Layout], *, held: bool) -> Offset:
        """Return a batch's end with the state of compaction. With `held`, a subscriber keeps compaction behind."""
        found = dict(start.compacted)
        for name in layouts.keys() & (end.initial or {}).keys():
            ends = (segment.following.segment for segment in layouts[name].segments if segment.cleaned)
            found[name] = max(ends, default=0)
        compacted = {name: found[name] for name, at in end.positions.items() if at.segment < found.get(name, 0)}
        end = replace(end, compacted=compacted)
        if held or not any(await gather_bounded(self._has_compaction, layouts, AT_ONCE)):
            return end
        if any(_compacted_since(end, name, layout) for name, layout in layouts.items()):
            return replace(end, ahead_ms=start.ahead_ms)
        now = await self._namespace.context.ledgers.clock.bounds()
        return replace(end, ahead_ms=now.earliest)

    async def _has_compaction(self, name: str) -> bool:
        if name not in self._is_compacted:
            try:
                policy = await self._namespace.policy(name)
            except StreamNotFoundError:  # planning the batch reports that
                return False
            self._is_compacted[name] = policy.compaction is not None
        return self._is_compacted[name]

    async def may_lack_deletions(self, name: str, layout: Layout, start: Offset, end: DLSN) -> bool:
        """Return whether tombstones may have expired in the part of a stream that a batch reads."""
        thinned = [
            segment
            for segment in _compacted_since(start, name, layout)
            if DLSN(segment.number, 0, 0) < end and segment.stored_records < segment.records
        ]
        if not thinned:
            return False
        policy = (await self._namespace.policy(name)).compaction
        if policy is None:  # the time for which it kept tombstones is no longer known
            return True
        compacted_ms = min(_first_compaction_ms(segment, start) for segment in thinned)
        now = await self._namespace.context.ledgers.clock.bounds()
        return compacted_ms + policy.delete_retention * 1000 <= now.latest


def unaffected_until(offset: Offset, name: str) -> DLSN:
    """Return the position before which a query has read a stream, or found it compacted at its start."""
    return max(offset.positions[name], DLSN(offset.compacted.get(name, 0), 0, 0))


def _compacted_since(offset: Offset, name: str, layout: Layout) -> list[SegmentMetadata]:
    """Return the unread segments that were first compacted after the query began."""
    position = unaffected_until(offset, name)
    return [segment for segment in layout.segments if segment.cleaned and segment.end > position]


def _first_compaction_ms(segment: SegmentMetadata, reached: Offset) -> int:
    """Return the earliest time at which a segment's unread records can have been compacted."""
    assert segment.cleaned is not None
    if segment.merged is None:
        return segment.cleaned.time_ms
    return max(segment.merged.first_completed_ms, reached.ahead_ms or 0)  # it has only a late member's time
