"""Reads a stream's rows from the Parquet files of its offloaded segments."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from ...streams.archive.parquet import open_copy, row_groups
from ...streams.dlsn import DLSN
from ...streams.formats.columns import shown
from ..archive.ranges import ArchivedRange
from ..files import setting
from .records import TYPES
from .stream_options import StreamOptions
from .subscription import topic_partition

_RENAMED = {
    "topic": "stream", "value": "payload", "offset": "sequence_id",
}  # fmt: skip
"""The output columns that have another name in an offloaded segment's Parquet file."""

Compute = Callable[[pa.RecordBatch, int | None], pa.Array]
_COMPUTED: dict[str, tuple[tuple[str, ...], Compute]] = {
    "dlsn": (("segment", "entry_id", "slot"), lambda batch, tag: _dlsns(batch, tag)),
    "partition": ((), lambda batch, _: pa.array([0] * batch.num_rows, pa.int32())),
    "timestampType": ((), lambda batch, _: pa.array([0] * batch.num_rows, pa.int32())),
}
"""The columns that offloaded Parquet files lack, each with its input columns and the function that computes it."""


def _dlsns(batch: pa.RecordBatch, tag: int | None) -> pa.Array:
    positions = zip(*(batch.column(name).to_pylist() for name in ("segment", "entry_id", "slot")), strict=True)
    return pa.array([str(DLSN(*position).tagged(tag)) for position in positions], pa.string())


class ArchiveReader:
    """Converts ranges of offloaded files to Arrow batches with the columns of a read."""

    def __init__(self, options: StreamOptions) -> None:
        self._columns = options.columns
        self._subscribed = options.topics is not None
        self._max_rows = options.reads.max_batch_rows
        self._renamed = _RENAMED if options.txid_as_timestamp else {**_RENAMED, "timestamp": "event_time"}
        self.schema = pa.schema([pa.field(name, TYPES[name][1]) for name in self._columns])

    def batches(self, ranges: Sequence[ArchivedRange]) -> Iterator[pa.RecordBatch]:
        """Yield the rows in ranges of offloaded files. Raises `ArchiveError` for a missing, damaged or replaced one."""
        for piece in ranges:
            yield from self._read(piece)

    def _read(self, piece: ArchivedRange) -> Iterator[pa.RecordBatch]:
        with open_copy(piece.uri, piece.rows, piece.sums, setting) as parquet:
            groups = row_groups(parquet.metadata, piece.first, piece.last)
            for batch in parquet.iter_batches(self._max_rows, row_groups=groups, columns=self._file_columns(piece)):
                rows = batch.filter(_within(batch, piece))
                if rows.num_rows:
                    yield pa.RecordBatch.from_arrays(
                        [self._column(rows, name, piece) for name in self._columns], schema=self.schema
                    )

    def _file_columns(self, piece: ArchivedRange) -> list[str]:
        """Return the columns of an offloaded Parquet file that are needed to filter its rows and build the output."""
        wanted = {"entry_id": None, "slot": None}
        if piece.first_txid is not None or piece.stop_txid is not None:
            wanted["txid"] = None
        if piece.visibility.bounds:
            wanted["sequence_id"] = None
        for name in self._columns:
            wanted.update(dict.fromkeys(_COMPUTED[name][0] if name in _COMPUTED else (self._renamed.get(name, name),)))
        return list(wanted)

    def _column(self, rows: pa.RecordBatch, name: str, piece: ArchivedRange) -> pa.Array:
        if self._subscribed and name in ("topic", "partition"):
            topic, partition = topic_partition(piece.stream)
            return pa.repeat(pa.scalar(topic if name == "topic" else partition, TYPES[name][1]), rows.num_rows)
        if name in _COMPUTED:
            return _COMPUTED[name][1](rows, piece.tag)
        return rows.column(self._renamed.get(name, name)).cast(TYPES[name][1])


def _within(batch: pa.RecordBatch, piece: ArchivedRange) -> pa.Array:
    """Return a mask of the rows from an offloaded Parquet file that lie within the range being read."""
    entry, slot = batch.column("entry_id"), batch.column("slot")
    begun = pc.or_(
        pc.greater(entry, piece.first),
        pc.and_(pc.equal(entry, piece.first), pc.greater_equal(slot, piece.first_slot)),
    )
    for txid, compare in (piece.first_txid, pc.greater_equal), (piece.stop_txid, pc.less):
        if txid is not None:
            begun = pc.and_(begun, compare(batch.column("txid"), txid))
    if piece.visibility.bounds:
        begun = pc.and_(begun, pa.array(shown(piece.visibility, batch.column("sequence_id").to_numpy())))
    if piece.stop_slot is None:
        return pc.and_(begun, pc.less_equal(entry, piece.last))
    ended = pc.and_(pc.equal(entry, piece.last), pc.less(slot, piece.stop_slot))
    return pc.and_(begun, pc.or_(pc.less(entry, piece.last), ended))
