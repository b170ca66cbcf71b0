"""Detects that the metadata store was restored from a backup (rolled back), so that garbage collection does not mistake
newer ledgers for deleted ones (spec safety MF-9).

The bookie checks the store periodically. If the bookie's ledgers or the store's ledger id counter have changed, it
writes a higher sequence number to the store, and then saves that number and the counter on disk. If the store later
shows a lower value of either, it was restored.

That misses a backup taken since the latest check. So at start-up and after a reconnect, the bookie also looks for a
local ledger that has no metadata and an id up to `NEAR_IDS` above the counter. An application may also have chosen that
id and deleted the ledger, so this raises only a suspicion. Nothing can have been deleted since such a backup, because
that raises the sequence number. Bookies then keep those ledgers and any that have diverged, and collect all others.

The response is ordered so that a crash repeats it: suspend garbage collection for the whole cluster, move the id
counter past every local ledger, and only then raise the sequence number. While suspended, the bookie fences its ledgers
that have no metadata, so that neither their old writer nor a new ledger with the same id can add to them.

If the restore rolls forward, the bookie lists all those ledgers before it reports, and afterwards drops the ones that
were settled (`metadata.roll_forward`).

A tiered ledger needs no repair. One that this bookie has evicted may only seem to, so its mark waits for the import.

The bookie keeps checking the ledgers that it has reported, and ends the hold once no bookie has any at risk. A bookie
that joined after the backup may have newer entries of any open ledger, so those must have been closed too.
"""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from enum import Enum, auto
from itertools import islice

from ....errors import BookieError, CorruptMetadata, MetadataError, NoSuchLedger, RecordRefused, ServiceUnavailable
from ....metadata import walking
from ....metadata.api import MetadataDriver, SessionEvent
from ....metadata.cluster_state.bookie_records import UNKNOWN, Witness
from ....metadata.cluster_state.restores import Hold, RestoreRecords
from ....metadata.cluster_state.roll_forward import FOUND, MOVED, SETTLED
from ....metadata.cluster_state.tier_record import is_tiered
from ....runtime import Runtime
from ....runtime.concurrency import AT_ONCE, concurrently, gather_bounded
from ....runtime.steps import in_steps
from ....types import BookieId
from ..ledger_set import LedgerSet
from .store_mark import StoreMark, read_mark, write_mark

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0
RETRY_SECONDS = 1.0
START_ATTEMPTS = 3

REVIEW_SECONDS = 120.0
"""The age at which a hold is first reviewed. It gives bookies that the restored store does not list time to report."""

LATER_REVIEW_SECONDS = 20.0
"""The interval of later reviews. Two rounds may be needed, because the last bookie to report ends the hold."""

