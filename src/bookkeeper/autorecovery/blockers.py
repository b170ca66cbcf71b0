"""Explains why ledgers still depend on a bookie that is being decommissioned. Changes nothing."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from ..errors import NoSuchLedger, ReadError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId
from .checker import Damage
from .fragments import fragments_of
from .repair import Repair
from .salvage import beyond_recovery

PROBED_ENTRIES = 256
"""The number of a ledger's entries that one call reads while searching for an unreadable one."""


class Blockers:
    """Finds what blocks the re-replication of a bookie's ledgers. Each call does a bounded amount of work."""

    def __init__(self, driver: MetadataDriver, repair: Repair, bookie: BookieId) -> None:
        self._driver = driver
        self._repair = repair
        self._bookie = bookie
        self._probed: dict[int, int] = {}  # ledger -> first entry that has not been read

    async def reason(self, ledger_id: int) -> str:
        """Return what blocks a ledger and the remedy, or "" if nothing was found yet. Raises `MetadataError`."""
        if not await self._driver.underreplication.is_enabled():
            return "autorecovery is disabled; run `bookkeeper repair resume`"
        if await self._driver.auditor.current() is None:
            return "no autorecovery process is running; start `bookkeeper autorecovery`"
        try:
            record = (await self._driver.ledgers.read(ledger_id)).value
        except NoSuchLedger:
            return ""
        available = await self._repair.bookie_cache.available()
        return await self._obstacle(record, available) or await self._unreadable(record)

    async def unexplained(self, ledger_id: int) -> str:
        """Return advice for a ledger whose repair is stalled without a known cause. Raises `MetadataError`."""
        owner = await self._driver.underreplication.lock_owner(ledger_id)
        if owner is None:
            return ""
        return f"its copy is slow or a target bookie rejects it; see the log of the replication worker on {owner}"

    def _damages(self, record: LedgerMetadata) -> Iterator[Damage]:
        for fragment in fragments_of(record, -1):
            if self._bookie in fragment.ensemble:
                yield Damage(fragment, frozenset({fragment.ensemble.index(self._bookie)}))

    async def _obstacle(self, record: LedgerMetadata, available: frozenset[BookieId]) -> str:
        """Return the most serious obstacle to repair that the metadata and the free space show, or ""."""
        lost = [bookie for bookie in record.last_ensemble[1] if bookie not in available]
        if beyond_recovery(record, lost):
            return (
                "too few of its bookies are left to recover it; restart one, or accept the loss of its end with "
                f"`bookkeeper losses {record.ledger_id} --gone {','.join(lost)} --apply`"
            )
        for damage in self._damages(record):
            if not damage.fragment.fewest_copies(available):
                return "some entries have no copy on a running bookie; restart one, or see `bookkeeper losses`"
            if not await self._repair.replaceable(record, damage):
                return "no spare bookie can take its copies; add a writable bookie with free space"
        if not record.closed and self._bookie in lost:
            return "it is open; it will be closed after openLedgerRereplicationGracePeriod"
        return ""

    async def _unreadable(self, record: LedgerMetadata) -> str:
        if is_tiered(record):
            return ""  # its repair reads nothing
        for damage in self._damages(record):
            rest = damage.fragment.part(self._probed.get(record.ledger_id, 0), damage.fragment.last)
            if entry_ids := [*islice(rest.holds(min(damage.bad)), PROBED_ENTRIES)]:
                try:
                    await self._repair.probe(record, damage, entry_ids)
                except ReadError as error:
                    return str(error.args[0])
                self._probed[record.ledger_id] = entry_ids[-1] + 1
                break
        return ""
