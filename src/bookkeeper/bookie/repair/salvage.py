"""Moves entries from a bookie's old files (`host.old_files`) into its storage (spec bookie-server §1.14).

Salvage works on one entry log at a time, newest first: it stores the intact entries that are missing, flushes, and
deletes the log. It therefore needs no more free space than one log. A log is deleted only if all of it was read, and
each intact entry in it is readable in the storage or would have been removed by garbage collection.

An old log can also hold a deleted ledger whose id is in use again. The folder's location index tells them apart.
Without one, only ids that are known to exist are taken. All doubtful entries wait for an operator's `thorough` run.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import groupby
from typing import NamedTuple

from ...errors import CorruptMetadata, CorruptStorageError, NoLedgerError, NoSuchLedger
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.cluster_state.lost_entries import lost_entries, with_lost_entries
from ...metadata.cluster_state.tier_record import with_damaged_upload
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.update import update_ledger
from ...runtime import Runtime, Workers
from ...types import BookieId
from ..file_names import LOCATIONS, log_name
from ..storage.entry_log.directories import list_logs
from ..storage.entry_log.format import offset_of
from ..storage.entry_log.reader import SCAN_READ, LogRecord, LogScan
from ..storage.index.locations import LocationIndex
from ..storage.storage import LedgerStorage
from .assignment import end_id
from .restore import Restorer
from .validation import belongs, verifier_for

log = logging.getLogger(__name__)

BATCH_BYTES = 1 << 20
READ_ONLY = {"read_only": True, "must_exist": True}


class Verdict(Enum):
    """What to do with an old entry that the storage lacks."""

    STORE = auto()
    KEEP = auto()
    """Its log must stay."""
    SURPLUS = auto()


class Rules(NamedTuple):
    """What a run may do."""

    may_write: Callable[[], Awaitable[bool]]
    may_drop: Callable[[], Awaitable[bool]]
    """Whether surplus entries may be deleted, which is not so after a restore of the metadata store."""
    thorough: bool = False


class OldEntry(NamedTuple):
    ledger_id: int
    entry_id: int
    data: bytes
    indexed: bool | None
    """Whether the folder's index points at this copy; None without an index."""


class Situation(NamedTuple):
    """Everything that decides about a ledger's old entries."""

    found: Versioned[LedgerMetadata] | None
    exists: bool
    """Whether the storage has the ledger."""
    limbo: bool
    fenced: bool
    at_risk: bool
    """Whether its record is unreadable, it is marked as under-replicated, or another of its bookies is down."""


class _Ledger:
    def __init__(self, situation: Situation, held: Sequence[int]) -> None:
        self.situation, self.held = situation, held
        self.verify = verifier_for(situation.found.value) if situation.found else None
        self.given_up = (situation.found and lost_entries(situation.found.value)) or ()


@dataclass(slots=True)
class _Reading:
    """The result of reading one log."""

    kept: dict[int, Situation] = field(default_factory=dict)
    """The ledgers that need the log, until their situation changes."""
    unwritten: bool = False
    surplus: bool = False
    damaged: bool = False
    offset: int = 0
    """The end of the last record that was found."""
    failed: bool = False
    """Whether a read error stopped it there."""


