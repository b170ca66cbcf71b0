"""Merges the small segments that a batch's Spark tasks wrote, before the batch is committed (spec streams §17.6).

Each task writes its own segment, and every segment adds to a stream's metadata. So the driver copies adjacent small
segments into a new one. The originals stay uncommitted and are cleaned up like the ledgers of retried tasks, so a
driver crash needs no special handling. If merging fails, the originals are committed instead.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ... import Namespace, SegmentDraft, WritePolicy
from ...errors import BookKeeperError
from ...streams.formats.segment import MAX_RECORDS
from .sink_options import MergePolicy
from .tasks import BEAT_SECONDS, ENTRY_BYTES

log = logging.getLogger(__name__)

MAX_CONCURRENT_MERGES = 4
"""The maximum number of concurrent merges."""


class Merge(NamedTuple):
    """A plan to merge consecutive, uncommitted segments that Spark tasks wrote for a stream into one segment."""

    stream: str
    first: int
    end: int
    """The index after the last segment to merge."""
    size: int
    """Bytes to be copied."""


Drafts = Mapping[str, Sequence[SegmentDraft]]


def plan(drafts: Drafts, policy: MergePolicy) -> list[Merge]:
    """Choose which groups of a batch's small segments to merge, copying at most `mergeMaxBytes` in total. Groups that
    copy the fewest bytes per eliminated segment are preferred."""
    found = [merge for stream, some in drafts.items() for merge in _adjacent_groups(stream, some, policy.target)]
    chosen, room = [], policy.most
    for merge in sorted(found, key=lambda each: each.size / (each.end - each.first - 1)):
        if merge.size <= room:
            chosen.append(merge)
            room -= merge.size
    return chosen


def _adjacent_groups(stream: str, drafts: Sequence[SegmentDraft], target: int) -> list[Merge]:
    """Return the groups of adjacent small segments to merge before the sink commits, aiming at `target` bytes each."""
    found: list[Merge] = []
    first, size, records = 0, 0, 0
    for number, draft in enumerate(drafts):
        if not 0 < draft.size < target:
            first, size, records = number + 1, 0, 0
            continue
        if size >= target or records + draft.records > MAX_RECORDS:
            first, size, records = number, 0, 0
        size, records = size + draft.size, records + draft.records
        if found and found[-1].first == first:
            found.pop()
        if number > first:
            found.append(Merge(stream, first, number + 1, size))
    return found


async def merge_small(namespace: Namespace, run: str, drafts: Drafts, policy: MergePolicy) -> Drafts:
    """Merge the small segments that a batch's tasks wrote, and return each stream's segments to commit, in order."""
    merges = plan(drafts, policy)
    made: list[SegmentDraft | None] = []
    for start in range(0, len(merges), MAX_CONCURRENT_MERGES):
        some = merges[start : start + MAX_CONCURRENT_MERGES]
        made += await asyncio.gather(*(_merge(namespace, run, drafts, merge, policy) for merge in some))
    result = {stream: list(some) for stream, some in drafts.items()}
    for merge, draft in sorted(zip(merges, made, strict=True), key=lambda each: each[0], reverse=True):
        if draft is not None:  # in reverse, so that earlier indexes stay valid
            result[merge.stream][merge.first : merge.end] = [draft]
    return result


async def _merge(
    namespace: Namespace, run: str, drafts: Drafts, merge: Merge, policy: MergePolicy
) -> SegmentDraft | None:
    """Copy a range of unpublished segments into a new one. Logs a warning and returns None if that fails."""
    writing = WritePolicy(buffer_bytes=ENTRY_BYTES, compression=policy.compression)
    try:
        staging = await namespace.join_staging(run)
        await staging.beat(after=BEAT_SECONDS)
        return await staging.merge(merge.stream, drafts[merge.stream][merge.first : merge.end], writing)
    except BookKeeperError as error:
        log.warning("stream %s: %d small segments are not merged: %s", merge.stream, merge.end - merge.first, error)
        return None
