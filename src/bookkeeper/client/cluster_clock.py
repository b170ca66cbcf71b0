"""The time of day by which things expire (spec streams §10.3).

The local clock may be wrong, and SQLite and etcd have no clock to check it against, so the bookies' machines vote
(`client.clocks`). A lifetime starts at `Reading.latest` and is checked against `Reading.earliest`. It can then end
late, but not early.
"""

from __future__ import annotations

import asyncio
import math
from typing import NamedTuple

from .client import BookKeeper
from .clocks import TOLERANCE_MS, Offset, local_offset, monotonic_ms, read_clocks

CACHE_SECONDS = 60.0
RETRY_SECONDS = 10.0
"""How long a result is used if no majority agreed on it."""


class Reading(NamedTuple):
    """The bounds of the current time, in ms since 1970."""

    earliest: int
    latest: int
    confirmed: bool
    """Whether a majority of the machines agrees with the local clock."""

    def is_future(self, time_ms: int) -> bool:
        """Return whether a stored time has yet to come. Its lifetime should then start again from `latest`."""
        return time_ms > self.latest + 2 * TOLERANCE_MS


UNKNOWN = Reading(0, 32_503_680_000_000, False)
"""Bounds that always hold, the years 1970 and 3000, for callers that cannot wait until the time is known."""


class ClusterClock:
    """Caches the time on which the cluster's machines agree."""

    def __init__(self, client: BookKeeper) -> None:
        self._bookkeeper = client
        self._runtime = client.context.runtime
        self._bounds: Offset | None = None
        self._confirmed = False
        self._local = 0
        """The local clock's offset when `_bounds` were read."""
        self._asked_at = self._expires = -math.inf
        self._asking = asyncio.Lock()
        self._refresh: asyncio.Task[object] | None = None

    async def read(self, *, fresh: bool = False) -> Reading | None:
        """Bound the current time, or return None if too few machines respond. `fresh` retries after such a failure."""
        called = self._runtime.now()
        async with self._asking:
            if self._is_outdated() or (fresh and self._bounds is None and self._asked_at <= called):
                await self._ask()
        return self._reading()

    async def bounds(self) -> Reading:
        """Like `read`, but return `UNKNOWN` instead of None."""
        return await self.read() or UNKNOWN

    def cached(self) -> Reading:
        """Like `bounds`, but never wait. An outdated result is renewed in the background."""
        if not self._is_outdated():
            return self._reading() or UNKNOWN
        tasks = self._bookkeeper.context.tasks
        if (self._refresh is None or self._refresh.done()) and not tasks.closed:
            self._refresh = tasks.spawn(self.read(), name="cluster clock")
        return UNKNOWN if self._has_jumped() else self._reading() or UNKNOWN

    def cached_range(self) -> tuple[int, int] | None:
        """Return the earliest and latest time of `cached`, or None if they are unknown."""
        return None if (now := self.cached()) is UNKNOWN else (now.earliest, now.latest)

    def _is_outdated(self) -> bool:
        return self._runtime.now() >= self._expires or self._has_jumped()

    def _has_jumped(self) -> bool:
        """Return whether the local clock was set, or the monotonic one stood still while the machine was suspended."""
        return abs(local_offset(self._runtime) - self._local) > TOLERANCE_MS

    def _reading(self) -> Reading | None:
        now = monotonic_ms(self._runtime)
        return self._bounds and Reading(now + self._bounds.low, now + self._bounds.high, self._confirmed)

    async def _ask(self) -> None:
        votes = await read_clocks(self._bookkeeper)
        local = self._local = local_offset(self._runtime)
        bounds = self._bounds = votes.bounds(local)
        agrees = bounds is not None and all(abs(each - local) <= TOLERANCE_MS for each in bounds)
        self._confirmed, self._asked_at = agrees and votes.has_clocks, self._runtime.now()
        self._expires = self._asked_at + (CACHE_SECONDS if agrees or votes.is_decided(local) else RETRY_SECONDS)
