"""Limits the rate of rebalancing, and pauses it while autorecovery has work."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import aclosing

from ...metadata.api import MetadataDriver
from ...runtime import Runtime
from ..copying.pace import LARGE_PIECE, SMALL_PIECE, Pace

STUCK_SECONDS = 300.0
"""Marks that do not change for this long are ignored, so that one unrepairable ledger does not block rebalancing."""

PIECES_PER_SECOND = 256
"""Rebalancing copies in smaller batches than repair does, because an append may wait behind one batch."""


class Throttle(Pace):
    """A rate limit for copying that also blocks while autorecovery has work. Call `poll` regularly."""

    def __init__(self, runtime: Runtime, driver: MetadataDriver, bytes_per_second: int) -> None:
        super().__init__(runtime, bytes_per_second)
        self._runtime = runtime
        self._driver = driver
        self._rate = bytes_per_second
        self._running = asyncio.Event()
        self._running.set()
        self._stuck: Collection[int] = ()
        self._changed_at = runtime.now()
        self._polling = asyncio.Lock()
        self._own: dict[int, bool] = {}  # ledgers that this run has marked -> whether the move is still in flight
        self.marked: Collection[int] = set()
        """The ledgers that awaited repair at the last poll."""

    @property
    def piece(self) -> int:
        return min(LARGE_PIECE, max(SMALL_PIECE, self._rate // PIECES_PER_SECOND)) if self._rate > 0 else LARGE_PIECE

    @property
    def paused(self) -> bool:
        return not self._running.is_set()

    async def wait(self) -> None:
        await self._running.wait()

    async def spend(self, size: int) -> None:
        await self.wait()
        await super().spend(size)

    def own_mark(self, ledger_id: int) -> None:
        """Ignore a ledger's repair mark, because a move of this run is about to set it."""
        self._own[ledger_id] = True

    def disown_mark(self, ledger_id: int) -> None:
        """Treat a ledger's repair mark as autorecovery's work again, from the next poll on."""
        if ledger_id in self._own:
            self._own[ledger_id] = False

    async def poll(self) -> None:
        """Pause copying if autorecovery is repairing ledgers, and resume otherwise. Raises `MetadataError`."""
        async with self._polling:
            self._own = {ledger_id: True for ledger_id, moving in self._own.items() if moving}
            await self._poll()

    async def _poll(self) -> None:
        store, marked, repairing = self._driver.underreplication, set(), None
        async with aclosing(store.list()) as marks:
            async for mark in marks:
                if mark.ledger_id in self._own:
                    continue
                marked.add(mark.ledger_id)
                if repairing is None and mark.ledger_id not in self._stuck:
                    repairing = await store.is_enabled() and await self._driver.auditor.current() is not None
                    if repairing:
                        self._running.clear()  # at once: a long listing takes a while
        if marked != self.marked or not repairing:
            self.marked, self._changed_at = marked, self._runtime.now()
        if self._runtime.now() - self._changed_at >= STUCK_SECONDS:
            self._stuck, repairing = marked, False
        if not repairing:
            self._stuck = marked.intersection(self._stuck)
            self._running.set()
