"""Queues of waiting tasks, which stay correct when a task is cancelled.

The owner of a `WaitQueue` inspects the `first` task, and admits it when there is room. The lowest rank goes first, and
equal ranks are first come, first served. A task stays `admitted`, with its place reserved, until it runs. A cancelled
task leaves the queue or gives its place back, and the queue is served again, so no wake-up is lost.

`OneByOne` is for tasks that may find that they need nothing once they are woken. It admits one task at a time, which
has the rest of that loop iteration to take what it wants. So no task takes what another was admitted for, and none has
to wake the next.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

STALE_PLACES = 64
"""So many places of tasks that left may be kept in the line, and as many as there are that wait."""


class WaitQueue(Generic[T]):
    """See the module. `T` is the ticket that a task waits with, never None: what its owner must know to admit it."""

    __slots__ = ("_arrivals", "_line", "_serve", "admitted", "waiting")

    def __init__(self, serve: Callable[[], None]) -> None:
        """`serve` looks at the line: called when a task came, or left."""
        self._serve = serve
        self._line: list[tuple[int, int, asyncio.Future[None]]] = []  # heap: rank, arrival, place
        self._arrivals = 0
        self.waiting: dict[asyncio.Future[None], T] = {}
        """Not yet admitted; every one is in `_line`. Read only; always this same object, as is `admitted`."""
        self.admitted: dict[asyncio.Future[None], T] = {}
        """Let in, and not yet run. Read only."""

    async def wait(self, ticket: T, rank: int = 0) -> None:
        """Wait to be admitted. Raises what `close` was given."""
        place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiting[place] = ticket
        self._arrivals += 1
        heapq.heappush(self._line, (rank, self._arrivals, place))
        if len(self._line) > 2 * len(self.waiting) + STALE_PLACES:
            self._line = [entry for entry in self._line if entry[2] in self.waiting]
            heapq.heapify(self._line)
        self._serve()
        try:
            await place
        except asyncio.CancelledError:
            self.waiting.pop(place, None)
            self.admitted.pop(place, None)
            self._serve()
            raise
        finally:
            self.admitted.pop(place, None)

    def first(self) -> T | None:
        """Return the ticket of the next task, or None if none waits."""
        line = self._line
        while line:
            ticket = self.waiting.get(line[0][2])
            if ticket is not None:
                return ticket
            heapq.heappop(line)  # it left
        return None

    def admit(self) -> None:
        """Let in the first. To be called after `first` found one."""
        _, _, place = heapq.heappop(self._line)
        self.admitted[place] = self.waiting.pop(place)
        if not place.done():  # else it was cancelled in this very moment, and gives its place back
            place.set_result(None)

    def close(self, error: Callable[[], BaseException]) -> None:
        """No task gets in any more: each that waits gets an error of its own."""
        self._line.clear()
        waiting = list(self.waiting)
        self.waiting.clear()
        for place in waiting:
            if not place.done():
                place.set_exception(error())


class OneByOne(Generic[T]):
    """See the module. `T` says what a task waits for; it is never None."""

    __slots__ = ("_closed", "_line", "_may_go", "_running")

    def __init__(self, may_go: Callable[[T], bool]) -> None:
        """`may_go`: whether there is now what the first in the line waits for."""
        self._may_go = may_go
        self._line: WaitQueue[T] = WaitQueue(self.serve)
        self._running = False  # an admitted task is running, and `_end_iteration` is scheduled
        self._closed: Callable[[], BaseException] | None = None

    @property
    def is_running(self) -> bool:
        """Whether an admitted task has resumed in this loop iteration."""
        return self._running

    @property
    def busy(self) -> bool:
        """Whether a task waits, or was admitted and has not resumed yet."""
        return bool(self._line.waiting or self._line.admitted)

    async def wait(self, ticket: T) -> None:
        """Wait until the task is first and may proceed. No other task is admitted before its next `await`.

        Raises what `close` was given.
        """
        line = self._line
        self._raise_if_closed()
        await line.wait(ticket, 1)
        while not self._may_go(ticket):  # taken by what does not wait here
            self._raise_if_closed()
            await line.wait(ticket, 0)  # first in the line again
        self._running = True
        asyncio.get_running_loop().call_soon(self._end_iteration)

    def _raise_if_closed(self) -> None:
        if self._closed is not None:
            raise self._closed()

    def _end_iteration(self) -> None:
        self._running = False
        self.serve()

    def serve(self) -> None:
        """Admit the first if it may go. To be called whenever there may be something."""
        line = self._line
        if self._running or line.admitted:
            return
        first = line.first()
        if first is not None and self._may_go(first):
            line.admit()

    def close(self, error: Callable[[], BaseException]) -> None:
        """Fail all current and future waits, each with its own error. An admitted task still proceeds if it may."""
        self._closed = error
        self._line.close(error)
