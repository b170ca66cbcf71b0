"""Decides which local ledgers to delete (spec bookie-storage §9.2 and §9.3, safety BI-14).

A mistake here loses data permanently, so each of the two reasons to delete a ledger needs independent confirmations:

- *Deleted.* The ledger is missing from a complete listing of the metadata store, begun after this bookie had the
  ledger. Two reads, two session timeouts apart, also report that it does not exist. So neither a listing bug nor a
  lagging server alone can delete it. Any error or timeout keeps it.
- *Over-replicated.* The ledger is closed and no ensemble includes this bookie. That is read again under the ledger's
  replication lock, so no replication to this bookie is in progress. All its bookies must be registered, because an
  unregistered one may be lost, or may be this bookie under an earlier id. It must not be marked as
  under-replicated: after a metadata restore, this copy may be the only one.

Finally, `store_guard` must confirm that the store was not rolled back. Each deletion is logged with its reason.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from itertools import compress
from typing import Any

from ....config import ServerConfiguration
from ....errors import BookieError, LockHeld, MetadataError, NoSuchLedger
from ....metadata.api import LedgerStore, UnderreplicationStore
from ....metadata.ledger_metadata import LedgerMetadata
from ....metadata.walking import AT_ONCE, concurrently
from ....runtime import Runtime
from ....runtime.waiting.rate_limit import RateLimit
from ....types import BookieId
from .steps import in_steps

log = logging.getLogger(__name__)

SESSION_TIMEOUTS = 2
"""A ledger's metadata must be found missing twice, this many session timeouts apart, before the ledger is deleted. That
rules out a stale read, because a metadata server that lags for longer loses its session."""


DELETE_AT_ONCE = 200
"""The most ledgers deleted between checks for a metadata store rollback, which would make live ledgers look deleted."""

FREE_AFTER = 50 * DELETE_AT_ONCE


class LedgerCollector:
    """Deletes the local ledgers that this bookie need not hold any more."""

    def __init__(
        self,
        runtime: Runtime,
        configuration: ServerConfiguration,
        ledgers: LedgerStore,
        underreplication: UnderreplicationStore | None,
        bookie_id: BookieId,
        local: Callable[[], Sequence[int]],
        delete: Callable[[int], None],
        allowed: Callable[[], Awaitable[bool]] | None = None,
        *,
        drop_entries: Callable[[int], None] | None = None,
        has_entries: Callable[[int], Awaitable[bool]] | None = None,
        is_registered: Callable[[BookieId], Awaitable[bool]] | None = None,
    ) -> None:
        """Create the collector. `local` lists the bookie's ledgers, and `delete` removes one. `allowed` returns False
        while deleting is unsafe because the metadata store was rolled back.

        For an over-replicated ledger, `drop_entries` frees its entries but keeps its fence, `has_entries` says whether
        there is anything to free, and `is_registered` says whether another bookie is up.
        """
        self._drop_entries = drop_entries or delete
        self._has_entries = has_entries
        self._is_registered = is_registered
        self._allowed = allowed
        self._runtime = runtime
        self._store = ledgers
        self._underreplication = underreplication
        self._bookie_id = bookie_id
        self._local = local
        self._delete = delete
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

    async def collect(self) -> None:
        """Run one pass of ledger garbage collection. Raises `MetadataError` if the store's ledgers cannot be listed."""
        if 0 < self._overreplicated_interval < self._runtime.now() - self.last:
            try:
                await self._collect_overreplicated()
            except MetadataError as error:
                log.warning("over-replicated ledgers are kept for now: %s", error)
            self.last = self._runtime.now()
        candidates = await self._select(await self._unlisted(), self._is_deleted)
        if not candidates or not await self._may_delete():
            return
        await asyncio.sleep(self._age_guard)
        for start in range(0, len(candidates), DELETE_AT_ONCE):
            if self.free_logs is not None and start and start % FREE_AFTER == 0:
                await self.free_logs()
            gone = await self._select(candidates[start : start + DELETE_AT_ONCE], self._is_deleted)
            if not await self._may_delete():
                return
            for ledger_id in gone:
                log.info("deleting ledger %d: it no longer exists in the metadata store", ledger_id)
                self._delete(ledger_id)
                self.deleted += 1

    async def _select(self, ledger_ids: Sequence[int], test: Callable[[int], Coroutine[Any, Any, bool]]) -> list[int]:
        """Return the ledgers that pass `test`. Tests run concurrently, so that their metadata reads can be batched."""
        selected: list[int] = []
        for start in range(0, len(ledger_ids), AT_ONCE):
            part = ledger_ids[start : start + AT_ONCE]
            await self._rate.take(len(part))
            selected += compress(part, await concurrently(map(test, part)))
        return selected

    async def _may_delete(self) -> bool:
        return self._allowed is None or await self._allowed()

    async def _unlisted(self) -> list[int]:
        """Return the ids of the local ledgers that are missing from a complete listing of the metadata store."""
        missing: dict[int, None] = {}
        async for part in in_steps(self._local()):
            missing.update(dict.fromkeys(part))
        async for found in self._store.ranges(self._listing_timeout):
            await self._rate.take(1)
            async for part in in_steps(found.ids):
                for ledger_id in part:
                    missing.pop(ledger_id, None)
        return list(missing)

    async def _is_deleted(self, ledger_id: int) -> bool:
        """Whether reading the ledger's metadata reports that the ledger does not exist. False after any other error."""
        try:
            await self._store.read(ledger_id)
        except NoSuchLedger:
            return True
        except MetadataError as error:
            log.warning("ledger %d is kept, because its metadata cannot be read: %s", ledger_id, error)
        return False

    # --- over-replicated ledgers ---

    async def _collect_overreplicated(self) -> None:
        if self._underreplication is None:
            return
        for ledger_id in await self._select(await self._with_entries(), self._is_overreplicated):
            await self._rate.take(1)
            if await self._underreplication.is_locked(ledger_id):
                continue
            try:
                lock = await self._underreplication.acquire(ledger_id)
            except LockHeld:
                continue
            try:
                if (
                    await self._is_overreplicated(ledger_id, fresh=True)
                    and await self._underreplication.info(ledger_id) is None
                    and await self._may_delete()
                    and not lock.lost.is_set()
                ):
                    log.info(
                        "deleting the local copy of ledger %d: it is closed and stored on other bookies", ledger_id
                    )
                    self._drop_entries(ledger_id)
            finally:
                await lock.release()

    async def _with_entries(self) -> list[int]:
        found = []
        for number, ledger_id in enumerate(self._local(), 1):
            try:
                if self._has_entries is None or await self._has_entries(ledger_id):
                    found.append(ledger_id)
            except (BookieError, OSError) as error:
                log.warning("ledger %d is kept, because its index cannot be read: %s", ledger_id, error)
            if number % AT_ONCE == 0:
                await asyncio.sleep(0)
        return found

    async def _is_overreplicated(self, ledger_id: int, *, fresh: bool = False) -> bool:
        try:
            metadata: LedgerMetadata = (await self._store.read(ledger_id, fresh=fresh)).value
        except MetadataError:
            return False  # a deleted ledger is handled by the other check
        members = sorted({bookie for ensemble in metadata.ensembles.values() for bookie in ensemble})
        if not metadata.closed or self._bookie_id in members:
            return False
        return self._is_registered is None or all([await self._is_registered(bookie) for bookie in members])
