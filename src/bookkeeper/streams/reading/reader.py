"""The public stream reader (spec streams §9, §15.6).

A background task reads batches of records (`scan`) into an in-memory queue (`buffer`), and every way of reading is the
same two steps: wait until that queue has records, then take some.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from types import TracebackType
from typing import Any, Self

from ...client.arguments import check_integer, wrong_type
from ...errors import BookKeeperError, IncorrectParameterError, NotOwnerError, StreamNotFoundError
from ..dlsn import DLSN
from ..errors import EndOfStreamError, IdleReaderError, StreamEmptyError
from ..segments.abandoned import Abandoned
from ..segments.store import SegmentStore
from ..segments.tags import is_reached
from .buffer import Batches, Cursor, Pause, Prefetcher
from .deferred_acks import DeferredAcks
from .history import History
from .locks import ReaderLocks
from .lost import LostRecords
from .queries import start_of_last
from .records import Origin, Record, RecordBatch, address_of
from .scan import Scan
from .seek import ScanOptions, resolve
from .starts import (
    EARLIEST,
    LATEST,
    Last,
    Latest,
    SequenceId,
    Start,
    StartAt,
    TxId,
    checked_position,
    parse_start,
    start_of,
)

__all__ = ["EARLIEST", "LATEST", "Latest", "Record", "RecordBatch", "SequenceId", "StreamReader", "TxId"]

log = logging.getLogger(__name__)

FILL_BYTES = 16 << 20
FILL_SECONDS = 1.0
"""`read` stops adding to its result after this much data or time."""


class StreamReader:
    """A reader of a stream, returned by `Namespace.open_reader`.

        async with namespace.open_reader("orders", subscriber="billing") as reader:
            async for record in reader:
                handle(record.payload)
                reader.ack_nowait(record)

    Iteration, `batches` and `read` share one position and may be mixed. Tasks may share a reader: each record goes to
    one of them. A cancelled or timed-out wait loses no record.
    """

    def __init__(
        self,
        store: SegmentStore,
        start: Start = EARLIEST,
        *,
        until: DLSN | None = None,
        tail: bool = True,
        idle_timeout: float | None = None,
        ignore_truncation: bool = False,
        right: ReaderLocks | None = None,
        skip_truncated: bool = False,
        catalog: History | None = None,
        skip_lost: bool = False,
        abandoned: Abandoned | None = None,
    ) -> None:
        self._history = catalog or History(store)
        self._options = ScanOptions(until, tail, ignore_truncation, skip_truncated, skip_lost, abandoned)
        self._skipped: list[LostRecords] = []
        self._cursor = Cursor(self._parsed(start))
        self._right = right
        self._deferred: DeferredAcks | None = None
        if right is not None and right.has_subscriber:
            self._deferred = DeferredAcks(right, self._history.runtime.wall_ms)
        self._origin = Origin()
        self._idle_timeout = idle_timeout
        self._idle_deadline: float | None = None
        self._prefetcher: Prefetcher | None = None
        self._stopping: set[asyncio.Future[None]] = set()
        self._waiters = 0
        self._closes = 0
        """Counts `close` calls. A wait or an iteration ends when this changes."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with keeping_error(error):
            await self.close()

    async def close(self) -> None:
        """End all waits and iterations, and release the reader's locks. A reader without locks can be used again.

        It first stores the last record of `ack_nowait`. If that fails, it raises the error of `ack` after the release.
        """
        self._closes += 1
        self._stop_prefetching()
        try:
            if self._deferred is not None:
                await self._deferred.close()
        finally:
            if self._right is not None:
                await self._right.release()
            await self._stopped()

    async def ack(self, position: DLSN | Record | str | None = None) -> None:
        """Store where the subscriber resumes. Everything before that position counts as processed.

        - `position`: the first position not yet processed, such as `record.position.next()`, or the last processed
          record itself, as this reader returned it. With this argument the subscriber never moves back.

        Without it, the reader's `position` is stored, which rewinds the subscriber after an earlier start or a seek.

        Raises `NotOwnerError` if another reader has taken the subscriber over; `IncorrectParameterError` without a
        subscriber, for another reader's record, or for a position that the reader has not reached.
        """
        locks, deferred = self._subscription(position)
        wanted = reached = await self.locate()
        if position is not None:
            wanted = position.position.next() if isinstance(position, Record) else checked_position(position)
        _check_reached(wanted, reached)
        nothing_read = isinstance(self._cursor.at, DLSN) and wanted == reached
        min_txid = self._cursor.min_txid if nothing_read else -1
        await deferred.store()  # or it could undo a rewind
        await locks.commit(wanted, forward_only=position is not None, min_txid=min_txid)

    def ack_nowait(self, record: Record) -> None:
        """Acknowledge a record and all before it, without waiting. This is cheap enough to call for each record.

        The position is stored in the background, at most ten times a second, and by `ack` and `close`. After a crash,
        the subscriber gets the records since the last of these writes again. It never moves back.

        Raises the errors of `ack`, including that of a failed background write, which the call after that retries.
        """
        if (start := self._defer(record)) is not None:
            start()

    def _subscription(self, acknowledged: object) -> tuple[ReaderLocks, DeferredAcks]:
        """Check that the reader may acknowledge a record or position, and return the means to."""
        if self._right is None or self._deferred is None:
            raise IncorrectParameterError("the reader has no subscriber: pass one to open_reader")
        self._right.check()
        if isinstance(acknowledged, Record) and not self._origin.owns(acknowledged):
            raise IncorrectParameterError(
                "cannot acknowledge a record that this reader did not return: use the reader it came from, or pass "
                "record.position.next() to ack if it is a copy of a record of this stream"
            )
        return self._right, self._deferred

    @property
    def position(self) -> DLSN | Any:
        """The `Position` where reading continues. To seek, assign any value that `open_reader` accepts as `start`.

        An assigned value such as a time is returned as it is, until `locate` or a read resolves it to a position.
        """
        return self._cursor.position

    @position.setter
    def position(self, position: Start) -> None:
        self._cursor.reset(self._parsed(position))
        self._stop_prefetching()

    def _parsed(self, start: Start) -> StartAt:
        return start_of(parse_start(start, self._history.wall_ms), self._history.name)

    @property
    def skipped(self) -> list[LostRecords]:
        """The ranges of lost records that the reader skipped because of `skip_lost=True`, in order.

        A range is added when reading reaches it. Clear the list after handling its items.
        """
        return self._skipped

    async def locate(self) -> DLSN:
        """Return the exact position where reading continues, resolving a start such as a time or `LATEST` now."""
        while not isinstance(start := self._cursor.position, DLSN):
            await self._resolve()
        return start

    async def __aiter__(self) -> AsyncGenerator[Record, None]:
        """Yield the records one by one, in order. See `batches` for when iteration ends and which errors it raises."""
        cursor, closes, deferred = self._cursor, self._closes, self._deferred
        try:
            while self._ready(closes) or await self._continues(closes):
                for record in cursor.records():
                    cursor.at = record
                    yield record
                    if deferred is not None and deferred.is_pause_due():
                        await deferred.pause()
        finally:
            await self._iteration_ended()

    async def batches(self) -> AsyncGenerator[RecordBatch, None]:
        """Yield the records in order, one entry at a time. `position` is after a batch when it is yielded.

        Ends at `until`, on `close`, and with `tail=False` at the end of the stream.

        Raises `EndOfStreamError` when a tailing reader reaches the end of a sealed stream; `TruncatedError` if unread
        records were truncated; `StreamNotFoundError` if the stream was deleted, even if its name is in use again;
        `StreamMetadataError` while it is being renamed; `IdleReaderError`, `CorruptEntryError`, `ArchiveError`. In an
        outage even a tailing reader raises the client's errors, such as `BookieUnavailableError`: iterate again to
        retry at `position`.
        """
        closes = self._closes
        try:
            while self._ready(closes) or await self._continues(closes):
                if (batch := self._cursor.take_batch()) is not None:
                    yield batch
                    await self._let_acks_proceed()
        finally:
            await self._iteration_ended()

    async def read(self, most: int = 500, *, timeout: float | None = None) -> list[Record]:
        """Wait for the next record, and return it together with the following records that are already readable.

        - `most`: the maximum number of records. The result is shorter at the end of the stream, after about 16 MiB, and
          if the bookies take more than a second.
        - `timeout`: seconds to wait; None waits indefinitely.

        Returns an empty list on timeout, at `until`, on `close`, and with `tail=False` at the end of the stream. The
        end of a sealed stream always raises `EndOfStreamError`; `batches` lists the other errors. After an error, the
        next call retries at `position`.
        """
        check_count(most)
        closes = self._closes
        await self._let_acks_proceed()
        return self._cursor.take(most) if await self._wait_for(most, closes, timeout) else []

    async def _let_acks_proceed(self) -> None:
        if self._deferred is not None and self._deferred.is_pause_due():
            await self._deferred.pause()

    # --- shared with the sync reader ---

    def _defer(self, record: Record) -> Callable[[], None] | None:
        """Do the part of `ack_nowait` that any thread may do. Return the rest, if any, which needs the event loop."""
        if not isinstance(record, Record):
            wrong_type("the argument of ack_nowait", "a Record (ack also takes a position)", record)
        _, deferred = self._subscription(record)
        last = self._cursor.at
        is_behind_last = last is record or (isinstance(last, Record) and address_of(record) <= address_of(last))
        if not is_behind_last:
            _check_reached(record.position.next(), self._cursor.position)
        return deferred.start if deferred.add(record) else None

    async def _resolve(self, min_txid: int = -1) -> None:
        start = self._cursor.position
        wanted = await start_of_last(self._history, start.count) if isinstance(start, Last) else start
        position, start_txid = await resolve(self._history, wanted, self._options)
        self._cursor.resolved(start, position, max(min_txid, start_txid))

    async def _check_history(self) -> None:
        """After a lost session, raise `NotOwnerError` if a metadata restore removed records already read."""
        try:
            segments = await self._history.segments()  # no window: the position may move meanwhile
        except StreamNotFoundError as error:
            raise NotOwnerError(str(error)) from None
        if isinstance(position := self._cursor.position, DLSN) and not is_reached(segments, position):
            raise NotOwnerError("the metadata was restored to a state before the reader's position; open a new reader")

    def _ready(self, closes: int) -> bool:
        """Whether records can be taken without waiting. Raises if the reader has lost its lock."""
        if closes != self._closes:
            return False
        if self._right is not None:
            self._right.check()
        if not self._cursor.has_records:
            return False
        self._idle_deadline = None
        return True

    async def _continues(self, closes: int) -> bool:
        try:
            return await self._wait(closes, None)
        except EndOfStreamError:
            if self._options.tail:
                raise
            return False

    async def _wait_for(self, most: int, closes: int, timeout: float | None) -> bool:
        """Wait for the reader's next record, then prefetch more that are already readable, aiming at `most` in all.

        Returns False if the timeout, `close` or the end of the stream came before any record.
        """
        now = asyncio.get_running_loop().time
        if self._prefetcher is not None and self._prefetcher.ended and not self._cursor.has_records:
            self._prefetcher = None  # an earlier call reached the end, which may have moved since
        deadline = math.inf if timeout is None else now() + timeout
        while await self._wait(closes, None if timeout is None else max(deadline - now(), 0)):
            if self._prefetcher is not None and self._cursor.buffered < most:
                await self._fill(self._prefetcher, most, min(deadline, now() + FILL_SECONDS))
            if self._ready(closes):  # another caller may have taken them
                return True
        return False

    async def _fill(self, prefetcher: Prefetcher, most: int, deadline: float) -> None:
        if prefetcher.exhausted or prefetcher.ended:
            return
        limit = prefetcher.fetched_bytes + FILL_BYTES
        prefetcher.measuring += 1
        self._waiters += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    while prefetcher.epoch == self._cursor.epoch and not (prefetcher.exhausted or prefetcher.ended):
                        if self._cursor.buffered >= most or prefetcher.fetched_bytes >= limit:
                            return
                        await prefetcher.more()
        finally:
            prefetcher.measuring -= 1
            self._waiters -= 1

    async def _wait(self, closes: int, timeout: float | None) -> bool:
        """Wait until the reader has prefetched records. Returns False on timeout, `close` or the stream's end."""
        now = asyncio.get_running_loop().time
        deadline = None if timeout is None else now() + timeout
        while not self._ready(closes):
            if closes != self._closes:
                return False
            prefetcher = self._current_prefetcher()
            if prefetcher.ended:
                self._prefetcher = self._idle_deadline = None
                if prefetcher.error is not None:
                    raise prefetcher.error
                return False
            if self._idle_deadline is None and self._idle_timeout is not None:
                self._idle_deadline = now() + self._idle_timeout
            first = min((each for each in (deadline, self._idle_deadline) if each is not None), default=None)
            self._waiters += 1
            try:
                async with asyncio.timeout_at(first):
                    await prefetcher.more()
            except TimeoutError:
                if first == deadline:
                    return self._ready(closes)
                if not self._ready(closes):
                    self._idle_deadline = None
                    raise IdleReaderError(f"no record arrived for {self._idle_timeout:g} s (idle_timeout)") from None
            finally:
                self._waiters -= 1
        return True

    def _current_prefetcher(self) -> Prefetcher:
        if self._prefetcher is None or self._prefetcher.epoch != self._cursor.epoch:
            self._stop_prefetching()
            self._prefetcher = Prefetcher(self._cursor, self._scan)
        return self._prefetcher

    async def _scan(self, epoch: int, on_wait: Callable[[], None]) -> Batches:
        cursor, until = self._cursor, self._options.until
        scan = Scan(self._history, self._options, await self.locate(), cursor.min_txid, on_wait)
        async with aclosing(scan.batches()) as batches:
            async for batch in batches:
                if batch is None:
                    yield Pause.SEGMENT_END
                elif isinstance(batch, LostRecords):
                    yield Pause.DRAIN
                    if self._advance(epoch, batch.end) and batch.sequence_ids != range(0):
                        log.warning("skipping lost records: %s", batch)
                        self._skipped.append(batch)
                else:
                    yield batch if self._right is None else self._origin.mark(batch)
        if until is not None and scan.reached_until:
            yield Pause.DRAIN
            self._advance(epoch, scan.issued(until))

    def _advance(self, epoch: int, position: DLSN) -> bool:
        """Skip forward to `position` once the prefetch buffer is empty. Return False if a seek happened meanwhile."""
        cursor = self._cursor
        if not isinstance(at := cursor.position, DLSN) or cursor.epoch != epoch:
            return False
        cursor.resolved(at, max(at, position), cursor.min_txid)
        return True

    def _stop_prefetching(self) -> None:
        self._cursor.reset()
        prefetcher, self._prefetcher, self._idle_deadline = self._prefetcher, None, None
        if prefetcher is not None:
            stopping = asyncio.ensure_future(prefetcher.close())
            self._stopping.add(stopping)
            stopping.add_done_callback(self._stopping.discard)

    async def _stopped(self) -> None:
        if self._stopping:
            await asyncio.wait(self._stopping)

    async def _iteration_ended(self) -> None:
        """Stop prefetching and close the open ledger when an iteration ends, unless another task is still reading."""
        if not self._waiters:
            self._stop_prefetching()
            await self._stopped()


