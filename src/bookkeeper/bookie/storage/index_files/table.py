"""Opens, verifies, writes and syncs the index files, and keeps their checksums in the catalog database up to date.

Write order. The catalog must never claim more than a crash would leave in a file:

- New entry locations and headers are written, synced at the next checkpoint, and only then recorded in the catalog.
- Before locations are overwritten, the file's checksum in the catalog is cleared (`allow_overwrites`).
- A file's catalog record is emptied or removed before the file itself.

Threads. One thread makes all changes; any thread may look up. Both hold the ledger's lock while they use its file. No
lock is held during a sync. An evicted file needs no sync, because `sync` opens it again.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from ....errors import FatalBookieError
from ....runtime import NO_SPACE, File, Runtime
from ....runtime.bad_sectors import read_around
from ....runtime.heap import untrack
from ....runtime.locks import Lock
from ..entry_log import format as log_format
from ..entry_log.directories import LogDirectories, emptiest
from ..index import ledger_data
from . import format as fmt
from .catalog import EMPTY, Catalog, Record, Summary
from .pages import IndexFile, LruCache, PageCache, PageSums

log = logging.getLogger(__name__)

T = TypeVar("T")

LOCKS = 61

VERIFIED_FILES = 50_000
"""How many closed index files keep their page CRCs in memory, so that reopening them needs no full scan. Each takes 500
bytes, plus 100 bytes per page."""


class IndexOptions(NamedTuple):
    directories: Sequence[str]
    logs: LogDirectories
    page_size: int
    page_limit: int
    open_file_limit: int
    header_version: int


@dataclass(slots=True)
class FileState:
    """The in-memory state of a ledger, kept whether or not its index file is open."""

    attributes: bytes
    summary: Summary | None
    directory: str | None = None
    """The directory of the ledger's file; None while there is no file."""
    header_stale: bool = False
    unsynced: bool = False
    counted: int = 0
    """This ledger's entry count when it was last added to the total, `FileTable.entry_count`."""


