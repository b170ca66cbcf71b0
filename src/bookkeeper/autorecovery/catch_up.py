"""Copies missed entries to running bookies, for a cluster without autorecovery (spec autorecovery-admin §4.7).

This is the part of a replication worker's job that changes no ledger metadata and fences no writer. It takes the same
lock, and removes a mark on the same evidence, so it may run beside workers and the operator's commands.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from ..errors import BookKeeperError, LockHeld, NoSuchLedgerOnMetadataError
from ..metadata.api import MetadataDriver
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime import Runtime
from ..types import LedgerState
from .locks import use_lock
from .repair import Repair
from .worker import QUIET_SECONDS

log = logging.getLogger(__name__)

COPIES_AT_ONCE = 4
"""The number of ledgers that are examined or copied concurrently."""


class CatchUp:
    """Copies missed entries to the running bookies that should have them."""

    def __init__(self, runtime: Runtime, driver: MetadataDriver, repair: Repair) -> None:
        self._runtime = runtime
        self._marks = driver.underreplication
        self._repair = repair
        self._slots = asyncio.Semaphore(COPIES_AT_ONCE)

    async def run(self, ledger_ids: Sequence[int]) -> None:
        """Try once to copy each ledger's missed entries. A locked or still incomplete one stays under-replicated."""
        outcomes = await asyncio.gather(*map(self._settle, ledger_ids), return_exceptions=True)
        for ledger_id, outcome in zip(ledger_ids, outcomes, strict=True):
            if isinstance(outcome, BookKeeperError):
                if not isinstance(outcome, LockHeld):
                    log.info("ledger %d: cannot copy the missed entries yet: %s", ledger_id, outcome)
            elif outcome is not None:
                raise outcome

    async def _settle(self, ledger_id: int) -> None:
        async def is_complete() -> bool:
            try:
                record = await self._fill(ledger_id)
                if record is not None and await self._repair.may_be_skipping(record):
                    await asyncio.sleep(QUIET_SECONDS)  # a writer that still skips a bookie renews the mark meanwhile
                    record = await self._fill(ledger_id)
            except NoSuchLedgerOnMetadataError:
                return True
            return record is not None and not await self._awaits_outsider(record)

        await use_lock(self._runtime, await self._marks.acquire(ledger_id, with_mark=True), is_complete)

    async def _awaits_outsider(self, record: LedgerMetadata) -> bool:
        """Return whether an open ledger's under-replication mark names a bookie outside its ensembles.

        After a restore, that bookie may hold the last entries, and only the mark says so.
        """
        mark = None if record.closed else await self._marks.info(record.ledger_id)
        return mark is not None and bool(set(mark.replicas).difference(*record.ensembles.values()))

    async def _fill(self, ledger_id: int) -> LedgerMetadata | None:
        """Copy a ledger's missed entries, and return its metadata if it is now fully replicated."""
        async with self._slots:
            record, last_confirmed = await self._repair.read(ledger_id)
            damages = await self._repair.fill_gaps(record, last_confirmed, 0)
        return None if damages or record.state is LedgerState.IN_RECOVERY else record
