"""The queue between a writer's callers and its sender task (spec streams §15.6). No I/O.

A record is *accepted* in one synchronous step that assigns its transaction id and counts it against `pending_bytes`.
From then on it is stored in queue order, or the writer fails and all later records fail with it. Cancelling a future
changes nothing here. Callers that wait for capacity are accepted in the order of their calls.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import repeat
from operator import gt
from typing import Any, Protocol

from ...errors import BackpressureError, IncorrectParameterError, StreamError
from ..dlsn import DLSN
from ..errors import EndOfStreamError, StreamClosedError, TxidOrderError
from ..formats.records import END_TXID
from ..formats.segment import SegmentMetadata
from .packing import EncodedEntry, EncodedRecords, Run

BATCH_RECORDS = 4096
BATCH_BYTES = 1 << 20
"""Records appended one by one are collected into batches of up to this size."""

TxidRequest = int | Sequence[int] | None
"""One transaction id for all records, one for each, or None for the current time."""


@dataclass(frozen=True, slots=True)
class Positions:
    """The positions of a batch's records, in order. They are computed on demand."""

    runs: Sequence[Run]
    sequence_ids: range = field(default=range(0), compare=False)
    """The records' numbers in the stream."""

    def __len__(self) -> int:
        return sum(run.records for run in self.runs)

    def __iter__(self) -> Iterator[DLSN]:
        for first, count in self.runs:
            segment, entry, slot = first
            fields = zip(repeat(segment), repeat(entry), range(slot, slot + count))
            yield from map(tuple.__new__, repeat(type(first)), fields)  # much faster than calling the class

    @property
    def first(self) -> DLSN:
        return self.runs[0].first

    @property
    def last(self) -> DLSN:
        first, count = self.runs[-1]
        return first._replace(slot=first.slot + count - 1)


class TxidSequence:
    """Assigns and validates a writer's transaction ids, which must never decrease. A rejected id changes no state."""

    def __init__(self, last: int, clock_ms: Callable[[], int]) -> None:
        self.last = last
        self._clock_ms = clock_ms

    def one(self, txid: int | None) -> int:
        if txid is None:
            txid = max(self.last, self._clock_ms())
        if txid < self.last or not 0 <= txid < END_TXID:
            raise self._refusal(txid)
        self.last = txid
        return txid

    def many(self, count: int, wanted: TxidRequest) -> list[int]:
        if not isinstance(wanted, Sequence):
            return [self.one(wanted)] * count
        if len(wanted) != count:
            raise IncorrectParameterError(f"got {len(wanted)} transaction ids for {count} records")
        if any(map(gt, wanted, wanted[1:])):
            raise TxidOrderError("the transaction ids of a batch must not decrease")
        self.span(wanted[0], wanted[-1])
        return list(wanted)

    def span(self, first: int, last: int) -> None:
        """Accept the ascending ids of a batch, given its first and last."""
        if first < self.last or first < 0:
            raise self._refusal(first)
        if not first <= last < END_TXID:
            raise self._refusal(last)
        self.last = last

    def _refusal(self, txid: int) -> StreamError:
        if self.last == END_TXID:
            return EndOfStreamError("the stream was sealed")
        return TxidOrderError(
            f"transaction id {txid} is out of order: it must be from {max(self.last, 0)} to {END_TXID - 1}"
        )


class Batch:
    """Consecutive validated records, and the futures that wait for them."""

    __slots__ = (
        "as_sets", "future", "futures", "payloads", "reported", "runs", "sequence_id", "size", "stored", "txids",
        "wanted",
    )  # fmt: skip

    def __init__(self, payloads: list[bytes], wanted: TxidRequest = None, *, as_sets: bool = False) -> None:
        self.payloads = payloads
        self.wanted = wanted
        self.as_sets = as_sets
        self.size = max(sum(map(len, payloads)), len(payloads))
        self.sequence_id = -1
        """The sequence id of the first record, once the batch is accepted."""
        self.txids: list[int] = []
        """Empty until the batch is accepted."""
        self.future: asyncio.Future[Positions] = asyncio.get_running_loop().create_future()
        self.futures: list[asyncio.Future[DLSN]] = []
        """One per record, if they came from `append_nowait`."""
        self.runs: list[Run] = []
        """Positions of the first `stored` records, which are known to be in the stream."""
        self.stored = 0
        self.reported = False
        """A call has raised this batch's failure."""

    @property
    def count(self) -> int:
        return len(self.payloads)


