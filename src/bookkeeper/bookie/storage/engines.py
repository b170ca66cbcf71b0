"""Chooses the storage engine from the settings and the files on disk (spec bookie-server §5.4).

Cookies do not record the engine. A wrong engine sees no data, and its garbage collection then deletes the entry logs.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ...runtime import Files, Runtime
from ..file_names import FENCE_MARKER, LEDGERS, LOCATIONS, current
from .db_storage import DbLedgerStorage
from .index_files.catalog import CATALOG, find_catalog
from .index_files.format import list_files
from .interleaved import InterleavedLedgerStorage, SortedLedgerStorage, index_paths, is_index_lost, log_paths
from .storage import LedgerStorage

log = logging.getLogger(__name__)

DB = DbLedgerStorage.name
INTERLEAVED = InterleavedLedgerStorage.name
SORTED = SortedLedgerStorage.name

ENGINES: dict[str, type[DbLedgerStorage | InterleavedLedgerStorage]] = {
    DB: DbLedgerStorage,
    INTERLEAVED: InterleavedLedgerStorage,
    SORTED: SortedLedgerStorage,
}

CONVERSION = "CONVERSION"
"""The name of the file in the first ledger directory that marks an unfinished change of storage engine."""

DATABASES = (LEDGERS, LOCATIONS)
EXPLICIT_LAC_JOURNAL = 6


class EngineChoice(NamedTuple):
    """Which storage engine this bookie will use, and the facts behind that choice. Class names are unqualified."""

    on_disk: str | None
    """The storage engine whose index is on disk, if any. SortedLedgerStorage and InterleavedLedgerStorage share a
    format, which is reported as Sorted unless the settings select Interleaved."""
    chosen: str
    java: str
    """The storage engine that a Java bookie would use with the same configuration file."""
    warning: str | None


def java_class(name: str) -> str:
    """The engine's fully qualified Java class name, which both implementations accept as `ledgerStorageClass`."""
    return f"org.apache.bookkeeper.bookie.{'storage.ldb.' if name == DB else ''}{name}"


def convert_command(target: str) -> str:
    if target == DB:
        return "`bookkeeper shell convert-to-db-storage`"
    return "`bookkeeper shell convert-to-interleaved-storage`"


def choose_engine(files: Files, config: ServerConfiguration) -> EngineChoice:
    """Select the storage engine from the settings and the files on disk. Blocks, and changes nothing.

    Directories may be missing. Raises `ConfigurationError` if the settings contradict the disk or each other.
    """
    java = _configured(config)
    on_disk = engine_on_disk(files, config)
    if on_disk == SORTED and java == INTERLEAVED:
        on_disk = INTERLEAVED
    if config.ledgerStorageClass is None:
        chosen = on_disk or (java if _java_can_join(config) and unsupported_setting(config) is None else DB)
    elif on_disk is None or on_disk == java:
        chosen = java
    else:
        raise ConfigurationError(
            f"ledgerStorageClass is {java}, which would not see the data: {', '.join(index_paths(config))} holds the "
            f"index of {DB if on_disk == DB else f'{SORTED} or {INTERLEAVED}'}. Set "
            f"ledgerStorageClass={java_class(on_disk)}, or run {convert_command(java)}"
        )
    if chosen != DB and (problem := unsupported_setting(config)):
        conversion = f" after {convert_command(DB)}" if on_disk else ""
        raise ConfigurationError(f"{problem}: change that, or set ledgerStorageClass={java_class(DB)}{conversion}")
    warning = None
    if chosen != java and _java_can_join(config):
        warning = (
            f"ledgerStorageClass is not set, and this bookie uses {chosen}. A Java bookie would use {java} and "
            f"destroy the data. Add this line to the settings: ledgerStorageClass={java_class(chosen)}"
        )
    return EngineChoice(on_disk, chosen, java, warning)


