"""Checks that a ledger's metadata makes only legal transitions (spec safety PI-1, PI-2, PI-4, PI-13)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from bookkeeper.errors import CorruptMetadata, MetadataError
from bookkeeper.metadata.formats.ledger import parse
from bookkeeper.metadata.formats.underreplication import parse_mark
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.memory import MemoryStore
from bookkeeper.metadata.stores.records.store import Record, Table
from bookkeeper.types import BookieId, LedgerState

from .history import History, Violation


class MetadataChecker:
    """Checks that every committed change of ledger metadata is legal, and calls `fail` with each `Violation`."""

    def __init__(self, store: MemoryStore, history: History, fail: Callable[[Violation], None]) -> None:
        self._history = history
        self._fail = fail
        self._last: dict[int, tuple[int, LedgerMetadata]] = {}
        self.on_closed: Callable[[LedgerMetadata], None] | None = None
        self.adopting = False
        """Set while rolling forward stores a ledger, whose fragments it derives again from the bookies' entries."""
        self.ever_marked: set[tuple[int, str]] = set()
        """Each ledger id and bookie that an under-replication mark has named."""
        self.listeners: list[Callable[[LedgerMetadata | None, LedgerMetadata], None]] = []
        """Called with the old and new metadata of each change. The old metadata is None for a new ledger."""
        self.on_moved: Callable[[LedgerMetadata, int, Sequence[BookieId]], None] | None = None
        """Called when bookies of a fragment were replaced, with the new metadata, the fragment's first entry id and
        its old ensemble."""
        store.on_change = self._changed

    def current(self, ledger_id: int) -> LedgerMetadata | None:
        """Return a ledger's metadata as it is in the store, or None if the ledger does not exist."""
        found = self._last.get(ledger_id)
        return None if found is None else found[1]

    def ledger_ids(self) -> list[int]:
        return list(self._last)

    def restored(self, store: MemoryStore) -> None:
        """Accept the store's current records as the new baseline, after a restore from a backup."""
        records = store.records(Table.LEDGERS)
        self._last = {int(key): (record.version, parse(record.data, int(key))) for key, record in records.items()}

    def _changed(self, table: Table, key: str, record: Record | None) -> None:
        if table is Table.MARKS and record is not None:
            with suppress(MetadataError):  # tests store damaged marks
                self.ever_marked.update((int(key), each) for each in parse_mark(record.data, int(key)).replicas)
        if table is not Table.LEDGERS:
            return
        try:
            if record is None:
                self._removed(int(key))
            else:
                self._stored(int(key), record)
        except Violation as violation:  # raising it would disturb the store, which is under test
            self._fail(violation)

    def _removed(self, ledger_id: int) -> None:
        self._last.pop(ledger_id, None)
        self._history.removed.add(ledger_id)
        ledger = self._history.ledgers.get(ledger_id)
        if ledger is not None and not ledger.delete_started:
            raise Violation(f"ledger {ledger_id}: metadata vanished, and nobody deleted it")

    def _stored(self, ledger_id: int, record: Record) -> None:
        try:
            now = parse(record.data, ledger_id)
        except CorruptMetadata as error:
            raise Violation(f"ledger {ledger_id}: unreadable metadata: {error}") from error
        version, before = self._last.get(ledger_id, (-1, None))
        if record.version <= version:
            raise Violation(f"ledger {ledger_id}: version {record.version} after {version}")
        if before is None:
            self._history.removed.discard(ledger_id)
        else:
            adopted = self.adopting and now.closed and not before.closed
            if self.adopting and before.closed and before.ensembles.keys() != now.ensembles.keys():
                before = replace(before, ensembles={first: before.ensemble_at(first) for first in now.ensembles})
            check_step(replace(before, ensembles={0: before.ensembles[0]}) if adopted else before, now)
        check_shape(now)
        if before is not None and self.on_moved is not None:
            for first in moved_fragments(before, now):
                self.on_moved(now, first, before.ensembles[first])
        self._last[ledger_id] = (record.version, now)
        for listener in self.listeners:
            listener(before, now)
        if now.closed and (before is None or not before.closed):
            if ledger_id in self._history.ledgers:
                self._history.saw_closed(ledger_id, now.last_entry_id, now.length)
            if self.on_closed is not None:
                self.on_closed(now)


def check_shape(now: LedgerMetadata) -> None:
    """Check the invariants of a single version of a ledger's metadata."""
    if min(now.ensembles) != 0:
        raise Violation(f"ledger {now.ledger_id}: no fragment starts at 0")
    for first, members in now.ensembles.items():
        if len(set(members)) != len(members):
            raise Violation(f"ledger {now.ledger_id}: a bookie twice in the ensemble at {first}: {members}")
        if now.closed and first > now.last_entry_id + 1:
            raise Violation(f"ledger {now.ledger_id}: closed at {now.last_entry_id} with a fragment at {first}")


def moved_fragments(before: LedgerMetadata, now: LedgerMetadata) -> list[int]:
    """Return the first entry ids of the fragments whose ensemble changed between two versions.

    Returns an empty list if `now` closes the ledger, because all its entries are then checked anyway.
    """
    if now.closed and not before.closed:
        return []
    return [first for first, members in before.ensembles.items() if now.ensembles.get(first, members) != members]


def check_step(before: LedgerMetadata, now: LedgerMetadata) -> None:
    """Raise `Violation` if a ledger's metadata may not change from `before` to `now`."""
    name = f"ledger {now.ledger_id}"
    sizes = (before.ensemble_size, before.write_quorum, before.ack_quorum)
    if sizes != (now.ensemble_size, now.write_quorum, now.ack_quorum):
        raise Violation(f"{name}: quorums changed")
    if before.closed and (not now.closed or (now.last_entry_id, now.length) != (before.last_entry_id, before.length)):
        raise Violation(f"{name}: was closed at {before.last_entry_id}, is {now.state.name} {now.last_entry_id}")
    if before.state is LedgerState.IN_RECOVERY and now.state is LedgerState.OPEN:
        raise Violation(f"{name}: in recovery, then open again")
    last_before = max(before.ensembles)
    for first in before.ensembles:
        if (first < last_before or before.closed) and first not in now.ensembles:
            raise Violation(f"{name}: the fragment at {first} vanished although it was complete")
    if before.state is LedgerState.IN_RECOVERY and not now.closed:
        check_step_of_recovery(before, now)
    if now.state is LedgerState.OPEN and max(now.ensembles) < last_before:
        raise Violation(f"{name}: the last fragment starts at {max(now.ensembles)}, before at {last_before}")


def check_step_of_recovery(before: LedgerMetadata, now: LedgerMetadata) -> None:
    """Check that a ledger still in recovery keeps its fragments and its last ensemble. Re-replication may change the
    earlier ensembles."""
    last = max(before.ensembles)
    if now.ensembles.keys() != before.ensembles.keys() or now.ensembles[last] != before.ensembles[last]:
        raise Violation(f"ledger {now.ledger_id}: fragments changed during recovery, before the close")
