"""The write cache: entries that have not been flushed to the entry logs yet.

The event loop fills a `WriteCache` and then hands it to a flush, after which nothing is added. Each ledger has a *run*:
a list of entries with consecutive ids, which needs one list slot per entry and no id objects. Entries that do not
continue the run (*strays*, from striping or late arrival) go into a dict.

`used` counts real memory, including the overhead of CPython and its allocator as measured with 100-byte and 1 KB
entries. So `dbStorage_writeCacheMaxSizeMb` bounds the growth of the process.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from ...protocol.batches import AddBatch
from ...runtime import Runtime
from .packing import CHUNK

RUN_OVERHEAD: Final = 56
"""The memory overhead in bytes of an entry that arrives in id order: object header, alignment and list slot."""

STRAY_OVERHEAD: Final = 176
"""The memory overhead in bytes of an entry that arrives out of order, including its id and slot in a dict."""

LEDGER_OVERHEAD: Final = 640
"""The fixed memory overhead in bytes of each ledger in a write cache."""

AGED_SECONDS = 0.1
"""The seconds that `Aging` waits before it runs Python's garbage collector: long enough for most ledgers to have a list
of cached entries, and short enough that those lists are still cheap to traverse."""


class Aging:
    """Avoids long pauses of Python's garbage collector by running it soon after a write cache starts to fill. Each
    ledger's list of entries then reaches the oldest GC generation while it is still short.

    The collector traverses every young list in full, which takes 20 ms or more for hundreds of thousands of entries.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._until = -1.0  # the time of the collection that is already scheduled

    def ledger_begins(self) -> None:
        now = self._runtime.now()
        if now >= self._until:
            self._until = now + AGED_SECONDS
            self._runtime.collect_young(after=AGED_SECONDS)


class LedgerBuffer:
    """One ledger's entries in a write cache: those with consecutive ids in a list, and the others in a dict."""

    __slots__ = ("expected", "first", "greatest_stray", "least_stray", "run", "strays")

    def __init__(self, first: int, entry: bytes) -> None:
        self.first = first
        """Id of the run's first entry."""
        self.run = [entry]
        """The ledger's buffered entries that have consecutive ids, starting at entry id `first`."""
        self.expected = first + 1
        """The entry id that can take the fast path for adds, or -1 to disable that path while `strays` is not empty."""
        self.strays: dict[int, bytes] = {}
        """The ledger's cached entries that are not in its list of consecutive entries (`run`), by id. The id that would
        extend that list is never among them."""
        self.greatest_stray = -1
        """The highest id ever put in `strays`, or -1. It saves `last` a scan of that dict."""
        self.least_stray = first
        """The lowest id ever put in `strays`, capped at `first`. It saves `least` a scan of that dict."""

    def get(self, entry_id: int) -> bytes | None:
        index = entry_id - self.first
        if 0 <= index < len(self.run):
            return self.run[index]
        return self.strays.get(entry_id) if self.strays else None

    def put(self, entry_id: int, entry: bytes) -> int:
        """Add or replace an entry, in or out of id order, and return the memory growth in bytes. This is the slow path:
        `WriteCache.add` appends in-order entries directly."""
        index = entry_id - self.first
        run = self.run
        if 0 <= index < len(run):
            grown = len(entry) - len(run[index])
            run[index] = entry
            return grown
        if index != len(run):
            old = self.strays.get(entry_id)
            self.strays[entry_id] = entry
            self.expected = -1
            if entry_id > self.greatest_stray:
                self.greatest_stray = entry_id
            if entry_id < self.least_stray:
                self.least_stray = entry_id
            return len(entry) - len(old) if old is not None else len(entry) + STRAY_OVERHEAD
        run.append(entry)
        following = entry_id + 1
        while (stray := self.strays.pop(following, None)) is not None:
            run.append(stray)
            following += 1
        self.expected = -1 if self.strays else following
        return len(entry) + RUN_OVERHEAD

    def slice(self, first: int, max_count: int) -> list[bytes]:
        """Return up to `max_count` cached entries with consecutive ids from `first`. May stop early, because it reads
        from either `run` or `strays`, never both."""
        index = first - self.first
        if 0 <= index < len(self.run):
            return self.run[index : index + max_count]
        found: list[bytes] = []
        while len(found) < max_count and (entry := self.strays.get(first + len(found))) is not None:
            found.append(entry)
        return found

    def first_in(self, start: int, end: int) -> int:
        """The lowest id in `range(start, end)` of an entry in this buffer, or `end` if there is none."""
        found = max(start, self.first) if start < self.first + len(self.run) else end
        if self.strays:
            for entry_id in range(start, min(found, end)):
                if entry_id in self.strays:
                    return entry_id
        return min(found, end)

    def last(self) -> int:
        return max(self.first + len(self.run) - 1, self.greatest_stray)

    def least(self) -> int:
        return min(self.first, self.least_stray)

    def ids(self) -> list[int]:
        """All ids, ascending."""
        return sorted([*range(self.first, self.first + len(self.run)), *self.strays])

    def rows(self) -> tuple[range, array[int]]:
        """A cheap snapshot of the cached entry ids: those of `run` as a range, and the rest as an unsorted array."""
        return range(self.first, self.first + len(self.run)), array("q", self.strays)

    def __len__(self) -> int:
        return len(self.run) + len(self.strays)

    def in_order(self) -> Iterator[tuple[Sequence[int], list[bytes]]]:
        """Yield all entries in ascending id order, in chunks of (entry ids, entries).

        Out-of-order entries come `CHUNK` at a time, because compiled code holds the GIL for a whole loop.
        """
        strays = sorted(self.strays)
        below = bisect_left(strays, self.first)
        for start in range(0, below, CHUNK):
            yield self._piece(strays[start : min(start + CHUNK, below)])
        yield range(self.first, self.first + len(self.run)), self.run
        for start in range(below, len(strays), CHUNK):
            yield self._piece(strays[start : start + CHUNK])

    def _piece(self, stray_ids: list[int]) -> tuple[Sequence[int], list[bytes]]:
        return stray_ids, [self.strays[entry_id] for entry_id in stray_ids]


