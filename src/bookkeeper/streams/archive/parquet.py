"""The Parquet file of an offloaded segment, and blocking reads of it.

A file has one row per user record, in stream order, with the `COLUMNS`. Every page has a checksum. The footer names
the segment, the checksums of the rows and the stream's codec; files of earlier releases have no codec.

For keyed streams (codec `kv1`), `payload` is the record's value, and readers restore the original bytes by encoding
value, key, headers and event time again. Where that would give different bytes (a record without kv1 framing, an
invalid timestamp), the additional column `raw_payload` holds the original.

If the stream has a schema, the struct column `row` also holds the decoded payload, for external tools. Stream readers
decode `payload`, and only the page checksums cover `row`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby, pairwise
from operator import itemgetter

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs

from ..catalog.offloads import Offloaded
from ..dlsn import DLSN
from ..formats import buffers
from ..formats.columns import join_keyed
from ..formats.keyed import Codec
from ..formats.stored import StoredRecords
from .contents import Contents
from .errors import ArchiveError
from .location import Location, LocationError, Setting

COLUMNS = (
    "stream", "segment", "ledger_id", "entry_id", "slot", "txid", "sequence_id", "timestamp", "payload", "key",
    "headers", "event_time",
)  # fmt: skip
RAW_PAYLOAD = "raw_payload"
ROW = "row"
SUMS, SEGMENT, CODEC = b"bookkeeper.sums", b"bookkeeper.segment", b"bookkeeper.codec"
"""Footer keys."""

CHUNK_ROWS = 4096
CHUNK_BYTES = 4 << 20
"""Bounds of one decoding step, which holds the GIL. The size is estimated from the average record."""

_READ = ("entry_id", "slot", "sequence_id", "txid", "payload", "key", "headers", "event_time", RAW_PAYLOAD)


@contextmanager
def opened(files: fs.FileSystem, path: str) -> Iterator[pq.ParquetFile]:
    """Open a Parquet file so that page checksums are verified on reading."""
    with files.open_input_file(path) as stream:
        yield pq.ParquetFile(stream, page_checksum_verification=True)


@contextmanager
def open_copy(uri: str, rows: int, sums: str | None = None, setting: Setting | None = None) -> Iterator[pq.ParquetFile]:
    """Open an offloaded segment's file and check its footer. Read errors inside the block become `ArchiveError`."""
    try:
        files, path = Location.parse(uri, setting).open(setting)
        with opened(files, path) as parquet:
            if parquet.metadata.num_rows != rows:
                raise ArchiveError(f"{uri} has {parquet.metadata.num_rows} rows, and was written with {rows}")
            if sums is not None and (parquet.metadata.metadata or {}).get(SUMS) != sums.encode():
                raise ArchiveError(f"{uri} is not the file that was written: its checksums differ from the index")
            yield parquet
    except (pa.ArrowException, OSError, LocationError, KeyError, UnicodeDecodeError) as error:
        # The last two come from a damaged schema.
        hint = ""
        if setting is None and "ACCESS_DENIED" in str(error):
            hint = "; this read uses no Spark settings, so set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        raise ArchiveError(f"the segment that was offloaded to {uri} cannot be read: {error}{hint}") from error


def row_groups(metadata: pq.FileMetaData, first: int, last: int) -> list[int]:
    """Return the row groups that may hold entries `first` to `last`."""
    column = metadata.schema.to_arrow_schema().get_field_index("entry_id")
    found = []
    for group in range(metadata.num_row_groups):
        bounds = metadata.row_group(group).column(column).statistics
        if bounds is None or not bounds.has_min_max or (bounds.min <= last and bounds.max >= first):
            found.append(group)
    return found


def first_from(
    uri: str, rows: int, txid: int, sums: str | None = None, setting: Setting | None = None
) -> tuple[int, int] | None:
    """Return entry and slot of the first record with at least this transaction id. Raises `ArchiveError`."""
    with open_copy(uri, rows, sums, setting) as parquet:
        for batch in parquet.iter_batches(columns=["entry_id", "slot", "txid"]):
            later = batch.filter(pc.greater_equal(batch.column("txid"), txid))
            if later.num_rows:
                return later.column("entry_id")[0].as_py(), later.column("slot")[0].as_py()
    return None


def entries(
    copy: Offloaded, start: DLSN, *, keyed: bool, setting: Setting | None = None
) -> Iterator[list[tuple[int, StoredRecords]]]:
    """Read an offloaded segment from `start` on, yielding lists of (entry id, records). Raises `ArchiveError`."""
    if start.segment > copy.segment.number:
        return
    chunk: list[tuple[int, StoredRecords]] = []
    count = 0
    step = chunk_rows(copy)
    for entry, records in _whole_entries(_pieces(copy, start, keyed, setting)):
        chunk.append((entry, records))
        count += len(records)
        if count >= step:
            yield chunk
            chunk = []
            count = 0
    if chunk:
        yield chunk


def contents(copy: Offloaded, *, keyed: bool, setting: Setting | None = None) -> Contents:
    """Read and summarise the retained records of an offloaded segment. Raises `ArchiveError`."""
    found = Contents()
    for chunk in entries(copy, copy.segment.first, keyed=keyed, setting=setting):
        for entry, users in chunk:
            found.add(entry, users)
    return found


