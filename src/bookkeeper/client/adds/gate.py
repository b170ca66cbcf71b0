"""Backpressure for one writer's appends (spec client §5.2).

An append waits while the writer is at `maxPendingAddEntries` or `maxPendingAddBytes`, a connection is above its
high-water mark, or the `throttle` rate is exceeded. It gets its entry id only afterwards, so waiting leaves no gap.
Waiters are admitted in order, and their capacity is reserved until their task runs.

Caller-chosen ids are admitted lowest first. The first unacknowledged entry is exempt from the limits, because later
entries could otherwise use up all capacity and block it forever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sized
from typing import NamedTuple, Protocol, final

from ...config import ClientConfiguration
from ...errors import BKError
from ...quorum.window import PendingWindow
from ...runtime.api import Runtime, TimerHandle
from ...runtime.waiting.wait_queue import WaitQueue


class TokenBucket:
    """A rate limiter that allows `rate` operations per second, in bursts of up to one second's worth."""

    __slots__ = ("_permits", "_rate", "_time")

    def __init__(self, rate: float, now: float) -> None:
        self._rate = rate
        self._permits = rate
        self._time = now

    def take(self, now: float) -> bool:
        """Take a permit if there is one."""
        self._permits = min(self._rate, self._permits + (now - self._time) * self._rate)
        self._time = now
        if self._permits < 1.0:
            return False
        self._permits -= 1.0
        return True

    def delay(self) -> float:
        """The seconds until the rate limit allows another operation, counted from the last call of `take`."""
        return max(0.0, (1.0 - self._permits) / self._rate)


class _Ticket(NamedTuple):
    size: int
    """The payload size in bytes."""
    entry_id: int | None
    """The entry id that the caller chose, or None if the writer assigns it."""


class Watched(Protocol):
    """The part of `AddSender` that `AppendGate` updates, so that the sender knows when there are appends to wake."""

    waiting: int
    """The number of appends blocked by backpressure. An append counts until its task runs again."""


@final
class AppendGate:
    """Admits one writer's appends within its limits."""

    __slots__ = (
        "_blocked",
        "_bucket",
        "_line",
        "_max_bytes",
        "_max_entries",
        "_runtime",
        "_timer",
        "_unwritable_limit",
        "_watched",
        "_window",
        "_writable",
    )

    def __init__(
        self,
        runtime: Runtime,
        config: ClientConfiguration,
        window: PendingWindow,
        writable: Callable[[], bool],
        blocked: Sized,
        watched: Watched,
    ) -> None:
        """Set up backpressure for one writer, whose pending adds are in `window`.

        `blocked` holds the client's congested connections. `writable` returns True if this writer uses none of them.
        """
        self._runtime = runtime
        self._window = window
        self._writable = writable
        self._blocked = blocked
        self._max_entries = config.maxPendingAddEntries
        self._max_bytes = config.maxPendingAddBytes
        # A writer with less than one buffer in flight is not the cause of the congestion.
        self._unwritable_limit = min(self._max_bytes, config.clientWriteBufferHighWaterMark)
        self._line: WaitQueue[_Ticket] = WaitQueue(self.progress)
        self._watched = watched
        self._bucket = TokenBucket(config.throttle, runtime.now()) if config.throttle else None
        self._timer: TimerHandle | None = None  # set while a task waits for a permit

    @property
    def waiting(self) -> bool:
        """Whether any append is blocked by backpressure. An append counts until its task runs again."""
        return self._watched.waiting > 0

    def try_enter(self, entry_id: int | None = None) -> bool:
        """Admit an append without waiting, if there is capacity and no other append waits. Returns whether it did."""
        window = self._window
        in_flight = window.unsettled_bytes
        if (
            in_flight >= self._max_bytes
            or (self._blocked and in_flight >= self._limit())
            or len(window.open) >= self._max_entries
            or self._watched.waiting
        ) and not self._awaited(entry_id):
            return False
        return self._bucket is None or self._bucket.take(self._runtime.now())

    def _limit(self) -> int:
        """The limit on bytes in flight, which is lower while a connection of this writer is congested."""
        return self._max_bytes if not self._blocked or self._writable() else self._unwritable_limit

    def _awaited(self, entry_id: int | None) -> bool:
        """Whether a caller-chosen entry id is exempt from backpressure. The next id to be confirmed is, because later
        entries wait for it. So are lower ids, which are rejected afterwards as duplicates."""
        return entry_id is not None and entry_id <= self._window.head + 1

    def next_is_waiting(self) -> bool:
        """Whether the next entry to be confirmed is still unsent because backpressure holds up its append."""
        first = self._line.first()
        tickets = [*self._line.admitted.values(), *([first] if first is not None else [])]
        return any(ticket.entry_id is None or self._awaited(ticket.entry_id) for ticket in tickets)

    async def enter(self, size: int, entry_id: int | None = None) -> None:
        """Wait until the writer's backpressure limits allow an append. If the writer no longer accepts appends, raise
        the error that stopped it.

        The caller must then append `size` bytes before its next await, or another append could take the capacity.
        """
        self._watched.waiting += 1
        try:
            await self._line.wait(_Ticket(size, entry_id), 0 if entry_id is None else entry_id)
        finally:
            self._watched.waiting -= 1

    async def wait_behind(self) -> None:
        """Wait until the appends that are blocked now have been sent. Raises like `enter`."""
        last = max((ticket.entry_id or 0 for ticket in self._line.waiting.values()), default=0)
        await self._line.wait(_Ticket(0, -1), last)  # the id -1 is exempt from all limits
        self.progress()  # pass on the unused capacity
        await asyncio.sleep(0)  # let the admitted appends run

    def progress(self) -> None:
        """Let waiting appends proceed, as far as the limits on adds in flight and on the add rate allow."""
        if not self._line.waiting:
            return
        limit = self._limit()
        line = self._line
        window = self._window
        in_flight = window.unsettled_bytes + sum(ticket.size for ticket in line.admitted.values())
        while (ticket := line.first()) is not None:
            full = in_flight >= limit or len(window.open) + len(line.admitted) >= self._max_entries
            if full and not self._awaited(ticket.entry_id):
                return
            if self._bucket is not None and ticket.entry_id != -1 and not self._bucket.take(self._runtime.now()):
                if self._timer is None:
                    self._timer = self._runtime.call_later(self._bucket.delay(), self._permit)
                return
            in_flight += ticket.size
            line.admit()

    def _permit(self) -> None:
        self._timer = None
        self.progress()

    def close(self, error: Callable[[], BKError]) -> None:
        """Fail the blocked appends and all future calls of `enter`. `error` creates a separate exception for each."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._line.close(error)
