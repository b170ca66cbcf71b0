"""Bounds the partitions that a broker opens or closes concurrently (spec broker §6.3).

Their requests share the metadata client's queue with the broker's registration, its coordinators and its other
partitions. With a bound, the delay of those does not grow with the number of partitions that move.
"""

from __future__ import annotations

import asyncio

CONCURRENT_WRITERS = 128
"""A commit of etcd takes about 25 transactions, so these keep it busy, and delay another request by five commits."""


class Turns:
    """The turns that all partitions of a broker share. Closing has its own, because other clients wait for it."""

    def __init__(self) -> None:
        self.opening = asyncio.Semaphore(CONCURRENT_WRITERS)
        self.closing = asyncio.Semaphore(CONCURRENT_WRITERS)


class Turn:
    """One task's turn, which it gives up while it waits for another client. Both methods are idempotent."""

    def __init__(self, turns: asyncio.Semaphore) -> None:
        self._turns = turns
        self._is_held = False

    async def take(self) -> None:
        if not self._is_held:
            await self._turns.acquire()
            self._is_held = True

    def give_up(self) -> None:
        if self._is_held:
            self._is_held = False
            self._turns.release()
