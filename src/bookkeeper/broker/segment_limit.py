"""Bounds the open segments by the bookies' disks, in a cluster with a bucket (spec broker §6.7).

Only a completed segment can be uploaded and evicted. So all open ones get a *budget*, which is a share of the disks,
and shrinks under pressure. A broker turns its part into one size limit for all its writers, which then roll by
themselves. Small segments leave their unused part to the others, so the largest roll first.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress

from ..errors import BKError
from ..protocol.messages import FREE_SPACE, TOTAL_CAPACITY, GetBookieInfoRequest, GetBookieInfoResponse
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..runtime.steps import one_by_one
from ..topics.replicas import DEFAULT_COPIES
from ..types import BookieId
from .partitions.registry import Partitions
from .partitions.shared import Shared

LIMIT_SECONDS = 1.0
"""The interval of `SegmentLimit.update`, and how long a bookie gets to respond."""

MEASURE_SECONDS = 5.0

OPEN_SHARE = 0.2
"""The part of a disk that open segments may fill. The rest is for the journal, waiting uploads and garbage."""

PRESSURE_USAGE = 0.8
"""From this usage, at which bookies evict early, open segments may fill only half as much as is free."""

LEAST_SEGMENTS = 4
"""The budget holds at least this many segments, so that one is uploaded while the next ones are written."""

GROWTH_BYTES = 32 << 20
"""Each open segment is assumed to grow by this much before the next update."""

LEAST_LIMIT = 1 << 20
"""Each segment stays in the metadata store, so none is rolled below this size, whatever the disks' usage."""


def disk_budget(capacity: int, free: int) -> float:
    """Return the bytes of one bookie that open segments may fill."""
    is_under_pressure = capacity - free >= capacity * PRESSURE_USAGE
    return free / 2 if is_under_pressure else capacity * OPEN_SHARE


def size_limit(budget: float, open_sizes: Sequence[int]) -> int:
    """Return the highest limit under which the open segments fit the budget. It is a power of two, to change seldom."""
    limit = budget / LEAST_SEGMENTS
    left = budget
    for index, size in enumerate(sorted(open_sizes)):
        even_share = left / (len(open_sizes) - index)
        expected = size + GROWTH_BYTES
        if expected >= even_share:  # and so are all later ones
            limit = min(limit, even_share)
            break
        left -= expected
    return 1 << (max(int(limit), LEAST_LIMIT).bit_length() - 1)


class SegmentLimit:
    """Keeps the size limit of a broker's writers current. Without a bucket, it sends no request."""

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self._client = shared.namespace.client
        self._now = shared.runtime.now
        self._cluster = shared.cluster
        self._bucket = shared.bucket
        self._partitions = partitions
        self._budget: float | None = None
        """That of all brokers together, before replication."""
        self._measured_at = -math.inf

    async def update(self) -> None:
        """Measure the disks if that is due, and pass the resulting limit to the writers. Call this periodically."""
        if self._bucket.segment_limit is None:
            await self._bucket.until_expected()
        partitions = one_by_one(self._partitions.open.values())
        writers = [each.appender.writer async for each in partitions if each.appender is not None]
        is_outdated = self._now() >= self._measured_at + MEASURE_SECONDS
        if is_outdated and (writers or self._budget is None):
            await self._measure()

        limit = None
        if self._bucket.is_enabled and self._budget is not None:
            own_budget = self._budget / max(len(self._cluster.brokers), 1)
            limit = size_limit(own_budget, [writer.open_bytes for writer in writers])
        self._bucket.segment_limit = limit
        async for writer in one_by_one(writers):
            writer.limit_size(limit)

    async def _measure(self) -> None:
        """Ask the bookies for their disks' sizes. If none responds, the previous budget stays."""
        bookies = sorted({*await self._client.writable_bookies(), *await self._client.readonly_bookies()})
        budgets = [each for each in await gather_bounded(self._ask, bookies, AT_ONCE) if each is not None]
        self._measured_at = self._now()
        if budgets:
            each_has_everything = len(budgets) <= DEFAULT_COPIES
            self._budget = min(budgets) if each_has_everything else sum(budgets) / DEFAULT_COPIES

    async def _ask(self, bookie: BookieId) -> float | None:
        with suppress(TimeoutError, BKError):
            async with asyncio.timeout(LIMIT_SECONDS):
                request = GetBookieInfoRequest(TOTAL_CAPACITY | FREE_SPACE)
                info = await self._client.context.bookies.request(bookie, request)
            if isinstance(info, GetBookieInfoResponse) and info.total_disk_capacity:
                return disk_budget(info.total_disk_capacity, info.free_disk_space or 0)
        return None
