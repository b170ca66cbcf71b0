"""A stream's index of aborted records, and its checkpoint of decided ones (spec broker §10.3).

The index is a bitmap of stamps in pages. Bits are only ever set, so any process may add them, in any order and more
than once. A record's bit is final once its transaction is decided.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from ...errors import (
    NoSuchLedgerError,
    NoSuchRecord,
    RecordChanged,
    RecordExists,
    StreamConflictError,
    StreamMetadataError,
)
from ...metadata.tree import Check, Create, Node, RecordTree, Write
from ...record_format import RecordFormat, Style
from ..catalog.paths import LogPaths
from ..catalog.truncation_mark import load_mark
from ..formats.visibility import Visibility
from .notices import Notices

PAGE_RECORDS = 1 << 17
PAGE_MAGIC = b"KA\x01"

CACHED_PAGES = 16
"""A longer range lists its pages instead of trying each."""

MAX_ATTEMPTS = 100
EVERYTHING = 1 << 126


class _Head(NamedTuple):
    decided: int = 0
    """Every record below this stamp is committed or in the index."""
    pruned: int = 0
    """The pages below this stamp may have been deleted, after their records."""


_HEAD = RecordFormat(_Head, "index of aborted records", Style.CHECKSUMMED, StreamMetadataError)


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


def decode_page(data: bytes, place: str) -> int:
    with suppress(zlib.error):
        if data.startswith(PAGE_MAGIC):
            return int.from_bytes(zlib.decompress(data[len(PAGE_MAGIC) :]), "little")
    raise StreamMetadataError(f"a page of aborted records in {place} is damaged, or needs a newer release")


class AbortedIndex:
    """The index of one stream. `check_identity` raises if the stream's name now belongs to another."""

    def __init__(
        self, tree: RecordTree, paths: LogPaths, notices: Notices, check_identity: Callable[[], Awaitable[None]]
    ) -> None:
        self._tree = tree
        self._paths = paths
        self._path = paths.aborted
        self._same_stream: Check | None = None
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
            pages = await self._read(start, [each for each in await self._numbers() if each in numbers])
        elif all(each in cache for each in numbers):
            pages = [cache[each] for each in numbers]
        else:
            pages = await self._read(start, numbers)
            if len(cache) > CACHED_PAGES:
                cache.clear()
            cache.update(zip(numbers, pages, strict=True))  # not `_pages`, which may have been invalidated meanwhile
        return joined(each for page in pages for each in page.hidden(start, stop))

    async def _read(self, start: int, numbers: Sequence[int]) -> list[Visibility]:
        nodes = await self._notices.read_complete([f"{self._path}/{each}" for each in numbers])
        head = await self._head()
        await self._check_identity()
        if start < head.pruned:
            raise NoSuchLedgerError("the records were deleted while they were being read")
        pages = []
        for number, node in zip(numbers, nodes, strict=True):
            bits = self._bits(node)
            edges = re.finditer("1", f"{bits ^ bits << 1:b}"[::-1])
            pages.append(Visibility(tuple(number * PAGE_RECORDS + each.start() for each in edges)))
        return pages

    def _bits(self, page: Node | None) -> int:
        return 0 if page is None else decode_page(page.data, self._path)

    async def export(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """Return the stored form of those of the pages that exist."""
        nodes = await self._notices.read_complete([f"{self._path}/{each}" for each in numbers])
        return {number: node.data for number, node in zip(numbers, nodes, strict=True) if node is not None}

    async def _numbers(self) -> list[int]:
        listing = await self._tree.children(self._path, fresh=True)
        return sorted(map(int, listing.names if listing else ()))

    async def add(self, ranges: Iterable[range]) -> None:
        """Mark ranges of stamps as aborted."""
        await self.merge(bitmaps_of(ranges))

    async def merge(self, pages: Bitmaps) -> None:
        def with_bits(bits: int, page: Node | None) -> bytes:
            bits |= self._bits(page)
            return PAGE_MAGIC + zlib.compress(bits.to_bytes((bits.bit_length() + 7) // 8, "little"))

        if pages:
            await self._raise_head(_Head())
        for number, bits in pages.items():
            await self._update(f"{self._path}/{number}", partial(with_bits, bits))

    async def checkpoint(self) -> int:
        """Return a stamp below which every record is decided."""
        return (await self._head()).decided

    async def store_checkpoint(self, decided: int) -> None:
        await self._raise_head(_Head(decided))

    async def prune(self, before: int = EVERYTHING) -> None:
        """Delete the pages below a stamp, whose records must be gone or about to be."""
        if numbers := [each for each in await self._numbers() if each < before // PAGE_RECORDS]:
            await self._raise_head(_Head(pruned=(numbers[-1] + 1) * PAGE_RECORDS))
        for number in numbers:
            with suppress(NoSuchRecord):
                await self._tree.delete(f"{self._path}/{number}")

    async def _head(self) -> _Head:
        return self._decode(await self._tree.get(self._path, fresh=True))

    def _decode(self, head: Node | None) -> _Head:
        return _Head() if head is None else _HEAD.decode(head.data, self._path)

    async def _raise_head(self, least: _Head) -> None:
        await self._update(self._path, lambda head: _HEAD.encode(_Head(*map(max, self._decode(head), least))))

    async def _update(self, path: str, change: Callable[[Node | None], bytes]) -> None:
        for _ in range(MAX_ATTEMPTS):
            data = change(node := await self._tree.get(path, fresh=True))
            if node is not None and node.data == data:
                return
            guard = await self._guard()
            with suppress(RecordChanged, RecordExists, NoSuchRecord):
                await self._tree.commit(
                    [guard, Create(path, data) if node is None else Write(path, data, node.version)]
                )
                return
            self._same_stream = None
        raise StreamConflictError(f"{path} has too many concurrent changes; try again")

    async def _guard(self) -> Check:
        """Return a condition that fails once the stream is deleted, even if another has its name."""
        if (guard := self._same_stream) is None:
            guard = Check((await load_mark(self._tree, self._paths)).path)
            await self._check_identity()
            self._same_stream = guard
        return guard


def joined(ranges: Iterable[range]) -> list[range]:
    """Join the adjacent ones of ascending ranges."""
    found: list[range] = []
    for each in ranges:
        found.append(range(found.pop().start, each.stop) if found and found[-1].stop == each.start else each)
    return found
