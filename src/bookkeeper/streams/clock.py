"""Estimates the time of day from the local clock and the bookies' clocks (spec streams §10.3).

The local clock may be wrong, and SQLite and etcd have no clock to check it against. The bookies' times are cached as
offsets from the monotonic clock, so setting the local clock does not affect them.
"""

from __future__ import annotations

import asyncio
import math
from itertools import pairwise
from statistics import median_high, median_low
from typing import NamedTuple

from ..client.client import BookKeeper
from ..errors import BKError
from ..protocol.messages import WALL_CLOCK, GetBookieInfoRequest, GetBookieInfoResponse
from ..types import BookieId

TOLERANCE_MS = 1000
"""Clocks that differ by no more than this agree."""

MAX_BOOKIES = 5
TIMEOUT_SECONDS = 2.0
CACHE_SECONDS = 60.0


class Reading(NamedTuple):
    """The earliest and latest estimate of the current time from the local and bookie clocks, in ms since 1970."""

    earliest: int
    latest: int
    confirmed: bool
    """Whether the bookies agree with the local clock."""


class ClusterClock:
    """Estimates the time of day from the local clock and those of a few bookies."""

    def __init__(self, client: BookKeeper) -> None:
        self._client = client
        self._runtime = client.context.runtime
        self._offsets: list[int] | None = None
        """Each bookie's time of day minus the local monotonic time; None if no bookie responded."""
        self._expires = -math.inf
        self._asking = asyncio.Lock()

    async def read(self, *, fresh: bool = False) -> Reading | None:
        """Estimate the current time as the median of the local clock and the bookies' clocks, or return None if no
        bookie responds. Java bookies do not report their time."""
        async with self._asking:
            if self._runtime.now() >= self._expires or (fresh and self._offsets is None):
                self._offsets = await self._ask_bookies()
                self._expires = self._runtime.now() + CACHE_SECONDS
        if self._offsets is None:
            return None
        local = self._runtime.wall_ms()
        times = [local, *(offset + self._monotonic_ms() for offset in self._offsets)]
        earliest, latest = median_low(times), median_high(times)
        agreeing = sum(abs(each - local) <= TOLERANCE_MS for each in times)
        return Reading(earliest, latest, agreeing > max(len(times) // 2, 1))

    def _monotonic_ms(self) -> int:
        return round(self._runtime.now() * 1000)

    async def _ask_bookies(self) -> list[int] | None:
        offsets: list[int] = []
        responded = False
        tasks: list[asyncio.Task[int | None]] = []
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                bookies = sorted(await self._client.writable_bookies() or await self._client.readonly_bookies())
                tasks = [self._runtime.spawn(self._offset(each), name="stream clock") for each in bookies[:MAX_BOOKIES]]
                for task in asyncio.as_completed(tasks):
                    try:
                        offset = await task
                    except BKError:
                        continue
                    responded = True
                    offsets += () if offset is None else (offset,)
                    if any(high - low <= TOLERANCE_MS for low, high in pairwise(sorted(offsets))):
                        break  # do not wait for a slow bookie
        except (TimeoutError, BKError):
            pass
        finally:
            for each in tasks:
                each.cancel()
                each.add_done_callback(lambda done: done.cancelled() or done.exception())
        return offsets if responded else None

    async def _offset(self, bookie: BookieId) -> int | None:
        response = await self._client._ask(bookie, GetBookieInfoRequest(WALL_CLOCK))
        assert isinstance(response, GetBookieInfoResponse)
        return None if response.wall_clock_ms is None else response.wall_clock_ms - self._monotonic_ms()
