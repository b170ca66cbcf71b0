"""The read-only handle of a ledger (spec client §9.10, §14.2)."""

from __future__ import annotations

import asyncio
import logging
import warnings
import weakref
from types import TracebackType
from typing import Self

from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import Digest
from .context import ClientContext
from .readable import ReadableLedger

log = logging.getLogger(__name__)

WATCH_RETRY_SECONDS = 1.0
"""Seconds until a failed metadata watch is restarted."""


class LedgerReader(ReadableLedger):
    """A read handle, returned by `BookKeeper.open_ledger`.

    Use it with `async with`, or call `close`. A reader that is garbage collected while it watches the ledger's metadata
    emits a `ResourceWarning`.
    """

    def __init__(
        self, context: ClientContext, metadata: Versioned[LedgerMetadata], digest: Digest, master_key: bytes
    ) -> None:
        super().__init__(context, metadata, digest, master_key)
        self._lac = metadata.value.last_entry_id  # -1 unless closed; only rises
        self._length = metadata.value.length
        self._watch: asyncio.Task[None] | None = None

    @property
    def last_add_confirmed(self) -> int:
        """The last entry known to be confirmed; -1 if none is."""
        return self._lac

    @property
    def length(self) -> int:
        """The total payload bytes. For an open ledger, the value may lag or be 0."""
        return self._length

    def _raise_lac(self, lac: int, length: int) -> None:
        if not self.closed:
            self._lac = max(self._lac, lac)
            self._length = max(self._length, length)

    def _metadata_adopted(self, old: LedgerMetadata, new: LedgerMetadata) -> None:
        super()._metadata_adopted(old, new)
        if new.closed:
            self._lac = new.last_entry_id
            self._length = new.length

    def _follow_metadata(self) -> None:
        """Keep the metadata up to date until the reader is closed. Idempotent."""
        if self._watch is None:
            following = _follow(weakref.ref(self), self.id, self._context)
            self._watch = self._context.tasks.spawn(following, name=f"watch ledger {self.id}")

    async def close(self) -> None:
        """Stop watching the metadata, and end the subscriptions of `tail`. Does not close the ledger. Idempotent."""
        for feed in self._feeds:
            feed.close()
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.wait([self._watch])
            self._watch = None

    def __del__(self) -> None:
        watch = getattr(self, "_watch", None)
        if watch is None or watch.done() or self._context.closed:
            return
        warnings.warn(
            f"reader of ledger {self._ledger_id} was dropped without close() while it followed the ledger",
            ResourceWarning,
            source=self,
            stacklevel=1,
        )
        loop = watch.get_loop()
        if not loop.is_closed():
            loop.call_soon_threadsafe(watch.cancel)  # another thread may have dropped it

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


async def _follow(reader: weakref.ref[LedgerReader], ledger_id: int, context: ClientContext) -> None:
    """Pass metadata changes to a reader, without keeping it alive."""
    while reader() is not None:
        try:
            async for versioned in context.driver.ledgers.watch(ledger_id):
                _apply(reader(), versioned)
            return  # the ledger was deleted
        except Exception:
            log.exception("watch of ledger %d: unexpected error; retrying", ledger_id)
        await asyncio.sleep(WATCH_RETRY_SECONDS)


def _apply(reader: LedgerReader | None, versioned: Versioned[LedgerMetadata] | None) -> None:
    """Apply one metadata change. None means that the ledger was deleted."""
    if reader is not None and versioned is not None:
        reader._adopt_metadata(versioned)
    elif reader is not None:
        reader._deleted = True
