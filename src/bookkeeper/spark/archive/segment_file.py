"""Writes and verifies the Parquet file of a completed segment.

`streams.archive.layout` gives its name, and `streams.archive.parquet` describes the format and reads it.

- A task writes to a temporary name, which Spark ignores, and computes checksums of the rows. It syncs the file, reads
  it back and compares checksums and record count. Then it renames the file and syncs the directories. Only then does
  the stream's index name it (`streams.retention.offloaded`).
- A killed task leaves a temporary file, or a file that the index does not name. The next run syncs and reuses the
  latter if it is of the same cluster and segment, and matches the checksums in its footer.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from ... import Codec, SchemaError, StreamSchema
from ...streams.archive.parquet import CODEC, RAW_PAYLOAD, ROW, SEGMENT, SUMS, chunk_rows, open_copy, opened
from ...streams.catalog.offloads import Offloaded
from ...streams.rows.arrow import decode_rows
from ...streams.rows.evolution import check_storable
from ...streams.rows.types import DataType, struct_of
from ...streams.rows.vectors import arrow_type
from ..errors import ArchiveError
from ..files import make_directory, make_durable, open_files, publish, setting, sync_file
from .sums import RowSums

ROW_GROUP_BYTES = 64 << 20
TEMPORARY = ".parquet.tmp"


@dataclass(frozen=True)
class Archived:
    """The row count, checksums and size of a segment's Parquet file, verified by reading it back."""

    rows: int
    sums: str
    file_bytes: int
    reused: bool = False
    """Whether an earlier attempt wrote the file, so that its rows have not been compared with the ledger."""


def with_rows(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], typed: StreamSchema | None
) -> tuple[pa.Schema, Iterable[pa.RecordBatch]]:
    """Return the Arrow schema and record batches with an extra struct column of decoded rows, if the stream has a row
    schema (`typed`). A payload that cannot be decoded gives null fields."""
    wanted = struct_of(each for each in typed.row.fields if _fits_parquet(each[1])) if typed is not None else None
    if typed is None or wanted is None or not wanted.fields:
        return schema, batches
    row = pa.field(ROW, arrow_type(wanted))
    return schema.append(row), (
        batch.append_column(row, decode_rows(batch["payload"], typed, wanted, strict=False).to_struct_array())
        for batch in batches
    )


def _fits_parquet(column: DataType) -> bool:
    """Return whether Parquet can store a column type. Streams from earlier releases may have types that it cannot."""
    try:
        check_storable(column, depth=1)
    except SchemaError:
        return False
    return True


def archive(
    files: fs.FileSystem, path: str, identity: str, schema: pa.Schema, batches: Iterable[pa.RecordBatch], rows: int
) -> Archived:
    """Write a segment's Parquet file, or reuse an intact one from an earlier attempt.

    - `identity`: names the cluster and the segment.
    - `rows`: the expected number of rows; negative for a partly truncated segment.

    Raises `ArchiveError` if the path holds another segment's file, or the new file fails verification.
    """
    found = _existing(files, path, identity)
    if found is not None and rows < 0:  # a restore may have undone part of the truncation that the file reflects
        batches = iter(batches)
        if (head := next(batches, None)) is None or _starts_by(files, path, head["sequence_id"][0].as_py()):
            return found
        batches = chain([head], batches)
    elif found is not None and found.rows >= rows:
        return found
    make_directory(files, path.rpartition("/")[0])
    temporary = f"{path.rpartition('/')[0]}/.{uuid.uuid4()}{TEMPORARY}"
    try:
        sums = _write(files, temporary, identity, schema, batches)
        if 0 <= rows != sums.rows:
            raise ArchiveError(f"{path}: read {sums.rows} records, but the segment's metadata lists {rows}")
        sync_file(files, temporary)
        again = read_back(files, temporary)
        if str(again) != str(sums):
            raise ArchiveError(f"{path} failed verification (wrote {sums}, read {again}): check the storage")
        publish(files, temporary, path)
    except BaseException:
        with suppress(OSError):
            files.delete_file(temporary)
        raise
    return Archived(sums.rows, str(sums), files.get_file_info(path).size)


def _existing(files: fs.FileSystem, path: str, identity: str) -> Archived | None:
    """Verify the Parquet file that an earlier attempt wrote for a segment; return None if it is missing or damaged."""
    try:
        with opened(files, path) as parquet:
            footer = parquet.metadata.metadata or {}
        if footer.get(SEGMENT, b"").decode() != identity:
            raise ArchiveError(f"{path} already exists and does not belong to {identity}: choose another archive")
        make_durable(files, path)
        sums = read_back(files, path)
    except FileNotFoundError:
        return None
    except (pa.ArrowException, OSError, KeyError, UnicodeDecodeError):
        return None  # damaged, so it is written again
    if str(sums) != footer.get(SUMS, b"").decode():
        return None
    return Archived(sums.rows, str(sums), files.get_file_info(path).size, reused=True)


def _starts_by(files: fs.FileSystem, path: str, sequence_id: int) -> bool:
    """Return whether a segment's Parquet file starts at or before the record with this sequence id."""
    with opened(files, path) as parquet:
        first = next(parquet.iter_batches(1, columns=["sequence_id"]), None)
    return first is not None and first["sequence_id"][0].as_py() <= sequence_id


def verify(copy: Offloaded) -> None:
    """Sync and read all of a segment's file, and compare it with the stream's offload index. Raises `ArchiveError`."""
    sums = RowSums()
    with open_copy(copy.uri, copy.rows, copy.sums, setting) as parquet:
        make_durable(*open_files(copy.uri))
        for group in range(parquet.num_row_groups):
            for batch in parquet.iter_batches(chunk_rows(copy), row_groups=[group]):
                sums.add(batch)
    if str(sums) != copy.sums:
        raise ArchiveError(f"{copy.uri} is damaged: its rows do not match the checksums in the index")


def is_other_file(copy: Offloaded) -> bool:
    """Return whether the address of a copy holds an intact footer, but not that of the file which the index lists."""
    try:
        with opened(*open_files(copy.uri)) as parquet:
            footer = parquet.metadata.metadata or {}
    except (pa.ArrowException, OSError, KeyError, UnicodeDecodeError):
        return False
    return bool(footer.get(SUMS) != copy.sums.encode())


def read_back(files: fs.FileSystem, path: str) -> RowSums:
    """Read a file and return the checksums of its rows."""
    sums = RowSums()
    with opened(files, path) as parquet:
        for batch in parquet.iter_batches():
            sums.add(batch)
    return sums


def _write(
    files: fs.FileSystem, path: str, identity: str, schema: pa.Schema, batches: Iterable[pa.RecordBatch]
) -> RowSums:
    sums = RowSums()
    with (
        files.open_output_stream(path) as stream,
        pq.ParquetWriter(stream, schema, compression="zstd", write_page_checksum=True) as writer,
    ):
        waiting: list[pa.RecordBatch] = []
        size = 0
        for batch in batches:
            sums.add(batch)
            waiting.append(batch)
            size += batch.nbytes
            if size >= ROW_GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(waiting))
                waiting, size = [], 0
        if waiting:
            writer.write_table(pa.Table.from_batches(waiting))
        codec = Codec.KV1 if RAW_PAYLOAD in schema.names else Codec.RAW
        writer.add_key_value_metadata({SUMS: str(sums), SEGMENT: identity, CODEC: codec.value})
    return sums
