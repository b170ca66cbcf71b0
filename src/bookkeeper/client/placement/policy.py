"""The interface of placement policies (spec client §11.1).

A policy uses only a topology of writable bookies and a random source, and does no I/O. It raises
`NotEnoughBookiesError` if no bookies fit, and `IncorrectParameterError` for quorums that it can never satisfy. An
ensemble with poor `Adherence` is still used, because a badly placed ledger is better than none.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import islice
from typing import ClassVar

from ...config import ClientConfiguration
from ...errors import NotEnoughBookiesError
from ...types import BookieId, Quorums
from .adhering import Place, fewest_changes, windows
from .draw import Draw
from .exclusion import Exclusion
from .topology import Topology


class Adherence(IntEnum):
    """How well an ensemble satisfies a placement policy."""

    FAIL = 1
    MEETS_SOFT = 3
    MEETS_STRICT = 5


class EnsemblePlacementPolicy(ABC):
    """Base class of placement policies. Select a subclass with `ensemblePlacementPolicy=module:Class`."""

    default_location: ClassVar[str] = "/default-rack"
    """The network location assumed for a bookie whose rack is unknown."""
    prefers_own_region: ClassVar[bool] = False
    """Whether replicas of the client's own region are read first."""

    def __init__(
        self, topology: Topology, draw: Draw, config: ClientConfiguration, local_location: str | None = None
    ) -> None:
        """Create the policy for a client at `local_location`. Raises `ConfigurationError` for conflicting settings."""
        self.topology = topology
        self.draw = draw
        self.config = config
        self.local_location = local_location

    @abstractmethod
    def new_ensemble(
        self, quorums: Quorums, custom_metadata: Mapping[str, bytes], excluded: Collection[BookieId]
    ) -> list[BookieId]:
        """Choose distinct bookies for a new ledger, outside `excluded`."""

    @abstractmethod
    def replace(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        ensemble: Sequence[BookieId],
        index: int,
        excluded: Collection[BookieId],
    ) -> BookieId:
        """Choose a replacement for `ensemble[index]`, outside `excluded` and the ensemble."""

    def write_set_adherence(self, places: Sequence[Place], quorums: Quorums) -> Adherence:  # noqa: ARG002
        """Rate how well a write set's locations satisfy the policy. An unavailable bookie's location is None."""
        return Adherence.MEETS_STRICT

    def adherence(self, ensemble: Sequence[BookieId], quorums: Quorums) -> Adherence:
        """Rate how well an ensemble satisfies the policy: the lowest rating of any of its write sets. Unavailable
        bookies are ignored."""
        places = [self.topology.rack(bookie) for bookie in ensemble]
        if len(set(places)) == 1:  # all write sets are alike
            return self.write_set_adherence(places[: quorums.write_quorum], quorums)
        return min(
            (self.write_set_adherence(write_set, quorums) for write_set in windows(places, quorums.write_quorum)),
            default=Adherence.FAIL,
        )

    def replace_to_adhere(
        self, quorums: Quorums, ensemble: Sequence[BookieId], excluded: Collection[BookieId]
    ) -> list[BookieId]:
        """Change as few members of `ensemble` as possible so that it satisfies the policy (at least `MEETS_SOFT`).

        Members may change positions, and `excluded` bookies are not added. Raises `NotEnoughBookiesError` if there is
        no such ensemble, and `IncorrectParameterError` for unsupported quorums.
        """
        places = [self.topology.rack(bookie) for bookie in ensemble]
        spare: dict[str, list[BookieId]] = {}
        for bookie in self.draw.order(self.candidates({*excluded, *ensemble})):
            spare.setdefault(self.topology.rack(bookie) or self.default_location, []).append(bookie)
        members = set(self.candidates(excluded)).intersection(ensemble)
        changes = fewest_changes(
            places,
            quorums.write_quorum,
            lambda write_set: self.write_set_adherence(write_set, quorums) is not Adherence.FAIL,
            {location: len(bookies) for location, bookies in spare.items()},
            {index for index, bookie in enumerate(ensemble) if bookie in members},
        )
        if changes is None:
            raise not_enough(f"no {len(ensemble)} bookies satisfy the placement policy", self.topology.bookies)
        for index in sorted(changes):  # a member that leaves one index may be needed at another
            if ensemble[index] in members:
                spare.setdefault(places[index] or self.default_location, []).append(ensemble[index])
        chosen = [*ensemble]
        for index, location in changes.items():
            chosen[index] = spare[location].pop(0)
        return chosen

    def acked_adheres(self, acked: Sequence[BookieId], quorums: Quorums) -> bool:  # noqa: ARG002
        """Return whether the bookies that acknowledged an add span as many racks or zones as the policy requires."""
        return True

    # --- for policies ---

    def candidates(self, excluded: Collection[BookieId], within: str = "") -> list[BookieId]:
        """Return the writable bookies outside `excluded` in the rack or region `within`, by default everywhere."""
        return [bookie for bookie in self.topology.members(within) if bookie not in excluded]

    def take(self, count: int, excluded: Collection[BookieId], within: str = "") -> list[BookieId]:
        """Choose `count` bookies at random from `candidates(excluded, within)`. Raises `NotEnoughBookiesError`."""
        found = [*islice(self._shuffled(excluded, within), count)]
        if len(found) < count:
            writable = len(self.topology.members(within))
            raise NotEnoughBookiesError(
                f"{count} bookies needed; {len(found)} of {writable} writable bookies are eligible. "
                "Start those that are down, or free space on read-only ones (`bookkeeper doctor` lists them). "
                "Otherwise add bookies, or use a smaller ensemble or allow_degraded"
            )
        return found

    def _shuffled(self, excluded: Collection[BookieId], within: str = "") -> Iterator[BookieId]:
        """Yield `candidates(excluded, within)` in random order. Without weights, only those taken cost anything."""
        overridden = type(self).candidates is not EnsemblePlacementPolicy.candidates
        if type(excluded) is Exclusion and not overridden:
            return excluded.others(within)
        if overridden or self.draw.weighted:
            return iter(self.draw.order(self.candidates(excluded, within)))
        return (bookie for bookie in self.draw.shuffled(self.topology.members(within)) if bookie not in excluded)


def not_enough(why: str, writable: Collection[BookieId]) -> NotEnoughBookiesError:
    return NotEnoughBookiesError(f"{why}; {len(writable)} bookies are registered as writable")
