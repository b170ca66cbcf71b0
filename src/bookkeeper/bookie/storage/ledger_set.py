"""A snapshot of the ids of a bookie's ledgers that can be taken in constant time."""

from __future__ import annotations

from collections.abc import Sequence

from .index.ledgers import LedgerIndex


class LedgerSet:
    """The ledger ids at one moment. Ledgers created later are excluded, and ledgers deleted later may be missing."""

    def __init__(self, indexes: Sequence[LedgerIndex]) -> None:
        self._indexes = indexes
        self.version = tuple(index.version for index in indexes)
        """The `LedgerIndex.version` of each partition when the snapshot was taken. Used to exclude newer ledgers."""

    def between(self, first: int, end: int) -> list[int]:
        """The ledger ids in `range(first, end)`, ascending. Takes at most linear time in the size of the range."""
        found: list[int] = []
        for index, version in zip(self._indexes, self.version, strict=True):
            ledgers, wanted = index.ledgers, range(first, end)
            ids = filter(wanted.__contains__, ledgers) if len(ledgers) < end - first else filter(ledgers.get, wanted)
            found += [ledger_id for ledger_id in ids if ledgers[ledger_id].created_in <= version]
        return sorted(found)

    def all(self) -> list[int]:
        return self.between(0, 1 << 63)

    def closed_at(self, ledger_id: int) -> int:
        """The ledger's present `LedgerData.closed_at`; -1 if it is unknown."""
        ledger = self._indexes[ledger_id % len(self._indexes)].ledgers.get(ledger_id)
        return -1 if ledger is None else ledger.data.closed_at