REVIEWED_LEDGERS = 10_000
"""The most ledgers at risk whose metadata one review reads again."""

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
        awaits_import: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """Create the guard. It saves the sequence number and ledger id counter that it last saw in `directories`.

        `local` returns the ids of this bookie's ledgers, and `fence` fences the ledger with a given id.
        `awaits_import` restores a lost configuration of the bucket, and says whether uploads have yet to be imported.
        """
        self._runtime = runtime
        self._driver = driver
        self._bookie_id = bookie_id
        self._directories = directories
        self._local = local
        self._fence = fence
        self._has_entries = has_entries
        self._awaits_import = awaits_import
        self._unmarked: list[int] | None = None  # while an import is pending: ledgers whose copy was given up
        self._lock = asyncio.Lock()
        self._wake = asyncio.Event()
        self._records: RestoreRecords | None = None
        self._mark = self._saved = StoreMark("")
        self._witnessed: object = None  # the ledgers and counter that the mark covers
        self._report = Witness()
        self._at_risk: dict[int, _Status] = {}  # least recently checked first
        self._review_at = 0.0
        self._first_new_id = 0  # the id counter at the last survey
        self._left_open: list[int] | None = None  # the cluster's open ledgers from before that; None until listed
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
                    soon = failing or self._report.awaits_roll_forward
                    async with asyncio.timeout(RETRY_SECONDS if soon else CHECK_SECONDS):
                        await self._wake.wait()
                self._wake.clear()
                try:
                    if await self._check() and self._runtime.now() >= self._review_at:
                        await self._review()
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
        if self._records is None or _covers_all(await self._check(advance=True)):
            return False
        self._wake.set()  # to save the sequence number
        return True

    async def check(self) -> None:
        """Check now whether the store was restored, and if so suspend garbage collection. Raises `MetadataError`."""
        await self._check()

    def keeps(self, ledger_id: int) -> bool:
        """Whether this ledger must be kept, although `allows_deletion` has just returned True."""
        return ledger_id in self._at_risk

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
            stored = await records.bookies.witness(self._bookie_id)
            sequence = 0 if stored is None else stored.value.sequence
            if sign := await self._sign_of_restore(sequence, next_id, local):
                self._report = Witness()
                stored = await records.announce_survey(self._bookie_id, stored)
                await records.suspend_gc(sign)
                await restores.skip_ids(self._mark.next_id, await _ids_of(local))
                next_id = await restores.next_id()
            found = await records.hold_or_suspicion()
            hold = None if found is None else found.value
            if hold is None:
                self._at_risk, self._report = {}, Witness()
            elif hold.time_ms != self._report.hold_ms:
                self._first_new_id, self._left_open = next_id, None
                await self._survey(hold, local, stored.value if stored else Witness())
            if self._unmarked is not None:
                await self._mark_after_import()
            if self._report.awaits_roll_forward:
                await self._drop_settled(records)
            state = (local.version, next_id, self._report)
            if sign or sequence == UNKNOWN or (advance and not _covers_all(hold)) or state != self._witnessed:
                sequence = max(sequence + 1, self._mark.sequence + 1, self._runtime.wall_ms())
                witness = replace(self._report, sequence=sequence)
                await records.bookies.write_witness(
                    self._bookie_id, witness, None if stored is None else stored.version
                )
                self._mark = StoreMark(self._mark.owner, sequence, next_id, _just_ahead(local, next_id))
                self._witnessed = state
            self._connections_checked = connections
            return hold

    async def _sign_of_restore(self, sequence: int, next_id: int, local: LedgerSet) -> Hold | None:
        """Return the hold that the evidence calls for, if any."""
        who, now = f"bookie {self._bookie_id}", self._runtime.wall_ms()
        if UNKNOWN < sequence < self._mark.sequence:
            return Hold(f"{who} has seen a newer state of the metadata store", now)
        if next_id < self._mark.next_id:
            return Hold(f"{who} saw the ledger id counter go back from {self._mark.next_id} to {next_id}", now)
        if self._connections != self._connections_checked:
            for ledger_id in sorted(set(_just_ahead(local, next_id)).difference(self._mark.chosen_ids)):
                if await self._status(ledger_id) is _Status.ORPHAN:
                    reason = f"{who} holds ledger {ledger_id}, whose id the metadata store has not issued"
                    return Hold(reason, now, [next_id])
        return None

    async def _survey(self, hold: Hold, ledgers: LedgerSet, published: Witness) -> None:
        """Find the ledgers that a rollback of the metadata store puts at risk, and prepare the report of them."""
        suspects = only = None
        if hold.suspect_from:
            log.warning("the metadata store may have been restored (%s); run `bookkeeper doctor`", hold.reason)
            suspects = {ledger_id for first in hold.suspect_from for ledger_id in _issued_from(ledgers, first)}
            if published.hold_ms == hold.time_ms:  # what has happened since that report is no effect of a restore
                only = suspects.union(published.diverged)
        else:
            log.error(
                "garbage collection is suspended because the metadata store was restored (%s); run `bookkeeper doctor`",
                hold.reason,
            )
        if self._driver.restores.id_warning:
            log.warning("%s", self._driver.restores.id_warning)
        is_importing = self._awaits_import is not None and await self._awaits_import()  # before any report
        self._unmarked = [] if is_importing else None
        at_risk: dict[int, _Status] = {}
        local = await _ids_of(ledgers, only)
        for start in range(0, len(local), AT_ONCE):
            at_risk |= await self._protect(local[start : start + AT_ONCE], ledgers, suspects)
        if published.hold_ms == hold.time_ms:  # a client that ignores the hold may have closed them too early
            at_risk |= dict.fromkeys(published.diverged, _Status.UNLISTED_OPEN)
        assert self._records is not None
        if (rolling := await self._records.roll_forward_state()) and not rolling.value.done:
            await self._records.rolling.add_ids(FOUND, (each for each in at_risk if at_risk[each] is _Status.ORPHAN))
            await self._records.rolling.add_ids(
                MOVED, (each for each in at_risk if at_risk[each] is not _Status.ORPHAN)
            )
        self._at_risk, self._report = at_risk, _report_of(at_risk, hold.time_ms, True if rolling else None)
        self._review_at = self._runtime.now() + REVIEW_SECONDS

    async def _drop_settled(self, records: RestoreRecords) -> None:
        """Once rolling forward has ended, drop the ledgers from the report that it has put back or found unneeded."""
        if (rolling := await records.roll_forward_state()) and not rolling.value.done:
            return
        if rolling and self._bookie_id in rolling.value.bookies:
            for ledger_id in await records.rolling.ids(SETTLED):
                self._at_risk.pop(ledger_id, None)
        self._report = _report_of(self._at_risk, self._report.hold_ms, None)

    async def _protect(self, ids: Sequence[int], ledgers: LedgerSet, suspects: set[int] | None) -> dict[int, _Status]:
        """Fence the ledgers without metadata, and mark those that may have moved to or from this bookie. Returns those
        at risk. If there are `suspects`, only they and diverged ledgers are considered."""
        at_risk: dict[int, _Status] = {}
        moved = []
        for ledger_id, status in zip(ids, await concurrently(map(self._status, ids)), strict=True):
            if suspects is not None and status is not _Status.UNLISTED_OPEN and ledger_id not in suspects:
                continue
            if status is _Status.ORPHAN:
                log.warning("ledger %d is kept and fenced: it has no metadata", ledger_id)
                self._fence(ledger_id)
                at_risk[ledger_id] = status
            elif status is not _Status.LISTED and await self._holds_entries(ledger_id):
                log.warning("ledger %d is kept: its metadata does not list this bookie", ledger_id)
                at_risk[ledger_id] = status
                moved.append(ledger_id)
            elif status is _Status.LISTED and ledgers.closed_at(ledger_id) >= 0:
                (moved if self._unmarked is None else self._unmarked).append(ledger_id)
        await concurrently(map(self._mark_underreplicated, moved))
        return at_risk

    async def _mark_after_import(self) -> None:
        """Once the uploads are imported, mark the ledgers whose copy was dropped although the bucket lacks them."""
        assert self._awaits_import is not None
        assert self._unmarked is not None
        if not await self._awaits_import():
            await gather_bounded(self._mark_underreplicated, self._unmarked, AT_ONCE)
            self._unmarked = None

    async def _review(self) -> None:
        """Drop the ledgers that are no longer at risk from the report, and end the hold if no bookie has any left."""
        assert self._records is not None
        self._review_at = self._runtime.now() + min(REVIEW_SECONDS, LATER_REVIEW_SECONDS)
        async with self._lock:
            ids = list(islice(self._at_risk, REVIEWED_LEDGERS))
            for ledger_id, still in zip(ids, await gather_bounded(self._is_at_risk, ids, AT_ONCE), strict=True):
                status = self._at_risk.pop(ledger_id)
                if still:
                    self._at_risk[ledger_id] = status
            self._report = _report_of(self._at_risk, self._report.hold_ms, self._report.awaits_roll_forward)
        settled = not self._at_risk and await self._open_ledgers_closed()
        hold = await self._check()  # publishes the report, or starts a new survey after another restore
        if hold and settled and self._left_open == [] and await self._records.end_if_safe(hold):
            log.info("no bookie has a ledger at risk after the restore: garbage collection is resumed")

    async def _open_ledgers_closed(self) -> bool:
        """Whether the ledgers that were open in the restored store have all been closed or deleted."""
        store, report, left = self._driver.ledgers, self._report, self._left_open
        if left is None:
            new = range(self._first_new_id, await self._driver.restores.next_id())
            async with aclosing(walking.records(store)) as found:
                left = [
                    ledger_id
                    async for ledger_id, record in found
                    if not (isinstance(record, CorruptMetadata) or record.closed or ledger_id in new)
                ]
        while left:
            with suppress(NoSuchLedger, CorruptMetadata):
                if not (await store.read(left[-1])).value.closed:
                    break
            left.pop()
        if self._report is report:  # otherwise there was a new survey
            self._left_open = left
        return not left

    async def _is_at_risk(self, ledger_id: int) -> bool:
        """Whether a reported ledger still depends on the hold."""
        before = self._at_risk[ledger_id]
        try:
            metadata = (await self._driver.ledgers.read(ledger_id)).value
        except NoSuchLedger:
            return before is _Status.ORPHAN  # otherwise it was deleted after the restore
        except CorruptMetadata:
            return True
        if metadata.closed and await self._holds_entries(ledger_id, metadata.last_entry_id + 1):
            return True
        if is_tiered(metadata) or await self._status(ledger_id) is _Status.LISTED:
            return False
        if not metadata.closed or before is _Status.ORPHAN:
            return True
        return await self._driver.underreplication.info(ledger_id) is not None  # repair verifies the listed replicas

    async def _mark_underreplicated(self, ledger_id: int) -> None:
        """The listed bookies may have dropped their copies. The mark keeps this one, and names it as a source."""
        with suppress(NoSuchLedger, CorruptMetadata):
            metadata = (await self._driver.ledgers.read(ledger_id)).value
            if not is_tiered(metadata):
                named = {self._bookie_id}.union(*metadata.ensembles.values())
                await self._driver.underreplication.mark(ledger_id, sorted(named))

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


