"""The leader's view of the ledgers that a manifest must list, and of their blocks in the bucket (spec sites §3).

A ledger is *settled* if it had a tier record before the point's backup began. The backup then describes it, and only
its id is kept. Every other ledger is *tracked*, and its metadata is read for each cut.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field, replace

from ..bucket.manifest import CutLedger, Row
from ..errors import CorruptMetadata, NoSuchLedger
from ..metadata import walking
from ..metadata.api import LedgerStore
from ..metadata.cluster_state.tier_record import UploadState, is_distinctive, tier_record
from ..metadata.ledger_metadata import LedgerMetadata, same_ledger
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..runtime.steps import in_steps
from ..types import LedgerState


@dataclass(slots=True)
class Tracked:
    """A ledger, and the consecutive entries of it that objects of recovery points have."""

    metadata: LedgerMetadata
    highest: int = -1
    """The highest entry that is known to have been sent before the latest cut."""
    table: Row | None = None
    rows: list[Row] = field(default_factory=list)
    length: int = 0
    """The ledger's length up to `next_entry`. It is outdated if the ledger is closed and its blocks were dropped."""
    packed_ms: int = 0
    """When the first of `rows` was stored."""

    @property
    def id(self) -> int:
        return self.metadata.ledger_id

    @property
    def next_entry(self) -> int:
        last = self.rows[-1] if self.rows else self.table
        return 0 if last is None else last.next_entry

    def add(self, row: Row, length: int, now_ms: int) -> None:
        """Note a block that the bucket now has."""
        assert row.first_entry >= self.next_entry
        if not self.rows:
            self.packed_ms = now_ms
        self.rows.append(row)
        self.length = length

    def drop_from(self, entry_id: int) -> None:
        """Forget the blocks that have this entry or a later one."""
        while self.rows and self.rows[-1].next_entry > entry_id:
            self.rows.pop()
        if self.next_entry > entry_id:
            self.table = None


def is_recoverable(metadata: LedgerMetadata) -> bool:
    """Return whether a new site can serve the ledger. The oldest metadata has no room for a tier record."""
    return metadata.format_version > 1 and metadata.digest_type is not None


class Ledgers:
    """All ledgers of the cluster. Calls raise `MetadataError`, and must not overlap."""

    def __init__(self, store: LedgerStore) -> None:
        self.tracked: dict[int, Tracked] = {}
        self.settled: set[int] = set()
        self._store = store

    def open(self) -> dict[int, LedgerMetadata]:
        return {each.id: each.metadata for each in self.tracked.values() if not each.metadata.closed}

    async def scan(self) -> None:
        """Read all ledgers. The first backup must begin afterwards."""
        async with aclosing(walking.records(self._store)) as records:
            async for ledger_id, metadata in records:
                if isinstance(metadata, LedgerMetadata) and is_recoverable(metadata) and not _token_of(metadata):
                    self.tracked[ledger_id] = Tracked(metadata)
                else:
                    self.settled.add(ledger_id)

    def resume(self, published: Iterable[CutLedger]) -> None:
        """Take over the blocks of the last manifest, for the ledgers that are certainly the same."""
        for entry in published:
            ledger = self.tracked.get(entry.metadata.ledger_id)
            reopened = replace(entry.metadata, state=LedgerState.OPEN, last_entry_id=-1, length=0)
            if ledger is not None and is_distinctive(reopened) and same_ledger(reopened, ledger.metadata):
                ledger.table = entry.table
                ledger.rows = [*entry.rows]
                ledger.length = entry.metadata.length
                ledger.packed_ms = entry.packed_ms
                ledger.highest = ledger.next_entry - 1

    # --- backups ---

    def uploaded(self) -> dict[int, str]:
        """Return the tokens of the tracked ledgers that a backup would show as uploaded if it began now."""
        tokens = {each.id: _token_of(each.metadata) for each in self.tracked.values()}
        return {ledger_id: token for ledger_id, token in tokens.items() if token}

    def settle(self, uploaded: Mapping[int, str]) -> None:
        """Stop tracking the ledgers that `uploaded` had returned before the backup of the next cut."""
        for ledger_id, token in uploaded.items():
            if ledger_id in self.tracked and _token_of(self.tracked[ledger_id].metadata) == token:
                del self.tracked[ledger_id]
                self.settled.add(ledger_id)

    # --- cuts ---

    async def list_new(self) -> set[int]:
        """Return the ids of the ledgers that are not known yet, and forget the settled ones that are deleted."""
        listed: set[int] = set()
        async with aclosing(self._store.ranges()) as ranges:
            async for found in ranges:
                async for part in in_steps(found.ids):
                    listed.update(part)
        self.settled &= listed
        return listed.difference(self.settled, self.tracked)

    async def read(self, ledger_ids: Iterable[int]) -> dict[int, LedgerMetadata | None]:
        """Read the current metadata, which is None for a deleted ledger. Those that no site can serve are left out."""
        found: dict[int, LedgerMetadata | None] = {}

        async def read_one(ledger_id: int) -> None:
            try:
                metadata = (await self._store.read(ledger_id, fresh=True)).value
            except NoSuchLedger:
                found[ledger_id] = None
                return
            except CorruptMetadata:
                metadata = None
            if metadata is not None and is_recoverable(metadata):
                found[ledger_id] = metadata
            elif ledger_id not in self.tracked:
                self.settled.add(ledger_id)

        await gather_bounded(read_one, sorted(ledger_ids), AT_ONCE)
        return found

    def note(self, metadata: LedgerMetadata) -> Tracked:
        """Track a ledger with its current metadata. One that has taken a deleted ledger's id starts without blocks."""
        ledger = self.tracked.get(metadata.ledger_id)
        if ledger is None or not is_later_state(ledger.metadata, metadata):
            ledger = self.tracked[metadata.ledger_id] = Tracked(metadata)
        ledger.metadata = metadata
        self.settled.discard(metadata.ledger_id)
        return ledger

    def forget(self, ledger_id: int) -> None:
        self.tracked.pop(ledger_id, None)
        self.settled.discard(ledger_id)


def is_later_state(earlier: LedgerMetadata, later: LedgerMetadata) -> bool:
    """Return whether two records are of the same ledger. No ledger reopens."""
    return earlier == later or (same_ledger(earlier, later) and (later.closed or not earlier.closed))


def _token_of(metadata: LedgerMetadata) -> str:
    """Return the token of an upload that the cluster relies on, or an empty string."""
    record = tier_record(metadata)
    return record.token if record is not None and record.state is UploadState.STORED else ""
