"""The work of the executors. A batch's rows never enter the JVM, and only those of a small one enter the driver.

First, `Staging` tasks decode records into temporary Arrow files, and report the columns that they need. In the mode
`latest`, the tasks of `updates.py` then find the rows to drop. Last, `Writing` tasks write the Parquet files.
Every attempt writes under a new name, so a repeated task changes no file that another has reported.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ..spark.errors import JobError
from ..spark.streaming.partitions import Partition
from ..spark.streaming.stream_options import StreamOptions
from ..spark.streaming.tasks import read_streams
from ..streams.rows.types import struct_of
from .columns import (
    CHANGE_TYPE,
    DELETED,
    HEADERS,
    HEADERS_TYPE,
    KEY,
    RECORD_COLUMNS,
    SOURCE_TABLE,
    Columns,
    conformed,
    schema_of,
)
from .formats.api import DataFile, FileLayout
from .formats.statistics import columns_with_nans, count_nans, footer_columns, statistics_of
from .index_format import KeyRange, hashes_of, ranges_of
from .indexes import INDEXED_RECORD, RECORD, Indexes
from .naming import Naming
from .ordering import Place
from .plan import RegistryAccess
from .rows import RowReader, read_staged, with_members, within, write_staged
from .serde.decoding import CHANGE, DEAD_LETTER, EVENT, REKEYED, UNAVAILABLE, VALUE, Decoding, RecordDecoder
from .serde.key_kinds import Comparison, KeyKind
from .serde.keys import IDENTITY, Keys
from .serde.long_values import LongValues
from .serde.registry import connected
from .serde.sightings import Sightings
from .storage.exchange import Exchange, RowNumbers, by_shard, shards_of
from .storage.files import Storage
from .storage.layout import DATA, TableFile, new_name, staged_path

T = TypeVar("T")
R = TypeVar("R")

_CARRIED = KEY.upper()
"""The column in which rows carry their identities to the index. No field can have this name."""
_PARQUET = {"store_decimal_as_integer": True, "store_schema": False, "data_page_version": "1.0"}
"""Iceberg's vectorized reader for Spark rejects the booleans in pages of version 2, which PyArrow 27 prefers."""

ROW = "row"
CHANGES = pa.unify_schemas(
    [RECORD, CHANGE, pa.schema({IDENTITY: pa.binary(), SOURCE_TABLE: pa.string(), ROW: pa.int64()})]
)
"""What decides whether a staged row is the last of its key, and the row's number."""

ROW_GROUP_BYTES, ROW_GROUP_ROWS = 64 << 20, 1 << 20
MAX_OPEN_FILES = 64
DECODED_ROWS, DECODED_BYTES = 4096, 8 << 20


class RunTasks(Protocol):
    """Runs `work` on each unit in a task of its own, and returns the results in order.

    `size` estimates the bytes that all tasks read, which decides where they run.
    """

    def __call__(self, units: Sequence[T], work: Callable[[T], R], size: float) -> list[R]: ...

    def parallelism(self) -> int:
        """Return how many tasks can run at a time."""


class StagedKeys(NamedTuple):
    """The keys of a staged file in the mode `latest`. Both exchanges have a slot for each shard."""

    hashes: Exchange
    changes: Exchange
    ranges: list[KeyRange]
    kinds: set[KeyKind]
    columns: dict[tuple[str, ...], set[str]]
    """The fields of each primary key. For a single one, also the columns in which its first row has values."""
    omits: bool
    """Whether a row has values that only an earlier one can supply."""
    links: bool
    """Whether a row belongs to the change of a primary key."""


class Staged(NamedTuple):
    """The result of a staging task."""

    columns: Columns
    files: list[TableFile]
    records: int
    dead_letters: int
    dead_letter_files: list[TableFile]
    sightings: Sightings
    keys: StagedKeys | None
    notices: set[str]
    long_values: LongValues
    equals_key: set[tuple[str, bool]]
    seen: set[str]


