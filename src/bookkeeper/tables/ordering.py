"""Decides which of two records came first, although they may be in different partitions. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from .columns import OFFSET, PARTITION, TIMESTAMP, TXID

POSITION = "position"
COMMITTED = "committed"
SOURCE = pa.schema({POSITION: pa.int64(), COMMITTED: pa.int64(), "snapshot": pa.bool_()})
"""The columns with the last fields of a `Place`."""
RESTART_MS = 60_000
"""By how much both the database's and the producer's clock must contradict two positions to show that the database's
log has started again, as after a migration."""


class Place(NamedTuple):
    """Where a record is in its topic and, for a change event, in its database. Times are epoch milliseconds."""

    partition: int
    txid: int
    offset: int
    time: int
    position: int | None = None
    committed: int | None = None
    snapshot: bool | None = None

    def is_repeated_after(self, row: Place) -> bool:
        """Return whether this change precedes a row's in the database, so that a restarted connector has sent it again.

        A snapshot's position proves nothing, because a transaction that was open at the time has earlier ones.
        """
        if self.position is None or row.position is None or self.snapshot or row.snapshot:
            return False
        return self.position < row.position and (self.committed or 0) <= (row.committed or 0)


def places(rows: pa.Table | pa.RecordBatch) -> Iterator[Place]:
    """Yield the place of each row. One that the table's owner has inserted comes first."""
    columns = [rows[name].fill_null(-1).to_pylist() for name in (PARTITION, TXID, OFFSET)]
    times = zip(rows[TIMESTAMP].cast(pa.int64()).to_pylist(), columns[1], strict=True)
    columns.append([txid if time is None else time // 1000 for time, txid in times])
    return map(Place, *columns, *(rows[name].to_pylist() for name in SOURCE.names))


class Order(NamedTuple):
    """The order of a topic's records. Timestamps decide only where nothing else does."""

    growths: Sequence[Sequence[int]] = ()
    """Each partition's next offset, for each time that the topic gained partitions."""

    def precedes(self, first: Place, second: Place) -> bool:
        if first.position is not None and second.position is not None and first.position != second.position:
            lower, higher = (first, second) if first.position < second.position else (second, first)
            lead = min(lower.time - higher.time, (lower.committed or 0) - (higher.committed or 0))
            return (lower is first) != (lead > RESTART_MS)
        if first.partition == second.partition:
            return first[1:3] < second[1:3]
        return self._rank(first) < self._rank(second)

    def is_truncated(self, row: Place, truncation: Place) -> bool:
        return (row.position is None or row.position != truncation.position) and self.precedes(row, truncation)

    def later(self, first: Place | None, second: Place) -> Place:
        return second if first is None or self.precedes(first, second) else first

    def _rank(self, place: Place) -> tuple[int, int, int]:
        passed = (place.partition >= len(ends) or place.offset >= ends[place.partition] for ends in self.growths)
        return (sum(passed) if place.partition >= 0 else -1), place.time, place.partition


class Truncations(NamedTuple):
    """The last truncation of some source tables."""

    order: Order
    places: Mapping[str, Place]

    def removes(self, table: str | None, row: Place) -> bool:
        """Return whether a row of a source table is gone."""
        truncation = None if table is None else self.places.get(table)
        return truncation is not None and self.order.is_truncated(row, truncation)
