"""One client connection: splits its input into frames, buffers its responses, and applies backpressure.

A connection knows nothing about request types. It passes frames to a handler, which reports each request's memory
use. Whenever a request has to wait, the connection stops reading its socket, so it never buffers more than one socket
read and TCP slows the client down. Spec bookie-server §8.1 lists the reasons for a pause.

A malformed frame closes the connection without a response. Closing discards responses, but does not cancel adds that
are already queued for the journal.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, Protocol, cast

from ...errors import ProtocolError
from ...protocol import large_frames
from ...protocol.frames import LENGTH_SIZE, FrameSplitter
from ...runtime import Piece, TimerHandle
from ...security.access import Holder, Role
from ..log_rate import LogRate
from .context import Context
from .gathering import MAX_SECONDS, Gathering
from .limits import REQUEST_BYTES, Limits
from .scheduler import Peer, Scheduler

log = logging.getLogger(__name__)
log.addFilter(LogRate())

# The reasons for pausing the socket, as bits of `Connection.paused`.
ADDS_BLOCKED: Final = 1
READS_BLOCKED: Final = 2
UNWRITABLE: Final = 4
FRAME_MEMORY: Final = 8
BACKLOG: Final = 16
GATHERING: Final = 32

LARGE_FRAME: Final = 64 << 10
"""A frame above this many bytes must reserve memory for its full size before the bookie reads the rest."""

MIN_FRAME_RATE = 64 << 10
"""The minimum rate, in bytes per second, at which a client must send a large request, or be disconnected. It applies
only while other connections wait for memory, and after a grace period of one second."""

FLUSH_BYTES: Final = 256 << 10
"""Buffered responses are written once per loop iteration, or as soon as they total this many bytes."""

MAX_JOURNAL_REQUESTS = 10_000
"""The most fence, WRITE_LAC and FORCE_LEDGER requests of one connection that may wait for the journal."""


class Server(Protocol):
    """The interface of the service that owns the connections and executes their requests."""

    context: Context
    limits: Limits[Connection]
    scheduler: Scheduler

    def connected(self, connection: Connection) -> bool:
        """Register a new connection. Returns False if the connection is refused."""

    def handle(self, connection: Connection, frames: list[bytes], started: float, deadline: float) -> int:
        """Execute frames in order until about `deadline`. Returns the number of frames executed."""

    def disconnected(self, connection: Connection) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None], *, name: str) -> None: ...


class Connection(asyncio.Protocol):
    """The bookie's end of a client connection."""

    # Set by `connection_made`.
    _transport: asyncio.Transport
    peer: Peer
    name: str

    def __init__(self, server: Server, holder: Holder | None = None) -> None:
        self.may_write = holder is None or holder.role in (Role.FULL, Role.WRITE)
        self._server, self.holder = server, holder
        self._limits, self._scheduler = server.limits, server.scheduler
        self._runtime = server.context.runtime
        self._config = server.context.config
        self._stats = server.context.stats
        self._loop = asyncio.get_running_loop()
        self.closed = self.pushes = False  # `pushes`: the client has negotiated the push extension
        self.paused = 0
        self.memory = 0
        """The bytes of the bookie's request memory budget that this connection uses. Only `Limits` changes it."""
        self.pending_requests = 0
        """The number of requests, excluding adds, that are waiting for the disk, the journal or a LAC update."""
        self.journal_requests = self.journal_adds = 0  # waiting for the journal
        self._gathering = Gathering()

        self._splitter = FrameSplitter(self._config.nettyMaxFrameSizeBytes)
        self._backlog: list[bytes] = []  # complete frames that wait for a time slice
        self._backlog_bytes = 0
        self._partial_bytes = 0  # charged for the incomplete frame
        self._reserved = 0  # held in `Limits.large_frames`
        self._reserving: tuple[int, asyncio.Future[None]] | None = None
        self._has_requested = False
        self._received_at = self._runtime.now()
        # These two advance only in `check_timeouts`, so a stall of the bookie does not count against the client.
        self._silent_seconds = self._frame_seconds = 0.0

        self._blocked: dict[int, deque[tuple[Callable[[], Awaitable[None]], int]]] = {}  # by reason for the pause
        self.blocked_adds = 0
        self.adds_timed_out_at = -1.0
        """The time at which one of this connection's adds last timed out waiting for space in the write cache."""

        self._responses: list[bytes] = []  # not yet written to the transport
        self._response_bytes = 0
        self._flush_scheduled = False
        self._written = 0  # total bytes written to the transport
        self._drained = 0  # how many of those had left its buffer at `_drained_at`
        self._drained_at = 0.0
        self._unsent_bytes = 0  # charged for the transport's buffer
        self._write_timer: TimerHandle | None = None
        self._dropping_responses = False
        self.writable = asyncio.Event()
        """Cleared while the send buffer is above its high water mark; set otherwise, and on close."""
        self.writable.set()

    # --- lifecycle ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        high = self._config.serverWriteBufferHighWaterMark
        self._transport.set_write_buffer_limits(high, min(self._config.serverWriteBufferLowWaterMark, high))
        address = transport.get_extra_info("peername")
        self.name = f"{address[0]}:{address[1]}" if address else "a client"
        self.peer = self._limits.peer_at(address[0] if address else "")
        if not self._server.connected(self):
            self.abort()

    def connection_lost(self, _exc: Exception | None) -> None:
        self.closed = True
        self._limits.remove(self)
        self._scheduler.cancel(self.peer, self)
        self._backlog.clear()
        for queue in self._blocked.values():
            queue.clear()
        self._release_reservation()
        self._splitter.take_pending()
        self._responses.clear()
        self.resume_writing()
        self._server.disconnected(self)

    def close(self) -> None:
        """Close once the buffered responses have been sent."""
        if not self.closed:
            self._flush()
            self._transport.close()

    def abort(self, reason: str = "", level: int = logging.INFO) -> None:
        """Close immediately, discarding unsent responses. A non-empty `reason` is logged."""
        if not self.closed:
            if reason:
                log.log(level, f"closing the connection of %s: {reason}", self.name)  # rate-limited per reason
            self._limits.remove(self)  # now, so that its memory is free before the transport reports the loss
            self._transport.abort()

    def check_timeouts(self, interval: float) -> None:
        """Close the connection if the client sends a request too slowly. Must be called every `interval` seconds."""
        self._silent_seconds += interval
        if not self._has_requested and self._silent_seconds > self._config.firstRequestTimeoutMs / 1000:
            self.abort("idle timeout")
        elif self._splitter.pending and not self.paused:
            self._frame_seconds += interval
            too_slow = self._splitter.pending < (self._frame_seconds - 1.0) * MIN_FRAME_RATE
            if self._frame_seconds > self._config.frameCompletionTimeoutMs / 1000:
                self.abort("timed out waiting for the rest of a frame")
            elif too_slow and self._reserved and self._limits.large_frames.contended:
                self.abort("its frame is arriving too slowly while other connections wait for memory")

    @property
    def idle_seconds(self) -> float:
        """The time since the last byte arrived, or 0 while a request or response is outstanding."""
        return 0.0 if self.memory or self.paused else self._silent_seconds

    @property
    def last_progress(self) -> float:
        """When the client last made progress, so that stalled connections can be evicted first. Progress means reading
        responses or sending a partial request, whichever holds more memory."""
        return self._drained_at if self._unsent_bytes > self._partial_bytes else self._received_at

    def _pause(self, reason: int) -> None:
        if not self.paused and not self._transport.is_closing():
            self._transport.pause_reading()
        self.paused |= reason
        self._frame_seconds = 0.0

    def _resume(self, reason: int) -> None:
        if self.paused == reason and not self.closed and not self._transport.is_closing():
            self._transport.resume_reading()
        self.paused &= ~reason

    # --- input ---

    def data_received(self, data: bytes) -> None:
        if self._runtime.buggify("connection breaks", 0.002):
            self.abort()
            return
        self._received_at = now = self._runtime.now()
        self._silent_seconds = 0.0
        self._stats.socket_reads += 1
        journal_adds = self.journal_adds
        try:
            if frames := self._splitter.feed(data):
                self._has_requested = True
                self._frame_seconds = 0.0
                self._backlog += frames
                if not self.paused & BACKLOG and (deadline := self._scheduler.try_start(self.peer, now)):
                    del self._backlog[: self._server.handle(self, self._backlog, now, deadline)]
                    self._scheduler.finish(self.peer, now)
                if self._backlog:
                    self._wait_for_slice(sum(map(len, frames)))
                elif self.journal_adds > 1 and not self.paused:
                    self._gather(len(data), len(frames), self.journal_adds - journal_adds, now)
            if self._partial_bytes or self._splitter.pending:
                self._track_partial_frame()
            if self._splitter.error is not None and not self._backlog:
                raise self._splitter.error
        except ProtocolError as error:
            self._close_malformed(error)

    def _gather(self, size: int, requests: int, adds: int, now: float) -> None:
        """Pause the socket briefly after a read, if that makes the next batch of adds larger."""
        seconds = self._gathering.pause_after(size, requests, adds, self.journal_adds, now)
        if seconds or (adds > 1 and self._runtime.buggify("adds are gathered", 0.02)):
            self._pause(GATHERING)
            self._runtime.call_later(seconds or MAX_SECONDS, partial(self._resume, GATHERING))

    def _wait_for_slice(self, size: int) -> None:
        if not self.paused & BACKLOG:
            self._pause(BACKLOG)
            self._scheduler.enqueue(self.peer, self)
        self._backlog_bytes += size
        self._limits.charge(self, size)

    def run_slice(self, started: float, deadline: float) -> bool:
        """Execute queued frames until about `deadline`. Returns whether any frames remain queued."""
        try:
            del self._backlog[: self._server.handle(self, self._backlog, started, deadline)]
            if self._backlog:
                return True
            if self._splitter.error is not None:
                raise self._splitter.error
        except ProtocolError as error:
            self._close_malformed(error)
        except Exception:  # must not reach the scheduler, which serves other connections too
            log.exception("closing the connection of %s: request handling failed", self.name)
            self.abort()
        self._backlog.clear()
        self._limits.charge(self, -self._backlog_bytes)
        self._backlog_bytes = 0
        self._resume(BACKLOG)
        return False

    def _close_malformed(self, error: ProtocolError) -> None:
        self._stats.connections_broken += 1
        log.info("closing the connection of %s: %s", self.name, error)
        self._backlog.clear()
        self.close()

    def _track_partial_frame(self) -> None:
        """Add a partly received frame to this connection's memory use. A large frame reserves its full size up front.
        Raises `ProtocolError`."""
        pending, size = self._splitter.pending, self._splitter.needed
        units = min(size, self._limits.large_frames.peer_limit)
        if size <= LARGE_FRAME:
            if not self.paused & ADDS_BLOCKED:  # a blocked add keeps the reservation of its frame
                self._release_reservation()
        elif units > self._reserved and not self._reserving and pending >= LENGTH_SIZE + large_frames.ENOUGH_TO_JUDGE:
            if fault := large_frames.fault_of(self._splitter.start(large_frames.ENOUGH_TO_JUDGE), size):
                raise ProtocolError(fault)
            self._release_reservation()
            if self._limits.large_frames.try_acquire(self.peer, units):
                self._reserved = units
            else:
                self._pause(FRAME_MEMORY)
                self._reserving = units, self._limits.large_frames.acquire(self.peer, units)
                self._reserving[1].add_done_callback(self._reservation_granted)
        self._charge_partial_frame()

    def _charge_partial_frame(self) -> None:
        before, self._partial_bytes = self._partial_bytes, max(self._splitter.pending, self._reserved)
        self._limits.charge(self, self._partial_bytes - before)

    def _reservation_granted(self, future: asyncio.Future[None]) -> None:
        if self._reserving is not None and self._reserving[1] is future:
            self._reserved, self._reserving = self._reserving[0], None
            self._received_at = self._runtime.now()  # the wait was not the client's fault
            self._charge_partial_frame()
            self._resume(FRAME_MEMORY)

    def _release_reservation(self) -> None:
        if self._reserved:
            self._limits.large_frames.release(self.peer, self._reserved)
        elif self._reserving is not None:
            self._limits.large_frames.abandon(self.peer, *self._reserving)
            self._resume(FRAME_MEMORY)
        self._reserved, self._reserving = 0, None

    # --- pending requests ---

    def block(self, reason: int, retry: Callable[[], Awaitable[None]], size: int = 0) -> None:
        """Defer a request with `size` payload bytes, and pause the socket until a background task has run `retry`.

        `reason` is `ADDS_BLOCKED` or `READS_BLOCKED`. Each reason has its own queue, retried in arrival order.
        """
        if not self.paused & reason:
            self._pause(reason)
            self._blocked[reason] = deque()
            self._count_blocked(reason, 1)
            self._server.spawn(self._retry_blocked(reason), name="blocked requests")
        self._blocked[reason].append((retry, size + REQUEST_BYTES))
        self._limits.charge(self, size + REQUEST_BYTES)

    async def _retry_blocked(self, reason: int) -> None:
        queue = self._blocked[reason]
        try:
            while queue:
                retry, size = queue.popleft()
                await retry()
                self._limits.charge(self, -size)
        finally:
            self._count_blocked(reason, -1)
        self._resume(reason)
        if self._reserved and self._splitter.needed <= LARGE_FRAME:
            self._track_partial_frame()

    def _count_blocked(self, reason: int, change: int) -> None:
        if reason == ADDS_BLOCKED:
            self._stats.ADD_ENTRY_BLOCKED += change
        else:
            self._stats.READ_ENTRY_BLOCKED += change

    def count_pending(self, change: int) -> None:
        """Add `change` to the number of pending requests, and update this connection's memory use to match."""
        self.pending_requests += change
        self._limits.charge(self, change * REQUEST_BYTES)

    @property
    def may_use_journal(self) -> bool:
        """Whether this connection may queue another fence, WRITE_LAC or FORCE_LEDGER request for the journal."""
        return self.journal_requests < MAX_JOURNAL_REQUESTS and self._limits.may_queue(self.pending_requests)

    def count_journal_request(self, change: int) -> None:
        """Add `change` to the number of fence, WRITE_LAC and FORCE_LEDGER requests that wait for the journal."""
        self.journal_requests += change
        self._scheduler.count_journal_request(self.peer, change)
        self.count_pending(change)

    # --- output ---

    def send(self, data: bytes) -> None:
        """Send one or more response frames. They are discarded if the connection has closed."""
        if self.closed:
            return
        if self._dropping_responses:
            self._stats.responses_dropped += 1
            return
        self._responses.append(data)
        self._response_bytes += len(data)
        if self._response_bytes >= FLUSH_BYTES:
            self._flush()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def send_pieces(self, pieces: list[Piece]) -> None:
        """As `send`, for one frame in pieces. Pinned ones are written at once, so that no slow client holds them."""
        copied = [piece for piece in pieces if isinstance(piece, bytes)]
        if len(copied) == len(pieces) or self.closed or self._dropping_responses:
            self.send(b"".join(copied))
            return
        self._flush()
        self._written += sum(map(len, pieces))
        self._runtime.network.write(self._transport, pieces)
        self._count_unsent(self._transport.get_write_buffer_size())

    def _flush(self) -> None:
        self._flush_scheduled = False
        responses, self._responses = self._responses, []
        if not responses:
            return
        self._written += self._response_bytes
        self._response_bytes = 0
        # Only uvloop's `writelines` is safe. That of asyncio 3.12 and 3.13 ignores the high water mark and a close.
        if len(responses) == 1 or isinstance(self._loop, asyncio.BaseEventLoop):
            self._transport.write(b"".join(responses))
        else:
            self._transport.writelines(responses)
        if (unsent := self._transport.get_write_buffer_size()) != self._unsent_bytes:
            self._count_unsent(unsent)

    def _count_unsent(self, size: int) -> None:
        before, self._unsent_bytes = self._unsent_bytes, size
        self._limits.charge(self, size - before)

    def recount_output(self) -> None:
        """Refresh this connection's memory use, which drops as the transport sends buffered responses."""
        if self._unsent_bytes:
            self._poll_drained()
            self._count_unsent(self._transport.get_write_buffer_size())

    def _poll_drained(self) -> bool:
        """Whether the client has read any response bytes since the last call."""
        drained = self._written - self._transport.get_write_buffer_size()
        if drained == self._drained:
            return False
        self._drained, self._drained_at = drained, self._runtime.now()
        return True

    def pause_writing(self) -> None:
        self.writable.clear()
        self._pause(UNWRITABLE)
        self._poll_drained()
        self._start_write_timer()

    def resume_writing(self) -> None:
        self._dropping_responses = False
        if self._write_timer is not None:
            self._write_timer.cancel()
        self.writable.set()
        self._resume(UNWRITABLE)

    def _start_write_timer(self) -> None:
        if (timeout := self._config.waitTimeoutOnResponseBackpressureMs) >= 0:
            self._write_timer = self._runtime.call_later(timeout / 1000, self._write_timed_out)

    def _write_timed_out(self) -> None:
        if self._poll_drained():  # a slow client is kept
            self._start_write_timer()
        elif self._config.closeChannelOnResponseTimeout:
            self.abort("the client does not read its responses")
        else:
            self._dropping_responses = True
