"""Checks that an ack quorum of bookies acknowledged every confirmed entry (spec safety PI-6, PI-7, PI-9, RI-14).

The check runs when an append or a force succeeds, when a ledger is closed, and when a client sends a LAC. A bug in
counting acknowledgements is therefore detected at once, even if the missing replica is never needed.
"""

from __future__ import annotations

from collections.abc import Sequence

from bookkeeper.metadata.cluster_state.tier_record import is_tiered, tier_record
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.quorum.distribution import Distribution
from bookkeeper.types import BookieId

from .history import History, LedgerHistory, Violation
from .metadata_states import MetadataChecker
from .wire import BookiePromises, WireTap


class QuorumChecker:
    """Watches the simulated network to catch entries that a client treats as confirmed without an ack quorum."""

    def __init__(self, history: History, tap: WireTap, metadata: MetadataChecker) -> None:
        self._history = history
        self._tap = tap
        self._metadata = metadata
        self._checked_up_to: dict[int, int] = {}
        self._moved_from: dict[tuple[int, int], Sequence[BookieId]] = {}
        history.on_acknowledged = self.acknowledged
        history.on_forced = self.forced
        tap.on_lac = self.lac
        metadata.on_closed = self.closed
        metadata.on_moved = self.moved

    def acknowledged(self, ledger: LedgerHistory, entry_id: int) -> None:
        """Check that an ack quorum has acknowledged an entry whose append has just succeeded."""
        metadata = self._metadata.current(ledger.ledger_id)
        if metadata is not None:
            self._on_ack_quorum(metadata, entry_id, "was acknowledged to the application")

    def forced(self, ledger: LedgerHistory, last: int) -> None:
        """Check that the entries up to `last` are durable, after a successful force."""
        metadata = self._metadata.current(ledger.ledger_id)
        if metadata is not None:
            for entry_id in range(ledger.forced + 1, last + 1):
                self._on_ack_quorum(metadata, entry_id, "was forced", kept=True)

    def closed(self, metadata: LedgerMetadata) -> None:
        """Check that an ack quorum has acknowledged every entry of a ledger that has just been closed."""
        if tier_record(metadata) is not None:  # it was imported, and `tiers` checks its upload
            return
        for entry_id in range(metadata.last_entry_id + 1):
            self._on_ack_quorum(metadata, entry_id, f"is part of the ledger, closed at {metadata.last_entry_id}")

    def moved(self, metadata: LedgerMetadata, first: int, before: Sequence[BookieId]) -> None:
        """Check that replacing bookies in a fragment loses no replica: each new bookie must have acknowledged its share
        of the fragment's entries.

        `first` is the fragment's first entry id, and `before` its old ensemble. The last fragment of an open ledger is
        an exception: a writer replaces bookies there without copying, which is safe while the fragment has no confirmed
        entry. So any entry that is confirmed there must still be on an ack quorum of the new ensemble.
        """
        ledger = self._history.ledgers.get(metadata.ledger_id)
        if not metadata.closed and first == max(metadata.ensembles):
            for entry_id in range(first, ledger.safe + 1 if ledger is not None else first):
                self._on_ack_quorum(metadata, entry_id, "was acknowledged, and its ensemble was changed")
            return
        if is_tiered(metadata):
            return
        fragment = metadata.ledger_id, first
        if self._moved_from.pop(fragment, None) == metadata.ensembles[first]:
            return  # a move that fails is reverted, and the old bookies may always have lacked entries
        self._moved_from[fragment] = before
        following = [key for key in metadata.ensembles if key > first]
        last = min(following) - 1 if following else metadata.last_entry_id
        distribution = Distribution(*metadata.quorums)
        for index, (old, new) in enumerate(zip(before, metadata.ensembles[first], strict=True)):
            if _machine(old) == _machine(new):  # also if the bookie was renamed
                continue
            for entry_id in range(first, last + 1):
                if ledger is not None and entry_id in ledger.given_up:
                    continue
                if index in distribution.write_set(entry_id) and not self._tap.promises[_machine(new)].has(
                    metadata.ledger_id, entry_id
                ):
                    raise Violation(
                        f"ledger {metadata.ledger_id}: {new} replaces {old} in the fragment at {first}, "
                        f"and has not acknowledged entry {entry_id}"
                    )

    def _on_ack_quorum(self, metadata: LedgerMetadata, entry_id: int, why: str, *, kept: bool = False) -> None:
        ledger_id = metadata.ledger_id
        if ledger_id in self._history.removed:  # a restore has brought back outdated metadata of a deleted ledger
            return
        ensemble = metadata.ensemble_at(entry_id)
        distribution = Distribution(*metadata.quorums)
        members = [ensemble[index] for index in distribution.write_set(entry_id)]
        holds = BookiePromises.keeps if kept else BookiePromises.has
        promises = self._tap.promises
        have = [bookie for bookie in members if holds(promises[_machine(bookie)], ledger_id, entry_id)]
        if len(have) < metadata.ack_quorum:
            raise Violation(
                f"ledger {ledger_id}: entry {entry_id} {why}, but of {members} only {have} have "
                f"{'synced' if kept else 'acknowledged'} it; the ack quorum is {metadata.ack_quorum}"
            )

    def lac(self, ledger_id: int, lac: int) -> None:
        """Check that the entries up to a LAC that a client sent are durable on an ack quorum."""
        ledger = self._history.ledgers.get(ledger_id)
        if ledger is None:
            return
        for entry_id in range(self._checked_up_to.get(ledger_id, 0), lac + 1):
            copies = self._tap.kept_by(ledger_id, entry_id)
            if copies < ledger.ack_quorum:
                raise Violation(
                    f"ledger {ledger_id}: a frame says LAC {lac}, but entry {entry_id} was acknowledged by "
                    f"{copies} bookies{', and synced' if ledger.deferred else ''}"
                )
            self._checked_up_to[ledger_id] = entry_id + 1


def _machine(bookie: str) -> str:
    return bookie.partition(":")[0]
