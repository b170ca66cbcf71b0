"""Reads a long range of entries in order, prefetching ahead of the consumer.

The range is divided into *chunks*, of which `CHUNKS_AHEAD` are in flight and share `window_bytes` equally. A chunk's
entry count is planned from the estimated entry size, so the first chunk is read alone. If a chunk reaches its share of
bytes early, its remainder is read next, before the other chunks are consumed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Generic, TypeVar

from ...errors import BKError
from .fetch import ENTRY_OVERHEAD, LedgerReads
from .prefetch import Prefetcher

CHUNKS_AHEAD = 4
MAX_CHUNK_ENTRIES = 4096

MIN_REMAINING_SHARE = 0.125
"""Reading a chunk stops once at most this fraction of its byte limit is left: too little for another request."""

PLANNED_SHARE = 0.9
"""A chunk is planned to fill only this fraction of its byte limit, in case entries are larger than estimated."""

T = TypeVar("T")
"""The type of the items that are read ahead: single entries, or batches of entries."""

ReadSome = Callable[[int, int, int], Awaitable[list[T]]]
"""Reads one or more entries, given the first id, a maximum count and an approximate maximum size. Raises `BKError`."""

_Chunk = tuple[list[T], BKError | None]


class ReadAhead(Generic[T]):
    """Iterates over a range of a ledger's entries, fetching later chunks while the caller consumes earlier ones."""

    def __init__(
        self,
        reads: LedgerReads,
        read_some: ReadSome[T],
        last_id: Callable[[T], int],
        payload_bytes: Callable[[T], int],
        window: int,
        window_bytes: int,
    ) -> None:
        """`read_some` fetches the items to yield, which are entries or Arrow record batches. `last_id` gives an item's
        last entry id, and `payload_bytes` its size.

        `window` limits the single-entry reads in flight, and `window_bytes` the bytes read ahead.
        """
        self._reads = reads
        self._read_some = read_some
        self._last_id = last_id
        self._payload_bytes = payload_bytes
        self._max_singles = max(1, window // CHUNKS_AHEAD)
        self._chunk_bytes = max(1, window_bytes // CHUNKS_AHEAD)

    async def entries(self, first: int, last: int) -> AsyncGenerator[T, None]:
        """Yield entries `first` to `last` in order. A read error is raised after all earlier entries are yielded."""
        next_id = first  # the first entry that is in no chunk

        def plan(in_flight: int) -> tuple[int, int] | None:
            nonlocal next_id
            if next_id > last or in_flight >= (CHUNKS_AHEAD if self._reads.entry_size else 1):
                return None
            start, next_id = next_id, min(last + 1, next_id + self._chunk_length(next_id))
            return start, next_id - 1

        async with aclosing(Prefetcher(plan, self._start)) as chunks:
            async for (_, end), reading in chunks:
                items, error = await reading
                for item in items:
                    yield item
                if error is not None:
                    raise error
                rest = self._last_id(items[-1]) + 1
                if rest > end:
                    continue
                if chunks:
                    chunks.resume((rest, end))
                else:
                    next_id = rest

    def _chunk_length(self, first: int) -> int:
        limit = MAX_CHUNK_ENTRIES if self._reads.can_batch(first) else self._max_singles
        size = self._reads.entry_size
        return max(1, min(limit, int(self._chunk_bytes * PLANNED_SHARE / size))) if size else limit

    def _start(self, chunk: tuple[int, int]) -> asyncio.Task[_Chunk[T]]:
        reads = self._reads
        return reads.context.runtime.spawn(self._read_chunk(*chunk), name=f"entries of ledger {reads.ledger_id}")

    async def _read_chunk(self, first: int, last: int) -> _Chunk[T]:
        """Read entries `first` to `last`, stopping early near the chunk's share of `window_bytes`. Returns what was
        read, and the error that ended the read or None."""
        items: list[T] = []
        space = self._chunk_bytes
        try:
            while space > self._chunk_bytes * MIN_REMAINING_SHARE:
                some = await self._read_some(first, last + 1 - first, space)
                items += some
                count = self._last_id(some[-1]) + 1 - first
                if (first := first + count) > last:
                    break
                space -= sum(map(self._payload_bytes, some)) + count * ENTRY_OVERHEAD
        except BKError as error:
            return items, error
        return items, None
