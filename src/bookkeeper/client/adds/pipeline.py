"""Handles the failures and timeouts of one writer's adds, by resending, changing the ensemble or giving up.

`AddSender` sends the entries. The state machines in the `quorum` package decide how to respond to a failure, and
this module carries that out. The *owner*, a writer or a recovery, stores ensemble changes and closes the ledger.

- During an ensemble change nothing is confirmed, and nothing is sent to the bookies being replaced.
- The reference to the owner is weak, so a writer that is dropped without `close` can be detected. A pipeline without an
  owner stops at its first failure.
- However the pipeline stops, every waiting caller gets an error.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple, Protocol, cast

from ...config import ClientConfiguration
from ...errors import (
    AddEntryQuorumTimeoutError,
    BKError,
    ClientClosedError,
    ExplainedCode,
    LedgerClosedError,
    NotEnoughBookiesError,
    RequestTimeoutError,
    UnexpectedError,
    from_code,
)
from ...protocol.codec import AddEncoder
from ...quorum.distribution import Distribution
from ...quorum.ensemble import AskForChange, Decision, EnsembleKeeper, EnsemblePolicy, GiveUp, Resend, RetryLater
from ...quorum.window import PendingWindow
from ...types import BookieId, WriteFlag
from ..context import ClientContext
from ..wire.add_channel import AddChannel, RoutedConnection
from .deadlines import AddDeadlines
from .lac_notices import LacNotices
from .optional_copies import OptionalCopies
from .pacing import ChangePacing
from .sender import AddSender
from .waiters import Confirmations, Flushes, fail

log = logging.getLogger(__name__)

LARGE_FRAME = 1024
"""If bookies drop the connection while a frame of at least this many bytes is pending, the error message suggests
checking their frame size limit. Bookies drop the connection on an oversized frame and give no reason."""

DISCONNECTS = ("connection lost", "the bookie closed the connection")
"""The prefixes of the client's error messages for a dropped connection. See `LARGE_FRAME`."""

MAX_CAUSES = 3
"""The most bookies that an error message lists as having been tried as replacements and failed too."""


class AddOwner(Protocol):
    """The callbacks from an `AddPipeline` to the writer or ledger recovery that uses it. They can be called
    synchronously, in the middle of an append."""

    def _change_ensemble(self, change: AskForChange) -> None:
        """Try to replace the failed bookies listed in `change`. Report the outcome to the `EnsembleKeeper`, and pass
        the `Decision` that it returns to `AddPipeline.carry_out`."""

    def _give_up(self, code: int, withdraw: bool) -> None:
        """Stop adding after the fatal error `code`. A writer then closes its ledger, unless `withdraw` tells it to
        leave that to ledger recovery."""

    def _copies_missed(self) -> None:
        """Arrange the repair of entries that lack a replica because a failed or slow bookie is in the ensemble."""

    def _rest(self) -> bool:
        """Offer the idle owner the chance to call `AddPipeline.release`. Returns whether it did."""


class End(NamedTuple):
    """Why an add pipeline stopped, and how many pending entries failed as a result."""

    failed_entries: int
    failure: BKError | None
    """The error that stopped a writer's adds, or None if they stopped because the writer or its client was closed."""


NO_FAILURE = End(0, None)


