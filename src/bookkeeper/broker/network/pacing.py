"""Lets other clients and connections run during the long work of a request's handler (spec broker §7.3).

The scheduler lets a client work on the event loop for a *slice* of some milliseconds. Once that is used up, these
functions wait for the client's next turn. Within the slice, they only let the event loop run now and then.

`task_scheduler` holds None in a task that takes no turns, as outside a handler. Such a task never uses up a slice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TypeVar

from ...runtime.concurrency import gather_bounded
from ..clients.scheduler import task_scheduler

T = TypeVar("T")
R = TypeVar("R")

ELEMENTS_PER_ITERATION = 256

ELEMENTS_PER_CHECK = 4
"""The clock is read after this many elements. One element can be a topic with hundreds of partitions."""


async def take_turn() -> None:
    """Wait for the client's next turn if it has used up its slice. Otherwise, return without suspending."""
    scheduler = task_scheduler.get()
    if scheduler is not None and scheduler.must_yield():
        await scheduler.next_turn()


async def paced(call: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Return `call(item)` for each item, with two kinds of pause.

    Every `ELEMENTS_PER_CHECK` items, this waits for the client's next turn if its slice is used up. Within the
    slice, it still lets the event loop run once every `ELEMENTS_PER_ITERATION` items.
    """
    scheduler = task_scheduler.get()
    results = []
    for count, item in enumerate(items, 1):
        results.append(call(item))
        is_check_due = count % ELEMENTS_PER_CHECK == 0
        if not is_check_due:
            continue
        if scheduler is not None and scheduler.must_yield():
            await scheduler.next_turn()
        elif count % ELEMENTS_PER_ITERATION == 0:
            await asyncio.sleep(0)
    return results


async def run_paced(steps: Iterable[None]) -> None:
    """Run a generator that does long work, such as decoding a request, and yields wherever it may be paused.

    The work pauses at every `ELEMENTS_PER_ITERATION`-th yield, to let the event loop and other clients run.
    """
    for count, _ in enumerate(steps, 1):
        if count % ELEMENTS_PER_ITERATION == 0:
            await asyncio.sleep(0)
            await take_turn()


async def gather_paced(call: Callable[[T], Awaitable[R]], items: Iterable[T], limit: int) -> list[R]:
    """Await `call(item)` for each item, at most `limit` concurrently, yielding to the event loop before each call.

    Several calls run in tasks of their own, whose time is charged to the caller's client too.
    """
    todo = list(items)
    if len(todo) == 1:  # as in most fetches of a backlog, where a task would add a twentieth to the CPU time
        await asyncio.sleep(0)
        await take_turn()
        return [await call(todo[0])]

    scheduler = task_scheduler.get()
    account = None if scheduler is None else scheduler.current  # the client for which the caller works, if any

    async def call_one(item: T) -> R:  # `Scheduler.run` needs a coroutine, and `call` may return any awaitable
        return await call(item)

    async def call_in_turn(item: T) -> R:
        await asyncio.sleep(0)
        if scheduler is None or account is None:  # the caller takes no turns
            return await call(item)
        # This waits for the client's turn if necessary, and charges the call's time to the client.
        return await scheduler.run(account, partial(call_one, item))

    return await gather_bounded(call_in_turn, todo, limit)
