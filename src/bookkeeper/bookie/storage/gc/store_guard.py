"""Detects that the metadata store was restored from a backup (rolled back), so that garbage collection does not mistake
newer ledgers for deleted ones (spec safety MF-9).

The bookie checks the store periodically. If the bookie's ledgers or the store's ledger id counter have changed, it
writes a higher sequence number to the store, and then saves that number and the counter on disk. If the store later
shows a lower value of either, it was restored.

That misses a backup taken since the latest check. So at start-up and after a reconnect, the bookie also looks for a
local ledger that has no metadata and an id up to `NEAR_IDS` above the counter. Such a ledger reveals a restore, unless
an application is known to have chosen its id.

The response is ordered so that a crash repeats it: suspend garbage collection for the whole cluster, move the id
counter past every local ledger, and only then raise the sequence number. While suspended, the bookie fences its ledgers
that have no metadata, so that neither their old writer nor a new ledger with the same id can add to them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto

from ....errors import BookieError, CorruptMetadata, MetadataError, NoSuchLedger, RecordRefused, ServiceUnavailable
from ....metadata.api import MetadataDriver, SessionEvent
from ....metadata.restores import Hold, RestoreRecords, Witness
from ....metadata.walking import AT_ONCE, concurrently
from ....runtime import Runtime
from ....types import BookieId
from ..ledger_set import LedgerSet
from .store_mark import StoreMark, read_mark, write_mark

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0
RETRY_SECONDS = 1.0
START_ATTEMPTS = 3

NEAR_IDS = 10_000
"""How far above the metadata store's ledger id counter to look for local ledgers. The store has not issued those ids,
so finding such a ledger suggests that the store was restored from a backup."""

REPORTED_IDS = 20
"""The most example ledger ids per list in the report that a bookie writes to the metadata store after a rollback. The
lists are of ledgers without metadata, and of ledgers whose ensembles omit this bookie. All the ids are logged."""


MAX_DIVERGED = 20_000
"""The most diverged ledgers (open, with entries here that the metadata places elsewhere) that a bookie records in
the metadata store after a rollback. Keeps the record well below ZooKeeper's size limit."""


class _Status(Enum):
    """Whether a locally stored ledger has metadata, and if so, whether that metadata lists this bookie."""

    LISTED = auto()
    ORPHAN = auto()
    UNLISTED_CLOSED = auto()
    UNLISTED_OPEN = auto()


