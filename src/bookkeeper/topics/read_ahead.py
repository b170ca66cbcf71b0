"""Ledger entries that were read before a consumer asked for them (spec broker §3.5).

Entries are found by ledger and entry id, never by offset, and an acknowledged entry does not change. Each fetch still
checks leadership and the log start, and looks its ledger up in the current segment list. So entries of truncated,
deleted or replaced segments are not asked for again, and expire.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from ..client.entry import EntrySpan
from ..errors import BookKeeperError
from ..runtime import Runtime, TaskScope, TimerHandle

log = logging.getLogger(__name__)

SEQUENTIAL_SECONDS = 2.0
"""A consumer that pauses longer between fetches gains little from read-ahead, and gets none."""

FETCHES_AHEAD = 2
"""One read-ahead covers this many fetches, so the bookies work on it while the broker converts earlier entries."""

MAX_AHEAD_BYTES = 4 << 20

MAX_READ_ENDS = 64
KEEP_SECONDS = 10.0
ENTRY_OVERHEAD = 200
"""The bytes that an entry takes in memory besides its response."""

POOL_SHARE = 0.25
"""Entries are only kept while the response pool stays below this share of its limit, so no fetch waits for them."""

EntryKey = tuple[int, int]
"""A ledger id and an entry id."""


class MemoryPool(Protocol):
    """The broker's memory for responses, in bytes."""

    limit: int
    used: int

    def take(self, size: int) -> None: ...
    def release(self, size: int) -> None: ...


class ReadEnd(NamedTuple):
    """The point at which an earlier read stopped."""

    next_entry: int
    is_recent: bool
    """Whether it stopped recently enough to justify reading ahead."""


@dataclass(slots=True)
class _Chunk:
    """Consecutive prefetched ledger entries, with the number of bytes reserved for them in the memory pool."""

    entries: list[EntrySpan]
    size: int
    expiry: TimerHandle


class ReadAhead:
    """Remembers where one partition's reads ended, and reads and holds the entries that follow."""

    def __init__(self, runtime: Runtime, name: str, pool: MemoryPool) -> None:
        self._runtime = runtime
        self._pool = pool
        self._tasks = TaskScope(runtime, f"read-ahead of {name}")
        self._chunks: dict[EntryKey, _Chunk] = {}
        self._reading: dict[EntryKey, asyncio.Task[None]] = {}
        self._ends: OrderedDict[tuple[int, int], tuple[int, float]] = OrderedDict()

    def note_end(self, ledger_id: int, offset: int, entry: int) -> None:
        """Remember where a read ended, so that a later fetch from Kafka offset `offset` can start at entry `entry`."""
        self._ends[ledger_id, offset] = entry, self._runtime.now()
        if len(self._ends) > MAX_READ_ENDS:
            self._ends.popitem(last=False)

    def find_end(self, ledger_id: int, offset: int) -> ReadEnd | None:
        """Look up an earlier read that stopped just before `offset`, or return None."""
        end = self._ends.get((ledger_id, offset))
        if end is None:
            return None
        next_entry, ended_at = end
        return ReadEnd(next_entry, is_recent=self._runtime.now() - ended_at < SEQUENTIAL_SECONDS)

    def read_size(self, bytes_per_fetch: int) -> int:
        """Return how many bytes to read ahead of fetches of this size."""
        size = FETCHES_AHEAD * bytes_per_fetch
        has_plenty_of_memory = self._pool.used <= self._pool.limit * POOL_SHARE / 4
        if has_plenty_of_memory:
            size *= 2  # a request costs a bookie more than the bytes that it sends
        return min(size, MAX_AHEAD_BYTES)

    async def close(self) -> None:
        await self._tasks.close()
        for key in list(self._chunks):
            self._remove(key)

    async def take(self, key: EntryKey) -> list[EntrySpan]:
        """Remove and return any prefetched entries that start at a (ledger id, entry id), awaiting a pending read."""
        if key in self._reading:
            await asyncio.wait([self._reading[key]])
        return self._remove(key)

    def keep(self, key: EntryKey, entries: list[EntrySpan]) -> None:
        """Cache entries of one bookie's response for a later fetch if there is room. `key` is that of the first."""
        if not entries or key in self._chunks:
            return
        response_size = len(entries[0].frame)  # the entries point into it, and so keep all of it in memory
        size = response_size + ENTRY_OVERHEAD * len(entries)
        if self._has_room(size):
            self._pool.take(size)
            expiry = self._runtime.call_later(KEEP_SECONDS, self._remove, key)
            self._chunks[key] = _Chunk(entries, size, expiry)

    def start(self, key: EntryKey, size: int, read: Callable[[], Awaitable[list[EntrySpan]]]) -> None:
        """Start prefetching entries at a (ledger id, entry id), unless already requested or memory is short."""
        if key in self._chunks or key in self._reading or not self._has_room(size):
            return
        entries: list[EntrySpan] = []

        async def run() -> None:
            try:
                entries.extend(await read())
            except BookKeeperError as error:  # the fetch that needs the entries reads them again, and handles it
                log.debug("cannot read ahead in ledger %d at entry %d: %s", *key, error)

        def ended(_task: asyncio.Task[None]) -> None:
            del self._reading[key]
            self._pool.release(size)
            self.keep(key, entries)

        self._pool.take(size)
        self._reading[key] = self._tasks.spawn(run(), name="read")
        self._reading[key].add_done_callback(ended)

    def _has_room(self, size: int) -> bool:
        return not self._tasks.closed and self._pool.used + size <= self._pool.limit * POOL_SHARE

    def _remove(self, key: EntryKey) -> list[EntrySpan]:
        chunk = self._chunks.pop(key, None)
        if chunk is None:
            return []
        chunk.expiry.cancel()
        self._pool.release(chunk.size)
        return chunk.entries
