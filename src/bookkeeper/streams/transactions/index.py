"""A stream's index of aborted records, and its checkpoint of decided ones (spec broker §10.3).

The index is a bitmap of stamps in pages, which `catalog.aborted_index` stores. A record's bit is final once its
transaction is decided.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Sequence

from ...errors import (
    NoSuchLedgerError,
)
from ...metadata.tree import RecordTree
from ..catalog.aborted_index import StoredAbortedIndex
from ..catalog.paths import LogPaths
from ..formats.visibility import Visibility
from .notices import Notices

PAGE_RECORDS = 1 << 17

CACHED_PAGES = 16
"""A longer range lists its pages instead of trying each."""

EVERYTHING = 1 << 126


Bitmaps = dict[int, int]
"""The bits of some pages, by page number."""


def bitmaps_of(ranges: Iterable[range]) -> Bitmaps:
    pages: Bitmaps = {}
    for each in ranges:
        for number in range(each.start // PAGE_RECORDS, (each.stop - 1) // PAGE_RECORDS + 1):
            base = number * PAGE_RECORDS
            low, high = max(each.start - base, 0), min(each.stop - base, PAGE_RECORDS)
            pages[number] = pages.get(number, 0) | (1 << high - low) - 1 << low
    return pages


class AbortedIndex:
    """The index of one stream. `check_identity` raises if the stream's name now belongs to another."""

    def __init__(
        self, tree: RecordTree, paths: LogPaths, notices: Notices, check_identity: Callable[[], Awaitable[None]]
    ) -> None:
        self._stored = StoredAbortedIndex(tree, paths, check_identity)
        self._notices = notices
        self._check_identity = check_identity
        self._pages: dict[int, Visibility] = {}

    def invalidate(self) -> None:
        """Drop the cached pages. Call this on learning that further records are decided, unless all are committed."""
        self._pages = {}

    async def aborted(self, start: int, stop: int) -> list[range]:
        """Return the aborted stamps in a decided range. Raises `NoSuchLedgerError` if its records were deleted."""
        if start >= stop:
            return []
        numbers, cache = range(start // PAGE_RECORDS, (stop - 1) // PAGE_RECORDS + 1), self._pages
        if numbers.stop - numbers.start > CACHED_PAGES:
            await self._notices.read_complete([])
            pages = await self._read(start, [each for each in await self._stored.page_numbers() if each in numbers])
        elif all(each in cache for each in numbers):
            pages = [cache[each] for each in numbers]
        else:
            pages = await self._read(start, numbers)
            if len(cache) > CACHED_PAGES:
                cache.clear()
            cache.update(zip(numbers, pages, strict=True))  # not `_pages`, which may have been invalidated meanwhile
        return joined(each for page in pages for each in page.hidden(start, stop))

    async def _read(self, start: int, numbers: Sequence[int]) -> list[Visibility]:
        nodes = await self._notices.read_complete([self._stored.page_path(each) for each in numbers])
        head = await self._stored.head()
        await self._check_identity()
        if start < head.pruned:
            raise NoSuchLedgerError("the records were deleted while they were being read")
        pages = []
        for number, node in zip(numbers, nodes, strict=True):
            bits = self._stored.bits_of(node)
            edges = re.finditer("1", f"{bits ^ bits << 1:b}"[::-1])
            pages.append(Visibility(tuple(number * PAGE_RECORDS + each.start() for each in edges)))
        return pages

    async def export(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """Return the stored form of those of the pages that exist."""
        nodes = await self._notices.read_complete([self._stored.page_path(each) for each in numbers])
        return {number: node.data for number, node in zip(numbers, nodes, strict=True) if node is not None}

    async def add(self, ranges: Iterable[range]) -> None:
        """Mark ranges of stamps as aborted."""
        await self.merge(bitmaps_of(ranges))

    async def merge(self, pages: Bitmaps) -> None:
        if pages:
            await self._stored.raise_head()
        for number, bits in pages.items():
            await self._stored.set_bits(number, bits)

    async def checkpoint(self) -> int:
        """Return a stamp below which every record is decided."""
        return (await self._stored.head()).decided

    async def store_checkpoint(self, decided: int) -> None:
        await self._stored.raise_head(decided=decided)

    async def prune(self, before: int = EVERYTHING) -> None:
        """Delete the pages below a stamp, whose records must be gone or about to be."""
        numbers = [number for number in await self._stored.page_numbers() if number < before // PAGE_RECORDS]
        if numbers:
            await self._stored.raise_head(pruned=(numbers[-1] + 1) * PAGE_RECORDS)
            await self._stored.delete_pages(numbers)


def joined(ranges: Iterable[range]) -> list[range]:
    """Join the adjacent ones of ascending ranges."""
    found: list[range] = []
    for each in ranges:
        found.append(range(found.pop().start, each.stop) if found and found[-1].stop == each.start else each)
    return found
