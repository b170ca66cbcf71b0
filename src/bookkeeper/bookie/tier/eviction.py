"""Drops a bookie's copies of ledgers that the bucket holds (spec tiering TI-2).

A mistake here loses data, so each condition is a step of its own. The slow ones come first, and the decisive ones last:

1. `_has_complete_upload`: the index matches the ledger, and all parts are listed with their sizes.
2. `_members_support_tiering`: no registered member would deny the entries.
3. `_owns_bucket`: the configuration is active, and this cluster has written `head`.
4. `_has_marker`: the disks name the bucket, and bar older releases.
5. `_make_fences_durable`: the fence and the ledger's end outlast the entries.
6. `_is_still_tiered`: a fresh read shows the upload of step 1. Lists of entries wait from before that read.
7. `_guard_allows`, `_is_not_kept`: the store was not restored, and a restore from now on will be noticed.
8. `_is_unchanged`: the ledger has received no entry since before step 6, as it would from repair after a pin.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from ...bucket.keys import Upload
from ...errors import CorruptMetadata, DamagedObject, NoSuchBookie, NoSuchLedger
from ...metadata.cluster_state.tier_record import is_tiered, tier_record
from ...metadata.cluster_state.tier_reports import TIERING
from ...metadata.ledger_metadata import LedgerMetadata, same_ledger
from ...protocol.digest import master_key
from ...runtime.concurrency import gather_bounded
from ...types import BookieId
from ..host import fence_marker
from ..storage.gc.ledgers import Revision
from .context import TierParts

log = logging.getLogger(__name__)

REQUESTS_AT_ONCE = 16
HEAD_ATTEMPTS = 3


class Candidate(NamedTuple):
    """A ledger that seemed tiered when it was chosen."""

    metadata: LedgerMetadata
    upload: Upload

    @classmethod
    def of(cls, metadata: LedgerMetadata) -> Candidate:
        record = tier_record(metadata)
        assert record is not None
        return cls(metadata, Upload.of(record))

    @property
    def ledger_id(self) -> int:
        return self.metadata.ledger_id


class Evictor:
    """Evicts batches of ledgers. Calls must not overlap."""

    def __init__(self, parts: TierParts) -> None:
        self._runtime = parts.runtime
        self._parts = parts
        self._directories = parts.directories
        self._link = parts.bucket_link
        self._storage = parts.storage
        self._is_java_barred = False

    async def evict(self, candidates: Sequence[Candidate]) -> list[int]:
        """Evict those that meet all conditions, and return their ids. The caller has their space reclaimed.

        Raises `BucketUnavailable`, `MetadataError`, `OSError` and `FatalBookieError`.
        """
        complete = await gather_bounded(self._has_complete_upload, candidates, REQUESTS_AT_ONCE)
        support: dict[BookieId, bool] = {}
        ready = []
        for candidate, is_complete in zip(candidates, complete, strict=True):
            if is_complete and await self._members_support_tiering(candidate, support):
                ready.append(candidate)
        if not ready or not await self._owns_bucket() or not self._has_marker():
            return []
        await self._make_fences_durable(ready)
        with self._parts.tier_records.evicting([each.ledger_id for each in ready]):
            return await self._decide_and_drop(ready)

    async def _decide_and_drop(self, candidates: Sequence[Candidate]) -> list[int]:
        revisions = {each.ledger_id: self._storage.revision(each.ledger_id) for each in candidates}
        tiered = await gather_bounded(self._is_still_tiered, candidates, REQUESTS_AT_ONCE)
        if not await self._guard_allows():
            return []

        evicted = []
        for candidate, still_tiered in zip(candidates, tiered, strict=True):
            ledger_id = candidate.ledger_id
            if still_tiered and self._is_not_kept(ledger_id) and self._is_unchanged(ledger_id, revisions[ledger_id]):
                self._drop(candidate)
                evicted.append(ledger_id)
        return evicted

    def _drop(self, candidate: Candidate) -> None:
        log.info("evicting ledger %d: the bucket has it as %s", candidate.ledger_id, candidate.upload.token)
        self._parts.ledgers.ledger_evicted(candidate.ledger_id)
        self._storage.evict(candidate.ledger_id)
        self._parts.stats.evictions += 1

    # --- the conditions ---

    async def _has_complete_upload(self, candidate: Candidate) -> bool:
        if candidate.upload.place is not None:  # it still depends on the objects of a recovery point
            return False
        try:
            index = await self._link.bucket().read_complete_index(candidate.upload)
            if not index.matches(candidate.metadata):
                raise DamagedObject(f"{candidate.upload.index_key} does not match the ledger's metadata")
        except DamagedObject as error:
            self._parts.stats.errors += 1
            await self._parts.tier_records.report_damage(candidate.upload, error)
            return False
        return True

    async def _members_support_tiering(self, candidate: Candidate, known: dict[BookieId, bool]) -> bool:
        members = sorted({bookie for ensemble in candidate.metadata.ensembles.values() for bookie in ensemble})
        for bookie in members:
            if bookie not in known:
                known[bookie] = await self._supports_tiering(bookie)
        return all(known[bookie] for bookie in members)

    async def _supports_tiering(self, bookie: BookieId) -> bool:
        try:
            return TIERING in (await self._parts.driver.discovery.info(bookie)).properties
        except NoSuchBookie:
            return True  # a lost machine must not fill the others' disks
        except CorruptMetadata:
            return False

    async def _owns_bucket(self) -> bool:
        """Read `head` between two reads of the configuration, because the leader may write both meanwhile."""
        before = await self._link.refresh()
        for _ in range(HEAD_ATTEMPTS):
            if before is None or not before.is_active:
                return False
            head = (await self._link.bucket().read_head()).head
            after = await self._link.refresh()
            if after is None or not after.is_active or after.url != before.url:
                return False
            if head.is_written_by(before) or head.is_written_by(after):
                return True
            before = after
        return False

    def _has_marker(self) -> bool:
        marker = self._link.saved_marker
        return marker is not None and marker.may_have_evicted and marker.bars_older_releases

    async def _make_fences_durable(self, candidates: Sequence[Candidate]) -> None:
        if not self._is_java_barred:
            await self._bar_java()
        fences = []
        for metadata, _ in candidates:
            key = b"" if metadata.password is None else master_key(metadata.password)
            if self._storage.ledger_exists(metadata.ledger_id):  # else garbage collection has deleted it
                fences.append((metadata.ledger_id, metadata.last_entry_id, key))
        self._storage.pack_fences(sorted(fences))
        await self._storage.flush_fences()

    async def _bar_java(self) -> None:
        """Java would overlook packed fences. Each later start maintains this marker."""
        files, journals = self._runtime.files, self._directories.journal
        thread = self._runtime.workers("fence-marker")
        try:
            await thread.submit(lambda: fence_marker.update(files, journals, packed=True))
        finally:
            await thread.close()
        self._is_java_barred = True

    async def _is_still_tiered(self, candidate: Candidate) -> bool:
        try:
            metadata = (await self._parts.driver.ledgers.read(candidate.ledger_id, fresh=True)).value
        except (NoSuchLedger, CorruptMetadata):
            return False
        if not is_tiered(metadata) or not same_ledger(metadata, candidate.metadata):
            return False
        return Candidate.of(metadata).upload == candidate.upload

    async def _guard_allows(self) -> bool:
        return await self._parts.store_guard.allows_deletion()

    def _is_not_kept(self, ledger_id: int) -> bool:
        return not self._parts.store_guard.keeps(ledger_id)

    def _is_unchanged(self, ledger_id: int, revision: Revision | None) -> bool:
        return revision is not None and self._storage.revision(ledger_id) == revision
