"""Long polls: reads that wait for a ledger's LAC to advance (spec wire-protocol §4.4, bookie-server §2.9).

A LAC update wakes only the polls whose previous LAC it exceeds; the others keep waiting (G8). Fencing or deleting the
ledger wakes all of them. A timeout wakes a poll too, and is not an error.

Each poll is in two heaps: its ledger's, ordered by previous LAC, and one of all deadlines. So a poll costs O(log n),
and a LAC update that wakes none costs O(1). Finished polls are removed from the heaps lazily.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable

from ...config import ServerConfiguration
from ...runtime import Runtime, TimerHandle
from ..ledgers import BookieLedger

MAX_STALE_POLLS = 1000
"""Finished polls are removed lazily. A heap is rebuilt once they outnumber its waiting polls by more than this."""

CALLBACKS_PER_ITERATION = 256
"""The most long poll callbacks run per event loop iteration, so that waking many polls does not stall the loop."""

MIN_POLLS = 16
"""The number of long polls guaranteed to each connection, regardless of `maxLongPolls` and `maxLongPollsPerLedger`."""


class LongPoll:
    """A read that waits for the LAC of a ledger to exceed `previous_lac`."""

    __slots__ = ("callback", "handle", "previous_lac")

    def __init__(self, handle: BookieLedger, previous_lac: int, callback: Callable[[int | None], None]) -> None:
        self.handle: BookieLedger | None = handle
        """The bookie's in-memory state of the ledger that this long poll waits on; None once the poll has finished."""
        self.previous_lac = previous_lac
        self.callback = callback
        """Called once on waking, with the wall-clock ms at which the LAC advanced, or with None if it did not."""


class _Heap:
    """A stable min-heap of long polls that skips finished polls. `waiting` is the number of unfinished polls."""

    __slots__ = ("_items", "_sequence", "waiting")

    def __init__(self) -> None:
        self._items: list[tuple[float, int, LongPoll]] = []  # < 2 * waiting + MAX_STALE_POLLS
        self._sequence = 0
        self.waiting = 0

    def push(self, key: float, poll: LongPoll) -> None:
        self._sequence += 1
        self.waiting += 1
        heapq.heappush(self._items, (key, self._sequence, poll))

    def first(self) -> float | None:
        """The smallest key of a waiting poll."""
        while self._items and self._items[0][2].handle is None:
            heapq.heappop(self._items)
        return self._items[0][0] if self._items else None

    def pop(self) -> LongPoll:
        """Remove and return the poll with the smallest key. Call `first` just before, to discard finished polls."""
        self.waiting -= 1
        return heapq.heappop(self._items)[2]

    def count_finished(self) -> None:
        """Decrement `waiting` for a finished poll, and rebuild the heap if finished polls dominate it."""
        self.waiting -= 1
        if len(self._items) > 2 * self.waiting + MAX_STALE_POLLS:
            self._items = [item for item in self._items if item[2].handle is not None]
            heapq.heapify(self._items)


def _polls_of(handle: BookieLedger) -> _Heap:
    assert isinstance(handle.polls, _Heap)
    return handle.polls


class LongPolls:
    """Holds a bookie's waiting long polls, and wakes them on a LAC update or a timeout."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        self._runtime = runtime
        self._limit = config.maxLongPolls
        self._ledger_limit = config.maxLongPollsPerLedger
        self._connection_limit = config.maxLongPollsPerConnection
        self._deadlines = _Heap()
        self._timer: TimerHandle | None = None
        self._timer_at = 0.0
        self._woken: deque[tuple[LongPoll, int | None]] = deque()  # their callbacks have not run yet
        self._callbacks_scheduled = False
        self._closed = False

    @property
    def waiting(self) -> int:
        return self._deadlines.waiting

    def may_wait(self, handle: BookieLedger, count: int) -> bool:
        """Whether a connection that has `count` long polls may start another on this ledger (SEC-23).

        A connection may use a quarter of the capacity still free under `maxLongPolls` and `maxLongPollsPerLedger`.
        """
        if count >= self._connection_limit:
            return False
        on_ledger = handle.polls.waiting if handle.polls is not None else 0
        left = min(self._limit - self.waiting, self._ledger_limit - on_ledger)
        return count < max(left // 4, MIN_POLLS)

    def wait(
        self, handle: BookieLedger, previous_lac: int, timeout: float, callback: Callable[[int | None], None]
    ) -> LongPoll:
        """Register a poll that calls `callback` when the LAC exceeds `previous_lac`, or after `timeout` seconds."""
        poll = LongPoll(handle, previous_lac, callback)
        if handle.polls is None:
            handle.polls = _Heap()
        _polls_of(handle).push(previous_lac, poll)
        deadline = self._runtime.now() + timeout
        self._deadlines.push(deadline, poll)
        if self._timer is None or deadline < self._timer_at:
            self._set_timer(deadline)
        return poll

    def cancel(self, poll: LongPoll) -> None:
        """Remove a waiting poll without calling its callback."""
        handle = poll.handle
        if handle is not None:
            poll.handle = None
            self._deadlines.count_finished()
            self._remove_from_ledger(handle)

    def wake(self, handle: BookieLedger, lac: int | None) -> None:
        """Wake the ledger's long polls whose last known LAC is below `lac`, or all of them if `lac` is None."""
        if handle.polls is None:
            return
        polls = _polls_of(handle)
        advanced_at: int | None = None
        while (previous := polls.first()) is not None and (lac is None or previous < lac):
            if lac is not None and advanced_at is None:
                advanced_at = self._runtime.wall_ms()
            poll = polls.pop()
            poll.handle = None
            self._deadlines.count_finished()
            self._woken.append((poll, advanced_at))
        if not polls.waiting:
            handle.polls = None
        if not self._callbacks_scheduled:
            self._run_callbacks()

    def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._woken.clear()

    def _remove_from_ledger(self, handle: BookieLedger) -> None:
        polls = _polls_of(handle)
        polls.count_finished()
        if not polls.waiting:
            handle.polls = None

    def _run_callbacks(self) -> None:
        self._callbacks_scheduled = False
        for _ in range(min(len(self._woken), CALLBACKS_PER_ITERATION)):
            poll, advanced_at = self._woken.popleft()
            poll.callback(advanced_at)
        if self._woken and not self._closed:
            self._callbacks_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_callbacks)

    def _set_timer(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._runtime.call_later(max(0.0, deadline - self._runtime.now()), self._expire)

    def _expire(self) -> None:
        self._timer = None
        now = self._runtime.now()
        while (first := self._deadlines.first()) is not None and first <= now:
            poll = self._deadlines.pop()
            handle = poll.handle
            assert handle is not None
            poll.handle = None
            self._remove_from_ledger(handle)
            self._woken.append((poll, None))
        if first is not None:
            self._set_timer(first)
        if not self._callbacks_scheduled:
            self._run_callbacks()
