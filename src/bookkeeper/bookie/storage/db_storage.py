"""The storage engine with a RocksDB index: Java's DbLedgerStorage, the one that Pulsar uses (spec bookie-storage §6).

A ledger lives in directory `ledger id mod number of directories`. Each directory is an independent `Partition`, with
its own caches, entry log ids, indexes and flushes, and an equal share of the memory.
"""

from __future__ import annotations

from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ...runtime import Runtime
from ..file_names import current
from ..memory_budget import MIB, memory_budget
from .flusher import DirectoryOptions, Layout
from .index.db import DbIndex, open_db_index
from .index.rebuild import AcceptLoss
from .storage import LedgerStorage

CACHE_SHARE = 4
"""By default, the write cache and the read cache each get the bookie's memory budget divided by this number."""

LEDGERS_BLOCK_CACHE = 4 * MIB
"""The block cache size of the `ledgers` database. It is small because that database is read only at startup."""

LEDGERS_WRITE_BUFFER = 8 * MIB
"""The size of each of that database's two memtables. Every flush adds the changed ledgers to one, however few ledgers
there are, so it grows until it is full. With RocksDB's default of 64 MB, that takes half a day under a light load."""


def directory_options(configuration: ServerConfiguration, budget: int, directories: int) -> DirectoryOptions:
    """The cache sizes and storage options for each ledger directory. Raises `ConfigurationError` if the caches exceed
    `directMemoryBudgetMb`."""
    write_cache = _cache_bytes(configuration.dbStorage_writeCacheMaxSizeMb, budget)
    read_cache = _cache_bytes(configuration.dbStorage_readAheadCacheMaxSizeMb, budget)
    if configuration.directMemoryBudgetMb is not None and write_cache + read_cache > budget:
        raise ConfigurationError(
            f"dbStorage_writeCacheMaxSizeMb ({write_cache // MIB}) and dbStorage_readAheadCacheMaxSizeMb "
            f"({read_cache // MIB}) are together more than directMemoryBudgetMb ({budget // MIB})"
        )
    block_cache = configuration.dbStorage_rocksDB_blockCacheSize
    read_ahead_bytes = configuration.dbStorage_readAheadCacheBatchBytesSize
    read_cache_share = read_cache // directories
    return DirectoryOptions(
        write_cache=write_cache // directories,
        read_cache=read_cache_share,
        read_ahead_entries=configuration.dbStorage_readAheadCacheBatchSize,
        read_ahead_bytes=min(read_cache_share // 4, read_ahead_bytes if read_ahead_bytes > 0 else read_cache_share),
        log_size_limit=configuration.logSizeLimit,
        past_cache=configuration.dbStorage_directIOEntryLogger,
        locations={
            "compression": "lz4" if configuration.dbStorage_rocksDB_lz4CompressionEnabled else "none",
            "block_size": configuration.dbStorage_rocksDB_blockSize,
            "bloom_bits": max(0, configuration.dbStorage_rocksDB_bloomFilterBitsPerKey),
            "block_cache": budget // directories // 10 if block_cache is None else block_cache,
            "write_buffer": configuration.dbStorage_rocksDB_writeBufferSizeMB * MIB,
            "max_write_buffers": 4,
            "target_file_size": configuration.dbStorage_rocksDB_sstSizeInMB * MIB,
            "level0_files": configuration.dbStorage_rocksDB_numFilesInLevel0,
            "max_level1": configuration.dbStorage_rocksDB_maxSizeInLevel1MB * MIB,
        },
        ledgers={"compression": "snappy", "block_cache": LEDGERS_BLOCK_CACHE, "write_buffer": LEDGERS_WRITE_BUFFER},
        reserved_space=configuration.dbStorage_reservedSpaceMb * MIB,
    )


def _cache_bytes(setting: int | None, budget: int) -> int:
    return budget // CACHE_SHARE if setting is None else setting * MIB


class DbLedgerStorage(LedgerStorage):
    """Stores entries in entry logs, and their locations and the ledgers' attributes in RocksDB."""

    name = "DbLedgerStorage"

    def __init__(self, runtime: Runtime, configuration: ServerConfiguration) -> None:
        ledger_roots = configuration.ledgerDirectories
        index_roots = configuration.indexDirectories or ledger_roots
        if len(ledger_roots) != len(index_roots):
            raise ConfigurationError(
                f"{len(ledger_roots)} ledgerDirectories but {len(index_roots)} indexDirectories: with DbLedgerStorage "
                f"each ledger directory has one index directory"
            )
        options = self.options_for(runtime, configuration)
        pairs = zip(map(current, ledger_roots), map(current, index_roots), strict=True)
        layouts = [db_layout(runtime, options, *pair, accept_loss=self._accept_loss) for pair in pairs]
        super().__init__(runtime, configuration, options, layouts)

    def options_for(self, runtime: Runtime, config: ServerConfiguration) -> DirectoryOptions:
        return directory_options(config, memory_budget(runtime, config), len(config.ledgerDirectories))

    def _accept_loss(self) -> bool:
        if self._on_loss is None:
            return False
        self._on_loss()
        return True


def db_layout(
    runtime: Runtime, options: DirectoryOptions, logs: str, index: str, accept_loss: AcceptLoss = lambda: False
) -> Layout:
    def open_index() -> DbIndex:
        return open_db_index(runtime, index, logs, options.locations, options.ledgers, accept_loss=accept_loss)

    return Layout([logs], index, open_index)
