"""Lets a writer continue with fewer replicas beside a failed or slow bookie (`EnsembleKeeper`).

Entries still need their full ack quorum, so fencing and recovery are unaffected. This module ends the degraded state
and has the missing replicas repaired:

- A skipped bookie is used again once it is registered as writable and responds to a probe. If a spare bookie appears
  first, the next append replaces the skipped one.
- The ledger is marked as under-replicated, and autorecovery or the bookie copies the entries. The first mark is
  stored before the writer continues, so it outlives a writer that dies. It is renewed while copies are being missed
  and once afterwards, because a replication worker removes the mark when it has caught up.
- A bookie on which copies of confirmed entries timed out may never lose its registration, and then nothing else
  notices the gap. So the ledger is marked once that bookie responds again, even if it was replaced.
- A mark that cannot be stored fails no append, except the first of a ledger that was created degraded.
- The mark of a ledger that ends without entries is withdrawn.

A bookie that the client has found slow (`slow_bookies`) still works. It is optional only while the ledger's mark can be
stored and renewed. It is replaced only by a spare that has just responded, and only just after the metadata store has
(spec client §6.6).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

from ...errors import BKError, MetadataError
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.messages import FREE_SPACE, GetBookieInfoRequest
from ...quorum.ensemble import EnsembleKeeper
from ...quorum.window import mask_of
from ...runtime.waiting.backoff import Backoff
from ...types import BookieId
from ..context import ClientContext, Placement
from .metadata_changes import is_full
from .pipeline import AddPipeline

log = logging.getLogger(__name__)

POLL_SECONDS = 0.25
MARK_SECONDS = 5.0
"""Seconds between repeated markings of a ledger as under-replicated while a bookie keeps missing its entries."""

RELAPSE_SECONDS = 15.0
RELAPSE_BACKOFF = Backoff(first=0.5, longest=30.0)
"""The backoff policy for writing to a flapping bookie again: one that failed within `RELAPSE_SECONDS` of recovering."""


async def mark_underreplicated(context: ClientContext, ledger_id: int, bookies: Iterable[BookieId]) -> bool:
    """Tell autorecovery that `bookies` lack entries of the ledger. Returns whether the mark was stored."""
    try:
        await context.driver.underreplication.mark(ledger_id, sorted(bookies))
    except MetadataError as error:
        log.warning("ledger %d lacks copies and could not be marked as under-replicated: %s", ledger_id, error)
        return False
    return True


async def withdraw_mark(context: ClientContext, ledger_id: int) -> None:
    """Remove the under-replication mark of a ledger that was closed empty, and so has nothing to repair."""
    try:
        await context.driver.underreplication.withdraw(ledger_id)
    except MetadataError as error:
        log.info("the mark of the empty ledger %d is left to autorecovery: %s", ledger_id, error)


class DegradedWrites:
    """Restores full replication after a writer has had to continue without a failed bookie. Holds no reference to the
    writer, so that the writer can be garbage collected."""

    def __init__(self, context: ClientContext, metadata: LedgerMetadata, keeper: EnsembleKeeper) -> None:
        self._context = context
        self._metadata = metadata
        self._keeper = keeper
        self._task: asyncio.Task[None] | None = None
        self._adds: AddPipeline | None = None
        self._unmarked: set[BookieId] = set()  # missed copies since the last mark
        self._mark_due = 0.0
        self._seen_head = keeper.window.head
        self._seen_late = 0
        self._seen_optional: list[BookieId] = []  # at the last poll, and since
        self._rejoined: dict[BookieId, tuple[float, int]] = {}  # when, and after how many relapses
        self._not_before: dict[BookieId, float] = {}
        self.marked = False
        """Whether this writer has asked autorecovery for a repair, by marking the ledger as under-replicated."""
        self.metadata_full = False
        """Whether the ledger's metadata has no space for another fragment, so that no bookie can be replaced."""

    async def begin(self, bookies: Iterable[BookieId], *, must_mark: bool = False) -> None:
        """Mark the ledger as under-replicated. Await this before the writer stops sending to the failed `bookies`.

        With `must_mark`, raises `MetadataError` if the ledger would otherwise get its first entry without a mark.
        """
        now = self._context.runtime.now()
        for bookie in bookies:
            self._unmarked.add(bookie)
            rejoined, relapses = self._rejoined.pop(bookie, (float("-inf"), 0))
            if now - rejoined < RELAPSE_SECONDS:
                self._not_before[bookie] = now + RELAPSE_BACKOFF.pause(relapses)
                self._rejoined[bookie] = (rejoined, relapses + 1)
        missing = sorted(self._unmarked)
        await self._mark()
        if must_mark and not self.marked and self._keeper.window.head < 0:
            await self._context.driver.underreplication.mark(self._metadata.ledger_id, missing)
            self.marked = True

    def watch(self, adds: AddPipeline) -> None:
        """Start polling for the failed bookies to recover or for replacements to appear. Idempotent. Polling ends once
        replication is back to normal and autorecovery has been told of all missing replicas."""
        self._adds = adds
        if (self._task is None or self._task.done()) and not self._context.closed:
            name = f"failed bookies of ledger {self._metadata.ledger_id}"
            self._task = self._context.tasks.spawn(self._run(), name=name)

    async def finish(self) -> None:
        """Stop the task that `watch` began, and report missing replicas to autorecovery. Call before ledger
        close."""
        if self._task is not None and not self._task.done():
            self._task.cancel()
            await asyncio.wait([self._task])
        self._note_missed()
        self._unmarked.update(bookie for bookie in self._keeper.owing if bookie in self._placement.writable)
        self._keeper.owing = ()
        await self._mark()

    async def _run(self) -> None:
        keeper = self._keeper
        while True:
            for index, bookie in enumerate(keeper.ensemble):
                if bookie in self._context.slow_bookies:
                    await self._make_optional(index, bookie)
                    await self._replace_slow(index, bookie)
            await asyncio.sleep(POLL_SECONDS)
            self._keep_optional(mask_of(index for index, each in enumerate(keeper.ensemble) if self._is_slow(each)))
            for index, bookie in list(keeper.skipped.items()):
                await self._reconsider(index, bookie)
            await self._probe_barred()
            await self._probe_owing()
            self._note_missed()
            if self._context.runtime.now() >= self._mark_due:
                await self._mark()
                self._note_missed()
            if self._stopped or not (keeper.skipped or keeper.optional or keeper.owing or self._unmarked):
                return

    @property
    def _placement(self) -> Placement:
        return self._context.placement if self._adds is None else self._adds.placement

    @property
    def _stopped(self) -> bool:
        return self._adds is None or self._adds.stopped is not None

    # --- slow bookies ---

    def _is_slow(self, bookie: BookieId) -> bool:
        """Whether the bookie is merely slow. One that is no longer writable has failed."""
        return bookie in self._context.slow_bookies and bookie in self._placement.writable

    def _may_leave(self, index: int, bookie: BookieId) -> bool:
        """Whether the writer may stop waiting for a slow member now. Check again after every await."""
        adds, context = self._adds, self._context
        if adds is None or adds.sender.closed or self._keeper.ensemble[index] != bookie:
            return False
        self._keeper.changes_disabled = context.ensemble_change_disabled
        return self._is_slow(bookie)

    async def _make_optional(self, index: int, bookie: BookieId) -> None:
        def is_allowed() -> bool:
            return self._may_leave(index, bookie) and self._keeper.can_make_optional(index)

        if is_allowed() and await self._mark_slow(bookie) and is_allowed():
            assert self._adds is not None
            log.info("ledger %d: no longer waiting for the slow bookie %s", self._metadata.ledger_id, bookie)
            self._seen_optional.append(bookie)
            self._keeper.set_optional(self._keeper.optional | 1 << index)
            self._adds.carry_out(None)
            self._adds.on_progress()

    def _keep_optional(self, mask: int) -> None:
        """Wait for the optional bookies again, except those at these indexes."""
        if self._keeper.optional & ~mask and self._adds is not None:
            self._keeper.set_optional(self._keeper.optional & mask)
            self._adds.carry_out(None)

    async def _replace_slow(self, index: int, bookie: BookieId) -> None:
        keeper, ensemble = self._keeper, self._keeper.ensemble

        def may_replace() -> bool:
            return self._may_leave(index, bookie) and keeper.can_replace_slow(index) and keeper.ensemble == ensemble

        if not may_replace() or (spare := await self._working_spare(index)) is None:
            return
        try:
            stored = await self._context.driver.ledgers.read(self._metadata.ledger_id, fresh=True)
        except MetadataError:
            return
        self.metadata_full = is_full(stored.value)
        if not self.metadata_full and await self._mark_slow(bookie) and may_replace():
            assert self._adds is not None
            self._adds.carry_out(keeper.replace_slow(index, spare))

    async def _working_spare(self, index: int) -> BookieId | None:
        spare = self._spare(index, self._context.slow_bookies)
        return spare if spare is not None and await _responds(self._context, self._placement, spare) else None

    async def _mark_slow(self, bookie: BookieId) -> bool:
        """Mark the ledger now, and once more later for the entries until then. Returns whether the mark is stored."""
        if not await mark_underreplicated(self._context, self._metadata.ledger_id, [bookie]):
            self._keep_optional(0)
            return False
        if not self._unmarked:
            self._mark_due = self._context.runtime.now() + MARK_SECONDS
        self.marked = True
        self._unmarked.add(bookie)
        return True

    # --- failed bookies ---

    async def _reconsider(self, index: int, bookie: BookieId) -> None:
        """Resume writing to a failed bookie if it has recovered. Otherwise schedule its replacement, if one exists."""
        keeper, now = self._keeper, self._context.runtime.now
        back = now() >= self._not_before.get(bookie, 0.0) and await _responds(self._context, self._placement, bookie)
        if self._stopped or keeper.held or keeper.skipped.get(index) != bookie:
            return
        assert self._adds is not None
        if back:
            log.info("ledger %d: bookie %s is back and receives entries again", self._metadata.ledger_id, bookie)
            self._rejoined[bookie] = (now(), self._rejoined.get(bookie, (0.0, 0))[1])
            self._unmarked.add(bookie)
            self._mark_due = 0.0
            self._adds.carry_out(keeper.rejoin(index))
        elif index not in keeper.delayed and self._has_spare(index):
            self._unmarked.add(bookie)
            keeper.replace_at_next_push(index)
            self._adds.carry_out(None)

    async def _probe_barred(self) -> None:
        """Probe the bookies that failed repeatedly. Those that respond become eligible for ensemble changes again."""
        assert self._adds is not None
        pacing = self._adds.pacing
        for bookie in pacing.due_for_probe(self._context.runtime.now()) if self._keeper.skipped else ():
            if bookie not in self._keeper.ensemble and await _responds(self._context, self._placement, bookie):
                pacing.pardon(bookie)

    async def _probe_owing(self) -> None:
        """Have the ledger marked for each that responds. The auditor sees to one that is no longer registered."""
        keeper = self._keeper
        for bookie in keeper.owing:
            if bookie in self._placement.writable and bookie not in keeper.skipped.values():
                if not await _responds(self._context, self._placement, bookie):
                    continue
                self._unmarked.add(bookie)
            keeper.owing = tuple(each for each in keeper.owing if each != bookie)

    def _has_spare(self, index: int) -> bool:
        return self._spare(index) is not None

    def _spare(self, index: int, excluded: Iterable[BookieId] = ()) -> BookieId | None:
        placement, ensemble = self._placement, self._keeper.ensemble
        barred = [*excluded, *(self._adds.pacing.barred() if self._adds is not None else ())]
        if all(bookie in ensemble or bookie in barred for bookie in placement.writable) or self.metadata_full:
            return None
        try:
            return placement.replace(self._metadata.quorums, self._metadata.custom_metadata, ensemble, index, barred)
        except Exception:  # a custom policy may raise anything; the ensemble change reports it
            return None

    # --- marks ---

    def _note_missed(self) -> None:
        keeper = self._keeper
        if keeper.window.head != self._seen_head:
            self._seen_head = keeper.window.head
            self._unmarked.update(keeper.skipped.values(), self._seen_optional)
        self._seen_optional = [bookie for index, bookie in enumerate(keeper.ensemble) if keeper.optional >> index & 1]
        if keeper.late_failures != self._seen_late:
            # With a spare, a mark would move the ledger at once, regardless of lostBookieRecoveryDelay.
            self._seen_late = keeper.late_failures
            self._unmarked.update(bookie for index, bookie in keeper.delayed.items() if not self._has_spare(index))

    async def _mark(self) -> None:
        bookies, self._unmarked = self._unmarked, set()
        if not bookies:
            return
        self._mark_due = self._context.runtime.now() + MARK_SECONDS
        stored = False
        try:
            stored = await mark_underreplicated(self._context, self._metadata.ledger_id, bookies)
            self.marked |= stored
        finally:
            if not stored:
                self._unmarked |= bookies
        if not stored:
            self._keep_optional(0)


async def _responds(context: ClientContext, placement: Placement, bookie: BookieId) -> bool:
    """Whether the bookie is writable and reachable. All writers of a client share one probe per bookie."""
    if context.closed or bookie not in placement.writable:
        return False
    probe = context.probes.get(bookie)
    if probe is None:
        probe = context.probes[bookie] = context.tasks.spawn(_probe(context, bookie), name=f"probe of {bookie}")
    await asyncio.wait([probe], timeout=POLL_SECONDS)  # a silent bookie must not delay the marks
    return probe.done() and probe.result()


async def _probe(context: ClientContext, bookie: BookieId) -> bool:
    try:
        await context.bookies.request(bookie, GetBookieInfoRequest(FREE_SPACE))
    except BKError:
        return False
    else:
        return True
    finally:  # writers that poll a little later reuse the result
        context.runtime.call_later(2 * POLL_SECONDS, context.probes.pop, bookie)
