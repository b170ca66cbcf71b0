"""Per-ledger state for the request path: master key, fence and last add confirmed (LAC).

No write looks up its ledger in the metadata store. The first request with a master key (add, fence or WRITE_LAC)
creates the ledger, and later keys must match (spec bookie-server §2.3). `LedgerTable.open` is the only place that
checks keys. It falls back to the stored key, so a response never depends on whether a handle is cached.

A handle caches state that lives in the storage and the journal. A handle with waiting requests is pinned.
Other handles are evicted beyond `ledgerHandleCacheSize`. Eviction runs in its own loop callback, so a handle stays
valid until its holder awaits. It uses the clock (second chance) algorithm, because LRU would reorder the table on every
add.

The bookie's LAC (§2.8) is the highest LAC in any received entry or explicit LAC, and never decreases. For a ledger that
is older than its handle, `load_lac` reads it from the storage on first use.

A ledger that was fenced and then deleted is remembered for a week, so that a paused writer cannot recreate it.
`deleted_fences` carries that across restarts.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Callable
from itertools import islice
from operator import attrgetter
from typing import Final, Protocol

from ..errors import FencedAndDeletedError, NoEntryError, NoLedgerError, UnauthorizedAccessError
from ..protocol.entry import LAC_HEADER, LAC_HEADER_SIZE, MIN_STORED_SIZE, lac_of
from ..protocol.limits import MAX_MASTER_KEY
from ..runtime import Runtime
from .storage.storage import LedgerStorage

_same_key: Final = hmac.compare_digest
_NEVER: Final = float("-inf")

FENCED_AND_DELETED_SECONDS = 7 * 24 * 3600.0
"""How long the bookie remembers that a deleted ledger was fenced, counted from the ledger's last use."""

MAX_FENCED_AND_DELETED = 100_000
"""The most deleted ledgers whose fence the bookie remembers. The least recently used are forgotten first."""


TRIM_LOOK = 64
"""The maximum number of ledger handles evicted from the cache in one pass.

A pass also examines this many extra handles as candidates. The bound keeps a pass cheap, but the cache can exceed its
size limit for a few loop iterations.
"""


class Polls(Protocol):
    """The long-poll reads that are waiting on one ledger. `BookieLedger` drops this object when the last one ends."""

    waiting: int


class BookieLedger:
    """The bookie's in-memory handle of a ledger: its master key, fence state, LAC and waiting requests."""

    __slots__ = (
        "fence_waiters", "fenced", "key", "key_journaled", "lac", "lac_known", "ledger_id", "notify_at", "polls",
        "used", "watched",
    )  # fmt: skip

    def __init__(self, ledger_id: int, *, fenced: bool, lac_known: bool) -> None:
        self.ledger_id = ledger_id
        self.key: bytes | None = None
        """The last master key accepted for the ledger, or None if no request has supplied a key yet."""
        self.fenced = fenced
        """Mirrors `storage.is_fenced`, and never reverts to False."""
        self.key_journaled = False
        """Whether the ledger's master key has been queued in the journal, where it must precede the ledger's other
        records."""
        self.used = True
        """Whether the ledger was used since the last scan that evicts idle ledgers from memory."""
        self.lac = -1
        """The highest LAC seen so far. Until `lac_known` is true, the storage may hold a higher one."""
        self.lac_known = lac_known
        self.fence_waiters: list[Callable[[], None]] | None = None
        """The callbacks that wait for the fence record to be durable; None unless that record is in flight."""
        self.polls: Polls | None = None
        """The long polls that wait for the LAC to advance; None if there are none."""
        self.watched = False
        """Whether a reader has waited for entries since the writer was last notified of that."""
        self.notify_at = _NEVER
        """The earliest time for the next such notification."""

    def accept(self, key: bytes) -> None:
        """Cache a verified master key, and mark it as not yet journaled."""
        self.key = key
        self.key_journaled = False

    def key_goes_to_journal(self) -> bytes:
        """Mark the master key as journaled and return it. The caller must queue the record."""
        assert self.key is not None
        self.key_journaled = True
        return self.key

    def fence(self) -> None:
        """Record in this handle that the ledger has been fenced in the storage."""
        self.fenced = True

    @property
    def pinned(self) -> bool:
        """Whether requests are waiting on this ledger, so that its handle must stay in the cache."""
        return self.fence_waiters is not None or self.polls is not None