def _check_reached(wanted: DLSN, reached: StartAt) -> None:
    if not isinstance(reached, DLSN):
        raise IncorrectParameterError(f"cannot acknowledge {wanted!r} during a seek: call locate first, or use ack")
    if wanted > reached:
        raise IncorrectParameterError(f"cannot acknowledge {wanted!r}: the reader is only at {reached!r}")


@contextmanager
def keeping_error(error: BaseException | None) -> Iterator[None]:
    """Keep a failure of `close` from replacing the error, or the cancellation, that has ended a `with` block."""
    try:
        yield
    except BookKeeperError as failure:
        if error is None:
            raise
        log.warning("closing the reader failed, so its subscriber may get some records again: %s", failure)


def check_count(most: int) -> None:
    """Check that the maximum record count of a read is an integer of at least 1."""
    check_integer("most", most)
    if most < 1:
        raise IncorrectParameterError(f"most must be at least 1, not {most}")


async def first_record(history: History, start: StartAt = EARLIEST) -> Record:
    """Return the oldest retained record from `start` on. Raises `StreamEmptyError`."""
    async with aclosing(StreamReader(history.store, start, tail=False, catalog=history).batches()) as batches:
        async for batch in batches:
            return next(batch.records())
    raise StreamEmptyError("the stream has no records")