class Salvage:
    """Salvages the old files on one disk. `thread` makes all calls to that disk."""

    def __init__(
        self,
        runtime: Runtime,
        driver: MetadataDriver,
        storage: LedgerStorage,
        bookie_id: BookieId,
        thread: Workers,
        rules: Rules,
    ) -> None:
        self._runtime, self._files = runtime, runtime.files
        self._driver, self._storage, self._bookie_id = driver, storage, bookie_id
        self._thread, self._rules = thread, rules
        self._restorer = Restorer(storage)
        self._readings: dict[str, _Reading] = {}  # of the logs that stay
        self.entries = 0
        """The number of missing entries that were stored."""
        self.cut_short: set[int] = set()
        """The ledgers that were closed without some of those entries."""

    @property
    def kept_ledgers(self) -> set[int]:
        """The ledgers of which only the old files have some entries."""
        return {ledger_id for reading in self._readings.values() for ledger_id in reading.kept}

    async def drain(self, folder: str, *, delete: bool, show: Callable[[str], None] = lambda _: None) -> None:
        """Salvage a folder's entry logs, and `delete` those that are no longer needed. A log that stays is read again
        only when that can make a difference. Raises `BookKeeperError`, `OSError`."""
        for log_id in reversed(await self._thread.submit(list_logs, self._files, folder)):
            path = f"{folder}/{log_name(log_id)}"
            reading = self._readings.get(path)
            if reading and not (await self._is_outdated(path, reading) or (delete and await self._is_spent(reading))):
                continue
            show(path)
            reading = self._readings[path] = await self._read(folder, log_id)
            if delete and await self._is_spent(reading):
                await self._storage.flush()  # its entries may be only in the write cache
                await self._thread.submit(self._files.unlink, path)
                await self._thread.submit(self._files.fsync_dir, folder)  # its space is about to be used again
                del self._readings[path]

    async def _is_spent(self, reading: _Reading) -> bool:
        if reading.kept or reading.unwritten or reading.damaged or reading.failed:
            return False
        return not reading.surplus or await self._rules.may_drop()

    async def _is_outdated(self, path: str, reading: _Reading) -> bool:
        if reading.unwritten and await self._rules.may_write():
            return True
        if reading.failed and await self._thread.submit(self._is_readable, path, reading.offset):
            return True
        for ledger_id, situation in reading.kept.items():
            if await self._situation(ledger_id) != situation:
                return True
        return False

    async def _read(self, folder: str, log_id: int) -> _Reading:
        reading = _Reading()
        ledgers: dict[int, _Ledger] = {}
        batches = self._batches(folder, log_id, reading)
        restored = self._restorer.restored
        try:
            while (batch := await self._thread.submit(lambda: next(batches, None))) is not None:
                for ledger_id, entries in groupby(batch, lambda entry: entry.ledger_id):
                    if ledger_id not in ledgers:
                        ledgers[ledger_id] = _Ledger(await self._situation(ledger_id), await self._held(ledger_id))
                    await self._take(ledgers[ledger_id], list(entries), reading)
        except Exception:
            await self._thread.submit(batches.close)
            raise
        if self._restorer.restored > restored:
            await self._storage.flush()
        for ledger_id, ledger in ledgers.items():
            if ledger.situation.found and ledger.given_up:
                await self._storage.flush()
                await _revoke_loss(self._driver, self._bookie_id, ledger.situation.found, await self._held(ledger_id))
        return reading

    async def _take(self, ledger: _Ledger, entries: list[OldEntry], reading: _Reading) -> None:
        """Store those of a ledger's entries that are needed. Of two copies in one log, the later one prevails."""
        ledger_id = entries[0].ledger_id
        unreadable = await self._unreadable(ledger_id, [e.entry_id for e in entries if holds(ledger.held, e.entry_id)])
        missing = [each for each in entries if each.entry_id in unreadable or not holds(ledger.held, each.entry_id)]
        may_write = bool(missing) and await self._rules.may_write()
        for entry in missing:
            verdict = self._verdict(ledger, entry)
            if verdict is Verdict.SURPLUS:
                reading.surplus = True
            elif verdict is Verdict.STORE and not may_write:
                reading.unwritten = True
            elif verdict is Verdict.STORE and await self._restorer.store(ledger_id, entry.entry_id, entry.data):
                self.entries += 1
            else:
                reading.kept[ledger_id] = ledger.situation

    def _verdict(self, ledger: _Ledger, entry: OldEntry) -> Verdict:
        situation, entry_id = ledger.situation, entry.entry_id
        if situation.found is None or ledger.verify is None:  # garbage collection decides about a deleted ledger
            return Verdict.KEEP if situation.exists or situation.at_risk else Verdict.SURPLUS
        if not 0 <= entry_id <= self._storage.max_entry_id or ledger.verify(entry_id, entry.data) is not None:
            return Verdict.SURPLUS
        metadata = situation.found.value
        if metadata.closed and entry_id > metadata.last_entry_id and situation.exists:
            self.cut_short.add(entry.ledger_id)
            return Verdict.STORE  # no client reads it, but it may have been acknowledged and given up
        if situation.limbo or entry_id in ledger.given_up:
            certain = entry_id < end_id(metadata) if entry.indexed is None else entry.indexed
            return Verdict.STORE if certain or self._rules.thorough else Verdict.KEEP
        ended = metadata.closed or situation.fenced
        if situation.at_risk or (ended and belongs(metadata, self._bookie_id, entry_id)):
            return Verdict.STORE if ended and self._rules.thorough else Verdict.KEEP
        return Verdict.SURPLUS

    async def _situation(self, ledger_id: int) -> Situation:
        driver, storage, found = self._driver, self._storage, None
        try:
            found = await driver.ledgers.read(ledger_id, fresh=True)
            at_risk = await driver.underreplication.info(ledger_id) is not None
            for bookie in sorted(set().union(*found.value.ensembles.values()) - {self._bookie_id}):
                at_risk = at_risk or not await driver.registration.is_registered(bookie)
        except (NoSuchLedger, CorruptMetadata) as error:
            at_risk = isinstance(error, CorruptMetadata)
        exists = storage.ledger_exists(ledger_id)
        return Situation(found, exists, storage.is_limbo(ledger_id), storage.is_fenced(ledger_id), at_risk)

    async def _held(self, ledger_id: int) -> Sequence[int]:
        try:
            return await self._storage.held_entries(ledger_id)
        except NoLedgerError:
            return ()

    async def _unreadable(self, ledger_id: int, entry_ids: list[int]) -> set[int]:
        """Read these entries from the storage, because its index alone does not prove that they are there."""
        left, failed = sorted(set(entry_ids)), set()
        with suppress(NoLedgerError):
            while left:
                found = await self._storage.read_some(ledger_id, left, BATCH_BYTES)
                failed |= {each for each, entry in zip(left, found, strict=False) if isinstance(entry, Exception)}
                left = left[len(found) :]
        return failed.union(left)

    # --- on the disk's thread ---

    def _batches(self, folder: str, log_id: int, reading: _Reading) -> Generator[list[OldEntry], None, None]:
        """Yield a log's records, and note in `reading` why the rest cannot be read."""
        path, size = f"{folder}/{log_name(log_id)}", 0
        batch: list[OldEntry] = []
        try:
            with ExitStack() as stack:
                scan, index = LogScan(stack.enter_context(self._files.open(path)), log_id), self._index(folder, stack)
                for record in scan.synced_records():  # the journal had the others
                    reading.offset, data = offset_of(record.location) + record.size, scan.entry(record)
                    batch.append(OldEntry(record.ledger_id, record.entry_id, data, _indexed(index, record)))
                    if (size := size + record.size) > BATCH_BYTES:
                        yield batch
                        batch, size = [], 0
                reading.damaged = scan.damaged
        except (CorruptStorageError, OSError) as error:
            log.warning("cannot read the rest of %s, so it is kept: %s", path, error)
            reading.failed = isinstance(error, OSError)
            reading.damaged = not reading.failed
        yield batch

    def _index(self, folder: str, stack: ExitStack) -> LocationIndex | None:
        with suppress(CorruptStorageError):
            if self._files.exists(path := f"{folder}/{LOCATIONS}"):
                return LocationIndex(stack.enter_context(closing(self._runtime.open_key_value(path, READ_ONLY))))
        return None

    def _is_readable(self, path: str, offset: int) -> bool:
        with suppress(OSError), self._files.open(path) as file:
            file.pread(2 * SCAN_READ, max(0, offset - SCAN_READ))
            return True
        return False


