"""Runs a record transaction against a snapshot of etcd. No I/O.

A transaction that reads something the snapshot does not hold yet is aborted with `NotLoaded`. The store loads what is
missing, at the snapshot's revision, and runs the transaction again. Writes are only collected; see `commit`.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ...api import Version
from ..records.store import END, PERMANENT, SCAN_LIMIT, Record, Table, Transaction
from .keys import Keys, Span, prefixed

PREFETCHED_KEYS = 100
"""The number of keys that are prefetched from each range."""

WHOLE_KEYS = 32
"""The most keys with one prefix that are fetched together, in place of the separate reads of some."""

UNKNOWN_TIME = -1
"""etcd does not record when a key was created."""


class NotLoaded(Exception):
    """A transaction read a key that the snapshot lacks. It must run again after the key is loaded."""


class NeedsQuorum(Exception):
    """A transaction made a read that its commit would not check, on a snapshot that may be stale."""


class Overtaken(Exception):
    """A concurrent read has reported a newer state of a table. The transaction must run again on a new snapshot."""


class TableRevision(NamedTuple):
    """A table's last observed state, and the first and last revisions at which it was observed."""

    state: tuple[int, int]
    first: Version
    last: Version


class PendingVersion(int):
    """A placeholder for the revision of the coming commit. It is greater than every version in the snapshot."""


def with_revision(result: Any, revision: int) -> Any:
    """Replace each `PendingVersion` in a transaction's result with the revision of the commit."""
    if isinstance(result, dict):
        return {key: with_revision(value, revision) for key, value in result.items()}
    return revision if isinstance(result, PendingVersion) else result


class Value(NamedTuple):
    data: bytes
    revision: int
    lease: int


Writes = dict[bytes, Value | None]
"""None deletes the key."""


@dataclass(slots=True)
class Scan:
    """The state of a paged read of a key range: how many keys are wanted, and those loaded so far."""

    wanted: int = 0
    found: list[tuple[bytes, Value]] = field(default_factory=list)
    complete: bool = False
    resume: bytes | None = None
    """Where the next request begins."""
    short_windows: int = 0

    @property
    def missing(self) -> int:
        return 0 if self.complete else max(0, self.wanted - len(self.found))


@dataclass(slots=True)
class Snapshot:
    """The keys and ranges of one etcd revision that have been loaded so far."""

    table_revisions: dict[Table, TableRevision]
    """Shared by all snapshots of a store."""
    quorum: bool = field(default=True, kw_only=True)
    """Whether it is read with a quorum. Otherwise it may be stale."""
    revision: int = 0
    """0 until the first read."""
    values: dict[bytes, Value | None] = field(default_factory=dict)
    wanted: set[bytes] = field(default_factory=set)
    scans: dict[tuple[Span, bool], Scan] = field(default_factory=dict)
    """By range, and whether only the keys are read."""
    earlier_revisions: dict[Table, TableRevision] = field(init=False)
    """`table_revisions` before the first read. The snapshot is older than those only if etcd's data was replaced."""

    def __post_init__(self) -> None:
        self.earlier_revisions = self.table_revisions.copy()

    def scan(self, span: Span, keys_only: bool, count: int) -> Scan:
        scan = self.scans.get((span, keys_only))
        if scan is None:
            scan = self.scans[span, keys_only] = Scan()
        scan.wanted = max(scan.wanted, count)
        return scan

    def take_from(
        self, wholes: Sequence[Span], keys: Iterable[bytes], spans: Iterable[Span]
    ) -> tuple[set[bytes], list[Span], list[Scan]]:
        """Ask for the `wholes`, or once they are loaded, take the keys and ranges within them from those.

        Return the keys and ranges that need their own requests, and the scans of the `wholes`. A whole with too many
        keys is of no use.
        """
        other_keys, other_spans = sorted(keys), sorted(spans)
        scans = [self.scan(whole, False, WHOLE_KEYS) for whole in wholes]
        for (start, end), whole in zip(wholes, scans, strict=True):
            is_too_large = not whole.missing and not whole.complete
            if is_too_large:
                continue
            key_slice = slice(bisect_left(other_keys, start), bisect_left(other_keys, end))
            span_slice = slice(bisect_left(other_spans, (start,)), bisect_left(other_spans, (end,)))
            begun = other_spans[span_slice]
            if whole.complete:
                self._copy_from(whole, other_keys[key_slice], [span for span in begun if span[1] <= end])
            del other_keys[key_slice]
            other_spans[span_slice] = [span for span in begun if span[1] > end]
        return set(other_keys), other_spans, scans

    def _copy_from(self, whole: Scan, keys: Iterable[bytes], spans: Iterable[Span]) -> None:
        """Store what separate reads of these keys and ranges would find, given a complete scan that includes them."""
        values = dict(whole.found)
        for key in keys:
            self.values[key] = values.get(key)
        for start, end in spans:
            found = [each for each in whole.found if start <= each[0] < end]
            self.scans[(start, end), True] = Scan(found=found, complete=True)


