"""RocksDB behind the `KeyValueStore` seam, with the options that let a Java bookie open the same files.

Java's RocksDB (7.10 in 4.17) reads table format 5 at most, and opens only the default column family: so format
version 5 with xxHash checksums is enforced here, also on folders that were created with other options
(spec bookie-storage §6.6). `raw_mode` is mandatory: without it the binding prefixes keys and values with a type.

*The interpreter lock.* A call that waits for the disk with the lock in its hands stops the whole process: the event
loop, every connection, the journal's acknowledgements, the metadata session. The binding gives the lock away in `get`
of a list of keys, `flush`, `flush_wal`, `compact_range` and `close`, and nowhere else. So

- every lookup is that of a list, also of one key;
- a write goes to memory only: the write-ahead log is written by `flush_wal` (`manual_wal_flush`, which the binding
  only offers through an options file), and a memory table that is nearly full is handed over by `flush` before a
  write would have to do it. While RocksDB holds writes back (a stall) we wait before a write, not in it;
- table files are not ingested: that takes less CPU time than batches, but syncs files with the lock held;
- what is left with the lock are iterators: opening a store at the start, when no client is served; `iterate` and
  `last_in`. An iterator reads a block of each table file that has its place, then one block after the other. They are
  not for reads and writes of entries: what asks for a range asks seldom, once for each ledger that was here before the
  start (its greatest entry), or for a list of entries or a check of the whole index.

*Lookups at size.* A lookup reads only blocks of a few kB, however large the database is: each table's index and Bloom
filter are partitioned, and the last level, where a key that is asked for nearly always exists, has no filter. An
unpartitioned filter is one block of megabytes. It does not fit a shard of the block cache, so every lookup reads it
again. Java and earlier releases write such tables, and `upgrade_table` rewrites them.

*Damage.* What was synced must come back, or opening fails: see `rocks_wal`. Damage within a table shows only when its
block is read. It is then recorded in the file `DAMAGED`, which makes the next opening fail, and causes a rebuild.
A bad sector counts as damage. The files other than tables are small, and are checked for one before each opening.

*No space.* RocksDB takes nothing more after a write that found no space. The caller is told `ENOSPC`; what it wrote
since the last sync is visible, but not durable. The next write opens the database anew, which has what was synced.
Opening writes files too. Without space for them the database is opened read-only, and the next write tries again.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import stat
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    ChecksumType,
    CompactOptions,
    DbClosedError,
    DBCompressionType,
    DBRecoveryMode,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from ..errors import CorruptStorageError
from .api import Files, KeyValueBatch, KeyValueStore
from .bad_sectors import has_bad_sector
from .rocks_wal import SyncedLogs

log = logging.getLogger(__name__)

WAL_BYTES = 256 << 10
"""Written data is handed to the operating system in pieces of about this size."""

MEMORY_SHARE = 0.75
"""A memory table is handed over when it is so full."""

DEFAULT_WRITE_BUFFER = DEFAULT_TABLE_BYTES = 64 << 20

COMPACTION_TABLES = 25
"""RocksDB's limit on the size of one compaction."""

SLOW_BEHIND, STOP_BEHIND = 16, 32
"""So many files more than are to be merged, and RocksDB holds writes back, as with its own defaults."""

STALL_SECONDS = 600.0
"""How long RocksDB may hold writes back before that counts as a failure."""

STALL_STEP_SECONDS = 0.01

_STALLS = ("rocksdb.is-write-stopped", "rocksdb.actual-delayed-write-rate")

REOPEN_SECONDS = 30.0
"""How long opening anew waits for readers that still have the old database in hand."""

_OPTIONS_FILE = """\
[Version]
  rocksdb_version=9.8.4
  options_file_version=1.1
[DBOptions]
  manual_wal_flush=true
  writable_file_max_buffer_size=4194304
[CFOptions "default"]
[TableOptions/BlockBasedTable "default"]
"""
"""Options that the binding has no call for. The buffer is where a write-ahead log waits for `flush_wal`."""

_COMPRESSION = {
    "lz4": DBCompressionType.lz4(),
    "snappy": DBCompressionType.snappy(),
    "none": DBCompressionType.none(),
}
TABLE_FORMAT_VERSION = 5

PARTITION_BYTES = 4096

_WHOLE_FILTER = b"fullfilter."
_TABLE_TAIL = 1024
"""A table ends with the uncompressed names of its metadata blocks and a footer. One name tells the kind of filter."""

