"""A snapshot of the ids of a bookie's ledgers that can be taken in constant time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import groupby

from .index.ledgers import LedgerIndex


class LedgerSet:
    """The ledger ids at one moment, including those of packed fences, which no new ledger gets after startup. Ledgers
    created later are excluded, and ledgers deleted later may be missing."""

    def __init__(self, indexes: Sequence[LedgerIndex]) -> None:
        self._indexes = indexes
        self.version = tuple(index.version for index in indexes)
        """The `LedgerIndex.version` of each partition when the snapshot was taken. Used to exclude newer ledgers."""

    def between(self, first: int, end: int) -> list[int]:
        """The ledger ids in `range(first, end)`, ascending. Takes at most linear time in the size of the range."""
        return list(self.ascending(first, end))

    def ascending(self, first: int = 0, end: int = 1 << 63) -> Iterator[int]:
        """Like `between`, but produce the ids of packed fences, which may be millions, only as they are needed."""
        found: list[int] = []
        for index, version in zip(self._indexes, self.version, strict=True):
            ledgers, wanted = index.ledgers, range(first, end)
            ids = filter(wanted.__contains__, ledgers) if len(ledgers) < end - first else filter(ledgers.get, wanted)
            found += [ledger_id for ledger_id in ids if ledgers[ledger_id].created_in <= version]
        packed = [index.packed.between(first, end) for index in self._indexes]
        return (ledger_id for ledger_id, _ in groupby(merge(sorted(found), *packed)))

    def closed_at(self, ledger_id: int) -> int:
        """The ledger's present `LedgerData.closed_at`; -1 if it is unknown."""
        data = self._indexes[ledger_id % len(self._indexes)].data(ledger_id)
        return -1 if data is None else data.closed_at
