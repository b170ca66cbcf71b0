"""Finds the entries that this bookie missed without a writer marking their ledger (spec autorecovery-admin §4.7).

A writer marks nothing if it replaces a failed bookie, or if it ends before it notices the failure. The bookie then
lacks the end of a fragment. The auditor checks those ends, but it is off by default. Without it, each bookie checks its
own, and marks the ledgers for `missed`.

A gap can also lie within a fragment: recovery writes only the last entries again, and Java's writers never mark. No
sample finds that, so every bookie compares its index with the metadata, whether or not there is an auditor. A
closed ledger without a gap is not compared again for a month (`checked_ledgers`).

Neither check is urgent, so each takes only a small share of the event loop, in steps of a few ledgers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from itertools import islice

from ...errors import BookKeeperError, CorruptMetadata, CorruptStorageError, LimboError, NoSuchLedger
from ...metadata.api import Versioned
from ...metadata.cluster_state.lost_entries import lost_entries
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.walking import records
from ...runtime import Runtime, TaskScope, guarded
from ...runtime.concurrency import concurrently
from ...runtime.steps import LoopShare
from ...types import BookieId
from ..parts import Parts
from . import assignment

log = logging.getLogger(__name__)

POLL_SECONDS = 50.0
"""Also the delay after a start, in which writers notice the failure and end their fragments."""

INTERVAL_SECONDS = 86400.0
LEDGERS_PER_SECOND = 1000
ENTRIES_PER_SECOND = 50_000
ENTRIES_PER_ITERATION = 1000
LEDGERS_PER_STEP = 16
LOOP_SHARE = 0.03


class UnnoticedGaps:
    """Marks the ledgers in which this bookie lacks entries."""

    def __init__(self, runtime: Runtime, parts: Parts) -> None:
        self._runtime, self._parts, self._storage = runtime, parts, parts.storage
        self._own = parts.identity.bookie_id
        self._checked = parts.checked_ledgers

    def start(self, scope: TaskScope) -> None:
        """Check after each registration and once a day. The comparison can take hours, so it has its own task."""
        scope.spawn(self._repeat(self._check_ends), name="check of fragment ends")
        scope.spawn(self._repeat(self._compare_all), name="check for gaps")

    async def _repeat(self, check: Callable[[], Awaitable[bool]]) -> None:
        registrations, due = 0, 0.0
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if (latest := self._parts.state.registrations) == registrations and self._runtime.now() < due:
                continue
            with guarded("checking for missed entries"):
                try:
                    if await check():
                        registrations, due = latest, self._runtime.now() + INTERVAL_SECONDS
                except (BookKeeperError, OSError) as error:
                    log.info("cannot check for missed entries, will retry: %s", error)

    async def _must_wait(self) -> bool:
        """True while a refill does this work, and while a restored store may have outdated records."""
        driver = self._parts.driver
        if await self._storage.needs_integrity_check():
            return True
        return await RestoreRecords(driver, await driver.admin.instance_id()).hold() is not None

    async def _check_ends(self) -> bool:
        """Check the ends of the fragments of all ledgers. Returns False if this is not the time for it."""
        if await self._parts.driver.auditor.current() is not None or await self._must_wait():
            return False
        share, count = LoopShare(self._runtime, LOOP_SHARE), 0
        async with aclosing(records(self._parts.driver.ledgers)) as found:
            async for ledger_id, record in found:
                if (count := count + 1) % LEDGERS_PER_STEP == 0:
                    await share.pause(LEDGERS_PER_STEP / LEDGERS_PER_SECOND)
                with suppress(LimboError):  # the refill restores this ledger
                    if isinstance(record, LedgerMetadata) and await self._lacks_any(record, _ends(record, self._own)):
                        await self._mark(ledger_id)
        return True

    async def _compare_all(self) -> bool:
        """Compare the stored ledgers with their metadata, newest first. Returns False as `_check_ends` does."""
        if await self._must_wait():
            return False
        due, share = await self._checked.due(self._storage.ledgers()), LoopShare(self._runtime, LOOP_SHARE)
        due.reverse()
        for start in range(0, len(due), LEDGERS_PER_STEP):
            await share.pause(LEDGERS_PER_STEP / LEDGERS_PER_SECOND)
            for record in filter(None, await concurrently(map(self._read, due[start : start + LEDGERS_PER_STEP]))):
                with suppress(LimboError, CorruptStorageError):
                    if not self._checked.confirm(record):
                        await self._compare(record, share)
        return True

    async def _compare(self, record: Versioned[LedgerMetadata], share: LoopShare) -> None:
        if await self._has_gap(record.value, share):
            await self._mark(record.value.ledger_id)
        elif record.value.closed:
            self._checked.add(record)

    async def _read(self, ledger_id: int) -> Versioned[LedgerMetadata] | None:
        try:
            return await self._parts.driver.ledgers.read(ledger_id)
        except (NoSuchLedger, CorruptMetadata):
            return None

    async def _has_gap(self, record: LedgerMetadata, share: LoopShare) -> bool:
        first, end = 0, assignment.end_id(record) if assignment.has_bookie(record, self._own) else 0
        while first < end:
            indexed, after = await self._storage.indexed_entries(record.ledger_id, first)
            expected = assignment.assigned(record, self._own, first, after or end)
            while part := list(islice(expected, ENTRIES_PER_ITERATION)):
                await share.pause(len(part) / ENTRIES_PER_SECOND)
                if await self._lacks_any(record, [each for each in part if each not in indexed]):
                    return True
            first = after or end
        return False

    async def _lacks_any(self, record: LedgerMetadata, entry_ids: Collection[int]) -> bool:
        given_up = (entry_ids and lost_entries(record)) or ()
        try:
            for entry_id in entry_ids:
                if entry_id not in given_up and not await self._storage.entry_exists(record.ledger_id, entry_id):
                    return True
        except CorruptStorageError:  # the index has lost it
            return True
        return False

    async def _mark(self, ledger_id: int) -> None:
        log.warning("ledger %d lacks entries on this bookie, and is marked as under-replicated", ledger_id)
        await self._parts.driver.underreplication.mark(ledger_id, [self._own])


def _ends(record: LedgerMetadata, bookie_id: BookieId) -> list[int]:
    return [stripe[-1] for stripe in assignment.stripes(record, bookie_id) if stripe]
