"""Stores the receipts of *decisions*: deletions, truncations, and changes of names, settings, subscribers, ACLs and
users (spec streams §5.8). A restore repeats them, so that they survive the loss of the metadata store as records do.

A decision must work without bookies, so a receipt that cannot be stored only asks for a backup at once. A revocation
does not leave it at that (`topics.revocations`).
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import TypeVar

from ..client.client import BookKeeper
from ..errors import BookKeeperError, MetadataStoreError, text_of
from ..metadata.cluster_state.backup_status import request_backup
from ..runtime.shielding import shielded
from ..runtime.tasks import both
from .catalog.receipts import Receipt, Receipts
from .formats.label import Decision, Kind, Label

log = logging.getLogger(__name__)

T = TypeVar("T")

STEP_SECONDS = 5.0
"""The longest wait for each part of a receipt."""

PAUSE_SECONDS = 5.0
"""How long no receipt is attempted after a timeout, so that a change of many streams does not wait for each."""

Describe = Callable[[], Awaitable[Decision]]


@dataclass(slots=True)
class ReceiptOutcome:
    is_stored: bool = False
    """Whether the bookies have the complete receipt. Valid once the block of `around` has ended."""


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
        self._problem = ""  # why the last receipt failed, until a change that has succeeded without one reports it

    async def store(self, decision: Decision) -> str | None:
        """Store the receipt of a committed change, before it is acknowledged. Return the receipt's name, if any."""
        async with self.pending() as receipt:
            return await receipt.store(decision)

    def pending(self) -> aclosing[PendingReceipt]:
        """Return a context for a receipt whose ledger can be created before its decision is known."""
        return aclosing(PendingReceipt(self))

    @asynccontextmanager
    async def around(
        self, intent: Decision, outcome: Describe, refused: Describe | None = None
    ) -> AsyncIterator[ReceiptOutcome]:
        """Store `intent` before the block makes a change, and `outcome()` after it, or `refused()` after its error.

        That is for a change which nobody else completes. If its client dies, a restore at least knows of the attempt.
        """
        receipt = await self._open()
        result = ReceiptOutcome()
        try:
            is_stored = await self._add(receipt, intent)
            try:
                yield result
            except BookKeeperError as error:
                if is_stored and not isinstance(error, MetadataStoreError):  # else it may yet be applied
                    await self._complete(receipt, refused or outcome)
                raise
            result.is_stored = is_stored and await self._complete(receipt, outcome)
            if not result.is_stored:
                await self._miss()
        finally:
            if receipt is not None:
                await receipt.close()

    async def discard(self, name: str) -> None:
        """Delete a receipt that a newer one covers. After a failure, it expires as any other does."""
        with suppress(BookKeeperError):
            await (await self._receipts()).discard(name)

    async def _open(self) -> Receipt | None:
        async def create() -> Receipt:
            ledger_id, receipts = await both(self._context.driver.ids.allocate(), self._receipts())
            return await receipts.open(reserved=ledger_id)

        is_due = self.enabled and self._context.runtime.now() >= self._paused_until
        return await self._attempt(create()) if is_due else None

    async def _add(self, receipt: Receipt | None, decision: Decision) -> bool:
        async def given() -> Decision:
            return decision

        return await self._complete(receipt, given, committed=decision.committed)

    async def _complete(self, receipt: Receipt | None, outcome: Describe, *, committed: bool = True) -> bool:
        async def add(receipt: Receipt) -> bool:
            decision = replace(await outcome(), committed=committed)
            await receipt.add(Label(Kind.RECEIPT, self._namespace, [], [], decision=decision))
            return True

        return receipt is not None and bool(await self._attempt(add(receipt)))

    async def _attempt(self, step: Awaitable[T]) -> T | None:
        try:
            async with asyncio.timeout(STEP_SECONDS):
                return await step
        except TimeoutError:
            self._paused_until = self._context.runtime.now() + PAUSE_SECONDS
            self._problem = "the bookies did not respond"
        except BookKeeperError as error:
            self._problem = text_of(error)
        return None

    async def _miss(self) -> None:
        self.missed += 1
        if self._problem:
            log.warning(
                "a change in %s has no receipt (%s), so restoring an earlier metadata backup may undo it. Rotating "
                "backups follow at once; without them, run `bookkeeper metadata backup`",
                *(self._namespace, self._problem),
            )
            self._problem = ""
        await self.request_backup()

    async def request_backup(self) -> None:
        """Ask for a backup at once, after a change that a restore could not repeat."""
        try:
            if self.enabled:
                await request_backup(self._context.driver.unwrapped, self._context.runtime.wall_ms())
        except BookKeeperError as error:
            log.warning("cannot ask for a metadata backup: %s", error)


class PendingReceipt:
    """The receipt of one change. Its ledger is created and closed in the background, to save the change that time."""

    def __init__(self, receipts: DecisionReceipts) -> None:
        self._receipts = receipts
        self._spawn = receipts._context.runtime.spawn
        self._opening: asyncio.Task[Receipt | None] | None = None
        self._closing: asyncio.Task[None] | None = None

    def open(self) -> asyncio.Task[Receipt | None]:
        """Start creating the ledger. Idempotent. If it stays empty, it expires as any receipt does.

        The change must be committed already. A restore assumes that a backup has it if the ledger's id is older.
        """
        self._opening = self._opening or self._spawn(self._receipts._open(), name="opening a receipt")
        return self._opening

    async def store(self, decision: Decision) -> str | None:
        """Like `DecisionReceipts.store`."""
        receipt = await shielded(self.open())
        if not await self._receipts._add(receipt, replace(decision, committed=True)) or receipt is None:
            await self._receipts._miss()
            return None
        self._closing = self._spawn(receipt.close(), name="closing a receipt")
        return receipt.name

    async def aclose(self) -> None:
        if self._closing is not None:
            await self._closing
        elif self._opening is not None and self._opening.cancel():
            await asyncio.wait([self._opening])
        elif self._opening is not None and not self._opening.cancelled() and (receipt := self._opening.result()):
            await receipt.close()
