"""Runs coroutines concurrently, with or without a bound."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")
R = TypeVar("R")

AT_ONCE = 100
"""The usual bound: the number of ledgers or metadata records that a task works on concurrently."""


async def concurrently(calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines concurrently and return their results in order. The first failure cancels the others, and is
    raised without an exception group."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(call) for call in calls]
    except ExceptionGroup as failures:
        _withdraw_cancellation(group)
        raise failures.exceptions[0] from None
    return [task.result() for task in tasks]


def _withdraw_cancellation(group: asyncio.TaskGroup) -> None:
    """Before Python 3.13, a group in which a task has failed leaves its parent counted as cancelled. `guarded` would
    then end the parent's loop for good."""
    parent = asyncio.current_task()
    if sys.version_info < (3, 13) and parent is not None and getattr(group, "_parent_cancel_requested", False):
        parent.uncancel()


async def gather_bounded(call: Callable[[T], Awaitable[R]], items: Iterable[T], limit: int) -> list[R]:
    """Run `call` for each item, with at most `limit` calls in flight, and return the results in order."""
    todo = list(items)
    remaining = enumerate(todo)
    results: dict[int, R] = {}

    async def work() -> None:
        for index, item in remaining:
            results[index] = await call(item)

    await concurrently(work() for _ in todo[:limit])
    return [results[index] for index in range(len(todo))]
