"""Applies replayed journal records to the storage (spec bookie-server §1.5).

Applying is idempotent, so records that the storage already has do no harm. A record is skipped if its ledger was
deleted, that is, if neither the storage nor an earlier master key record knows the ledger.

A different master key for a known ledger means that the ledger was deleted and its id reused. Deletions are not
journaled, so the key record deletes the old ledger and starts the new one. The newest incarnation ends up complete,
because all its records follow its key record. Only a checksummed record may do this; a conflict in a Java journal fails
the startup.

Replay needs no disk space. When little is left, entries that the storage already holds are not written again. When none
is left, the rest stays in the write cache, beyond its limit if necessary, until garbage collection frees space.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable

from ...errors import FatalBookieError, UnauthorizedAccessError
from ..storage.storage import LedgerStorage
from .format import EXPLICIT_LAC, FENCE, LEDGER_KEY, JournalRecord

log = logging.getLogger(__name__)


class RecordApplier:
    """Applies journal records to a storage."""

    def __init__(
        self, storage: LedgerStorage, budget: float = math.inf, is_lost: Callable[[int], bool] = lambda _: False
    ) -> None:
        """Set up a journal replay. Disk space is considered scarce after `budget` bytes of entries: from then on,
        entries that the storage already has are not rewritten.

        `is_lost(ledger_id)` says whether the ledger's disk was lost. Such a ledger is recreated instead of skipped.
        """
        self._is_lost = is_lost
        self._budget = budget
        self._full: set[str] = set()  # directories whose flush found no space
        self._storage = storage
        self.entries = 0
        self.skipped = 0
        """The number of journal records that replay skipped because their ledger has been deleted."""

    def apply(self, record: JournalRecord) -> Awaitable[None] | None:
        """Apply one record. If the write cache is full, returns an awaitable that completes the work.

        Raises `FatalBookieError` if a master key record without a checksum contradicts the stored key.
        """
        storage = self._storage
        ledger_id, kind = record.ledger_id, record.entry_id
        if kind != LEDGER_KEY and not storage.ledger_exists(ledger_id) and self._is_lost(ledger_id):
            storage.set_master_key(ledger_id, b"")
        if kind == LEDGER_KEY:
            self._set_key(record)
        elif not storage.ledger_exists(ledger_id):
            self.skipped += 1
        elif kind == FENCE:
            storage.set_fenced(ledger_id)
        elif kind == EXPLICIT_LAC:
            storage.set_explicit_lac(ledger_id, record.body)
        else:
            assert kind >= 0
            self._budget -= len(record.body)
            if self._budget < 0 or not storage.has_capacity(ledger_id, len(record.body), 1):
                return self._apply_after_flush(record)
            self._add(record)
        return None

    def _set_key(self, record: JournalRecord) -> None:
        storage, ledger_id, key = self._storage, record.ledger_id, record.body
        if not any(key) and storage.ledger_exists(ledger_id):
            return  # a placeholder must not replace the real key
        try:
            storage.set_master_key(ledger_id, key)
        except UnauthorizedAccessError:
            if not record.sealed:
                raise FatalBookieError(
                    f"the journal and the ledger storage have different master keys for ledger {ledger_id}: check "
                    "that the journal and ledger directories belong together"
                ) from None
            log.warning("ledger %d was deleted and recreated with a different master key", ledger_id)
            storage.delete_ledger(ledger_id)
            storage.set_master_key(ledger_id, key)

    def _add(self, record: JournalRecord) -> None:
        self._storage.add_entry(record.ledger_id, record.entry_id, record.body)
        self.entries += 1

    async def _apply_after_flush(self, record: JournalRecord) -> None:
        parts = self._storage.directories
        part = parts[record.ledger_id % len(parts)]
        if self._budget < 0 and await part.keep_stored(record.ledger_id, record.entry_id, record.body):
            return
        while part.path not in self._full and not part.has_capacity(len(record.body), 1):
            if not await part.finish_flush():
                log.warning("%s is full: keeping the replayed entries in memory", part.path)
                self._full.add(part.path)
                self._budget = -1
        self._add(record)