class StoreGuard:
    """Detects that the metadata store was restored to an older state, and then suspends garbage collection.

    Call `start` before the bookie registers, and then run `run` as a background task.
    """

    def __init__(
        self,
        runtime: Runtime,
        driver: MetadataDriver,
        bookie_id: BookieId,
        directories: Sequence[str],
        local: Callable[[], LedgerSet],
        fence: Callable[[int], None],
        has_entries: Callable[[int, int], Awaitable[bool]] | None = None,
    ) -> None:
        """Create the guard. It saves the sequence number and ledger id counter that it last saw in `directories`.

        `local` returns the ids of this bookie's ledgers, and `fence` fences the ledger with a given id.
        """
        self._runtime = runtime
        self._driver = driver
        self._bookie_id = bookie_id
        self._directories = directories
        self._local = local
        self._fence = fence
        self._has_entries = has_entries
        self._lock = asyncio.Lock()
        self._wake = asyncio.Event()
        self._records: RestoreRecords | None = None
        self._mark = self._saved = StoreMark("")
        self._witnessed: object = None  # the ledgers and counter that the mark covers
        self._report = Witness()
        self._connections = 1
        self._connections_checked = 0

    async def start(self) -> None:
        """Check whether the metadata store was rolled back since this bookie last saw it. Raises `MetadataError`."""
        instance_id = await self._driver.admin.instance_id()
        self._mark = read_mark(self._runtime.files, self._directories, f"{instance_id} {self._bookie_id}")
        self._records = RestoreRecords(self._driver, instance_id)
        for attempts_left in reversed(range(START_ATTEMPTS)):
            try:
                await self._check()
                break
            except (ServiceUnavailable, RecordRefused):  # a write of the previous run may still have been in flight
                if not attempts_left:
                    raise
        self._saved = self._mark
        write_mark(self._runtime.files, self._directories, self._saved)

    async def run(self) -> None:
        """Until cancelled, check periodically and after every reconnect whether the store was restored."""
        thread = self._runtime.workers("store-guard")
        subscriptions = (
            self._driver.add_session_listener(self._on_session),
            self._driver.registration.on_registration_lost(self._wake.set),
        )
        failing = False
        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(RETRY_SECONDS if failing else CHECK_SECONDS):
                        await self._wake.wait()
                self._wake.clear()
                try:
                    await self._check()
                    failing = False
                except MetadataError as error:
                    if not failing:
                        log.warning("no ledgers are deleted until the metadata store can be verified: %s", error)
                    failing = True
                if self._saved != self._mark:
                    self._saved = self._mark
                    await thread.submit(write_mark, self._runtime.files, self._directories, self._saved)
        finally:
            for unsubscribe in subscriptions:
                unsubscribe()
            await thread.close()

    async def allows_deletion(self) -> bool:
        """Whether it is safe to delete ledgers. Call this after reading their metadata, so that a restore of the
        metadata store before those reads is noticed.

        Checks for a rollback, and returns False while garbage collection is suspended. Otherwise raises the sequence
        number, so that the restore of any backup from before the deletion is noticed. Raises `MetadataError`.
        """
        if self._records is None or await self._check(advance=True) is not None:
            return False
        self._wake.set()  # to save the sequence number
        return True

    def _on_session(self, _event: SessionEvent) -> None:
        self._connections += 1
        self._wake.set()

    async def _check(self, *, advance: bool = False) -> Hold | None:
        """Check whether the metadata store was rolled back, and if so suspend garbage collection for the whole cluster.
        Returns the suspension in force, whichever bookie began it, or None."""
        records, restores = self._records, self._driver.restores
        assert records is not None
        async with self._lock:
            connections = self._connections
            local = self._local()  # before the counter is read, so that their ids are below it
            next_id = await restores.next_id()
            stored = await records.witness(self._bookie_id)
            sequence = 0 if stored is None else stored.value.sequence
            if reason := await self._sign_of_restore(sequence, next_id, local):
                await records.suspend_gc(Hold(f"bookie {self._bookie_id} {reason}", self._runtime.wall_ms()))
                await restores.skip_ids(self._mark.next_id, local.all())
                next_id = await restores.next_id()
            hold = await records.hold()
            if hold is not None and (reason or hold.value.time_ms != self._report.hold_ms):
                self._report = await self._survey(hold.value, local)
            state = (local.version, next_id, self._report)
            if reason or (advance and hold is None) or state != self._witnessed:
                sequence = max(sequence + 1, self._mark.sequence + 1, self._runtime.wall_ms())
                witness = replace(self._report, sequence=sequence)
                await records.write_witness(self._bookie_id, witness, None if stored is None else stored.version)
                self._mark = StoreMark(self._mark.owner, sequence, next_id, _just_ahead(local, next_id))
                self._witnessed = state
            self._connections_checked = connections
            return None if hold is None else hold.value

    async def _sign_of_restore(self, sequence: int, next_id: int, local: LedgerSet) -> str | None:
        if sequence < self._mark.sequence:
            return "has seen a newer state of the metadata store"
        if next_id < self._mark.next_id:
            return f"saw the ledger id counter go back from {self._mark.next_id} to {next_id}"
        if self._connections != self._connections_checked:
            for ledger_id in sorted(set(_just_ahead(local, next_id)).difference(self._mark.chosen_ids)):
                if await self._status(ledger_id) is _Status.ORPHAN:
                    return f"holds ledger {ledger_id}, whose id the metadata store has not issued"
        return None

    async def _survey(self, hold: Hold, ledgers: LedgerSet) -> Witness:
        """After a metadata store rollback, find the ledgers that garbage collection would delete, and return a report
        of them. Those without metadata are fenced, so that nothing more can be added to them. Those that may have
        moved to or from this bookie are marked as under-replicated."""
        log.error(
            "garbage collection is suspended because the metadata store was restored (%s); run `bookkeeper doctor`",
            hold.reason,
        )
        if self._driver.restores.id_warning:
            log.warning("%s", self._driver.restores.id_warning)
        orphans, unlisted, diverged = [], [], []
        local = ledgers.all()
        for start in range(0, len(local), AT_ONCE):
            ids = local[start : start + AT_ONCE]
            moved = []
            for ledger_id, status in zip(ids, await concurrently(map(self._status, ids)), strict=True):
                if status is _Status.ORPHAN:
                    log.warning("ledger %d is kept and fenced: it has no metadata", ledger_id)
                    self._fence(ledger_id)
                    orphans.append(ledger_id)
                elif status is not _Status.LISTED and await self._holds_entries(ledger_id):
                    log.warning("ledger %d is kept: its metadata does not list this bookie", ledger_id)
                    unlisted.append(ledger_id)
                    if status is _Status.UNLISTED_OPEN:
                        diverged.append(ledger_id)
                    moved.append(ledger_id)
                elif status is _Status.LISTED and ledgers.closed_at(ledger_id) >= 0:
                    moved.append(ledger_id)
            await concurrently(map(self._mark_underreplicated, moved))
        return Witness(
            hold_ms=hold.time_ms,
            orphan_count=len(orphans),
            orphans=orphans[-REPORTED_IDS:],
            unlisted_count=len(unlisted),
            unlisted=unlisted[-REPORTED_IDS:],
            diverged=diverged[-MAX_DIVERGED:],
        )

    async def _mark_underreplicated(self, ledger_id: int) -> None:
        """The listed bookies may have dropped their copies. The mark keeps this one, and names it as a source."""
        with suppress(NoSuchLedger, CorruptMetadata):
            ensembles = (await self._driver.ledgers.read(ledger_id)).value.ensembles.values()
            await self._driver.underreplication.mark(ledger_id, sorted({self._bookie_id}.union(*ensembles)))

    async def _holds_entries(self, ledger_id: int, first: int = 0) -> bool:
        """Whether this bookie has entries of the ledger from id `first` on, and not just a fence."""
        try:
            return self._has_entries is None or await self._has_entries(ledger_id, first)
        except (BookieError, OSError):
            return True

    async def _status(self, ledger_id: int) -> _Status:
        try:
            metadata = (await self._driver.ledgers.read(ledger_id)).value
        except NoSuchLedger:
            return _Status.ORPHAN
        except CorruptMetadata:
            return _Status.LISTED  # garbage collection keeps it in any case
        first, last_ensemble = metadata.last_ensemble
        if not metadata.closed and self._bookie_id not in last_ensemble and await self._holds_entries(ledger_id, first):
            return _Status.UNLISTED_OPEN  # even if an earlier ensemble lists it: the writer may have returned
        if any(self._bookie_id in ensemble for ensemble in metadata.ensembles.values()):
            return _Status.LISTED
        return _Status.UNLISTED_CLOSED if metadata.closed else _Status.UNLISTED_OPEN


def _just_ahead(local: LedgerSet, next_id: int) -> list[int]:
    return local.between(next_id, next_id + NEAR_IDS)
