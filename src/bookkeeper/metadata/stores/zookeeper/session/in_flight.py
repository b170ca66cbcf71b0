"""Bounds the number of requests that kazoo has in flight."""

from __future__ import annotations

import asyncio
from typing import Any


class InFlight:
    """The requests in flight, each a future that holds one of a limited number of slots from `begin` to `settle`."""

    __slots__ = ("_futures", "_slots")

    def __init__(self, most: int) -> None:
        self._slots = asyncio.Semaphore(most)
        self._futures: dict[asyncio.Future[Any], None] = {}

    def __len__(self) -> int:
        return len(self._futures)

    async def slot(self) -> None:
        """Wait until fewer than the maximum number of requests are in flight, and reserve a slot."""
        await self._slots.acquire()

    def release_slot(self) -> None:
        """Release a reserved slot without sending a request."""
        self._slots.release()

    def begin(self) -> asyncio.Future[Any]:
        """Register a request in the caller's reserved slot, and return the future for its result."""
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._futures[future] = None
        return future

    def settle(self, future: asyncio.Future[Any], result: Any) -> None:
        """Complete a request with kazoo's result, or with a timeout if that is None. Only the first call counts."""
        if self._futures.pop(future, 0) is None:
            self._slots.release()
        if future.done():
            return
        if result is None:
            future.set_exception(TimeoutError())
        elif result.exception is not None:
            future.set_exception(result.exception)
        else:
            future.set_result(result.value)

    def fail_all(self, error: Exception) -> None:
        """Fail all requests in flight. Each keeps its slot until `settle` is called for it."""
        for future in list(self._futures):
            if not future.done():
                future.set_exception(error)
