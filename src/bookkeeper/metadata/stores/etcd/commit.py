"""Turns a batch of transactions into one etcd request, which succeeds only if what they read is unchanged. No I/O.

By default etcd allows 128 conditions and 128 operations. A batch stays within both. A single larger transaction is
still atomic:

- Its operations are nested. Each level may use what the levels above it left of the 128.
- Its conditions on tree keys become a few ranges that must hold nothing newer than the snapshot. A wider range can
  cause a needless retry but cannot hide a write. Ranges do not show deletions, so every deletion in the tree also
  rewrites a *removal marker*, which the ranges cover. An expired lease deletes all its keys at once without a marker,
  so one key of each lease keeps an exact condition.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

from ....errors import RecordTooLarge
from ...tree import TransactionLimits
from .keys import Keys, Span, single
from .messages import Fields, has_revision, unwritten_since
from .transaction import SnapshotTransaction, Value, Writes

MAX_OPERATIONS = 128
MAX_REQUEST_BYTES = 1536 * 1024
BATCH_BYTES = 512 * 1024

NESTED = 16
"""Operations in a nested transaction. There are at most two nested levels."""
TOP_LEVEL = MAX_OPERATIONS - 2 * NESTED


def tree_limits(layout: Keys) -> TransactionLimits:
    """Return the size limits of a tree transaction on etcd.

    Each operation writes up to two keys and their removal markers. The rest of a request is left for conditions.
    """
    return TransactionLimits(10_000, MAX_REQUEST_BYTES - 128 * 1024, 4 * len(layout.scope) + 80, path_copies=2)


class Commit:
    """The combined reads and writes of transactions that ran on one snapshot."""

    def __init__(self, layout: Keys) -> None:
        self._layout = layout
        self._reads: dict[bytes, Value | None] = {}
        self._scanned: set[Span] = set()
        self._cleared: list[Span] = []
        self._markers: set[bytes] = set()
        self._leases: set[int] = set()
        self._bytes = 0
        self.writes: Writes = {}

    def add(self, tx: SnapshotTransaction) -> bool:
        """Add a transaction to the batch, or return False if it must wait for the next. The first always fits."""
        layout = self._layout
        markers = {layout.removal_marker(key) for key, new in tx.writes.items() if new is None and layout.in_tree(key)}
        leases = {value.lease for value in tx.writes.values() if value and value.lease}
        size = sum(len(key) + len(value.data if value else b"") for key, value in tx.writes.items())
        if self.writes or self._cleared:
            conditions = len(self._reads) + len(self._scanned) + len(tx.reads) + len(tx.scanned)
            operations = len(self.writes) + len(self._markers) + len(tx.writes) + len(markers)
            if max(conditions, operations) >= MAX_OPERATIONS or self._bytes + size > BATCH_BYTES:
                return False
            if self._overlaps(tx) or len(self._leases | leases) > 1:  # etcd does not say which lease has expired
                return False
        self._reads |= tx.reads
        self._scanned |= tx.scanned
        self._cleared += tx.cleared
        self._markers |= markers
        self._leases |= leases
        self._bytes += size
        self.writes |= tx.writes
        return True

    def _overlaps(self, tx: SnapshotTransaction) -> bool:
        """Return whether a transaction touches keys that the batch already writes, other than child counters.

        A batch has one revision, so it cannot give a record two versions.
        """
        return (
            bool(self._cleared or tx.cleared)
            or any(key in self.writes and not self._layout.is_counter(key) for key in chain(tx.reads, tx.writes))
            or any(start <= key < end for start, end in tx.scanned for key in self.writes)
        )

    def request(self, revision: int, fence: bytes) -> Fields:
        """Build the etcd transaction, conditional on the snapshot at `revision` and on the absence of the key `fence`.
        Raises `RecordTooLarge`."""
        operations: list[Fields] = [
            *({"put": {"key": key, "value": new.data, "lease": new.lease}} for key, new in self.writes.items() if new),
            *({"put": {"key": key}} for key in self._markers),
            *({"delete": {"key": key}} for key, new in self.writes.items() if new is None),
            *({"delete": {"key": start, "range_end": end}} for start, end in self._cleared),
        ]
        limit = MAX_OPERATIONS if len(operations) <= MAX_OPERATIONS else TOP_LEVEL
        while len(operations) > limit:
            # One put stays at the top, where etcd enforces the space quota.
            groups = (operations[start : start + NESTED] for start in range(1, len(operations), NESTED))
            operations = [operations[0], *({"txn": {"success": group}} for group in groups)]
        return {"compare": [has_revision(fence, 0), *self._conditions(revision, limit - 1)], "success": operations}

    def _conditions(self, revision: int, limit: int) -> list[Fields]:
        exact, spans = self._reads, list(self._scanned)
        if len(exact) + len(spans) > limit:
            tree = {key: value for key, value in exact.items() if self._layout.in_tree(key)}
            leased = {value.lease: key for key, value in tree.items() if value and value.lease}
            exact = {key: exact[key] for key in chain(exact.keys() - tree.keys(), leased.values())}
            available = limit - len(exact)
            if available < 2:
                raise RecordTooLarge(f"a transaction with {len(exact)} conditions exceeds etcd's limit")
            markers = {self._layout.removal_marker(key) for key, value in tree.items() if value}
            removals = cover(map(single, markers), available // 2)
            spans = [*removals, *cover([*spans, *map(single, tree)], available - len(removals))]
        return [
            *(has_revision(key, value.revision if value else 0) for key, value in exact.items()),
            *(unwritten_since(start, end, revision) for start, end in spans),
        ]


def cover(spans: Iterable[Span], count: int) -> list[Span]:
    """Merge key ranges into at most `count` that cover them all, split where neighbours have the least in common."""
    ordered = sorted(spans)
    if len(ordered) <= count:
        return ordered

    def shared_prefix(left: bytes, right: bytes) -> int:
        length = min(len(left), len(right))
        differing_bits = int.from_bytes(left[:length]) ^ int.from_bytes(right[:length])
        return length - (differing_bits.bit_length() + 7) // 8

    def rank(index: int) -> tuple[bool, int]:
        # Separate directories first, from the top down: a range across them could include unrelated, busy streams.
        left, right = ordered[index - 1][0], ordered[index][0]
        shared = shared_prefix(left, right)
        are_siblings = b"/" not in left.rstrip(b"/\0")[shared:] + right.rstrip(b"/\0")[shared:]
        return are_siblings, left.count(b"/", 0, shared)

    splits = sorted(sorted(range(1, len(ordered)), key=rank)[: count - 1])
    return [
        (ordered[first][0], max(end for _, end in ordered[first:last]))
        for first, last in zip([0, *splits], [*splits, len(ordered)], strict=True)
    ]
