"""Columnar batches of adds, acknowledgements and reads, the same for v2 and v3.

A batch holds one list or packed vector per field, so a row costs no object of its own. All columns of a batch have
the same length, and rows are in arrival order. Transaction ids are 0 in v2.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import final

from librt.strings import read_i64_be
from librt.vecs import append, vec
from mypy_extensions import i64

from .entry import MIN_STORED_SIZE
from .messages import AddRequest


@final
class AddBatch:
    """Consecutive adds of one connection with the same version and flags, for any ledgers.

    `append` admits only well-formed entries, so the journal and the storage need not check them again.
    """

    def __init__(self, version: int, flags: int = 0, write_flags: int = 0) -> None:
        self.version = version
        self.flags = flags
        self.write_flags = write_flags
        self.ledger_ids: list[int] = []
        self.entry_ids = vec[i64]()
        self.lacs = vec[i64]()
        self.txn_ids = vec[i64]()  # see `signed`
        self.master_keys: list[bytes] = []
        self.entries: list[bytes] = []  # packaged, as they are stored; the bookie clears it once they are cached
        self.size = 0  # bytes in `entries`

    def __len__(self) -> int:
        return len(self.ledger_ids)

    @staticmethod
    def of(request: AddRequest) -> AddBatch | None:
        """A batch of one add; None if `append` rejects it."""
        batch = AddBatch(request.version, request.flags, request.write_flags)
        batch.append(request.ledger_id, request.entry_id, request.master_key, request.entry, signed(request.txn_id))
        return batch if batch.entries else None

    def match_flags(self, flags: int, write_flags: int) -> bool:
        """Whether an add with these flags belongs in this batch. An empty batch adopts them."""
        if not self.entries:
            self.flags = flags
            self.write_flags = write_flags
        return self.flags == flags and self.write_flags == write_flags

    def append(self, ledger_id: i64, entry_id: i64, master_key: bytes, entry: bytes, txn_id: int = 0) -> bool:
        """Add a row, or return False if the add deserves EBADREQ (spec wire-protocol §4.1, §13.3).

        Rejects negative ids, which journal replay would take for its own markers, an entry too short for its ids and
        LAC, and ids that differ from those in the entry.
        """
        if ledger_id < 0 or entry_id < 0 or len(entry) < MIN_STORED_SIZE:
            return False
        if read_i64_be(entry, 0) != ledger_id or read_i64_be(entry, 8) != entry_id:
            return False
        if self.master_keys and self.master_keys[-1] == master_key:
            master_key = self.master_keys[-1]  # one object for the usual single key
        self.ledger_ids.append(ledger_id)
        self.entry_ids = append(self.entry_ids, entry_id)
        self.lacs = append(self.lacs, read_i64_be(entry, 16))
        self.txn_ids = append(self.txn_ids, txn_id)
        self.master_keys.append(master_key)
        self.entries.append(entry)
        self.size += len(entry)
        return True

    def select(self, indexes: Iterable[int]) -> AddBatch:
        """A new batch with these rows."""
        batch = AddBatch(self.version, self.flags, self.write_flags)
        for row in indexes:
            batch._copy(self, row)
        return batch

    def split(self, count: int) -> list[AddBatch]:
        """The non-empty batches of the rows with equal `ledger_id % count`."""
        parts = [AddBatch(self.version, self.flags, self.write_flags) for _ in range(count)]
        for row, ledger_id in enumerate(self.ledger_ids):
            parts[ledger_id % count]._copy(self, row)
        return [part for part in parts if part.entries]

    def _copy(self, source: AddBatch, row: int) -> None:
        entry = source.entries[row]
        self.ledger_ids.append(source.ledger_ids[row])
        self.entry_ids = append(self.entry_ids, source.entry_ids[row])
        self.lacs = append(self.lacs, source.lacs[row])
        self.txn_ids = append(self.txn_ids, source.txn_ids[row])
        self.master_keys.append(source.master_keys[row])
        self.entries.append(entry)
        self.size += len(entry)


def signed(txn_id: int) -> int:
    """The int64 with the bits of a uint64 transaction id. Both have the same varint."""
    return txn_id - (1 << 64) if txn_id >> 63 > 0 else txn_id


@final
class Acks:
    """Adds that a bookie has stored."""

    def __init__(self) -> None:
        self.ledger_ids: list[int] = []
        self.entry_ids: list[int] = []

    def __len__(self) -> int:
        return len(self.entry_ids)

    def append(self, ledger_id: int, entry_id: int) -> None:
        self.ledger_ids.append(ledger_id)
        self.entry_ids.append(entry_id)


@final
class ReadBatch:
    """Consecutive plain reads of one ledger: by entry id, without fencing, long poll or priority."""

    def __init__(self, ledger_id: int, version: int, entry_ids: list[int], txn_ids: list[int]) -> None:
        assert len(entry_ids) == len(txn_ids)
        self.ledger_id = ledger_id
        self.version = version
        self.entry_ids = entry_ids
        self.txn_ids = txn_ids

    def __len__(self) -> int:
        return len(self.entry_ids)

    def append(self, ledger_id: int, entry_id: int, txn_id: int) -> bool:
        """Add a row, or return False for a negative id or another ledger. An empty batch adopts the ledger."""
        if ledger_id < 0 or entry_id < 0 or txn_id < 0 or (ledger_id != self.ledger_id and len(self.entry_ids) > 0):
            return False
        self.ledger_id = ledger_id
        self.entry_ids.append(entry_id)
        self.txn_ids.append(txn_id)
        return True

    def part(self, start: int, end: int | None = None) -> ReadBatch:
        """A new batch with the rows `[start:end]`."""
        return ReadBatch(self.ledger_id, self.version, self.entry_ids[start:end], self.txn_ids[start:end])

    def select(self, indexes: Iterable[int]) -> ReadBatch:
        """A new batch with these rows."""
        rows = list(indexes)
        entry_ids = [self.entry_ids[i] for i in rows]
        return ReadBatch(self.ledger_id, self.version, entry_ids, [self.txn_ids[i] for i in rows])


@final
class ReadResults:
    """Successful read responses. The entries' digests are not verified yet."""

    def __init__(self) -> None:
        self.txn_ids: list[int] = []
        self.ledger_ids: list[int] = []
        self.entry_ids: list[int] = []
        self.entries: list[bytes] = []
        self.lacs: list[int | None] = []  # the bookie's LAC, if it sent one

    def __len__(self) -> int:
        return len(self.entries)

    def append(self, txn_id: int, ledger_id: int, entry_id: int, entry: bytes, lac: int | None) -> None:
        self.txn_ids.append(txn_id)
        self.ledger_ids.append(ledger_id)
        self.entry_ids.append(entry_id)
        self.entries.append(entry)
        self.lacs.append(lac)
