"""Gives a cleanly stopped bookie time to restart before its replicas are moved (spec autorecovery-admin §3.3).

The grace period covers a ledger only while that bookie is the only one that the ledger lacks. It is counted from the
recorded stop, but never ends later than one period after this process first saw the record, whatever the clocks say.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from ..config import ServerConfiguration
from ..metadata.api import MetadataDriver
from ..metadata.bookie_records import BookieRecords
from ..runtime import Runtime
from ..types import BookieId

POLL_SECONDS = 1.0
"""How long a bookie's record is cached."""


def grace_seconds(config: ServerConfiguration) -> int:
    """Return the grace period for restarts. An explicit `lostBookieRecoveryDelay` overrides its default."""
    given = config.model_fields_set
    if "lostBookieRecoveryDelay" in given and "bookieRestartGracePeriodSec" not in given:
        return 0
    return config.bookieRestartGracePeriodSec


class Restarts:
    """Tracks how long repair still waits for each cleanly stopped bookie. All calls raise `MetadataError`."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver) -> None:
        self._runtime = runtime
        self._driver = driver
        self._seconds = grace_seconds(config)
        self._reading = asyncio.Lock()
        self._read_at: dict[BookieId, float] = {}
        self._stops: dict[BookieId, tuple[int, float]] = {}  # the recorded time, and the end of the grace period

    async def remaining(self, missing: Collection[BookieId]) -> float:
        """Return the seconds for which a ledger's repair should still wait for its `missing` bookies to restart, or
        0."""
        if len(missing) != 1 or not self._seconds:
            return 0.0
        (bookie,), now = missing, self._runtime.now
        async with self._reading:
            if now() >= self._read_at.get(bookie, float("-inf")) + POLL_SECONDS:
                await self._read(bookie)
        return max(0.0, self._stops[bookie][1] - now()) if bookie in self._stops else 0.0

    async def _read(self, bookie: BookieId) -> None:
        time_ms = await BookieRecords(self._driver).stop_time(bookie)
        now = self._read_at[bookie] = self._runtime.now()
        if time_ms is None:
            self._stops.pop(bookie, None)
        elif bookie not in self._stops or self._stops[bookie][0] != time_ms:
            elapsed = max(0, self._runtime.wall_ms() - time_ms) / 1000
            self._stops[bookie] = time_ms, now + self._seconds - elapsed

    async def end(self, bookies: Collection[BookieId]) -> None:
        """End the grace periods of these bookies, for all processes."""
        for bookie in sorted(bookies):
            await BookieRecords(self._driver).withdraw_stop(bookie)
            self._stops.pop(bookie, None)
