"""Iterates over all ledgers in bounded memory."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from ..errors import CorruptMetadata
from .api import LedgerStore
from .ledger_metadata import LedgerMetadata


async def records(ledgers: LedgerStore) -> AsyncGenerator[tuple[int, LedgerMetadata | CorruptMetadata], None]:
    """Yield each ledger's id with its metadata or parse error, skipping deleted ones. Raises `MetadataError`."""
    async with aclosing(ledgers.scan()) as pages:
        async for page in pages:
            for stored in page:
                yield stored.ledger_id, stored.decode_or_error()
