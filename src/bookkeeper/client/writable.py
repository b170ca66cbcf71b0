"""The base class of both kinds of ledger writer (spec client §5 to §8, §14.3).

A writer sends adds to bookies, stores its ensemble changes and closes the ledger. It stops in one of three ways:

- `close` fails pending appends with `LedgerClosedError`, or with `drain` waits for them. It then closes the ledger at
  the last confirmed entry.
- A fatal error, such as a fence or too few bookies, fails pending appends and closes the ledger likewise. That is safe
  even when fenced: no later entry was acknowledged, and a recovering client accepts a closed ledger.
- If an ensemble change finds the ledger in recovery, or the client is closed, the writer *withdraws*: it fails its
  appends and leaves the metadata to recovery.

The ledger is closed once, and all callers of `close` get that outcome. Only an unreachable metadata store is retried.
`close` succeeds if any client closed the ledger at this writer's last entry.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import warnings
from collections.abc import Sequence
from copy import copy
from types import TracebackType
from typing import ClassVar, Self

from ..errors import (
    BackpressureError,
    BKError,
    ClientClosedError,
    ExplainedCode,
    IllegalOpError,
    IncorrectParameterError,
    LedgerClosedError,
    LedgerFencedError,
    MetadataError,
    MetaStoreError,
    UnexpectedError,
    WriteError,
    ZKError,
    from_code,
)
from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import Digest
from ..protocol.limits import largest_payload
from ..protocol.messages import V3, ForceLedgerRequest, Operation
from ..quorum.ensemble import AskForChange, GiveUp
from ..runtime.shielding import shielded
from ..types import BookieId, LedgerState, WriteFlag
from .adds.active import ActiveWriter
from .adds.degraded import DegradedWrites, withdraw_mark
from .adds.metadata_changes import EnsembleChange, LedgerClose, is_full
from .adds.pipeline import AddPipeline, new_keeper
from .adds.states import WRITER_TRANSITIONS, WriterEvent, WriterState
from .adds.unforced import UnforcedAdds
from .arguments import Payload, payload_bytes
from .context import ClientContext, Placement
from .readable import ReadableLedger
from .store import wrong_loop
from .wire.results import OK, default_code, from_metadata_error, result_code

log = logging.getLogger(__name__)

_get_running_loop = asyncio._get_running_loop
"""Like `asyncio.get_running_loop`, but returns None if no loop is running, as in a forked process."""


class WritableLedger(ReadableLedger):
    """Operations shared by `LedgerWriter` and `LedgerAdvWriter`."""

    __slots__ = ("_active", "_loop", "_unchecked_limit")  # accessed by every append

    _chooses_ids: ClassVar[bool] = False
    """Whether the caller chooses entry ids."""

    _degraded: DegradedWrites | None = None  # created when a copy is first missed
    _starts_degraded = False  # whether the ledger was created with a bookie that was not writable
    _high_priority = False  # set before the first append

    def __init__(
        self,
        context: ClientContext,
        metadata: Versioned[LedgerMetadata],
        digest: Digest,
        master_key: bytes,
        *,
        write_flags: WriteFlag = WriteFlag.NONE,
    ) -> None:
        """Create the writer of a new ledger, to which no other client may have written."""
        super().__init__(context, metadata, digest, master_key)
        self._loop = asyncio.get_running_loop()
        self._state = WriterState.OPEN
        self._unable: IllegalOpError | None = None  # raised by the first append, as in Java
        self._write_flags = write_flags
        self._unforced = UnforcedAdds() if write_flags & WriteFlag.DEFERRED_SYNC else None
        self._version = self._add_version(write_flags)
        ensemble = metadata.value.last_ensemble[1]
        self._keeper = new_keeper(context.config, self._distribution, ensemble, write_flags=write_flags)
        self._window = self._keeper.window
        self._active: ActiveWriter | None = None  # None while idle
        self._largest_payload = largest_payload(context.config.nettyMaxFrameSizeBytes, self._version, digest.size)
        self._unchecked_limit = -1  # see `_fast_path_limit`
        self._drains = 0  # calls of `close` that are waiting for pending appends
        self._end = (-1, 0)  # last entry id and length to close at; set before `_sealing`
        self._ended_with: int | None = None  # the result code of the appends that were pending
        self._sealing: asyncio.Future[BKError | None] | None = None  # the latest attempt to close the ledger
        self._change: asyncio.Task[None] | None = None  # the running ensemble change
        self._has_ended = False  # withdrawn, or an attempt to close is over
        self._end_event: asyncio.Event | None = None  # created by the first `wait_closed`
        context.idle_writers.add(self)

    def _expect_absent_bookies(self) -> None:
        """Have the first append replace or skip the bookies that are not writable, without trying them.

        That takes the path of an ensemble change, so nothing is acknowledged before the ledger is marked.
        """
        if self._absent_bookies():
            self._starts_degraded = True

    @property
    def _placement(self) -> Placement:
        return self._context.placement_for(self._high_priority)

    def _absent_bookies(self) -> dict[int, BookieId]:
        writable = self._placement.writable
        return {index: bookie for index, bookie in enumerate(self._keeper.ensemble) if bookie not in writable}

    # --- rest ---

    @property
    def _activated(self) -> ActiveWriter:
        """The components that send adds and apply backpressure. An idle writer releases them, so they are recreated
        here if needed."""
        return self._active or self._activate()

    @property
    def _adds(self) -> AddPipeline:
        return self._activated.adds

    def _activate(self) -> ActiveWriter:
        active = self._active = ActiveWriter(
            self._context,
            self._ledger_id,
            self._distribution,
            self._keeper,
            self,
            self._digest,
            self._master_key,
            version=self._version,
            write_flags=self._write_flags,
            high_priority=self._high_priority,
        )
        if self._starts_degraded and self._window.lap < 0:
            self._keeper.delayed.update(self._absent_bookies())
            active.sender.follow_keeper()
        if self._unforced is not None:
            active.sender.watch_routes(self._unforced.track)  # its ensemble never changes
        self._context.idle_writers.discard(self)
        self._unchecked_limit = self._fast_path_limit()
        if self._ended_with is not None:
            active.stop(self._ended_with)
        else:
            active.adds.check_for_slow()
        return active

    def _rest(self) -> bool:
        """If the writer is idle, release the objects that send its adds. Returns whether it did so."""
        active = self._active
        if active is None or self._state is not WriterState.OPEN or self._context.closed or not active.is_idle:
            return False
        active.release()
        self._active = None
        self._unchecked_limit = self._fast_path_limit()
        self._context.idle_writers.add(self)
        return True

    def _client_closed(self) -> None:
        """Stop, because the client was closed. Only idle writers need this call; the others are notified
        through their bookie connections."""
        self._give_up(ClientClosedError.code, withdraw=False)

    # --- what it knows ---

    @property
    def last_add_confirmed(self) -> int:
        """The id of the last readable entry, or -1. With `DEFERRED_SYNC`, only `force` advances it."""
        if self.metadata.closed:
            return self.metadata.last_entry_id
        return self._window.lac

    @property
    def last_add_pushed(self) -> int:
        """The highest entry id assigned so far, or -1."""
        return self._window.lap

    @property
    def length(self) -> int:
        """The total size of the ledger's payloads in bytes, including pending appends."""
        return self.metadata.length if self.metadata.closed else self._window.length

    @property
    def closed(self) -> bool:
        """Whether the writer has stopped accepting appends, or the ledger is known to be closed."""
        return self._state.ended or super().closed

    @property
    def failure(self) -> BKError | None:
        """The error that stopped this writer. None while it works, and after a normal close."""
        return self._active.adds.end.failure if self._active is not None else None

    async def wait_closed(self) -> None:
        """Wait until the writer has closed or failed, and has finished any attempt to close the ledger."""
        if not self._has_ended:
            self._end_event = self._end_event or asyncio.Event()
            await self._end_event.wait()

    def _signal_end(self) -> None:
        self._has_ended = True
        if self._end_event is not None:
            self._end_event.set()

    def _transition(self, event: WriterEvent) -> None:
        self._state = WRITER_TRANSITIONS.after(self._state, event)
        self._unchecked_limit = self._fast_path_limit()

    def _details(self) -> str:
        return f"{super()._details()}, last add pushed {self.last_add_pushed}"

    def _raise_lac(self, lac: int, length: int) -> None:
        """Do nothing: unlike a reader, the writer never learns a newer LAC from a bookie's response."""

    def _may_move(self, entry_id: int) -> bool:
        return self.closed or entry_id < self.metadata.last_ensemble[0]

    async def _newest_lac(self) -> int:
        return self.last_add_confirmed

    # --- appending ---

    @property
    def largest_payload(self) -> int:
        """The maximum payload size in bytes, derived from `nettyMaxFrameSizeBytes`."""
        return self._largest_payload

    def _add_version(self, write_flags: WriteFlag) -> int:
        try:
            return self._context.bookies.add_version(write_flags)
        except IllegalOpError as error:
            self._state = WriterState.UNABLE
            self._unable = error
            return V3

    def _fast_path_limit(self) -> int:
        """The largest payload, in bytes, for which an append may skip full validation; -1 (none) if the writer is idle
        or not open."""
        return self._largest_payload if self._active is not None and self._state is WriterState.OPEN else -1

    def _checked(self, data: Payload) -> bytes:
        """Validate a payload and return it as `bytes`. Also checks that the caller runs on the writer's event loop."""
        # Looking up the running loop is a system call in some Pythons, so do it once per loop iteration.
        context = self._context
        checked_already = (
            context.send_scheduler.due and context.owner_loop.thread.runs_here() and self._loop.is_running()
        )
        if not checked_already and _get_running_loop() is not self._loop:
            raise wrong_loop()
        if type(data) is not bytes:
            data = payload_bytes(data)
        if len(data) > self._unchecked_limit:
            self._check_appendable(data)
        return data

    def _check_appendable(self, data: bytes) -> None:
        """Raise if the payload is too large or the ledger is being closed. Whether the writer has already stopped is
        checked later, by the code that queues the add."""
        if self._state is WriterState.UNABLE:
            assert self._unable is not None
            self._give_up(self._unable.code, withdraw=False)
            raise self._unable
        if len(data) > self._largest_payload:
            raise IncorrectParameterError(
                f"a payload of {len(data)} bytes does not fit into a frame: the limit is {self._largest_payload} "
                "(nettyMaxFrameSizeBytes)",
                ledger_id=self._ledger_id,
            )
        if self._state is WriterState.DRAINING:
            raise LedgerClosedError(ledger_id=self._ledger_id)

    def _raise_backpressure(self) -> None:
        if not self._state.ended:
            raise BackpressureError(ledger_id=self._ledger_id)

    async def _enter(self, size: int, entry_id: int | None = None) -> None:
        if not self._state.ended:
            await self._activated.gate.enter(size, entry_id)

    async def flush(self) -> int:
        """Wait until all earlier appends are acknowledged, and return the last entry id.

        With `LedgerAdvWriter`, this also waits for any gaps below that id to be filled. Raises the error of the first
        failed append, even if it failed before this call.
        """
        self._context.owner_loop.check()
        if self._active is not None and self._active.gate.waiting and not self._state.ended:
            with contextlib.suppress(BKError):  # the writer has stopped
                await self._active.gate.wait_behind()
            if self._ended_with is not None and not self._adds.end.failed_entries:
                raise self._adds.refusal()
        if self._active is None and not self._state.ended:
            return self._window.lap  # idle
        adds = self._adds
        if self._state.ended and adds.end.failed_entries:
            raise adds.error_of_first()
        return await adds.confirmed(self._window.lap)

    async def force(self) -> None:
        """Make the acknowledged entries of a `DEFERRED_SYNC` writer durable, and advance the LAC.

        Waits for every bookie of the ensemble. Raises `LedgerClosedError`, or a bookie's error, after which it can be
        retried. If a bookie's connection ended after an unforced entry, the writer stops with `WriteError`.
        """
        self._context.owner_loop.check()
        if self._state.ended:
            raise self._adds.refusal()
        head = self._window.head
        if head < 0:
            return
        self._check_unforced()
        routes = self._unforced.routes.values() if self._unforced is not None and head == self._window.lap else ()
        covered = {route: route.sent for route in routes}  # none while some of the adds sent lie beyond `head`
        errors = await asyncio.gather(*(self._force_one(bookie) for bookie in self._keeper.ensemble))
        self._check_unforced()
        for error in errors:
            if error is not None:
                raise error
        if self._state.ended:
            raise self._adds.refusal()
        explicit_lac = self._activated.explicit_lac  # activate it first, so that it starts from the old LAC
        self._window.synced(head)
        for route, sent in covered.items():
            route.forced = max(route.forced, sent)
        explicit_lac.progress()
        if (on_lac := self._activated.sender.on_lac) is not None:
            on_lac()

    def _check_unforced(self) -> None:
        """Stop the writer and raise `WriteError` if a bookie may have lost unforced entries."""
        bookie = self._unforced.in_doubt() if self._unforced is not None else None
        if bookie is not None and not (self._state.ended or self._context.closed):
            why = f"the connection to {bookie} ended, so unforced entries may be lost; write them to a new ledger"
            code = ExplainedCode(WriteError.code, why)
            self._give_up(code, withdraw=False)
            raise from_code(code, ledger_id=self._ledger_id, bookie=bookie)

    async def _force_one(self, bookie: BookieId) -> BKError | None:
        request = ForceLedgerRequest(self._ledger_id, version=V3)
        try:
            response = await self._context.bookies.request(bookie, request)
        except BKError as error:
            return error
        code = result_code(response.status, default_code(Operation.FORCE_LEDGER))
        return None if code == OK else from_code(code, ledger_id=self._ledger_id, bookie=bookie)

    # --- ensemble changes ---

    def _change_ensemble(self, change: AskForChange) -> None:
        """Start replacing failed bookies."""
        if self._context.closed:
            self._give_up(ClientClosedError.code, withdraw=False)
            return
        self._change = self._context.tasks.spawn(
            self._store_ensemble(change), name=f"ensemble change of ledger {self._ledger_id}"
        )

    async def _store_ensemble(self, change: AskForChange) -> None:
        adds = self._adds
        attempt = EnsembleChange(self._context, self, adds, change, self._choose)
        try:
            stored = await attempt.store()
            if attempt.no_spare:
                failed = self._keeper.unreplaced(stored.value.last_ensemble[1])
                if any(self._window.can_skip([index]) for index in failed):
                    self._degraded_writes().metadata_full = is_full(stored.value)
                    await self._degraded_writes().begin(failed.values(), must_mark=self._starts_degraded)
        except BKError as error:
            adds.carry_out(GiveUp(error.code))
            return
        except MetadataError as error:
            adds.carry_out(GiveUp(from_metadata_error(error).code))
            return
        except asyncio.CancelledError:  # the client or the ledger is closing
            adds.carry_out(GiveUp(ClientClosedError.code))
            raise
        except Exception:
            adds.carry_out(GiveUp(UnexpectedError.code))
            raise
        self._adopt_metadata(stored)
        if self._state.ended:
            return
        if stored.value.state is not LedgerState.OPEN:
            adds.carry_out(adds.keeper.on_refused(stored.value.state))
            return
        first, ensemble = stored.value.last_ensemble
        if attempt.no_spare:
            adds.carry_out(adds.keeper.on_no_spare(ensemble))
            return
        log.info(
            "ledger %d: bookies %s %s; from entry %d on its ensemble is %s",
            *(self._ledger_id, ", ".join(change.failed.values()), "fell behind" if change.spare else "failed"),
            *(first, ", ".join(ensemble)),
        )
        adds.carry_out(adds.keeper.on_changed(ensemble))

    def _copies_missed(self) -> None:
        """Called when the writer skips a failed bookie, or has a slow one. Starts the background work that marks the
        ledger as under-replicated and waits for the bookie to return."""
        self._degraded_writes().watch(self._adds)

    def _degraded_writes(self) -> DegradedWrites:
        if self._degraded is None:
            self._degraded = DegradedWrites(self._context, self.metadata, self._keeper)
        return self._degraded

    def _choose(self, ensemble: Sequence[BookieId], index: int, excluded: Sequence[BookieId]) -> BookieId:
        metadata = self.metadata
        return self._placement.replace(metadata.quorums, metadata.custom_metadata, ensemble, index, excluded)

    # --- the end ---

    def _give_up(self, code: int, withdraw: bool) -> None:
        """Stop the writer, fail its pending appends with `code`, and close the ledger. If `withdraw` is set
        or the client is closed, the ledger is left for recovery to close."""
        if self._state.ended:
            return
        if withdraw or code == ClientClosedError.code:
            self._withdraw(code)
        else:
            self._seal(code)

    def _withdraw(self, code: int) -> None:
        self._transition(WriterEvent.WITHDRAW)
        self._stop(code)
        self._signal_end()

    def _stop(self, code: int) -> None:
        """Refuse further appends, and fail pending ones with `code`."""
        self._ended_with = code
        self._context.idle_writers.discard(self)
        if self._active is not None:
            self._active.stop(code)
        elif code not in (LedgerClosedError.code, ClientClosedError.code):
            self._activate()  # the pipeline records the failure

    def _seal(self, code: int) -> None:
        """Stop the writer, fail its pending appends with `code`, and start closing the ledger. A later call retries the
        close if the metadata store was unreachable."""
        before = self._state
        if self._context.closed:
            if not before.ended:
                self._withdraw(ClientClosedError.code)
            return
        self._transition(WriterEvent.SEAL)
        if not before.ended:
            self._stop(code)
            self._end = (self._window.lac, self._window.length)
        if self._state is not before and self._state is WriterState.SEALING:
            self._sealing = self._close_metadata(*self._end)
            if self._sealing.done():
                self._on_seal_attempt(self._sealing)
            else:
                self._sealing.add_done_callback(self._on_seal_attempt)

    def _close_metadata(self, last_entry_id: int, length: int) -> asyncio.Future[BKError | None]:
        if self._degraded is None and (self._change is None or self._change.done()):
            return LedgerClose(self._context, self, last_entry_id, length).result
        closing = self._close_after_background_work(last_entry_id, length)
        return self._context.tasks.spawn(closing, name=f"close of ledger {self._ledger_id}")

    async def _close_after_background_work(self, last_entry_id: int, length: int) -> BKError | None:
        change = self._change
        if change is not None and not change.done():
            change.cancel()
            await asyncio.wait([change])
        if self._degraded is not None:
            await self._degraded.finish()
        if (error := await LedgerClose(self._context, self, last_entry_id, length).result) is not None:
            return error
        if last_entry_id < 0 and self._degraded is not None and self._degraded.marked:
            await withdraw_mark(self._context, self._ledger_id)
        return None

    def _on_seal_attempt(self, attempt: asyncio.Future[BKError | None]) -> None:
        self._signal_end()  # first, so that an unexpected error below cannot leave waiters hanging
        if attempt.cancelled():  # the client is closing
            self._transition(WriterEvent.WITHDRAW)
        elif (error := attempt.result()) is None:
            self._transition(WriterEvent.STORED)
        else:
            away = isinstance(error, ZKError | MetaStoreError)
            self._transition(WriterEvent.NO_STORE if away else WriterEvent.REFUSED)

    async def close(self, *, drain: bool = False) -> None:
        """Close the ledger at its LAC. With `drain`, wait for pending appends first.

        Without `drain`, pending appends fail with `LedgerClosedError`. With it, the error of a failed append is raised
        after the ledger is closed, and cancelling the wait leaves the writer open. With `DEFERRED_SYNC`, call `force`
        first: entries after the last `force` are not part of the closed ledger.

        Later calls report the result of the first, or retry if the metadata store was unreachable. Raises
        `MetadataVersionError` if another client closed the ledger at a different entry, `LedgerFencedError` if another
        client is recovering it, and `MetadataStoreError`.
        """
        self._context.owner_loop.check()
        failure = await self._drain() if drain else None
        self._seal(LedgerClosedError.code)
        sealing = self._sealing
        if sealing is None:  # withdrawn
            if self._ended_with == ClientClosedError.code:
                raise ClientClosedError(ledger_id=self._ledger_id)
            raise LedgerFencedError("another client is recovering", ledger_id=self._ledger_id)
        try:
            error = await shielded(sealing)
        except asyncio.CancelledError:
            if sealing.cancelled():  # the client is closing
                raise ClientClosedError(ledger_id=self._ledger_id) from None
            raise
        if error is not None:
            raise copy(error)  # callers must not share a traceback
        if failure is not None:
            raise failure

    async def _drain(self) -> BKError | None:
        """Wait for the pending appends, up to any gap in caller-chosen entry ids. Returns the first error, if any."""
        self._transition(WriterEvent.DRAIN)
        self._drains += 1
        try:
            await self._drained()
        except BKError as error:
            if not self._adds.end.failed_entries:
                return error
        except asyncio.CancelledError:
            self._drains -= 1
            if not self._drains and self._state is WriterState.DRAINING:
                self._transition(WriterEvent.STAY)
            raise
        if self._state.ended and self._adds.end.failed_entries:
            return self._adds.error_of_first()
        return None

    async def _drained(self) -> None:
        window = self._window
        while not self._state.ended and (active := self._active) is not None:
            if active.gate.next_is_waiting():
                await active.gate.enter(0, window.head + 1 if self._chooses_ids else None)  # queue after it
                await asyncio.sleep(0)  # let the admitted append run
            elif window.head + 1 in window.open:
                await active.adds.confirmed(window.head + 1)
            else:
                return

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the ledger. A normal exit waits for pending appends, and an exception fails them."""
        if error is not None:
            await self._close_after_an_error()
            return
        try:
            await self.close(drain=True)
        except asyncio.CancelledError:
            if not self._state.ended:  # cancelled while it drained
                await self._close_after_an_error()
            raise

    async def _close_after_an_error(self) -> None:
        try:
            await self.close()
        except BKError as also:
            log.warning("closing ledger %d after an error failed: %s", self._ledger_id, also)

    def __del__(self) -> None:
        if not hasattr(self, "_end_event") or self._state.ended:  # the constructor failed, or it has stopped
            return
        warnings.warn(
            f"writer of ledger {self._ledger_id} was dropped without close(): the ledger stays open until it is "
            "recovered",
            ResourceWarning,
            source=self,
            stacklevel=1,
        )
        active = self._active
        if active is None:
            return
        if _get_running_loop() is self._loop:
            _abandon(active)
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(_abandon, active)  # any thread may collect garbage


def _abandon(active: ActiveWriter) -> None:
    """Clean up after a writer that was dropped without `close`; pending adds may still finish. Must be called on the
    writer's event loop."""
    active.explicit_lac.stop()
    active.adds.abandon()
