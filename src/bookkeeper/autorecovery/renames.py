"""Replaces a bookie's id in the ledger metadata (spec autorecovery-admin §7.3).

A bookie that moves to another address, or switches from IP addresses to host names, keeps its entries under a new id.
No entry is copied here. For a bookie that lost its data, renaming would only make its ledgers look fully replicated:
use `manual.Recovery` instead.

Each ledger is updated by compare-and-set, in all of its ensembles. A ledger with both ids in one ensemble is skipped,
because two of its replicas would be on one bookie.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, replace

from ..errors import NoSuchLedger
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.scan import PAGE_RECORDS, StoredLedger
from ..metadata.update import update_ledger
from ..runtime.waiting.rate_limit import RateLimit
from ..types import BookieId
from .fragments import bookies_of
from .manual import dependent_ledgers


@dataclass(frozen=True, slots=True)
class Renamed:
    """The result of replacing a bookie id in the ledger metadata."""

    issued: int = 0
    """The number of ledgers read."""
    updated: int = 0
    """The number of ledgers whose metadata was changed, or would be in a dry run."""
    refused: tuple[int, ...] = ()
    """The ledgers that were skipped because one of their ensembles contains both ids."""


def renamed(record: LedgerMetadata, old: BookieId, new: BookieId) -> LedgerMetadata:
    """Return a ledger's metadata with `old` replaced by `new` in every ensemble."""
    for first, ensemble in record.ensembles.items():
        if old in ensemble:
            record = record.with_ensemble(first, [new if bookie == old else bookie for bookie in ensemble])
    return record


def clashes(record: LedgerMetadata, old: BookieId, new: BookieId) -> bool:
    """Whether an ensemble of the ledger contains both bookie ids."""
    return any(old in ensemble and new in ensemble for ensemble in record.ensembles.values())


class Renaming:
    """Replaces one bookie id with another in the metadata of all ledgers."""

    def __init__(
        self, driver: MetadataDriver, old: BookieId, new: BookieId, *, pace: RateLimit, at_once: int, dry_run: bool
    ) -> None:
        """Prepare a rename. `pace` limits updates per second, `at_once` concurrent reads, and `dry_run` only counts."""
        self._driver = driver
        self._old = old
        self._new = new
        self._pace = pace
        self._at_once = at_once
        self._dry_run = dry_run
        self.report = Renamed()

    async def run(self, limit: int | None, progress: Callable[[Renamed], None]) -> Renamed:
        """Update all ledgers, or the first `limit`, and call `progress` after each. Raises `MetadataError`."""
        if not self._dry_run and not await dependent_ledgers(self._driver, self._new):
            await BookieRecords(self._driver).free_id(self._new, successor=self._old)
        async with aclosing(self._driver.ledgers.scan(limit=min(self._at_once, PAGE_RECORDS))) as pages:
            async for page in pages:
                left = len(page) if limit is None else limit - self.report.issued
                for outcome in await asyncio.gather(*map(self._update, page[:left]), return_exceptions=True):
                    if outcome is not None:
                        raise outcome
                    progress(self.report)
                if limit is not None and self.report.issued >= limit:
                    break
        return self.report

    async def _update(self, stored: StoredLedger) -> None:
        ledger_id = stored.ledger_id
        self.report = replace(self.report, issued=self.report.issued + 1)
        if self._old not in bookies_of(stored.decode()):
            return
        try:
            found = await self._driver.ledgers.read(ledger_id)
            if self._old not in bookies_of(found.value):
                return
            if clashes(found.value, self._old, self._new):
                self.report = replace(self.report, refused=(*self.report.refused, ledger_id))
                return
            if not self._dry_run:
                await self._pace.take(1)
                await update_ledger(self._driver.ledgers, ledger_id, found, self._named, self._renamed)
            self.report = replace(self.report, updated=self.report.updated + 1)
        except NoSuchLedger:
            return

    def _named(self, record: LedgerMetadata) -> bool:
        return self._old in bookies_of(record) and not clashes(record, self._old, self._new)

    def _renamed(self, record: LedgerMetadata) -> LedgerMetadata:
        return renamed(record, self._old, self._new)
