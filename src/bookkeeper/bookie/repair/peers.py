"""The interface through which a bookie reads from other bookies.

The bookie does not import the client, so its creator supplies an implementation (`bookkeeper.peers`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from ...config import ServerConfiguration
from ...metadata.api import Versioned
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime
from ...types import BookieId


class Peers(Protocol):
    """The client operations that a bookie needs to copy lost or damaged entries from other bookies."""

    async def recover(self, metadata: Versioned[LedgerMetadata]) -> LedgerMetadata:
        """Recover and close a ledger, and return its new metadata. Raises `BKError`."""

    async def fetch_batch(self, metadata: LedgerMetadata, first: int, last: int) -> dict[int, bytes]:
        """Batch-read this bookie's share of `first` to `last`. Returns a digest-verified prefix of it, by id."""

    async def fetch(self, metadata: LedgerMetadata, entry_id: int) -> bytes:
        """Read an entry in its stored form, with a verified digest. Raises `BKError` if no other bookie returns it."""

    async def catch_up(self, ledger_ids: Sequence[int]) -> None:
        """Copy the entries that running bookies lack of these marked ledgers, and unmark the complete ledgers."""


OpenPeers = Callable[[Runtime, ServerConfiguration, BookieId], AbstractAsyncContextManager[Peers]]
"""A function that takes the calling bookie's id, and returns a context manager that provides a client connected to the
other bookies."""
