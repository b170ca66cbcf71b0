"""Decides which local ledgers to delete (spec bookie-storage §9.2 and §9.3, safety BI-14).

A mistake here loses data permanently, so each of the two reasons to delete a ledger needs independent confirmations:

- *Deleted.* The ledger is missing from a complete listing of the metadata store, begun after this bookie had the
  ledger. Two reads, two session timeouts apart, also report that it does not exist. So neither a listing bug nor a
  lagging server alone can delete it. Any error or timeout keeps it.
- *Over-replicated.* The ledger is closed and no ensemble includes this bookie. That is read again under the ledger's
  replication lock, so no replication to this bookie is in progress. All its bookies must be registered, because an
  unregistered one may be lost, or may be this bookie under an earlier id. It must not be marked as
  under-replicated: during a move or after a metadata restore, this copy may be the only one. The ledger's end is made
  durable first (`server.fencing`). The search for such ledgers is daily, unless space is short or an operator asks.
  It is never brought forward while a restore of the store is known or suspected.

Finally, `store_guard` must confirm that the store was not rolled back. Each deletion is logged with its reason.

The store's responses may be old when they arrive, and the lock may have expired unnoticed. So a ledger that has
received entries since the requests were sent is kept: it may be a move's new copy, or a new ledger with the same id.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from itertools import compress, filterfalse
from typing import Any, NamedTuple, Protocol

from ....config import ServerConfiguration
from ....errors import BookieError, LockHeld, MetadataError, NoSuchLedger
from ....metadata.api import LedgerStore, UnderreplicationStore
from ....metadata.ledger_metadata import LedgerMetadata
from ....runtime import NO_SPACE, Runtime
from ....runtime.concurrency import AT_ONCE, concurrently
from ....runtime.steps import in_steps
from ....runtime.waiting.rate_limit import RateLimit
from ....types import MAX_LEDGER_ID, BookieId
from ..index.fences import PackedFences

log = logging.getLogger(__name__)

SESSION_TIMEOUTS = 2
"""A ledger's metadata must be found missing twice, this many session timeouts apart, before the ledger is deleted. That
rules out a stale read, because a metadata server that lags for longer loses its session."""


TEST_AT_ONCE = 40
"""The metadata records that are read together. Decoding them pauses the event loop."""

DELETE_AT_ONCE = 200
"""The most ledgers deleted between checks for a metadata store rollback, which would make live ledgers look deleted."""

FREE_AFTER = 50 * DELETE_AT_ONCE

EARLY_SECONDS, EARLY_PAUSE_FACTOR = 30.0, 10
"""While space is short, a search for over-replicated ledgers is followed by a pause of `EARLY_SECONDS`, or of this many
times its duration if that is longer. This limits the load on the metadata store."""


class Revision(NamedTuple):
    """A state of a local ledger. Any add changes it, except one that replaces an entry in the write cache."""

    created_in: int
    flushed_in: int
    cached: tuple[tuple[int, bytes | None], ...]
    """For each write cache that holds entries: their number, and the first one."""


class LocalLedgers(Protocol):
    """The methods of `LedgerStorage` that the collector uses."""

    def ledger_ids(self) -> list[int]: ...
    def packed_fences(self) -> list[PackedFences]: ...
    def revision(self, ledger_id: int) -> Revision | None: ...
    def delete_ledger(self, ledger_id: int) -> None: ...
    def drop_entries(self, ledger_id: int) -> None: ...
    def set_closed_at(self, ledger_id: int, last_entry_id: int) -> None: ...
    async def has_entries(self, ledger_id: int) -> bool: ...
    async def flush(self) -> None: ...


class LedgerCollector:
    """Deletes the local ledgers that this bookie need not hold any more."""

    def __init__(
        self,
        runtime: Runtime,
        configuration: ServerConfiguration,
        ledgers: LedgerStore,
        underreplication: UnderreplicationStore | None,
        bookie_id: BookieId,
        storage: LocalLedgers,
        allowed: Callable[[], Awaitable[bool]] | None = None,
        *,
        is_registered: Callable[[BookieId], Awaitable[bool]] | None = None,
        keeps: Callable[[int], bool] = lambda _: False,
        is_restored: Callable[[], Awaitable[bool]] | None = None,
        save_fences: Callable[[Sequence[int]], Awaitable[None]] | None = None,
    ) -> None:
        """Create the collector. `allowed` returns False while deleting is unsafe because the metadata store was rolled
        back, and `keeps` names exceptions to it. `is_registered` says whether another bookie is up, and
        `is_restored` whether a restore is known or suspected. `save_fences` gets the ledgers about to be deleted."""
        self._save_fences = save_fences
        self._is_restored = is_restored
        self._hurried = False
        self._early_from = float("-inf")
        self._keeps = keeps
        self._is_registered = is_registered
        self._allowed = allowed
        self._runtime = runtime
        self._store = ledgers
        self._underreplication = underreplication
        self._bookie_id = bookie_id
        self._storage = storage
        self._local = storage.ledger_ids
        self._age_guard = SESSION_TIMEOUTS * configuration.zkTimeout / 1000
        self._listing_timeout = 2 * configuration.zkTimeout / 1000
        self._rate = RateLimit(runtime, configuration.gcMetadataOpRateLimit)
        self._overreplicated_interval = configuration.gcOverreplicatedLedgerWaitTime / 1000
        self.last = runtime.now()
        """The time (`Runtime.now`, in seconds) at which the last search for over-replicated ledgers ended."""
        self.free_logs: Callable[[], Awaitable[None]] | None = None
        """A callback that deletes unused entry logs. It runs after every `FREE_AFTER` deleted ledgers, to free space
        before the garbage collection pass ends."""
        self.deleted = 0
        """The number of ledgers deleted since startup."""

    def reconfigure(self, configuration: ServerConfiguration) -> None:
        self._rate.rate = configuration.gcMetadataOpRateLimit
        self._overreplicated_interval = configuration.gcOverreplicatedLedgerWaitTime / 1000

    def hurry(self, *, now: bool) -> None:
        """Search for over-replicated ledgers in the next pass; unless `now`, only if the last search is not recent."""
        self._hurried |= now or self._runtime.now() >= self._early_from

    async def collect(self) -> None:
        """Run one pass of ledger garbage collection. Raises `MetadataError` if the store's ledgers cannot be listed."""
        began, hurried, self._hurried = self._runtime.now(), self._hurried, False
        due = self._overreplicated_interval < began - self.last
        if self._overreplicated_interval > 0 and (due or hurried):
            try:
                if due or not await self._after_restore():
                    await self._collect_overreplicated(early=not due)
                    self.last = self._runtime.now()
            except MetadataError as error:
                log.warning("over-replicated ledgers are kept for now: %s", error)
            ended = self._runtime.now()
            self._early_from = ended + max(EARLY_SECONDS, EARLY_PAUSE_FACTOR * (ended - began))
        candidates = await self._select(await self._unlisted(), self._is_deleted)
        if not candidates or not await self._may_delete():
            candidates = []
        else:
            await asyncio.sleep(self._age_guard)
        candidates = [*filterfalse(self._keeps, candidates)]  # one released later waits, because its fence is not saved
        if self._save_fences is not None:  # also without candidates, to repeat a failed write
            await self._save_fences(candidates)
        for start in range(0, len(candidates), DELETE_AT_ONCE):
            if self.free_logs is not None and start and start % FREE_AFTER == 0:
                await self.free_logs()
            changed = await self._delete_unchanged(candidates[start : start + DELETE_AT_ONCE])
            if changed is None:
                return
            if changed:  # usually only by a flush
                await self._delete_unchanged(changed)

    async def _delete_unchanged(self, ledger_ids: Sequence[int]) -> list[int] | None:
        """Delete those without metadata. Returns the ones that changed meanwhile, or None if deletion is suspended."""
        revisions = {ledger_id: self._storage.revision(ledger_id) for ledger_id in ledger_ids}
        gone = await self._select(ledger_ids, self._is_deleted)
        if not await self._may_delete():
            return None
        changed = []
        for ledger_id in filterfalse(self._keeps, gone):
            if self._storage.revision(ledger_id) != revisions[ledger_id]:
                changed.append(ledger_id)
                continue
            log.info("deleting ledger %d: it no longer exists in the metadata store", ledger_id)
            self._storage.delete_ledger(ledger_id)
            self.deleted += 1
        return changed

    async def _select(self, ledger_ids: Sequence[int], test: Callable[[int], Coroutine[Any, Any, bool]]) -> list[int]:
        """Return the ledgers that pass `test`. Tests run concurrently, so that their metadata reads can be batched."""
        selected: list[int] = []
        for start in range(0, len(ledger_ids), TEST_AT_ONCE):
            part = ledger_ids[start : start + TEST_AT_ONCE]
            await self._rate.take(len(part))
            selected += compress(part, await concurrently(map(test, part)))
        return selected

    async def _may_delete(self) -> bool:
        return self._allowed is None or await self._allowed()

    async def _unlisted(self) -> list[int]:
        """Return the ids of the local ledgers that are missing from a complete listing of the metadata store."""
        missing: dict[int, None] = {}
        packed, first = [each for each in self._storage.packed_fences() if each], 0
        async for part in in_steps(self._local()):
            missing.update(dict.fromkeys(part))
        async for found in self._store.ranges(self._listing_timeout):
            await self._rate.take(1)
            async for part in in_steps(found.ids):
                for ledger_id in part:
                    missing.pop(ledger_id, None)
            missing.update(await _packed_except(packed, first, found.end + 1, found.ids))
            first = found.end + 1
        missing.update(await _packed_except(packed, first, MAX_LEDGER_ID + 1, ()))
        return list(missing)

    async def _is_deleted(self, ledger_id: int) -> bool:
        """Whether reading the ledger's metadata reports that the ledger does not exist. False after any other error."""
        try:
            await self._store.read(ledger_id, fresh=True)  # ZooKeeper would otherwise read a missing record twice
        except NoSuchLedger:
            return True
        except MetadataError as error:
            log.warning("ledger %d is kept, because its metadata cannot be read: %s", ledger_id, error)
        return False

    # --- over-replicated ledgers ---

    async def _after_restore(self) -> bool:
        return self._is_restored is not None and await self._is_restored()

    async def _collect_overreplicated(self, *, early: bool = False) -> None:
        if self._underreplication is None:
            return
        ends: dict[int, int] = {}

        async def note_end(ledger_id: int) -> bool:
            if (end := await self._end_if_surplus(ledger_id)) is not None:
                ends[ledger_id] = end
                self._storage.set_closed_at(ledger_id, end)
            return end is not None

        if not (surplus := await self._select(await self._with_entries(), note_end)):
            return
        try:
            await self._storage.flush()
        except OSError as error:  # a full disk needs the space, and gets the ends together with the deletions
            if error.errno not in NO_SPACE:
                raise
        for ledger_id in surplus:
            await self._rate.take(1)
            with suppress(LockHeld):
                await self._drop(self._underreplication, ledger_id, ends[ledger_id], early=early)

    async def _drop(self, marks: UnderreplicationStore, ledger_id: int, end: int, *, early: bool) -> None:
        revision = self._storage.revision(ledger_id)
        if revision is None or revision.cached or await marks.is_locked(ledger_id):
            return
        lock = await marks.acquire(ledger_id)
        try:
            if (
                await self._end_if_surplus(ledger_id, fresh=True) == end
                and await marks.info(ledger_id) is None
                and await self._may_delete()
                and not (early and await self._after_restore())
                and not self._keeps(ledger_id)
                and not lock.lost.is_set()
                and self._storage.revision(ledger_id) == revision
            ):
                log.info("deleting the local copy of ledger %d: it is closed and stored on other bookies", ledger_id)
                self._storage.drop_entries(ledger_id)
        finally:
            await lock.release()

    async def _with_entries(self) -> list[int]:
        found = []
        for number, ledger_id in enumerate(self._local(), 1):
            try:
                if await self._storage.has_entries(ledger_id):
                    found.append(ledger_id)
            except (BookieError, OSError) as error:
                log.warning("ledger %d is kept, because its index cannot be read: %s", ledger_id, error)
            if number % AT_ONCE == 0:
                await asyncio.sleep(0)
        return found

    async def _end_if_surplus(self, ledger_id: int, *, fresh: bool = False) -> int | None:
        """Return the ledger's last entry id if this bookie's copy is not needed, else None."""
        try:
            metadata: LedgerMetadata = (await self._store.read(ledger_id, fresh=fresh)).value
        except MetadataError:
            return None  # a deleted ledger is handled by the other check
        members = sorted({bookie for ensemble in metadata.ensembles.values() for bookie in ensemble})
        if not metadata.closed or self._bookie_id in members:
            return None
        if self._is_registered is not None and not all([await self._is_registered(bookie) for bookie in members]):
            return None
        return metadata.last_entry_id


async def _packed_except(packed: list[PackedFences], first: int, end: int, listed: Sequence[int]) -> dict[int, None]:
    """Return the ids of the packed fences in `range(first, end)` that are not `listed`, as the keys of a dict."""
    found: dict[int, None] = {}
    known = set(listed if packed else ())
    for fences in packed:
        async for part in in_steps(fences.between(first, end)):
            found.update(dict.fromkeys(filterfalse(known.__contains__, part)))
    return found
