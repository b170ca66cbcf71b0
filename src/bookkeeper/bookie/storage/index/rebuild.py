"""Rebuilds the location index from the entry logs, after damage or at an operator's request.

The logs hold every flushed entry, and replay restores the rest afterwards. For each ledger in the `ledgers` database,
an entry's last copy in the logs wins, because compaction and repeated adds only write to newer logs.

The rebuild fails if synced records of a log cannot be read, because the index would report them as absent. A caller
that puts the ledgers in limbo can `accept_loss`. Records beyond a log's extent are ignored. An unsealed log without an
extent may end in a torn write. A torn copy can then be indexed, and is caught by its digest.

The new index is built in `locations.new`, and renamed to `locations.ready` once it is durable. It then replaces the old
one, which is kept as `locations.damaged`. The next start completes an interrupted replacement.

A damaged `ledgers` database counts as data loss, because it is the only record of fences (`repair.lost_files`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice
from typing import Any

from ....errors import CorruptStorageError
from ....runtime import KeyValueStore, Runtime
from ...file_names import LOCATIONS, log_name
from ..entry_log.reader import LogRecord
from ..entry_log.rebuilding import log_records
from ..entry_log.writer import list_logs
from ..packing import INDEX_CHUNK
from .locations import LocationIndex

log = logging.getLogger(__name__)

AcceptLoss = Callable[[], bool]
"""Decides whether a rebuild may omit the unreadable part of a log. Before it agrees, it durably arranges that all
ledgers enter limbo."""


def open_locations(
    runtime: Runtime,
    index_path: str,
    logs_path: str,
    options: Mapping[str, Any],
    ledgers: Callable[[], Collection[int]],
    accept_loss: AcceptLoss,
) -> KeyValueStore:
    """Open the location index, rebuilding it if it is damaged. Blocks.

    `ledgers` returns the ids of the ledgers to index. Raises `CorruptStorageError` if the rebuild fails, or `OSError`.
    """
    path = f"{index_path}/{LOCATIONS}"
    install_replacement(runtime, index_path, LOCATIONS)
    was_used = runtime.files.exists(path) and bool(list_logs(runtime.files, logs_path))
    try:
        return runtime.open_key_value(path, {**options, "must_exist": was_used})
    except CorruptStorageError as error:
        log.error("%s. Rebuilding it from the entry logs in %s", error, logs_path)
    try:
        count = rebuild_locations(runtime, index_path, logs_path, options, ledgers())
    except CorruptStorageError:
        if not accept_loss():
            raise
        count = rebuild_locations(runtime, index_path, logs_path, options, ledgers(), accept_loss=True)
    log.warning("rebuilt %s with %d entries; the old index is kept as %s.damaged", path, count, path)
    return runtime.open_key_value(path, options)


def rebuild_locations(
    runtime: Runtime,
    index_path: str,
    logs_path: str,
    options: Mapping[str, Any],
    ledgers: Collection[int],
    progress: Callable[[str], None] = lambda _: None,
    *,
    accept_loss: bool = False,
) -> int:
    """Rebuild the location index from the entry logs, damaged or not. Returns the number of records indexed. Blocks.

    `progress` is called with the path of each log. The bookie must be stopped. Raises like `open_locations`.
    """
    index = LocationIndex(create_replacement(runtime, f"{index_path}/{LOCATIONS}", options))
    count = 0
    try:
        for log_id in list_logs(runtime.files, logs_path):
            progress(path := f"{logs_path}/{log_name(log_id)}")
            records = log_records(runtime.files, path, log_id, synced=True, accept_loss=accept_loss)
            count += _fill(index, records, ledgers, runtime.give_way)
        index.sync()
    finally:
        index.close()
    install_replacement(runtime, index_path, LOCATIONS, ready=True)
    return count


def create_replacement(runtime: Runtime, path: str, options: Mapping[str, Any]) -> KeyValueStore:
    """Create an empty database that will replace the one at `path`. Blocks. Raises `OSError`."""
    if runtime.files.exists(f"{path}.new"):
        runtime.files.remove_tree(f"{path}.new")
    return runtime.open_key_value(f"{path}.new", options)


def install_replacement(runtime: Runtime, index_path: str, name: str, *, ready: bool = False) -> None:
    """Replace an index database with its rebuilt copy, keeping the old one. Blocks. Raises `OSError`.

    Pass `ready` once the new database is complete and closed. Otherwise this only resumes an interrupted replacement.
    """
    files, path = runtime.files, f"{index_path}/{name}"
    if ready:
        files.rename(f"{path}.new", f"{path}.ready")
        files.fsync_dir(index_path)
    if not files.exists(f"{path}.ready"):
        return
    if files.exists(path):
        if files.exists(f"{path}.damaged"):
            files.remove_tree(f"{path}.damaged")
        files.rename(path, f"{path}.damaged")
        files.fsync_dir(index_path)
    files.rename(f"{path}.ready", path)
    files.fsync_dir(index_path)


def _fill(
    index: LocationIndex, records: Iterator[LogRecord], ledgers: Collection[int], give_way: Callable[[], None]
) -> int:
    """Index the given ledgers' records. Returns their number, including duplicates."""
    count = 0
    while part := list(islice(records, INDEX_CHUNK)):
        places = [(found.ledger_id, found.entry_id, found.location) for found in part if found.ledger_id in ledgers]
        index.put(places)
        count += len(places)
        give_way()
    return count
