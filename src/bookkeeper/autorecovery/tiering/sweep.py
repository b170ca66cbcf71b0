"""Deletes the uploads that nothing needs, and finds those that lack objects (spec tiering §6, TI-6).

An upload is unneeded if its ledger is deleted, or has another upload that is complete. A sweep only lists those. The
next one, a day later, deletes the ones that it finds unneeded again, if all of this holds after that finding:

- No restore is known or suspected, because a restored store lacks ledgers that were never deleted.
- A write of `head` succeeds, so the store has not gone back, and no other cluster has used the bucket.
- A bookie of the owner's site is running, and no other cluster has contested the bucket.
- The backup of the published recovery point began after the first finding, so that point cannot name the upload.

The objects of recovery points go in the same way (`point_objects`).
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

from ...bucket import keys
from ...bucket.bucket import LedgerObjects
from ...bucket.damage import report_damage
from ...bucket.head import Head, Point
from ...bucket.keys import GarbageList, Upload
from ...client.cluster_clock import ClusterClock, Reading
from ...errors import BucketError, CorruptMetadata, DamagedObject, NoSuchLedger, NoSuchObject
from ...metadata.cluster_state.tier_config import Position, TierConfig
from ...metadata.cluster_state.tier_record import TierRecord, needs_upload, tier_record
from ...metadata.ledger_metadata import LedgerMetadata
from ...record_format import RecordFormat, Style
from ...runtime.concurrency import gather_bounded
from .context import TierContext
from .pairing import Pair, pairs
from .point_objects import PointObjects

log = logging.getLogger(__name__)

REQUESTS_AT_ONCE = 16
LEDGERS_PER_CHECK = 1000
"""The most ledgers whose objects are deleted after one check of the conditions."""


class SweepHalted(BucketError):
    """Deleting is not safe at present."""


@dataclass(frozen=True, slots=True)
class _Garbage:
    position: Position
    """That of `head` after the findings."""
    uploads: list[tuple[int, str]]
    """The ledger id and the token of each."""
    point_objects: list[str]


_GARBAGE = RecordFormat(_Garbage, "list of unneeded uploads", Style.COMPACT)


def is_sweep_due(config: TierConfig, now: Reading) -> bool:
    return now.is_future(config.swept_ms) or _has_passed(config, config.swept_ms, now)


def _has_passed(config: TierConfig, time_ms: int, now: Reading) -> bool:
    """Return whether a whole period between sweeps has certainly passed since a time."""
    return now.earliest >= time_ms + 1000 * config.tuning.sweep_seconds


class Sweep:
    """One sweep by the leader."""

    def __init__(self, tier: TierContext, clock: ClusterClock, config: TierConfig) -> None:
        self._tier = tier
        self._bucket = tier.bucket
        self._clock = clock
        self._config = config
        self._generation = config.position.generation

    async def run(self, now: Reading) -> None:
        """Sweep the whole bucket. Raises `BucketError` and `MetadataError`."""
        head = await self._check_safety()
        used_lists, earlier = await self._read_lists(now, head.point)
        listed_before = {Upload(*each) for garbage in earlier for each in garbage.uploads}
        objects_before = {key for garbage in earlier for key in garbage.point_objects}

        unneeded: list[Upload] = []
        points = PointObjects(self._bucket)
        async with aclosing(pairs(self._tier.driver.ledgers, self._bucket)) as pages:
            async for page in pages:
                points.keep_for([pair.metadata for pair in page if pair.metadata])
                for found in await gather_bounded(self._examine, page, REQUESTS_AT_ONCE):
                    unneeded += found

        doomed: dict[int, list[Upload]] = {}
        for upload in filter(listed_before.__contains__, unneeded):
            doomed.setdefault(upload.ledger_id, []).append(upload)
        groups = [*doomed.values()]
        for start in range(0, len(groups), LEDGERS_PER_CHECK):
            await self._delete(groups[start : start + LEDGERS_PER_CHECK])

        unneeded_objects = await points.unneeded(head)
        doomed_objects = [key for key in unneeded_objects if key in objects_before]
        for start in range(0, len(doomed_objects), LEDGERS_PER_CHECK):
            some = doomed_objects[start : start + LEDGERS_PER_CHECK]
            await self._check_safety()
            await gather_bounded(self._bucket.delete, some, REQUESTS_AT_ONCE)

        new_uploads = [(upload.ledger_id, upload.token) for upload in unneeded if upload not in listed_before]
        new_objects = [key for key in unneeded_objects if key not in objects_before]
        position = (await self._tier.owner.confirm()).position
        ended_ms = await self._store_list(_Garbage(position, new_uploads, new_objects))
        await gather_bounded(self._bucket.delete, used_lists, REQUESTS_AT_ONCE)
        # The workers then scan too, which finds a ledger that was deleted and created again between two searches.
        await self._tier.config.update(lambda old: replace(old, swept_ms=ended_ms, scans=old.scans + 1))

    # --- lists of earlier sweeps ---

    async def _read_lists(self, now: Reading, point: Point | None) -> tuple[list[str], list[_Garbage]]:
        """Return the keys of the lists that this sweep uses up, and those among them that count.

        A list of another generation may be another cluster's, and one from the future has an unknown age.
        """
        used: list[str] = []
        counting: list[_Garbage] = []
        async with aclosing(self._bucket.objects(keys.GARBAGE)) as listing:
            stored = [found async for found in listing]
        for key, size in stored:
            name = keys.garbage_list_of(key)
            if name is None:
                continue
            if name.generation != self._generation or now.is_future(name.time_ms):
                used.append(key)
            elif _has_passed(self._config, name.time_ms, now):
                used.append(key)
                with suppress(NoSuchObject, zlib.error, CorruptMetadata):  # its uploads then wait for another sweep
                    counting.append(_GARBAGE.decode(zlib.decompress(await self._bucket.get(key, size)), key))
        if not all(_is_forgotten_by(point, garbage) for garbage in counting):
            raise SweepHalted("the recovery point is older than the last sweep; see `bookkeeper tier status`")
        return used, counting

    async def _store_list(self, garbage: _Garbage) -> int:
        """Store the objects that are newly found unneeded, and return the time from which their period counts."""
        now = await self._clock.read()
        if now is None:
            raise SweepHalted("too few bookies respond to agree on the time")
        if garbage.uploads or garbage.point_objects:
            data = zlib.compress(_GARBAGE.encode(garbage))
            await self._bucket.create(GarbageList(self._generation, now.latest).key, data)
        return now.latest

    # --- examining ---

    async def _examine(self, pair: Pair) -> list[Upload]:
        """Return a ledger's unneeded uploads, and report its own upload if that lacks objects."""
        if pair.metadata is None:
            return pair.objects.uploads()
        record = _stored_record(pair.metadata)
        if record is None:  # any upload may yet be completed, or be the best that is left
            return []
        own = Upload(record.ledger, record.token)
        if not _has_size(pair.objects, own, record.size) and not await self._is_intact(pair.metadata, own):
            return []
        return [upload for upload in pair.objects.uploads() if upload != own]

    async def _is_intact(self, metadata: LedgerMetadata, upload: Upload) -> bool:
        """Return whether an upload has all objects and fits its ledger. If not, report it as damaged."""
        try:
            index = await self._bucket.read_complete_index(upload)
            if not index.matches(metadata):
                raise DamagedObject(f"{upload.index_key} does not match the ledger")
        except DamagedObject as error:
            await report_damage(self._tier.driver.ledgers, self._tier.config, upload, error)
            return False
        return True

    # --- deleting ---

    async def _delete(self, groups: Sequence[list[Upload]]) -> None:
        """Delete those of these uploads, grouped by ledger, that are still unneeded."""
        found = await gather_bounded(self._still_unneeded, groups, REQUESTS_AT_ONCE)
        await self._check_safety()
        await gather_bounded(self._delete_objects, found, REQUESTS_AT_ONCE)

    async def _still_unneeded(self, uploads: list[Upload]) -> list[str]:
        """Return the keys of one ledger's uploads that are unneeded according to its current metadata."""
        ledger_id = uploads[0].ledger_id
        try:
            metadata = (await self._tier.driver.ledgers.read(ledger_id, fresh=True)).value
        except NoSuchLedger:
            pass
        except CorruptMetadata:
            return []
        else:
            record = _stored_record(metadata)
            if record is None or not await self._is_intact(metadata, Upload(ledger_id, record.token)):
                return []
            uploads = [upload for upload in uploads if upload.token != record.token]
        objects = await self._bucket.objects_of(ledger_id)
        return [key for key in objects.sizes if keys.upload_of(key) in uploads]

    async def _delete_objects(self, object_keys: list[str]) -> None:
        """Delete indexes before parts, so that an import never takes a half-deleted upload for a damaged one."""
        for key in sorted(object_keys, key=lambda key: not key.endswith(".index")):
            log.debug("deleting %s, which no ledger needs", key)
            await self._bucket.delete(key)

    async def _check_safety(self) -> Head:
        """Return `head`. Raises `BucketError` unless what the store has shown so far justifies deletions."""
        tier = self._tier
        if await tier.restores.hold_or_suspicion() is not None:
            raise SweepHalted("the metadata store was or may have been restored; run `bookkeeper doctor`")
        config = await tier.read_config()
        if not config.is_active:
            raise SweepHalted("this cluster does not own the bucket at present")
        head = await tier.owner.confirm(prove_site=True)
        if head.position.generation != self._generation:
            raise SweepHalted("the bucket was claimed during the sweep")
        if await tier.owner.is_contested(head):
            raise SweepHalted(
                "a copy of this cluster has used the bucket; run `bookkeeper tier claim` on the right one"
            )
        return head


def _is_forgotten_by(point: Point | None, garbage: _Garbage) -> bool:
    """Return whether a recovery point, and so each later one, has a backup that began after a sweep's findings."""
    return point is None or keys.position_of(point.backup) >= garbage.position


def _stored_record(metadata: LedgerMetadata) -> TierRecord | None:
    """Return the tier record of a ledger whose upload is relied on."""
    record = tier_record(metadata)
    return None if needs_upload(metadata) else record


def _has_size(objects: LedgerObjects, upload: Upload, size: int) -> bool:
    return size == sum(each for key, each in objects.sizes.items() if keys.upload_of(key) == upload)
