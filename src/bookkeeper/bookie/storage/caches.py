"""The two write caches and the read cache of one storage partition (a set of entry logs with its index).

Adds go to the active write cache. A flush swaps in an empty cache, and frees the full one once its entries are in the
logs and the index. The read cache holds entries read from the logs.

An entry can be in all three. The active cache has the newest version, followed by the flushing cache. A range read from
a cache or the logs therefore stops before the first entry that a newer cache holds.

`Caches.epoch` increases when a flush completes, a ledger is deleted or a log is removed. A read that sees it change
knows that its result may be stale.
"""

from __future__ import annotations

from ...protocol.stripe import EVERY_ENTRY, Stripe
from ...runtime import Runtime
from ..stats import OpStats
from .entry_log.page_cache import PageCacheChoice
from .packing import READ_CHUNK, SIZE_PREFIX, encode_records, fit
from .read_cache import ReadCache
from .write_cache import LedgerBuffer, WriteCache

PACING_FILL_LIMIT = 0.5
"""A flush must finish soon once the write cache that takes adds is this full, so `FlushPace` stops slowing it."""

LONGEST_REST_SECONDS = 0.005
"""The longest pause that `FlushPace` inserts into a flush. Pauses match the flush's measured CPU time, which a machine
stall or a long stretch of writes can inflate."""


class Caches:
    """Looks up entries across the write caches and the read cache."""

    __slots__ = (
        "active",
        "epoch",
        "flushes",
        "flushing",
        "half",
        "hits",
        "misses",
        "page_cache",
        "read_cache",
        "writes_hit",
    )

    def __init__(self, write_cache: int, read_cache: int, page_cache: PageCacheChoice) -> None:
        """`write_cache` is the total bytes of two write caches: one takes adds while the other is being flushed."""
        self.half = write_cache // 2
        """The size limit in bytes of each of the two write caches."""
        self.active = WriteCache(self.half)
        self.flushing: WriteCache | None = None
        """The write cache that is being flushed, kept until all its entries are on disk."""
        self.read_cache = ReadCache(read_cache)
        self.page_cache = page_cache
        self.epoch = 0
        self.flushes = OpStats()
        """The number and duration of flushes."""
        self.writes_hit = 0
        """The number of lookups that hit a write cache."""
        self.hits = 0
        """The number of lookups that hit the read cache."""
        self.misses = 0
        """The number of lookups that missed all caches."""

    def add_entry(self, ledger_id: int, entry_id: int, entry: bytes) -> None:
        self.active.add(ledger_id, entry_id, entry)

    def swap(self) -> None:
        """Set the active write cache aside for flushing and start an empty one. The previous flush must have
        completed."""
        assert self.flushing is None
        self.flushing = self.active
        self.active = WriteCache(self.half)

    def flushed(self) -> None:
        """Drop the write cache that has just been flushed, and invalidate the read cache for its ledgers."""
        assert self.flushing is not None
        self.read_cache.forget_all(self.flushing.ledgers)
        self.flushing = None
        self.epoch += 1

    def drop_ledger(self, ledger_id: int) -> None:
        """Remove a deleted ledger from all caches."""
        for cache in self.write_caches():
            cache.drop_ledger(ledger_id)
        self.read_cache.forget(ledger_id)
        self.epoch += 1

    def log_removed(self) -> None:
        """Record that an entry log was deleted, so that reads in flight do not cache its file or its entries."""
        self.epoch += 1

    def get(self, ledger_id: int, entry_id: int) -> bytes | None:
        """The newest version of an entry; None if it is not in memory."""
        buffer = self.active.ledgers.get(ledger_id)
        if buffer is not None and (entry := buffer.get(entry_id)) is not None:
            self.writes_hit += 1
            return entry
        if self.flushing is not None and (entry := self.flushing.get(ledger_id, entry_id)) is not None:
            self.writes_hit += 1
            return entry
        entry = self.read_cache.get(ledger_id, entry_id)
        if entry is None:
            self.misses += 1
        else:
            self.hits += 1
        return entry

    def write_caches(self) -> list[WriteCache]:
        """The write caches, newest first."""
        return [self.active] if self.flushing is None else [self.active, self.flushing]

    def written(self, ledger_id: int) -> list[LedgerBuffer]:
        """The ledger's cached entries, as one buffer per write cache, newest cache first."""
        return [cache.ledgers[ledger_id] for cache in self.write_caches() if ledger_id in cache.ledgers]

    def last(self, ledger_id: int) -> int:
        """The ledger's highest entry id in the write caches; -1 if they have no entry of the ledger."""
        return max((buffer.last() for buffer in self.written(ledger_id)), default=-1)

    def run(
        self, ledger_id: int, first: int, max_count: int, max_bytes: int, stripe: Stripe = EVERY_ENTRY
    ) -> tuple[bytes, int]:
        """Read a stripe's entries, starting at id `first`, from the cache that has the newest copy of that entry.
        Returns (size-prefixed entries, count).

        The first entry is returned even if it exceeds `max_bytes`. Returns b"" and 0 if that entry is not cached.
        """
        for buffer in self.written(ledger_id):
            records, count = _records(buffer, first, max_count, max_bytes, stripe)
            if count:
                return records, count
            max_count = _count_before(buffer, first, max_count, stripe)
        return self.read_cache.slice(ledger_id, first, max_count, max_bytes, stripe)

    def uncached(self, ledger_id: int, first: int, count: int, stripe: Stripe = EVERY_ENTRY) -> int:
        """How many of a stripe's `count` entries from id `first` on precede the next entry that a write cache holds.
        Entry `first` itself is not checked, so the result is at least 1."""
        for buffer in self.written(ledger_id):
            count = _count_before(buffer, first, count, stripe)
        return count


