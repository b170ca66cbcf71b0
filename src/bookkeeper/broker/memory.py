"""The bounds on the broker's memory: pools of bytes, and the cache of recent batches. Compiled."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable

from ..runtime.tasks import call_guarded

CACHE_ITEM_OVERHEAD = 300

RESERVED_SHARE = 0.25
"""The part of the pools for batches and for responses that a few slow clients cannot take from the others."""

_Waiters = dict[Callable[[], None], None]


class Pool:
    """A memory budget in bytes. `take` succeeds even over the limit: callers first check or wait for free bytes.

    The last `reserved_share` of it is a reserve. Ordinary callers check `free`, which leaves that out. Those that may
    use it check `free_with_reserve`.
    """

    def __init__(self, limit: int, reserved_share: float = 0.0) -> None:
        self.limit = limit
        self.used = 0
        self._ordinary_limit = limit - int(limit * reserved_share)
        self._waiters: _Waiters = {}
        self._reserve_waiters: _Waiters = {}

    @property
    def free(self) -> int:
        return self._ordinary_limit - self.used if self.used < self._ordinary_limit else 0

    @property
    def free_with_reserve(self) -> int:
        return self.limit - self.used if self.used < self.limit else 0

    def take(self, size: int) -> None:
        self.used += size

    def release(self, size: int) -> None:
        self.used -= size
        assert self.used >= 0
        if self._reserve_waiters and self.free_with_reserve:
            _wake(self._reserve_waiters)
        if self._waiters and self.free:
            _wake(self._waiters)

    def wake(self) -> None:
        """Call the ordinary waiters now, although no bytes may be free."""
        _wake(self._waiters)

    async def until_free(self, *, may_use_reserve: bool = False) -> None:
        while not (self.free_with_reserve if may_use_reserve else self.free):
            woken = asyncio.Event()
            self.notify(woken.set, may_use_reserve=may_use_reserve)
            await woken.wait()

    def notify(self, waiter: Callable[[], None], *, may_use_reserve: bool = False) -> None:
        """Call `waiter` once, when the pool has free bytes again. Waiters are called in the order of their arrival."""
        waiters = self._reserve_waiters if may_use_reserve else self._waiters
        waiters[waiter] = None

    def forget(self, waiter: Callable[[], None]) -> None:
        self._waiters.pop(waiter, None)
        self._reserve_waiters.pop(waiter, None)


def _wake(waiters: _Waiters) -> None:
    for waiter in waiters:
        asyncio.get_running_loop().call_soon(call_guarded, "a waiter for memory", waiter)
    waiters.clear()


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
