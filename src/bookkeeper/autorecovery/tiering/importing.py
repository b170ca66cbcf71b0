"""Gives a restored metadata store the uploads that were made after its backup (spec tiering §7, TI-8).

Bookies may have evicted those ledgers, so the bucket can hold their only copy:

- A ledger that the store has gets the newest complete upload that matches it. That also closes an open one.
- Without a complete upload, it gets a damaged one, whose intact blocks may be all that is left.
- A ledger that the store lacks is created if it was uploaded after the backup began. Any other was deleted before.
- A ledger whose upload is gone loses its tier record, because it was deleted and swept after the backup.

Every step may be repeated. The uploads of a cluster that a claim has overruled are ignored, unless the claim may have
taken them over.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

from ...bucket import keys
from ...bucket.bucket import LedgerObjects
from ...bucket.head import Head
from ...bucket.index import Index
from ...errors import DamagedObject, LedgerExists, NoSuchLedger
from ...metadata.cluster_state.roll_forward import FOUND
from ...metadata.cluster_state.tier_config import Ownership, Position, TierConfig
from ...metadata.cluster_state.tier_record import TierRecord, UploadState, is_distinctive, tier_record, with_tier_record
from ...metadata.ledger_metadata import LOST_ENTRIES, STREAM_MARK, LedgerMetadata
from ...metadata.update import update_ledger
from ...runtime.concurrency import gather_bounded
from ..fragments import bookies_of
from .context import TierContext
from .pairing import Pair, pairs
from .placing import place_ledgers

log = logging.getLogger(__name__)

REQUESTS_AT_ONCE = 16


@dataclass(frozen=True, slots=True)
class _Found:
    """An upload, and the tier record that names it."""

    index: Index
    record: TierRecord


async def import_after_restore(tier: TierContext) -> None:
    """Import the uploads, and record that. Raises `BucketError` and `MetadataError`."""
    hold = await tier.restores.hold()
    hold_ms = hold.value.time_ms if hold else None
    config = await tier.config.update(lambda old: replace(old, importing=True))  # outlasts an end of the hold
    if config.recovery is not None:
        await place_ledgers(tier, config.recovery.machines)
    head = (await tier.bucket.read_head()).head
    is_drill = config.ownership is Ownership.DRILL
    is_new_site = not head.disks and head.is_written_by(config)
    if not (is_drill or is_new_site):  # for those, all later uploads are the earlier site's, from after the cut
        await _import_uploads(tier, head, config.position)

    def as_imported(old: TierConfig) -> TierConfig:
        new = replace(old, importing=False, imported_hold_ms=hold_ms, imported=head.position, scans=old.scans + 1)
        if is_drill or head.is_written_by(old):
            return new
        if 0 < old.position.generation < head.site_generation:
            return replace(new, ownership=Ownership.TAKEN_OVER)
        return replace(new, ownership=Ownership.UNCLAIMED, position=head.position)

    current = await tier.restores.hold()
    was_restored_again = current is not None and current.value.time_ms != hold_ms
    if not was_restored_again:
        await tier.config.update(as_imported)
        log.info("imported the uploads in %s into the restored metadata", tier.bucket.url)


async def _import_uploads(tier: TierContext, head: Head, known: Position) -> None:
    importer = _Importer(tier, head, known, will_roll_forward=await tier.restores.awaits_roll_forward())
    async with aclosing(pairs(tier.driver.ledgers, tier.bucket)) as pages:
        async for page in pages:
            await gather_bounded(importer.update, [pair for pair in page if pair.metadata], REQUESTS_AT_ONCE)
            await importer.create([pair.objects for pair in page if pair.metadata is None])


async def import_for_claim(tier: TierContext, head: Head, shared: Position) -> int:
    """Take over the uploads of this cluster's closed ledgers that another cluster has made after the position `shared`.

    Returns the number of other ledgers that it has uploaded since, which a claim gives up.
    """
    importer = _Importer(tier, head, shared, will_roll_forward=False)
    placement = tier.client.context.placement
    running = {*placement.writable, *placement.read_only}

    def is_common(ledger: LedgerMetadata | None) -> bool:
        """Return whether both clusters have this ledger. Each may have written other entries under the same id."""
        if ledger is None or not ledger.closed:
            return False
        return is_distinctive(ledger) or running.isdisjoint(bookies_of(ledger))

    async def is_given_up(pair: Pair) -> bool:
        was_adopted = is_common(pair.metadata) and await importer.adopt_newest(pair)
        later = {upload.token for upload in importer.later_uploads(pair.objects)}
        record = None if pair.metadata is None else tier_record(pair.metadata)
        is_in_use = record is not None and record.token in later
        return bool(later) and not was_adopted and not is_in_use

    foreign = 0
    async with aclosing(pairs(tier.driver.ledgers, tier.bucket)) as pages:
        async for page in pages:
            foreign += sum(await gather_bounded(is_given_up, page, REQUESTS_AT_ONCE))
    return foreign


class _Importer:
    """Imports into a store that knows the bucket up to the position `known`."""

    def __init__(self, tier: TierContext, head: Head, known: Position, *, will_roll_forward: bool) -> None:
        self._tier = tier
        self._ledgers = tier.driver.ledgers
        self._head = head
        self._known = known
        self._will_roll_forward = will_roll_forward

    # --- ledgers that the store has ---

    async def update(self, pair: Pair) -> None:
        """Give a ledger its newest upload, or else remove the record of one that is gone."""
        assert pair.metadata is not None
        record = tier_record(pair.metadata)
        if await self.adopt_newest(pair) or record is None:
            return
        if record.place is not None:  # its objects are those of a recovery point, which reads check
            return
        index_key = keys.Upload(record.ledger, record.token).index_key
        if index_key in pair.objects.sizes or index_key in (await self._tier.bucket.objects_of(record.ledger)).sizes:
            return

        log.warning("the bucket no longer has ledger %d, which was probably deleted after the backup", record.ledger)
        with suppress(NoSuchLedger):
            current = await self._ledgers.read(record.ledger, fresh=True)
            await update_ledger(
                self._ledgers,
                record.ledger,
                current,
                lambda metadata: tier_record(metadata) == record,
                lambda metadata: with_tier_record(metadata, None),
            )
            await self._tier.driver.underreplication.mark(record.ledger, sorted(bookies_of(current.value)))

    async def adopt_newest(self, pair: Pair) -> bool:
        """Give a ledger the best upload that is newer than its own. Return whether there was one."""
        before = pair.metadata
        assert before is not None
        old = tier_record(before)
        may_take_overruled = before.closed and is_distinctive(before)
        candidates = _indexed_uploads(pair.objects) if may_take_overruled else self._usable_uploads(pair.objects)
        own = None if old is None else keys.Upload(old.ledger, old.token)
        if own is not None and own.index_key not in pair.objects.sizes:
            own = None
        if own is not None:
            candidates = [upload for upload in candidates if upload.position > own.position]
        found = await self._best_upload(pair.objects, candidates, before)
        if found is None or (own is not None and found.record.state is UploadState.DAMAGED):
            return False
        index = found.index
        record = replace(found.record, unclaimed=old.unclaimed if old else None)

        def is_unchanged(metadata: LedgerMetadata) -> bool:
            return tier_record(metadata) == old and index.is_upload_of(_with_losses_of(index, metadata))

        def with_upload(metadata: LedgerMetadata) -> LedgerMetadata:
            return with_tier_record(
                _with_losses_of(index, metadata) if metadata.closed else _stored_form(index), record
            )

        with suppress(NoSuchLedger):
            current = await self._ledgers.read(before.ledger_id, fresh=True)
            await update_ledger(self._ledgers, before.ledger_id, current, is_unchanged, with_upload)
        return True

    # --- ledgers that the store lacks ---

    def later_uploads(self, objects: LedgerObjects) -> list[keys.Upload]:
        return [upload for upload in self._usable_uploads(objects) if upload.position > self._known]

    async def create(self, page: Sequence[LedgerObjects]) -> None:
        """Create those of these ledgers that were uploaded after the backup began."""

        async def find(objects: LedgerObjects) -> _Found | None:
            return await self._best_upload(objects, self.later_uploads(objects), None)

        ledgers = [found for found in await gather_bounded(find, page, REQUESTS_AT_ONCE) if found is not None]
        if not ledgers:
            return
        ids = [found.record.ledger for found in ledgers]
        restores = self._tier.driver.restores
        if max(ids) >= await restores.next_id():
            await restores.skip_ids(0, ids)
        if self._will_roll_forward:  # first, because a repeated import no longer finds them missing
            await self._tier.restores.rolling.add_ids(FOUND, ids)
        await gather_bounded(self._create, ledgers, REQUESTS_AT_ONCE)

    async def _create(self, found: _Found) -> None:
        metadata = _stored_form(found.index)
        awaits_adoption = self._will_roll_forward and STREAM_MARK in metadata.custom_metadata
        record = replace(found.record, unclaimed=True if awaits_adoption else None)
        with suppress(LedgerExists):
            await self._ledgers.create(metadata.ledger_id, with_tier_record(metadata, record))

    # --- the bucket ---

    def _usable_uploads(self, objects: LedgerObjects) -> list[keys.Upload]:
        """Return the uploads that have an index and were not overruled, oldest first."""
        return [upload for upload in _indexed_uploads(objects) if not self._head.has_abandoned(upload.position)]

    async def _best_upload(
        self, objects: LedgerObjects, uploads: Sequence[keys.Upload], ledger: LedgerMetadata | None
    ) -> _Found | None:
        """Return the newest complete upload, or else the newest damaged one. If a ledger is given, it must match."""
        damaged = None
        for upload in reversed(uploads):
            try:
                index = await self._tier.bucket.read_index(upload)
            except DamagedObject as error:
                log.warning("ignoring an upload: %s", error)
                continue
            if ledger is not None and not index.is_upload_of(_with_losses_of(index, ledger)):
                continue
            size = objects.sizes[upload.index_key] + sum(index.part_sizes().values())
            record = TierRecord(upload.ledger_id, upload.token, size, self._tier.runtime.wall_ms())
            if index.is_complete(objects.sizes):
                return _Found(index, record)
            damaged = damaged or _Found(index, replace(record, state=UploadState.DAMAGED))
        return damaged


def _indexed_uploads(objects: LedgerObjects) -> list[keys.Upload]:
    return [upload for upload in objects.uploads() if upload.index_key in objects.sizes]


def _stored_form(index: Index) -> LedgerMetadata:
    """Return an upload's metadata with the creation time inside it, because the store's own time would differ."""
    return replace(index.metadata, store_ctime=index.metadata.ctime >= 0)


def _with_losses_of(index: Index, metadata: LedgerMetadata) -> LedgerMetadata:
    """Return a ledger's metadata with the losses that an operator had accepted by the time of an upload, if any."""
    accepted = index.metadata.custom_metadata.get(LOST_ENTRIES)
    if accepted is None:
        return metadata
    with_key = replace(metadata, custom_metadata={**metadata.custom_metadata, LOST_ENTRIES: accepted})
    return with_key if metadata.closed else with_key.close(index.metadata.last_entry_id, index.metadata.length)
