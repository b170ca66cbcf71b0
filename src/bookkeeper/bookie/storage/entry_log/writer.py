"""Appends to a set of entry logs that share an index. Used only on the thread that writes that set.

Entries are buffered into large writes, and the index may point at them only after `sync` (spec safety BI-11). A log
that reaches `logSizeLimit` gets its ledgers map, and is later *sealed* by a header update. Each process starts a new
log. Ids are never reused (BI-15): an id is recorded in `lastId` before its file is created, and startup continues after
the highest id in `lastId` and the file names.

A crash or a failed flush can leave records that were never indexed, and that may be torn or outdated. The *settled*
part of a log has no such records. A flush calls `settle` once its index entries are durable, and only then are full
logs sealed. So a sealed log is entirely settled, and an unsealed log of an earlier process is not settled at all.

The header's *extent* bounds the offsets that the index may point at. `sync` advances it after the records are durable
and before they are indexed, so it is never too small, and no crash leaves it too large.

After a full disk, `rewind` truncates what was appended since `mark`, which no index entry points at yet. A failed sync
cannot be undone, and makes the writer unusable.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Sequence
from typing import NamedTuple

from ....errors import CorruptStorageError, FatalBookieError
from ....protocol.checked_entries import split_entries
from ....runtime import NO_SPACE, File, Files
from ...file_names import LAST_LOG_ID, is_log_stray, log_ids, log_name
from ..packing import CHUNK, RecordColumns, encode_records, fit, locate
from . import format as fmt
from .directories import LogDirectories, emptiest
from .directories import list_logs as list_logs
from .removed import RemovedLogs

log = logging.getLogger(__name__)

WRITE_BYTES = 1 << 20
"""Records are buffered into writes of about this many bytes."""

SYNC_BYTES = 16 << 20
"""The most bytes written to an entry log between syncs. A long sync would stall a journal on the same disk."""

REMEMBERED_LOGS = 256
"""The most closed logs whose per-ledger sizes are kept for garbage collection. Older ones are read from disk."""


class EntryLogPosition(NamedTuple):
    """A position in the current entry log, to which `EntryLogWriter.rewind` can roll the writer back."""

    log_id: int | None
    position: int
    records: int
    sizes: dict[int, int]


class _Full(NamedTuple):
    """A full, synced entry log that cannot be marked complete until its records are durably indexed."""

    log_id: int
    file: File
    records_end: int
    sizes: dict[int, int]


class _Series:
    """The state that all writers of one set of entry logs share."""

    def __init__(self, files: Files, directory: str, others: Sequence[str]) -> None:
        self.logs = LogDirectories(files, (directory, *others))
        self.last_id = max(last_log_id(files, path) for path in self.logs.paths)
        present = [log_id for path in self.logs.paths for log_id in list_logs(files, path)]
        self.removed = RemovedLogs(files, directory, present, self.last_id)
        self.sealed: dict[int, dict[int, int]] = {}  # record bytes per ledger of logs closed since `take_sealed`
        self.settled: dict[int, int] = {}  # of each log of this process: all records before this offset are settled


class EntryLogWriter:
    """Appends to the entry logs of one storage partition."""

    def __init__(
        self, files: Files, directory: str, size_limit: int, others: Sequence[str] = (), series: _Series | None = None
    ) -> None:
        """Create a writer for the entry logs in `directory` and in the directories `others`. All share one sequence of
        log ids, and each new log goes to the directory with the most free space."""
        series = self._series = series or _Series(files, directory, others)
        self.logs, self.removed = series.logs, series.removed
        self._sealed, self._settled = series.sealed, series.settled
        self.past_cache_from: int | None = None
        """The average record size in bytes from which writes bypass the page cache; None if they never bypass it."""
        self._files = files
        self._limit = size_limit
        self._file: File | None = None
        self._log_id: int | None = None
        self._pieces: list[bytes] = []  # appended, not yet written
        self._records = 0  # the number of records in _pieces
        self._written = 0  # offset of the first byte of _pieces in the file
        self._position = 0  # _written + bytes in _pieces
        self._unsynced = 0  # bytes written since the last sync
        self._sizes: dict[int, int] = {}  # record bytes per ledger in the current log
        self._count = 0  # records in the current log
        self._extent = fmt.Extent(0)  # in its header
        self._full: list[_Full] = []  # became full since the last `settle`

    def sibling(self) -> EntryLogWriter:
        """Create a second writer for the same thread, with a current log of its own."""
        return EntryLogWriter(self._files, self.logs.paths[0], self._limit, series=self._series)

    @property
    def active_log(self) -> int | None:
        """The id of the log that the next entry would go to; None before the first append of this process."""
        return self._log_id

    @property
    def last_id(self) -> int:
        """The greatest log id ever given out in this directory; -1 for none."""
        return self._series.last_id

    @property
    def has_full_logs(self) -> bool:
        """Whether any entry log is full but not yet sealed (marked complete in its header) by `settle`."""
        return bool(self._full)

    def active_sizes(self) -> dict[int, int]:
        """Map each ledger id to the number of bytes that its records occupy in the current log."""
        return dict(self._sizes)

    def skip_ids(self, last_id: int) -> None:
        """Give later logs an id above `last_id`."""
        self._series.last_id = max(self._series.last_id, last_id)

    def settled(self, log_id: int) -> int | None:
        """The offset up to which a log's records are durably indexed, so that read-ahead need not check them against
        the index. None for a log that this process did not write.

        May be called from any thread.
        """
        return self._settled.get(log_id)

    def append(self, ledger_id: int, entries: Sequence[bytes]) -> array[int]:
        """Append entries of one ledger, like `append_mixed`."""
        return self.append_mixed([ledger_id] * len(entries), list(entries))

    def append_mixed(self, ledger_ids: list[int], entries: list[bytes]) -> array[int]:
        """Append entries with the corresponding ledger ids, and return their locations. Durable after `sync`."""
        locations: array[int] = array("q")
        while entries:
            if self._file is None:
                self._begin()
            empty = self._position == fmt.HEADER_SIZE  # an entry larger than the limit gets a log of its own
            count, size = fit(entries, self._limit - self._position, fmt.SIZE_WORD, at_least=int(empty))
            fitting, start = entries[:count], fmt.location_of(self._current_id(), self._position)
            locations.fromlist(locate(ledger_ids[:count], fitting, start, self._sizes))
            self._pieces += encode_records(fitting)
            self._records += count
            self._count += count
            self._position += size
            ledger_ids, entries = ledger_ids[count:], entries[count:]
            if entries:
                self.roll()
            elif self._position - self._written >= WRITE_BYTES:
                self._write()
        return locations

    def append_records(self, data: bytes) -> list[int]:
        """Append up to `CHUNK` records as they were stored in another log, and return their locations."""
        if self._file is None:
            self._begin()
        records = RecordColumns()
        end = records.parse(data, 0, fmt.location_of(self._current_id(), self._position), len(data))
        assert end == len(data), "only whole records"
        if self._position + len(data) > self._limit:
            return self.append_mixed(records.ledger_ids, split_entries(data, CHUNK)).tolist()
        records.add_sizes(self._sizes)
        self._pieces.append(data)
        self._records += len(records)
        self._count += len(records)
        self._position += len(data)
        if self._position - self._written >= WRITE_BYTES:
            self._write()
        return records.locations

    def mark(self) -> EntryLogPosition:
        """Return the current position, for a later `rewind`. Call `sync` first: the write buffer must be empty."""
        assert not self._pieces
        return EntryLogPosition(self._log_id, self._position, self._count, dict(self._sizes))

    def rewind(self, mark: EntryLogPosition) -> None:
        """Discard the records appended since position `mark`. Entry logs that filled up since then stay on disk, but
        are not marked complete."""
        self._forget_pieces()
        self._leave_unsealed()
        if self._file is None:
            return
        if self._log_id == mark.log_id:
            self._position, self._count, self._sizes = mark.position, mark.records, dict(mark.sizes)
        else:
            self._position, self._count, self._sizes = fmt.HEADER_SIZE, 0, {}
        self._written = self._position
        self._file.truncate(self._position)
        if len(self.logs.paths) > 1:
            self.end_log()  # another directory may have space

    def sync(self) -> None:
        """Write and sync all that was appended."""
        self._write()
        if self._unsynced:
            self._sync_file()
        self._record_extent(fmt.UNKNOWN)

    def _record_extent(self, map_checksum: int) -> None:
        extent = fmt.Extent(self._position, self._count, map_checksum)
        if self._file is not None and extent != self._extent:
            self._file.pwrite(extent.encode(), fmt.EXTENT_OFFSET)
            self._sync_file()
            self._extent = extent

    def settle(self) -> None:
        """Seal the full logs (mark them complete on disk). All appended entries must already be durably indexed."""
        assert not self._pieces
        while self._full:
            full = self._full[0]
            full.file.pwrite(fmt.seal_fields(full.records_end, len(full.sizes)), fmt.SEAL_OFFSET)
            self._sync_file(full.file)
            full.file.close()
            self._settled[full.log_id] = fmt.MAX_OFFSET
            del self._full[0]
        if self._log_id is not None:
            self._settled[self._log_id] = self._position

    def roll(self) -> None:
        """Finish the current entry log by appending its ledgers map and syncing, so that later entries go to a new log.
        `settle` seals the finished log once its records are indexed."""
        if self._file is None:
            return
        self._write()
        ledgers_map = fmt.encode_ledgers_map(self._sizes)
        self._file.pwrite(ledgers_map, self._position)
        self._sync_file()
        self._record_extent(fmt.checksum(ledgers_map))
        self._full.append(_Full(self._current_id(), self._file, self._position, self._sizes))
        self._forget_current()

    def end_log(self) -> None:
        """Close the current entry log without sealing it, after a failure that may have left records unindexed."""
        self._leave_unsealed()
        if self._file is not None:
            self._file.close()
            self._forget_current()

    def _leave_unsealed(self) -> None:
        while self._full:
            self._full.pop().file.close()

    def _forget_current(self) -> None:
        self._sealed[self._current_id()] = self._sizes
        if len(self._sealed) > REMEMBERED_LOGS:
            del self._sealed[next(iter(self._sealed))]
        self._file, self._log_id, self._unsynced, self._sizes = None, None, 0, {}

    def forget(self, log_id: int) -> None:
        """Drop the state of a deleted log."""
        self._settled.pop(log_id, None)

    def take_sealed(self) -> dict[int, dict[int, int]]:
        """Return {log id: {ledger id: bytes}} for the logs closed since the last call (the newest `REMEMBERED_LOGS`).

        The sizes are counted while appending, so they stay correct if a file is damaged later.
        """
        sealed = dict(self._sealed)
        self._sealed.clear()
        return sealed

    def close(self) -> None:
        """Finish and seal the current log. The caller must first index all of the log's records durably."""
        self.roll()
        self.settle()

    def abandon(self) -> None:
        """Close the current entry log after a failure, without marking it complete or writing the buffered records."""
        self._forget_pieces()
        self._leave_unsealed()
        if self._file is not None:
            self._file.close()
            self._file, self._log_id = None, None

    def _begin(self) -> None:
        log_id = self._series.last_id + 1
        directory = emptiest(self._files, self.logs.paths, log_id)
        if log_id > fmt.MAX_LOG_ID:
            raise FatalBookieError(f"{directory}: all entry log ids are used up")
        self._series.last_id = log_id
        self._record_id(directory, log_id)
        path = f"{directory}/{log_name(log_id)}"
        file = self._files.open(path, "x+")
        self._count, self._extent = 0, fmt.Extent(fmt.HEADER_SIZE, 0)
        try:
            file.pwrite(fmt.new_header(self._extent), 0)
        except OSError:
            file.close()
            self._files.unlink(path)
            raise
        self._file, self._log_id, self._sizes = file, log_id, {}
        self._settled[log_id] = 0
        self._written = self._position = fmt.HEADER_SIZE
        self._sync_file()
        try:
            self._files.fsync_dir(directory)
        except OSError as error:
            raise FatalBookieError(f"cannot sync {directory}: {error}") from error

    def _record_id(self, home: str, log_id: int) -> None:
        """Save `log_id` in every directory's `lastId` file, so that it survives the loss of a directory. A full disk is
        ignored except in `home`, the new log's directory."""
        for directory in self.logs.paths:
            try:
                self._files.write_atomically(f"{directory}/{LAST_LOG_ID}", b"%x\n" % log_id)
            except OSError as error:
                if directory == home or error.errno not in NO_SPACE:
                    raise

    def _write(self) -> None:
        if not self._pieces or self._file is None:
            return
        if self._goes_past_cache():
            self._file.write_through(self._pieces, self._written)
        else:
            size = self._file.pwritev(self._pieces, self._written)
            self._file.start_writeback(size, self._written)
        self._forget_pieces()
        self._unsynced += self._position - self._written
        self._written = self._position
        if self._unsynced >= SYNC_BYTES:
            self._sync_file()

    def _goes_past_cache(self) -> bool:
        least = self.past_cache_from
        return least is not None and self._position - self._written >= self._records * least

    def _forget_pieces(self) -> None:
        self._pieces.clear()
        self._records = 0

    def _sync_file(self, file: File | None = None) -> None:
        """Sync `file` or the current log. Failure is fatal, as a retry could hide lost data (spec safety BI-17)."""
        file = self._file if file is None else file
        assert file is not None
        try:
            file.fdatasync()
        except OSError as error:
            raise FatalBookieError(f"cannot sync {file.path}: {error}") from error
        if file is self._file:
            self._unsynced = 0

    def _current_id(self) -> int:
        assert self._log_id is not None
        return self._log_id


def last_log_id(files: Files, directory: str) -> int:
    """The highest entry log id in a directory's file names or its `lastId` file; -1 if there is none."""
    names = files.listdir(directory)
    ids = [log_id for name in names for log_id in log_ids(name)]
    if LAST_LOG_ID in names:
        text = files.read_bytes(f"{directory}/{LAST_LOG_ID}")
        try:
            ids.append(int(text, 16))
        except ValueError:
            log.warning("%s/%s is not readable (%r): ids continue after the greatest log", directory, LAST_LOG_ID, text)
    return max(ids, default=-1)


def check_log_names(files: Files, directory: str) -> None:
    """Raise `CorruptStorageError` if `directory` has a `.log` file whose name is not that of an entry log."""
    for name in files.listdir(directory):
        if is_log_stray(name):
            raise CorruptStorageError(f"{directory}/{name} is not an entry log: move it out of this directory")
