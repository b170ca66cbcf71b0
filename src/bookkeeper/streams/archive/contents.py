"""A summary of a segment's records, by which its file is compared with its ledger. No I/O."""

from __future__ import annotations

import hashlib

from ..formats.stored import StoredRecords


class Contents:
    """Counts and hashes the user records of consecutive entries, as readers get them."""

    def __init__(self) -> None:
        self.records = 0
        self.bytes = 0
        self.first_txid: int | None = None
        self.last_txid: int | None = None
        self._hash = hashlib.sha256()

    def add(self, entry: int, users: StoredRecords) -> None:
        if not users:
            return
        sizes = [*map(len, users.payloads)]
        self._hash.update(repr((entry, [*users.slots], [*users.txids], sizes)).encode())
        self._hash.update(b"".join(users.payloads))
        self.records += len(users)
        self.bytes += sum(sizes)
        if self.first_txid is None:
            self.first_txid = users.txids[0]
        self.last_txid = users.txids[-1]

    def equals(self, other: Contents) -> bool:
        return self._hash.digest() == other._hash.digest()
