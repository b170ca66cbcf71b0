"""Checks that a closed ledger has enough replicas (spec safety PI-6, PI-7) and that each is intact (BI-10)."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.reads.replicas import Copy, CopyStatus, Replicas
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.digest import digest_for
from bookkeeper.quorum.distribution import Distribution
from bookkeeper.types import DigestType

from .history import LedgerHistory, Violation


def check_replicas(metadata: LedgerMetadata, held: Mapping[str, set[int]], lost: Collection[str]) -> int:
    """Require an ack quorum of replicas for each entry, and return how many entries lack a full write quorum.

    `held` maps each bookie to the entry ids that it has. The bookies in `lost` were corrupted on purpose, so each
    of them in an entry's write set lowers the required number of replicas by one.
    """
    assert metadata.closed
    distribution = Distribution(*metadata.quorums)
    lacking = 0
    for entry_id in range(metadata.last_entry_id + 1):
        ensemble = metadata.ensemble_at(entry_id)
        where = [ensemble[index] for index in distribution.write_set(entry_id)]
        copies = sum(entry_id in held.get(bookie, ()) for bookie in where)
        needed = metadata.ack_quorum - sum(bookie in lost for bookie in where)
        if copies < needed:
            raise Violation(
                f"ledger {metadata.ledger_id}: entry {entry_id} is on {copies} of {where}, "
                f"the ack quorum is {metadata.ack_quorum}"
            )
        lacking += copies < metadata.write_quorum
    return lacking


async def find_corrupt_replicas(
    bk: BookKeeper, metadata: LedgerMetadata, ledger: LedgerHistory, lost: Collection[str]
) -> list[str]:
    """Read every replica of a closed ledger, except on the `lost` bookies, and describe the corrupt or unreadable ones.

    Missing replicas are left to `check_replicas`. Raises `Violation` for a replica that has a valid digest but differs
    from what was written.
    """
    assert metadata.closed
    digest = digest_for(metadata.digest_type or DigestType.DUMMY, metadata.password or b"")
    replicas = Replicas(bk.context, metadata, digest)
    corrupt = []
    for entry_id in range(metadata.last_entry_id + 1):
        for bookie in replicas.bookies(entry_id):
            if bookie in lost:
                continue
            found = replicas.examine(entry_id, await replicas.one(bookie, entry_id))
            if isinstance(found, Copy):
                if not ledger.accepts(entry_id, found.payload):
                    raise Violation(
                        f"{bookie} serves an entry {entry_id} of ledger {ledger.ledger_id} that was never written"
                    )
            elif found.status is not CopyStatus.MISSING:
                corrupt.append(f"{bookie}'s copy of entry {entry_id} of ledger {ledger.ledger_id}: {found.detail}")
    return corrupt