def _count_before(buffer: LedgerBuffer, first: int, count: int, stripe: Stripe) -> int:
    return stripe.count(first, buffer.first_in(first + 1, stripe.skip(first, count)))


def _records(buffer: LedgerBuffer, first: int, max_count: int, max_bytes: int, stripe: Stripe) -> tuple[bytes, int]:
    """Return (size-prefixed entries from id `first` on, their count). Only the first entry may exceed `max_bytes`."""
    pieces: list[bytes] = []
    count = size = 0
    while entries := buffer.slice(first, min(READ_CHUNK, max_count - count), stripe.steps, max_bytes - size):
        fitting, used = fit(entries, max_bytes - size, SIZE_PREFIX, at_least=0 if count else 1)
        pieces += encode_records(entries[:fitting])
        first = stripe.skip(first, fitting)
        count += fitting
        size += used
        if fitting < len(entries):
            break
    return b"".join(pieces), count


class FlushPace:
    """Slows down a flush, which would otherwise halve the event loop's speed by competing for the GIL.

    After each batch of entries, the flush sleeps for as much CPU time as the batch took, provided that adds are
    arriving and their write cache has plenty of space. Pass `rests=False` if flushing is the bottleneck.
    """

    def __init__(self, runtime: Runtime, caches: Caches, *, rests: bool) -> None:
        self._rests = rests
        self.rested = 0.0
        """The total pause so far, in seconds."""
        self._runtime = runtime
        self._caches = caches
        self._worked: float | None = None  # the CPU time at the end of the previous chunk
        self._used = caches.active.used

    def __call__(self) -> None:
        """Yield the GIL to the event loop, and sleep briefly if adds are arriving and the flush can afford to wait."""
        worked, used = self._runtime.worked_seconds(), self._caches.active.used
        rest = 0.0
        goes_on = used != self._used and used < self._caches.half * PACING_FILL_LIMIT
        if self._rests and goes_on and self._worked is not None:
            rest = min(worked - self._worked, LONGEST_REST_SECONDS)
            self.rested += rest
        self._worked, self._used = worked, used
        self._runtime.give_way(rest)
