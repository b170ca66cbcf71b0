"""Checks the metadata that rolling forward derives from the bookies' lists of entries (spec metadata §12.11)."""

from __future__ import annotations

from collections.abc import Container, Mapping

from bookkeeper.metadata.cluster_state.tier_record import tier_record
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.quorum.distribution import Distribution

from .history import Violation
from .wire import BookiePromises


def check_adopted(
    promises: Mapping[str, BookiePromises], damaged: Container[str], metadata: LedgerMetadata, *, marked: bool
) -> None:
    """Check that each entry is on an ack quorum. A ledger that is marked for repair needs only its surviving replicas.

    A bookie also lists an entry whose response was lost. If the quorum depends on that, it must keep it from now on.
    """
    if tier_record(metadata) is not None:  # it was imported, and `tiers` checks its upload
        return
    ledger_id, write_set = metadata.ledger_id, Distribution(*metadata.quorums).write_set
    surviving = [set(each.must_have(ledger_id)) for name, each in promises.items() if name not in damaged]
    for entry_id in range(metadata.last_entry_id + 1):
        names = [metadata.ensemble_at(entry_id)[index].partition(":")[0] for index in write_set(entry_id)]
        members = [promises[name] for name in names]
        holders = [
            each
            for each in members
            if (ledger_id, entry_id) in each.versions
            or any(entry_id in some for some in each.listed.get(ledger_id, ()))
        ]
        possible = max(sum(entry_id in each for each in surviving), 1) if marked else metadata.ack_quorum
        if len(holders) < min(possible, metadata.ack_quorum):
            raise Violation(f"restored ledger {ledger_id}: only {len(holders)} of {names} can have entry {entry_id}")
        if not marked and sum(each.has(ledger_id, entry_id) for each in holders) < metadata.ack_quorum:
            for each in (each for each in holders if not each.copied_from):
                each.acked.setdefault(ledger_id, {})[entry_id] = None
