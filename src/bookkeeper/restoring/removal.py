"""Repeats deletions after a restore. Their ledgers stay until garbage collection resumes."""

from __future__ import annotations

from contextlib import suppress

from ..errors import NoSuchLedgerOnMetadataError, StreamNotFoundError
from ..metadata.tree import Check
from ..metadata.versions import Version
from ..streams.catalog.restores import evict_clients
from ..streams.context import NamespaceContext
from ..streams.ledgers import MARK, LedgerCheck, StreamLedgers
from ..streams.retention.policies import StreamPolicy
from ..streams.stream import Stream

LOCK_SECONDS = 30.0


class DeferredLedgers(StreamLedgers):
    """The ledgers of a namespace that is being rolled forward. Deleting one lists it as an expired receipt."""

    def __init__(self, context: NamespaceContext, deferred: set[int]) -> None:
        super().__init__(context.client, context.ledgers.replication)
        self._receipts = context.receipts(StreamPolicy())
        self._deferred = deferred

    async def delete(self, ledger_id: int, check: LedgerCheck | None = None) -> bool:
        with suppress(NoSuchLedgerOnMetadataError):
            metadata = await self.metadata(ledger_id)
            if check is not None and not check(metadata):
                return False
            await self._receipts.enlist(ledger_id, metadata.custom_metadata.get(MARK, b""), expired=True)
            self._deferred.add(ledger_id)
        return True

    async def delete_released(self, ledger_id: int, creator_id: bytes, version: Version | None) -> bool:  # noqa: ARG002
        self._deferred.add(ledger_id)
        return False

    async def fence(self, ledger_id: int) -> None:
        """The survey has fenced the backup's open segments."""


async def remove_stream(context: NamespaceContext, name: str, guard: Check) -> None:
    """Delete a stream of the backup. `guard` fails once another stream may have been given its name."""
    with suppress(StreamNotFoundError):
        stream = await Stream.load(context, name)
        await evict_clients(context.tree, stream.paths, guard)
        await stream.delete(await stream.lock(LOCK_SECONDS))
