"""Leaves most of a slow bookie's link to its writers (spec autorecovery-admin §5.3).

A process copies one small batch at a time to slow bookies, and pauses after each. It does not yield while an entry may
be down to one copy.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime
from ...types import BookieId
from ..bookie_cache import BookieCache

TIME_SHARE = 0.1
MIN_BYTES_PER_SECOND = 16 << 10
"""The pauses alone never hold a process's copies below this rate."""

CACHE_SECONDS = 2.0


class Yielding:
    """Knows the bookies that clients report as slow, and paces the copies to them."""

    def __init__(self, runtime: Runtime, driver: MetadataDriver, bookies: BookieCache) -> None:
        self._runtime, self._driver, self._bookies = runtime, driver, bookies
        self._slow: frozenset[BookieId] = frozenset()
        self._read_at = -math.inf
        self._reading, self._turn = asyncio.Lock(), asyncio.Lock()

    async def slow(self) -> frozenset[BookieId]:
        """Return the bookies that some client finds slow. Raises `MetadataError`."""
        async with self._reading:
            if self._runtime.now() >= self._read_at + CACHE_SECONDS:
                self._slow = await BookieRecords(self._driver).all_slow(self._runtime.wall_ms())
                self._read_at = self._runtime.now()
        return self._slow

    async def spared(self, record: LedgerMetadata) -> frozenset[BookieId]:
        """Return the slow bookies to which a ledger's copies can wait. Raises `MetadataError`."""
        if not (slow := await self.slow()):
            return slow
        async with self._reading:
            available = await self._bookies.available()
        for ensemble in record.ensembles.values():
            stored = max(record.ack_quorum, record.write_quorum - len(slow.intersection(ensemble)))
            if stored - len(set(ensemble) - available) < 2:
                return frozenset()
        return slow & available

    @asynccontextmanager
    async def turn(self, size: int, read_seconds: float) -> AsyncIterator[None]:
        """Wait until `size` bytes may be written, and pause afterwards.

        The time of their read counts too, because a process on the slow machine uses its link for that instead.
        """
        async with self._turn:
            started = self._runtime.now()
            yield
            took = read_seconds + self._runtime.now() - started
            await asyncio.sleep(min(took / TIME_SHARE, size / MIN_BYTES_PER_SECOND) - took)
