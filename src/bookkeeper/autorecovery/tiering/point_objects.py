"""Finds the objects of recovery points that nothing needs any more, for a sweep (spec sites §4).

An object is needed by the published point, by a ledger that a new site has yet to upload, or possibly by a point that
is still being taken. Each point builds only on its predecessor, so an object that is unneeded once stays so.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing

from ...bucket import keys
from ...bucket.bucket import Bucket
from ...bucket.head import Head
from ...bucket.manifest import CutLedger, Place
from ...errors import DamagedObject
from ...metadata.cluster_state.tier_record import tier_record
from ...metadata.ledger_metadata import LedgerMetadata


class PointObjects:
    """Collects what one sweep's ledgers need. Calls raise `BucketError`."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._places: dict[str, set[Place]] = {}  # by the token of their manifest
        self._needed: set[str] = set()
        self._needing_own: set[int] = set()

    def keep_for(self, ledgers: Iterable[LedgerMetadata]) -> None:
        for record in filter(None, map(tier_record, ledgers)):
            if record.place is not None:
                self._places.setdefault(record.token, set()).add(record.place)

    async def unneeded(self, head: Head) -> list[str]:
        """Return the keys that neither those ledgers need, nor the point in `head` or a later one."""
        point = head.point
        if point is None:
            return []
        self._needed.add(keys.point_key(point.backup, keys.BACKUP))
        self._needed.add(keys.point_key(head.access, keys.ACCESS))
        try:
            await self._keep_entries(point.manifest, None)
            for token, places in self._places.items():
                await self._keep_entries(token, places)
        except DamagedObject:  # any object may be needed once an earlier version of the manifest is restored
            return []

        unneeded = []
        async with aclosing(self._bucket.objects(keys.POINTS)) as listing:
            async for key, _ in listing:
                name = keys.point_object_of(key)
                if name is None or keys.position_of(name.token) >= keys.position_of(point.backup):
                    continue
                if key not in self._needed and name.ledger_id not in self._needing_own:
                    unneeded.append(key)
        return unneeded

    async def _keep_entries(self, token: str, places: set[Place] | None) -> None:
        """Keep a manifest, and the objects of these entries, or of all."""
        self._needed.add(keys.point_key(token, keys.MANIFEST))
        for place, ledger in (await self._bucket.read_manifest(token)).items():
            if places is None or place in places:
                self._keep_blocks(ledger)

    def _keep_blocks(self, ledger: CutLedger) -> None:
        ledger_id = ledger.metadata.ledger_id
        self._needed.update([row.key(ledger_id) for row in ledger.rows])
        if ledger.table is not None:  # it names no pack
            self._needing_own.add(ledger_id)
