"""The work of the executors. A batch takes two rounds of tasks, and its rows never enter the driver or the JVM.

First, `Staging` tasks decode records into temporary Arrow files, and report the columns that they need. The driver
merges those into the table's schema. Then `Writing` tasks turn staged rows and replaced files into Parquet files.
Every attempt writes under a new name, so a repeated task changes no file that another has reported.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ....streams.internal import DataType, leaves, struct_of
from ...errors import JobError
from ...files import make_durable, open_files
from ...streaming.partitions import Partition
from ...streaming.stream_options import StreamOptions
from ...streaming.tasks import read_streams
from .columns import DELETED, KEY, OFFSET, PARTITION, RECORD_COLUMNS, TXID, Columns, column_type, conformed, schema_of
from .decoding import DEAD_LETTER, Decoding, RecordDecoder
from .layout import Bucket, TableFile, new_name
from .registry import Registry

DATA, STAGING, TOMBSTONES = "data", "_bookkeeper/staging", "_bookkeeper/tombstones"
"""Folders within a table. Both formats ignore those that start with an underscore."""
ROWS = "arrow"
"""The suffix of staged rows. Unlike staged dead letters, they are never needed after a commit."""
ROW_GROUP_BYTES, ROW_GROUP_ROWS = 64 << 20, 1 << 20
_TOMBSTONE = schema_of(struct_of((name, RECORD_COLUMNS[name]) for name in (KEY, PARTITION, OFFSET, TXID, DELETED)))


class Piece(NamedTuple):
    """Some of the Arrow batches in a staged file; by default, all of them."""

    location: str
    path: str
    batches: Sequence[int] | None = None

    def read(self) -> Iterator[pa.RecordBatch]:
        files, root = open_files(self.location)
        with files.open_input_file(f"{root}/{self.path}") as source:
            reader = pa.ipc.open_file(source, options=pa.ipc.IpcReadOptions(use_threads=False))
            yield from map(reader.get_batch, range(reader.num_record_batches) if self.batches is None else self.batches)


@dataclass(frozen=True)
class Staged:
    """The result of a staging task."""

    columns: Columns
    file: TableFile | None
    buckets: dict[int, range] = field(default_factory=dict)
    """The batches of the file that hold each bucket's rows."""
    records: int = 0
    dead_letters: int = 0
    dead_letter_file: TableFile | None = None


@dataclass(frozen=True)
class Staging:
    """Stages the records of an input partition, or the rows of a table's file that must change buckets."""

    location: str
    version: int
    reads: StreamOptions
    decoding: Decoding
    buckets: int

    def __call__(self, unit: Partition | TableFile) -> Staged:
        if isinstance(unit, TableFile):
            kept = _with_record_columns(self.decoding.columns.row)
            return Staged(self.decoding.columns, *self._stage(list(_read(self.location, unit, kept)), kept))
        with ExitStack() as stack:
            settings = self.decoding.registry
            decoder = RecordDecoder(
                self.decoding, stack.enter_context(closing(Registry(settings))) if settings else None
            )
            for records in read_streams(self.reads, unit):
                decoder.add(records)
        dead = sum(map(len, decoder.dead_letters))
        letters = self._write(decoder.dead_letters, schema_of(DEAD_LETTER), "letters")
        file, buckets = self._stage(decoder.rows, _with_record_columns(decoder.columns.row))
        if letters is not None:  # they are delivered after the commit, perhaps by the next run
            files, root = open_files(self.location)
            make_durable(files, f"{root}/{letters.path}")
        return Staged(decoder.columns, file, buckets, sum(map(len, decoder.rows)) + dead, dead, letters)

    def _stage(self, rows: list[pa.RecordBatch], schema: pa.Schema) -> tuple[TableFile | None, dict[int, range]]:
        batches = [conformed(batch, schema) for batch in rows]
        if self.buckets == 1 or not batches:
            return self._write(batches, schema), {0: range(len(batches))} if batches else {}
        table = pa.Table.from_batches(batches).combine_chunks()
        numbers = np.fromiter(map(zlib.crc32, table[KEY].to_pylist()), np.int64, len(table)) % self.buckets
        table = table.take(np.argsort(numbers, kind="stable"))
        batches, buckets, start = [], {}, 0
        for number, count in zip(*np.unique(numbers, return_counts=True), strict=True):
            own = table.slice(start, count).to_batches()
            buckets[int(number)] = range(len(batches), len(batches) + len(own))
            batches += own
            start += count
        return self._write(batches, schema), buckets

    def _write(self, batches: Sequence[pa.RecordBatch], schema: pa.Schema, suffix: str = ROWS) -> TableFile | None:
        if not batches:
            return None
        files, root = open_files(self.location)
        path = f"{STAGING}/{new_name(self.version)}.{suffix}"
        with files.open_output_stream(f"{root}/{path}") as sink:
            with pa.ipc.new_file(sink, schema) as writer:
                for batch in batches:
                    writer.write_batch(batch)
            return TableFile(path, sink.tell())