class AddPipeline:
    """Handles the failures, timeouts and shutdown of one writer's adds. An `AddSender` sends the entries."""

    __slots__ = (
        "__weakref__", "_causes", "_context", "_deadlines", "_distribution", "_ledger_id", "_notices", "_owner",
        "_version", "end", "keeper", "on_capacity", "pacing", "placement", "sender", "stopped", "window",
    )  # fmt: skip

    def __init__(
        self,
        context: ClientContext,
        ledger_id: int,
        distribution: Distribution,
        keeper: EnsembleKeeper,
        owner: AddOwner,
        encoder: AddEncoder,
        *,
        version: int,
        quorum_timeout: float = -1,
    ) -> None:
        """Prepare to send adds to `keeper.ensemble`, and start checking for timeouts. An add has `quorum_timeout`
        seconds to reach its ack quorum; zero or less means no limit."""
        config = context.config
        self.keeper = keeper
        self.window = keeper.window
        self.stopped: int | None = None
        """The result code with which pending adds failed when the writer's add pipeline stopped; None while it runs."""
        self.end = NO_FAILURE
        self.on_capacity: Callable[[], None] | None = None
        """Called when adds make progress, so that appends blocked by the limits on pending adds can try again."""
        self.pacing = ChangePacing(quorum_timeout)
        self._causes: dict[BookieId, BKError | int] = {}  # the latest failure of each bookie
        self._context = context
        self.placement = context.placement
        self._ledger_id = ledger_id
        self._distribution = distribution
        self._version = version
        self._notices: LacNotices | None = None
        self._owner = weakref.ref(owner)
        self._deadlines = AddDeadlines(config, context.clock, quorum_timeout, self._on_tick)
        if config.enforceMinNumFaultDomainsForWrite:
            self.window.accept = self._acks_span_domains
        self.sender = AddSender(ledger_id, keeper, encoder, self._deadlines.clock, self)
        self.sender.open_channels()
        self._deadlines.run()

    # --- sending ---

    def open_channel(self, bookie: BookieId) -> AddChannel:
        """Open a channel that sends this writer's adds to one bookie, and passes the responses to the writer."""
        return self._context.bookies.open_add_channel(bookie, self._ledger_id, self.sender, version=self._version)

    def optional_copies(self) -> OptionalCopies:
        return OptionalCopies(self._context, self.window)

    def before_push(self) -> None:
        """Start any ensemble change that was put off until the next entry is sent. If the writer has stopped, raises
        `ClientClosedError` or `LedgerClosedError`."""
        if self.stopped is None:
            self.keeper.changes_disabled = self._context.ensemble_change_disabled
            self.carry_out(self.keeper.before_push())
        if self.stopped is not None:
            raise self.refusal()

    def refusal(self) -> BKError:
        """The error for an add made after the pipeline stopped. Its `__cause__` is the original failure, if any."""
        if self.stopped == ClientClosedError.code:
            return ClientClosedError(ledger_id=self._ledger_id)
        error = LedgerClosedError(ledger_id=self._ledger_id)
        error.__cause__ = self.end.failure
        return error

    # --- responses ---

    def on_refusals(self, bookie: BookieId, failed: list[tuple[int, int]]) -> None:
        """Handle adds that a bookie refused, given as pairs of entry id and result code."""
        self._causes[bookie] = failed[-1][1]
        self.keeper.changes_disabled = self._context.ensemble_change_disabled
        self.carry_out(self.keeper.on_failures(bookie, failed))

    def on_channel_lost(self, bookie: BookieId, error: BKError) -> None:
        """Handle a lost or timed-out connection to a bookie, which fails all adds in flight to that bookie."""
        if self.stopped is not None:
            return
        self._causes[bookie] = error
        try:
            self.keeper.changes_disabled = self._context.ensemble_change_disabled
            closed = isinstance(error, ClientClosedError)
            self.carry_out(GiveUp(error.code) if closed else self.keeper.on_channel_lost(bookie, error.code))
        except Exception as unexpected:
            self.on_unexpected(unexpected)
        self.on_progress()

    def on_watched(self, connection: RoutedConnection, master_key: bytes) -> None:
        """Send each new LAC at once to a bookie at which a reader waits."""
        if self._notices is None:
            self._notices = LacNotices(self._context, self._ledger_id, master_key, self._distribution, self.window)
            self.sender.on_lac = self._notices.on_lac
        self._notices.watch(connection)

    def on_unexpected(self, error: Exception) -> None:
        """Log an unexpected exception and fail all pending adds, because the writer's state may now be inconsistent."""
        state = f"{self.window}; {self.keeper}"
        log.error("ledger %d: unexpected error while appending: %s", self._ledger_id, state, exc_info=error)
        self.carry_out(GiveUp(UnexpectedError.code))

    def on_progress(self) -> None:
        """Wake the appends blocked by backpressure, as there may be room now. If the writer was garbage collected and
        no add is pending, stop the pipeline."""
        if self.stopped is None and self.sender.abandoned and not self.window.open:
            self.stop(LedgerClosedError.code)
        if self.on_capacity is not None:
            self.on_capacity()

    async def confirmed(self, entry_id: int) -> int:
        """Wait until all entries up to `entry_id` are confirmed. Raises the pipeline's error if it stops first."""
        if self.window.head < entry_id:
            if self.stopped is not None:
                raise self.error_of_first()
            self.sender.flushes = self.sender.flushes or Flushes()
            await self.sender.flushes.until(entry_id)
        return entry_id

    # --- decisions ---

    def carry_out(self, decision: Decision | None) -> None:
        """Act on the `EnsembleKeeper`'s decision about failed adds: resend, retry later, change the ensemble, or give
        up. With None, only refresh which bookies receive entries."""
        if self.stopped is not None:
            return
        self.sender.follow_keeper()
        owner = self._owner()
        if owner is not None and (self.keeper.skipped or self.keeper.delayed or self.keeper.owing):
            owner._copies_missed()
        if decision is None:
            return
        if isinstance(decision, Resend):
            self.sender.resend(decision.indexes)
            self.on_progress()
        elif isinstance(decision, RetryLater):
            delay = self._context.config.disabledEnsembleChangeResendMillis / 1000
            self.pacing.timer = self._context.runtime.call_later(delay, self._retry)
        elif owner is None:
            self.stop(LedgerClosedError.code)
        elif isinstance(decision, AskForChange) and decision.spare is not None:
            owner._change_ensemble(decision)
        elif isinstance(decision, AskForChange):
            failed = [bookie for index, bookie in decision.failed.items() if index not in self.keeper.skipped]
            if pause := self.pacing.before_change(failed, self.window.head, self._context.runtime.now()):
                self.pacing.timer = self._context.runtime.call_later(pause, self._ask_owner, decision)
            else:
                self._ask_owner(decision)
        elif isinstance(decision, GiveUp):
            owner._give_up(decision.code, decision.withdraw)

    def _ask_owner(self, change: AskForChange) -> None:
        owner = self._owner()
        if self.stopped is not None:
            return
        if owner is None:
            self.stop(LedgerClosedError.code)
            return
        if self.window.can_skip(self.keeper.unreplaced(self.keeper.ensemble)):
            barred = self.pacing.barred()
        else:
            barred = self.pacing.barred_without_quorum(self.placement.writable, self._context.runtime.now())
        owner._change_ensemble(replace(change, barred=tuple(barred)))

    def _retry(self) -> None:
        self.keeper.changes_disabled = self._context.ensemble_change_disabled
        self.carry_out(self.keeper.retry())

    def _acks_span_domains(self, acked: int) -> bool:
        bookies = [bookie for index, bookie in enumerate(self.keeper.ensemble) if acked >> index & 1]
        schedule = self._distribution
        return bool(self.placement.acks_span_domains(bookies, schedule.write_quorum, schedule.ack_quorum))

    # --- time ---

    def _on_tick(self) -> None:
        self.window.now = self._deadlines.clock.tick
        if self.stopped is not None:
            self._deadlines.stop()
            return
        if not self.window.open:
            if self._deadlines.quiet(self.window.lap) and ((owner := self._owner()) is None or owner._rest()):
                self._deadlines.stop()
            return
        self.check_for_slow()
        if not self.window.any_before(self._deadlines.clock.tick - 1):
            self._deadlines.in_time()
            return
        overtaken = self._deadlines.overtaken_before(self.window.acked_times)
        if overtaken is not None:
            self.keeper.changes_disabled = self._context.ensemble_change_disabled
            for decision in self.keeper.on_overtaken(overtaken):
                self.carry_out(decision)
            self.carry_out(None)
        overdue = self.window.overdue(self._deadlines.quorum_overdue)
        if overdue is not None and self.stopped is None:
            if len(self.window.acked(overdue)) >= self._distribution.ack_quorum:
                self._context.stats.WRITE_TIME_OUT_DUE_TO_NOT_ENOUGH_FAULT_DOMAINS += 1
            self.carry_out(GiveUp(AddEntryQuorumTimeoutError.code))

    def check_for_slow(self) -> None:
        """Notify the owner if the ensemble has a bookie that the client has found slow."""
        slow = self._context.slow_bookies
        if slow and any(bookie in slow for bookie in self.keeper.ensemble) and (owner := self._owner()) is not None:
            owner._copies_missed()

    @property
    def is_idle(self) -> bool:
        """Whether the writer is running but has no pending add, no waiting caller and no ensemble change due."""
        waiting = self.sender.flushes is not None and self.sender.flushes.waiting
        return self.stopped is None and not (self.window.open or waiting) and self.keeper.at_rest

    # --- the end ---

    def release(self) -> None:
        """Release an idle writer's timer and bookie connections. A new `AddPipeline` can take over later."""
        assert self.is_idle, f"{self.window}; {self.keeper}"
        self._deadlines.stop()
        self.window.accept = None  # it refers to this pipeline
        self.sender.close()

    def stop(self, code: int) -> None:
        """Fail all pending entries with `code`, in order, and stop sending to the bookies. Idempotent."""
        if self.stopped is not None:
            return
        if code == NotEnoughBookiesError.code:
            code = ExplainedCode(code, self._why_no_quorum())
        self.stopped = code
        self._deadlines.stop()
        self.pacing.end()
        self.sender.close()
        pending = self.window.drain()
        drained = list(pending)
        failure = None
        if code not in (LedgerClosedError.code, ClientClosedError.code):
            failure = from_code(code, ledger_id=self._ledger_id, entry_id=drained[0] if drained else None)
        self.end = End(len(drained), failure)
        if drained and code != LedgerClosedError.code:
            log.warning("ledger %d: %d appends failed: %s", self._ledger_id, len(drained), self._error(drained[0]))
        for entry_id, waiter in pending.items():
            if waiter is not None:
                fail(cast("asyncio.Future[int] | Confirmations", waiter), self._error(entry_id))
        if self.sender.flushes is not None:
            self.sender.flushes.fail(self.error_of_first)
        self.on_progress()

    def _why_no_quorum(self) -> str:
        failed = list(self.keeper.unreplaced(self.keeper.ensemble).values())
        quorum = self._distribution.ack_quorum
        if cause := self._context.bookies.handshake_failure(failed):
            return f"not enough bookies accept this client for ack quorum {quorum}: {cause}"
        writable = self.placement.writable
        spares = [bookie for bookie in self._causes if bookie in writable and bookie not in self.keeper.ensemble]
        causes = {bookie: self._cause(bookie) for bookie in [*failed, *spares[-MAX_CAUSES:]]}
        why = (
            f"not enough writable bookies for ack quorum {quorum}: {', '.join(failed)} failed and there is no "
            f"{'working ' * bool(spares)}spare; restart or add bookies "
            f"({'; '.join(f'{bookie}: {cause}' for bookie, cause in causes.items())})"
        )
        largest = max((len(add.frame) for add in self.window.open.values()), default=0)
        if largest >= LARGE_FRAME and all(each in writable and causes[each].startswith(DISCONNECTS) for each in failed):
            why += f". If they are running, check that their nettyMaxFrameSizeBytes is at least {largest}"
        return why

    def _cause(self, bookie: BookieId) -> str:
        cause = self._causes.get(bookie, RequestTimeoutError.code)  # overtaken entries time out without a callback
        return str((from_code(cause) if isinstance(cause, int) else cause).args[0])

    def _error(self, entry_id: int) -> BKError:
        assert self.stopped is not None
        return from_code(self.stopped, ledger_id=self._ledger_id, entry_id=entry_id)

    def error_of_first(self) -> BKError:
        """The error that stopped the pipeline, labelled with the id of the first unconfirmed entry."""
        return self._error(self.window.head + 1)

    def abandon(self) -> None:
        """Stop the pipeline once its pending adds finish or one fails. Called when the writer is garbage collected."""
        self.sender.abandoned = True
        self.on_progress()


def new_keeper(
    config: ClientConfiguration,
    distribution: Distribution,
    ensemble: Sequence[BookieId],
    *,
    last_entry_id: int = -1,
    write_flags: WriteFlag = WriteFlag.NONE,
) -> EnsembleKeeper:
    """Create a writer's `EnsembleKeeper`, the state machine that decides how to handle failed adds. The first add
    follows `last_entry_id`."""
    deferred_sync = bool(write_flags & WriteFlag.DEFERRED_SYNC)
    window = PendingWindow(distribution, last_entry_id=last_entry_id, deferred_sync=deferred_sync)
    return EnsembleKeeper(
        window, ensemble, _policy(config.delayEnsembleChange, config.maxNumEnsembleChanges, deferred_sync)
    )


@lru_cache(maxsize=8)
def _policy(delay_changes: bool, max_changes: int, deferred_sync: bool) -> EnsemblePolicy:
    """The rules for when to replace failed bookies. Cached, so that writers with equal settings share one object."""
    return EnsemblePolicy(delay_changes=delay_changes, max_changes=max_changes, deferred_sync=deferred_sync)