class WriteCache:
    """Holds the entries added since the previous flush began, grouped by ledger."""

    def __init__(self, limit: int, ledger_begins: Callable[[], None]) -> None:
        """Create an empty cache of `limit` bytes. `ledger_begins` is called for each ledger's first entry."""
        self.limit = limit
        """Bytes of memory this cache may take."""
        self._ledger_begins = ledger_begins
        self.used = 0
        self.entries = 0
        self.ledgers: dict[int, LedgerBuffer] = {}
        self.dropped: list[tuple[int, LedgerBuffer]] = []
        """The buffers of deleted ledgers, which the next flush frees on a worker thread because that is slow."""

    def add(self, ledger_id: int, entry_id: int, entry: bytes) -> None:
        buffer = self.ledgers.get(ledger_id)
        self.entries += 1
        if buffer is None:
            self.ledgers[ledger_id] = LedgerBuffer(entry_id, entry)
            self._ledger_begins()
            self.used += len(entry) + LEDGER_OVERHEAD
        elif entry_id == buffer.expected:
            buffer.run.append(entry)
            buffer.expected = entry_id + 1
            self.used += len(entry) + RUN_OVERHEAD
        else:
            self.entries -= buffer.get(entry_id) is not None
            self.used += buffer.put(entry_id, entry)

    def add_batch(self, batch: AddBatch) -> None:
        for row, entry in enumerate(batch.entries):
            self.add(batch.ledger_ids[row], batch.entry_ids[row], entry)

    def has_capacity(self, size: int, count: int) -> bool:
        """Whether `count` entries totalling `size` bytes fit. An empty cache accepts anything."""
        return self.used + size + count * RUN_OVERHEAD <= self.limit or not self.used

    def get(self, ledger_id: int, entry_id: int) -> bytes | None:
        buffer = self.ledgers.get(ledger_id)
        return None if buffer is None else buffer.get(entry_id)

    def drop_ledger(self, ledger_id: int) -> None:
        """Remove a ledger's entries. They still count as used memory until this whole write cache is discarded."""
        buffer = self.ledgers.pop(ledger_id, None)
        if buffer is not None:
            self.entries -= len(buffer)
            self.dropped.append((ledger_id, buffer))
