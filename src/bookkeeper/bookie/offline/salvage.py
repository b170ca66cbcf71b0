"""Salvages the entries that a bookie lacks from the entry logs of a disk that had failed.

An entry is copied only if its digest is valid and its ledger still needs it, even if its loss was accepted. The disk's
index is not used.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...config import ServerConfiguration
from ...errors import CorruptMetadata, CorruptStorageError, NoSuchLedger
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.lost_entries import lost_entries, with_lost_entries
from ...metadata.update import update_ledger
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import log_name
from ..repair.validation import belongs, verifier_for
from ..storage.engines import create_storage
from ..storage.entry_log.directories import list_logs
from ..storage.entry_log.reader import LogScan
from ..storage.storage import LedgerStorage

log = logging.getLogger(__name__)


class Salvaged(NamedTuple):
    entries: int
    left: list[int]
    """The ledgers of which only the old files keep entries: they lie past the end, or the metadata is unreadable."""


class _Ledger:
    def __init__(self, found: Versioned[LedgerMetadata], held: Sequence[int]) -> None:
        self.found, self.held = found, held
        self.verify, self.given_up = verifier_for(found.value), lost_entries(found.value) or ()


async def salvage(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    bookie_id: BookieId,
    paths: Sequence[str],
    show: Callable[[str], None],
) -> Salvaged:
    """Copy a stopped bookie's missing entries back into its storage from the entry logs in `paths`."""
    storage = create_storage(runtime, config)
    await storage.open()
    try:
        ledgers: dict[int, _Ledger | None] = {}
        left: set[int] = set()
        for ledger_id, entry_id, entry in _entries(runtime.files, paths, show):
            if ledger_id not in ledgers:
                ledgers[ledger_id] = await _load(driver, storage, ledger_id, left)
            if (ledger := ledgers[ledger_id]) is None or not 0 <= entry_id <= storage.max_entry_id:
                continue
            if _holds(ledger.held, entry_id) or ledger.verify(entry_id, entry) is not None:
                continue
            metadata = ledger.found.value
            if metadata.closed and entry_id > metadata.last_entry_id:
                left.add(ledger_id)
            elif storage.is_limbo(ledger_id) or entry_id in ledger.given_up or belongs(metadata, bookie_id, entry_id):
                while not storage.has_capacity(ledger_id, len(entry), 1):
                    await storage.flush()
                storage.add_entry(ledger_id, entry_id, entry)
        await storage.flush()
        count = 0
        for ledger in filter(None, ledgers.values()):
            held = await storage.held_entries(ledger.found.value.ledger_id)
            count += len(held) - len(ledger.held)  # the logs can hold several copies of an entry
            await _revoke_loss(driver, bookie_id, ledger.found, held)
        return Salvaged(count, sorted(left))
    finally:
        await storage.close()


async def _load(driver: MetadataDriver, storage: LedgerStorage, ledger_id: int, unreadable: set[int]) -> _Ledger | None:
    """Return None for a ledger that needs no entries. One that is still being written may have reused an old id."""
    if ledger_id >= 0 and storage.ledger_exists(ledger_id):
        try:
            found = await driver.ledgers.read(ledger_id, fresh=True)
            if found.value.closed or storage.is_limbo(ledger_id) or storage.is_fenced(ledger_id):
                return _Ledger(found, await storage.held_entries(ledger_id))
        except CorruptMetadata:
            unreadable.add(ledger_id)
        except NoSuchLedger:
            pass
    return None


async def _revoke_loss(
    driver: MetadataDriver, bookie_id: BookieId, found: Versioned[LedgerMetadata], held: Sequence[int]
) -> None:
    """Let repair replicate the entries that had been given up, and are held again."""

    def outdated(record: LedgerMetadata) -> bool:
        return any(_holds(held, each) for each in lost_entries(record) or ())

    def revoked(record: LedgerMetadata) -> LedgerMetadata:
        return with_lost_entries(record, (each for each in lost_entries(record) or () if not _holds(held, each)))

    if outdated(found.value):
        ledger_id, bookies = found.value.ledger_id, sorted({bookie_id}.union(*found.value.ensembles.values()))
        await driver.underreplication.mark(ledger_id, bookies)  # in case of a crash after the update
        with suppress(NoSuchLedger):
            await update_ledger(driver.ledgers, ledger_id, found, outdated, revoked)
            await driver.underreplication.mark(ledger_id, bookies)  # a worker may have removed it meanwhile


def _holds(held: Sequence[int], entry_id: int) -> bool:
    index = bisect_left(held, entry_id)
    return index < len(held) and held[index] == entry_id


def _entries(files: Files, paths: Sequence[str], show: Callable[[str], None]) -> Iterator[tuple[int, int, bytes]]:
    for directory in paths:
        for log_id in list_logs(files, directory):
            show(path := f"{directory}/{log_name(log_id)}")
            try:
                with files.open(path) as file:
                    scan = LogScan(file, log_id)
                    for record in scan.records():
                        yield record.ledger_id, record.entry_id, scan.entry(record)
            except (CorruptStorageError, OSError) as error:
                log.warning("skipping the rest of %s: %s", path, error)
