"""The bounds on the broker's memory: pools of bytes, and the cache of recent batches."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable

from ..runtime.tasks import call_guarded

CACHE_ITEM_OVERHEAD = 300


class Pool:
    """A memory budget in bytes. `take` succeeds even over the limit: callers first check or wait for free bytes."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._waiters: dict[Callable[[], None], None] = {}

    @property
    def free(self) -> int:
        return self.limit - self.used if self.used < self.limit else 0

    def take(self, size: int) -> None:
        self.used += size

    def release(self, size: int) -> None:
        self.used -= size
        assert self.used >= 0
        if self._waiters and self.free:
            self.wake()

    def wake(self) -> None:
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters:
            asyncio.get_running_loop().call_soon(call_guarded, "a waiter for memory", waiter)

    async def until_free(self) -> None:
        while not self.free:
            self.notify((woken := asyncio.Event()).set)
            await woken.wait()

    def notify(self, waiter: Callable[[], None]) -> None:
        """Call `waiter` once, when the pool has free bytes again. Waiters are called in the order of their arrival."""
        self._waiters[waiter] = None

    def forget(self, waiter: Callable[[], None]) -> None:
        self._waiters.pop(waiter, None)


class TailCache:
    """Caches the most recently produced batches of all partitions, so that caught-up consumers need no bookie read.
    Batches are keyed by partition and first offset, because such consumers fetch from the start of a batch."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.used = 0
        self._batches: OrderedDict[tuple[Hashable, int], tuple[bytes, int]] = OrderedDict()

    def put(self, log: Hashable, offset: int, end: int, batch: bytes) -> None:
        assert (log, offset) not in self._batches
        self._batches[log, offset] = batch, end
        self.used += len(batch) + CACHE_ITEM_OVERHEAD
        while self.used > self._limit:
            self.used -= len(self._batches.popitem(last=False)[1][0]) + CACHE_ITEM_OVERHEAD

    def get(self, log: Hashable, offset: int) -> tuple[bytes, int] | None:
        """Return the batch that starts at an offset, and the offset after it."""
        return self._batches.get((log, offset))