_BINDINGS_FILE = "rocksdict-config.json"
_DAMAGED_FILE = "DAMAGED"
_TABLE_READ_ERROR = re.compile(r"(\d+\.sst): Input/output error")


def _scratch_folder(database: str, prefix: str, fill: Callable[[Path], None]) -> tempfile.TemporaryDirectory[str]:
    """A filled temporary folder. It is next to `database` if the system's is read-only or full."""

    def create(parent: Path | None) -> tempfile.TemporaryDirectory[str]:
        folder = tempfile.TemporaryDirectory(prefix=prefix, dir=parent)
        try:
            fill(Path(folder.name))
        except BaseException:
            folder.cleanup()
            raise
        return folder

    try:
        return create(None)
    except OSError:
        return create(Path(database).absolute().parent)


def _deny_others(database: str) -> None:
    """RocksDB creates world-readable files. The folder's mode also covers those that it creates later."""
    with suppress(OSError):
        for path in (Path(database), *Path(database).iterdir()):
            with suppress(OSError):  # deleted meanwhile, or owned by another user
                path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXO)


def _base_options(database: str) -> Options:
    """From a folder that looks like a database's to the binding, which reads the options of its last opening.

    It lasts only for that: a process that is killed leaves none behind, and nobody can clean up one that is needed.
    """

    def fill(folder: Path) -> None:
        (folder / "OPTIONS-000001").write_text(_OPTIONS_FILE)
        (folder / _BINDINGS_FILE).write_text('{"raw_mode":true,"prefix_extractors":{}}')

    with _scratch_folder(database, "bookkeeper-options-", fill) as folder:
        options, _ = Options.load_latest(folder)
    return options


def rocks_options(database: str, choices: Mapping[str, Any]) -> Options:
    """RocksDB options for the choices of `Runtime.open_key_value`."""
    table = BlockBasedOptions()
    table.set_format_version(TABLE_FORMAT_VERSION)
    table.set_checksum_type(ChecksumType.xxhash())
    if "block_size" in choices:
        table.set_block_size(choices["block_size"])
    if choices.get("bloom_bits"):
        table.set_bloom_filter(choices["bloom_bits"], False)
        table.set_partition_filters(True)
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_metadata_block_size(PARTITION_BYTES)
    table.set_pin_top_level_index_and_filter(True)
    if "block_cache" in choices:
        table.set_block_cache(Cache(choices["block_cache"]))
        table.set_cache_index_and_filter_blocks(True)
    options = _base_options(database)
    options.create_if_missing(not choices.get("read_only", False))
    options.set_block_based_table_factory(table)
    options.set_compression_type(_COMPRESSION[choices.get("compression", "snappy")])
    options.set_keep_log_file_num(30)
    options.set_optimize_filters_for_hits(True)
    if "write_buffer" in choices:
        options.set_write_buffer_size(choices["write_buffer"])
    if "max_write_buffers" in choices:
        options.set_max_write_buffer_number(choices["max_write_buffers"])
    if "target_file_size" in choices:
        options.set_target_file_size_base(choices["target_file_size"])
    if "level0_files" in choices:
        options.set_level_zero_file_num_compaction_trigger(choices["level0_files"])
        options.set_level_zero_slowdown_writes_trigger(choices["level0_files"] + SLOW_BEHIND)
        options.set_level_zero_stop_writes_trigger(choices["level0_files"] + STOP_BEHIND)
    if "max_level1" in choices:
        options.set_max_bytes_for_level_base(choices["max_level1"])
    return options


