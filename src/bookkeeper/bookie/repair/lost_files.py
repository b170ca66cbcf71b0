"""Detects at startup that a bookie's files are missing, whatever its cookies say.

Operators can delete, generate and copy cookies, so a valid cookie does not prove that the data is there. A bookie that
has served has an index, a journal in each journal directory, and a checkpoint mark or DIRTY file in each ledger
directory. If one is missing, the bookie is new or has lost data. It cannot tell which, and treats both alike. A
damaged database of ledger attributes counts as missing, because it is the only record of fences or limbo.

Opening the storage and the journals creates these files again, so the loss is first recorded on disk
(`dirty.record_loss`). That record stays until the affected ledgers are fenced or in limbo.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import closing

from ...config import ServerConfiguration
from ...errors import CorruptStorageError
from ...runtime import Files, Runtime
from ..file_names import LABEL_FILE, LEDGERS, LOCATIONS, RESERVED_INODES, VERSION_FILE, current, journal_ids
from ..host.directories import Directories
from ..memory_budget import memory_budget
from ..storage import interleaved
from ..storage.db_storage import directory_options
from ..storage.engines import DB, choose_engine, has_database, lost_indexes, remove_stale_catalog
from ..storage.entry_log.writer import list_logs
from ..storage.index import fences
from ..storage.index.rebuild import rebuild_locations
from ..storage.index_files.catalog import CATALOG, find_catalog
from . import ledger_index
from .takeover import java_ran_last

log = logging.getLogger(__name__)


def emptied_directories(files: Files, config: ServerConfiguration, directories: Directories) -> list[str]:
    """List the directories that are new or were wiped: those without their journal, ledger data or index. Blocks."""
    emptied = [root for root in directories.journal if not journal_ids(files.listdir(current(root)))]
    emptied += [root for root in directories.ledger if _is_blank(files, current(root))]
    emptied += lost_indexes(files, config, choose_engine(files, config).chosen)
    return list(dict.fromkeys(emptied))


def damaged_indexes(runtime: Runtime, config: ServerConfiguration, directories: Directories) -> list[str]:
    """List the index directories whose `ledgers` database or catalog is damaged. Blocks, and changes nothing."""
    files, damaged = runtime.files, []
    name = LEDGERS if choose_engine(files, config).chosen == DB else CATALOG
    for root in directories.index:
        path = f"{current(root)}/{name}"
        if not files.exists(path) or files.exists(f"{path}.ready"):
            continue
        if name == CATALOG and not files.exists(f"{path}/CURRENT") and java_ran_last(files, config):
            continue  # a crash interrupted its creation
        try:
            with closing(runtime.open_key_value(path, {"read_only": True, "must_exist": True})) as store:
                for _ in store.iterate(b"", b"\xff" * 9):  # tables are verified as they are read
                    pass
                fences.load(store)
        except CorruptStorageError as error:
            log.error("%s; rebuilding %s and checking all its ledgers", error, path)
            damaged.append(root)
        except OSError as error:
            log.info("cannot check %s; opening the storage will deal with that: %s", path, error)
    return damaged


def reconcile_indexes(
    runtime: Runtime,
    config: ServerConfiguration,
    directories: Directories,
    rolled_back: Collection[str] = (),
    damaged: Collection[str] = (),
) -> None:
    """Rebuild any index that is missing or `damaged`, or whose entry logs are missing. Blocks. Safe to rerun.

    Garbage collection would delete logs without an index, and they may hold the last copy of an entry. An index without
    logs would make lost entries look present. An index is also rebuilt if it and its logs are on different disks and
    one was reverted to a snapshot (`rolled_back`). What cannot be read of a log counts as lost too, because all ledgers
    are about to be checked. Raises `CorruptStorageError`, `OSError`.
    """
    files = runtime.files
    if choose_engine(files, config).chosen != DB:
        roots = {*directories.ledger, *directories.index}
        catalog_dir = find_catalog(files, interleaved.index_paths(config))
        if catalog_dir is not None and (damaged or (len(roots) > 1 and not roots.isdisjoint(rolled_back))):
            files.remove_tree(f"{catalog_dir}/{CATALOG}")  # without it, all index files are rebuilt
        interleaved.reconcile(runtime, config, lambda path: log.info("reading %s", path))
        return
    remove_stale_catalog(files, config)
    options = directory_options(config, memory_budget(runtime, config), len(directories.ledger))
    for logs, index in zip(map(current, directories.ledger), map(current, directories.index), strict=True):
        has_ledgers, has_locations = (has_database(files, index, name) for name in (LEDGERS, LOCATIONS))
        outdated = logs != index and not {logs, index}.isdisjoint(map(current, rolled_back))
        has_logs = bool(list_logs(files, logs))
        found: ledger_index.Found = {}
        if index in map(current, damaged) or (has_logs and (outdated or not (has_ledgers and has_locations))):
            log.warning("the index in %s is missing or outdated; rebuilding it from the logs in %s", index, logs)
            ledger_index.scan_logs(runtime, logs, found, lambda path: log.info("reading %s", path), accept_loss=True)
            ledger_index.write_index(runtime, index, options.ledgers, found, limbo=False, flags=0)
        if has_logs != has_locations or (has_logs and outdated):
            rebuild_locations(runtime, index, logs, options.locations, found, accept_loss=True)


def _is_blank(files: Files, path: str) -> bool:
    return all(
        name in (VERSION_FILE, LABEL_FILE, RESERVED_INODES) or name.endswith(".tmp") for name in files.listdir(path)
    )
