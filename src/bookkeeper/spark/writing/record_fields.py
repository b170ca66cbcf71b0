"""Converts Arrow batches of rows to record fields, grouped by target stream (spec streams §17.6)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from typing import Any

import numpy as np
import pyarrow as pa

from ...streams.catalog.naming import stream_name
from ...streams.formats import buffers
from ...streams.rows.arrow import encode_rows
from ...streams.rows.types import DataType
from ...topics.topic import Topic
from ..errors import OptionError
from ..streaming.typed_rows import METADATA
from ..zones import instants
from .sink_options import Layout


class Column(Sequence[Any]):
    """An Arrow array as a sequence, converted to Python objects only on first access."""

    def __init__(self, array: pa.Array) -> None:
        self.array = array
        self._objects: list[Any] | None = None

    def __len__(self) -> int:
        return len(self.array)

    def __getitem__(self, index: Any) -> Any:
        if self._objects is None:
            self._objects = self.array.to_pylist()
        return self._objects[index]

    def __iter__(self) -> Iterator[Any]:
        objects: list[Any] = self[:]
        return iter(objects)


@dataclass(frozen=True, slots=True)
class Fields:
    """A batch of records as columns of equal length. A field is None if the rows lack that column."""

    column: str
    """The name of the value column, for error messages."""
    values: Column
    keys: Column | None = None
    headers: Column | None = None
    """Lists of structs with a `key` and a `value`."""
    times: Column | None = None
    """Milliseconds since 1970."""
    txids: Sequence[int] | None = None
    """Transaction ids. None: records get theirs when they are published."""
    row: DataType | None = None
    """The type of typed rows. Their `values` are a `Column` of structs, null for tombstones, until `encoded`."""
    partitions: Sequence[int | None] | None = None
    """The partitions that the rows name, which count only if they go to a topic."""
    topic: Topic | None = None
    """The topic, once the records are routed to one of its partitions."""
    guesses_typed: bool = False
    """As in `Layout`."""

    def encoded(self, row: DataType) -> Fields:
        """Return a copy with each row serialized to a payload, using the row schema `row`. Raises `SchemaError`."""
        rows = self.values.array
        payloads = encode_rows(pa.RecordBatch.from_struct_array(rows.drop_null() if rows.null_count else rows), row)
        return replace(self, values=Column(buffers.spread(payloads, buffers.validity(rows))), row=row)

    @property
    def only_tombstones(self) -> bool:
        """Whether every record has a key and a null value."""
        keys, values = self.keys, self.values
        if keys is None:
            return False
        return bool(values.array.null_count == len(values) and not keys.array.null_count)

    @property
    def wants_keys(self) -> bool:
        """Whether the records have keys, headers or timestamps, and so need a stream whose format stores them."""
        return self.keys is not None or self.headers is not None or self.times is not None

    def take(self, rows: Sequence[int]) -> Fields:
        """Return the records at the given indexes."""

        def some(column: Sequence[Any] | None) -> Any:
            if isinstance(column, Column):
                return Column(column.array.take(rows))
            return None if column is None else [column[row] for row in rows]

        values, keys, headers, times, txids = map(some, (self.values, self.keys, self.headers, self.times, self.txids))
        partitions = some(self.partitions)
        return replace(self, values=values, keys=keys, headers=headers, times=times, txids=txids, partitions=partitions)


def rows_of(batch: pa.RecordBatch, columns: Layout, stream: str | None, zone: tzinfo = UTC) -> list[tuple[str, Fields]]:
    """Convert an Arrow batch of rows to record fields, grouped by target stream. Local times are interpreted in the
    time zone `zone`. Raises `OptionError` if a row has no target stream, and `InvalidStreamNameError`."""
    if columns.row is not None and columns.payload is not None:
        raw = batch.column(columns.payload)
        raw_columns = Layout(columns.payload, columns.stream, to_topics=columns.to_topics)
        return [
            *rows_of(batch.filter(raw.is_null()), replace(columns, payload=None), stream, zone),
            *rows_of(batch.filter(raw.is_valid()), raw_columns, stream),
        ]
    fields = _fields(batch, columns, zone)
    if columns.stream is None or (stream and 0 < batch.num_rows == batch.column(columns.stream).null_count):
        return [(stream or "", fields)]
    names = batch.column(columns.stream).to_pylist()
    targets = {name: _target(name, columns, stream) for name in dict.fromkeys(names)}
    found: dict[str, list[int]] = {}
    for row, name in enumerate(names):
        found.setdefault(targets[name], []).append(row)
    return [(name, fields if len(rows) == batch.num_rows else fields.take(rows)) for name, rows in found.items()]


def _target(name: str | None, columns: Layout, default: str | None) -> str:
    """Return the stream or topic for the rows whose stream column has this name."""
    if not name:
        if not default:
            raise OptionError(f"a row has no {columns.stream}, and the option stream is not given")
        return default
    if columns.to_topics:
        return name
    # `a` and `/a` are one stream. Their rows must form one group, because the order between groups is lost.
    return stream_name(name)


def _fields(batch: pa.RecordBatch, columns: Layout, zone: tzinfo) -> Fields:
    times = Column(_millis(batch.column(columns.timestamp), zone)) if columns.timestamp is not None else None
    if columns.row is None:
        values = _bytes(batch.column(columns.payload))
    else:
        values = batch.select([name for name, _ in columns.row.fields]).to_struct_array()
        if columns.guesses_deletions:
            _check_deletions(batch, columns)
        if columns.deleted is not None:
            values = _without_deleted(values, batch, columns)
    return Fields(
        columns.payload or "row",
        Column(values),
        Column(_bytes(batch.column(columns.key))) if columns.key is not None else None,
        Column(_headers(batch.column(columns.headers))) if columns.headers is not None else None,
        times,
        batch.column(columns.txid).to_pylist() if columns.txid is not None else None,
        columns.row,
        Column(batch.column(columns.partition).cast(pa.int64())) if columns.partition is not None else None,
        guesses_typed=columns.guesses_typed,
    )


def _without_deleted(rows: pa.StructArray, batch: pa.RecordBatch, columns: Layout) -> pa.StructArray:
    """Replace the rows that are marked as deleted by null. Raises `OptionError` if one of them has no key."""
    deleted = batch.column(columns.deleted).fill_null(False)
    if batch.column(columns.key).filter(deleted).null_count:
        raise OptionError(
            f"a row is marked by {columns.deleted}, but its {columns.key} is null. The stored columns of a tombstone "
            "are null, so read the column _key and use it as keyColumn"
        )
    return pa.StructArray.from_arrays(rows.flatten(), fields=list(rows.type), mask=deleted)


def _check_deletions(batch: pa.RecordBatch, columns: Layout) -> None:
    """Without the option `deletedColumn`, raise `OptionError` for a keyed row that may or may not be a deletion."""
    assert columns.row is not None
    stored = [name for name, _ in columns.row.fields if name not in METADATA]
    if columns.deleted is not None:
        deleted = batch.column(columns.deleted)
        of_record = (columns.key, columns.timestamp, columns.txid)
        for name in stored if deleted.true_count else ():
            if name not in of_record and batch.column(name).filter(deleted).null_count < deleted.true_count:
                raise OptionError(
                    f"a row is marked by {columns.deleted}, but has a value in {name}, which a tombstone cannot store. "
                    f"Set deletedColumn={columns.deleted} to delete its key, or an empty deletedColumn to store the row"
                )
    elif stored and all(batch.column(name).null_count for name in stored):
        has_value = np.logical_or.reduce([batch.column(name).is_valid().to_numpy(False) for name in stored])
        if not has_value.all():
            raise OptionError(
                f"a row has only nulls besides its {columns.key}, as a tombstone has. Keep the column _deleted of a "
                "typed read to write tombstones, or set an empty deletedColumn to store such rows"
            )


def _bytes(column: pa.Array) -> pa.Array:
    """Cast a column to binary. Numbers and dates become their text."""
    if pa.types.is_primitive(column.type) or pa.types.is_decimal(column.type):
        column = column.cast(pa.string())
    return column.cast(pa.binary())


def _millis(column: pa.Array, zone: tzinfo) -> pa.Array:
    if pa.types.is_date(column.type) or (pa.types.is_timestamp(column.type) and column.type.tz is None):
        column, _ = instants(column, zone)
    return column.cast(pa.timestamp("ms", tz="UTC"), safe=False).cast(pa.int64())


def _headers(lists: pa.Array) -> pa.Array:
    """Drop the null elements of lists of headers. Raises `OptionError`."""
    pairs = lists.flatten()
    if pairs.null_count:
        kept_before = buffers.offsets_of(buffers.validity(pairs))
        offsets = kept_before[buffers.offsets_of(buffers.lengths_of(lists))]
        pairs = pairs.drop_null()
        lists = pa.ListArray.from_arrays(buffers.wrap(offsets), pairs)
    if pairs.field("key").null_count:
        raise OptionError("a header of a row has no key")
    return lists