def identity_of(copy: Offloaded) -> str:
    """Check the footer of an offloaded segment's file, and return the identity in it. Raises `ArchiveError`."""
    with open_copy(copy.uri, copy.rows, copy.sums) as parquet:
        return str(parquet.metadata.metadata.get(SEGMENT, b"").decode())


def delete(copy: Offloaded, identity: str, *, dry_run: bool) -> None:
    """Delete an offloaded segment's file, unless it is gone already. Raises `ArchiveError` if the file's footer does
    not have this identity, or the store fails."""
    try:
        files, path = Location.parse(copy.uri).open()
        if files.get_file_info(path).type is fs.FileType.NotFound:
            _check_mounted(files, path)
        elif identity_of(copy) != identity:
            raise ArchiveError(
                f"{copy.uri} is not deleted, because nothing in it shows that it is this cluster's, as with all files "
                "of release 0.7.0 and earlier. If no other cluster uses it, delete it yourself"
            )
        elif not dry_run:
            files.delete_file(path)
    except (pa.ArrowException, OSError, LocationError, ArchiveError) as error:
        if _is_missing(error):
            return  # another client has just deleted it
        if isinstance(error, ArchiveError):
            raise
        raise ArchiveError(f"cannot delete the offloaded file {copy.uri}: {error}") from error


def _is_missing(error: Exception) -> bool:
    return isinstance(error, FileNotFoundError) or isinstance(error.__cause__, FileNotFoundError)


def _check_mounted(files: fs.FileSystem, path: str) -> None:
    """A local file also seems to be gone on a machine that lacks the archive. No deletion removes its directory."""
    folder = path.rpartition("/")[0]
    if isinstance(files, fs.LocalFileSystem) and files.get_file_info(folder).type is not fs.FileType.Directory:
        raise ArchiveError(
            f"cannot delete {path}: this machine has no directory {folder}. Mount the archive here; or if you have "
            "removed that directory, create it again"
        )


def chunk_rows(copy: Offloaded) -> int:
    """Return how many rows of a file to decode at a time."""
    return max(1, min(CHUNK_ROWS, CHUNK_BYTES * copy.rows // max(copy.bytes, 1)))


def _whole_entries(pieces: Iterator[tuple[int, StoredRecords]]) -> Iterator[tuple[int, StoredRecords]]:
    """Join the pieces of each entry, which a file's batches and row groups may divide."""
    for entry, group in groupby(pieces, itemgetter(0)):
        yield entry, StoredRecords.joined([records for _, records in group])


def _pieces(copy: Offloaded, start: DLSN, keyed: bool, setting: Setting | None) -> Iterator[tuple[int, StoredRecords]]:
    with open_copy(copy.uri, copy.rows, copy.sums, setting) as parquet:
        codec = parquet.metadata.metadata.get(CODEC)
        if codec is not None:
            keyed = codec == Codec.KV1.value.encode()
        columns = [name for name in parquet.schema_arrow.names if name in _READ]
        for group in row_groups(parquet.metadata, start.entry, copy.entries - 1):
            for batch in parquet.iter_batches(chunk_rows(copy), [group], columns, use_threads=False):
                entry_ids = buffers.unwrap(batch.column("entry_id"), np.int64)
                slots = buffers.unwrap(batch.column("slot").cast(pa.int64()), np.int64)
                is_earlier = np.where(entry_ids == start.entry, slots < start.slot, entry_ids < start.entry)
                if not is_earlier.all():
                    yield from _by_entry(batch[np.count_nonzero(is_earlier) :], copy.segment.sequence_id, keyed)


def _by_entry(batch: pa.RecordBatch, first_sequence_id: int, keyed: bool) -> Iterator[tuple[int, StoredRecords]]:
    def numbers(name: str) -> buffers.Int64s:
        return buffers.unwrap(batch.column(name).cast(pa.int64()), np.int64)

    positions = numbers("sequence_id") - (first_sequence_id - 1)
    payloads = _payloads(batch, keyed).to_pylist()
    records = StoredRecords(numbers("slot").tolist(), None, positions.tolist(), numbers("txid").tolist(), payloads)
    entry_ids = numbers("entry_id")
    changes = np.flatnonzero(np.diff(entry_ids)) + 1
    for first, stop in pairwise([0, *changes.tolist(), len(batch)]):
        yield int(entry_ids[first]), records[first:stop]


def _payloads(batch: pa.RecordBatch, keyed: bool) -> pa.Array:
    """Rebuild each record's original payload from the value, key, header and time columns of its Parquet row."""
    values = batch.column("payload")
    keys, headers, times = (batch.column(name) for name in ("key", "headers", "event_time"))
    if not keyed and not values.null_count and all(c.null_count == len(c) for c in (keys, headers, times)):
        return values
    millis = buffers.wrap(buffers.unwrap(times, np.int64) // 1000, valid=buffers.validity(times))
    payloads = join_keyed(values=values, keys=keys, headers=headers, times=millis)
    return pc.coalesce(batch.column(RAW_PAYLOAD), payloads) if RAW_PAYLOAD in batch.schema.names else payloads