class LedgerTable:
    """A bounded cache of ledger handles."""

    def __init__(self, runtime: Runtime, storage: LedgerStorage, limit: int) -> None:
        self._runtime = runtime
        self._storage = storage
        self._limit = limit
        self._handles: dict[int, BookieLedger] = {}  # in the order in which eviction examines them
        self._expected: dict[int, BookieLedger] = {}  # of ledgers that do not exist yet, while polls wait for them
        self._trim_scheduled = False
        self._deleted: dict[int, float] = {}  # ledger id -> when to forget it; least recently used first
        self.unjournaled_fences: set[int] = set()
        """The ledgers that only `fence_orphan` has fenced."""
        self.on_polls_due: Callable[[BookieLedger, int | None], None] = _no_polls
        """Called as `(ledger, lac)` to wake the long polls that the new LAC satisfies. `lac=None` wakes them all."""

    def __len__(self) -> int:
        return len(self._handles)

    # --- lookup ---

    def open(self, ledger_id: int, key: bytes) -> BookieLedger:
        """Check the master key and return the ledger's handle, creating the ledger if it is new.

        Raises `UnauthorizedAccessError` for a wrong key, `FencedAndDeletedError`.
        """
        handle = self._handles.get(ledger_id)
        if handle is None:
            self._refuse_deleted(ledger_id)
            is_new = not self._storage.ledger_exists(ledger_id)
            self._check_and_store_key(ledger_id, key)
            handle = self._add(ledger_id, lac_known=is_new)
            handle.accept(key)
        else:
            handle.used = True
            if handle.key is None or not _same_key(handle.key, key):
                self._check_and_store_key(ledger_id, key)
                handle.accept(key)
        return handle

    def _check_and_store_key(self, ledger_id: int, key: bytes) -> None:
        """Store the ledger's master key. Raises `UnauthorizedAccessError` if a different, non-zero key is stored."""
        stored = self._storage.master_key(ledger_id)
        if stored is not None and any(stored):
            if not _same_key(stored, key):
                raise UnauthorizedAccessError(f"wrong master key for ledger {ledger_id}")
        elif len(key) > MAX_MASTER_KEY:  # it would be kept in memory as long as the ledger is
            raise UnauthorizedAccessError(f"a master key has at most {MAX_MASTER_KEY} bytes, not {len(key)}")
        self._storage.set_master_key(ledger_id, key)

    def find(self, ledger_id: int) -> BookieLedger:
        """The in-memory state of an existing ledger, without checking the master key. Raises `NoLedgerError`."""
        handle = self._handles.get(ledger_id)
        if handle is not None:
            handle.used = True
            return handle
        if not self._storage.ledger_exists(ledger_id):
            raise NoLedgerError(f"ledger {ledger_id} not found on this bookie")
        return self._add(ledger_id, lac_known=False)

    def cached(self, ledger_id: int) -> BookieLedger | None:
        """Return a ledger's handle if it is in memory."""
        return self._handles.get(ledger_id)

    def expect(self, ledger_id: int) -> BookieLedger:
        """Return the handle that a ledger will get once it is created, for polls to wait on. Call `release` later."""
        return self._expected.setdefault(ledger_id, BookieLedger(ledger_id, fenced=False, lac_known=False))

    def release(self, handle: BookieLedger) -> None:
        """Forget a handle from `expect`, unless a poll waits on it."""
        if handle.polls is None and self._expected.get(handle.ledger_id) is handle:
            del self._expected[handle.ledger_id]

    def _add(self, ledger_id: int, *, lac_known: bool) -> BookieLedger:
        handle = self._expected.pop(ledger_id, None) or BookieLedger(ledger_id, fenced=False, lac_known=False)
        handle.fenced, handle.lac_known = self._storage.is_fenced(ledger_id), lac_known
        self._handles[ledger_id] = handle
        if len(self._handles) > self._limit and not self._trim_scheduled:
            self._schedule_trim()
        return handle

    def _schedule_trim(self) -> None:
        self._trim_scheduled = True
        asyncio.get_running_loop().call_soon(self._trim)

    def _trim(self) -> None:
        """Evict cached ledger handles above the limit, unused ones first. Keep those that a request waits on."""
        self._trim_scheduled = False
        handles = self._handles
        excess = len(handles) - self._limit
        if excess <= 0:
            return
        oldest = [*islice(handles.values(), min(excess, TRIM_LOOK) + TRIM_LOOK)]
        idle = sorted((handle for handle in oldest if not handle.pinned), key=attrgetter("used"))
        dropped = set(idle[: min(excess, TRIM_LOOK)])
        for handle in oldest:
            del handles[handle.ledger_id]
            if handle not in dropped:  # move it to the back of the queue
                handles[handle.ledger_id] = handle
                handle.used = False
        if dropped and excess > len(dropped):
            self._schedule_trim()

    # --- last add confirmed ---

    def raise_lac(self, handle: BookieLedger, lac: int) -> None:
        """Raise the ledger's LAC to `lac` if that is higher, and wake the long polls that it satisfies."""
        if lac > handle.lac:
            handle.lac = lac
            if handle.polls:
                self.on_polls_due(handle, lac)

    async def load_lac(self, handle: BookieLedger) -> int:
        """The ledger's LAC, or -1. The first call for a stored ledger reads its last entry.

        Raises what `LedgerStorage.last_entry` raises, except for a ledger without entries.
        """
        if not handle.lac_known:
            lac = -1
            explicit = self._storage.explicit_lac(handle.ledger_id)
            if explicit is not None and len(explicit) >= LAC_HEADER_SIZE:
                lac = LAC_HEADER.unpack_from(explicit)[1]
            try:
                last = await self._storage.last_entry(handle.ledger_id)
            except NoEntryError:
                pass
            else:
                if len(last) >= MIN_STORED_SIZE:
                    lac = max(lac, lac_of(last))
            handle.lac_known = True
            self.raise_lac(handle, lac)
        return handle.lac

    def fence_orphan(self, ledger_id: int) -> None:
        """Fence a ledger whose metadata was lost in a rollback of the metadata store, so that no writer can add to it.
        The fence is durable after the next checkpoint, or once a client repeats it."""
        if self._storage.ledger_exists(ledger_id):
            if not self._storage.is_fenced(ledger_id):
                self.unjournaled_fences.add(ledger_id)
            self._storage.set_fenced(ledger_id)
            self.find(ledger_id).fence()

    # --- deletion ---

    def ledger_deleted(self, ledger_id: int) -> None:
        """Drop the in-memory state of a ledger that is about to be deleted. If it was fenced or in limbo, remember its
        id for a while so that adds are still refused."""
        handle = self._handles.pop(ledger_id, None)
        self.unjournaled_fences.discard(ledger_id)
        if self.refuses_adds(ledger_id):
            self._remember(ledger_id, FENCED_AND_DELETED_SECONDS)
        if handle is not None and handle.polls:
            self.on_polls_due(handle, None)

    def ledger_evicted(self, ledger_id: int) -> None:
        """Drop the handle of a ledger that keeps only its durable fence, so that the next add creates its record."""
        handle = self._handles.pop(ledger_id, None)
        self.unjournaled_fences.discard(ledger_id)
        if handle is not None and handle.polls:
            self.on_polls_due(handle, None)

    def refuses_adds(self, ledger_id: int) -> bool:
        """Return whether adds to a stored ledger must be refused after its deletion."""
        return self._storage.is_fenced(ledger_id) or self._storage.is_limbo(ledger_id)

    def remembers_fence(self, ledger_id: int) -> bool:
        """Return whether a ledger is known to have been fenced and deleted."""
        return ledger_id in self._deleted

    def restore_fence(self, ledger_id: int, seconds: float) -> None:
        """Refuse adds to a ledger that an earlier run deleted. Replay may have recreated it without its fence."""
        if self._storage.ledger_exists(ledger_id):
            self.fence_orphan(ledger_id)
        else:
            self._remember(ledger_id, seconds)

    def revive(self, ledger_id: int, key: bytes) -> None:
        """Store a deleted ledger again as a fenced one, because a restore has brought it back and repair must copy it.

        `deleted_fences` still has the id, so the fence outlasts a crash.
        """
        if self._deleted.pop(ledger_id, None) is not None:
            self._storage.set_master_key(ledger_id, key)
            self.fence_orphan(ledger_id)

    def _remember(self, ledger_id: int, seconds: float) -> None:
        self._deleted[ledger_id] = self._runtime.now() + seconds
        while len(self._deleted) > MAX_FENCED_AND_DELETED:
            del self._deleted[next(iter(self._deleted))]

    def _refuse_deleted(self, ledger_id: int) -> None:
        if not self._deleted:
            return
        now = self._runtime.now()
        while self._deleted and (oldest := next(iter(self._deleted.items())))[1] <= now:
            del self._deleted[oldest[0]]
        if self._deleted.pop(ledger_id, None) is not None:
            self._deleted[ledger_id] = now + FENCED_AND_DELETED_SECONDS
            raise FencedAndDeletedError(f"ledger {ledger_id} was fenced and deleted")


def _no_polls(handle: BookieLedger, lac: int | None) -> None:
    """Do nothing. This is the default callback for waking a ledger's long polls, as none exist before the server
    starts."""
