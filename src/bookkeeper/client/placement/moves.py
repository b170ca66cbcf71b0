"""Decides whether a healthy replica may move to a given bookie (spec autorecovery-admin §7.7). No I/O.

Repairing a lost replica must settle for the best bookie available. Moving a healthy one, as in rebalancing, is
optional, so the move must not weaken the ledger's fault tolerance.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

from ...types import BookieId, Quorums
from .adhering import Place, windows
from .policy import EnsemblePlacementPolicy
from .topology import region_of


class Obstacle(Enum):
    """A reason not to move a replica to a bookie. In messages, the value follows that bookie's name."""

    MEMBER = "already stores a replica"
    NOT_WRITABLE = "is not writable"
    MACHINE = "shares a machine with another replica"
    GROUP = "is outside the ledger's bookie groups"
    POLICY = "would violate the placement policy"
    FALLBACK_GROUP = "is only in a fallback group of the ledger"
    UNKNOWN_RACK = "has no known rack"
    FEWER_RACKS = "would leave the replicas in fewer racks or regions"

    @property
    def mild(self) -> bool:
        """Whether the obstacle may be ignored when the replica has to leave its current bookie."""
        return self in (Obstacle.FALLBACK_GROUP, Obstacle.UNKNOWN_RACK, Obstacle.FEWER_RACKS)


def location_obstacle(
    policy: EnsemblePlacementPolicy, quorums: Quorums, ensemble: Sequence[BookieId], index: int, target: BookieId
) -> Obstacle | None:
    """Check that replacing `ensemble[index]` with `target` keeps the replicas as well spread over racks and regions.
    Returns None if so, or else the reason against the move."""
    before = [policy.topology.last_rack(bookie) for bookie in ensemble]
    location = policy.topology.rack(target)
    if location == before[index]:
        return None
    after = [*before[:index], location, *before[index + 1 :]]
    found = Obstacle.UNKNOWN_RACK if location == policy.default_location else None
    for old, new in zip(windows(before, quorums.write_quorum), windows(after, quorums.write_quorum), strict=True):
        if policy.write_set_adherence(new, quorums) < policy.write_set_adherence(old, quorums):
            return Obstacle.POLICY
        if len({*new}) < len({*old}) or _regions(new) < _regions(old):
            found = found or Obstacle.FEWER_RACKS
    return found


def _regions(places: Sequence[Place]) -> int:
    return len({region_of(place) for place in places if place is not None})
