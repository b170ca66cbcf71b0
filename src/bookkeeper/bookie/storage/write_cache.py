"""The write cache: entries that have not been flushed to the entry logs yet.

The event loop fills a `WriteCache` and then hands it to a flush, after which nothing is added. Each ledger has a *run*:
a list of the entries that arrived in ascending id order. Their ids are implied up to the first gap, as from striping.
The later ids are kept in an array. Entries that arrive late (*strays*) go into a dict.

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
from .packing import CHUNK, stripe_rows

RUN_OVERHEAD: Final = 56
"""The memory overhead in bytes of an entry that arrives in id order: object header, alignment and list slot."""

ID_BYTES: Final = 9
"""The memory in bytes of an id in an array, including the array's spare capacity."""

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
    """One ledger's entries in a write cache: those that arrived in ascending order in a list, the others in a dict."""

    __slots__ = ("first", "greatest", "greatest_stray", "later_ids", "least_stray", "run", "strays")

    def __init__(self, first: int, entry: bytes) -> None:
        self.first = first
        """The id of the run's first entry."""
        self.greatest = first
        """The id of the run's last entry, which is the highest in the buffer."""
        self.run = [entry]
        self.later_ids: array[int] | None = None
        """The ids of the run's entries after its first gap; None while it has no gap."""
        self.strays: dict[int, bytes] = {}
        """The entries that are not in the run, by id."""
        self.greatest_stray = -1
        self.least_stray = -1
        """The bounds of the ids in `strays`, unless it is empty."""

    def _implied(self) -> int:
        """The number of entries in the run before its first gap."""
        return len(self.run) if self.later_ids is None else len(self.run) - len(self.later_ids)

    def _id_at(self, row: int) -> int:
        later = row - self._implied()
        return self.first + row if self.later_ids is None or later < 0 else self.later_ids[later]

    def _rank(self, entry_id: int) -> int:
        """Count the run's entries with a lower id."""
        implied = self._implied()
        if self.later_ids is None or entry_id < self.first + implied:
            return max(0, min(entry_id - self.first, implied))
        return implied + bisect_left(self.later_ids, entry_id)

    def _row_of(self, entry_id: int) -> int:
        """Return an entry's position in the run, or -1."""
        if not self.first <= entry_id <= self.greatest:
            return -1
        if self.later_ids is None:
            return entry_id - self.first
        row = self._rank(entry_id)
        return row if self._id_at(row) == entry_id else -1

    def _run_ids(self, start: int, end: int) -> list[int]:
        """List the ids of `run[start:end]`."""
        implied = self._implied()
        ids = list(range(self.first + start, self.first + min(end, implied)))
        if self.later_ids is not None and end > implied:
            ids.extend(self.later_ids[max(0, start - implied) : end - implied])
        return ids

    def get(self, entry_id: int) -> bytes | None:
        row = self._row_of(entry_id)
        if row >= 0:
            return self.run[row]
        return self.strays.get(entry_id) if self.strays else None

    def put(self, entry_id: int, entry: bytes) -> int:
        """Add a late entry or replace one, and return the memory growth in bytes. This is the slow path:
        `WriteCache.add` appends to the run directly."""
        assert entry_id <= self.greatest
        row = self._row_of(entry_id)
        if row >= 0:
            grown = len(entry) - len(self.run[row])
            self.run[row] = entry
            return grown
        old = self.strays.get(entry_id)
        self.least_stray = min(self.least_stray, entry_id) if self.strays else entry_id
        self.greatest_stray = max(self.greatest_stray, entry_id)
        self.strays[entry_id] = entry
        return len(entry) - len(old) if old is not None else len(entry) + STRAY_OVERHEAD

    def slice(self, first: int, max_count: int, steps: list[int]) -> list[bytes]:
        """Return up to `max_count` entries of a stripe (see `Stripe.steps`) from id `first` on, without skipping any.
        May stop early."""
        start = self._row_of(first)
        if start >= 0 and self.later_ids is None and len(steps) == 1:
            return self.run[start : start + max_count]
        if start >= 0 and (not self.strays or first > self.greatest_stray):
            rows = stripe_rows(self._run_ids(start, start + max_count), 0, steps, max_count)
            return [self.run[start + row] for row in rows]
        found: list[bytes] = []
        while len(found) < max_count and (entry := self.get(first)) is not None:
            found.append(entry)
            first += steps[first % len(steps)]
        return found

    def first_in(self, start: int, end: int) -> int:
        """The lowest id in `range(start, end)` of an entry in this buffer, or `end` if there is none."""
        if start <= self.greatest:
            end = min(end, self._id_at(self._rank(start)))
        low, high = max(start, self.least_stray), min(end, self.greatest_stray + 1)
        probed = min(high, low + len(self.strays))  # beyond that, a scan of the dict is cheaper
        for entry_id in range(low, probed):
            if entry_id in self.strays:
                return entry_id
        return min([each for each in self.strays if low <= each < high], default=end) if probed < high else end

    def last(self) -> int:
        return self.greatest

    def least(self) -> int:
        return min(self.first, self.least_stray) if self.strays else self.first

    def ids(self) -> list[int]:
        """All ids, ascending."""
        return sorted([*self._run_ids(0, len(self.run)), *self.strays])

    def rows(self) -> tuple[range, array[int]]:
        """A cheap snapshot of the cached entry ids: a range, and the rest as an unsorted array."""
        rest = array("q", self.strays)
        return range(
            self.first, self.first + self._implied()
        ), rest if self.later_ids is None else rest + self.later_ids

    def __len__(self) -> int:
        return len(self.run) + len(self.strays)

    def in_order(self) -> Iterator[tuple[Sequence[int], list[bytes]]]:
        """Yield all entries in ascending id order, in chunks of (entry ids, entries).

        Chunks that must be assembled are short, because compiled code holds the GIL for a whole loop.
        """
        if self.later_ids is None and not self.strays:
            yield range(self.first, self.greatest + 1), self.run
            return
        strays = sorted(self.strays)
        row = taken = 0
        while row < len(self.run):
            last = self._id_at(min(row + CHUNK, len(self.run)) - 1)
            if taken + CHUNK < len(strays):
                last = min(last, strays[taken + CHUNK - 1])
            end, late = self._rank(last + 1), strays[taken : bisect_left(strays, last + 1)]
            yield self._merged(row, end, late)
            row, taken = end, taken + len(late)

    def _merged(self, start: int, end: int, stray_ids: list[int]) -> tuple[Sequence[int], list[bytes]]:
        """Return the ids and entries of `run[start:end]` and of some strays, in id order."""
        ids, entries = self._run_ids(start, end), self.run[start:end]
        if not stray_ids:
            return ids, entries
        in_run = dict(zip(ids, entries, strict=True))
        ids = sorted(ids + stray_ids)
        return ids, [in_run[each] if each in in_run else self.strays[each] for each in ids]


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
        elif entry_id > buffer.greatest:
            if buffer.later_ids is not None:
                buffer.later_ids.append(entry_id)
                self.used += ID_BYTES
            elif entry_id != buffer.greatest + 1:
                buffer.later_ids = array("q", [entry_id])
                self.used += STRAY_OVERHEAD  # covers the array's header
            buffer.run.append(entry)
            buffer.greatest = entry_id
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
