"""Keeps copies from filling a bookie until it is read-only (spec autorecovery-admin §4.8).

Otherwise the loss of one bookie would stop all writes in a well-filled cluster, even after its return. Three limits lie
between `diskUsageWarnThreshold` and `diskUsageThreshold`: repair chooses a target only up to the first, the last copy
of an entry may use the space up to the second, and any copy in flight ends at the third.

A bookie's free space does not show what it has yet to flush, so this process adds what it has recently written there or
is about to. The distance between the limits absorbs the copies of other processes, and wrong estimates.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

from ..client.client import BookKeeper
from ..config import ServerConfiguration
from ..errors import BKError, NotEnoughBookiesError
from ..protocol.messages import FREE_SPACE, FULLEST_DISK, TOTAL_CAPACITY, GetBookieInfoRequest, GetBookieInfoResponse
from ..types import BookieId

MEASURE_SECONDS = 1.0
"""How long a measurement is used, and how long a bookie gets to respond to a request for one."""

FLUSH_SECONDS = 5.0
"""The time allowed for a flush, after `flushInterval`."""

_WANTED = TOTAL_CAPACITY | FREE_SPACE | FULLEST_DISK


class Limits(NamedTuple):
    """The fractions of a target's disk that may be used: for a repair, for a last copy, and by a copy in flight."""

    repair: float
    last_copy: float
    in_flight: float

    @classmethod
    def of(cls, config: ServerConfiguration) -> Limits:
        full = config.diskUsageThreshold
        margin = max(full - config.diskUsageWarnThreshold, full / 50)
        return cls(full - margin, full - margin / 2, full - margin / 5)


class _Measurement(NamedTuple):
    at: float
    total: int
    """The size of the disks that a copy may go to. 0 if the bookie has never responded."""
    used: int


class Space:
    """Tracks each bookie's free disk space, including reservations and copies that it has not flushed yet."""

    def __init__(self, config: ServerConfiguration, client: BookKeeper) -> None:
        self.limits = Limits.of(config)
        self._client = client
        self._runtime = client.context.runtime
        self._unflushed_seconds = config.flushInterval / 1000 + FLUSH_SECONDS
        self._measured: dict[BookieId, _Measurement] = {}
        self._measuring: defaultdict[BookieId, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._reserved: Counter[BookieId] = Counter()
        self._recent: deque[tuple[float, BookieId, int]] = deque()
        self._unflushed: Counter[BookieId] = Counter()  # the sums of `_recent`

    async def lacking(self, bookies: Collection[BookieId], size: int, limit: float) -> list[BookieId]:
        """Return the bookies whose disks `size` more bytes would fill beyond the fraction `limit`."""
        if not size:
            return []
        for bookie in bookies:
            await self._measure(bookie)
        return [
            bookie for bookie in bookies if self._exceeds(bookie, size + self._on_disk(bookie, self._reserved), limit)
        ]

    async def overfull(self, sizes: Mapping[BookieId, int], limit: float) -> list[BookieId]:
        """Return the bookies whose disks would be filled beyond the fraction `limit`, if all got their sizes."""
        for bookie in sizes:
            await self._measure(bookie)
        return [each for each in sizes if self._exceeds(each, self._on_disk(each, Counter(sizes)), limit)]

    @contextmanager
    def reserved(self, bookies: Collection[BookieId], size: int) -> Iterator[None]:
        """Set `size` bytes aside on each bookie, so that concurrent copies do not plan with the same space."""
        sizes = dict.fromkeys(bookies, size)
        self._reserved.update(sizes)
        try:
            yield
        finally:
            self._reserved.subtract(sizes)

    async def take(self, sizes: Mapping[BookieId, int]) -> None:
        """Count bytes that are about to be written to each bookie. Raises `NotEnoughBookiesError` if one lacks
        space."""
        for bookie, size in sizes.items():
            await self._measure(bookie)
            if self._exceeds(bookie, size, self.limits.in_flight):
                raise NotEnoughBookiesError(
                    f"the copy would fill {bookie} beyond {self.limits.in_flight:.0%}; free space, or add a bookie"
                )
            self._recent.append((self._runtime.now(), bookie, size))
            self._unflushed[bookie] += size

    def _exceeds(self, bookie: BookieId, size: int, limit: float) -> bool:
        while self._recent and self._recent[0][0] < self._runtime.now() - self._unflushed_seconds:
            _, flushed_on, flushed = self._recent.popleft()
            self._unflushed[flushed_on] -= flushed
        _, total, used = self._measured[bookie]
        return total > 0 and used + self._on_disk(bookie, self._unflushed) + size > limit * total

    def _on_disk(self, bookie: BookieId, sizes: Counter[BookieId]) -> int:
        """Sum the sizes of the bookies that may share this one's disk: those of its machine with the same capacity."""
        machine_of, total = self._client.context.placement.machines.of, self._measured[bookie].total
        alike = (each for each, found in self._measured.items() if sizes[each] and found.total == total)
        return sum(sizes[each] for each in alike if machine_of(each) == machine_of(bookie))

    async def _measure(self, bookie: BookieId) -> None:
        async with self._measuring[bookie]:
            last = self._measured.get(bookie)
            if last is not None and self._runtime.now() - last.at < MEASURE_SECONDS:
                return
            total, used = (last.total, last.used) if last else (0, 0)
            with suppress(TimeoutError, BKError):
                async with asyncio.timeout(MEASURE_SECONDS):
                    info = await self._client.context.bookies.request(bookie, GetBookieInfoRequest(_WANTED))
                if isinstance(info, GetBookieInfoResponse) and info.total_disk_capacity:
                    total, used = info.total_disk_capacity, info.total_disk_capacity - (info.free_disk_space or 0)
            self._measured[bookie] = _Measurement(self._runtime.now(), total, used)
