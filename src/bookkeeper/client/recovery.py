"""Performs the I/O of ledger recovery. `quorum.recovery` makes the decisions.

Recovered entries are written back with RECOVERY_ADD through an `AddPipeline`, so ack quorums and ensemble changes work
as for ordinary adds. Ensemble changes stay in memory until the ledger is closed.

Only the last entries are written back, so a bookie that lagged behind the writer keeps a gap. The ledger is therefore
marked unless each running member has shown, in its response to the fence, that it has all entries before those.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from ..errors import (
    BKError,
    DigestMismatchError,
    LedgerClosedError,
    MetadataError,
    NotEnoughBookiesError,
    UnexpectedError,
    from_code,
)
from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.update import update_ledger
from ..protocol.checked_entries import split_entries
from ..protocol.digest import Digest
from ..protocol.messages import BatchReadRequest, BatchReadResponse, Flags, ReadRequest, ReadResponse, Response
from ..protocol.stripe import MAX_PERIOD, Stripe
from ..quorum.coverage import is_negative
from ..quorum.distribution import Distribution
from ..quorum.ensemble import AskForChange, GiveUp, replace_failed
from ..quorum.recovery import (
    Action,
    Close,
    Fail,
    Fence,
    LedgerRecovery,
    Phase,
    ReadFrom,
    ReadRun,
    WriteBack,
    closing_ensembles,
)
from ..types import LAST_ADD_CONFIRMED, BookieId, LedgerState, WriteFlag
from .adds.degraded import mark_underreplicated
from .adds.encoding import add_encoder
from .adds.pipeline import AddPipeline, new_keeper
from .context import ClientContext
from .reads.fetch import SpeculationPolicy, SpeculationTimer, batch_reads_enabled, read_order, send, send_batch_read
from .wire.calls import OnReply
from .wire.results import DIGEST_MISMATCH, OK, TIMEOUT, from_metadata_error

log = logging.getLogger(__name__)

LENGTH_UNKNOWN = "ledger %d ends at entry %d, which cannot be read now: its length is recorded as %d, an estimate"

MAX_READ_WINDOW = 16_384
"""The most entries that ledger recovery has in flight in batch reads."""

MIN_RUN = 4
"""Fewer entries are read singly."""

MIN_GRACE_SECONDS, MAX_GRACE_SECONDS = 0.05, 0.5
"""Recovery waits for the last member's responses as long as it has taken so far, within these limits."""

_FENCING = int(Flags.HIGH_PRIORITY | Flags.DO_FENCING)


async def recover_ledger(
    context: ClientContext, metadata: Versioned[LedgerMetadata], digest: Digest, master_key: bytes
) -> Versioned[LedgerMetadata]:
    """Fence a ledger, write back its last entries and close it.

    Returns the final metadata, even if another client closed the ledger first. After a `BKError` the ledger stays in
    recovery, and the next attempt starts over.
    """
    store = context.driver.ledgers
    ledger_id = metadata.value.ledger_id
    try:
        begun = await update_ledger(
            store,
            ledger_id,
            metadata,
            lambda record: record.state is LedgerState.OPEN,
            lambda record: record.in_recovery(),
        )
        if begun.value.closed:
            return begun
        await context.placement.load_groups(begun.value.custom_metadata)
        await context.placement.machines.locate(begun.value.last_ensemble[1])  # placement knows only those with cookies
        attempt = _Attempt(context, begun.value, digest, master_key)
        attempt.is_repeated = metadata.value.state is LedgerState.IN_RECOVERY
        close = await attempt.run()
        if not close.length_known:
            log.warning(LENGTH_UNKNOWN, ledger_id, close.last_entry_id, close.length)
        if context.runtime.buggify("recovery hesitates", 0.2):
            await asyncio.sleep(0.1)
        if attempt.lacking:
            await mark_underreplicated(context, ledger_id, attempt.lacking)
        recovered = attempt.recovery.recovered

        def closed(record: LedgerMetadata) -> LedgerMetadata:
            closing_ensembles(record.ensembles, recovered)
            for first, ensemble in recovered.items():
                record = record.with_ensemble(first, ensemble)
            return record.close(close.last_entry_id, close.length)

        ended = await update_ledger(
            store, ledger_id, begun, lambda record: record.state is LedgerState.IN_RECOVERY, closed
        )
    except MetadataError as error:
        raise from_metadata_error(error, ledger_id) from error
    if not ended.value.closed:
        raise UnexpectedError("the ledger was opened again while it was being recovered", ledger_id=ledger_id)
    log.info("ledger %d recovered: last entry %d", ledger_id, ended.value.last_entry_id)
    return ended


def _entry_id(response: Response | None) -> int:
    assert isinstance(response, ReadResponse)
    return int.from_bytes((response.entry or b"")[8:16], signed=True)


