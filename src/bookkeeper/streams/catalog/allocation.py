"""Allocates the ledger for a stream's next segment (spec streams §7.1).

A ledger is created before its segment, and its id is kept in the stream's `allocation` record until then. All owners,
including Java's, follow one rule: **an id is in that record only while no segment uses it**, and an owner deletes a
ledger that its predecessor left there. So only the transaction that starts the segment removes the id.

A leftover is deleted only after this owner's id has replaced it: until then another owner might still use it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from enum import Enum
from typing import Generic, Protocol, TypeVar

from ...errors import BookKeeperError, LockError, NoSuchRecord, NotOwnerError, RecordChanged, StreamStateError
from ...metadata.tree import Operation, RecordTree, Write, Written
from ...runtime.transitions import Transitions
from .locks import LogLock
from .paths import encode_number
from .streams import LogRecords

log = logging.getLogger(__name__)

L = TypeVar("L")


class LedgerFactory(Protocol[L]):
    """Creates and deletes ledgers; `L` is the type of their writers."""

    async def create(self) -> L: ...

    def id_of(self, ledger: L) -> int: ...

    async def delete(self, ledger_id: int) -> object:
        """Delete a ledger if it exists."""

    async def close(self, ledger: L) -> object:
        """Close a ledger's writer, ignoring failures."""


class Phase(Enum):
    """The state of allocating the ledger for a stream's next segment."""

    EMPTY = "empty"
    """No ledger is allocated."""
    MAKING = "making"
    READY = "ready"
    """The ledger exists, and its id is in the `allocation` record."""
    LEAVING = "leaving"
    """The transaction that gives the ledger to a segment is in flight."""
    FAILED = "failed"
    """Another owner changed the record, or the outcome of a change is unknown. Final."""


class Event(Enum):
    """An input of the state machine that allocates the ledger for a stream's next segment."""

    MAKE = "make"
    MADE = "made"
    OFFER = "offer"
    TAKEN = "taken"
    REFUSED = "refused"
    """The step failed without effect, and not because of another owner."""
    LOST = "lost"


ALLOCATION = Transitions(
    "next ledger",
    Phase,
    Event,
    {
        Phase.EMPTY: {Event.MAKE: Phase.MAKING},
        Phase.MAKING: {Event.MADE: Phase.READY, Event.REFUSED: Phase.EMPTY, Event.LOST: Phase.FAILED},
        Phase.READY: {Event.OFFER: Phase.LEAVING},
        Phase.LEAVING: {Event.TAKEN: Phase.EMPTY, Event.REFUSED: Phase.READY, Event.LOST: Phase.FAILED},
        Phase.FAILED: {},
    },
)


class LedgerAllocator(Generic[L]):
    """Creates the ledger for a stream's next segment, and hands it over to that segment."""

    def __init__(
        self, tree: RecordTree, records: LogRecords, ledgers: LedgerFactory[L], lock: LogLock | None = None
    ) -> None:
        """With `lock`, the record is written only while that is held, so a former owner cannot fail its successor."""
        self._commit = tree.commit if lock is None else lock.commit
        self._path = records.paths.allocation
        self._version = records.allocation.version
        self._leftover_id = records.allocation.value
        """The ledger of a former owner, which is to be deleted."""
        self._ledgers = ledgers
        self._ready: L | None = None
        self._given_up: L | None = None
        """A ledger that a segment or another owner may have taken. Only its writer is still to be closed."""
        self.phase = Phase.EMPTY

    @property
    def has_leftover(self) -> bool:
        """Whether a ledger that the stream's previous writer allocated and never used is still to be deleted."""
        return self._leftover_id is not None

    def protect(self, ledger_ids: Iterable[int]) -> None:
        """Keep the allocator from deleting these segment ledgers, which restored metadata may still list as unused."""
        if self._leftover_id is not None and self._leftover_id in ledger_ids:
            self._leftover_id = None

    def _step(self, event: Event) -> None:
        self.phase = ALLOCATION.after(self.phase, event)

    async def allocate(self) -> L:
        """Return the next segment's ledger, created if needed. Calls must not overlap.

        Raises `NotOwnerError` if another writer has taken over, and `StreamStateError` once the allocator has failed.
        """
        if self.phase is Phase.READY and self._ready is not None:
            return self._ready
        if self.phase is not Phase.EMPTY:
            raise StreamStateError(
                f"cannot start a segment: {self._path} is in state {self.phase.value}; reopen the writer"
            )
        self._step(Event.MAKE)
        try:
            ledger = await self._ledgers.create()
        except BaseException:
            self._step(Event.REFUSED)
            raise
        await self._announce(ledger)
        self._ready = ledger
        self._step(Event.MADE)
        # The new id has replaced the leftover's in the `allocation` record, so no former owner can use that ledger now.
        if self._leftover_id is not None:
            leftover_id = self._leftover_id
            self._leftover_id = None
            await self._delete(leftover_id)
        return ledger

    async def _announce(self, ledger: L) -> None:
        """Store a new ledger's id in the stream's `allocation` record.

        If another writer has taken over, delete the ledger and raise `NotOwnerError`. If the write's outcome is
        unknown, leave the ledger to the next writer.
        """
        ledger_id = self._ledgers.id_of(ledger)
        try:
            written = await self._commit([Write(self._path, encode_number(ledger_id), self._version)])
        except (RecordChanged, NoSuchRecord, NotOwnerError, LockError) as error:
            # The record never got this id, so the next writer cannot clean the ledger up. Delete it here.
            self._step(Event.LOST)
            self._given_up = ledger
            await self._delete(ledger_id)
            if isinstance(error, NotOwnerError | LockError):
                raise
            raise NotOwnerError(f"another client has taken over {self._path}: {error}") from error
        except BaseException:
            self._step(Event.LOST)
            self._given_up = ledger
            raise
        self._version = written[self._path]

    async def _delete(self, ledger_id: int) -> None:
        try:
            await self._ledgers.delete(ledger_id)
        except BookKeeperError as error:
            log.warning("could not delete the unused ledger %d: %s", ledger_id, error)

    def offer(self) -> list[Operation]:
        """Return the operations that hand the allocated ledger over to a new segment.

        The caller must then call `taken` if its transaction commits, or `refused` if it fails.
        """
        self._step(Event.OFFER)
        return [Write(self._path, b"", self._version)]

    def taken(self, written: Written) -> None:
        """Record that the transaction that gives the allocated ledger to a segment has committed."""
        self._step(Event.TAKEN)
        self._version = written[self._path]
        self._ready = None

    def refused(self, error: BaseException) -> None:
        """Record that a segment failed to start. Keep its ledger for a retry only if it is certainly still unused."""
        # Any other exception, such as a cancellation, may have interrupted a commit that the store has applied.
        is_outcome_unknown = not isinstance(error, BookKeeperError) or getattr(error, "maybe_applied", False)
        has_new_owner = isinstance(error, NotOwnerError)  # the new owner deletes the ledger as a leftover
        if is_outcome_unknown or has_new_owner:
            self._step(Event.LOST)
            self._given_up = self._ready
            self._ready = None
        else:
            self._step(Event.REFUSED)

    async def close(self) -> None:
        """Close any ledger that was allocated but not used. The stream's next writer deletes it. Idempotent."""
        for ledger in (self._ready, self._given_up):
            if ledger is not None:
                await self._ledgers.close(ledger)
        self._ready = None
        self._given_up = None