class FileTable:
    """Caches the open per-ledger index files, and tracks which files need a sync or repair. All calls block."""

    def __init__(self, runtime: Runtime, options: IndexOptions, catalog: Catalog) -> None:
        self.runtime = runtime
        self.options = options
        self.catalog = catalog
        self.ledgers: dict[int, FileState] = {}
        self.pending: set[int] = set()
        """The ledgers whose index file or catalog record the next `sync` must make durable."""
        self.damaged: set[int] = set()
        """Ledgers whose index file awaits repair. None of their stored locations can be trusted."""
        self.incomplete: set[int] = set()
        """Ledgers whose index could not be fully repaired. An entry missing from the index may have been lost."""
        self.unverified: set[int] = set()
        """Ledgers whose index file a Java bookie wrote and that still await a check of the entry logs for unindexed
        entries."""
        self.fileless: set[int] = set()
        """Closed ledgers for which this bookie stores only the fenced state and no entries. Such a ledger gets no index
        file until an entry is added to it."""
        self.sync_unfinished = False
        """Whether a `sync` of index files has started but not completed, so those files may not be durable yet."""
        self.damage_count = 0
        self.entry_count = 0
        """The number of indexed entries at the last sync. Files that Java wrote are counted once they are opened."""
        self.open_files: LruCache[int, IndexFile] = LruCache(options.open_file_limit)
        self._verified: LruCache[int, PageSums] = LruCache(options.open_file_limit + VERIFIED_FILES)
        self.pages: PageCache = LruCache(options.page_limit)
        self._locks = [Lock() for _ in range(LOCKS)]
        self._unsynced_directories: set[str] = set()
        self._unchecked: set[int] = set()  # ledgers whose checksum was withdrawn since the last sync
        self._failure: OSError | None = None

    def lock(self, ledger_id: int) -> Lock:
        return self._locks[ledger_id % LOCKS]

    def path(self, ledger_id: int) -> str:
        return fmt.path_of(self.ledgers[ledger_id].directory or self.options.directories[0], ledger_id)

    def record(self, ledger_id: int) -> Record:
        state = self.ledgers[ledger_id]
        return Record(state.attributes, state.summary, self._is_unsound(ledger_id), self._is_fileless(ledger_id))

    def _is_fileless(self, ledger_id: int) -> bool:
        return ledger_id in self.fileless and self.ledgers[ledger_id].directory is None

    def _is_unsound(self, ledger_id: int) -> bool:
        return ledger_id in self.damaged or ledger_id in self.incomplete

    def mark_damaged(self, ledger_id: int, reason: str) -> None:
        if ledger_id not in self.damaged:
            log.error("index file %s %s and must be rebuilt from the entry logs", self.path(ledger_id), reason)
            self.damaged.add(ledger_id)
            self.damage_count += 1

    def mark_unsynced(self, ledger_id: int) -> None:
        self.ledgers[ledger_id].unsynced = True
        self.pending.add(ledger_id)

    def mark_created(self, ledger_id: int) -> None:
        """Schedule a sync of a new index file and of the three directories above it."""
        self.mark_unsynced(ledger_id)
        self._unsynced_directories.update(self.path(ledger_id).rsplit("/", levels)[0] for levels in (1, 2, 3))

    # --- opening: the caller holds the ledger's lock ---

    def open(self, ledger_id: int, *, keep: bool = True) -> IndexFile | None:
        """The ledger's index file; None if it has none. A file that fails verification is returned and marked damaged.

        With `keep=False`, the file is not cached if that would evict another open file, which a flush may need next.
        """
        index = self.open_files.get(ledger_id)
        if index is None and (file := self._open_raw(ledger_id)) is not None:
            sums = None if self._is_unsound(ledger_id) else self._verified.get(ledger_id)
            index = IndexFile(file, ledger_id, self.options.page_size, self.pages, sums)
            if sums is not None and not keep and len(self.open_files) >= self.options.open_file_limit:
                return index
            if sums is None and ledger_id not in self.damaged:
                if self._verify(ledger_id, index):
                    self.incomplete.discard(ledger_id)
                elif ledger_id not in self.incomplete:
                    self.mark_damaged(ledger_id, "does not hold what was written")
            self._verified.put(ledger_id, index.sums)
            self.open_files.put(ledger_id, index)
        return index

    def open_or_create(self, ledger_id: int, *, keep: bool = True) -> IndexFile:
        index = self.open(ledger_id, keep=keep)
        if index is None:
            index = IndexFile(self._create(ledger_id), ledger_id, self.options.page_size, self.pages)
            self._verified.put(ledger_id, index.sums)
            self.open_files.put(ledger_id, index)
        return index

    def forget_file(self, ledger_id: int) -> None:
        """Drop the cached state of a ledger's index file, so that the next `open` verifies the whole file."""
        self.open_files.discard(ledger_id)
        self._verified.discard(ledger_id)

    def forget_files(self) -> None:
        self.open_files.clear()
        self._verified.clear()

    def _open_raw(self, ledger_id: int) -> File | None:
        state = self.ledgers.get(ledger_id)
        if state is None or state.directory is None:
            return None
        try:
            return self.runtime.files.open(self.path(ledger_id), "r+")
        except FileNotFoundError:
            self.mark_damaged(ledger_id, "is missing")
            self.forget_file(ledger_id)
            state.directory = None
            return None

    def _create(self, ledger_id: int) -> File:
        files, state = self.runtime.files, self.ledgers[ledger_id]
        directory = emptiest(files, self.options.directories, ledger_id)
        path = fmt.path_of(directory, ledger_id)
        if not files.is_dir(directory):
            raise FileNotFoundError(f"the index directory {directory} is missing: is its disk mounted?")
        files.makedirs(path.rpartition("/")[0])
        file = files.open(path, "w+")
        try:
            self._write_header(state, file)
        except OSError:
            files.unlink(path)
            raise
        state.directory = directory
        self.fileless.discard(ledger_id)
        self.mark_created(ledger_id)
        return file

    def _write_header(self, state: FileState, file: File) -> None:
        file.pwrite(fmt.encode_header(ledger_data.decode(state.attributes), self.options.header_version), 0)
        state.header_stale = False

    def _verify(self, ledger_id: int, index: IndexFile) -> bool:
        """Check a ledger's index file against its expected entry count and checksum. Extra entries at the end are
        accepted, and become expected, if the last of them is found at its location in the entry logs."""
        state = self.ledgers[ledger_id]
        expected = state.summary
        if expected is not None and expected.checksum == index.checksum:
            return True
        actual = index.summarize()
        if expected is None:
            if ledger_id in self.incomplete or index.file.size() > index.used_size:
                return False  # Java never writes an empty page
        else:
            known = index.summarize(expected.last)
            if known.entries < expected.entries or expected.checksum not in (None, known.checksum):
                return False
            highest = actual.last, index.read([actual.last])[0]
            if actual.last > expected.last and self.misplaced(ledger_id, [highest]):
                return False
        state.summary = actual
        self.mark_unsynced(ledger_id)
        return True

    def misplaced(self, ledger_id: int, places: Iterable[tuple[int, int]]) -> list[int]:
        """Check (entry id, location) pairs against the entry logs, and return the ids that are not found there."""
        wrong = []
        current, file = None, None
        for entry_id, location in places:
            if log_format.log_of(location) != current:
                current, file = log_format.log_of(location), None
                with suppress(FileNotFoundError):
                    file = self.runtime.files.open(self.options.logs.path(current))
            if file is None or _ids_at(file, location) != ledger_id.to_bytes(8) + entry_id.to_bytes(8):
                wrong.append(entry_id)
        return wrong

    # --- bad sectors: only on the thread that makes changes ---

    def replace_if_unreadable(self, ledger_id: int) -> bool:
        """Replace a file that has unreadable blocks by a copy with zeros there, and mark it damaged. Returns whether it
        had any. The file cannot be repaired in place, because a write to part of a block reads the block first."""
        files, path = self.runtime.files, self.path(ledger_id)
        if not files.exists(path):
            return False
        with files.open(path) as file:
            if all(block is not None for _, block in fmt.read_blocks(file)):
                return False
            with self.lock(ledger_id):
                self.mark_damaged(ledger_id, "has a bad sector")
                self.forget_file(ledger_id)
            self.catalog.write({ledger_id: self.record(ledger_id)})
            with files.open(path + fmt.RELOCATED, "w+") as copy:  # startup deletes it after a crash
                try:
                    for offset, block in fmt.read_blocks(file):
                        copy.pwrite(block or b"", offset)
                    copy.truncate(file.size())
                    self._write_header(self.ledgers[ledger_id], copy)
                    copy.fsync()
                except OSError:
                    files.unlink(copy.path)
                    raise
        files.rename(path + fmt.RELOCATED, path)
        self.mark_created(ledger_id)
        return True

    def _retrying(self, write: Callable[..., T], ledger_id: int, *args: object) -> T:
        """Call `write`, and once more if it failed because of a bad sector in the ledger's file."""
        try:
            return write(ledger_id, *args)
        except OSError as error:
            if error.errno in NO_SPACE or not self.replace_if_unreadable(ledger_id):
                raise
        return write(ledger_id, *args)

    # --- changes ---

    def set_attributes(self, ledger_id: int, attributes: bytes) -> None:
        """Set a ledger's encoded state (master key, fence, etc.), creating the ledger if needed. The next `sync` writes
        the state to the header of the ledger's index file."""
        state = self.ledgers.setdefault(ledger_id, FileState(attributes, EMPTY))
        state.attributes, state.header_stale = attributes, True
        self.mark_unsynced(ledger_id)

    def allow_overwrites(self, ledger_ids: Iterable[int]) -> None:
        """Prepare to overwrite entry locations in these ledgers' index files, by clearing the files' stored checksums.

        A crash may mix old and new locations, which would match no checksum. The next `sync` stores new checksums.
        """
        withdrawn = {}
        for ledger_id in ledger_ids:
            if ledger_id not in self._unchecked and (record := self.catalog.get(ledger_id)) and record.summary:
                withdrawn[ledger_id] = record._replace(summary=record.summary._replace(checksum=None))
        self.pending.update(withdrawn)
        self.catalog.write(withdrawn)
        self._unchecked.update(withdrawn)

    def write(self, ledger_id: int, entry_ids: list[int], locations: list[int]) -> None:
        """Store locations in a ledger's index file, even a damaged one. `entry_ids` must be strictly ascending."""
        assert 0 <= entry_ids[0] <= entry_ids[-1] <= fmt.MAX_ENTRY_ID
        self._retrying(self._write, ledger_id, entry_ids, locations)

    def _write(self, ledger_id: int, entry_ids: list[int], locations: list[int]) -> None:
        with self.lock(ledger_id):
            index, state = self.open_or_create(ledger_id, keep=False), self.ledgers[ledger_id]
            before = state.summary
            self.mark_unsynced(ledger_id)
            try:
                filled = index.write(entry_ids, locations)
            except OSError:
                self.forget_file(ledger_id)
                if before is not None and entry_ids[0] <= before.last:
                    state.summary = before._replace(checksum=None)
                raise
            finally:
                if not index.intact:
                    self.mark_damaged(ledger_id, "changed on disk")
            if before is None:
                return
            checksum: int | None = index.checksum
            if self._is_unsound(ledger_id):  # an empty slot up to `last` may be a lost entry, which is counted already
                filled, checksum = len(entry_ids) - bisect_right(entry_ids, before.last), None
                self.forget_file(ledger_id)  # verify again: it may be complete now
            state.summary = Summary(max(before.last, entry_ids[-1]), before.entries + filled, checksum)

    def clear(self, ledger_ids: Collection[int]) -> None:
        """Drop all index entries of these ledgers. File headers are kept, so that a crash cannot lose a fence."""
        stored = {ledger_id: self.catalog.get(ledger_id) for ledger_id in ledger_ids}
        self.catalog.write({i: old._replace(summary=EMPTY, damaged=False) for i, old in stored.items() if old})
        for ledger_id in ledger_ids:
            with self.lock(ledger_id):
                if (file := self._open_raw(ledger_id)) is not None:
                    file.truncate(fmt.HEADER_SIZE)
                self.ledgers[ledger_id].summary = EMPTY
                self._forget(ledger_id)
                self.pending.add(ledger_id)
            if file is not None:
                self._sync([file.path])  # or a crash could mix old slots with new ones

    def remove(self, ledger_ids: Collection[int]) -> None:
        """Delete ledgers; durable after `sync`."""
        self.catalog.write(dict.fromkeys(ledger_ids))
        for ledger_id in ledger_ids:
            with self.lock(ledger_id):
                with suppress(FileNotFoundError):
                    self.runtime.files.unlink(self.path(ledger_id))
                    self._unsynced_directories.add(self.path(ledger_id).rpartition("/")[0])
                self.entry_count -= self.ledgers.pop(ledger_id).counted
                self.fileless.discard(ledger_id)
                self.pending.add(ledger_id)
                self._forget(ledger_id)

    def _forget(self, ledger_id: int) -> None:
        self.forget_file(ledger_id)
        self.damaged.discard(ledger_id)
        self.incomplete.discard(ledger_id)

    # --- durability ---

    def sync(self) -> None:
        """Write changed headers, sync the index files and their directories, then record each file's expected contents
        in the catalog database."""
        if self._failure is not None:
            raise FatalBookieError(f"cannot sync the index: {self._failure}")
        self.sync_unfinished = True
        ledger_ids = sorted(self.pending)
        self.pending.difference_update(ledger_ids)
        self._unchecked.clear()
        try:
            paths: list[str] = []
            records = {ledger_id: self._retrying(self._prepare_sync, ledger_id, paths) for ledger_id in ledger_ids}
            self._sync([*paths, *sorted(self._unsynced_directories)])
            self._unsynced_directories.clear()
            self.catalog.write(records)
        except BaseException:
            for ledger_id in filter(self.ledgers.__contains__, ledger_ids):
                self.ledgers[ledger_id].unsynced = True
            self.pending.update(ledger_ids)
            raise
        self.sync_unfinished = False
        self.count_entries(ledger_ids)

    def count_entries(self, ledger_ids: Iterable[int]) -> None:
        for state in filter(None, map(self.ledgers.get, ledger_ids)):
            entries = state.summary.entries if state.summary else 0
            self.entry_count += entries - state.counted
            state.counted = entries
            untrack(state)
            untrack(state.summary)

    def _prepare_sync(self, ledger_id: int, paths: list[str]) -> Record | None:
        """Update the header of a ledger's index file, and add the file to `paths` if it needs a sync. Returns the
        catalog record to store after the sync, or None for a deleted ledger."""
        state = self.ledgers.get(ledger_id)
        if state is None:
            return None
        with self.lock(ledger_id):
            if state.unsynced and not self._is_fileless(ledger_id):
                with self._open_raw(ledger_id) or self._create(ledger_id) as file:
                    if state.header_stale:
                        self._write_header(state, file)
                paths.append(self.path(ledger_id))
                state.unsynced = False
            self.pending.discard(ledger_id)
            return self.record(ledger_id)

    def _sync(self, paths: Sequence[str]) -> None:
        """Sync files. After a failure every later `sync` fails too: the kernel may have discarded the unwritten data,
        so a retry could falsely succeed."""
        try:
            self.runtime.files.sync_all(paths)
        except OSError as error:
            self._failure = error
            raise FatalBookieError(f"cannot sync the index: {error}") from error

    def close(self) -> None:
        self.forget_files()
        self.pages.clear()
        self.catalog.close()


def _ids_at(entry_log: File, location: int) -> bytes | None:
    """The ledger id and entry id that are stored at a location; None if they are in a bad sector."""
    ids = read_around(entry_log, log_format.MIN_ENTRY_SIZE, log_format.offset_of(location))
    return ids.data if ids.first_bad is None else None
