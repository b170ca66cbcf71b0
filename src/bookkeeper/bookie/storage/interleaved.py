"""InterleavedLedgerStorage and SortedLedgerStorage: an index file per ledger (spec bookie-storage §7).

The two engines share one on-disk format. Both buffer and sort entries, because appending them one by one would be slow
in Python; they differ only in the setting that sizes the buffer. All ledger directories form one pool of entry logs.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from ...config import ServerConfiguration
from ...errors import CorruptStorageError
from ...runtime import Files, Runtime
from ..file_names import current, mark_name
from ..memory_budget import memory_budget
from .compaction import measure
from .db_storage import directory_options
from .entry_log import format as log_format
from .entry_log.directories import LogDirectories
from .entry_log.rebuilding import log_records
from .flusher import DirectoryOptions, Layout
from .index import ledger_data
from .index.api import IndexDamagedError
from .index_files.catalog import Catalog, find_catalog
from .index_files.format import MAX_ENTRY_ID, buckets
from .index_files.index import FileIndex
from .index_files.repair import Progress, repair
from .index_files.table import FileState, FileTable, IndexOptions
from .storage import LedgerStorage

JAVA_MARK_SIZE = 16
"""The size in bytes of a `lastMark` (journal checkpoint) file in Java's format, which has no checksum. A Java bookie
rewrites the file at each start, so this size shows that Java ran last."""

PAGE_CACHE_SHARE = 10
DESCRIPTOR_SHARE = 4
"""Open index files may use at most 1/DESCRIPTOR_SHARE of the file descriptors not set aside for connections."""


class InterleavedLedgerStorage(LedgerStorage):
    """Stores entries in shared entry logs, and their locations and the ledgers' attributes in a file per ledger."""

    name = "InterleavedLedgerStorage"
    max_entry_id = MAX_ENTRY_ID

    def __init__(self, runtime: Runtime, configuration: ServerConfiguration) -> None:
        indexes = index_paths(configuration)
        home = find_catalog(runtime.files, indexes) or indexes[0]
        layout = Layout(log_paths(configuration), home, lambda: open_file_index(runtime, configuration))
        super().__init__(runtime, configuration, self.options_for(runtime, configuration), [layout])

    def options_for(self, runtime: Runtime, config: ServerConfiguration) -> DirectoryOptions:
        return directory_options(config, memory_budget(runtime, config), 1)


class SortedLedgerStorage(InterleavedLedgerStorage):
    """The Java bookie's default storage engine. Implemented as `InterleavedLedgerStorage` with a write cache limited by
    `skipListSizeLimit`."""

    name = "SortedLedgerStorage"

    def options_for(self, runtime: Runtime, config: ServerConfiguration) -> DirectoryOptions:
        options = super().options_for(runtime, config)
        return replace(options, write_cache=min(options.write_cache, 2 * config.skipListSizeLimit))


def log_paths(config: ServerConfiguration) -> list[str]:
    return [current(root) for root in config.ledgerDirectories]


def index_paths(config: ServerConfiguration) -> list[str]:
    return [current(root) for root in config.indexDirectories or config.ledgerDirectories]


def open_file_index(runtime: Runtime, config: ServerConfiguration, *, inspect: bool = False) -> FileIndex:
    """Open the per-ledger index files. Call `load` on the result next. Blocks. With `inspect`, loading repairs nothing
    and does not create the catalog of index files."""
    files = runtime.files
    default_pages = max(1, memory_budget(runtime, config) // PAGE_CACHE_SHARE // config.pageSize)
    options = IndexOptions(
        directories=index_paths(config),
        logs=LogDirectories(files, log_paths(config)),
        page_size=config.pageSize,
        page_limit=config.pageLimit if config.pageLimit > 0 else default_pages,
        open_file_limit=_open_file_limit(config, runtime.open_files_limit()),
        header_version=config.fileInfoFormatVersionToWrite,
    )
    for directory in () if inspect else options.directories:
        files.makedirs(directory)
    marks = _marks(files, config)
    after_java = any(len(mark) <= JAVA_MARK_SIZE for mark in marks)
    catalog = Catalog(runtime, options.directories, config.pageSize, create=not inspect)
    table = FileTable(runtime, options, catalog)
    lost = bool(marks) and not after_java and not catalog.existed  # so the bookie has just called `reconcile`
    return FileIndex(table, trust_catalog=catalog.existed and not after_java, inspect=inspect, reconciled=lost)


def _open_file_limit(config: ServerConfiguration, descriptors: int) -> int:
    reserved = config.reservedFileDescriptors or min(descriptors // 2, 1024)  # as in the server's connection limit
    available = max(1, max(reserved, descriptors - config.maxConnections) // DESCRIPTOR_SHARE)
    return min(config.openFileLimit, available) if config.openFileLimit > 0 else available


def _marks(files: Files, config: ServerConfiguration) -> list[bytes]:
    journals = len(config.journalDirectories)
    paths = [f"{path}/{mark_name(number, journals)}" for path in log_paths(config) for number in range(journals)]
    return [files.read_bytes(path) for path in paths if files.exists(path)]


def is_index_lost(files: Files, config: ServerConfiguration) -> bool:
    """Whether index files that an earlier run must have written are missing. Blocks.

    The evidence is a missing catalog, which this implementation always creates, or, if Java ran last, missing index
    subdirectories although a checkpoint was taken and the logs hold entries.
    """
    indexes, marks = index_paths(config), _marks(files, config)
    if find_catalog(files, indexes) is not None:
        return False
    if any(len(mark) > JAVA_MARK_SIZE for mark in marks):
        return True
    if not any(map(any, marks)) or any(buckets(files, path) for path in indexes):
        return False
    return any(size > log_format.HEADER_SIZE for size in LogDirectories(files, log_paths(config)).sizes().values())


def reconcile(runtime: Runtime, config: ServerConfiguration, progress: Progress) -> None:
    """Make the index agree with the entry logs after files were lost. The caller puts all ledgers in limbo.

    A missing catalog stays missing, so that the next start detects the loss again if this call is interrupted. Blocks.
    """
    index = open_file_index(runtime, config, inspect=True)
    try:
        index.load()
        table = index.table
        logs = table.options.logs.sizes()
        if not table.catalog.existed:
            fenced = ledger_data.encode(ledger_data.LedgerData(fenced=True))
            for log_id in (log_id for log_id, size in logs.items() if size > log_format.HEADER_SIZE):
                for ledger_id in _ledgers_in(runtime, table.options.logs.path(log_id), log_id):
                    table.ledgers.setdefault(ledger_id, FileState(fenced, None))
            table.damaged.update(table.ledgers)
        for ledger_id in table.ledgers:
            try:
                if any(log_format.log_of(location) not in logs for _, location in index.places(ledger_id, 0)):
                    table.mark_damaged(ledger_id, "points into a missing entry log")
            except IndexDamagedError:
                continue  # marked already
        repair(table, progress, accept_loss=True)
        index.sync()
    finally:
        index.close()


def _ledgers_in(runtime: Runtime, path: str, log_id: int) -> Collection[int]:
    """The ledgers that have records in the readable part of an entry log."""
    with suppress(CorruptStorageError, OSError):
        return measure(runtime.files, path, log_id, runtime.give_way)
    return {each.ledger_id for each in log_records(runtime.files, path, log_id, synced=False, accept_loss=True)}
