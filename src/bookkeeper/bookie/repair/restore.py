"""Fetches an entry from another bookie and stores it locally, to replace a lost or damaged copy."""

from __future__ import annotations

from ...errors import RejectedError
from ...metadata.ledger_metadata import LedgerMetadata
from ..storage.storage import LedgerStorage
from .peers import Peers
from .validation import verifier_for

COPIES = 16
"""How many of a ledger's lost or damaged entries are copied from other bookies at once."""

CACHE_WAIT_SECONDS = 60.0
"""How long restoring an entry waits for space in the write cache before it fails."""


class Restorer:
    """Copies entries from other bookies into local storage, at a rate of at most `dataIntegrityRateByBytes`."""

    def __init__(self, storage: LedgerStorage) -> None:
        self._storage = storage
        self.restored = 0
        """The number of entries stored so far."""

    async def restore(self, peers: Peers, metadata: LedgerMetadata, entry_id: int, entry: bytes | None = None) -> bool:
        """Fetch, verify and store an entry. Pass an already verified copy as `entry` to skip fetching it.

        The copy bypasses the journal, so it is durable only after the next flush. Returns False if the ledger was
        deleted meanwhile. Raises `BookKeeperError`, `OSError`.
        """
        if entry is None:
            entry = await peers.fetch(metadata, entry_id)
            if (flaw := verifier_for(metadata)(entry_id, entry)) is not None:
                raise RejectedError(f"the fetched copy is invalid: {flaw}")
        return await self.store(metadata.ledger_id, entry_id, entry)

    async def store(self, ledger_id: int, entry_id: int, entry: bytes) -> bool:
        """Store a verified entry. Returns and raises as `restore`."""
        await self._storage.restore_rate.take(len(entry))
        if not await self._storage.wait_for_capacity(ledger_id, len(entry), 1, CACHE_WAIT_SECONDS):
            raise RejectedError(f"no write cache space to restore entry {entry_id} of ledger {ledger_id}: timed out")
        if not self._storage.ledger_exists(ledger_id):
            return False
        self._storage.add_entry(ledger_id, entry_id, entry)
        self.restored += 1
        return True