def _indexed(index: LocationIndex | None, record: LogRecord) -> bool | None:
    with suppress(CorruptStorageError):
        if index is not None:
            return index.get(record.ledger_id, record.entry_id) == record.location
    return None


async def _revoke_loss(
    driver: MetadataDriver, bookie_id: BookieId, found: Versioned[LedgerMetadata], held: Sequence[int]
) -> None:
    """Let repair replicate the entries that had been given up, and are held again. An upload may lack them."""

    def outdated(record: LedgerMetadata) -> bool:
        return any(holds(held, each) for each in lost_entries(record) or ())

    def revoked(record: LedgerMetadata) -> LedgerMetadata:
        still_lost = (each for each in lost_entries(record) or () if not holds(held, each))
        return with_damaged_upload(with_lost_entries(record, still_lost))

    if outdated(found.value):
        ledger_id, bookies = found.value.ledger_id, sorted({bookie_id}.union(*found.value.ensembles.values()))
        await driver.underreplication.mark(ledger_id, bookies)  # in case of a crash after the update
        with suppress(NoSuchLedger):
            await update_ledger(driver.ledgers, ledger_id, found, outdated, revoked)
            await driver.underreplication.mark(ledger_id, bookies)  # a worker may have removed it meanwhile


def holds(held: Sequence[int], entry_id: int) -> bool:
    """Whether the ascending ids `held` include `entry_id`."""
    index = bisect_left(held, entry_id)
    return index < len(held) and held[index] == entry_id
