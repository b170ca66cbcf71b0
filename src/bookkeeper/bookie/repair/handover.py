"""Asks autorecovery to re-replicate what this bookie cannot restore or serve (spec bookie-server §1.14).

This module just marks ledgers as under-replicated. A replication worker checks each and moves the unreadable replicas.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from ...errors import CorruptMetadata, MetadataError, NoSuchLedger
from ...metadata.api import MetadataDriver
from ...types import BookieId
from ..storage.storage import LedgerStorage
from . import assignment

log = logging.getLogger(__name__)

CHECK_SECONDS = 5.0
BATCH = 100
"""The number of ledgers marked as under-replicated concurrently."""

Selection = Callable[[int], bool]


async def hand_over(
    driver: MetadataDriver, storage: LedgerStorage, bookie_id: BookieId, stranded: Callable[[], Selection | None]
) -> None:
    """Mark the ledgers that this bookie cannot serve or restore as under-replicated, so that autorecovery copies them.
    Runs until cancelled.

    `stranded` returns a predicate that selects those ledger ids, or None if there are none. Ledgers are marked once,
    and not again until `stranded` has returned None.
    """

    async def mark(ledger_id: int) -> bool:
        try:
            metadata = (await driver.ledgers.read(ledger_id)).value
        except (NoSuchLedger, CorruptMetadata):
            return False
        if named := assignment.has_bookie(metadata, bookie_id):
            await driver.underreplication.mark(ledger_id, [bookie_id])
        return named

    marked = False
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        selected = stranded()
        if selected is None or marked:
            marked = selected is not None
            continue
        ledger_ids, total = storage.ledgers(), 0
        try:
            for start in range(0, len(ledger_ids), BATCH):
                await asyncio.sleep(0)
                batch = filter(selected, ledger_ids[start : start + BATCH])
                for result in await asyncio.gather(*map(mark, batch), return_exceptions=True):
                    if isinstance(result, BaseException):
                        raise result
                    total += result
        except MetadataError as error:
            log.warning("cannot mark the ledgers of a failed disk for autorecovery, will retry: %s", error)
            continue
        marked = True
        if total:
            log.warning("marked %d ledgers of a failed disk for autorecovery", total)