class SnapshotTransaction(Transaction):
    """Runs one transaction against a snapshot, and collects its reads and writes. `earlier` holds the writes of the
    preceding transactions in its batch."""

    def __init__(self, layout: Keys, snapshot: Snapshot, earlier: Writes) -> None:
        self._layout = layout
        self._snapshot = snapshot
        self._earlier = earlier
        self._version = PendingVersion(snapshot.revision + 1)
        self._written: list[bytes] = []  # ascending
        self.reads: dict[bytes, Value | None] = {}
        self.scanned: set[Span] = set()
        self.writes: Writes = {}
        self.cleared: list[Span] = []

    def require(self, check: Callable[[Transaction], None]) -> None:
        # The first run only finds out what to load, and the first load always includes the instance id.
        if self._snapshot.revision:
            check(self)

    def prefetch(
        self, table: Table, keys: Iterable[str], ranges: Iterable[tuple[str, str]] = (), prefixes: Iterable[str] = ()
    ) -> None:
        snapshot, layout = self._snapshot, self._layout
        missing = {layout.encode(table, key) for key in keys}.difference(snapshot.values)
        spans = [layout.span(table, *bounds) for bounds in ranges]
        scans: list[Scan] = []
        if wholes := sorted(prefixed(layout.encode(table, prefix)) for prefix in prefixes):
            missing, spans, scans = snapshot.take_from(wholes, missing, spans)
        scans += [snapshot.scan(span, True, PREFETCHED_KEYS) for span in spans]
        snapshot.wanted |= missing
        if missing or any(scan.missing for scan in scans):
            raise NotLoaded

    def get(self, table: Table, key: str) -> Record | None:
        value = self._read(self._layout.encode(table, key))
        return None if value is None else Record(key, value.data, value.revision, UNKNOWN_TIME, value.lease)

    def _read(self, key: bytes) -> Value | None:
        if key in self.writes:
            return self.writes[key]
        if self.cleared and self._is_cleared(key):
            return None
        if key not in self._snapshot.values:
            self._snapshot.wanted.add(key)
            raise NotLoaded
        value = self.reads[key] = self._snapshot.values[key]
        return self._earlier[key] if key in self._earlier and self._layout.is_counter(key) else value

    def _is_cleared(self, key: bytes) -> bool:
        return any(start <= key < end for start, end in self.cleared)

    def put(self, table: Table, key: str, data: bytes, *, session: int = PERMANENT) -> Version:
        stored, version = self._layout.encode(table, key), self._version
        self._write(stored, Value(data, version, session))
        if stored == self._layout.instance_id:
            for marker in self._layout.markers:
                self._write(marker, Value(b"", version, PERMANENT))
        return version

    def delete(self, table: Table, key: str) -> None:
        stored = self._layout.encode(table, key)
        if table is not Table.TREE or self._read(stored) is not None:  # saves a removal marker
            self._write(stored, None)

    def _write(self, key: bytes, value: Value | None) -> None:
        if self.cleared:
            assert value is None or not self._is_cleared(key), "etcd cannot delete and put a key in one request"
        if key not in self.writes:
            insort(self._written, key)
        self.writes[key] = value

    def clear(self, table: Table) -> None:
        assert not self.writes, "clear comes first"
        self.cleared += self._layout.all_of(table)

    def scan(self, table: Table, *, after: str = "", limit: int = SCAN_LIMIT) -> list[Record]:
        return [
            Record(self._layout.decode(table, key), value.data, value.revision, UNKNOWN_TIME, value.lease)
            for key, value in self._range(self._layout.span(table, after), limit, keys_only=False)
        ]

    def keys(self, table: Table, *, after: str = "", before: str = END, limit: int | None = None) -> list[str]:
        found = self._range(self._layout.span(table, after, before), limit)
        return [self._layout.decode(table, key) for key, _ in found]

    def peek_keys(self, table: Table, *, after: str = "", limit: int | None = None) -> list[str]:
        if not self._snapshot.quorum:
            raise NeedsQuorum
        found = self._range(self._layout.span(table, after), limit, tracked=False)
        return [self._layout.decode(table, key) for key, _ in found]

    def _range(
        self, span: Span, limit: int | None, *, keys_only: bool = True, tracked: bool = True
    ) -> list[tuple[bytes, Value]]:
        assert not self.cleared, "ranges are read before a clear"
        own = self._written[bisect_left(self._written, span[0]) : bisect_left(self._written, span[1])]
        count = sys.maxsize if limit is None else limit + len(own)
        scan = self._snapshot.scan(span, keys_only, count)
        if scan.missing:
            raise NotLoaded
        found = scan.found[:count]
        if tracked:
            self.scanned.add(span)
            for key, value in found:
                self.reads.setdefault(key, value)  # keeps the lease, which etcd 3.7 omits from keys-only ranges
        if own:
            merged: Writes = {**dict(found), **{key: self.writes[key] for key in own}}
            found = sorted((key, value) for key, value in merged.items() if value is not None)
        return found[:limit]

    def revision(self, table: Table) -> Version:
        if not self._snapshot.quorum:
            raise NeedsQuorum
        # etcd has no revision for a range, but every change alters its key count or its newest revision.
        found = self._range(self._layout.span(table), None)
        state = len(found), max((value.revision for _, value in found), default=0)
        snapshot = self._snapshot
        known = snapshot.table_revisions.get(table)
        if known and known.last > snapshot.revision and known is not snapshot.earlier_revisions.get(table):
            if known.state != state:
                raise Overtaken
            return known.first
        first = known.first if known and known.state == state else snapshot.revision
        snapshot.table_revisions[table] = TableRevision(state, first, snapshot.revision)
        return first
