"""Lets other connections run during a loop over the elements of a large request (spec broker §7)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from ...runtime.concurrency import gather_bounded

T = TypeVar("T")
R = TypeVar("R")

ELEMENTS_PER_ITERATION = 256


async def paced(call: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Return `call(item)` for each item, periodically yielding to the event loop."""
    results = []
    for item in items:
        results.append(call(item))
        if not len(results) % ELEMENTS_PER_ITERATION:
            await asyncio.sleep(0)
    return results


async def run_paced(steps: Iterable[None]) -> None:
    """Exhaust a generator, periodically yielding to the event loop."""
    for number, _ in enumerate(steps, 1):
        if not number % ELEMENTS_PER_ITERATION:
            await asyncio.sleep(0)


async def gather_paced(call: Callable[[T], Awaitable[R]], items: Iterable[T], limit: int) -> list[R]:
    """Await `call(item)` for each item, at most `limit` concurrently, yielding to the event loop before each call."""

    async def one(item: T) -> R:
        await asyncio.sleep(0)
        return await call(item)

    return await gather_bounded(one, items, limit)
