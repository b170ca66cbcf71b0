"""Lets callers wait until all of a writer's entries up to a given id are confirmed.

The future that waits for one particular append is kept in the `PendingWindow` instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ...errors import BKError


class Flushes:
    """The futures of callers that each wait until all entries up to a given id are confirmed."""

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: dict[asyncio.Future[int], int] = {}
        """Maps each waiting future to the id of the last entry that must be confirmed before it completes."""

    def confirmed(self, head: int) -> None:
        """Complete the futures that wait for entry ids up to `head`, the id of the last confirmed entry."""
        for future, last in list(self.waiting.items()):
            if last <= head:
                del self.waiting[future]
                if not future.done():
                    future.set_result(last)

    async def until(self, entry_id: int) -> None:
        """Wait until all entries up to `entry_id` are confirmed, or `fail` is called."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.waiting[future] = entry_id
        try:
            await future
        finally:
            self.waiting.pop(future, None)

    def fail(self, error: Callable[[], BKError]) -> None:
        """Fail every future that waits for entries to be confirmed. `error` creates a separate exception for each."""
        for future in self.waiting:
            fail(future, error())
        self.waiting.clear()


def fail(future: asyncio.Future[int], error: BKError) -> None:
    """Fail a future unless it is done or cancelled."""
    if not future.done():
        future.set_exception(error)
        future.exception()  # avoids one "never retrieved" warning per entry; the pipeline logs the failure once