class _Batch(KeyValueBatch):
    def __init__(self) -> None:
        self.raw = WriteBatch(raw_mode=True)
        self.put = self.raw.put  # type: ignore[method-assign]  # the hot call, without a frame of ours
        self.delete = self.raw.delete  # type: ignore[method-assign]

    def put(self, key: bytes, value: bytes) -> None:  # pragma: no cover - replaced in __init__
        self.raw.put(key, value)

    def delete(self, key: bytes) -> None:  # pragma: no cover - replaced in __init__
        self.raw.delete(key)

    def put_many(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        any(map(self.raw.put, keys, values))  # `put` returns None: this runs to the end, without a loop of ours

    def delete_range(self, start: bytes, end: bytes) -> None:
        self.raw.delete_range(start, end)

    def __len__(self) -> int:
        return int(self.raw.len())


class RocksStore(KeyValueStore):
    """One RocksDB folder."""

    def __init__(self, path: str, choices: Mapping[str, Any], files: Files) -> None:
        """Raises `CorruptStorageError` if something is missing that was synced, `OSError`."""
        self._path = path
        self._choices = choices
        self._read_only = bool(choices.get("read_only"))
        self._must_exist = bool(choices.get("must_exist"))
        self._files = files
        self._synced = SyncedLogs(files, path)
        self._examined: set[str] = set()  # tables that `upgrade_table` has seen
        self._closed = False
        self._change = threading.Condition(threading.Lock())  # guards the next three
        self._users = 0
        self._opening = False
        self._db: Rdict | None = None
        self._folder: tempfile.TemporaryDirectory[str] | None = None  # what a reader opened
        self._options = WriteOptions()
        self._table_limit = int(choices.get("write_buffer", DEFAULT_WRITE_BUFFER) * MEMORY_SHARE)
        self._unflushed = 0  # bytes in batches since the last `flush_wal`
        self._unsynced = False
        self._no_space = False  # RocksDB takes no more writes until it is opened anew
        try:
            self._open()
        except BaseException:
            self._unsynced = False
            with suppress(OSError):
                self.close()  # if only the sync failed, its lock would refuse the next attempt
            self._remove_links()
            raise

    def _open(self) -> None:
        self._remove_links()
        try:
            self._open_as(read_only=self._read_only)
        except OSError as error:
            if self._is_bad_table(error):
                raise CorruptStorageError(f"{self._path}: {error.strerror}") from error
            if self._read_only or error.errno != errno.ENOSPC or not os.path.exists(f"{self._path}/CURRENT"):
                raise
            self._no_space = True
            if self._db is None:
                self._open_as(read_only=True)
                self._synced.sync_logs()
                self._unsynced = False

    def _open_as(self, *, read_only: bool) -> None:
        options = rocks_options(self._path, self._choices)
        if self._must_exist or not self._read_only:
            options.set_wal_recovery_mode(self._recovery_mode())
        access = AccessType.read_only() if read_only else AccessType.read_write()
        # Without naming the column family too, options persisted by an earlier opener win.
        with _as_os_error(self._path, corrupt=True):
            columns = {"default": options}
            folder = self._links() if read_only else self._path
            self._db = Rdict(folder, options=options, column_families=columns, access_type=access)
            if not read_only:
                _deny_others(self._path)
                self._synced.opened()
                self._unflushed, self._unsynced, self._no_space = 0, True, False
                self._sync(self._db)  # what was recovered is in tables: so the note is about the new log

    def _links(self) -> str:
        """A folder of links to the database's files, for a reader: the binding writes a file of its own wherever it
        opens one, also read only."""
        names = [name for name in os.listdir(self._path) if name != _BINDINGS_FILE]

        def fill(folder: Path) -> None:
            for name in names:
                os.symlink(os.path.abspath(f"{self._path}/{name}"), folder / name)

        self._folder = _scratch_folder(self._path, "bookkeeper-look-", fill)
        return self._folder.name

    def _remove_links(self) -> None:
        if self._folder is not None:
            self._folder.cleanup()

    def _recovery_mode(self) -> DBRecoveryMode:
        """Check for damage, and return what RocksDB may drop from its logs. Raises `CorruptStorageError`."""
        if self._files.exists(marker := f"{self._path}/{_DAMAGED_FILE}"):
            raise CorruptStorageError(f"{marker} records that an earlier run found a damaged table")
        for name in self._files.listdir(self._path) if self._files.is_dir(self._path) else ():
            is_read_at_opening = not name.endswith(".sst") and not name.startswith("LOG")
            if is_read_at_opening and has_bad_sector(self._files, f"{self._path}/{name}"):
                raise CorruptStorageError(f"{self._path}/{name} has a bad sector")
        if self._synced.verify(must_exist=self._must_exist):
            return DBRecoveryMode.point_in_time()
        return DBRecoveryMode.tolerate_corrupted_tail_records()  # logs of another writer, or none

    def _failed(self, error: BaseException) -> None:
        """Translate an error of the binding, and record any damage for the next opening."""
        is_damage = type(error) is Exception and ("Corruption" in str(error) or self._is_bad_table(error))
        if is_damage and not self._read_only:
            with suppress(OSError):  # the next read of that block tries again
                self._files.open(f"{self._path}/{_DAMAGED_FILE}", "w+").close()
            message = f"{error}. The index is damaged: restart the bookie to rebuild it"
            raise OSError(errno.EIO, message, self._path) from error
        if is_damage and self._must_exist:
            raise CorruptStorageError(f"{self._path}: {error}") from error
        _raise_as_os_error(self._path, error)

    def _is_bad_table(self, error: BaseException) -> bool:
        """Whether RocksDB could not read a table because of a bad sector. Raises `OSError` if the whole disk fails."""
        table = _TABLE_READ_ERROR.search(str(error))
        return table is not None and has_bad_sector(self._files, f"{self._path}/{table[1]}")

    def _enter(self) -> Rdict:
        """The database, which stays open until `_leave`."""
        with self._change:
            while self._opening:
                self._change.wait()
            if self._db is None:
                raise OSError(errno.EIO, "the database is not open", self._path)
            self._users += 1
            return self._db

    def _leave(self) -> None:
        with self._change:
            self._users -= 1
            if self._opening:
                self._change.notify_all()

    def get(self, key: bytes) -> bytes | None:
        return self.get_many([key])[0]

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        with _Use(self) as db:
            values: Any = db.get(list(keys))
            return list(values)

    def batch(self) -> KeyValueBatch:
        return _Batch()

    def write(self, batch: KeyValueBatch, *, sync: bool) -> None:
        assert isinstance(batch, _Batch)
        if self._no_space and (len(batch) or self._unsynced):
            self._open_anew()
        try:
            with _Use(self) as db:
                if len(batch):
                    self._unsynced = True
                    self._apply(db, batch)
                if sync and self._unsynced:
                    self._sync(db)
        except OSError as error:
            self._no_space = self._no_space or error.errno == errno.ENOSPC
            raise

    def _apply(self, db: Rdict, batch: _Batch) -> None:
        self._wait_for_stall(db)
        self._unflushed += batch.raw.size_in_bytes()
        db.write(batch.raw, self._options)
        if self._unflushed >= WAL_BYTES:
            self._unflushed = 0
            db.flush_wal(False)
        if (db.property_int_value("rocksdb.cur-size-active-mem-table") or 0) >= self._table_limit:
            self._unflushed = 0
            db.flush(False)

    def _wait_for_stall(self, db: Rdict) -> None:
        """Return when RocksDB would neither refuse nor delay a write, which it does when compaction lags."""
        waited = 0.0
        while any(db.property_int_value(name) for name in _STALLS):
            if waited >= STALL_SECONDS:
                raise OSError(errno.EIO, f"RocksDB has stalled writes for {STALL_SECONDS} s", self._path)
            if not waited:
                log.warning("%s: writes are stalled until compaction catches up", self._path)
            time.sleep(STALL_STEP_SECONDS)
            waited += STALL_STEP_SECONDS

    def _sync(self, db: Rdict) -> None:
        self._unflushed = 0
        db.flush_wal(True)  # all logs with unsynced writes
        self._synced.note()
        self._unsynced = False

    def _open_anew(self) -> None:
        """After a write that found no space; what was not synced may be gone then. Raises `OSError`."""
        with self._change:
            self._opening = True
            free = self._change.wait_for(lambda: not self._users, REOPEN_SECONDS)
        try:
            if not free:
                raise OSError(errno.ENOSPC, "cannot reopen after a full disk: reads are in progress", self._path)
            if self._db is not None:
                with suppress(Exception):  # it says once more that there was no space
                    self._db.close()
                self._db = None
            self.generation += 1
            self._open()
        finally:
            with self._change:
                self._opening = False
                self._change.notify_all()
        if self._no_space:
            raise OSError(errno.ENOSPC, "No space left to reopen the index for writing", self._path)
        log.info("%s: reopened after a write failed on a full disk", self._path)

    def iterate(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        with _Use(self) as db:
            cursor = db.iter(options)
            try:
                cursor.seek(start)
                while cursor.valid():
                    key = cursor.key()
                    if key >= end:
                        return
                    yield key, cursor.value()
                    cursor.next()
                cursor.status()  # a cursor ends also where it could not read on, which is not the end of the data
            finally:
                del cursor  # held by a traceback, it would keep the database locked after `close`

    def first_in(self, start: bytes, end: bytes, count: int) -> list[tuple[bytes, bytes]]:
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        with _Use(self) as db:
            pairs: list[Any] = list(islice(db.items(from_key=start, read_opt=options), count))
        assert not pairs or pairs[-1][0] < end
        if len(pairs) < count:  # `items` is twice as fast as a cursor, but takes a read error for the end
            pairs += super().first_in(pairs[-1][0] + b"\0" if pairs else start, end, count - len(pairs))
        return pairs

    def last_in(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        # Backwards from an empty range RocksDB would go through every key before it that was deleted lately, seconds
        # for millions, with the interpreter in its hands. Forwards it stops at the bound.
        if next(self.iterate(start, end), None) is None:
            return None
        found = self._last_below(end)
        return found if found is not None and found[0] >= start else None  # it may have been emptied meanwhile

    def _last_below(self, key: bytes) -> tuple[bytes, bytes] | None:
        with _Use(self) as db:
            cursor = db.iter()
            try:
                cursor.seek_for_prev(key)
                if cursor.valid() and cursor.key() == key:
                    cursor.prev()
                if cursor.valid():
                    return cursor.key(), cursor.value()
                cursor.status()
            finally:
                del cursor  # as in `iterate`
        return None

    def estimate_count(self) -> int | None:
        with self._change:
            db = None if self._opening else self._db
            return None if db is None else db.property_int_value("rocksdb.estimate-num-keys")

    def compact(self) -> None:
        with _Use(self) as db:
            db.compact_range(None, None)

    def upgrade_table(self) -> bool:
        with _Use(self) as db:
            tables = db.live_files()
            for table in tables:
                if table["name"] not in self._examined and self._has_whole_filter(table["name"]):
                    self._require_space(sum(each["size"] for each in tables))
                    # This merges only the tables that cover one key, down to the last level.
                    options = CompactOptions()
                    options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
                    db.compact_range(table["start_key"], table["start_key"], options)
                    self._examined.add(table["name"])
                    return True
                self._examined.add(table["name"])
        return False

    def _require_space(self, table_bytes: int) -> None:
        largest = COMPACTION_TABLES * self._choices.get("target_file_size", DEFAULT_TABLE_BYTES)
        if self._no_space or self._files.disk_usage(self._path).usable < 2 * min(table_bytes, largest):
            raise OSError(errno.ENOSPC, "No space left to rewrite the index", self._path)

    def _has_whole_filter(self, name: str) -> bool:
        try:
            with self._files.open(f"{self._path}/{name.lstrip('/')}") as file:
                return _WHOLE_FILTER in file.pread(_TABLE_TAIL, max(0, file.size() - _TABLE_TAIL))
        except FileNotFoundError:  # compacted meanwhile
            return False

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        db, self._db = self._db, None
        if db is None:
            return
        with _as_os_error(self._path):
            try:
                if self._unsynced and not self._no_space:
                    self._sync(db)
            finally:
                db.close()
                self._remove_links()
                if not self._read_only:
                    _deny_others(self._path)


class _Use:
    """The database of a store, which stays open meanwhile."""

    __slots__ = ("_store",)

    def __init__(self, store: RocksStore) -> None:
        self._store = store

    def __enter__(self) -> Rdict:
        return self._store._enter()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        self._store._leave()
        if error is not None:
            self._store._failed(error)


class _as_os_error:  # noqa: N801 - used like a function
    """The binding raises bare `Exception`; callers of the seam expect `OSError`."""

    __slots__ = ("corrupt", "path")

    def __init__(self, path: str, corrupt: bool = False) -> None:
        """`corrupt`: damage is a `CorruptStorageError`."""
        self.path = path
        self.corrupt = corrupt

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if error is not None:
            _raise_as_os_error(self.path, error, self.corrupt)


def _raise_as_os_error(path: str, error: BaseException, corrupt: bool = False) -> None:
    """Return if it is none of the binding's."""
    if isinstance(error, PermissionError) and error.errno is None:  # the binding gives neither a code nor a path
        raise PermissionError(errno.EACCES, "Permission denied: run as the user who owns these files", path) from error
    if type(error) in (Exception, DbClosedError) or (type(error) is OSError and error.errno is None):
        text = str(error)
        if corrupt and "Corruption" in text:
            raise CorruptStorageError(f"{path}: {text}") from error
        raise OSError(
            errno.ENOSPC if "No space left" in text or "quota exceeded" in text else errno.EIO, text, path
        ) from error
