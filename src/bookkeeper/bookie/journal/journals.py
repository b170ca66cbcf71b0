"""Assigns each ledger to one of the bookie's journals (spec bookie-storage §3.6).

A ledger's first record in a journal is its master key, without which replay would skip the ledger's other records. Java
omits the key before fences and explicit LACs, so a crash can lose them (spec bookie-server, G2).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ..ledgers import BookieLedger
from .format import ledger_key_record
from .journal import Journal


class Journals:
    """All journals, in the order of `journalDirectories`."""

    def __init__(self, journals: Sequence[Journal]) -> None:
        assert journals
        self._journals = list(journals)

    def __iter__(self) -> Iterator[Journal]:
        return iter(self._journals)

    def __len__(self) -> int:
        return len(self._journals)

    def of(self, ledger_id: int) -> Journal:
        return self._journals[ledger_id % len(self._journals)]

    def append(self, handle: BookieLedger, record: bytes, done: Callable[[], None]) -> None:
        """Journal a ledger's record, preceded by the master key if not yet journaled. Calls `done()` once durable."""
        pieces = key_record_if_due(handle)
        pieces.append(record)
        self.of(handle.ledger_id).append(pieces, sum(map(len, pieces)), len(pieces), done)


def key_record_if_due(handle: BookieLedger) -> list[bytes]:
    """The records that the caller must journal first: the ledger's master key record, or [] if already journaled."""
    if handle.key_journaled:
        return []
    return [ledger_key_record(handle.ledger_id, handle.key_goes_to_journal())]
