"""Lets callers wait for many of a writer's entries at once.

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


class Confirmations:
    """Stands in for the futures of a writer's appends. One call of `on_change`, in the next loop iteration, reports all
    entries that were confirmed or have failed in this one."""

    __slots__ = ("_is_due", "_on_change", "_soon", "error", "last")

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.last = -1
        """The id of the last confirmed entry."""
        self.error: BKError | None = None
        """The error of the entry after it, if that has failed."""
        self._on_change = on_change
        self._soon = asyncio.get_running_loop().call_soon
        self._is_due = False

    def done(self) -> bool:
        return False

    def set_result(self, entry_id: int, /) -> None:
        self.last = entry_id
        if not self._is_due:
            self._is_due = True
            self._soon(self._report)

    def fail(self, error: BKError) -> None:
        self.error = self.error or error
        self.set_result(self.last)

    def _report(self) -> None:
        self._is_due = False
        self._on_change()


def fail(future: asyncio.Future[int] | Confirmations, error: BKError) -> None:
    """Fail a future unless it is done or cancelled."""
    if isinstance(future, Confirmations):
        future.fail(error)
    elif not future.done():
        future.set_exception(error)
        future.exception()  # avoids one "never retrieved" warning per entry; the pipeline logs the failure once
