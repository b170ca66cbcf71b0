"""Decides from a ledger's metadata whether a read that has missed must go to the bucket (spec tiering TI-3, TI-8)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from ...bucket.damage import report_damage
from ...bucket.keys import Upload
from ...errors import DamagedObject, NoSuchLedger, ServiceUnavailable
from ...metadata.api import LedgerStore
from ...metadata.cluster_state.lost_entries import lost_entries
from ...metadata.cluster_state.tier_record import tier_record
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.availability import Availability
from ...runtime import Runtime
from ...types import LAST_ADD_CONFIRMED
from ..storage.gc.store_guard import StoreGuard
from ..storage.storage import LedgerStorage
from .link import BucketLink

CACHE_SECONDS = 5.0
"""How long a tier record is used without another read. A sweep deletes nothing for a day after a record has gone."""
MAX_CACHED = 4096


class Uploaded(NamedTuple):
    """A ledger with a tier record in any state."""

    metadata: LedgerMetadata
    upload: Upload
    lost: Availability | None
    read_at: float

    def entry_for(self, entry_id: int) -> int | None:
        """Return the id that a read of `entry_id` asks for, or None if the ledger has no such entry."""
        lost = self.lost or ()
        if entry_id == LAST_ADD_CONFIRMED:
            return next((each for each in range(self.metadata.last_entry_id, -1, -1) if each not in lost), None)
        exists = 0 <= entry_id <= self.metadata.last_entry_id and entry_id not in lost
        return entry_id if exists else None


class TierRecords:
    """Reads tier records for requests. Calls raise `MetadataError`, also while an import may be pending."""

    def __init__(
        self, runtime: Runtime, link: BucketLink, store: LedgerStore, storage: LedgerStorage, guard: StoreGuard
    ) -> None:
        self._runtime = runtime
        self._link = link
        self._store = store
        self._storage = storage
        self._guard = guard
        self._cached: dict[int, Uploaded] = {}  # oldest first
        self._evicting: dict[int, asyncio.Event] = {}

    def cached(self, ledger_id: int) -> Uploaded | None:
        """Return the record that a recent read has found. It is no ground for a denial."""
        found = self._cached.get(ledger_id)
        return found if found is not None and self._runtime.now() - found.read_at < CACHE_SECONDS else None

    async def find(self, ledger_id: int) -> Uploaded | None:
        """Return a ledger's current record, or None if it is certain that the bucket is not needed for the ledger."""
        found = await self._read(ledger_id)
        has_given_up_copy = self._storage.closed_at(ledger_id) >= 0
        if found is not None or not has_given_up_copy:
            return found
        if await self._may_await_import():
            raise ServiceUnavailable("the metadata was restored, and the uploads have not been imported yet")
        return await self._read(ledger_id)  # the import may have ended since the first read

    async def _may_await_import(self) -> bool:
        config = self._link.config
        if config is not None and config.awaits_import(None):
            return True
        await self._guard.check()
        return await self._link.awaits_import()

    async def _read(self, ledger_id: int) -> Uploaded | None:
        began = self._runtime.now()
        try:
            metadata = (await self._store.read(ledger_id, fresh=True)).value if ledger_id >= 0 else None
        except NoSuchLedger:
            metadata = None
        self._cached.pop(ledger_id, None)
        if metadata is None or (record := tier_record(metadata)) is None:
            return None

        found = Uploaded(metadata, Upload.of(record), lost_entries(metadata), began)
        self._cached[ledger_id] = found
        if len(self._cached) > MAX_CACHED:
            del self._cached[next(iter(self._cached))]
        return found

    async def report_damage(self, upload: Upload, cause: DamagedObject) -> None:
        await report_damage(self._store, self._link.restores.tier, upload, cause)

    # --- evictions in progress ---

    @contextmanager
    def evicting(self, ledger_ids: Sequence[int]) -> Iterator[None]:
        """Hold back lists of these ledgers' local entries. Enter this before the read on which the eviction relies."""
        assert self._evicting.keys().isdisjoint(ledger_ids)
        ended = asyncio.Event()
        self._evicting |= dict.fromkeys(ledger_ids, ended)
        try:
            yield
        finally:
            for ledger_id in ledger_ids:
                del self._evicting[ledger_id]
            ended.set()

    async def await_eviction(self, ledger_id: int) -> None:
        """Wait for an eviction in progress. A later one sees every change of the metadata from before this call."""
        if (ended := self._evicting.get(ledger_id)) is not None:
            await ended.wait()