@dataclass(frozen=True)
class Staging:
    """Stages the records of an input partition."""

    storage: Storage
    version: int
    reads: StreamOptions
    decoding: Decoding
    registry: RegistryAccess | None
    comparison: Comparison
    shards: int

    def __call__(self, unit: Partition) -> Staged:
        with connected(self.registry, legacy=self.decoding.legacy) as registry:
            decoder, keys = RecordDecoder(self.decoding, registry), Keys(registry, self.comparison)
            for records in _merged(read_streams(self.reads, unit)):
                decoder.add(records)
            own = [*RECORD_COLUMNS.items(), *[(HEADERS, HEADERS_TYPE)] * ("headers" in self.reads.columns)]
            rows, schema = decoder.rows, schema_of(struct_of([(VALUE, decoder.columns.row), *own]))
            if self.decoding.debezium:
                schema = pa.unify_schemas([schema, EVENT])
            if self.decoding.latest:
                rows = [each.append_column(IDENTITY, keys.identities(each[KEY])) for each in rows]
                schema = schema.append(pa.field(IDENTITY, pa.binary()))
        files = write_staged(self.storage, staged_path(self.version), rows, schema)
        # Dead letters are delivered after the commit, perhaps by the next run.
        path, schema = staged_path(self.version, "letters"), schema_of(struct_of([*DEAD_LETTER.fields, *own]))
        letters = write_staged(self.storage, path, decoder.dead_letters, schema, durable=True)
        dead = sum(map(len, decoder.dead_letters))
        count = sum(map(len, rows)) + dead + len(decoder.sightings.truncations)
        return Staged(
            decoder.columns,
            files,
            count,
            dead,
            letters,
            decoder.sightings,
            self._exchanged(rows, keys) if self.decoding.latest and files else None,
            decoder.notices,
            decoder.long_values,
            decoder.equals_key,
            decoder.seen,
        )

    def refreshes(self, unit: Partition) -> list[tuple[str, Place]]:
        """Stage nothing, and return where an input partition has a snapshot or a truncation of each source table."""
        with connected(self.registry, legacy=self.decoding.legacy) as registry:
            decoder = RecordDecoder(self.decoding, registry)
            for records in read_streams(self.reads, unit):
                decoder.skim(records)
        return [*decoder.sightings.snapshots, *decoder.sightings.truncations]

    def _exchanged(self, rows: Sequence[pa.RecordBatch], keys: Keys) -> StagedKeys:
        changes = pa.Table.from_batches([conformed(each, CHANGES) for each in rows]).combine_chunks()
        changes = changes.set_column(len(CHANGES) - 1, ROW, pa.array(np.arange(len(changes))))
        hashed = [hashes_of(each)[0] for each in changes.to_batches()]
        own = np.concatenate([hashes[: len(each)] for hashes, each in zip(hashed, changes.to_batches(), strict=True)])
        every = np.sort(np.concatenate(hashed))
        parts = np.split(every, np.searchsorted(shards_of(every, self.shards), np.arange(1, self.shards)))
        slots = dict(enumerate(each.tobytes() for each in parts)), by_shard(changes, own, self.shards)
        hashes, exchanged = (Exchange.write(self.storage, self.version, each, self.shards) for each in slots)
        ranges = ranges_of(rows, registry=self.registry is not None)
        omits, links = changes[UNAVAILABLE].null_count < len(changes), bool(pc.any(changes[REKEYED]).as_py())
        return StagedKeys(hashes, exchanged, ranges, keys.kinds, _key_columns(rows, keys), omits=omits, links=links)


