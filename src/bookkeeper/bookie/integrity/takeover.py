"""Checks index files that Java wrote, at the first start after it (spec bookie-storage §7.9).

Those files have no checksum yet, so lost slots look like entries that were never stored. Reads would deny the entries,
and compaction would discard them. Scanning every entry log would take hours, so the metadata selects the suspects:
ledgers with fewer entries than this bookie should have, and ledgers whose end is unknown. The ledger maps select the
logs to scan for them.

The check runs after replay and before any background work, so nothing else uses the index.
"""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import chain

from ...config import ServerConfiguration
from ...errors import CorruptMetadata, CorruptStorageError, NoSuchLedger
from ...metadata.api import MetadataDriver
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Files, Runtime
from ...types import BookieId, LedgerState
from ..file_names import mark_name
from ..storage.api import LedgerStorage
from ..storage.compaction import measure
from ..storage.engines import DB, choose_engine
from ..storage.index_files.index import FileIndex
from ..storage.index_files.repair import scan_log
from ..storage.interleaved import JAVA_MARK_SIZE, log_paths
from . import duties
from .protection import METADATA_READS, restore_key

log = logging.getLogger(__name__)

MARKER = "INDEX_UNCHECKED"
SCAN_BYTES = 2 << 30
"""Bounds the delay at startup. It does not apply to `Suspicion.EMPTY`."""


class Suspicion(IntEnum):
    """Why a ledger's logs are scanned, weakest reason first."""

    NONE = 0
    OPEN = 1
    SHORT = 2
    """Also normal after the bookie missed some adds."""
    EMPTY = 3


def _marker(config: ServerConfiguration) -> str:
    return f"{log_paths(config)[0]}/{MARKER}"


def record_takeover(files: Files, config: ServerConfiguration) -> None:
    """Call before the first checkpoint, which overwrites the evidence that Java ran last. Blocks."""
    marks = (f"{path}/{mark_name(0, len(config.journalDirectories))}" for path in log_paths(config))
    after_java = any(files.exists(mark) and files.size(mark) <= JAVA_MARK_SIZE for mark in marks)
    if after_java and choose_engine(files, config).chosen != DB:
        files.write_atomically(_marker(config), b"")


async def check_index(
    runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, storage: LedgerStorage, bookie_id: BookieId
) -> None:
    """Restore lost slots in a flushed storage. After an error or a crash, the next start repeats this."""
    directory = storage.directories[0]
    index = directory.locations
    if not isinstance(index, FileIndex) or not runtime.files.exists(_marker(config)):
        return
    log.info("checking the index files that Java wrote")
    worker = runtime.workers("index-check")
    try:
        await worker.submit(index.verify_all)
        logs = await worker.submit(_ledgers_by_log, runtime, index)
        ledger_ids = sorted(set(chain.from_iterable(logs.values())) - index.table.incomplete)
        suspects: dict[int, Suspicion] = {}
        for start in range(0, len(ledger_ids), METADATA_READS):
            records = await _read_metadata(driver, ledger_ids[start : start + METADATA_READS])
            found = await worker.submit(_find_suspects, index, records, bookie_id)
            for ledger_id in found:
                restore_key(storage, ledger_id, records[ledger_id].password)
                if records[ledger_id].state is not LedgerState.OPEN:  # a lost file may have held a fence
                    storage.set_fenced(ledger_id)
            suspects |= found
        await storage.flush()
        await worker.submit(_scan, runtime, index, logs, suspects)
    finally:
        await worker.close()
        for ledger in directory.index.ledgers.values():
            ledger.last_indexed = None
    await storage.flush()
    runtime.files.unlink(_marker(config))


def _ledgers_by_log(runtime: Runtime, index: FileIndex) -> dict[int, array[int]]:
    logs, found = index.table.options.logs, {}
    for log_id in logs.sizes():
        try:
            found[log_id] = array("q", measure(runtime.files, logs.path(log_id), log_id, runtime.give_way))
        except (CorruptStorageError, OSError) as error:
            log.warning("cannot compare %s with the index: %s", logs.path(log_id), error)
    return found


async def _read_metadata(driver: MetadataDriver, ledger_ids: Sequence[int]) -> dict[int, LedgerMetadata]:
    results = await asyncio.gather(*map(driver.ledgers.read, ledger_ids), return_exceptions=True)
    records = {}
    for ledger_id, result in zip(ledger_ids, results, strict=True):
        if not isinstance(result, BaseException):
            records[ledger_id] = result.value
        elif isinstance(result, CorruptMetadata):
            log.warning("cannot check the index file of ledger %d: %s", ledger_id, result)
        elif not isinstance(result, NoSuchLedger):
            raise result
    return records


def _find_suspects(index: FileIndex, records: Mapping[int, LedgerMetadata], bookie: BookieId) -> dict[int, Suspicion]:
    suspects = {}
    for ledger_id, metadata in records.items():
        if not duties.names(metadata, bookie):
            continue
        last = index.last(ledger_id)
        if last is None:
            suspects[ledger_id] = Suspicion.EMPTY
            continue
        stop = duties.end(metadata) if metadata.closed else max(duties.end(metadata), last[0] + 1)
        if index.count(ledger_id, stop) < duties.count(metadata, bookie, stop):
            suspects[ledger_id] = Suspicion.SHORT
        elif not metadata.closed:
            suspects[ledger_id] = Suspicion.OPEN
    return suspects


def _scan(
    runtime: Runtime, index: FileIndex, logs: Mapping[int, Sequence[int]], suspects: Mapping[int, Suspicion]
) -> None:
    """The logs with the strongest suspicion go first, and among those the newest."""
    directories, budget = index.table.options.logs, SCAN_BYTES
    sizes = directories.sizes()
    ranked = [(max((suspects.get(each, 0) for each in held), default=0), log_id) for log_id, held in logs.items()]
    unchecked: set[int] = set()
    for suspicion, log_id in sorted(ranked, reverse=True):
        if suspicion == Suspicion.NONE or (budget <= 0 and suspicion != Suspicion.EMPTY):
            unchecked.update(each for each in logs[log_id] if each in suspects)
            continue
        budget -= sizes[log_id]
        path = directories.path(log_id)
        log.info("reading %s", path)
        with runtime.files.open(path) as file:
            file.fdatasync()  # Java may have been killed before it did
        for ledger_id, places in scan_log(runtime, path, log_id, suspects)[0].items():
            if restored := index.fill_empty(ledger_id, places):
                log.warning("added %d entries from %s to %s", restored, path, index.table.path(ledger_id))
    if unchecked:
        log.warning(
            "%d open or incomplete ledgers were compared with only some of their entry logs. If you suspect damage, "
            "stop the bookie and run `bookkeeper shell regenerate-interleaved-storage-index-file -l %s`",
            len(unchecked),
            ",".join(map(str, sorted(unchecked))),
        )
