"""A view of a worker pool that can wait for the calls made through it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

from .api import Workers

T = TypeVar("T")


class TrackedWorkers(Workers):
    """Calls must be posted from the event loop."""

    def __init__(self, pool: Workers) -> None:
        self.name, self.count = pool.name, pool.count
        self._pool = pool
        self._posted = 0
        self._in_flight: set[int] = set()
        self._finished = asyncio.Event()

    def post(
        self, call: Callable[..., T], args: tuple[Any, ...], done: Callable[[T | None, BaseException | None], None]
    ) -> None:
        number = self._posted = self._posted + 1

        def finish(result: T | None, error: BaseException | None) -> None:
            self._in_flight.remove(number)
            self._finished.set()
            done(result, error)

        self._pool.post(call, args, finish)
        self._in_flight.add(number)

    async def drain(self) -> None:
        """Wait for the calls posted so far, but not for later ones."""
        last = self._posted
        while self._in_flight and min(self._in_flight) <= last:
            self._finished.clear()
            await self._finished.wait()

    async def close(self) -> None:
        """The pool itself stays open."""
        await self.drain()