class _Attempt:
    """One attempt to recover a ledger. It executes the recovery state machine's actions, and writes the recovered
    entries back to the bookies."""

    def __init__(self, context: ClientContext, metadata: LedgerMetadata, digest: Digest, master_key: bytes) -> None:
        config = context.config
        self._context = context
        self._metadata = metadata
        self._ledger_id = metadata.ledger_id
        self._bookies = metadata.ensembles[max(metadata.ensembles)]
        self._digest = digest
        self._master_key = master_key
        self._distribution = Distribution(*metadata.quorums)
        self._result: asyncio.Future[Close] = asyncio.get_running_loop().create_future()
        self._speculation = SpeculationPolicy.for_reads(config)
        self._timers: dict[int, SpeculationTimer] = {}  # by entry id
        self._run_timers: dict[SpeculationTimer, None] = {}
        self._adds: AddPipeline | None = None  # created for the first write-back
        self.lacking: set[BookieId] = set()
        """The bookies that may lack entries of the ledger, and were not replaced."""
        self._last_entries: dict[BookieId, int | None] = {}  # from the responses to the fence; None after an error
        self.is_repeated = False
        """Whether an earlier attempt may have written entries back."""
        self._doubtful: dict[BookieId, bool] = {}  # whose last entry may be a write-back; whether it is being read
        self._responded = asyncio.Event()
        self.recovery = LedgerRecovery(
            self._distribution,
            metadata.ensembles,
            batch_size=config.recoveryReadBatchSize,
            max_batch_size=config.readEntriesWindow,
            max_window=min(MAX_READ_WINDOW, config.maxPendingAddEntries),
            min_run=1 if context.runtime.buggify("recovery reads short runs", 0.5) else MIN_RUN,
            serves_runs=self._serves_runs,
            max_write_backs=config.maxPendingAddEntries,
            max_write_back_bytes=config.maxPendingAddBytes,
            order=lambda _entry_id, ensemble, write_set: read_order(context, ensemble, write_set),
        )

    async def run(self) -> Close:
        """Fence the ledger and rewrite its last entries. Returns its last entry id and length. Raises `BKError`."""
        started = self._context.runtime.now()
        self._do(self.recovery.start_fencing())
        try:
            close = await self._result
            grace = min(max(self._context.runtime.now() - started, MIN_GRACE_SECONDS), MAX_GRACE_SECONDS)
            with suppress(TimeoutError):
                async with asyncio.timeout(grace):
                    while None in self._completeness(close.last_entry_id).values():
                        self._responded.clear()
                        await self._responded.wait()
            self.lacking.update(each for each, found in self._completeness(close.last_entry_id).items() if not found)
            return close
        finally:
            self.recovery.phase = Phase.DONE  # ignore late responses
            for timer in (*self._timers.values(), *self._run_timers):
                timer.cancel()
            if self._adds is not None:
                self._adds.stop(LedgerClosedError.code)

    def _completeness(self, last_entry_id: int) -> dict[BookieId, bool | None]:
        """Return whether each running member has its entries, or None while its response is awaited.

        A bookie that is down checks its own ledgers when it returns, and the auditor sees to it otherwise.
        """
        placement, adds = self._context.placement, self._adds
        found: dict[BookieId, bool | None] = {}
        for index, bookie in enumerate(self._bookies):
            if bookie not in placement.writable and bookie not in placement.read_only:
                continue
            own, before = self._last_entries.get(bookie), self._last_of(bookie, self.recovery.start)
            if bookie in self._doubtful and own is not None and own > self.recovery.start and before >= 0:
                found[bookie] = None
                self._resolve_doubt(bookie, before)
            elif (whole := self._last_of(bookie, last_entry_id)) < 0 or (own is not None and own >= whole):
                found[bookie] = True
            elif before >= 0 and (own is None or own < before):
                found[bookie] = False if bookie in self._last_entries else None
            elif adds is None or adds.keeper.ensemble[index] != bookie:
                continue
            elif index in adds.keeper.skipped or index in adds.keeper.delayed:
                found[bookie] = False
            else:
                found[bookie] = None if adds.window.unanswered(index) else True
        return found

    def _resolve_doubt(self, bookie: BookieId, entry_id: int) -> None:
        def take(code: int, _: Response | None) -> None:
            del self._doubtful[bookie]
            if code != OK:
                self._last_entries[bookie] = None
            self._responded.set()

        if not self._doubtful[bookie]:
            self._doubtful[bookie] = True
            send(self._context, bookie, ReadRequest(self._ledger_id, entry_id), take)

    def _last_of(self, bookie: BookieId, last_entry_id: int) -> int:
        """Return the last entry that a bookie should have among one round of the ensemble up to this entry, or -1."""
        for entry_id in range(last_entry_id, max(last_entry_id - len(self._bookies), -1), -1):
            ensemble = self._metadata.ensemble_at(entry_id)
            if any(ensemble[index] == bookie for index in self._distribution.write_set(entry_id)):
                return entry_id
        return -1

    def _handler(self, take: Callable[[int, Response | None], Sequence[Action]]) -> OnReply:
        """Build a reply callback. `take` feeds the reply to the recovery state machine, and the callback executes the
        actions that result.

        An unexpected error fails only this attempt.
        """

        def on_reply(code: int, response: Response | None) -> None:
            try:
                self._do(take(code, response))
            except Exception as error:
                self._failed(error)

        return on_reply

    def _failed(self, error: Exception) -> None:
        log.warning("recovery of ledger %d: unexpected error", self._ledger_id, exc_info=error)
        if not self._result.done():
            self._result.set_exception(UnexpectedError(repr(error), ledger_id=self._ledger_id))

    def _do(self, actions: Sequence[Action]) -> None:
        for action in actions:
            if self._result.done():
                return
            match action:
                case WriteBack():
                    self._write_back(action)
                case Fence():
                    self._fence(action)
                case ReadFrom():
                    self._read(action)
                case ReadRun():
                    self._read_run(action)
                case Close():
                    self._result.set_result(action)
                case Fail():
                    cause = self._context.bookies.handshake_failure(self._bookies)
                    error = from_code(action.code, cause or "", ledger_id=self._ledger_id)
                    self._result.set_exception(error)

    # --- fencing and reading ---

    def _fence(self, action: Fence) -> None:
        request = ReadRequest(
            self._ledger_id, LAST_ADD_CONFIRMED, flags=int(Flags.DO_FENCING), master_key=self._master_key
        )

        def take(code: int, response: Response | None) -> Sequence[Action]:
            lac, length = -1, 0
            self._last_entries[action.bookie] = -1 if is_negative(code) else None
            self._responded.set()
            if code == OK:
                try:
                    lac, length, _ = self._verified(None, response)
                    self._last_entries[action.bookie] = _entry_id(response)
                    if self.is_repeated or self._adds is not None:
                        self._doubtful[action.bookie] = False
                except DigestMismatchError as error:
                    log.warning("bookie %s fenced, but its last entry is damaged: %s", action.bookie, error)
            return self.recovery.on_fence_answer(action.index, code, lac, length)

        send(self._context, action.bookie, request, self._handler(take))

    def _read(self, action: ReadFrom) -> None:
        request = ReadRequest(self._ledger_id, action.entry_id, flags=_FENCING, master_key=self._master_key)
        if action.entry_id not in self._timers:
            speculate = partial(self._speculate, action.entry_id)
            self._timers[action.entry_id] = SpeculationTimer(self._context.runtime, self._speculation, speculate)

        def take(code: int, response: Response | None) -> Sequence[Action]:
            length, payload = 0, b""
            if code == OK:
                try:
                    _, length, payload = self._verified(action.entry_id, response)
                except DigestMismatchError as error:
                    log.warning("bookie %s returned a damaged entry: %s", action.bookie, error)
                    code = error.code
            actions = self.recovery.on_read_answer(action.entry_id, action.index, code, payload, length)
            if not self.recovery.reading(action.entry_id) and action.entry_id in self._timers:
                self._timers.pop(action.entry_id).cancel()
            return actions

        send(self._context, action.bookie, request, self._handler(take))

    def _serves_runs(self, bookie: BookieId) -> bool:
        context, size = self._context, self._metadata.ensemble_size
        if not batch_reads_enabled(context):
            return False
        if size == self._metadata.write_quorum:
            return not context.batch_support.is_suspect(bookie, context.runtime.now())
        return size <= MAX_PERIOD and context.batch_support.may_serve_stripes(bookie, context.runtime.now())

    def _read_run(self, run: ReadRun) -> None:
        """Send a batch read. If it takes long, give it up, so that another replica is asked."""
        context, entry_ids, size = self._context, run.entry_ids, self._metadata.ensemble_size
        stripe = None if size == self._metadata.write_quorum else Stripe.of(size, entry_ids[:size])
        max_size = min(context.config.readEntriesWindowBytes, context.config.nettyMaxFrameSizeBytes)
        request = BatchReadRequest(
            self._ledger_id, entry_ids[0], 0, len(entry_ids), max_size, _FENCING, self._master_key, stripe
        )

        def take(code: int, response: Response | None) -> Sequence[Action]:
            timer.cancel()
            self._run_timers.pop(timer, None)
            entries = self._verified_run(run, response) if code == OK else []
            return self.recovery.on_run_answer(run, DIGEST_MISMATCH if code == OK and not entries else code, entries)

        def give_up() -> bool:
            on_reply(TIMEOUT, None)
            return False

        on_reply = self._handler(take)
        timer = SpeculationTimer(context.runtime, self._speculation, give_up)
        self._run_timers[timer] = None
        send_batch_read(context, run.bookie, request, on_reply)

    def _verified_run(self, run: ReadRun, response: Response | None) -> list[tuple[bytes, int]]:
        """Return the payloads and lengths of a run's entries, up to the first that is missing or damaged."""
        assert isinstance(response, BatchReadResponse)
        found: list[tuple[bytes, int]] = []
        entries = split_entries(bytes(response.body), len(run.entry_ids))
        with suppress(DigestMismatchError):  # also for the wrong entry, from a bookie that ignores stripes
            for entry_id, entry in zip(run.entry_ids, entries, strict=False):
                _, length, payload = self._digest.verify(self._ledger_id, entry_id, entry)
                found.append((payload, length))
        return found

    def _speculate(self, entry_id: int) -> bool:
        try:
            actions = self.recovery.speculate(entry_id)
            self._do(actions)
        except Exception as error:
            self._failed(error)
            return False
        return bool(actions)

    def _verified(self, entry_id: int | None, response: Response | None) -> tuple[int, int, bytes]:
        """The LAC, length and payload of the entry in a response. Raises `DigestMismatchError`."""
        entry = response.entry if isinstance(response, ReadResponse) else None
        return self._digest.verify(self._ledger_id, entry_id, entry or b"")

    # --- writing back ---

    def _write_back(self, action: WriteBack) -> None:
        adds = self._adds
        if adds is None:
            adds = self._adds = self._new_pipeline()
        adds.window.length = action.length - len(action.payload)
        try:
            entry_id = adds.sender.push(action.payload)
        except LedgerClosedError:
            # A bookie had to be replaced first and could not be: `_give_up` has reported it.
            assert self._result.done()
            return
        assert entry_id == action.entry_id

    def _new_pipeline(self) -> AddPipeline:
        context = self._context
        version = context.bookies.add_version(WriteFlag.NONE)
        encoder = add_encoder(version, self._digest, self._master_key, recovery=True)
        fenced_lac = self.recovery.start
        ensemble = self._metadata.last_ensemble[1]
        keeper = new_keeper(context.config, self._distribution, ensemble, last_entry_id=fenced_lac)
        timeout = context.config.addEntryQuorumTimeoutSec
        adds = AddPipeline(
            context, self._ledger_id, self._distribution, keeper, self, encoder, version=version, quorum_timeout=timeout
        )
        adds.sender.fixed_lac = fenced_lac
        adds.sender.on_confirmed = self._on_confirmed
        adds.sender.waiting, adds.on_capacity = 1, self._responded.set  # report every response
        return adds

    def _on_confirmed(self, entries: range) -> None:
        self._do(self.recovery.on_written_back(len(entries)))

    def _change_ensemble(self, change: AskForChange) -> None:
        """Replace bookies that failed to store a recovered entry. The new ensemble is saved only at close."""
        adds = self._adds
        assert adds is not None
        try:
            new = replace_failed(adds.keeper.ensemble, change.failed, self._choose, change.avoid, change.barred)
        except NotEnoughBookiesError:
            adds.carry_out(adds.keeper.on_no_spare(adds.keeper.ensemble))
            return
        except Exception as error:  # a placement policy may raise anything
            log.warning(
                "ledger %d: the placement policy failed to choose a replacement", self._ledger_id, exc_info=True
            )
            adds.carry_out(GiveUp(error.code if isinstance(error, BKError) else UnexpectedError.code))
            return
        if new != adds.keeper.ensemble:
            self.recovery.on_ensemble_changed(adds.window.head + 1, new)
        adds.carry_out(adds.keeper.on_changed(new))

    def _choose(self, ensemble: Sequence[BookieId], index: int, excluded: Sequence[BookieId]) -> BookieId:
        metadata = self._metadata
        return self._context.placement.replace(metadata.quorums, metadata.custom_metadata, ensemble, index, excluded)

    def _give_up(self, code: int, withdraw: bool) -> None:  # noqa: ARG002
        """Fail the recovery with error `code`, because a recovered entry cannot be written to an ack quorum."""
        assert self._adds is not None
        self._adds.stop(code)
        self._do(self.recovery.on_write_back_failed(code))

    def _copies_missed(self) -> None:
        """Add the failed bookies that were not replaced to `lacking`, so that the ledger is marked under-replicated."""
        assert self._adds is not None
        keeper = self._adds.keeper
        self.lacking.update(keeper.skipped.values())
        if all(bookie in keeper.ensemble for bookie in self._context.placement.writable):
            self.lacking.update(keeper.delayed.values())

    def _rest(self) -> bool:
        """Decline to release the idle add pipeline, because a recovery is never idle for long. Always returns False."""
        return False
