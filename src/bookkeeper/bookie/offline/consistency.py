"""Verifies a stopped bookie's entries and index without changing them (spec bookie-storage §12.6).

It uses the same checks as the scrubber (`storage.verification`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import Any, NamedTuple

from ...config import ServerConfiguration
from ...errors import BookieError, CorruptStorageError
from ...runtime import KeyValueStore, Runtime
from ..file_names import LEDGERS, LOCATIONS, current
from ..host.directories import Directories
from ..memory_budget import memory_budget
from ..storage.db_storage import directory_options
from ..storage.engines import SORTED, engine_on_disk
from ..storage.entry_log.directories import LogDirectories
from ..storage.flusher import DirectoryOptions
from ..storage.index import fences, ledger_data
from ..storage.index.api import IndexDamagedError, StorageIndex
from ..storage.index.db import DbIndex
from ..storage.interleaved import log_paths, open_file_index
from ..storage.verification import Damage, Verifier, examine

PART = 1024
"""The maximum number of entries verified per batch."""


class VerifiedBatch(NamedTuple):
    """The result of verifying one batch of a ledger's entries."""

    ledger_id: int
    entries: int
    damage: list[Damage]


class IndexRecords(NamedTuple):
    """The result of `check_index`: how many ledgers the `ledgers` database lists, and which are damaged."""

    ledgers: int
    damaged: list[int]
    """The ids of the ledgers whose records cannot be decoded."""


def options_of(runtime: Runtime, config: ServerConfiguration) -> DirectoryOptions:
    """The storage options that the bookie itself would use."""
    return directory_options(config, memory_budget(runtime, config), len(config.ledgerDirectories))


def require_databases(runtime: Runtime, config: ServerConfiguration) -> None:
    """Raise `BookieError` on Sorted or Interleaved storage. For commands that work only with DbLedgerStorage."""
    if engine_on_disk(runtime.files, config) == SORTED:
        raise BookieError(
            "this bookie uses Sorted or Interleaved storage, not DbLedgerStorage: use `bookkeeper shell "
            "localconsistencycheck` and `bookkeeper shell regenerate-interleaved-storage-index-file`"
        )


def index_roots(config: ServerConfiguration) -> list[tuple[str, str]]:
    """Return a (ledger path, index path) pair for each ledger directory. Both are paths of `current` subdirectories."""
    places = Directories.of(config)
    return [(current(ledger), current(index)) for ledger, index in zip(places.ledger, places.index, strict=True)]


def check_index(runtime: Runtime, index_path: str, on_record: Callable[[int], None]) -> IndexRecords:
    """Check that each record in the `ledgers` database decodes. Blocks. Raises `CorruptStorageError` if the database
    won't open, or its packed fences are damaged."""
    store = opened(runtime, index_path, LEDGERS, {"read_only": True})
    ledgers, damaged = 0, []
    try:
        for key, value in store.iterate(b"", ledger_data.END_OF_RECORDS):
            ledger_id = ledger_data.ledger_of_key(key)
            on_record(ledger_id)
            ledgers += 1
            try:
                ledger_data.decode(value)
            except CorruptStorageError:
                damaged.append(ledger_id)
        fences.load(store)
    finally:
        store.close()
    return IndexRecords(ledgers, damaged)


def check_storage(
    runtime: Runtime, config: ServerConfiguration, verifier_for: Callable[[int], Verifier]
) -> Iterator[VerifiedBatch]:
    """Verify every indexed entry of a stopped bookie, with any storage engine. Blocks.

    A damaged index file is reported as damage to entry -1 of its ledger.
    """
    if engine_on_disk(runtime.files, config) != SORTED:
        for ledger_path, index_path in index_roots(config):
            yield from check_entries(runtime, config, ledger_path, index_path, verifier_for)
        return
    with closing(open_file_index(runtime, config, inspect=True)) as index:
        for ledger_id in sorted(index.load()):
            try:
                yield from _ledger(runtime, index, log_paths(config), ledger_id, verifier_for(ledger_id))
            except IndexDamagedError as error:
                yield VerifiedBatch(ledger_id, 0, [Damage(-1, str(error))])


def check_entries(
    runtime: Runtime,
    config: ServerConfiguration,
    ledger_path: str,
    index_path: str,
    verifier_for: Callable[[int], Verifier],
) -> Iterator[VerifiedBatch]:
    """Read and verify every entry of one DbLedgerStorage directory, yielding the results in batches. Blocks.

    `verifier_for` returns the verifier for a ledger id. Raises `CorruptStorageError` if an index cannot be read, or
    `BookieError` if a running bookie has the index open.
    """
    options = options_of(runtime, config)
    store = opened(runtime, index_path, LEDGERS, options.ledgers)
    try:
        keys = (key for key, _ in store.iterate(b"", ledger_data.END_OF_RECORDS))
        ledgers = sorted({ledger_data.ledger_of_key(key) for key in keys})
        index = DbIndex(opened(runtime, index_path, LOCATIONS, options.locations), store)
        try:
            for ledger_id in ledgers:
                yield from _ledger(runtime, index, [ledger_path], ledger_id, verifier_for(ledger_id))
        finally:
            index.close()
    finally:
        store.close()


def _ledger(
    runtime: Runtime, index: StorageIndex, paths: list[str], ledger_id: int, verify: Verifier
) -> Iterator[VerifiedBatch]:
    after: int | None = 0
    while after is not None:
        found = examine(
            index, runtime.files, LogDirectories(runtime.files, paths), runtime.give_way, ledger_id, after, PART, verify
        )
        yield VerifiedBatch(ledger_id, found.entries, [*found.damage])
        after = found.next_id


def opened(runtime: Runtime, index_path: str, name: str, options: Mapping[str, Any]) -> KeyValueStore:
    """Open an existing index database, without creating an empty one. Blocks.

    Raises `CorruptStorageError` if there is none or it is damaged, `BookieError` if another process has it open,
    `OSError`.
    """
    path = f"{index_path}/{name}"
    if not runtime.files.exists(f"{path}/CURRENT"):
        raise CorruptStorageError(f"there is no database {path}")
    try:
        return runtime.open_key_value(path, options)
    except OSError as error:
        if f"{path}/LOCK" in str(error):
            raise BookieError(f"another process has {path} open: stop the bookie first") from error
        raise
