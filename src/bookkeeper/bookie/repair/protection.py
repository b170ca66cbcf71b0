"""Fences ledgers and puts them in limbo after possible data loss. The bookie must not serve until `protect` returns.

A fence rejects the old writer's adds. Limbo makes reads of missing entries return "unknown" instead of "no such entry".
Which of the two a ledger needs depends on its metadata:

    state        this bookie is in        fence  limbo
    OPEN         the last ensemble        yes    yes    it may have lost unconfirmed entries: recover the ledger
    OPEN         earlier ensembles only   no     yes    no recovery has begun, so there was no fence to lose
    OPEN         no ensemble              no     no     the writer may still choose it as a replacement
    IN_RECOVERY  any or no ensemble       yes    yes    recovery writes back to bookies that it records only at close
    CLOSED       any ensemble             yes    yes
    CLOSED       no ensemble              yes    no     the old writer still sends to the ensemble that it knew

A closed ledger's end is noted too, because a metadata restore can reopen it with an earlier ensemble.

The records must be at least as new as the start of this process: whatever the predecessor acknowledged was in the
metadata store by then. A listing is up to date, and later reads of the same session are no older.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import NamedTuple

from ...errors import CorruptMetadata, NoSuchLedger
from ...metadata.api import MetadataDriver
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.digest import master_key
from ...types import BookieId, LedgerState
from ..storage.storage import LedgerStorage
from . import assignment
from .aliases import Aliases

log = logging.getLogger(__name__)

LISTING_SECONDS = 30.0
"""The timeout in seconds for fetching each page of ledger ids from the metadata store."""

METADATA_READS = 300
"""The maximum number of concurrent metadata reads."""


class Protection(NamedTuple):
    """Whether to fence a ledger, and whether to put it in limbo."""

    fence: bool
    limbo: bool


FULL = Protection(fence=True, limbo=True)


def required(metadata: LedgerMetadata, bookie_id: BookieId, *, fences_lost: bool = True) -> Protection:
    """Decide whether a ledger must be fenced or put in limbo on a bookie that may have lost data."""
    named = assignment.has_bookie(metadata, bookie_id)
    if metadata.state is LedgerState.OPEN:
        return Protection(fence=bookie_id in metadata.last_ensemble[1], limbo=named)
    if metadata.closed:
        return Protection(fence=named or fences_lost, limbo=named)
    return FULL


async def protect(
    driver: MetadataDriver,
    storage: LedgerStorage,
    bookie_id: BookieId,
    *,
    fences_lost: bool = True,
    aliases: Aliases | None = None,
    only: Callable[[int], bool] | None = None,
) -> int:
    """Keep possible data loss on this bookie from corrupting ledgers, by durably fencing the affected ledgers or
    putting them in limbo. Returns the number put in limbo.

    Pass `fences_lost=False` if only entries can have been lost. The bookie must not serve if this raises
    (`MetadataError`, `OSError` or `FatalBookieError`).
    """

    async def protect_ledger(ledger_id: int, record: LedgerMetadata | BaseException) -> bool:
        if isinstance(record, NoSuchLedger):
            return False
        if isinstance(record, CorruptMetadata):
            log.error("ledger %d has unreadable metadata; fencing it and putting it in limbo: %s", ledger_id, record)
            return _apply(storage, ledger_id, None, FULL)
        if isinstance(record, BaseException):
            raise record
        protection = required(record, bookie_id, fences_lost=fences_lost)
        if aliases is not None and not record.closed and protection != FULL:
            for member in record.last_ensemble[1]:
                if await aliases.includes(member):
                    protection = FULL
        limbo = _apply(storage, ledger_id, record.password, protection)
        if record.closed:
            storage.set_closed_at(ledger_id, record.last_entry_id)
        return limbo

    was_flagged = await storage.needs_integrity_check()
    await storage.set_needs_integrity_check(True)
    count = 0
    async for found in driver.ledgers.ranges(LISTING_SECONDS):
        listed = found.ids if only is None else list(filter(only, found.ids))
        for start in range(0, len(listed), METADATA_READS):
            ledger_ids = listed[start : start + METADATA_READS]
            results = await asyncio.gather(*map(driver.ledgers.read, ledger_ids), return_exceptions=True)
            for ledger_id, result in zip(ledger_ids, results, strict=True):
                count += await protect_ledger(ledger_id, result if isinstance(result, BaseException) else result.value)
    await storage.flush()
    if count:
        log.warning("entries may have been lost: %d ledgers are in limbo until copied from other bookies", count)
    elif not was_flagged and only is None:  # an earlier flag may have been lost with its directory
        await storage.set_needs_integrity_check(False)
    return count


def restore_key(storage: LedgerStorage, ledger_id: int, password: bytes | None) -> None:
    """Store a ledger's master key if the storage lacks it, creating the ledger if needed. The key is derived from
    `password`, and is empty for None."""
    if not any(storage.master_key(ledger_id) or b""):
        storage.set_master_key(ledger_id, b"" if password is None else master_key(password))


def _apply(storage: LedgerStorage, ledger_id: int, password: bytes | None, protection: Protection) -> bool:
    """Fence the ledger or put it in limbo, as `protection` says, without flushing. Returns True if put in limbo."""
    if protection.fence and not protection.limbo and not storage.ledger_exists(ledger_id):
        for directory in storage.directories:
            directory.locations.expect_only_fence(ledger_id)
    if any(protection):
        restore_key(storage, ledger_id, password)
    if protection.fence:
        storage.set_fenced(ledger_id)
    if protection.limbo:
        storage.set_limbo(ledger_id, True)
    return protection.limbo
