"""Reads the rows of data files and of staged files, and writes the latter."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyroaring import BitMap64

from .columns import assembled, children_of, conformed, converted, fields_of
from .formats.api import DataFile
from .formats.statistics import FIELD_ID
from .naming import Naming
from .serde.decoding import VALUE
from .storage.files import Storage
from .storage.layout import TableFile

BATCH_BYTES = 32 << 20


@dataclass(frozen=True)
class RowReader:
    """Reads rows under the names of a table's columns.

    - `schema`: the table's present columns.
    - `names`: the table's name for each column that describes a record.
    """

    storage: Storage
    schema: pa.Schema
    names: Mapping[str, str]
    naming: Naming

    def rows(self, file: DataFile | TableFile) -> Iterator[pa.RecordBatch]:
        """Yield all rows of a data file or a staged file, including the deleted ones."""
        if isinstance(file, DataFile):
            yield from read_parquet(self.storage, file.path, self.schema, file.constants)
            return
        for batch in read_staged(self.storage, file):
            columns = children_of(batch.to_struct_array())
            own = {name: columns[record] for record, name in self.names.items() if record in columns}
            nested = pa.types.is_struct(columns[VALUE].type)  # dead letters are flat
            yield pa.record_batch((children_of(self.naming.of_array(columns[VALUE])) if nested else columns) | own)

    def record_columns(self, file: DataFile, wanted: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield only these record columns, under their usual names."""
        schema = pa.schema(self.schema.field(self.names[name]) for name in wanted)
        return (
            each.rename_columns(list(wanted)) for each in read_parquet(self.storage, file.path, schema, file.constants)
        )


def read_parquet(
    storage: Storage, path: str, schema: pa.Schema, constants: Mapping[str, object] | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a file in this schema. Fields are matched by id if both have ids, and otherwise by name."""
    with storage.open(path) as source, pq.ParquetFile(source, coerce_int96_timestamp_unit="us") as file:
        names = list(_matches(pa.struct(file.schema_arrow), pa.struct(schema)).values())
        groups = [file.metadata.row_group(number) for number in range(file.num_row_groups)]
        width = max([1, *(each.total_byte_size // max(1, each.num_rows) for each in groups)])
        for batch in file.iter_batches(min(1 << 16, 1 + BATCH_BYTES // width), columns=names, use_threads=False):
            columns = children_of(_projected(batch.to_struct_array(), pa.struct(schema)))
            for name, value in (constants or {}).items():
                if name in columns:
                    columns[name] = pa.repeat(pa.scalar(value, columns[name].type), len(batch))
            yield pa.record_batch(columns)


def _matches(stored: pa.DataType, wanted: pa.DataType) -> dict[str, str]:
    """Return the stored name of each wanted field that the file has."""
    ids = [
        {(each.metadata or {}).get(FIELD_ID): name for name, each in fields_of(kind).items()}
        for kind in (stored, wanted)
    ]
    if pa.types.is_struct(wanted) and all(some.keys() - {None} for some in ids):
        return {name: ids[0][number] for number, name in ids[1].items() if number in ids[0]}
    names = {name.lower(): name for name in fields_of(stored)}
    return {name: names[name.lower()] for name in fields_of(wanted) if name.lower() in names}


def _projected(values: pa.Array, kind: pa.DataType) -> pa.Array:
    if not pa.types.is_nested(kind):
        return converted(values, kind)
    names, found = _matches(values.type, kind), children_of(values)
    children = [
        _projected(found[names[name]], field.type) if name in names else pa.nulls(len(values), field.type)
        for name, field in fields_of(kind).items()
    ]
    return assembled(values, kind, children)


def read_staged(storage: Storage, file: TableFile, columns: Collection[str] | None = None) -> Iterator[pa.RecordBatch]:
    with storage.open(file.path) as source:
        names = [] if columns is None else pa.ipc.open_file(source).schema.names
        fields = [number for number, name in enumerate(names) if name in (columns or ())]
        reader = pa.ipc.open_file(source, options=pa.ipc.IpcReadOptions(use_threads=False, included_fields=fields))
        yield from map(reader.get_batch, range(reader.num_record_batches))


def write_staged(
    storage: Storage, path: str, batches: Iterable[pa.RecordBatch], schema: pa.Schema, *, durable: bool = False
) -> list[TableFile]:
    """Write an Arrow file, unless there are no rows."""
    rest = filter(len, batches)
    if (first := next(rest, None)) is None:
        return []
    with storage.create(path, durable=durable) as sink:
        with pa.ipc.new_file(sink, schema) as writer:
            for batch in chain([first], rest):
                writer.write_batch(conformed(batch, schema))
        return [TableFile(path, sink.tell())]


def with_members(batches: Iterable[pa.RecordBatch], rows: BitMap64) -> Iterator[tuple[int, pa.RecordBatch, np.ndarray]]:
    """Yield each batch of a file after the number of its first row, and whether each of its rows is in `rows`."""
    numbers, start = np.asarray(rows.to_array(), np.int64), 0
    for batch in batches:
        members = np.zeros(len(batch), bool)
        members[within(numbers, start, len(batch))] = True
        yield start, batch, members
        start += len(batch)


def within(numbers: np.ndarray, start: int, count: int) -> np.ndarray:
    """Return the sorted row numbers that belong to a batch, as indices into it."""
    first, stop = np.searchsorted(numbers, [start, start + count])
    return np.asarray(numbers[first:stop] - start)
