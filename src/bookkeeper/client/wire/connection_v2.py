"""A connection with protocol version 2 (spec wire-protocol §2).

v2 has no transaction ids, so a read response is matched to the oldest outstanding read of the same ledger and entry.
Batch reads have a request id, and add responses are dispatched by ledger id.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from ...errors import IllegalOpError, ProtocolError
from ...protocol import v2
from ...protocol.batches import ReadResults
from ...protocol.codec import encode_read_requests
from ...protocol.messages import (
    V2,
    AddResponse,
    BatchReadRequest,
    BatchReadResponse,
    Operation,
    ReadRequest,
    ReadResponse,
    Request,
)
from ...types import BookieId
from .calls import EntryResult, OnReply, ReadCall, ReadSink, deliver
from .connection import Connection
from .dialer import Dialer
from .results import LOCAL_FAILURES, READ, TIMEOUT, result_code, status_of

Waiting = ReadCall | deque[ReadCall]
"""The `ReadCall` that requested a given entry, or a FIFO queue of them if the entry was requested more than once."""


class V2Connection(Connection):
    """Encodes v2 requests, and matches their responses."""

    version = V2

    def __init__(self, dialer: Dialer, bookie: BookieId, on_closed: Callable[[Connection], None]) -> None:
        super().__init__(dialer, bookie, on_closed)
        self._reads: dict[int, dict[int, Waiting]] = {}
        """Outstanding entry reads by ledger id, then entry id. A ledger is removed with its last read."""
        self._reads_outstanding = 0

    @property
    def outstanding(self) -> int:
        return len(self._requests) + self._reads_outstanding

    # --- sending ---

    def request(self, message: Request, deadline: float, done: OnReply) -> None:
        message.version = V2
        if isinstance(message, BatchReadRequest):
            self._check_capacity()
            message.request_id = self._dialer.next_txn_id()
            self._register(message.request_id, Operation.BATCH_READ_ENTRY, deadline, done)
            self.send(v2.encode_request(message))
        elif isinstance(message, ReadRequest) and not message.flags and message.previous_lac is None:
            self.read_entries(
                message.ledger_id, (message.entry_id,), ReadCall(self.bookie, _SingleRead(message, done), deadline)
            )
        else:
            raise IllegalOpError(f"v2 has no such {type(message).__name__}", bookie=self.bookie)

    def read_entries(self, ledger_id: int, entry_ids: Sequence[int], call: ReadCall) -> None:
        self._check_capacity(len(entry_ids))
        reads = self._reads.get(ledger_id)
        if reads is None:
            reads = self._reads[ledger_id] = {}
        for entry_id in entry_ids:
            waiting = reads.setdefault(entry_id, call)
            if waiting is not call:
                _enqueue(reads, entry_id, waiting, call)
        self._reads_outstanding += len(entry_ids)
        self._sent(call)
        self.send(encode_read_requests(V2, ledger_id, entry_ids))

    # --- receiving ---

    def _entries_received(self, results: ReadResults, _bodies: list[bytes]) -> None:
        for ledger_id, entry_id, entry in zip(results.ledger_ids, results.entry_ids, results.entries, strict=True):
            call = self._take_read(ledger_id, entry_id)
            if call is not None:
                self._answered_calls[call] = None
                call.entry_ids.append(entry_id)
                call.entries.append(entry)

    def _take_read(self, ledger_id: int, entry_id: int) -> ReadCall | None:
        """Remove and return the oldest outstanding read of this entry. None if there is none, as after a timeout."""
        reads = self._reads.get(ledger_id)
        if reads is None or (waiting := reads.pop(entry_id, None)) is None:
            return None
        call = waiting if isinstance(waiting, ReadCall) else _next_in_queue(reads, entry_id, waiting)
        self._reads_outstanding -= 1
        if not reads:
            del self._reads[ledger_id]
        return call

    def _response_received(self, body: bytes) -> None:
        response = v2.decode_response(body)
        if isinstance(response, AddResponse):
            self._add_answered(response)
        elif isinstance(response, ReadResponse):
            call = self._take_read(response.ledger_id, response.entry_id)
            if call is not None:
                self._read_answered(call, response.entry_id, response)
        elif isinstance(response, BatchReadResponse):
            request = self._requests.pop(response.request_id, None)
            if request is not None:
                self._settle(request, result_code(response.status, READ), response)
        else:
            raise ProtocolError(f"a v2 bookie sent {type(response).__name__}")

    # --- failing ---

    def _expire_requests(self, now: int, moving_since: float) -> None:
        super()._expire_requests(now, moving_since)

        def overdue(call: ReadCall) -> bool:
            if call.sent >= moving_since:
                call.deadline = max(call.deadline, now + call.timeout)
            return call.deadline <= now

        self._fail_reads(TIMEOUT, overdue)

    def _fail_requests(self, code: int) -> None:
        super()._fail_requests(code)
        self._fail_reads(code, lambda _: True)

    def _fail_reads(self, code: int, which: Callable[[ReadCall], bool]) -> None:
        calls: dict[ReadCall, None] = {}
        for reads in self._reads.values():
            for entry_id, waiting in list(reads.items()):
                queue = [waiting] if isinstance(waiting, ReadCall) else list(waiting)
                left = [call for call in queue if not which(call)]
                if len(left) == len(queue):
                    continue
                for call in queue:
                    if which(call):
                        if code == TIMEOUT:
                            self.count_failures(code)
                        call.results.append((entry_id, code, None, None))
                        calls[call] = None
                self._reads_outstanding -= len(queue) - len(left)
                del reads[entry_id]
                if left:
                    reads[entry_id] = left[0] if len(left) == 1 else deque(left)
        self._reads = {ledger_id: reads for ledger_id, reads in self._reads.items() if reads}
        deliver(calls)


def _enqueue(reads: dict[int, Waiting], entry_id: int, waiting: Waiting, call: ReadCall) -> None:
    """Queue `call` behind `waiting`, the calls that have already requested this entry on this connection."""
    if isinstance(waiting, ReadCall):
        reads[entry_id] = deque((waiting, call))
    else:
        waiting.append(call)


def _next_in_queue(reads: dict[int, Waiting], entry_id: int, waiting: deque[ReadCall]) -> ReadCall:
    call = waiting.popleft()
    reads[entry_id] = waiting if len(waiting) > 1 else waiting[0]
    return call


class _SingleRead(ReadSink):
    """Adapts an `OnReply` callback to the `ReadSink` interface, for a read of a single entry."""

    __slots__ = ("_done", "_message")

    def __init__(self, message: ReadRequest, done: OnReply) -> None:
        self._message = message
        self._done = done

    def on_results(self, _call: ReadCall, answers: list[EntryResult]) -> None:
        ((entry_id, code, entry, _),) = answers
        if code in LOCAL_FAILURES:
            self._done(code, None)
            return
        self._done(code, ReadResponse(status_of(code), self._message.ledger_id, entry_id, entry))
