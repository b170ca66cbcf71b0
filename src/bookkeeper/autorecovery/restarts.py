"""Gives a machine time to restart before its replicas are moved (spec autorecovery-admin §3.3).

A wait covers a ledger only while all the bookies that it lacks are on one machine.

- *The grace period* follows a clean stop. It is counted from the recorded stop. Whatever the clocks say, it lasts at
  least from when this process saw the bookie leave, and at most from when it first saw the record.
- *The delay* also holds workers back from a machine with several bookies. Writers mark the ledgers that miss entries,
  and the first bookie to return would otherwise take over the replicas of the others. The wait ends when the auditor
  declares the bookie lost, or after `lostBookieRecoveryDelay`, because Java's auditor declares nothing. That is counted
  from the bookie's departure, or from the ledger's mark if this process did not see it leave.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress

from ..client.context import Placement
from ..config import ServerConfiguration
from ..errors import NotInitialized
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords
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
    """Tracks how long repair still waits for the bookies of a restarting machine. All calls raise `MetadataError`."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, placement: Placement
    ) -> None:
        self._machines = placement.machines
        self._bookies = placement.bookies
        self._runtime = runtime
        self._driver = driver
        self._seconds = grace_seconds(config)
        self._reading = asyncio.Lock()
        self._read_at: dict[BookieId, float] = {}
        self._stops: dict[BookieId, tuple[int, float]] = {}  # the recorded time, and the end of the grace period
        self._delay = 0
        self._lost: frozenset[BookieId] = frozenset()
        self._delay_read_at = float("-inf")
        self._left_at: dict[BookieId, float] = {}
        self._missed_at: dict[BookieId, float] = {}  # when those that were not seen leaving were first needed

    async def remaining(self, missing: Collection[BookieId]) -> float:
        """Return the seconds for which a ledger's repair should still wait for its `missing` bookies to restart, or
        0."""
        if not self._seconds or not await self._on_one_machine(missing):
            return 0.0
        now = self._runtime.now
        async with self._reading:
            for bookie in sorted(missing):
                if now() >= self._read_at.get(bookie, float("-inf")) + POLL_SECONDS:
                    await self._read(bookie)
        return max(0.0, min(self._stops[bookie][1] - now() if bookie in self._stops else 0.0 for bookie in missing))

    async def in_delay(self, missing: Collection[BookieId], marked_ms: int = -1) -> bool:
        """Whether `lostBookieRecoveryDelay` still covers the `missing` bookies of a machine that has several.

        `marked_ms` is the time of the ledger's mark, if it is known.
        """
        if not await self._on_one_machine(missing) or not any(map(self._machines.has_siblings, missing)):
            return False
        now = self._runtime.now()
        if now >= self._delay_read_at + POLL_SECONDS:
            with suppress(NotInitialized):  # no auditor has run yet
                self._delay = await self._driver.underreplication.get_lost_bookie_recovery_delay()
            self._lost = await BookieRecords(self._driver).lost() if self._delay else frozenset()
            self._delay_read_at = now
        since = min(self._left_at.get(bookie, now) for bookie in missing)
        if self._left_at.keys().isdisjoint(missing):
            since = min(self._missed_at.setdefault(bookie, now) for bookie in missing)
            if marked_ms > 0:
                since = min(since, now - (self._runtime.wall_ms() - marked_ms) / 1000)
        return self._lost.isdisjoint(missing) and now < since + self._delay

    def follow(self, before: Collection[BookieId], writable: Collection[BookieId]) -> None:
        """Note when bookies stop being writable. The next absence of one that returns has the whole delay."""
        self._left_at |= {bookie: self._runtime.now() for bookie in before if bookie not in writable}
        for bookie in writable:
            self._left_at.pop(bookie, None)
            self._missed_at.pop(bookie, None)

    async def _on_one_machine(self, bookies: Collection[BookieId]) -> bool:
        await self._machines.locate(bookies)
        return self._machines.count(bookies) == 1

    async def _read(self, bookie: BookieId) -> None:
        time_ms = await BookieRecords(self._driver).stop_time(bookie)
        now = self._read_at[bookie] = self._runtime.now()
        if time_ms is None:
            self._stops.pop(bookie, None)
        elif bookie not in self._stops or self._stops[bookie][0] != time_ms:
            elapsed = min(max(0, self._runtime.wall_ms() - time_ms) / 1000, self._bookies.absent_seconds(bookie))
            self._stops[bookie] = time_ms, now + self._seconds - elapsed

    async def end(self, bookies: Collection[BookieId]) -> None:
        """End the grace periods of these bookies, for all processes."""
        for bookie in sorted(bookies):
            await BookieRecords(self._driver).withdraw_stop(bookie)
            self._stops.pop(bookie, None)
