"""Writes and verifies one Parquet file of a ledger export.

    part-0000000000000000005-000000000000000000-0000000000000000007-000000000000131071.parquet

The name holds the first and last (ledger id, entry id), and follows from the plan. Small ledgers can share a file.

- A task writes to a temporary name, which Spark ignores, and computes checksums of ids and payloads. It syncs the file,
  reads it back, compares the checksums, and renames it durably. So a file with its final name is complete.
- Equal names mean equal entries. An existing file that matches the checksums in its footer is kept, so a stale task
  attempt changes nothing.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import google_crc32c
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from ..errors import ExportError
from ..files import make_directory, make_durable, publish, sync_file
from ..options import ReadOptions
from ..pieces import EntryRun
from ..planning import EntryRange
from ..reading import RangeReader, ReadStats
from ..rows import EntryBatches
from ..session import Session

ROW_GROUP_BYTES = 64 << 20
TEMPORARY = ".parquet.tmp"
PART = re.compile(r"part-\d{19}-\d{18,19}-\d{19}-\d{18,19}\.parquet")
SUMS = b"bookkeeper.sums"
"""The key under which a Parquet file's footer stores the checksums of its entries."""


class Sums:
    """Running CRC-32C checksums that verify an export file: one each for its ledger ids, entry ids and payloads."""

    def __init__(self) -> None:
        self.rows = 0
        self.bytes = 0
        self.by_ledger: dict[int, tuple[int, int]] = {}
        """Entries and payload bytes of each ledger."""
        self._ledgers = self._ids = self._payloads = 0

    def add(self, ledger_id: int, entry_ids: npt.NDArray[np.int64], payload: bytes) -> None:
        """Add entries of one ledger to the checksums. `payload` is their concatenated payloads."""
        count = len(entry_ids)
        rows, size = self.by_ledger.get(ledger_id, (0, 0))
        self.by_ledger[ledger_id] = (rows + count, size + len(payload))
        self.rows += count
        self.bytes += len(payload)
        self._ledgers = google_crc32c.extend(self._ledgers, np.full(count, ledger_id, "<i8").tobytes())
        self._ids = google_crc32c.extend(self._ids, entry_ids.astype("<i8").tobytes())
        self._payloads = google_crc32c.extend(self._payloads, payload)

    def __str__(self) -> str:
        sums = f"ledgers:{self._ledgers:08x}/ids:{self._ids:08x}/payloads:{self._payloads:08x}"
        return f"{self.rows}/{self.bytes}/{sums}"


@dataclass(frozen=True)
class Part:
    """A complete and verified file of an export."""

    name: str
    sums: Sums
    file_bytes: int
    damaged: int
    """The number of replicas that were skipped because of a wrong digest."""


def part_name(ranges: Sequence[EntryRange]) -> str:
    """Return the name of the file that holds these entry ranges."""
    first, last = ranges[0], ranges[-1]
    return f"part-{first.ledger_id:019d}-{first.first:018d}-{last.ledger_id:019d}-{last.last:018d}.parquet"


def write_part(
    session: Session,
    options: ReadOptions,
    files: fs.FileSystem,
    root: str,
    ranges: Sequence[EntryRange],
    compression: str,
    resume: bool,
) -> Part:
    """Export entry ranges to one Parquet file, and return its name, size and checksums. With `resume`, a valid existing
    file is reused. Raises `ExportError` if verification fails."""
    name = part_name(ranges)
    path = f"{root}/{name}"
    wanted = sum(piece.entries for piece in ranges)
    found = verified_sums(files, path) if resume else None
    if found is not None and (found.rows == wanted or not options.fail_on_data_loss):
        return Part(name, found, files.get_file_info(path).size, 0)
    make_directory(files, root)
    temporary = f"{root}/.{uuid.uuid4()}{TEMPORARY}"
    sums = Sums()
    tally = ReadStats()
    try:
        _write_rows(session, options, files, temporary, ranges, compression, sums, tally)
        sync_file(files, temporary)
        again = read_back(files, temporary)
        if str(again) != str(sums):
            raise ExportError(f"{name} failed verification (wrote {sums}, read {again}): check the storage")
        found = verified_sums(files, path)
        if found is not None and found.rows >= sums.rows:
            sums = found
            files.delete_file(temporary)
        else:
            publish(files, temporary, path)
    except BaseException:
        with suppress(OSError):
            files.delete_file(temporary)
        raise
    tally.report()
    return Part(name, sums, files.get_file_info(path).size, len(tally.damaged))


def verified_sums(files: fs.FileSystem, path: str) -> Sums | None:
    """Verify an exported file against the checksums in its footer. Return them, or None if it is missing or damaged."""
    try:
        with files.open_input_file(path) as stream:
            metadata = pq.ParquetFile(stream).metadata.metadata or {}
        if SUMS not in metadata:
            return None
        make_durable(files, path)
        found = read_back(files, path)
    except (FileNotFoundError, pa.ArrowInvalid, OSError):
        return None
    return found if str(found) == metadata[SUMS].decode() else None


def read_back(files: fs.FileSystem, path: str) -> Sums:
    """Read a file and compute the checksums of its entries."""
    sums = Sums()
    with files.open_input_file(path) as stream:
        parquet = pq.ParquetFile(stream, page_checksum_verification=True)
        for batch in parquet.iter_batches():
            _sum_up(batch, sums)
    return sums


def _sum_up(batch: pa.RecordBatch, sums: Sums) -> None:
    payload = batch.column(batch.schema.get_field_index("payload"))
    ledgers = batch.column(batch.schema.get_field_index("ledger_id")).to_numpy(zero_copy_only=False)
    ids = batch.column(batch.schema.get_field_index("entry_id")).to_numpy(zero_copy_only=False)
    offsets = np.frombuffer(payload.buffers()[1], np.int32)[payload.offset : payload.offset + len(payload) + 1]
    data = payload.buffers()[2]
    content = memoryview(b"" if data is None else data)
    bounds = [0, *(np.flatnonzero(np.diff(ledgers)) + 1).tolist(), len(ids)]
    for start, end in pairwise(bounds):
        if start < end:
            piece = content[int(offsets[start]) : int(offsets[end])]
            sums.add(int(ledgers[start]), ids[start:end], bytes(piece))


def _write_rows(
    session: Session,
    options: ReadOptions,
    files: fs.FileSystem,
    path: str,
    ranges: Sequence[EntryRange],
    compression: str,
    sums: Sums,
    tally: ReadStats,
) -> None:
    reader = RangeReader(session.client, ranges, options, tally)
    maker = EntryBatches(options)

    def summed(pieces: Iterator[EntryRun]) -> Iterator[EntryRun]:
        for piece in pieces:
            run = piece.run
            ids: npt.NDArray[Any] = np.arange(run.first, run.last + 1)
            sums.add(piece.metadata.ledger_id, ids, bytes(run.payload))
            yield piece

    with (
        files.open_output_stream(path) as stream,
        pq.ParquetWriter(stream, maker.schema, compression=compression, write_page_checksum=True) as writer,
    ):
        for table in row_groups(maker.batches(summed(session.stream(reader.pieces())))):
            writer.write_table(table)
        writer.add_key_value_metadata({SUMS.decode(): str(sums)})


def row_groups(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    """Combine Arrow batches into tables of about `ROW_GROUP_BYTES`."""
    waiting, size = [], 0
    for batch in filter(len, batches):
        waiting.append(batch)
        size += batch.nbytes
        if size >= ROW_GROUP_BYTES:
            yield pa.Table.from_batches(waiting)
            waiting, size = [], 0
    if waiting:
        yield pa.Table.from_batches(waiting)