class OpenSegment(Protocol):
    """The segment that a batch is about to be written to."""

    metadata: SegmentMetadata
    size: int
    """Its bytes so far."""


class EncodedBatch(Protocol):
    """Records in a writer's queue that the caller, such as the Kafka broker, encodes into ledger entries itself. This
    lets it store a control record atomically with user records. Batches are settled in order, each exactly once."""

    count: int
    size: int
    """Bytes held in memory."""
    first_txid: int
    last_txid: int

    def preparation(self, position: int) -> Awaitable[None] | None:
        """Return work to await before `encode` is called with this position, or None if none is left.

        It keeps a large batch from being encoded in one long step. A batch below `BATCH_BYTES` may not be asked.
        """

    def encode(self, segment: OpenSegment, position: int, entry: int) -> Sequence[EncodedEntry]:
        """Like `EncodedRecords.encode`, for this segment."""

    def settle(self, outcome: DLSN | Exception) -> None:
        """Receive the position of the last record once all are stored, or the writer's failure."""


class AwaitedBatch:
    """An `EncodedBatch` whose outcome goes to a future."""

    def __init__(self, records: EncodedRecords) -> None:
        self._records = records
        self.count, self.size = records.count, records.size
        self.first_txid, self.last_txid = records.first_txid, records.last_txid
        self.future: asyncio.Future[DLSN] = asyncio.get_running_loop().create_future()

    def preparation(self, position: int) -> Awaitable[None] | None:  # noqa: ARG002
        return None

    def encode(self, segment: OpenSegment, position: int, entry: int) -> Sequence[EncodedEntry]:  # noqa: ARG002
        return self._records.encode(position, entry)

    def settle(self, outcome: DLSN | Exception) -> None:
        if isinstance(outcome, Exception):
            fail_future(self.future, outcome)
        elif not self.future.done():
            self.future.set_result(outcome)


class Action(Enum):
    FLUSH = "flush"
    ROLL = "roll"
    SEAL = "seal"
    CLOSE = "close"


@dataclass(frozen=True, slots=True)
class Command:
    """A request to flush, roll, seal or close a stream writer, queued in order with its records."""

    action: Action
    future: asyncio.Future[int]
    """Gets the transaction id of the last record before the command."""


