"""Limits the journal's queue to `journalMaxMemorySizeMb` and `journalQueueSize`.

An empty queue accepts an append of any size. Fences bypass the limits, because each connection caps their number.

Tasks wait for capacity in FIFO order and are woken one at a time (`OneByOne`). No other waiter can take the free space
until the woken task awaits again.
"""

from __future__ import annotations

from collections.abc import Callable

from ...errors import FatalBookieError
from ...runtime.waiting.wait_queue import OneByOne

Refusal = Callable[[], FatalBookieError]
"""A factory for the error that a closed or failed journal raises in waiting tasks. Each task needs its own error,
because a shared one's traceback would grow with every raise."""


class Capacity:
    """Counts the bytes and records queued for the journal but not yet written, and makes appends wait while either
    count is at its limit."""

    def __init__(self, limit: int, max_records: int) -> None:
        """Limit the journal's queue to `limit` bytes (unlimited if 0 or less) and `max_records` records."""
        self.limit = limit
        self._max_records = max_records
        self.bytes = 0
        """The number of bytes queued for the journal but not yet written to its file."""
        self.records = 0
        self._waiters: OneByOne[int] = OneByOne(self._fits)
        self._refusal: Refusal | None = None  # set once the journal has closed or failed

    def has(self, size: int) -> bool:
        """Whether `size` more bytes fit in the journal's queue, and no other task is waiting for room.

        Always true for a task that has just returned from `wait`, until it awaits again.
        """
        return (self._waiters.is_running or not self._waiters.busy) and self._fits(size)

    def _fits(self, size: int) -> bool:
        used = self.bytes
        return self.records < self._max_records and (self.limit <= 0 or used == 0 or used + size <= self.limit)

    def fill(self, size: int, records: int) -> None:
        """Count newly appended records against the limits."""
        self.bytes += size
        self.records += records

    def empty(self, size: int, records: int) -> None:
        """Free the journal queue space of records that were written, and wake the next task waiting for space."""
        self.bytes -= size
        self.records -= records
        assert self.bytes >= 0, "only appended bytes are released"
        assert self.records >= 0
        self._waiters.serve()

    async def wait(self, size: int) -> None:
        """Wait until `size` bytes fit in the journal's queue. Raises `FatalBookieError` if the journal has closed or
        failed."""
        self._raise_if_closed()
        if not self.has(size):
            await self._waiters.wait(size)
            self._raise_if_closed()

    def _raise_if_closed(self) -> None:
        if self._refusal is not None:
            raise self._refusal()

    def close(self, error: Refusal) -> None:
        """Make `wait` raise `error()` from now on. Tasks that are already waiting raise it when they next wake."""
        if self._refusal is None:
            self._refusal = error

    def refuse(self, error: Refusal) -> None:
        """Immediately fail all current and future waits for space in the journal's queue with `error`."""
        self._refusal = error
        self._waiters.close(error)
