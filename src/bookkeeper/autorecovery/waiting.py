"""The marked ledgers whose missing copies no bookie can take (spec autorecovery-admin §4.6).

A *mark* is the record that reports a ledger as under-replicated, and names the bookies that lack its copies. A
bookie is *available* while it is registered, as writable or as read-only. Otherwise it is *missing*.

Such a ledger is examined once, which fills the gaps on its running bookies. Its lock is then released, and the worker
skips it. So the cost of repair follows events, instead of the number of ledgers times the length of an outage.

A ledger stops waiting when any bookie becomes writable. Other changes have no event, such as freed space or a new
report of damage. A sweep finds those at a fixed rate, from the ledger's metadata and mark alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence, Set
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from ..client.client import BookKeeper
from ..errors import CorruptMetadata, NoSuchLedger, NoSuchLedgerOnMetadataError
from ..metadata.api import UnderreplicationStore, Version
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime import Runtime
from ..runtime.concurrency import concurrently
from ..types import BookieId, LedgerState
from .checker import Damage
from .fragments import bookies_of, fragments_of
from .repair import Repair

log = logging.getLogger(__name__)

MAX_WAITING = 200_000
"""Further ledgers are retried with a backoff, like those that have failed for other reasons."""

SWEEP_LEDGERS = 25
SWEEP_SECONDS = 5.0
"""The sweep checks that many ledgers in this time. It does not pause while most of them have become repairable."""

REPORT_SECONDS = 60.0


class _Finding(Enum):
    NOTHING = auto()
    """The ledger keeps waiting."""
    CHANGED = auto()
    """The ledger needs another examination, after which it will probably wait again."""
    REPAIRABLE = auto()
    """The worker can now make progress, or clear the mark."""


class _Cause(NamedTuple):
    """What was known about a ledger when it began to wait."""

    last_confirmed: int
    missing: frozenset[BookieId]
    """Its bookies that were not registered."""
    mark_version: Version | None
    """At the time of locking, so that a report during the examination counts as new."""


class WaitingLedgers:
    """The ledgers that one worker skips. The coroutines raise `MetadataError` and `BKError`.

    `repair` is only asked which bookies are available, and which could replace a missing one. `on_resume` is called
    when ledgers have stopped waiting, so that the worker searches the marks again.
    """

    def __init__(
        self,
        runtime: Runtime,
        marks: UnderreplicationStore,
        client: BookKeeper,
        repair: Repair,
        on_resume: Callable[[], None],
    ) -> None:
        self._runtime = runtime
        self._marks = marks
        self._client = client
        self._repair = repair
        self._on_resume = on_resume
        self._causes: OrderedDict[int, _Cause] = OrderedDict()  # by ledger id, least recently checked first
        self._reported_count = 0
        self._reported_at = float("-inf")

    @property
    def ids(self) -> Collection[int]:
        """A live view of the waiting ledgers."""
        return self._causes.keys()

    async def add_if_stuck(
        self, record: LedgerMetadata, last_confirmed: int, damages: Sequence[Damage], mark_version: Version | None
    ) -> bool:
        """Let an examined ledger wait if it lacks only the copies of missing bookies, and none can be replaced.

        Returns whether the ledger waits. If not, the worker retries it with a backoff.

        - `last_confirmed`: the id of the last confirmed entry that the examination found.
        - `damages`: the fragments in which the examination found that copies are lacking.
        - `mark_version`: the mark's version when the worker locked the ledger.
        """
        missing = frozenset(bookies_of(record) - await self._repair.bookie_cache.available())
        damaged = {bookie for damage in damages for bookie in damage.bookies}
        only_missing_are_damaged = bool(missing) and damaged <= missing
        if not only_missing_are_damaged:
            return False
        if len(self._causes) >= MAX_WAITING:
            return False
        if await self._can_progress(record, last_confirmed, missing):
            return False
        self._causes[record.ledger_id] = _Cause(last_confirmed, missing, mark_version)
        return True

    def resume_all(self) -> None:
        """Let the worker examine every waiting ledger again."""
        if self._causes:
            self._causes.clear()
            self._on_resume()

    async def sweep(self) -> None:
        """Check one batch of waiting ledgers, and log how many still wait.

        Then pause, unless most of a full batch can now be repaired: that suggests that many more can.
        """
        findings = await self._resume_changed()
        self._report()
        most_are_repairable = findings.count(_Finding.REPAIRABLE) > SWEEP_LEDGERS // 2
        if not most_are_repairable:
            await asyncio.sleep(SWEEP_SECONDS)

    async def _resume_changed(self) -> list[_Finding]:
        """Check the least recently checked ledgers, and end the wait of those that changed. Return all findings."""
        batch = dict(islice(self._causes.items(), SWEEP_LEDGERS))
        for ledger_id in batch:
            self._causes.move_to_end(ledger_id)
        findings = await concurrently(self._check(ledger_id, cause) for ledger_id, cause in batch.items())
        resumed = [ledger_id for ledger_id, found in zip(batch, findings, strict=True) if found is not _Finding.NOTHING]
        for ledger_id in resumed:
            self._causes.pop(ledger_id, None)
        if resumed:
            self._on_resume()
        return findings

    async def _check(self, ledger_id: int, cause: _Cause) -> _Finding:
        """Find out whether another attempt could do more for a waiting ledger than the last one did."""
        try:
            record = await self._client.get_ledger_metadata(ledger_id, fresh=True)
        except (NoSuchLedgerOnMetadataError, NoSuchLedger):
            return _Finding.REPAIRABLE  # the ledger was deleted, so the worker clears the mark
        except CorruptMetadata:
            return _Finding.CHANGED  # leave the error to the worker
        available = await self._repair.bookie_cache.available()
        missing_now = frozenset(bookies_of(record) - available)
        all_are_still_missing = cause.missing <= missing_now
        if not all_are_still_missing:
            return _Finding.REPAIRABLE  # a bookie has returned, or another worker has replaced it
        # Only the bookies know how far an open ledger has grown, and a sweep does not ask them.
        last_confirmed = record.last_entry_id if record.closed else cause.last_confirmed
        if await self._can_progress(record, last_confirmed, missing_now):
            return _Finding.REPAIRABLE
        if await self._has_mark_changed(ledger_id, cause, available):
            return _Finding.CHANGED
        return _Finding.NOTHING

    async def _has_mark_changed(self, ledger_id: int, cause: _Cause, available: Set[BookieId]) -> bool:
        """Return whether a waiting ledger's mark was cleared, or has a new report that is worth an examination.

        A writer that goes on without a failed bookie reports it every few seconds. Such reports are nothing new, so a
        report counts only if the mark names an available bookie, whose gaps the worker could fill.
        """
        mark = await self._marks.info(ledger_id)
        if mark is None:
            return True
        names_only_missing_bookies = available.isdisjoint(mark.replicas)
        if names_only_missing_bookies:
            return False
        return await self._marks.mark_version(ledger_id) != cause.mark_version  # each report changes the version

    async def _can_progress(self, record: LedgerMetadata, last_confirmed: int, missing: frozenset[BookieId]) -> bool:
        """Return whether the worker could do something now: finish a recovery, or replace a `missing` bookie."""
        if record.state is LedgerState.IN_RECOVERY:
            return True  # the recovering client may have died, and the worker then recovers the ledger itself
        available = bookies_of(record) - missing
        for fragment in fragments_of(record, last_confirmed):
            missing_indexes = fragment.gone(available)  # the ensemble positions of the missing bookies
            if missing_indexes and await self._repair.replaceable(record, Damage(fragment, missing_indexes)):
                return True
        return False

    def _report(self) -> None:
        """Log one line for all waiting ledgers when their number has changed, at a limited rate."""
        count = len(self._causes)
        now = self._runtime.now()
        is_too_soon = now < self._reported_at + REPORT_SECONDS
        if count == self._reported_count or is_too_soon:
            return
        self._reported_count = count
        if count:  # a fall to 0 is not logged, and so does not delay the next line
            self._reported_at = now
            log.warning(
                "%d under-replicated ledgers wait for a bookie that can take their copies: start the missing "
                "bookies, add one, or free space; `bookkeeper doctor` names the cause",
                count,
            )
