"""The option `where` on streams, such as `txid between 100 and 200 and segment >= 3` (spec streams §17.2).

Spark's driver prunes segments by their metadata, and tasks filter the remaining rows. Offsets, limits and checkpoints
are those of the unfiltered stream. A condition on `timestamp` cannot prune a keyed stream, whose records have their own
times.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

import pyarrow as pa

from ...streams.formats.segment import SegmentMetadata
from ...types import MAX_LEDGER_ID
from ..bounds import ALL, Bounds
from ..where import Condition, Read, parse_conditions


@dataclass(frozen=True, slots=True)
class Conditions:
    """The values that the read option `where` allows in each column of a stream."""

    segment: Bounds = ALL
    txid: Bounds = ALL
    sequence_id: Bounds = ALL
    timestamp: Bounds = ALL
    """Milliseconds since 1970."""
    stored: tuple[Condition, ...] = ()
    """The conditions on the columns of typed rows."""

    @classmethod
    def parse(cls, text: str, *, typed: bool = False) -> Conditions:
        """Parse the option `where`. Raises `OptionError` with the location of a syntax error."""
        columns: dict[str, Read] = {"segment": int, "txid": int, "sequence_id": int, "timestamp": moment}
        stored: list[Condition] = []
        bounds = parse_conditions(text, columns, stored if typed else None)
        return cls(**bounds, stored=tuple(stored))

    @property
    def columns(self) -> tuple[str, ...]:
        """Those of the columns `segment`, `txid`, `sequence_id` and `timestamp` that the option `where` restricts."""
        return tuple(name for name in self.__slots__ if name != "stored" and getattr(self, name) != ALL)

    def may_hold(self, segment: SegmentMetadata, *, keyed: bool, by_txid: bool) -> bool:
        """Return whether a segment's metadata allows any of its records to match the read option `where`. Set `by_txid`
        if the `timestamp` column is derived from transaction ids."""
        last_txid = segment.last_txid if segment.completed else MAX_LEDGER_ID
        first = segment.sequence_id
        last = first + segment.records - 1 if segment.completed else MAX_LEDGER_ID
        known = [
            (self.segment, segment.number, segment.last_number),
            (self.txid, segment.first_txid, last_txid),
            (self.sequence_id, first, last),
        ]
        if by_txid and not keyed:
            known.append((self.timestamp, segment.first_txid, last_txid))
        return all(bounds.pieces(least, greatest) for bounds, least, greatest in known)

    def filtered(self, batches: Iterable[pa.RecordBatch], columns: list[str]) -> Iterator[pa.RecordBatch]:
        """Filter Arrow batches by the read option `where`, and yield them with only the given columns."""
        for batch in batches:
            rows = batch
            for name in self.columns:
                rows = rows.filter(_holds(rows.column(name), getattr(self, name)))
            if rows.num_rows:
                yield rows.select(columns)


EVERY = Conditions()


def within_times(batches: Iterable[pa.RecordBatch], times: Mapping[str, Bounds]) -> Iterator[pa.RecordBatch]:
    """Drop the rows whose `timestamp` is outside the range that `times` gives for their stream, if any."""
    import pyarrow.compute as pc

    for batch in batches:
        rows = batch
        for name in times.keys() & set(batch.column("stream").unique().to_pylist()) if times else ():
            other = pc.not_equal(rows.column("stream"), name)
            rows = rows.filter(pc.or_kleene(other, _holds(rows.column("timestamp"), times[name])))
        yield rows


def moment(text: str) -> int:
    """Parse a number or a quoted ISO 8601 time (UTC by default) as epoch milliseconds. Raises `ValueError`."""
    if not text.startswith("'"):
        return int(text)
    time = datetime.fromisoformat(text.strip("'"))
    time = time if time.tzinfo is not None else time.replace(tzinfo=UTC)
    return round(time.timestamp() * 1000)


def _holds(column: pa.Array, bounds: Bounds) -> pa.Array:
    """Return the mask of the values within the bounds. Null does not match."""
    import pyarrow.compute as pc  # slow to import, and planners do not need it

    if pa.types.is_timestamp(column.type):
        column = pc.divide(column.cast(pa.int64()), 1000)
    held = pc.and_(pc.greater_equal(column, bounds.least), pc.less_equal(column, bounds.greatest))
    if bounds.among is None:
        return held
    return pc.and_(held, pc.is_in(column, pa.array(sorted(bounds.among), pa.int64())))