def engine_on_disk(files: Files, config: ServerConfiguration) -> str | None:
    """Detect the storage engine from the index on disk: `DB`, `SORTED` (a file per ledger) or None. Blocks.

    Raises `ConfigurationError` if both kinds of index exist, or a conversion is unfinished.
    """
    for marker in (f"{path}/{CONVERSION}" for path in log_paths(config)):
        if files.exists(marker):
            raise ConfigurationError(
                f"a conversion of the storage is unfinished ({marker}): run {convert_command(DB)} or "
                f"{convert_command(SORTED)}, whichever engine this bookie should have"
            )
    paths = index_paths(config)
    database = next((f"{path}/{name}" for path in paths for name in DATABASES if has_database(files, path, name)), None)
    index_file = next((found for path in paths for _, found in list_files(files, path)), None)
    if database and index_file:
        raise ConfigurationError(
            f"{database} belongs to {DB}, but {index_file} to {SORTED} or {INTERLEAVED}, so either engine would miss "
            'data. If Java\'s conversion was interrupted, finish it with Java. Otherwise see "Files of two engines" '
            "in docs/reference/storage.md"
        )
    if database:
        return DB
    return SORTED if index_file or find_catalog(files, paths) else None


def unsupported_setting(config: ServerConfiguration) -> str | None:
    """The reason why the Sorted and Interleaved engines are unsafe with these settings; None if they are safe."""
    if not config.journalWriteData:
        return f"journalWriteData=false needs {DB}, because index files cannot tell Java which entries a crash lost"
    if config.fileInfoFormatVersionToWrite == 0 and config.journalFormatVersionToWrite >= EXPLICIT_LAC_JOURNAL:
        return "fileInfoFormatVersionToWrite=0 cannot store the explicit LACs of journalFormatVersionToWrite=6"
    return None


def _configured(config: ServerConfiguration) -> str:
    name = SORTED if config.ledgerStorageClass is None else config.ledgerStorageClass.rpartition(".")[2]
    if name not in ENGINES:
        raise ConfigurationError(
            f"ledgerStorageClass={config.ledgerStorageClass} is unknown: known classes are {', '.join(ENGINES)}"
        )
    return INTERLEAVED if name == SORTED and not config.sortedLedgerStorageEnabled else name


def _java_can_join(config: ServerConfiguration) -> bool:
    if config.metadataServiceUri:
        return not config.metadataServiceUri.lower().startswith(("sqlite", "memory"))
    return bool(config.zkServers)


def has_database(files: Files, index_path: str, name: str) -> bool:
    return files.exists(f"{index_path}/{name}") or files.exists(f"{index_path}/{name}.ready")


def lost_indexes(files: Files, config: ServerConfiguration, engine: str) -> list[str]:
    """The configured index directories from which the index of storage engine `engine` is missing. Blocks."""
    roots = config.indexDirectories or config.ledgerDirectories
    if engine != DB:
        return list(roots) if is_index_lost(files, config) else []
    if has_packed_fences(files, config) and find_catalog(files, index_paths(config)):
        return list(roots)  # Java's conversion has not copied the packed fences
    return [root for root in roots if not all(has_database(files, current(root), name) for name in DATABASES)]


def has_packed_fences(files: Files, config: ServerConfiguration) -> bool:
    """Whether a journal directory has the marker of packed fences (`host.fence_marker`). Blocks."""
    return any(files.exists(f"{current(root)}/{FENCE_MARKER}") for root in config.journalDirectories)


def remove_stale_catalog(files: Files, config: ServerConfiguration) -> None:
    """Remove the catalog that Java's conversion to DbLedgerStorage leaves, as Java might convert back. Blocks."""
    if stale := find_catalog(files, index_paths(config)):
        files.remove_tree(f"{stale}/{CATALOG}")


def create_storage(runtime: Runtime, config: ServerConfiguration) -> LedgerStorage:
    """Choose the storage engine and create it, without opening it. Blocks. Raises `ConfigurationError`."""
    choice = choose_engine(runtime.files, config)
    reason = "ledgerStorageClass" if config.ledgerStorageClass else "found on disk" if choice.on_disk else "default"
    log.info("storage engine: %s (%s)", choice.chosen, reason)
    if choice.warning:
        log.warning("%s", choice.warning)
    if choice.on_disk == DB and not has_packed_fences(runtime.files, config):  # else it is the evidence of their loss
        remove_stale_catalog(runtime.files, config)
    return ENGINES[choice.chosen](runtime, config)
