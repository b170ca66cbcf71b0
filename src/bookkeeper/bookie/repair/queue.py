"""The queue of damaged entries that await repair."""

from __future__ import annotations

from itertools import groupby, islice

ATTEMPTS = 5
"""The number of failed attempts after which an entry is *deferred*."""

DEFERRED_PER_ROUND = 64
"""The most deferred entries that are tried in one round. Reading a bad sector can take seconds."""

Key = tuple[int, int]


class RepairQueue:
    """A bounded set of damaged entries. Deferred entries are tried in turn, and give up their place to new ones."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._failures: dict[Key, int] = {}  # (ledger id, entry id) -> failed attempts
        self._deferred: dict[Key, None] = {}  # the least recently tried comes first

    def __len__(self) -> int:
        return len(self._failures) + len(self._deferred)

    @property
    def full(self) -> bool:
        return len(self._failures) >= self._limit

    @property
    def only_deferred(self) -> bool:
        return not self._failures

    def ledger_ids(self) -> list[int]:
        return sorted({ledger_id for ledger_id, _ in (*self._failures, *self._deferred)})

    def add(self, ledger_id: int, entry_id: int) -> bool:
        """Queue an entry unless it is queued already. Returns False if the queue is full."""
        key = (ledger_id, entry_id)
        if key not in self._failures and key not in self._deferred:
            if self.full:
                return False
            if len(self) >= self._limit:
                del self._deferred[next(iter(self._deferred))]
            self._failures[key] = 0
        return True

    def by_ledger(self) -> list[tuple[int, list[int]]]:
        """The entry ids to try in the next round, grouped by ledger and sorted."""
        due = sorted([*self._failures, *islice(self._deferred, DEFERRED_PER_ROUND)])
        return [
            (ledger_id, [entry_id for _, entry_id in keys]) for ledger_id, keys in groupby(due, key=lambda key: key[0])
        ]

    def done(self, ledger_id: int, entry_id: int) -> None:
        """Remove an entry that no longer needs repair."""
        self._failures.pop((ledger_id, entry_id), None)
        self._deferred.pop((ledger_id, entry_id), None)

    def failed(self, ledger_id: int, entry_id: int) -> bool:
        """Count a failed attempt. Returns True if that defers the entry."""
        key = (ledger_id, entry_id)
        if key in self._deferred:
            self._deferred[key] = self._deferred.pop(key)
        elif key in self._failures:
            self._failures[key] += 1
            if self._failures[key] >= ATTEMPTS:
                del self._failures[key]
                self._deferred[key] = None
                return True
        return False
