"""Finds where a size-limited micro-batch ends in each stream, if necessary within an entry.

An entry can hold thousands of records. If a batch took whole entries, one stream would run ahead, and a watermark would
drop the other streams' rows. Unread records are counted by reading the first and last unread entries. Counts in
offloaded segments are estimated: the driver would have to scan a file per batch, and lacks the storage credentials.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import NamedTuple

from ...errors import BookKeeperError
from ...runtime.concurrency import gather_bounded
from ...streams.dlsn import DLSN
from ...streams.formats.segment import Survivors
from ...streams.reading.ranges import Layout, SegmentRange, Snapshot
from ...streams.reading.seek import RangePlanner
from ..planning import AT_ONCE
from .admission import Backlog, Cost, Limits, entry_shares, record_shares
from .offsets import Positions

log = logging.getLogger(__name__)


class _Unread(NamedTuple):
    """The unread records of one segment."""

    range: SegmentRange
    records: int
    before: int | None = None
    """The number of the segment's records before the unread ones; None if the counts are estimated."""

    @property
    def cost(self) -> Cost:
        extent = self.range.extent
        entries = self.records / extent.entry_records if extent.records else self.range.entries
        return entries, entries * extent.entry_bytes, self.records


def share_entries(layouts: Mapping[str, Layout], starts: Positions, ends: Positions, limits: Limits) -> Positions:
    """Divide a micro-batch's size limits among streams in whole entries, and return each stream's end position."""
    ranges = {name: layout.between(starts[name], ends[name]) for name, layout in layouts.items()}
    backlogs = {
        name: [Backlog(each.entries, each.extent.entry_bytes, each.extent.entry_records) for each in some]
        for name, some in ranges.items()
    }
    limited = dict(ends)
    for name, share in entry_shares(backlogs, limits).items():
        if share < sum(each.entries for each in ranges[name]):
            limited[name] = layouts[name].after_entries(ranges[name], share) if share else starts[name]
    return limited


async def share_records(
    streams: Mapping[str, RangePlanner], starts: Positions, ends: Positions, limits: Limits
) -> Positions:
    """Divide a micro-batch's size limits among streams in single records, and return each stream's end position."""
    counted = await gather_bounded(lambda name: _count(name, streams[name], starts[name], ends[name]), streams, AT_ONCE)
    parts = dict(zip(streams, counted, strict=True))
    shares = record_shares({name: [part.cost for part in some] for name, some in parts.items()}, limits)

    async def cut(name: str) -> DLSN:
        share = shares[name]
        for part in parts[name]:
            if share < part.records:
                position = await _after(name, streams[name], part, share) if shares[name] else starts[name]
                return max(starts[name], min(position, ends[name]))  # compaction may have changed the counts
            share -= part.records
        return ends[name]

    return {**ends, **dict(zip(streams, await gather_bounded(cut, streams, AT_ONCE), strict=True))}


async def count_records(streams: Mapping[str, RangePlanner], starts: Positions, ends: Positions) -> int:
    """Count the records between two positions of each stream."""
    counted = await gather_bounded(lambda name: _count(name, streams[name], starts[name], ends[name]), streams, AT_ONCE)
    return sum(part.records for parts in counted for part in parts)


async def _count(name: str, stream: RangePlanner, start: DLSN, end: DLSN) -> list[_Unread]:
    parts, history = [], stream.history
    for each in stream.layout.between(start, end):
        if isinstance(each.extent.source, Snapshot | Survivors):
            try:
                before = await history.cursor(each.extent.segment).stored_before(start)
                parts.append(
                    _Unread(each, max(await history.cursor(each.extent.segment).stored_before(end) - before, 0), before)
                )
                continue
            except BookKeeperError as error:  # the tasks retry, and decide whether data is lost
                log.warning("%s: cannot count the unread records, so the batch size is estimated: %s", name, error)
        parts.append(_Unread(each, max(1, round(each.entries * each.extent.entry_records - each.first_slot))))
    return parts


async def _after(name: str, stream: RangePlanner, part: _Unread, records: int) -> DLSN:
    """Return the position at which a micro-batch ends if it takes this many of a segment's unread records."""
    layout, unread, segment = stream.layout, part.range, part.range.extent.segment
    if not records:
        return layout.position(*segment.position(unread.first, unread.first_slot))
    if part.before is not None:
        try:
            return layout.position(*await stream.history.cursor(segment).find_stored(part.before + records))
        except BookKeeperError as error:
            log.warning("%s: cannot find the end of the batch, so it is estimated: %s", name, error)
    entries, slot = divmod(unread.first_slot + records, math.ceil(unread.extent.entry_records))
    if entries >= unread.entries:
        return layout.after_entries([unread], unread.entries)
    return layout.position(*segment.position(unread.first + entries, slot))
