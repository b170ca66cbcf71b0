"""Performs the disk writes of one storage partition (a set of entry logs with its index): flushing the write cache,
copying entries for compaction, and punching or deleting entry logs.

`Partition` runs the methods of its `Flusher` one at a time on its writer thread. The methods touch no state of the
event loop, and call `give_way` between chunks of work, so that the loop gets the GIL.

Compaction may copy to a second open log, so that survivors are not mixed with short-lived entries and copied again. A
rebuild of the index, ours or Java's, takes an entry's copy in the highest log. So a flush only writes to the highest
log, and compaction only to a log above its source. A current log that does not qualify is closed first.

An `OSError` from a write means that the disk is full, and the call can be repeated. Any other failure leaves the state
of the disk unknown, and raises `FatalBookieError`.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from heapq import merge
from itertools import islice, pairwise
from typing import Any, NamedTuple, TypeVar

from ...config import AutoBool
from ...errors import FatalBookieError
from ...runtime import NO_SPACE, Runtime
from ..file_names import log_name
from .compaction import LiveEntries, finish_compactions
from .entry_log import format as fmt
from .entry_log import holes
from .entry_log.writer import WRITE_BYTES, EntryLogWriter, check_log_names
from .index.api import IndexDamagedError, StorageIndex
from .index.fences import BlockChanges, stored_size
from .index.ledgers import Changes
from .index.locations import Located
from .packing import CHUNK, fit
from .reserve import Reserve
from .write_cache import LedgerBuffer

log = logging.getLogger(__name__)

T = TypeVar("T")

RELEASE_CHUNK = 512
"""The most buffers of a flushed write cache that are freed before the event loop gets the GIL."""

Buffers = list[tuple[int, LedgerBuffer]]
"""The contents of a write cache as (ledger id, that ledger's entries) pairs, by ascending ledger id."""

Piece = tuple[int, Sequence[int], list[bytes]]
"""Part of one ledger's entries to flush, as (ledger id, entry ids, the bytes of each entry)."""


@dataclass(frozen=True, slots=True)
class DirectoryOptions:
    """The cache sizes, limits and index options of one storage partition (an independent set of caches, entry logs and
    indexes)."""

    write_cache: int
    """Bytes of both write caches together."""
    read_cache: int
    read_ahead_entries: int
    read_ahead_bytes: int
    """The most bytes in one read-ahead."""
    log_size_limit: int
    past_cache: AutoBool
    """Whether entry log writes bypass the page cache; see `entry_log.page_cache`."""
    locations: Mapping[str, Any]
    """Options of the location index, see `Runtime.open_key_value`."""
    ledgers: Mapping[str, Any]
    reserved_space: int
    """The bytes reserved so that the index can still be written on a full disk."""


class Layout(NamedTuple):
    """Where a storage partition keeps its entry logs and its index, and how to open that index."""

    log_paths: Sequence[str]
    """The directories that hold the partition's entry logs. Log ids are unique across all of them."""
    index_path: str
    """The directory of the partition's index, and of the file that reserves disk space for that index."""
    open_index: Callable[[], StorageIndex]


class Chunk(NamedTuple):
    """Entries, possibly of several ledgers, to append to an entry log together. The fields are parallel lists."""

    ledger_ids: list[int]
    entry_ids: list[int]
    entries: list[bytes]


class Flusher:
    """Writes a storage partition's entry logs and index. Keeps some disk space in reserve, so that the index can still
    be updated on a full disk."""

    def __init__(self, runtime: Runtime, options: DirectoryOptions, layout: Layout) -> None:
        """Open the entry logs and their index. Raises `CorruptStorageError`, `OSError`."""
        files = self._files = runtime.files
        self._give_way = runtime.give_way
        for path in layout.log_paths:
            files.makedirs(path)
            check_log_names(files, path)
        files.makedirs(layout.index_path)
        self.reserve = Reserve(files, layout.index_path, options.reserved_space, layout.log_paths, options.write_cache)
        self.reserve.release_if_low()
        self.locations = layout.open_index()
        try:
            self.loaded = self.locations.load()
            """The attributes of all ledgers at startup."""
            self.packed = self.locations.load_fences()
            for path in layout.log_paths:
                finish_compactions(files, path, self.locations, runtime.give_way)
            self.writer = EntryLogWriter(files, layout.log_paths[0], options.log_size_limit, layout.log_paths[1:])
            self.survivors = self.writer.sibling()
            self.reserve.restore()
        except BaseException:
            self.locations.close()
            raise

    def close(self, healthy: bool) -> None:
        """Close the entry log writer and the index, even if one of them fails. The current log is left unsealed if the
        storage has failed (`healthy` is False) or the disk is full."""
        with ExitStack() as parts:
            parts.callback(_unless_no_space, self.locations.close)
            for writer in (self.writer, self.survivors):
                for close in (writer.abandon, *([writer.close] if healthy else [])):
                    parts.callback(_unless_no_space, close)

    # --- flushing ---

    def find_rewrites(self, buffers: Buffers) -> list[tuple[int, int | None, list[int]]]:
        """Find the entries in a write cache that overwrite entries already on disk. Returns for each ledger: its id,
        its highest indexed entry id (None if the index is damaged), and the overwritten entry ids."""
        found: list[tuple[int, int | None, list[int]]] = []
        for ledger_id, buffer in buffers:
            try:
                found.append((ledger_id, *self._indexed_part(ledger_id, buffer)))
            except IndexDamagedError:
                found.append((ledger_id, None, buffer.ids()))  # assume that all are
            self._give_way()
        return found

    def _indexed_part(self, ledger_id: int, buffer: LedgerBuffer) -> tuple[int, list[int]]:
        last = self.locations.last(ledger_id)
        highest = -1 if last is None else last[0]
        overlap = [entry_id for entry_id in buffer.ids() if entry_id <= highest] if buffer.least() <= highest else []
        locations = self.locations.get_many([(ledger_id, entry_id) for entry_id in overlap])
        return highest, [entry_id for entry_id, location in zip(overlap, locations, strict=True) if location]

    def flush(
        self,
        buffers: Buffers,
        deleted: list[int],
        changes: Changes,
        past_cache_from: int | None,
        give_way: Callable[[], None],
    ) -> None:
        """Write a write cache's entries to disk: append them to the entry log, sync it, update the index, and then seal
        any full logs (spec safety BI-11).

        The `deleted` ledgers lose their locations. Direct I/O is used from an average entry size of `past_cache_from`.
        """
        assert all(before[0] < after[0] for before, after in pairwise(buffers)), "the index needs sorted entries"
        count = sum(len(buffer) for _, buffer in buffers)
        self.reserve.require(self.locations.growth(count, deleted, changes))
        if buffers:
            self.reserve.leave_for_index(lambda: _log_bytes(buffers))
            self._close_below(self.writer, self.writer.last_id)
        writer, located = self.writer, Located()
        with _appending(writer, past_cache_from):
            for chunk in _chunks(_pieces(buffers)):
                located.add(chunk.ledger_ids, chunk.entry_ids, writer.append_mixed(chunk.ledger_ids, chunk.entries))
                give_way()
        assert len(located.locations) == count, "every cached entry is written exactly once"
        with _indexing(writer, "flush failed"):
            self.locations.apply(deleted, located, changes, give_way)
            self._seal_full_logs(writer)

    def write_fences(self, blocks: BlockChanges, first_records: Changes) -> None:
        """Store changed blocks of packed fences, and then the first records of unpacked ledgers."""
        self.reserve.require(stored_size(blocks) + self.locations.growth(0, (), first_records))
        with _fatal("packed fences cannot be written", on_no_space=lambda: None):  # the next flush repeats both steps
            if blocks:
                self.locations.write_fences(blocks)
            self.locations.apply((), Located(), first_records, self._give_way)

    def _seal_full_logs(self, writer: EntryLogWriter) -> None:
        """Mark the full entry logs as complete on disk, which requires syncing their index entries first."""
        if writer.has_full_logs and self.locations.needs_checkpoint:
            self.locations.sync()
        writer.settle()
        assert not writer.has_full_logs

    def _close_below(self, writer: EntryLogWriter, log_id: int) -> None:
        if writer.active_log is not None and writer.active_log < log_id:
            self.close_log(writer)

    def checkpoint(self) -> None:
        """Rebuild any damaged parts of the index, then make the index durable."""
        self.reserve.require(0)
        self.locations.repair()
        self.locations.sync()

    def sync_inherited(self) -> None:
        """Sync the entry logs and index left by an earlier process, because a Java bookie may index entries before it
        syncs them."""
        self.reserve.require(0)
        with _fatal("an entry log cannot be synced"):
            for log_id in self.closed_logs():
                with self._files.open(self.writer.logs.path(log_id)) as file:
                    file.fdatasync()
            for path in self.writer.logs.paths:
                self._files.fsync_dir(path)
        self.locations.sync()

    def change_index(self, change: Callable[[], T]) -> T:
        """Call `change`, which modifies the index. Raises `OSError` instead if the index has too little disk space."""
        self.reserve.require(0)
        return change()

    # --- garbage collection and compaction ---

    def _is_closed(self, log_id: int) -> bool:
        return log_id not in (self.writer.active_log, self.survivors.active_log)

    def closed_logs(self) -> dict[int, int]:
        """Map the id of every entry log except those being written to its size, by ascending id."""
        return {log_id: size for log_id, size in self.writer.logs.sizes().items() if self._is_closed(log_id)}

    def close_log(self, writer: EntryLogWriter) -> None:
        """Close a writer's current entry log so that it can be compacted. If the disk is too full, the log is left
        without its ledger map."""
        with suppress(OSError):
            self.reserve.borrow(fmt.largest_map(len(writer.active_sizes())))
        with suppress(OSError), _indexing(writer, "closing the entry log failed"):
            writer.roll()
            self._seal_full_logs(writer)

    def rewrite(self, batch: LiveEntries, check: bool, past_cache_from: int | None, apart: bool) -> int:
        """Copy live entries of one log to the current log, or `apart` from new entries, and repoint the index at them.
        Returns how many it repointed.

        With `check`, an entry whose location has changed since the batch was read is not repointed.
        """
        writer, records = self.survivors if apart else self.writer, batch.records
        self.reserve.require(self.locations.growth(len(records), (), {}))
        self.reserve.borrow(sum(map(len, batch.data)))
        self._close_below(writer, fmt.log_of(records.locations[0]) if records else 0)
        targets: list[int] = []
        with _appending(writer, past_cache_from):
            for data in batch.data:
                targets += writer.append_records(data)
                self._give_way()
        moves = list(zip(records.ledger_ids, records.entry_ids, records.locations, targets, strict=True))
        with _indexing(writer, "moving entries failed"):
            moved = self.locations.move(moves, self._give_way, check)
            if moved == len(moves):
                self._seal_full_logs(writer)
            else:
                writer.end_log()  # it has unindexed copies, so it must not be sealed
        return moved

    def remove_log(self, log_id: int, generation: int | None) -> None:
        """Delete an unused entry log. `generation` is the value that `StorageIndex.generation` had before the log was
        found unused. If it has changed, the index has lost writes and may point into the log again.

        If `confirm_index` raises, the log is kept. Pass None to skip that call if all the log's ledgers are deleted.
        """
        assert self._is_closed(log_id)
        directory = self.writer.logs.directory_of(log_id)
        path = f"{directory}/{log_name(log_id)}"
        if generation is not None:
            self.confirm_index(generation, path)
        self._files.unlink(path)
        self.writer.forget(log_id)
        with _fatal(f"cannot sync {directory}", on_no_space=lambda: None):
            self._files.fsync_dir(directory)
        self.writer.removed.add([range(log_id, log_id + 1)])

    def truncate_log(self, log_id: int, end: int, generation: int) -> None:
        """Truncate a closed log at `end`, a record boundary past all indexed records. Raises like `confirm_index`.

        The header changes first, so that it never points beyond the end of the file.
        """
        assert self._is_closed(log_id)
        assert end >= fmt.HEADER_SIZE
        path = self.writer.logs.path(log_id)
        self.confirm_index(generation, path)
        with self._files.open(path, "r+") as file, _fatal(f"cannot truncate {path}", on_no_space=lambda: None):
            header = fmt.new_header(fmt.Extent(end))
            file.pwrite(header[fmt.SEAL_OFFSET : fmt.EXTENT_END], fmt.SEAL_OFFSET)
            file.fdatasync()
            file.truncate(end)
            file.fsync()

    def punch_log(self, log_id: int, extent: fmt.Extent, planned: Sequence[holes.Hole]) -> None:
        """Punch holes that `holes.find_holes` has planned. After an `OSError`, any of them may be missing."""
        path = self.writer.logs.path(log_id)
        with self._files.open(path, "r+") as file:
            if not file.hole_unit():
                raise OSError(errno.EMLINK, "it has a hard link", path)
            file.drop_cache(0, extent.length)  # or each head would rewrite a whole large page
            with _fatal(f"cannot write {path}", on_no_space=self.reserve.release_for_logs):
                holes.mark_header(file, extent)
                holes.write_fillers(file, planned)
            for hole in planned:
                try:
                    file.punch(hole.blocks.start, len(hole.blocks))
                except OSError as error:
                    if error.errno not in NO_SPACE:
                        raise
                    self.reserve.release_for_logs()  # splitting an extent can take a block
                    file.punch(hole.blocks.start, len(hole.blocks))
            with _fatal(f"cannot sync {path}", on_no_space=lambda: None):
                file.fsync()  # ext4 reuses the blocks only after that

    def confirm_index(self, generation: int, path: str) -> None:
        """Make the index durable before the entry log file `path` is changed or deleted.

        Raises `OSError` if the disk is full, or if the index has lost unsynced writes since `StorageIndex.generation`
        was `generation`. Raises `FatalBookieError` if the sync fails for any other reason.
        """
        self.reserve.require(0)
        try:
            self.locations.sync()
        except OSError as error:
            if error.errno in NO_SPACE:
                raise
            raise FatalBookieError(f"cannot sync the index of {path}: {error}") from error
        if self.locations.generation != generation:
            raise OSError(errno.ENOSPC, "the index lost unsynced changes because the disk is full", path)


@contextmanager
def _appending(writer: EntryLogWriter, past_cache_from: int | None) -> Iterator[None]:
    """Sync what the block appends to the entry log. If the disk fills, undo the append."""
    mark = writer.mark()
    writer.past_cache_from = past_cache_from
    with _fatal("the entry log cannot be written", on_no_space=lambda: writer.rewind(mark)):
        yield
        writer.sync()


def _indexing(writer: EntryLogWriter, what: str) -> AbstractContextManager[None]:
    """A context manager that handles errors while newly appended records are indexed. On a full disk it closes the
    current entry log unsealed, because the log is only partly indexed. Other errors become `FatalBookieError`."""
    return _fatal(what, on_no_space=writer.end_log)


@contextmanager
def _fatal(what: str, on_no_space: Callable[[], None] | None = None) -> Iterator[None]:
    """Convert errors to `FatalBookieError`. If `on_no_space` is given, a disk-full error calls it and is re-raised."""
    try:
        yield
    except FatalBookieError:
        raise
    except Exception as error:
        if on_no_space is None or not isinstance(error, OSError) or error.errno not in NO_SPACE:
            raise FatalBookieError(f"{what}: {error}") from error
        with _fatal(what):
            on_no_space()
        raise


def _unless_no_space(close: Callable[[], None]) -> None:
    try:
        close()
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        log.warning("the storage did not close cleanly and will recover at the next start: %s", error)


def in_order(buffers: Mapping[int, LedgerBuffer]) -> Buffers:
    """Sort a write cache's buffers by ledger id. Sorting in chunks and merging avoids holding the GIL for long."""
    items = iter(buffers.items())
    parts = [sorted(islice(items, CHUNK)) for _ in range(0, len(buffers), CHUNK)]
    return list(merge(*parts))


def _log_bytes(buffers: Buffers) -> int:
    return sum(len(entry) + fmt.SIZE_WORD for _, _, entries in _pieces(buffers) for entry in entries)


def _pieces(buffers: Buffers) -> Iterator[Piece]:
    for ledger_id, buffer in buffers:
        for entry_ids, entries in buffer.in_order():
            yield ledger_id, entry_ids, entries


def _chunks(pieces: Iterable[Piece]) -> Iterator[Chunk]:
    """Regroup entries into chunks of at most `CHUNK` entries and about `WRITE_BYTES`.

    That bounds how long an append holds the GIL, and makes many small ledgers cost little more than one large one.
    Entry sizes are summed chunk by chunk, because summing a whole write cache would hold the GIL for 20 ms.
    """
    chunk, filled = Chunk([], [], []), 0
    for ledger_id, entry_ids, entries in pieces:
        start = 0
        while start < len(entries):
            part = entries[start : start + CHUNK - len(chunk.entries)]
            at_least = 0 if chunk.entries else 1  # an oversized entry gets a chunk of its own
            fitting, size = fit(part, WRITE_BYTES - filled, 0, at_least)
            end = start + fitting
            chunk.ledger_ids.extend([ledger_id] * fitting)
            chunk.entry_ids.extend(entry_ids[start:end])
            chunk.entries.extend(part[:fitting])
            start, filled = end, filled + size
            if start < len(entries) or len(chunk.entries) == CHUNK:
                yield chunk
                chunk, filled = Chunk([], [], []), 0
    if chunk.entries:
        yield chunk


def release(buffers: Buffers, slabs: list[bytes], give_way: Callable[[], None]) -> None:
    """Free a flushed write cache in steps, so that the event loop does not stall. Nothing else may use it any more."""
    for parts in (buffers, slabs):
        while parts:
            del parts[-RELEASE_CHUNK:]
            if parts:
                give_way()
