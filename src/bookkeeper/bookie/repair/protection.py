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
    tiered       any or no ensemble       yes    no     the bucket has the entries, and reads go there

A closed ledger's end is noted too, because a metadata restore can reopen it with an earlier ensemble. In a large
cluster most ledgers fall under the last row, so their fences are packed (`storage.index.fences`).

The records must be at least as new as the start of this process: whatever the predecessor acknowledged was in the
metadata store by then. A scan's records are at least as new as its start.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import aclosing
from functools import lru_cache
from typing import NamedTuple

from ...errors import CorruptMetadata
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.digest import master_key
from ...types import BookieId, LedgerState
from ..storage.index.fences import Fence
from ..storage.storage import LedgerStorage
from . import assignment
from .aliases import Aliases

log = logging.getLogger(__name__)

LISTING_SECONDS = 30.0
"""The timeout in seconds for fetching each page of ledger ids from the metadata store."""

PACK_AT_ONCE = 10_000


class Protection(NamedTuple):
    """Whether to fence a ledger, and whether to put it in limbo."""

    fence: bool
    limbo: bool


FULL = Protection(fence=True, limbo=True)
FENCE = Protection(fence=True, limbo=False)
"""The protection of a closed ledger that does not name the bookie, or is tiered."""
NONE = Protection(fence=False, limbo=False)


def required(metadata: LedgerMetadata, bookie_id: BookieId, *, fences_lost: bool = True) -> Protection:
    """Decide whether a ledger must be fenced or put in limbo on a bookie that may have lost data."""
    named = assignment.has_bookie(metadata, bookie_id)
    if metadata.state is LedgerState.OPEN:
        return Protection(fence=bookie_id in metadata.last_ensemble[1], limbo=named)
    if metadata.closed:
        return FULL if named and not is_tiered(metadata) else FENCE if fences_lost else NONE
    return FULL


async def protect(
    driver: MetadataDriver,
    storage: LedgerStorage,
    bookie_id: BookieId,
    *,
    fences_lost: bool = True,
    aliases: Aliases | None = None,
    only: Callable[[int], bool] | None = None,
    pack_from: int = 0,
) -> int:
    """Keep possible data loss on this bookie from corrupting ledgers, by durably fencing the affected ledgers or
    putting them in limbo. Returns the number put in limbo.

    Pass `fences_lost=False` if only entries can have been lost. Fences are packed if at least `pack_from` can be, and
    never if it is 0. The bookie must not serve if this raises (`MetadataError`, `OSError` or `FatalBookieError`).
    """
    was_flagged = await storage.needs_integrity_check()
    await storage.set_needs_integrity_check(True)
    count, foreign = 0, _ForeignLedgers(storage, pack_from)
    was_empty = not (storage.ledger_count() or any(storage.packed_fences()))
    async with aclosing(driver.ledgers.scan(LISTING_SECONDS)) as pages:
        async for page in pages:
            for stored in page if only is None else [each for each in page if only(each.ledger_id)]:
                ledger_id = stored.ledger_id
                is_new = was_empty or not storage.ledger_exists(ledger_id)
                if fences_lost and is_new and (outline := stored.outline()) and bookie_id not in outline.ensemble:
                    foreign.add(ledger_id, outline.last_entry_id, outline.password)  # the usual case, at half the cost
                    continue
                if isinstance(record := stored.decode_or_error(), CorruptMetadata):
                    log.error("ledger %d is fenced and put in limbo: its metadata is unreadable: %s", ledger_id, record)
                    count += _apply(storage, ledger_id, b"", FULL)
                    continue
                protection = required(record, bookie_id, fences_lost=fences_lost)
                if protection == FENCE and is_new:
                    foreign.add(ledger_id, record.last_entry_id, record.password)
                    continue
                if not record.closed and protection != FULL and await _has_alias(record, aliases):
                    protection = FULL
                count += _apply(storage, ledger_id, _key_of(record.password), protection)
                if record.closed:
                    storage.set_closed_at(ledger_id, record.last_entry_id)
    foreign.finish()
    await storage.flush()
    if count:
        log.warning("entries may have been lost: %d ledgers are in limbo until copied from other bookies", count)
    elif not was_flagged and only is None:  # an earlier flag may have been lost with its directory
        await storage.set_needs_integrity_check(False)
    return count


async def _has_alias(record: LedgerMetadata, aliases: Aliases | None) -> bool:
    return aliases is not None and any([await aliases.includes(member) for member in record.last_ensemble[1]])


class _ForeignLedgers:
    """Fences the closed ledgers that do not name this bookie and are unknown to it. Their ids must be ascending."""

    def __init__(self, storage: LedgerStorage, pack_from: int) -> None:
        self._storage = storage
        self._pack_from = pack_from
        self._packs = pack_from > 0 and any(storage.packed_fences())
        self._packed = 0
        self._key_of = lru_cache(maxsize=1000)(_key_of)
        self._waiting: list[Fence] = []

    def add(self, ledger_id: int, last_entry_id: int, password: bytes | None) -> None:
        self._waiting.append((ledger_id, last_entry_id, self._key_of(password)))
        if len(self._waiting) == self._pack_from:
            self._packs = True
        if len(self._waiting) >= PACK_AT_ONCE and (self._packs or not self._pack_from):
            self._store()

    def finish(self) -> None:
        """Pass the remaining fences to the storage, without flushing."""
        self._store()
        if self._packed:
            log.info("packed the fences of %d closed ledgers that other bookies store", self._packed)

    def _store(self) -> None:
        storage, fences, self._waiting = self._storage, self._waiting, []
        if self._packs:
            storage.pack_fences(fences)
            self._packed += len(fences)
            return
        for ledger_id, last_entry_id, key in fences:
            for directory in storage.directories:
                directory.locations.expect_only_fence(ledger_id)
            _apply(storage, ledger_id, key, FENCE)
            storage.set_closed_at(ledger_id, last_entry_id)


def restore_key(storage: LedgerStorage, ledger_id: int, password: bytes | None) -> None:
    """Store a ledger's master key if the storage lacks it, creating the ledger if needed. The key is derived from
    `password`, and is empty for None."""
    _restore(storage, ledger_id, _key_of(password))


def _key_of(password: bytes | None) -> bytes:
    return b"" if password is None else master_key(password)


def _restore(storage: LedgerStorage, ledger_id: int, key: bytes) -> None:
    stored = storage.master_key(ledger_id)
    if stored is None or (key and not any(stored)):
        storage.set_master_key(ledger_id, key)


def _apply(storage: LedgerStorage, ledger_id: int, key: bytes, protection: Protection) -> bool:
    """Fence the ledger or put it in limbo, as `protection` says, without flushing. Returns True if put in limbo."""
    if any(protection):
        _restore(storage, ledger_id, key)
    if protection.fence:
        storage.set_fenced(ledger_id)
    if protection.limbo:
        storage.set_limbo(ledger_id, True)
    return protection.limbo
