"""Finds the live entries of an entry log, for compaction and deletion. All calls block.

An entry is live if the location index points at it. Entries of deleted ledgers and superseded copies are garbage.

A log is deleted only with proof that it has no live entry (spec safety BI-13). The proof is a ledgers map whose
checksum is in the log's header, a complete scan of the log (`LogScan.complete`), or as a last resort a scan of the
index (`gc.pointers`). A ledgers map without a checksum only helps to choose logs for compaction.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import NamedTuple

from ...errors import CorruptStorageError
from ...runtime import Files
from ...runtime.bad_sectors import has_bad_sector
from ..file_names import compacted, is_compacting, log_name
from .entry_log import format as fmt
from .entry_log.holes import freed_bytes
from .entry_log.reader import LogScan
from .index.api import StorageIndex
from .packing import CHUNK, RecordColumns

log = logging.getLogger(__name__)

BATCH_ENTRIES = 16_384
BATCH_BYTES = 4 << 20
"""The approximate maximum size of a batch of live entries that compaction moves with one sync."""

LONG_RUN = 32
"""From this many entries on, one range read of the index is cheaper than a lookup for each."""


class LiveEntries(NamedTuple):
    """A batch of records that compaction read from an entry log and found to be still referenced by the index."""

    records: RecordColumns
    data: list[bytes]
    """Those records as they are stored, at most `CHUNK` in each piece."""
    index_version: tuple[int, int]
    """The index's counts of changes and of lost writes when this batch was read. While both stay the same, the entries'
    locations need no recheck."""

    def __bool__(self) -> bool:
        return bool(self.records)


class Inventory(NamedTuple):
    """Which ledgers have records in a closed entry log, and how many bytes each occupies."""

    sizes: dict[int, int]
    """Record bytes per ledger."""
    proven: bool
    """Whether `sizes` is certain to list every ledger with live entries, rather than unverified or possibly damaged."""
    scanned: bool
    freed: int = 0
    """The bytes in `sizes` that holes have replaced."""


def take_inventory(files: Files, path: str, log_id: int, give_way: Callable[[], None]) -> Inventory:
    """Find out how many bytes each ledger occupies in an entry log. Uses the log's ledgers map if that is complete and
    intact, and otherwise scans the log.

    Raises `CorruptStorageError` if the file is not an entry log.
    """
    with files.open(path) as file:
        scan = LogScan(file, log_id)
        if scan.sealed:
            try:
                sizes, checksum = scan.read_map()
            except CorruptStorageError as error:
                log.warning("%s: scanned, because its ledgers map cannot be used: %s", path, error)
            else:
                extent = scan.header.extent
                if extent is not None and (extent.length, extent.map_checksum) == (scan.end, checksum):
                    freed = freed_bytes(files, path) if scan.header.punched else 0
                    return Inventory(sizes, proven=True, scanned=False, freed=freed)
                if extent is None and sum(sizes.values()) == scan.end - fmt.HEADER_SIZE:
                    return Inventory(sizes, proven=False, scanned=False)
        sizes = {}
        for part in scan.parts():
            part.add_sizes(sizes)
            give_way()
        return Inventory(sizes, proven=scan.complete, scanned=True)


def measure(files: Files, path: str, log_id: int, give_way: Callable[[], None]) -> dict[int, int]:
    """Return the bytes that each ledger occupies in a closed entry log. Raises `CorruptStorageError` if the file is not
    an entry log."""
    return take_inventory(files, path, log_id, give_way).sizes


def vouch_for_map(files: Files, path: str, log_id: int, pointing: Iterable[int]) -> bool:
    """Mark a sealed entry log's ledgers map as verified, by writing the map's checksum into the log's header.

    `pointing` holds the ledgers with live entries in the log. Returns False, changing nothing, if the map omits any of
    them or the header already has its `Extent` field. The caller must have made the index durable. Raises
    `CorruptStorageError`, `OSError`.
    """
    with files.open(path, "r+") as file:
        scan = LogScan(file, log_id)
        if not scan.sealed or scan.torn or scan.header.extent is not None:
            return False
        sizes, checksum = scan.read_map()
        if not all(ledger_id in sizes for ledger_id in pointing):
            return False
        file.pwrite(fmt.Extent(scan.end, fmt.UNKNOWN, checksum).encode(), fmt.EXTENT_OFFSET)
        file.fdatasync()
        return True


def measure_superseded(
    files: Files,
    path: str,
    log_id: int,
    locations: StorageIndex,
    spans: Mapping[int, tuple[int, int]],
    give_way: Callable[[], None],
) -> dict[int, int]:
    """Count the bytes of an entry log's stale records (those that the index does not point at), by ledger id.

    `spans` gives each ledger's range of entry ids to check. Raises `CorruptStorageError` if the file is not a log.
    """
    sizes: dict[int, int] = {}
    with files.open(path) as file:
        for part in LogScan(file, log_id).parts():
            rows = part.rows_in(spans)
            found = zip(rows, locations.get_many(part.keys(rows)), strict=True)
            part.select([row for row, location in found if location != part.locations[row]]).add_sizes(sizes)
            give_way()
    return sizes


def holds_any(files: Files, path: str, log_id: int, ledgers: frozenset[int], give_way: Callable[[], None]) -> bool:
    """Whether an entry log has a record of any of `ledgers`. Also True if an incomplete scan cannot rule that out.

    Raises `CorruptStorageError` if the file is not an entry log.
    """
    sizes, proven, scanned, _ = take_inventory(files, path, log_id, give_way)
    if not ledgers.isdisjoint(sizes) or proven or scanned:
        return not (proven and ledgers.isdisjoint(sizes))
    with files.open(path) as file:
        scan = LogScan(file, log_id)
        for part in scan.parts():
            if not ledgers.isdisjoint(part.ledger_ids):
                return True
            give_way()
        return not scan.complete


def finish_compactions(files: Files, directory: str, locations: StorageIndex, give_way: Callable[[], None]) -> None:
    """Complete or discard the interrupted transactional compactions of a Java bookie (spec bookie-storage §9.6).

    `dst.log.compacting` is unfinished, and is deleted. `dst.log.src.compacted` is a finished copy of the live entries
    of `src`. It becomes `dst.log`, and index entries that still point into `src` are redirected to it.
    """
    for name in files.listdir(directory):
        path = f"{directory}/{name}"
        if is_compacting(name):
            files.unlink(path)
        elif (copy := compacted(name)) is not None:
            target, source = copy
            final = f"{directory}/{log_name(target)}"
            if not files.exists(final):
                files.link(path, final)
                files.fsync_dir(directory)
            if has_bad_sector(files, final):
                log.warning("%s has a bad sector, so its entries stay in log %x", final, source)
            else:
                with files.open(final) as file:
                    _adopt(LogScan(file, target), source, locations, give_way)
            locations.sync()
            files.unlink(path)
            files.fsync_dir(directory)
            log.info("%s: compaction of log %x finished", final, source)


def _adopt(scan: LogScan, source: int, locations: StorageIndex, give_way: Callable[[], None]) -> None:
    """Repoint index entries from the entry log with id `source` to their copies in the log that `scan` reads."""
    records = scan.records()
    while part := list(islice(records, CHUNK)):
        found = locations.get_many([(record.ledger_id, record.entry_id) for record in part])
        moves = [
            (record.ledger_id, record.entry_id, old, record.location)
            for record, old in zip(part, found, strict=True)
            if old and fmt.log_of(old) == source
        ]
        if moves:
            locations.move(moves, give_way)


class LogMover:
    """Scans a closed entry log once, and returns its live entries in batches for compaction to copy."""

    def __init__(
        self,
        files: Files,
        path: str,
        log_id: int,
        locations: StorageIndex,
        known: frozenset[int],
        index_version: Callable[[], tuple[int, int]],
        give_way: Callable[[], None],
        start: int = fmt.HEADER_SIZE,
    ) -> None:
        """Prepare to scan an entry log from offset `start`. `known` holds the ids of the ledgers that still exist;
        records of other ledgers are skipped without an index lookup."""
        self._files = files
        self._path = path
        self._log_id = log_id
        self._locations = locations
        self._known = known
        self._index_version = index_version
        self._start = start
        self._give_way = give_way
        self._scan: LogScan | None = None

    @property
    def torn(self) -> bool:
        """Whether a damaged or truncated record cut the entry log's scan short. Valid once the scan has ended."""
        return self._scan is not None and self._scan.torn

    @property
    def sealed(self) -> bool:
        """Whether the entry log's header marks the log as complete. Valid once `next_batch` has been called."""
        return self._scan is not None and self._scan.sealed

    @property
    def complete(self) -> bool:
        """Whether `next_batch` is certain to have returned every live entry. Valid at the end of the log."""
        return self._scan is not None and self._scan.complete

    def next_batch(self, entries: float = BATCH_ENTRIES, size_limit: float = BATCH_BYTES) -> LiveEntries:
        """Read the next batch of live entries, stopping at about `entries` entries or `size_limit` bytes.

        The batch is empty at the end of the log. Raises `CorruptStorageError` if the file is not an entry log,
        `OSError`.
        """
        if self._scan is None:
            self._scan = LogScan(self._files.open(self._path), self._log_id)
            self._parts = self._scan.parts(self._start, self._known)
        batch, size = LiveEntries(RecordColumns(), [], self._index_version()), 0
        for part in self._parts:
            if alive := self._alive(part):
                batch.records.extend(alive)
                batch.data.append(self._scan.load(alive))
                size += len(batch.data[-1])
            self._give_way()
            if alive and (size >= size_limit or len(batch.records) >= entries):
                break
        return batch

    def _alive(self, part: RecordColumns) -> RecordColumns:
        """Check each record against the index: a long run with one range read, and the others by their keys."""
        rows: list[int] = []
        for start, end in part.ledger_runs():
            if end - start < LONG_RUN or not self._is_indexed(part, start, end):
                rows += range(start, end)
        return part.without_stale(rows, self._locations.get_many(part.keys(rows))) if rows else part

    def _is_indexed(self, part: RecordColumns, start: int, end: int) -> bool:
        found = self._locations.span(part.ledger_ids[start], max(0, part.entry_ids[start]), end - start)
        return found == (part.entry_ids[start:end], part.locations[start:end])
