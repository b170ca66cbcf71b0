"""The ledgers for which one worker is responsible, and which of them wait for an upload (spec tiering §4).

Workers divide the ledger ids by rendezvous hashing, so a worker that comes or goes changes only its own share. Two
workers with different views at worst upload a ledger twice.

A scan reads every ledger's metadata, so it is rare. In between, a worker lists the ids, and reads only its new and its
open ledgers. While no ledger is created or deleted, it reads the open ones at growing intervals.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple

from ...errors import CorruptMetadata, NoSuchLedger
from ...metadata.api import LedgerStore, Versioned
from ...metadata.cluster_state.tier_record import UploadState, needs_upload, tier_record
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ...runtime.steps import in_steps

SLOTS = 251
"""The number of groups of ids that are divided. It is prime, because some stores issue ids with a fixed stride."""

QUIET_DIVISOR = 4
"""Open ledgers are read again after this part of the time for which the cluster's ledger ids have not changed."""
QUIET_ROUNDS = 12
"""The longest pause between those reads: a minute by default."""


class Uploaded(NamedTuple):
    """The size of an uploaded ledger."""

    payload_bytes: int
    object_bytes: int


@dataclass(slots=True)
class Waiting:
    """A closed ledger without an intact upload."""

    since_ms: int
    payload_bytes: int = 0
    is_damaged: bool = False
    has_record: bool = False
    failures: int = 0
    failure: str = ""
    retry_at: float = float("-inf")
    unreadable_entry: int | None = None
    """The entry at which the last attempt failed. The next reads it first, so that it leaves no further objects."""


def own_slots(own: str, workers: Collection[str]) -> frozenset[int]:
    """Return the slots of one of the workers."""

    def winner(slot: int) -> str:
        return max(workers, key=lambda worker: hashlib.sha256(f"{worker} {slot}".encode()).digest())

    return frozenset(slot for slot in range(SLOTS) if winner(slot) == own)


class Share:
    """One worker's ledgers by state. Calls raise `MetadataError`."""

    def __init__(self, runtime: Runtime, ledgers: LedgerStore) -> None:
        self.uploaded: dict[int, Uploaded] = {}
        self.waiting: dict[int, Waiting] = {}
        self._ineligible: set[int] = set()  # their metadata is corrupt, or has no room for a tier record
        self._slots: frozenset[int] = frozenset()
        self._runtime = runtime
        self._ledgers = ledgers
        self._listing = 0  # a hash of all ids, because a roll may create its ledger in another worker's share
        self._changed_at = runtime.now()
        self._read_due = self._changed_at

    def with_record(self) -> list[int]:
        """Return the ledgers that have a tier record in any state."""
        return [*self.uploaded, *(ledger_id for ledger_id, each in self.waiting.items() if each.has_record)]

    async def scan(self, slots: frozenset[int]) -> None:
        """Take these slots as the share, and read all their ledgers again."""
        self._slots = slots
        seen: set[int] = set()
        async with aclosing(self._ledgers.scan()) as pages:
            async for page in pages:
                for stored in page:
                    if stored.ledger_id % SLOTS in slots:
                        seen.add(stored.ledger_id)
                        self.note(stored.ledger_id, stored.decode_or_error())
        self._keep_only(seen)

    async def refresh(self, round_seconds: float) -> None:
        """Forget the deleted ledgers, and read those that were not closed when they were last read, or are new."""
        listed: set[int] = set()
        listing = 0
        async with aclosing(self._ledgers.ranges()) as ranges:
            async for found in ranges:
                async for part in in_steps(found.ids):
                    listed.update([ledger_id for ledger_id in part if ledger_id % SLOTS in self._slots])
                    listing = hash((listing, *part))
        self._keep_only(listed)

        now = self._runtime.now()
        if listing != self._listing:
            self._listing = listing
            self._changed_at = self._read_due = now
        if now >= self._read_due:
            unknown = listed.difference(self.uploaded, self.waiting, self._ineligible)
            await gather_bounded(self.read, sorted(unknown), AT_ONCE)
            self._read_due = now + min((now - self._changed_at) / QUIET_DIVISOR, QUIET_ROUNDS * round_seconds)

    async def read(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata] | None:
        """Read and note a ledger's metadata. Return None if it is deleted or corrupt."""
        try:
            stored = await self._ledgers.read(ledger_id, fresh=fresh)
        except NoSuchLedger:
            self._forget(ledger_id)
            return None
        except CorruptMetadata as error:
            self.note(ledger_id, error)
            return None
        self.note(ledger_id, stored.value)
        return stored

    def note(self, ledger_id: int, metadata: LedgerMetadata | CorruptMetadata) -> None:
        """File a ledger under the state that its metadata shows. An open ledger is filed nowhere."""
        waiting = self.waiting.get(ledger_id)
        self._forget(ledger_id)
        if isinstance(metadata, CorruptMetadata):
            self._ineligible.add(ledger_id)
            return
        record = tier_record(metadata)
        if needs_upload(metadata):
            waiting = self.waiting[ledger_id] = waiting or Waiting(self._runtime.wall_ms())
            waiting.payload_bytes = metadata.length
            waiting.has_record = record is not None
            waiting.is_damaged = record is not None and record.state is UploadState.DAMAGED
        elif record is not None:
            self.uploaded[ledger_id] = Uploaded(metadata.length, record.size)
        elif metadata.closed:
            self._ineligible.add(ledger_id)

    def _keep_only(self, ledger_ids: set[int]) -> None:
        for known in (self.uploaded.keys(), self.waiting.keys(), self._ineligible):
            for ledger_id in known - ledger_ids:
                self._forget(ledger_id)

    def _forget(self, ledger_id: int) -> None:
        self.uploaded.pop(ledger_id, None)
        self.waiting.pop(ledger_id, None)
        self._ineligible.discard(ledger_id)
