"""Stores a subscriber's progress in the background, for `StreamReader.ack_nowait` (spec streams §11).

Only the furthest record counts, so one record is pending at most, and one write is in flight at most. A record stays
pending until a write of it has succeeded. Writes only move the subscriber forward, so repeating one is harmless.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ...runtime.loop_thread import new_lock
from ..errors import StreamClosedError
from .locks import ReaderLocks
from .records import Record, address_of

INTERVAL_SECONDS = 0.1
"""The pause after each write. It limits the load on the metadata store, and what a crash repeats."""

PAUSE_SECONDS = 0.002
"""For how long a reader lets the event loop run, once in each interval. An application that handles prefetched records
without awaiting anything would otherwise hold up the writes."""


class DeferredAcks:
    """Any thread may call `add`. The other methods run on the event loop."""

    def __init__(self, locks: ReaderLocks, wall_ms: Callable[[], int]) -> None:
        self._locks = locks
        self._wall_ms = wall_ms  # uvloop's own clock stands still while the application runs
        self._paused_ms = wall_ms()
        self._lock = new_lock()  # for the next five
        self._pending: Record | None = None
        self._pending_address: tuple[int, ...] = ()
        self._failure: Exception | None = None
        self._is_running = False
        self._is_closed = False
        self._storing = asyncio.Lock()
        self._task: asyncio.Future[None] | None = None

    def add(self, record: Record) -> bool:
        """Note a processed record, and return whether the caller must `start` the writes. Raises, once, the failure of
        the last write."""
        address = address_of(record)
        with self._lock:
            if self._is_closed:
                raise StreamClosedError("the reader is closed")
            if (failure := self._failure) is not None:
                self._failure = None
                raise failure
            if self._pending is None or self._pending_address < address:
                self._pending = record
                self._pending_address = address
            was_running = self._is_running
            self._is_running = True
        return not was_running

    def start(self) -> None:
        if not self._is_closed:
            self._task = asyncio.ensure_future(self._run())

    def is_pause_due(self) -> bool:
        return self._pending is not None and abs(self._wall_ms() - self._paused_ms) >= INTERVAL_SECONDS * 1000

    async def pause(self) -> None:
        await asyncio.sleep(PAUSE_SECONDS)
        self._paused_ms = self._wall_ms()

    async def _run(self) -> None:
        try:
            while self._continues():
                await self.store()
                await asyncio.sleep(INTERVAL_SECONDS)
        except Exception as error:
            with self._lock:
                self._failure = error
                self._is_running = False

    def _continues(self) -> bool:
        with self._lock:
            self._is_running = self._pending is not None
            return self._is_running

    async def store(self) -> None:
        """Store the pending record's position, if there is one. That supersedes an earlier failure."""
        async with self._storing:
            if (record := self._pending) is None:
                return
            await self._locks.commit(record.position.next(), forward_only=True)
            with self._lock:
                self._failure = None
                if self._pending is record:
                    self._pending = None

    async def close(self) -> None:
        """Refuse further records, and try once to store the pending one. Idempotent."""
        with self._lock:
            self._is_closed = True
        try:
            if self._task is not None:
                self._task.cancel()
                await asyncio.wait([self._task])
            await self.store()
        finally:
            self._pending = None