class Accumulator:
    """A stream writer's queue of batches and commands, with a bound on the unacknowledged bytes."""

    def __init__(self, txids: TxidSequence, max_bytes: int, next_sequence_id: int = 0) -> None:
        self.txids = txids
        self.next_sequence_id = next_sequence_id
        self.ready: deque[Batch | EncodedBatch | Command] = deque()
        """Accepted and not yet sent."""
        self.wakeup = asyncio.Event()
        self.refusal: Exception | None = None
        """Raised by new calls once the writer is closing or has failed."""
        self.failed: list[Batch] = []
        self._max_bytes = max_bytes
        self._bytes = 0
        self._waiting: deque[tuple[Batch | Command, asyncio.Future[Any]]] = deque()
        self._open: Batch | None = None
        """The last item of `ready`, if single records may still join it."""
        self._loop = asyncio.get_running_loop()

    @property
    def unstored(self) -> int:
        """The number of queued records that are not known to be stored."""
        batches = [item for item in self.ready if not isinstance(item, Command)]
        return sum(each.count - (each.stored if isinstance(each, Batch) else 0) for each in batches)

    def has_capacity(self, size: int) -> bool:
        return not self._waiting and (self._bytes + size <= self._max_bytes or not self._bytes)

    def add_record(self, payload: bytes, txid: int | None) -> asyncio.Future[DLSN]:
        """Queue one record without waiting, and return a future of its position. Raises if it is refused."""
        size = len(payload) or 1
        if not self.has_capacity(size):
            raise BackpressureError(
                f"{self._bytes} bytes are not acknowledged yet, and pending_bytes is {self._max_bytes}; wait for an "
                "earlier append, or use append_soon"
            )
        txid = self.txids.one(txid)
        batch = self._open
        if batch is None or len(batch.payloads) >= BATCH_RECORDS or batch.size >= BATCH_BYTES:
            self._push(batch := Batch([]))
            self._open = batch
        future: asyncio.Future[DLSN] = self._loop.create_future()
        batch.payloads.append(payload)
        batch.txids.append(txid)
        batch.futures.append(future)
        batch.size += size
        self.next_sequence_id += 1
        self._bytes += size
        return future

    async def add_batch(self, batch: Batch) -> None:
        """Queue a batch, waiting for capacity. If this is cancelled, the batch is queued whole or not at all."""
        if self.has_capacity(batch.size):
            self.accept(batch)
            return
        accepted: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append((batch, accepted))
        try:
            await accepted
        except asyncio.CancelledError:
            if (batch, accepted) in self._waiting:
                self._waiting.remove((batch, accepted))
                self._admit()
            raise

    def accept(self, batch: Batch) -> None:
        """Assign a batch's transaction ids and queue it, even if the queue is full."""
        batch.txids = self.txids.many(len(batch.payloads), batch.wanted)
        batch.sequence_id = self.next_sequence_id
        self.next_sequence_id += batch.count
        self._bytes += batch.size
        self._push(batch)

    def add_encoded(self, batch: EncodedBatch) -> None:
        """Queue encoded records, which take none of the queue's capacity. The caller must notify the sender."""
        self.txids.span(batch.first_txid, batch.last_txid)
        self.next_sequence_id += batch.count
        self._open = None
        self.ready.append(batch)

    def add_command(self, action: Action) -> asyncio.Future[int]:
        """Queue a flush, roll, seal or close, and return its future. Consecutive identical commands are merged."""
        last = self._waiting[-1][0] if self._waiting else self.ready[-1] if self.ready else None
        if isinstance(last, Command) and last.action is action:
            return last.future
        command = Command(action, self._loop.create_future())
        self._waiting.append((command, command.future))
        if action in (Action.SEAL, Action.CLOSE):
            self.refusal = StreamClosedError("the writer is closed")
        self._admit()
        return command.future

    def _push(self, item: Batch | Command) -> None:
        self._open = None
        self.ready.append(item)
        self.wakeup.set()

    def _admit(self) -> None:
        while self._waiting:
            item, accepted = self._waiting[0]
            if isinstance(item, Command):
                self._push(item)
            elif not accepted.cancelled():
                if self._bytes and self._bytes + item.size > self._max_bytes:
                    return
                try:
                    self.accept(item)
                except (StreamError, IncorrectParameterError) as error:
                    fail_future(accepted, error)
                else:
                    accepted.set_result(None)
            self._waiting.popleft()

    # --- for the sender ---

    def pop(self) -> None:
        """Remove the oldest batch or command from the send queue."""
        if self.ready.popleft() is self._open:
            self._open = None

    def complete(self, batch: Batch) -> None:
        """Resolve the futures of a batch that is fully stored."""
        assert batch.stored == batch.count
        _resolve_stored(batch)
        if not batch.future.done():
            batch.future.set_result(Positions(batch.runs, range(batch.sequence_id, batch.sequence_id + batch.stored)))
        self._bytes -= batch.size
        self._admit()

    def fail(self, error: Exception) -> None:
        """Fail the writer's queued requests with `error`, including those waiting for queue space. Idempotent."""
        assert self.refusal is not None
        for item in self.ready:
            if isinstance(item, Batch):
                _resolve_stored(item)
                for future in item.futures:
                    fail_future(future, error)
                item.payloads = []
                self.failed.append(item)
            if isinstance(item, Batch | Command):
                fail_future(item.future, error)
            else:
                self._loop.call_soon(item.settle, error)
        for _, accepted in self._waiting:
            fail_future(accepted, error)
        self.ready.clear()
        self._waiting.clear()


def _resolve_stored(batch: Batch) -> None:
    if batch.futures:
        for future, position in zip(batch.futures, Positions(batch.runs), strict=False):
            if not future.done():
                future.set_result(position)


def fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    """Fail a pending future, without asyncio logging an error if nobody awaits it."""
    if not future.done():
        future.set_exception(error)
        future.exception()
