"""One open index file, read and written in pages through a shared, write-through cache.

The first opening reads the whole file and keeps a CRC of each page (`PageSums`). A page that is read later must match
it, also after the file was closed and opened again.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Generic, TypeVar

from isal.isal_zlib import crc32

from ....runtime import File
from ....runtime.locks import Lock
from ..packing import set_slots
from . import format as fmt
from .catalog import Summary

K = TypeVar("K")
V = TypeVar("V")

_LOCATION = Struct(">q")


class LruCache(Generic[K, V]):
    """A thread-safe map that evicts the least recently used item above `limit`."""

    def __init__(self, limit: int) -> None:
        assert limit > 0
        self._limit = limit
        self._items: OrderedDict[K, V] = OrderedDict()
        self._lock = Lock()

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: K) -> V | None:
        with self._lock:
            value = self._items.get(key)
            if value is not None:
                self._items.move_to_end(key)
            return value

    def put(self, key: K, value: V) -> None:
        with self._lock:
            self._items[key] = value
            self._items.move_to_end(key)
            if len(self._items) > self._limit:
                self._items.popitem(last=False)

    def discard(self, key: K) -> None:
        with self._lock:
            self._items.pop(key, None)

    def clear(self) -> None:
        with self._lock:
            self._items.clear()


PageCache = LruCache[tuple[int, int], bytes]
"""Pages by ledger id and page number."""


class UnreadableError(OSError):
    """Reading an index file failed, as at a bad sector."""


class PageSums:
    """The expected page CRCs and size of an index file. Cached so that reopening the file needs no full scan."""

    __slots__ = ("checksum", "crcs", "size")

    def __init__(self, size: int) -> None:
        self.crcs: dict[int, int] = {}
        """The CRC of each non-empty page of the index file, by page number."""
        self.checksum = 0
        """The sum of the page CRCs."""
        self.size = size
        """The size of the file in bytes."""


class IndexFile:
    """One ledger's open index file, for one thread at a time. The file closes when this object is garbage collected."""

    __slots__ = ("_cache", "_crcs", "_ledger_id", "_page_size", "file", "intact", "sums")

    def __init__(
        self, file: File, ledger_id: int, page_size: int, cache: PageCache, sums: PageSums | None = None
    ) -> None:
        """Wrap an open index file. Unless `sums` is given, read the whole file to compute its page CRCs."""
        self.file = file
        self._ledger_id = ledger_id
        self._page_size = page_size
        self._cache = cache
        if sums is None:
            sums = PageSums(file.size())
            try:
                for number, page in fmt.read_pages(file, page_size):
                    sums.crcs[number] = _crc(number, page)
                    cache.discard((ledger_id, number))
            except OSError as error:
                raise UnreadableError(error.errno, error.strerror, file.path) from error
            sums.checksum = sum(sums.crcs.values())
        self.sums = sums
        self._crcs = sums.crcs
        self.intact = True
        """False once a page read from the index file has failed its CRC check."""

    @property
    def checksum(self) -> int:
        return self.sums.checksum

    def next_page(self, first: int) -> int | None:
        """The number of the first index page, from page `first` on, that has an entry; None if there is none."""
        return first if first in self._crcs else min((each for each in self._crcs if each > first), default=None)

    def page(self, number: int) -> bytes:
        size = self._page_size
        if number not in self._crcs:
            return bytes(size)
        page = self._cache.get((self._ledger_id, number))
        if page is None:
            try:
                page = self.file.pread(size, fmt.HEADER_SIZE + number * size).ljust(size, b"\0")
            except OSError as error:
                raise UnreadableError(error.errno, error.strerror, self.file.path) from error
            if _crc(number, page) == self._crcs[number]:
                self._cache.put((self._ledger_id, number), page)
            else:
                self.intact = False
        return page

    def places(self) -> Iterator[tuple[int, int]]:
        for number in sorted(self._crcs):
            yield from fmt.entries_of(number, self.page(number))

    def read(self, entry_ids: Sequence[int]) -> list[int]:
        locations = []
        current, page = None, b""
        for entry_id in entry_ids:
            number, offset = divmod(entry_id * fmt.SLOT, self._page_size)
            if number != current:
                current, page = number, self.page(number)
            locations.append(_LOCATION.unpack_from(page, offset)[0])
        return locations

    def has_all(self, entry_ids: range) -> bool:
        per_page = self._page_size // fmt.SLOT
        while entry_ids:
            number, first = divmod(entry_ids[0], per_page)
            slots = array("q", self.page(number))[first :: entry_ids.step][: len(entry_ids)]
            if 0 in slots:
                return False
            entry_ids = entry_ids[len(slots) :]
        return True

    def write(self, entry_ids: list[int], locations: list[int]) -> int:
        """Store the locations of strictly ascending entry ids, and return how many of the entries were new.

        After an error, the caller must verify the file again.
        """
        size, sums = self._page_size, self.sums
        per_page = size // fmt.SLOT
        start = filled = 0
        while start < len(entry_ids):
            number = entry_ids[start] // per_page
            first = number * per_page
            end = bisect_left(entry_ids, first + per_page, start)
            page, empty = set_slots(self.page(number), first, entry_ids[start:end], locations[start:end])
            offset = fmt.HEADER_SIZE + number * size
            if number in self._crcs and offset + size <= sums.size:
                low, high = (entry_ids[start] - first) * fmt.SLOT, (entry_ids[end - 1] - first + 1) * fmt.SLOT
                self.file.pwrite(page[low:high], offset + low)
            else:  # Java needs whole pages
                self.file.pwrite(page, offset)
                sums.size = max(sums.size, offset + size)
            sums.checksum -= self._crcs.pop(number, 0)
            if locations[start] or page != bytes(size):
                self._crcs[number] = crc = _crc(number, page)
                sums.checksum += crc
                self._cache.put((self._ledger_id, number), page)
            start, filled = end, filled + empty
        return filled

    def trim(self) -> None:
        """Cut the file after its last page with an entry."""
        self.file.truncate(self.used_size)
        self.sums.size = self.used_size

    @property
    def used_size(self) -> int:
        """The index file's size without trailing empty pages. A Java bookie expects the last entry in the last page."""
        return fmt.HEADER_SIZE + (max(self._crcs, default=-1) + 1) * self._page_size

    def summarize(self, up_to: int | None = None) -> Summary:
        """The file's last entry id, entry count and checksum, ignoring entries with ids above `up_to`."""
        size = self._page_size
        last, entries, checksum = -1, 0, 0
        for number in sorted(self._crcs):
            keep = size if up_to is None else max(0, (up_to + 1) * fmt.SLOT - number * size)
            used = self.page(number)[:keep].rstrip(b"\0")
            if used:
                page = used.ljust(size, b"\0")
                last = (number * size + len(used) - 1) // fmt.SLOT
                entries += fmt.count_entries(page)
                checksum += _crc(number, page)
        return Summary(last, entries, checksum)


def _crc(number: int, page: bytes) -> int:
    return crc32(page, number & 0xFFFFFFFF)
