"""Counts a ledger's remaining replicas from its metadata and the available bookies. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from ..metadata.cluster_state.lost_entries import first_surviving, lost_entries
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata
from ..quorum.distribution import Distribution, quorum_coverage
from ..types import BookieId


class Replicas(NamedTuple):
    """A ledger's lowest replica count, and whether it can be recovered."""

    fewest: int
    """The available replicas of the entry with the fewest; the write quorum if the ledger is empty."""
    recoverable: bool
    """Whether the ledger is closed, or enough bookies of its last ensemble are available to recover it."""


def replicas_left(metadata: LedgerMetadata, available: Collection[BookieId]) -> Replicas:
    """Count a ledger's available replicas, assuming that each bookie has the entries assigned to it."""
    if metadata.closed and all(bookie in available for each in metadata.ensembles.values() for bookie in each):
        return Replicas(metadata.write_quorum, True)
    if is_tiered(metadata):
        return Replicas(metadata.write_quorum, True)
    distribution = Distribution(*metadata.quorums)
    starts = sorted(metadata.ensembles)
    fewest, lost = metadata.write_quorum, lost_entries(metadata)
    for start, following in zip(starts, [*starts[1:], None], strict=True):
        alive = [bookie in available for bookie in metadata.ensembles[start]]
        if following is not None:
            end = following
        else:
            end = metadata.last_entry_id + 1 if metadata.closed else start + metadata.ensemble_size
        for entry in first_surviving(range(start, end), metadata.ensemble_size, lost):
            fewest = min(fewest, sum(alive[index] for index in distribution.write_set(entry)))
    return Replicas(fewest, metadata.closed or _can_be_recovered(metadata, distribution, available))


def awaits_new_member(metadata: LedgerMetadata, available: Collection[BookieId]) -> bool:
    """Return whether a tiered ledger names an unavailable bookie. It lacks no copy, but repair replaces the name."""
    members = (bookie for ensemble in metadata.ensembles.values() for bookie in ensemble)
    return any(bookie not in available for bookie in members) and is_tiered(metadata)


def _can_be_recovered(metadata: LedgerMetadata, distribution: Distribution, available: Collection[BookieId]) -> bool:
    """Return whether enough bookies of every write set can be fenced to prevent further acknowledgements."""
    _, ensemble = metadata.last_ensemble
    needed = quorum_coverage(metadata.write_quorum, metadata.ack_quorum)
    return all(sum(ensemble[index] in available for index in each) >= needed for each in distribution.write_sets)
