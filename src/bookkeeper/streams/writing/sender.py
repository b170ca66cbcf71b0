"""Does all of a stream writer's I/O (spec streams §8, §15.6).

Its task takes batches and commands from the writer's queue in order, packs and sends entries, rolls segments and
releases the stream at the end. Callers only await futures, so cancelling them cannot interrupt a step.

Sending a batch and handling its acknowledgement need no wait. So while the task is idle, an encoded batch is sent in
its caller's step, and acknowledgements wake the task only if they leave work for it.

A partly filled entry is sent at once if nothing is in flight, else with the next acknowledgement or after `linger`.
When the last records are acknowledged and none follows within `linger`, a control record makes them visible.

A roll first prepares the next ledger, while records still go to the current segment. It then closes the current ledger,
and switches segments in one transaction. Nothing is sent during these two writes, so all batches in flight
belong to one segment. That is what makes reopening exact: recovery fixes that segment's record count, the records up
to that count are stored at the positions they were given, and the others are not stored and are sent again. The
writer keeps its lock meanwhile, and `SegmentStore.reload` refuses if another owner has the lock or changed the stream.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence

from ...errors import (
    AccessError,
    BKError,
    BookKeeperError,
    ClientClosedError,
    ClientError,
    LockError,
    NotEnoughBookiesError,
    NotOwnerError,
    StreamError,
    StreamStateError,
)
from ...runtime.api import Runtime
from ...runtime.waiting.backoff import Backoff, Pauses
from ..dlsn import DLSN
from ..errors import SegmentLimitError, StreamClosedError, TransmitError, transmit_error
from ..formats.keyed import time_range
from ..formats.keyed_fields import timestamps_of
from ..formats.records import END_TXID
from ..formats.segment import MAX_LEAD_MS, SegmentMetadata, with_lead
from ..policies.writing import Visibility, WritePolicy
from ..segments.recovery import recover_stream
from ..segments.store import SegmentStore, StreamState, check_first_txid, next_number, start_sequence_id
from .accumulator import BATCH_BYTES, Accumulator, Action, Batch, Command, EncodedBatch, fail_future
from .ownership import Ownership
from .packing import Run
from .segment_writer import SegmentWriter

log = logging.getLogger(__name__)

REOPEN_BACKOFF = Backoff(first=0.05, longest=2.0)
ROLL_RETRY_SECONDS = 10.0
ROLL_EXCESS = 1 / 64
"""The share of `roll_bytes` by which a segment may exceed it while the next ledger is prepared."""
LEAVE_SECONDS = 2.0
"""A writer leaves a read-only bookie after one to two times this delay, which spreads the rolls of many streams."""
RELEASE_GRACE_SECONDS = 2.0
"""A failure is reported after the lock is released, so that the caller can reopen at once, but no later than this."""


_Sent = tuple[Batch | EncodedBatch, DLSN, Sequence[Run], int]
"""A batch in flight and its last position. For a `Batch` also all positions, and the segment's records before it."""