def _merged(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Join batches of few records, such as large ones, because decoding a batch has a fixed cost for each column."""
    waiting: list[pa.RecordBatch] = []
    for batch in batches:
        waiting.append(batch)
        if sum(map(len, waiting)) >= DECODED_ROWS or sum(each.nbytes for each in waiting) >= DECODED_BYTES:
            yield _joined(waiting)
            waiting = []
    if waiting:
        yield _joined(waiting)


def _joined(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    return batches[0] if len(batches) == 1 else pa.Table.from_batches(batches).combine_chunks().to_batches()[0]


def _key_columns(batches: Sequence[pa.RecordBatch], keys: Keys) -> dict[tuple[str, ...], set[str]]:
    found: dict[tuple[str, ...], set[str]] = {names: set() for names in keys.columns}
    wanted = {names for names in found if len(names) == 1}
    for rows in batches:
        for number in np.flatnonzero(pc.invert(rows[DELETED])).tolist():
            if not wanted:
                return found
            key = keys.value(rows[KEY][number].as_py())
            if isinstance(key, dict) and (names := tuple(key)) in wanted:
                wanted.remove(names)
                found[names] = {name for name, value in rows[VALUE][number].items() if value.is_valid}
    return found


class Input(NamedTuple):
    """A data file or a staged file to write again."""

    file: DataFile | TableFile
    dropped: RowNumbers = RowNumbers()
    """The rows to omit, besides those that are marked as deleted."""
    storage: Storage | None = None
    """Where the file is, if not in the table."""
    changes: Mapping[str, RowNumbers] | None = None
    """For a change feed: the only rows to write, by their type of change."""

    @property
    def size(self) -> int:
        return self.file.size


@dataclass(frozen=True)
class Writing:
    """Writes a durable Parquet file for each partition of its input."""

    reader: RowReader
    version: int
    layout: FileLayout
    renaming: Naming | None = None
    folder: str = DATA
    indexes: Indexes | None = None

    def __call__(self, unit: Sequence[Input]) -> list[DataFile]:
        written, writers = list[_FileWriter](), dict[tuple[Any, ...], _FileWriter]()
        with_nans = dict[tuple[Any, ...], set[str]]()
        try:
            with ExitStack() as stack:
                for partition, rows in self._partitioned(row_groups(self._rows(unit))):
                    # A file's columns with statistics are fixed, so a column's first NaN needs another file.
                    new = columns_with_nans(rows) - with_nans.setdefault(partition, set())
                    if new or partition not in writers:
                        if len(written) % MAX_OPEN_FILES == 0:
                            stack.close()
                            writers.clear()
                        with_nans[partition] |= new
                        writers[partition] = _FileWriter(self, partition, with_nans[partition], stack)
                        written.append(writers[partition])
                    writers[partition].write(rows)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            raise JobError(f"a row does not fit the table: {error}; relax the column's type or constraint") from None
        return [each.result() for each in written]

    def _rows(self, unit: Sequence[Input]) -> Iterator[pa.RecordBatch]:
        schema = self.layout.schema.append(pa.field(_CARRIED, pa.binary())) if self.indexes else self.layout.schema
        for each in unit:
            for kept in self._selected(each):
                if self.renaming is not None:
                    kept = pa.RecordBatch.from_struct_array(self.renaming.of_array(kept.to_struct_array()))
                yield conformed(kept, schema)

    def _selected(self, source: Input) -> Iterator[pa.RecordBatch]:
        file, reader = source.file, replace(self.reader, storage=source.storage or self.reader.storage)
        dropped = source.dropped.read(self.reader.storage)
        if isinstance(file, DataFile):
            dropped = dropped | file.deleted(reader.storage)
        wanted = ((name, rows.read(reader.storage)) for name, rows in (source.changes or {}).items())
        changes = {name: np.asarray(rows.to_array(), np.int64) for name, rows in wanted}
        identities = None
        if self.indexes is not None:
            keyed = (
                self.indexes.scan(file) if isinstance(file, DataFile) else read_staged(reader.storage, file, [IDENTITY])
            )
            identities = pa.chunked_array([each[IDENTITY] for each in keyed], pa.binary())
        for start, batch, omitted in with_members(reader.rows(file), dropped):
            if identities is not None:
                batch = batch.append_column(_CARRIED, identities.slice(start, len(batch)).combine_chunks())
            if source.changes is None:
                yield batch.filter(~omitted) if omitted.any() else batch
            for name, numbers in changes.items():
                some = batch.take(within(numbers, start, len(batch)))
                yield some.append_column(CHANGE_TYPE, pa.repeat(name, len(some)))

    def _partitioned(self, groups: Iterable[pa.Table]) -> Iterator[tuple[tuple[Any, ...], pa.Table]]:
        for rows in groups:
            values: dict[str, pa.Array] = {}
            for (column, *inner), transform in self.layout.partitions:
                source = rows[column].combine_chunks()
                values[str(len(values))] = transform(pc.struct_field(source, inner) if inner else source)
            if not values:
                yield (), rows
                continue
            whole, numbered = rows.combine_chunks(), pa.table(values | {"row": np.arange(len(rows))})
            parts = numbered.group_by(list(values), use_threads=False).aggregate([("row", "list")])
            for partition, numbers in zip(parts.select(list(values)).to_pylist(), parts["row_list"], strict=True):
                yield tuple(partition.values()), whole.take(numbers.values)


class _FileWriter:
    """Writes one data file, which `stack` closes, and any index."""

    def __init__(self, task: Writing, partition: tuple[Any, ...], with_nans: set[str], stack: ExitStack) -> None:
        self._storage, self._partition = task.reader.storage, partition
        self._path = f"{task.folder}/{new_name(task.version)}.parquet"
        self._nans, self._indexes = Counter[str](), task.indexes
        self._index = task.indexes.builder() if task.indexes else None
        self._indexed = [*(task.reader.names[name] for name in RECORD.names), _CARRIED]
        sink = stack.enter_context(self._storage.create(self._path))
        options = {**_PARQUET, "write_statistics": footer_columns(task.layout.schema, with_nans)}
        self._writer = stack.enter_context(pq.ParquetWriter(sink, task.layout.schema, **options))

    def write(self, rows: pa.Table) -> None:
        if self._index is not None:
            for each in (
                rows.select(self._indexed).rename_columns(INDEXED_RECORD.names).combine_chunks().to_batches(1 << 16)
            ):
                self._index.add(conformed(each, INDEXED_RECORD))
            rows = rows.drop_columns(_CARRIED)
        self._writer.write_table(rows, ROW_GROUP_ROWS)
        self._nans.update(count_nans(rows))

    def result(self) -> DataFile:
        statistics = statistics_of(self._writer.writer.metadata, self._nans)
        file = DataFile(self._path, self._storage.info(self._path).size, self._partition, statistics=statistics)
        if self._indexes is not None and self._index is not None:
            self._indexes.store(file, self._index)
        return file


def row_groups(rows: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    group, size = [], 0
    for batch in filter(len, rows):
        group.append(batch)
        size += batch.nbytes
        if size >= ROW_GROUP_BYTES:
            yield pa.Table.from_batches(group)
            group, size = [], 0
    if group:
        yield pa.Table.from_batches(group)
