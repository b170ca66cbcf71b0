"""Stores the receipts of *decisions*: deletions, truncations, and changes of names, settings, ACLs and users (spec
streams §5.8). A restore repeats them, so that they survive the loss of the metadata store as records do.

A decision must work without bookies, so a receipt that cannot be stored only asks for a backup at once.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TypeVar

from ..client.client import BookKeeper
from ..errors import BookKeeperError, MetadataStoreError, text_of
from ..metadata.backup_status import request_backup
from .formats.label import Decision, Kind, Label
from .segments.receipts import Receipt, Receipts

log = logging.getLogger(__name__)

T = TypeVar("T")

STEP_SECONDS = 5.0
"""The longest wait for each part of a receipt."""

PAUSE_SECONDS = 5.0
"""How long no receipt is attempted after a timeout, so that a change of many streams does not wait for each."""

Describe = Callable[[], Awaitable[Decision]]


class DecisionReceipts:
    """The receipts of one namespace's decisions. No call fails for want of a receipt."""

    def __init__(self, client: BookKeeper, namespace: str, receipts: Callable[[], Awaitable[Receipts]]) -> None:
        self.enabled = True
        """False for the client that repeats decisions after a restore."""
        self.missed = 0
        """The number of changes that have no receipt."""
        self._context = client.context
        self._namespace = namespace
        self._receipts = receipts
        self._paused_until = -math.inf

    async def store(self, decision: Decision) -> str | None:
        """Store the receipt of a committed change, before it is acknowledged. Return the receipt's name, if any."""
        if (receipt := await self._begin(replace(decision, committed=True))) is None:
            await self._miss()
            return None
        await receipt.close()
        return receipt.name

    @asynccontextmanager
    async def around(self, intent: Decision, outcome: Describe, refused: Describe | None = None) -> AsyncIterator[None]:
        """Store `intent` before the block makes a change, and `outcome()` after it, or `refused()` after its error.

        That is for a change which nobody else completes. If its client dies, a restore at least knows of the attempt.
        """
        receipt = await self._begin(intent)
        try:
            try:
                yield
            except BookKeeperError as error:
                if receipt is not None and not isinstance(error, MetadataStoreError):  # else it may yet be applied
                    await self._complete(receipt, refused or outcome)
                raise
            if receipt is None or not await self._complete(receipt, outcome):
                await self._miss()
        finally:
            if receipt is not None:
                await receipt.close()

    async def discard(self, name: str) -> None:
        """Delete a receipt that a newer one covers. After a failure, it expires as any other does."""
        with suppress(BookKeeperError):
            await (await self._receipts()).discard(name)

    async def _begin(self, decision: Decision) -> Receipt | None:
        async def begin() -> Receipt:
            return await (await self._receipts()).begin(self._label(decision))

        is_due = self.enabled and self._context.runtime.now() >= self._paused_until
        return await self._attempt(begin()) if is_due else None

    async def _complete(self, receipt: Receipt, outcome: Describe) -> bool:
        async def complete() -> bool:
            await receipt.add(self._label(replace(await outcome(), committed=True)))
            return True

        return bool(await self._attempt(complete()))

    def _label(self, decision: Decision) -> Label:
        return Label(Kind.RECEIPT, self._namespace, [], [], decision=decision)

    async def _attempt(self, step: Awaitable[T]) -> T | None:
        try:
            async with asyncio.timeout(STEP_SECONDS):
                return await step
        except TimeoutError:
            self._paused_until, reason = self._context.runtime.now() + PAUSE_SECONDS, "the bookies did not respond"
        except BookKeeperError as error:
            reason = text_of(error)
        log.warning(
            "a change in %s has no receipt (%s), so restoring an earlier metadata backup would undo it. Rotating "
            "backups follow at once; without them, run `bookkeeper metadata backup`",
            *(self._namespace, reason),
        )
        return None

    async def _miss(self) -> None:
        self.missed += 1
        await self.request_backup()

    async def request_backup(self) -> None:
        """Ask for a backup at once, after a change that a restore could not repeat."""
        try:
            if self.enabled:
                await request_backup(self._context.driver.unwrapped, self._context.runtime.wall_ms())
        except BookKeeperError as error:
            log.warning("cannot ask for a metadata backup: %s", error)