class _Timer:
    """A one-shot timer that wakes a stream writer's sending task. `expired` stays true until the timer is reset."""

    def __init__(self, wakeup: asyncio.Event) -> None:
        self._wakeup = wakeup
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self._due: float | None = None
        self.expired = False

    def start(self, seconds: float) -> None:
        """Wake the sender after `seconds`. Does nothing if the timer was already started since its last reset."""
        if self._due is None:
            self._due = self._loop.time() + seconds
            if self._handle is None:
                self._handle = self._loop.call_later(seconds, self._check, self._due)

    def _check(self, now: float) -> None:
        self._handle = None
        if self._due is not None and self._due > now:
            self._handle = self._loop.call_later(self._due - self._loop.time(), self._check, self._due)
        elif self._due is not None:
            self.expire()

    def expire(self) -> None:
        self.expired = True
        self._wakeup.set()

    def pause(self) -> None:
        """A cheaper `reset`, for a timer that is about to start again with the same delay."""
        self._due, self.expired = None, False

    def reset(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._handle, self._due, self.expired = None, None, False


class Sender:
    """The background task that does a stream writer's I/O. After a transient failure it reopens the stream, and gives
    up once `reopen_timeout` seconds pass without progress."""

    def __init__(
        self,
        runtime: Runtime,
        store: SegmentStore,
        policy: WritePolicy,
        queue: Accumulator,
        reopen_timeout: float,
        ownership: Ownership,
        keyed: bool,
    ) -> None:
        self._keyed = keyed
        self._ownership = ownership
        self._runtime = runtime
        self._store = store
        self._policy = policy
        self._queue = queue
        self._segment: SegmentWriter | None = None
        self._preparing: asyncio.Task[StreamState] | None = None
        """Set only during a roll."""
        self._in_flight: deque[_Sent] = deque()
        self._linger = _Timer(queue.wakeup)
        self._roll_timer = _Timer(queue.wakeup)
        self._leave_timer = _Timer(queue.wakeup)
        self._roll_postponed = False
        self._was_stranded = False
        """Whether a roll has completed a segment without a successor, and none has started since."""
        self._first_sent_at: float | None = None
        """When the current segment got its first record."""
        self._sealed = False
        self._last_txid = queue.txids.last
        self._reopen_timeout = reopen_timeout
        self._outage_deadline: float | None = None
        self._pauses = Pauses(REOPEN_BACKOFF)
        self._interruptible = False
        self._is_waiting = False
        """Whether the task waits for work. It has then done all that is due, unless the queue's `wakeup` is set."""
        self.failure: Exception | None = None
        self.task = runtime.spawn(self._run(), name="stream writer:sender")

    def abort(self, cause: Exception | None = None) -> None:
        """Fail all pending appends and release the stream. `cause` is the error, or None for a requested abort."""
        self._queue.fail(self._stop(cause or StreamClosedError("the writer was aborted"), voluntary=cause is None))
        if self._interruptible:
            self._interruptible = False
            self.task.cancel()

    @property
    def segment(self) -> SegmentWriter | None:
        """The segment that records are sent to."""
        return self._segment

    @property
    def store(self) -> SegmentStore:
        return self._store

    def set_policy(self, policy: WritePolicy) -> None:
        """Change the write policy: its roll limits apply to the open segment, everything else from the next one on."""
        self._policy = policy
        self._linger.reset()
        if self._first_sent_at is not None and not self._roll_postponed:
            self._roll_timer.reset()
            if policy.roll_age is not None:
                self._roll_timer.start(max(self._first_sent_at + policy.roll_age - self._runtime.now(), 0))
        self._queue.wakeup.set()

    def send_or_wake(self, batch: EncodedBatch) -> None:
        """Send the batch that was just queued, or leave it to the task if anything must wait or yield."""
        wakeup, segment = self._queue.wakeup, self._segment
        if self._is_waiting and not wakeup.is_set() and segment is not None and batch.size < BATCH_BYTES:
            try:
                self._send(segment, batch)
            except Exception as error:
                log.exception("stream writer failed")
                self.abort(error)
                return
            if not (segment.unsent or self._advance_roll(segment)):
                return
        wakeup.set()

    # --- life cycle ---

    async def _run(self) -> None:
        try:
            if self.failure is None:
                self._interruptible = True
                with self._store.watch_read_only(self._check_bookies):
                    await self._serve_and_reopen()
        except asyncio.CancelledError:
            if self._interruptible:  # not by `abort`: the event loop is shutting down
                self._end_with_loop()
                raise
            self.task.uncancel()
        except Exception as error:
            # Without enough bookies, every attempt to open a writer ends here, and its caller receives the error.
            level = logging.DEBUG if isinstance(error, NotEnoughBookiesError) else logging.WARNING
            log.log(level, "stream writer failed: %s", error, exc_info=not isinstance(error, BookKeeperError))
            self._stop(error)
        self._interruptible = False
        failure = self.failure or StreamClosedError("the writer is closed")
        self._ownership.end(failure, voluntary=True)
        grace = asyncio.get_running_loop().call_later(RELEASE_GRACE_SECONDS, self._queue.fail, failure)
        try:
            await self._abandon_segments()
            await self._store.release()
        finally:
            grace.cancel()
            self._queue.fail(failure)

    def _end_with_loop(self) -> None:
        error = self._stop(StreamClosedError("the writer was not closed before its event loop ended"), voluntary=True)
        if count := self._queue.unstored:
            log.warning("%d appended records may be lost: %s; call close() or flush() first", count, error)
        self._queue.fail(error)

    def _stop(self, error: Exception, *, voluntary: bool = False) -> Exception:
        """Mark the writer as failed so that it rejects further appends. Return the first error that stopped it."""
        if self.failure is None:
            self.failure = error
            self._ownership.end(error, voluntary=voluntary)
            self._queue.refusal = (
                error
                if isinstance(error, StreamError)
                else StreamClosedError(f"the writer has failed: {error}; open a new one")
            )
        self._queue.ready.extendleft(sent[0] for sent in reversed(self._in_flight))
        self._in_flight.clear()
        return self.failure

    async def _abandon_segments(self) -> None:
        self._reset_timers()
        if (preparing := self._preparing) is not None:
            preparing.cancel()
            await asyncio.wait([preparing])
            self._preparing = None
        if self._segment is not None:
            await self._segment.abandon()

    def _reset_timers(self) -> None:
        self._linger.reset()
        self._roll_timer.reset()
        self._leave_timer.reset()
        self._roll_postponed, self._first_sent_at = False, None

    async def _serve_and_reopen(self) -> None:
        while True:
            try:
                return await self._serve()
            except BookKeeperError as error:
                if not self._reopen_timeout:
                    raise
                cause = error
            await self._reopen(cause)

    # --- sending ---

    async def _serve(self) -> None:
        """Process the writer's queued batches and commands until it closes. An item leaves the queue only once it is
        sent or done, so that it is not lost if the stream must be reopened."""
        queue, sent_bytes = self._queue, 0
        while self.failure is None:
            queue.wakeup.clear()
            segment = self._segment
            if segment is not None:
                segment.check()
            item = queue.ready[0] if queue.ready else None
            if segment is not None and segment.unsent:
                await segment.drain()
            elif isinstance(item, Command):
                await self._execute(item)
                if item.action in (Action.SEAL, Action.CLOSE):
                    return
            elif segment is not None and self._advance_roll(segment):
                await self._roll(segment)
            elif segment is not None and self._leave_timer.expired and self._preparing is None:
                await self._leave_read_only(segment)
            elif item is not None:
                segment = segment or await self._start_for(item)
                preparation = None if isinstance(item, Batch) else item.preparation(segment.packer.records)
                if preparation is not None:
                    await preparation
                    continue  # the segment may have failed meanwhile, or be due to roll
                self._send(segment, item)
                if (sent_bytes := sent_bytes + item.size) >= BATCH_BYTES:
                    sent_bytes = 0
                    await asyncio.sleep(0)
            elif segment is not None and self._is_flush_due(segment):
                self._linger.reset()
                segment.send(segment.packer.seal() or segment.packer.control())
            else:
                if not self._in_flight:
                    self._progress()
                sent_bytes, self._is_waiting = 0, True
                try:
                    await queue.wakeup.wait()
                finally:
                    self._is_waiting = False

    async def _start_for(self, batch: Batch | EncodedBatch) -> SegmentWriter:
        self._segment = await self._start(batch.txids[batch.stored] if isinstance(batch, Batch) else batch.first_txid)
        self._check_bookies()
        return self._segment

    def _send(self, segment: SegmentWriter, batch: Batch | EncodedBatch) -> None:
        """Move the first item of the queue to the segment."""
        runs: Sequence[Run] = ()
        packer = segment.packer
        if packer.last is None:
            self._label(segment)
        if not packer.has_buffered:
            self._linger.pause()
        if isinstance(batch, Batch):
            offset, payloads, txids = packer.records, batch.payloads[batch.stored :], batch.txids[batch.stored :]
            entries, runs = packer.add_sets(payloads, txids[0]) if batch.as_sets else packer.add(payloads, txids)
            self._observe(segment, payloads, txids)
        else:
            assert not self._reopen_timeout  # encoded records cannot be sent again from the middle
            offset = 0
            entries = packer.seal()
            encoded = batch.encode(segment, packer.sealed_records, packer.next_entry)
            entries += packer.add_entries(encoded, batch.last_txid)
            segment.lead_ms = None
        assert self._queue.ready[0] is batch
        assert packer.last is not None
        self._queue.pop()
        self._last_txid = packer.last_txid
        self._in_flight.append((batch, packer.last, runs, offset))
        if self._first_sent_at is None:
            self._first_sent_at = self._runtime.now()
            if self._policy.roll_age is not None:
                self._roll_timer.start(self._policy.roll_age)
        segment.send(entries)

    def _observe(self, segment: SegmentWriter, payloads: list[bytes], txids: list[int]) -> None:
        """Raise the segment's lead to that of these records. The range of their times mostly shows that it stays."""
        if not self._keyed or segment.lead_ms is None or segment.lead_ms > MAX_LEAD_MS:
            return
        times = time_range(payloads)
        if times is not None and times[1] - txids[0] > segment.lead_ms:
            pairs = zip(timestamps_of(payloads), txids, strict=True)
            segment.lead_ms = max([segment.lead_ms, *(time - txid for time, txid in pairs if time is not None)])

    def _label(self, segment: SegmentWriter) -> None:
        """Label a segment just before its first record. Only then is the previous one sure to be completed."""
        if segment.packer.last is None:
            segment.packer.label = self._store.label(segment.metadata, segment.ledger)

    def _is_flush_due(self, segment: SegmentWriter) -> bool:
        """Return whether to send the partly filled entry now or, without one, a control record that makes earlier
        records visible to readers. Start the timer if that is due later."""
        visibility = self._policy.visibility
        if self._ownership.in_doubt:
            visibility = Visibility.ACK  # hidden records without a lock would look like a dead writer's
        if segment.packer.has_buffered:
            due = segment.idle
        elif segment.idle and segment.has_invisible and visibility is not Visibility.MANUAL:
            due = visibility is Visibility.ACK
        else:
            self._linger.pause()
            return False
        if not (due := due or self._linger.expired):
            self._linger.start(self._policy.linger)
        return due

    def _on_response(self) -> None:
        segment, in_flight = self._segment, self._in_flight
        assert segment is not None
        done = segment.visible if self._policy.visibility is Visibility.ACK else segment.acknowledged
        if in_flight and in_flight[0][1].entry <= done:
            self._progress()
        while in_flight and in_flight[0][1].entry <= done:
            batch, last, runs, _ = in_flight.popleft()
            if isinstance(batch, Batch):
                batch.runs += runs
                batch.stored = batch.count
                self._queue.complete(batch)
                continue
            try:
                batch.settle(last)
            except Exception:
                log.exception("unexpected error after a batch was stored; continuing")
        if segment.packer.has_buffered:
            self._linger.expire()
        elif not self._is_waiting or segment.error is not None or (segment.idle and self._is_flush_due(segment)):
            self._queue.wakeup.set()

    async def _flush(self, segment: SegmentWriter) -> None:
        await segment.drain(segment.packer.seal())
        while segment.has_invisible or not segment.idle:
            self._queue.wakeup.clear()
            segment.check()
            if segment.idle:
                await segment.drain(segment.packer.control())
            else:
                await self._queue.wakeup.wait()
        assert not self._in_flight

    # --- commands and segments ---

    async def _execute(self, command: Command) -> None:
        if self._segment is not None and self._preparing is not None:
            await self._roll(self._segment)
        if command.action is Action.SEAL and not self._sealed:
            self._segment = self._segment or await self._start(END_TXID)
            self._label(self._segment)
            await self._segment.drain(self._segment.packer.end())
        segment, refusal = self._segment, None
        if segment is not None:
            if command.action is Action.FLUSH:
                await self._flush(segment)
                if self._is_roll_due(segment):
                    await self._roll(segment)
            elif command.action is not Action.ROLL:
                await self._finish(segment)
            elif segment.packer.last is not None:
                refusal = await self._roll(segment)
        self._queue.pop()
        if command.action is Action.SEAL:
            self._queue.txids.last = END_TXID
        if refusal is None:
            command.future.set_result(self._last_txid)
        else:
            fail_future(command.future, refusal)

    def _is_roll_due(self, segment: SegmentWriter) -> bool:
        if self._roll_timer.expired or self._roll_postponed:
            return self._roll_timer.expired
        return self._policy.is_roll_due(size=segment.size, records=segment.packer.records, age=0)

    def _advance_roll(self, segment: SegmentWriter) -> bool:
        """Begin to prepare a roll if one is due. Return whether the next record must wait for that roll."""
        if self._preparing is None and not self._is_roll_due(segment):
            return False
        size = int(segment.size / (1 + ROLL_EXCESS))
        return self._prepare().done() or self._policy.is_roll_due(size=size, records=segment.packer.records, age=0)

    def _prepare(self) -> asyncio.Task[StreamState]:
        def ended(task: asyncio.Task[StreamState]) -> None:
            if not task.cancelled():
                task.exception()  # `_roll` raises it, unless the writer fails first
            self._queue.wakeup.set()

        if self._preparing is None:
            self._preparing = self._runtime.spawn(self._store.prepare(), name="stream writer:roll")
            self._preparing.add_done_callback(ended)
        return self._preparing

    async def _start(self, first_txid: int) -> SegmentWriter:
        state = await self._store.load()
        check_first_txid(state, first_txid)
        try:
            metadata, ledger = await self._store.start(next_number(state), first_txid)
        except NotEnoughBookiesError as error:
            if self._was_stranded:  # an append fails in the same way, whether or not its segment was completed
                raise transmit_error(f"an entry of the stream could not be stored: {error}", error.code) from error
            raise
        self._was_stranded = False
        return SegmentWriter(metadata, ledger, self._policy, self._on_response)

    async def _roll(self, segment: SegmentWriter) -> BookKeeperError | None:
        """Switch to a new segment and return None. If the roll must be postponed, return the error that prevents it.

        A segment that read-only bookies cannot extend is completed without a successor. Otherwise retention could not
        delete it to free their disks. The next record then starts a segment.
        """
        preparing = self._prepare()
        await segment.drain(segment.packer.seal())
        await asyncio.wait([preparing])
        self._preparing = None
        try:
            state = preparing.result()
        except (NotEnoughBookiesError, SegmentLimitError) as error:
            if isinstance(error, SegmentLimitError) or not segment.is_stranded(self._store):
                log.warning("postponing the roll of segment %d: %s", segment.metadata.number, error)
                self._roll_postponed = True
                self._roll_timer.reset()
                self._roll_timer.start(ROLL_RETRY_SECONDS)
                return error
            self._was_stranded = True
            await self._finish(segment)
            return None
        if next_number(state) != segment.metadata.number + 1:
            raise NotOwnerError(f"segment {segment.metadata.number} is no longer the newest one of its stream")
        await self._flush(segment)
        await segment.close()
        metadata, ledger = await self._store.roll(self._completed(segment, state))
        self._continue_with(SegmentWriter(metadata, ledger, self._policy, self._on_response))
        return None

    async def _finish(self, segment: SegmentWriter) -> None:
        """Complete the current segment. An empty one is removed, and its number is used again."""
        await self._flush(segment)
        await segment.close()
        if segment.packer.last is None:
            await self._store.remove(segment.metadata)
        else:
            await self._store.complete(self._completed(segment, await self._store.load()))
        self._continue_with(None)

    def _completed(self, segment: SegmentWriter, state: StreamState) -> SegmentMetadata:
        assert segment.packer.last is not None
        completed = segment.metadata.complete(
            last_txid=segment.packer.last_txid,
            records=segment.packer.sealed_records,
            last=segment.packer.last,
            completed_ms=self._runtime.wall_ms(),
            start_sequence_id=start_sequence_id(state.segments, segment.metadata.number),
        )
        return with_lead(completed, segment.lead_ms if self._keyed else None)

    def _continue_with(self, segment: SegmentWriter | None) -> None:
        self._segment = segment
        self._reset_timers()
        self._check_bookies()

    def _check_bookies(self) -> None:
        if (segment := self._segment) is not None and self._store.has_read_only(segment.ledger):
            self._leave_timer.start(LEAVE_SECONDS * (1 + segment.ledger.id % 64 / 64))

    async def _leave_read_only(self, segment: SegmentWriter) -> None:
        """End a segment that has a read-only bookie, so that the bookie can be drained. A busy writer has replaced
        it by now. Without a spare bookie or the metadata store, the segment stays, and is checked again later."""
        if not (self._roll_postponed or self._ownership.in_doubt) and self._store.can_leave_read_only(segment.ledger):
            log.info(
                "ending segment %d, because ledger %d has a read-only bookie",
                segment.metadata.number,
                segment.ledger.id,
            )
            await (self._roll(segment) if segment.packer.records else self._finish(segment))
        self._leave_timer.reset()
        self._check_bookies()

    # --- reopening ---

    def _progress(self) -> None:
        self._outage_deadline = None
        self._pauses.reset()

    async def _reopen(self, cause: BookKeeperError) -> None:
        """Recover the writer's open segments after a failure so that it can continue. Retry until an error is permanent
        or `reopen_timeout` has passed, then raise the last error."""
        if self._outage_deadline is None:
            self._outage_deadline = self._runtime.now() + self._reopen_timeout
        while self.failure is None and _is_transient(cause) and self._runtime.now() < self._outage_deadline:
            log.warning("reopening the stream writer: %s", cause)
            await self._abandon_segments()
            await asyncio.sleep(self._pauses.next())
            reloaded = False
            try:
                await self._store.reload()
                reloaded = True
                return await self._recover()
            except BookKeeperError as error:
                if isinstance(error, NotOwnerError) and not reloaded:
                    raise
                cause = error
        raise cause

    async def _recover(self) -> None:
        segments = await recover_stream(self._store, self._runtime.wall_ms())
        self._sealed = bool(segments) and segments[-1].last_txid == END_TXID
        if (failed := self._segment) is not None:
            stored = sum(each.records for each in segments if each.ledger_id == failed.metadata.ledger_id)
            if not failed.acknowledged_records <= stored <= failed.packer.sealed_records:
                raise StreamStateError(
                    f"recovery found {stored} records in segment {failed.metadata.number}, but "
                    f"{failed.acknowledged_records} were acknowledged; run `bookkeeper stream verify`"
                )
            self._requeue(stored)
        self._segment = None

    def _requeue(self, stored: int) -> None:
        """Acknowledge the segment's first `stored` records, and put the others back at the front of the queue."""
        unsent = []
        while self._in_flight:
            batch, _, runs, offset = self._in_flight.popleft()
            assert isinstance(batch, Batch)
            for first, records in runs:
                if (count := min(records, stored - offset)) > 0:
                    batch.runs.append(Run(first, count))
                    batch.stored += count
                    self._progress()
                offset += records
            if batch.stored == len(batch.payloads):
                self._queue.complete(batch)
            else:
                unsent.append(batch)
        self._queue.ready.extendleft(reversed(unsent))


def _is_transient(error: BookKeeperError) -> bool:
    """Return whether reopening the writer may overcome an error. This includes `NotOwnerError`, which autorecovery or
    the writer's own delayed metadata update can cause without another writer taking over."""
    if isinstance(error, ClientClosedError | ClientError | AccessError):
        return False
    return isinstance(error, BKError | TransmitError | NotOwnerError | LockError)
