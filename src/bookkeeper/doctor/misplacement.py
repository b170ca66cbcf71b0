"""Finds ledgers whose replicas break the placement policy although the cluster could satisfy it."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ..client.context import Placement
from ..client.placement.groups import BookieGroups
from ..client.placement.policy import Adherence
from ..errors import IncorrectParameterError, NotEnoughBookiesError
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId, Quorums


class Misplacement:
    """A predicate that is true for misplaced ledgers. It caches its results, so create one for each scan."""

    def __init__(self, placement: Placement, available: Collection[BookieId]) -> None:
        self._placement = placement
        self._locations = {bookie: placement.location(bookie) for bookie in available}
        self._known = len(set(self._locations.values())) > 1
        self._verdicts: dict[tuple[Quorums, BookieGroups | None, tuple[str, ...]], bool] = {}

    def __call__(self, record: LedgerMetadata) -> bool:
        return self._known and any(self._misplaced(record, each) for each in record.ensembles.values())

    def _misplaced(self, record: LedgerMetadata, ensemble: Sequence[BookieId]) -> bool:
        if any(bookie not in self._locations for bookie in ensemble):
            return False  # under-replicated instead
        quorums, custom_metadata = record.quorums, record.custom_metadata
        locations = tuple(self._locations[bookie] for bookie in ensemble)
        key = quorums, self._placement.confinement(custom_metadata), locations
        if key not in self._verdicts:
            self._verdicts[key] = self._placement.adherence(ensemble, quorums) is Adherence.FAIL
            try:
                if self._verdicts[key]:
                    self._placement.replace_to_adhere(quorums, ensemble, custom_metadata)
            except (NotEnoughBookiesError, IncorrectParameterError):
                self._verdicts[key] = False
        return self._verdicts[key]
