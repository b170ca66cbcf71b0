"""Finds the entries that this bookie missed without a writer marking their ledger (spec autorecovery-admin §4.7).

A writer marks nothing if it replaces a failed bookie, or if it ends before it notices the failure. The bookie then
lacks the end of a fragment. The auditor checks those ends, but it is off by default. Without it, each bookie checks its
own, and marks the ledgers for `missed`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, suppress

from ...errors import BookKeeperError, LimboError
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.lost_entries import lost_entries
from ...metadata.restores import RestoreRecords
from ...metadata.walking import records
from ...runtime import Runtime, guarded
from ...runtime.waiting.rate_limit import RateLimit
from ..parts import Parts
from . import assignment

log = logging.getLogger(__name__)

POLL_SECONDS = 50.0
"""Also the delay after a start, in which writers notice the failure and end their fragments."""

INTERVAL_SECONDS = 86400.0
LEDGERS_PER_SECOND = 1000


async def mark_unnoticed_gaps(runtime: Runtime, parts: Parts) -> None:
    """Check all ledgers after each registration and once a day, until cancelled."""
    registrations, due = 0, 0.0
    while True:
        await asyncio.sleep(POLL_SECONDS)
        if (latest := parts.state.registrations) == registrations and runtime.now() < due:
            continue
        with guarded("checking for missed entries"):
            try:
                if await _is_needed(parts):
                    await _check_all(runtime, parts)
                    registrations, due = latest, runtime.now() + INTERVAL_SECONDS
            except (BookKeeperError, OSError) as error:
                log.info("cannot check for missed entries, will retry: %s", error)


async def _is_needed(parts: Parts) -> bool:
    """False while an auditor or a refill does this work, and while a restored store may have outdated records."""
    driver = parts.driver
    if await driver.auditor.current() is not None or await parts.storage.needs_integrity_check():
        return False
    return await RestoreRecords(driver, await driver.admin.instance_id()).hold() is None


async def _check_all(runtime: Runtime, parts: Parts) -> None:
    own, pace = parts.identity.bookie_id, RateLimit(runtime, LEDGERS_PER_SECOND)
    async with aclosing(records(parts.driver.ledgers)) as found:
        async for ledger_id, record in found:
            await pace.take(1)
            if isinstance(record, LedgerMetadata) and await _lacks_an_end(parts, record):
                log.warning("ledger %d lacks entries on this bookie, and is marked as under-replicated", ledger_id)
                await parts.driver.underreplication.mark(ledger_id, [own])


async def _lacks_an_end(parts: Parts, record: LedgerMetadata) -> bool:
    given_up = lost_entries(record) or ()
    with suppress(LimboError):  # the refill restores this ledger
        for stripe in assignment.stripes(record, parts.identity.bookie_id):
            is_needed = stripe and stripe[-1] not in given_up
            if is_needed and not await parts.storage.entry_exists(record.ledger_id, stripe[-1]):
                return True
    return False