class Rewrite(NamedTuple):
    """The input of one output file."""

    replaced: Sequence[TableFile]
    pieces: Sequence[Piece] = ()
    bucket: Bucket | None = None
    """In the mode `latest`: the bucket, of which only each key's last row is kept."""


@dataclass(frozen=True)
class Writing:
    """Writes a table's Parquet files."""

    location: str
    version: int
    schema: pa.Schema
    horizon: int = -1
    """Tombstones with a transaction id below this are forgotten."""

    def __call__(self, unit: Rewrite) -> list[TableFile]:
        marked = unit.bucket is None or DELETED in self.schema.names
        schema = self.schema if marked else self.schema.append(_TOMBSTONE.field(DELETED))
        rows = self._rows(unit, schema)
        if unit.bucket is None:
            return self._write(DATA, None, rows, schema)
        last = last_per_key(pa.Table.from_batches(rows, schema))
        deleted = last[DELETED].fill_null(False)
        live = last.filter(pc.invert(deleted)).select(self.schema.names)
        tombstones = last.select(_TOMBSTONE.names).filter(pc.and_(deleted, pc.greater_equal(last[TXID], self.horizon)))
        return [
            *self._write(DATA, unit.bucket, live.to_batches(), self.schema),
            *self._write(TOMBSTONES, unit.bucket, tombstones.to_batches(), tombstones.schema),
        ]

    def _rows(self, unit: Rewrite, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        for file in unit.replaced:
            yield from _read(self.location, file, schema)
        for piece in unit.pieces:
            yield from (conformed(batch, schema) for batch in piece.read())

    def _write(
        self, folder: str, bucket: Bucket | None, rows: Iterable[pa.RecordBatch], schema: pa.Schema
    ) -> list[TableFile]:
        """Write a durable file, unless there are no rows."""
        files, root = open_files(self.location)
        path, writer = f"{folder}/{new_name(self.version, bucket)}.parquet", None
        with ExitStack() as stack:
            for group in _row_groups(rows):
                writer = writer or stack.enter_context(
                    pq.ParquetWriter(f"{root}/{path}", schema, files, store_decimal_as_integer=True, store_schema=False)
                )
                writer.write_table(group, ROW_GROUP_ROWS)
        if writer is None:
            return []
        make_durable(files, f"{root}/{path}")
        return [TableFile(path, files.get_file_info(f"{root}/{path}").size)]


def last_per_key(rows: pa.Table) -> pa.Table:
    """Keep the last row of each key. Transaction ids never fall within a partition, and order keys that have moved."""
    order = pc.sort_indices(
        rows.select([TXID, PARTITION, OFFSET]), [(name, "ascending") for name in (TXID, PARTITION, OFFSET)]
    )
    ranks = pa.table({KEY: rows[KEY].take(order), "rank": np.arange(len(rows))})
    last = ranks.group_by(KEY, use_threads=False).aggregate([("rank", "max")])["rank_max"]
    return rows.take(order.take(np.sort(last.to_numpy())))


def _with_record_columns(row: DataType) -> pa.Schema:
    return schema_of(struct_of((*row.fields, *RECORD_COLUMNS.items())))


def _row_groups(rows: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    group, size = [], 0
    for batch in filter(len, rows):
        group.append(batch)
        size += batch.nbytes
        if size >= ROW_GROUP_BYTES:
            yield pa.Table.from_batches(group)
            group, size = [], 0
    if group:
        yield pa.Table.from_batches(group)


def _read(location: str, file: TableFile, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a table's file. Raises `JobError` if they have a column that the schema lacks."""
    files, root = open_files(location)
    with pq.ParquetFile(f"{root}/{file.path}", filesystem=files) as source:
        stored, wanted = (dict(leaves(column_type(pa.struct(each)))) for each in (source.schema_arrow, schema))
        if lost := sorted(stored.keys() - wanted.keys()):
            raise JobError(f"the column {lost[0]} was renamed or dropped, which the job does not support; restore it")
        for batch in source.iter_batches(use_threads=False):
            yield conformed(batch, schema)