def _covers_all(hold: Hold | None) -> bool:
    return hold is not None and not hold.suspect_from


def _report_of(at_risk: dict[int, _Status], hold_ms: int | None, awaits_roll_forward: bool | None) -> Witness:
    orphans = sorted(each for each, status in at_risk.items() if status is _Status.ORPHAN)
    unlisted = sorted(at_risk.keys() - orphans)
    return Witness(
        hold_ms=hold_ms,
        orphan_count=len(orphans),
        orphans=orphans[-REPORTED_IDS:],
        unlisted_count=len(unlisted),
        unlisted=unlisted[-REPORTED_IDS:],
        diverged=[each for each in unlisted if at_risk[each] is _Status.UNLISTED_OPEN][-MAX_DIVERGED:],
        awaits_roll_forward=awaits_roll_forward,
    )


async def _ids_of(local: LedgerSet, only: set[int] | None = None) -> Sequence[int]:
    """List the local ledgers, or those among `only`, in ascending order and without stalling the event loop."""
    ids = array("q")
    async for part in in_steps(local.ascending()):
        ids.extend(part if only is None else filter(only.__contains__, part))
    return ids


def _issued_from(local: LedgerSet, next_id: int) -> list[int]:
    """Return the local ledgers that a counter at `next_id` may have issued: all before a gap of `NEAR_IDS`."""
    found: list[int] = []
    while ahead := _just_ahead(local, found[-1] + 1 if found else next_id):
        found += ahead
    return found


def _just_ahead(local: LedgerSet, next_id: int) -> list[int]:
    return local.between(next_id, next_id + NEAR_IDS)
