"""One client connection: framing, the order of responses, and flow control (spec broker §7).

Requests start in order, and their responses leave in order. Produce requests overlap with later ones, and consecutive
offset queries with each other. Any other request blocks the connection until it has its response, as in Kafka. A
request that has arrived whole is served even if the client has gone, because a producer with `acks=0` closes without
waiting.

A request may also wait for memory, for its client's turn on the event loop, or for the end of a quota's throttling.

All connections share three memory *pools* of the `Service`. A connection `take`s bytes from one, and `release`s them.
If nothing is `free`, it has the pool `notify` it when that changes.

- `receiving`: the bytes of large requests that have arrived, until those requests have started.
- `producing`: batches, from the start of their request until its response. The Produce handler charges them.
- `sending`: records that fetches have collected, and responses that clients have not read.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from dataclasses import dataclass
from functools import partial
from struct import Struct
from typing import Any, cast

from ...errors import BookKeeperError
from ...runtime import TimerHandle
from ...security.handshake import printable
from ...security.tls import describe
from ...security.transport import TlsTransport
from ..access.authorizer import Access
from ..clients.accounts import UNAUTHENTICATED, Account, Client, Limiters
from ..config import MIB, Listener
from ..encoding.codec import ELEMENTS_AT_ONCE, Decoder, LargeMessage
from ..errors import CloseConnection, Code, KafkaError
from ..principals import ANONYMOUS
from .login import Login
from .messages import KEYS, VERSIONS, Api, Message, Request, find_api
from .pacing import run_paced
from .received import SMALL_REQUEST, ReceivedBytes
from .refresh import ForcedRefresh
from .response_limit import ResponseLimit
from .service import Reply, Service, Work

log = logging.getLogger(__name__)

MAX_OTHER_REQUEST = 16 * MIB
"""The limit for requests other than Produce."""

MAX_IN_FLIGHT = 64
REQUESTS_PER_ITERATION = MAX_IN_FLIGHT

SHARED_BYTES_IN_FLIGHT = 4 * MIB
"""While other clients are active, a connection with this much in flight starts no Produce request. All batches share
the connections to the bookies, so theirs would wait behind it. Java's producer has about as much in flight."""

STALL_SECONDS = 30.0
"""The timeout for authentication, and for a request or response transfer that makes no progress."""

HOLD_SECONDS = 5.0
"""While a memory pool is exhausted: the timeout for receiving a request, and for a response that makes no progress."""

MAX_THROTTLE_MS = (1 << 31) - 1
"""The most that a response can announce."""

_HEADER = Struct(">ihh4s")
"""Size of the rest, API key, version and correlation id."""

_SIZE_BYTES = 4
_TLS_HANDSHAKE = 0x1603
"""The first two bytes that a TLS client sends."""

_PRODUCE = KEYS["Produce"]
_API_VERSIONS = KEYS["ApiVersions"]
_HEARTBEATS = KEYS["Heartbeat"], KEYS["ConsumerGroupHeartbeat"]
"""APIs that never wait for a turn, because a late one ends a member's session."""
_LONG_POLLS = "Fetch", "JoinGroup", "SyncGroup"
"""APIs whose requests are cancelled when the client disconnects."""
_BEFORE_LOGIN = "ApiVersions", "SaslHandshake", "SaslAuthenticate"
_API_KEYS = [{"api_key": KEYS[name], "min_version": low, "max_version": high} for name, (low, high) in VERSIONS.items()]

_Decoded = tuple[Api, str, Message]
"""The API, client id and body of a request."""


@dataclass(slots=True, eq=False)
class _Pending:
    """A request that has started, and whose response has not been written."""

    api: Api
    correlation_id: bytes
    started: float
    account: Account
    size: int
    response: list[bytes] | None = None
    """The encoded response once it is ready. It is empty for a request that gets none."""


def _is_offset_query(api: Api, body: Message) -> bool:
    """Whether a request only asks for an offset of one partition.

    librdkafka sends such a request for each partition that has a new leader, and each waits for its partition's
    recovery. They may overlap, so that those waits do not add up.
    """
    if api.name not in ("ListOffsets", "OffsetForLeaderEpoch"):
        return False
    return len(body["topics"]) == 1 and len(body["topics"][0]["partitions"]) == 1


class Connection(asyncio.Protocol):
    """Reads one client's requests, dispatches them and writes the responses. An error closes only this connection."""

    def __init__(self, service: Service, listener: Listener) -> None:
        self._service = service
        self._scheduler = service.scheduler
        self._listener = listener
        self._now = service.runtime.now
        self._soon = asyncio.get_running_loop().call_soon

        # The socket.
        self._transport: asyncio.Transport | None = None
        self._host = ""
        self._established = False
        """Whether TLS, if any, is set up."""
        self._closing = False
        """Whether no further request may start."""
        self._lost = False
        """Whether the socket is closed. Requests that have arrived whole are still served."""

        # Who the client is.
        self._login = Login(service, listener)
        self._access = Access(service.authorizer, ANONYMOUS, "")
        self._account: Account | None = None
        """The account of the latest request: the broker's record of that client's work, bytes and quotas."""
        self._client_id: str | None = None
        """The client id for which that account was chosen, or None if the next request must choose again."""

        # The received bytes, which begin with the *next request*: the first that has not started.
        self._received = ReceivedBytes()
        self._total_received = 0
        self._reading = True
        """False while reading the socket is paused."""
        self._needed = 0
        """How many bytes the next request needs. It passes through three values:

        - 0, until the connection is free to start that request.
        - The size of a header, until the header has arrived.
        - The request's whole size.
        """
        self._reserved = 0
        """The bytes of the next request that are charged to the `receiving` pool."""
        self._always_allowed_size = min(SMALL_REQUEST, service.config.socket_request_max_bytes)
        """A request up to this size is within the limits of every API and client, and so skips `_check_size`."""
        self._decoded: _Decoded | None = None
        """The next request, if it was decoded before it could start."""

        # The requests in flight, and what keeps the next one from starting.
        self._pending: deque[_Pending] = deque()
        self._bytes_in_flight = 0
        """The size of the requests that have started, and not ended."""
        self._processing = False
        """Whether `_process` is running. A request that ends at once calls it again, which must then do nothing."""
        self._blocking: asyncio.Task[None] | None = None
        """The task of a request that must end before the next one starts."""
        self._blocking_is_long_poll = False
        self._queries = 0
        """The number of offset queries in flight. No other request starts meanwhile."""
        self._large_messages = 0
        """The number of messages being decoded or encoded incrementally. No request starts meanwhile."""
        self._unmute_timer: TimerHandle | None = None
        """Set while a quota throttles the connection. No request starts meanwhile."""
        self._muted_until = -math.inf
        """When the latest throttling ends, or has ended."""
        self._muted_by: tuple[Account, Limiters | None] | None = None
        """The account that caused the latest throttling, and its limiters at that time."""

        # The responses.
        self._writable = True
        """False while the transport's write buffer is full. No request starts meanwhile."""
        self._unsent = 0
        """The bytes of unsent responses that are charged to the `sending` pool."""
        self._unsent_since = 0.0
        """When the write buffer last became full. The time until it drains shows how fast the client reads."""
        self._response_limit = ResponseLimit(service.config.fetch_max_bytes)
        """The size limit for the next Fetch response, which adapts to how fast the client reads."""
        self._flush_is_scheduled = False

        # For `check_deadlines`.
        self._opened_at = self._now()
        self._active_at = self._opened_at
        """When a request last started or ended, a large one began to arrive, or reading was paused or resumed."""
        self._refresh = ForcedRefresh(self._opened_at)
        """After another broker has failed, this makes a librdkafka producer refresh its metadata: the connection
        refuses its batches, and is then closed."""
        self._transferred = (0, 0)
        """The bytes received and the bytes unsent at the last check of the deadlines."""
        self._transferred_at = self._opened_at
        """When that check last found a change, or reading was resumed."""

    # --- life cycle ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called by the event loop with the socket, and on a TLS listener again after the handshake."""
        is_new_socket = self._transport is None
        self._transport = cast(asyncio.Transport, transport)
        if is_new_socket:
            peer = transport.get_extra_info("peername")
            self._host = peer[0] if peer else ""
            if not self._accept():
                return
            if self._listener.tls:
                assert self._service.tls is not None
                self._transport = TlsTransport(self._transport, self._service.tls.current(), self)
                return  # that transport calls this method again after the handshake

        self._established = True
        if not self._listener.sasl:
            try:
                self._login.without_sasl(transport)  # the user is that of the TLS certificate, or else anonymous
            except ValueError as error:  # no rule maps the certificate to a user
                self._reject("authentication", str(error))
            self._apply_login()  # does nothing after a rejection, which leaves no user

    def _accept(self) -> bool:
        """Add this connection to the broker's open ones and return True, or reject it and return False."""
        service = self._service
        if len(service.connections) >= service.max_connections:
            self._reject("limit", f"the broker has {service.max_connections} connections (max.connections)")
            return False
        # Restored ACLs and users may grant access that was revoked after the backup, until rolling forward ends.
        if service.awaits_revocations:
            self._reject("restore", "the restored ACLs and users wait for `bookkeeper metadata roll-forward`")
            return False
        service.connections[self] = None  # a dict that serves as an ordered set
        return True

    def _apply_login(self) -> None:
        """Once the client has authenticated, give later requests its user's permissions and account."""
        if self._login.user is not None:
            self._access = Access(self._service.authorizer, self._login.user, self._host)
            self._client_id = None  # makes the next request choose its account again

    def connection_lost(self, exc: Exception | None) -> None:
        """Called when the socket has closed. Cancel a long poll, and go on with the requests that have arrived."""
        if exc is not None and not self._established:  # the TLS handshake has failed
            self._note_rejection("tls", describe(exc))
        self._lost = True
        self._cancel_long_poll()
        # The transport has dropped its write buffer. As if that had drained, free its memory and start requests again.
        self.resume_writing()
        self._flush()  # writes nothing now, but releases a closing connection whose requests have all ended

    def _cancel_long_poll(self) -> None:
        """End the long poll in flight, if there is one, without a response."""
        if self._blocking is not None and self._blocking_is_long_poll:
            self._blocking.cancel()
            self._blocking = None
            if self._pending:
                poll = self._pending[-1]  # it is the newest request, because it has blocked later ones
                poll.response = []
                self._bytes_in_flight -= poll.size

    def _release(self) -> None:
        """Free all that the connection holds, after its socket has closed and its last request has ended."""
        service = self._service
        service.connections.pop(self, None)
        self._received.clear()
        self._pending.clear()
        service.receiving.forget(self._process)  # cancels a `notify`
        service.producing.forget(self._process)
        self._unreserve()
        if self._unmute_timer is not None:
            self._unmute_timer.cancel()
        if self._account is not None:
            service.accounts.disconnect(self._account)
            self._account = None

    def close(self) -> None:
        """Start no further requests, and close the connection after the responses to earlier ones."""
        self._closing = True
        self._flush()

    def abort(self) -> None:
        """Close the connection at once, without its pending responses."""
        self._closing = True
        if self._lost:
            self._release()  # the socket is closed already, so no `connection_lost` will follow
        elif self._transport is not None:
            self._transport.abort()  # leads to `connection_lost`

    def reset_if_older(self, time: float) -> None:
        """Close the connection with a TCP reset if it was opened by `time`.

        A broker that has lost its registration calls this with the time of that loss, to drop the clients that it had
        then. A normal close would wait behind unacknowledged data.
        """
        if self._opened_at <= time and not self._lost and self._transport is not None:
            self._closing = True
            self._service.runtime.network.reset(self._transport)

    def _reject(self, reason: str, detail: str) -> None:
        self._note_rejection(reason, detail)
        self.abort()

    def _note_rejection(self, reason: str, detail: str) -> None:
        """Count a rejected connection under the category `reason`, and log the `detail`. This closes nothing.

        To keep the log small, only the first 100 rejections of a category, and then every 1000th, are warnings.
        """
        count = self._service.rejected.get(reason, 0) + 1
        self._service.rejected[reason] = count
        is_warning = count <= 100 or count % 1000 == 0
        level = logging.WARNING if is_warning else logging.DEBUG
        log.log(level, "closing the connection from %s: %s", self._host, printable(detail))

    def check_deadlines(self, now: float) -> None:
        """Close the connection if one of its deadlines has passed. Called about once a second.

        There are deadlines for authenticating, for a transfer, for being idle, and for a forced refresh (`_refresh`).
        """
        self._unmute_if_quota_changed(now)  # also without a socket, because requests may be left
        if self._lost:
            return
        assert self._transport is not None
        unsent = self._transport.get_write_buffer_size()
        self._note_progress(now, unsent)
        is_sending = unsent > 0
        is_receiving = self._reading and 0 < self._received.size < self._needed

        is_authenticated = self._established and self._login.user is not None
        if not is_authenticated:
            if now - self._opened_at > STALL_SECONDS:
                self._reject("authentication", "it did not authenticate in time")
        elif is_sending or is_receiving:
            if self._is_stalled(now, is_receiving):
                activity = "reading responses" if is_sending else "sending a request"
                self._reject("stalled", f"it is too slow in {activity}")
        elif self._is_idle_too_long(now):
            self.close()

        # A producer whose batches `_refresh` refuses is disconnected at `close_at`, once it has all its responses.
        must_force_refresh = now >= self._refresh.close_at
        if must_force_refresh and not self._pending:
            self.close()

    def _note_progress(self, now: float, unsent: int) -> None:
        """Update `_transferred_at` if bytes have moved in either direction since the previous call."""
        transferred = self._total_received, unsent
        if transferred != self._transferred:
            self._transferred = transferred
            self._transferred_at = now

    def _is_idle_too_long(self, now: float) -> bool:
        """Return whether the connection has had no request in flight for `connections.max.idle.ms`."""
        if self._pending:
            return False
        idle_since = max(self._active_at, self._muted_until)  # a throttled client is not idle
        idle_ms = (now - idle_since) * 1000
        return idle_ms > self._service.config.connections_max_idle_ms

    def _is_stalled(self, now: float, is_receiving: bool) -> bool:
        """Return whether a transfer has taken too long. It has less time if it holds memory of an exhausted pool."""
        service = self._service
        seconds_without_progress = now - self._transferred_at
        if seconds_without_progress > STALL_SECONDS:
            return True
        blocks_other_responses = self._unsent > 0 and not service.sending.free
        if blocks_other_responses and seconds_without_progress > HOLD_SECONDS:
            return True
        blocks_other_requests = is_receiving and self._reserved > 0 and not service.receiving.free
        # Progress does not extend this deadline. Otherwise a client could keep the memory by sending very slowly.
        seconds_receiving = now - self._active_at
        return blocks_other_requests and seconds_receiving > HOLD_SECONDS

    # --- receiving ---

    def data_received(self, data: bytes) -> None:
        if not self._closing:
            self._received.add(data)
            self._total_received += len(data)
            self._process()

    def _process(self) -> None:
        """Start the buffered requests that may start now, and then decide whether to read on, pause or close.

        Every event that may let a request start calls this, such as new bytes, the end of a request or free memory.
        """
        if self._closing or self._processing:
            return
        self._processing = True
        try:
            self._start_requests()
        except CloseConnection as error:
            self._note_rejection("protocol", str(error))
            self.close()
        except Exception:
            log.exception("unexpected error in a request from %s", self._host)
            self.abort()
        finally:
            self._processing = False

        if self._lost:  # no more bytes will come, so only a request that has arrived whole can still start
            # While `_needed` is 0 the next request's size is unknown, so any buffered bytes may be a whole one.
            has_request_left = self._received.size > 0 and self._received.size >= self._needed
            if not has_request_left:
                self.close()
        elif not self._closing:
            should_read = self._reserve_received()
            if should_read != self._reading:
                self._set_reading(should_read)

    def _set_reading(self, should_read: bool) -> None:
        """Resume or pause reading the socket. The time of a pause does not count against the client's deadlines."""
        assert self._transport is not None
        self._reading = should_read
        self._active_at = self._now()
        if should_read:
            self._transferred_at = self._active_at  # the client could not send during the pause
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _reserve_received(self) -> bool:
        """Reserve memory for the part of a large request that has arrived. Return whether to keep reading.

        A connection may always buffer the size of one `SMALL_REQUEST`. It reads beyond that only to complete a large
        request that is next to start, and charges that request's bytes to the `receiving` pool.
        """
        buffered = self._received.size
        if buffered < _SIZE_BYTES + SMALL_REQUEST:
            return True  # this much needs no memory from the pool
        bytes_of_next = min(buffered, self._needed)  # 0 until the next request may start
        if bytes_of_next < _SIZE_BYTES + SMALL_REQUEST:
            return False  # the next request is small, or may not start yet

        service = self._service
        if not self._reserved:
            self._active_at = self._now()  # `HOLD_SECONDS` count from here
        service.receiving.take(bytes_of_next - self._reserved)
        self._reserved = bytes_of_next
        if bytes_of_next == self._needed:
            return False  # the request is complete, and must start before more is read
        return service.receiving.free > 0 or self._overdraw_or_wait()

    def _overdraw_or_wait(self) -> bool:
        """Return True if this connection may read on with `receiving` exhausted. Otherwise, have the pool wake it.

        If all connections paused, no request would complete and free memory. So the first one to get here becomes the
        `overdrawing` one, and reads on until its request is complete.
        """
        service = self._service
        if service.overdrawing is None:
            service.overdrawing = self
        if service.overdrawing is self:
            return True
        service.receiving.notify(self._process)
        return False

    def _unreserve(self) -> None:
        """Return the memory of a large request to the `receiving` pool."""
        service = self._service
        service.receiving.release(self._reserved)
        self._reserved = 0
        if service.overdrawing is self:
            service.overdrawing = None
            service.receiving.wake()  # even if nothing is free, another connection may now overdraw the pool

    # --- starting requests ---

    def _start_requests(self) -> None:
        """Start a bounded number of buffered requests, and charge that work to the client."""
        if not self._frame_next_request():
            return
        previous_account = self._scheduler.switch(self._account)  # the time until the switch back is this client's
        try:
            for _ in range(REQUESTS_PER_ITERATION):
                if not self._start_next() or not self._frame_next_request():
                    return
            self._soon(self._process)  # further requests are buffered, but other connections go first
        finally:
            self._scheduler.switch(previous_account)

    def _frame_next_request(self) -> bool:
        """Return whether the connection is free to start a request, and the next one has arrived whole.

        If the connection is free, this also updates `_needed`. Raises `CloseConnection` if the size is invalid.
        """
        if self._closing or self._blocking is not None or len(self._pending) >= MAX_IN_FLIGHT:
            return False
        is_throttled = self._unmute_timer is not None
        if self._large_messages or not self._writable or is_throttled:
            return False

        received = self._received
        if self._login.expects_bare_token:
            self._needed = self._bare_token_size()
        elif received.size < _HEADER.size:
            self._needed = _HEADER.size  # first wait for the header, which has the size
        elif self._needed <= _HEADER.size:  # the header has arrived, and `_needed` has no body size in it yet
            size, key, _version, _correlation_id = _HEADER.unpack_from(received.peek(_HEADER.size), received.start)
            self._needed = _SIZE_BYTES + size
            is_ordinary_size = _HEADER.size <= self._needed <= self._always_allowed_size
            if not is_ordinary_size:
                self._check_size(size, key)
        return received.size >= self._needed

    def _check_size(self, size: int, key: int) -> None:
        """Raise `CloseConnection` unless a request of this API may have this size."""
        first_two_bytes = size >> 16  # the start of a TLS handshake looks like a huge size
        if first_two_bytes == _TLS_HANDSHAKE and not self._listener.tls:
            raise CloseConnection(f"it speaks TLS, but listener {self._listener.name} does not")
        limit = self._service.config.socket_request_max_bytes
        if self._login.user is None:
            limit = SMALL_REQUEST
        if key != _PRODUCE:
            limit = min(limit, MAX_OTHER_REQUEST)
        smallest = _HEADER.size - _SIZE_BYTES  # the size does not count its own bytes
        if not smallest <= size <= limit:
            raise CloseConnection(f"a request of {size} bytes is invalid or exceeds the limit of {limit}")

    def _start_next(self) -> bool:
        """Start the request that has arrived whole. Return False if it must wait, in which case it stays buffered.

        Whatever it waits for calls `_process` again: memory for its batches, the client's turn, the task that decodes
        it, or the end of the offset queries in flight.
        """
        if self._login.expects_bare_token:
            return self._handle_bare_token()

        # The waits that the header decides.
        size = self._needed
        data = self._received.peek(size)
        start = self._received.start
        _size, key, version, correlation_id = _HEADER.unpack_from(data, start)
        if key == _PRODUCE and self._must_delay_produce():
            return False
        if self._scheduler.must_yield() and key not in _HEARTBEATS:
            self._wait_for_turn()
            return False

        # The waits that the body decides. After either, the next attempt finds the request in `_decoded`.
        decoded = self._decoded or self._decode(key, version, data, start + _HEADER.size, start + size)
        if decoded is None:
            return False  # it is large, and a task is decoding it
        api, client_id, body = decoded
        if self._queries and not _is_offset_query(api, body):  # only offset queries may overlap with each other
            self._decoded = decoded
            return False

        # Take the request out of the buffer, and start it.
        self._decoded = None
        self._received.consume(size)
        self._needed = 0
        account = self._account_for(client_id)
        pending = _Pending(api, correlation_id, self._now(), account, size)
        self._start(pending, version, client_id, body)
        return True

    def _must_delay_produce(self) -> bool:
        """Return whether too many batches are in flight to start a Produce request. If so, it is tried again later."""
        if self._bytes_in_flight >= SHARED_BYTES_IN_FLIGHT and self._scheduler.is_shared():
            return True  # the end of one of the requests in flight calls `_process` again
        pool = self._service.producing
        if pool.free:
            return False
        # `free` leaves out the last part of the pool, its *reserve*. Only connections with nothing in flight may use
        # that, so a producer whose partitions are stuck cannot take all memory from the others.
        may_use_reserve = not self._pending
        if may_use_reserve and pool.free_with_reserve:
            return False
        pool.notify(self._process, may_use_reserve=may_use_reserve)
        return True

    def _wait_for_turn(self) -> None:
        """Continue with the buffered requests in the client's next turn on the event loop."""
        assert self._account is not None
        self._scheduler.enqueue(self._account, self._process)

    def _account_for(self, client_id: str) -> Account:
        """Return the account for a request with this client id, with the broker's current quotas applied."""
        if client_id != self._client_id:
            self._change_account(client_id)
        account = self._account
        assert account is not None
        self._update_quotas(account)
        return account

    def _update_quotas(self, account: Account) -> None:
        service = self._service
        if account.quotas is not service.quotas.current:
            service.accounts.apply_quotas(account, service.quotas.current)

    def _change_account(self, client_id: str) -> None:
        """Move the connection to the account for this client id, and charge further work to the new account."""
        accounts = self._service.accounts
        user = self._login.user
        # Before the login, all connections of a host share one account, whatever client ids they claim.
        client = Client(UNAUTHENTICATED, self._host) if user is None else Client(user, client_id)
        previous = self._account
        self._account = accounts.connect(client)
        self._client_id = client_id
        if previous is not None:
            accounts.disconnect(previous)
        self._scheduler.switch(self._account)  # `_start_requests`, within which this runs, switches back

    def _decode(self, key: int, version: int, data: bytes, start: int, end: int) -> _Decoded | None:
        """Decode a request. For a large one, return None and keep it buffered until a background task decodes it.

        Raises `CloseConnection` if the request is malformed.
        """
        if key == _API_VERSIONS and version > VERSIONS["ApiVersions"][1]:
            # Kafka's rule for a client that is too new: use version 0, in which `_dispatch` responds with an error.
            version = 0
        try:
            api = find_api(key, version)
            decoder = Decoder(data, start, end, api.flexible, ELEMENTS_AT_ONCE)
            client_id = decoder.client_id()
            return api, client_id, decoder.struct(api.request)
        except LargeMessage:  # it has more than `ELEMENTS_AT_ONCE`, so start again without that limit
            decoder = Decoder(data, start, end, api.flexible)
            client_id = decoder.client_id()
            self._run_incrementally(self._account_for(client_id), partial(self._decode_large, api, client_id, decoder))
            return None
        except (ValueError, LookupError) as error:
            raise CloseConnection(f"cannot decode a request: {error}") from None

    async def _decode_large(self, api: Api, client_id: str, decoder: Decoder) -> None:
        """Decode a request's body in steps, and leave it in `_decoded` for `_start_next`. Close if it is malformed."""
        body: Message = {}
        try:
            await run_paced(decoder.steps(api.request, body))
            self._decoded = api, client_id, body
        except (ValueError, LookupError) as error:
            self._note_rejection("protocol", f"cannot decode a request: {error}")
            self.close()

    def _run_incrementally(self, account: Account, work: Work) -> None:
        """Run `work` in a task of its own. No request starts until that ends.

        `work` decodes or encodes a large message, and pauses between its steps so that other clients can run.
        """

        async def run() -> None:
            try:
                await work()
            except Exception:
                log.exception("unexpected error in a large message of %s", self._host)
                self._pending.clear()  # a response that is never encoded would keep the connection from being released
                self.abort()
            self._large_messages -= 1
            self._process()

        self._large_messages += 1
        self._spawn(account, run, name="large message")

    def _spawn(self, account: Account, work: Work, *, name: str, takes_turns: bool = True) -> asyncio.Task[None]:
        """Run a part of a request in a task whose time is charged to the client."""
        return self._service.tasks.spawn(self._scheduler.run(account, work, takes_turns=takes_turns), name=name)

    def _start(self, pending: _Pending, version: int, client_id: str, body: Message) -> None:
        """Count a decoded request as in flight, pass it to its handler, and return its memory to `receiving`.

        Raises `CloseConnection` if the client must authenticate first.
        """
        api = pending.api
        account = pending.account
        self._active_at = pending.started
        if self._login.user is None and api.name not in _BEFORE_LOGIN:
            raise CloseConnection(f"it sent {api.name} without authenticating: configure SASL in the client")
        self._pending.append(pending)
        self._bytes_in_flight += pending.size

        # `refuses` returns True if the client's metadata predates another broker's failure, so that its batches must
        # be refused. It is called for every API, because it notes the client's library and its last Metadata request.
        has_outdated_metadata = self._refresh.refuses(api.name, body, pending.started, self._service.failed_over_at)
        request_fields = (  # in the order in which `Request` declares them
            body,
            version,
            client_id,
            self._host,
            self._listener.name,
            self._access,
            account,
            self._opened_at,
            self._response_limit.max_bytes,
            has_outdated_metadata,
        )
        request: Request[Any] = tuple.__new__(Request, request_fields)  # much faster than calling the class
        reply = partial(self._reply, pending)
        if api.name == "Produce":
            continues_in_task = self._start_produce(pending, request, reply)
            if continues_in_task:
                return  # the request keeps its memory until `_finish_produce`
        else:
            self._dispatch(api, request, reply)
        if self._reserved:
            self._unreserve()

    def _start_produce(self, pending: _Pending, request: Request[Any], reply: Reply) -> bool:
        """Pass a Produce request to its handler. Return whether it is so large that a task does the remaining work."""
        account = pending.account
        account.produced_bytes += pending.size
        if account.limiters is not None:  # the client has quotas
            # Other APIs are throttled only with their response. That is too late here, because further Produce
            # requests would start in the meantime.
            self._throttle(pending)
        # The handler returns None if it has started all batches, and otherwise the work that remains. In both cases,
        # it calls `reply` when the request ends.
        remaining_work = self._service.produce(request, reply)
        if remaining_work is None:
            return False
        # The task blocks the connection, so that later batches do not overtake this request's.
        self._blocking = self._spawn(account, partial(self._finish_produce, remaining_work), name=pending.api.name)
        self._blocking_is_long_poll = False
        return True

    def _dispatch(self, api: Api, request: Request[Any], reply: Reply) -> None:
        """Serve a request other than Produce: at once, or in a task."""
        if api.name == "ApiVersions":
            is_too_new = request.version > api.version  # `_decode` has then chosen the API's version 0
            reply({"error_code": Code.UNSUPPORTED_VERSION if is_too_new else Code.NONE, "api_keys": _API_KEYS})
        elif api.name.startswith("Sasl"):
            reply(self._authenticate(api, request.body))
        elif self._lost and api.name in _LONG_POLLS:
            reply(None)  # the client has gone, so end the request without a response
        elif _is_offset_query(api, request.body):
            self._queries += 1
            self._spawn(request.account, partial(self._serve_query, api, request, reply), name=api.name)
        else:
            serve = partial(self._serve_blocking, api, request, reply)
            is_heartbeat = KEYS[api.name] in _HEARTBEATS
            self._blocking = self._spawn(request.account, serve, name=api.name, takes_turns=not is_heartbeat)
            self._blocking_is_long_poll = api.name in _LONG_POLLS

    async def _finish_produce(self, remaining_work: Work) -> None:
        """Do the rest of a large Produce request. Then free its received bytes, and let the next request start."""
        try:
            await remaining_work()
        except Exception:
            log.exception("unexpected error in Produce from %s", self._host)
            self.abort()
        self._blocking = None
        self._unreserve()
        self._process()

    async def _serve_blocking(self, api: Api, request: Request[Any], reply: Reply) -> None:
        outcome = await self._call_handler(api, request)
        self._blocking = None
        reply(outcome)

    async def _serve_query(self, api: Api, request: Request[Any], reply: Reply) -> None:
        outcome = await self._call_handler(api, request)
        self._queries -= 1
        reply(outcome)

    async def _call_handler(self, api: Api, request: Request[Any]) -> Message | CloseConnection:
        """Return the handler's response, or after an error the reason for closing the connection."""
        try:
            return await self._service.handlers[api.name](request)
        except (CloseConnection, BookKeeperError) as error:  # the client then retries, perhaps at another broker
            return CloseConnection(f"cannot serve {api.name}: {error}")
        except Exception as error:
            log.exception("unexpected error in %s from %s", api.name, self._host)
            return CloseConnection(f"cannot serve {api.name}: {error!r}")

    # --- SASL ---

    def _authenticate(self, api: Api, body: Message) -> Message:
        """Return the response to SaslHandshake or SaslAuthenticate. After a failure, the connection closes."""
        # One message serves both APIs, since each encodes only its own fields. `mechanisms` is SaslHandshake's.
        response: Message = {"mechanisms": self._login.mechanisms}
        try:
            if api.name == "SaslHandshake":
                self._login.handshake(body["mechanism"], api.version)
            else:
                response["auth_bytes"] = self._login.step(body["auth_bytes"])
                self._apply_login()
        except KafkaError as error:
            self._note_rejection("authentication", str(error))
            self._closing = True  # `_flush` closes the socket after this response
            response |= error.fields()
        return response

    def _bare_token_size(self) -> int:
        """Return how many bytes are needed for the next SASL token, which comes without a request header.

        Clients send such *bare* tokens after version 0 of SaslHandshake. Each has a size prefix, which the result
        includes. Until the prefix has arrived, the result is the size of the prefix alone.

        Raises `CloseConnection` if the token is too large, or the client has gone.
        """
        received = self._received
        size = _SIZE_BYTES
        if received.size >= _SIZE_BYTES:
            data = received.peek(_SIZE_BYTES)
            size += int.from_bytes(data[received.start : received.start + _SIZE_BYTES])
        is_too_large = size > SMALL_REQUEST  # the limit for all that a client sends before it has authenticated
        has_left = self._lost  # it cannot complete its login then, so none of its requests may be served
        if is_too_large or has_left:
            raise CloseConnection(f"it sent a SASL token of more than {SMALL_REQUEST} bytes, or left without one")
        return size

    def _handle_bare_token(self) -> bool:
        """Respond to a SASL token without a request header. Return False if it must wait for a turn, or is refused.

        Such a token has no response with an error code, so a failure closes the connection.
        """
        assert self._transport is not None
        if self._scheduler.must_yield():
            self._wait_for_turn()
            return False
        received = self._received
        data = received.peek(self._needed)
        token = data[received.start + _SIZE_BYTES : received.start + self._needed]
        received.consume(self._needed)
        self._needed = 0
        try:
            response = self._login.step(token)
        except KafkaError as error:
            self._reject("authentication", str(error))
            return False
        self._apply_login()
        self._transport.write(len(response).to_bytes(_SIZE_BYTES) + response)
        return True

    # --- quotas ---

    def _throttle(self, pending: _Pending) -> float:
        """Mute the connection for as long as a request's client exceeds its quotas, and return those seconds."""
        now = self._now()
        seconds = pending.account.throttle_seconds(pending.api.name, now)
        muted_until = now + seconds
        extends_muting = seconds > 0 and muted_until > self._muted_until
        if extends_muting and not self._closing:
            added_seconds = muted_until - max(self._muted_until, now)
            pending.account.throttled_seconds += added_seconds
            self._muted_until = muted_until
            self._muted_by = pending.account, pending.account.limiters
            if self._unmute_timer is not None:
                self._unmute_timer.cancel()
            self._unmute_timer = self._service.runtime.call_later(seconds, self._unmute)
        return seconds

    def _unmute_if_quota_changed(self, now: float) -> None:
        """End a pause whose quota was changed or removed. A limit that was far too low can cause one of many hours."""
        if self._unmute_timer is None or self._closing:
            return
        assert self._muted_by is not None
        account, limiters = self._muted_by
        self._update_quotas(account)
        if account.limiters != limiters:
            self._unmute_timer.cancel()
            self._muted_until = now
            self._unmute()

    def _unmute(self) -> None:
        self._unmute_timer = None
        self._process()

    # --- responses ---

    def _reply(self, pending: _Pending, outcome: Message | CloseConnection | None) -> None:
        """End a request with its handler's `outcome`, and go on with the next requests.

        - A message is the response. It leaves after those of the earlier requests.
        - None means that the request gets no response, like a Produce request with `acks=0`.
        - `CloseConnection` closes the connection after the earlier responses.
        """
        now = self._now()
        self._active_at = now
        self._bytes_in_flight -= pending.size
        stats = self._service.requests[pending.api.name]
        pending.response = []  # ended, with nothing to send unless `_encode` replaces this
        if isinstance(outcome, CloseConnection):
            stats.fail(now - pending.started)
            self._note_rejection("request", str(outcome))
            self._closing = True
            # Drop this request and all later ones, because the client would take a later response for the missing one.
            while pending in self._pending:
                self._pending.pop()
        else:
            stats.ok(now - pending.started)
            if outcome is not None and self._pending:  # an aborted connection has no pending requests
                self._encode(pending, outcome)

        # The bookies often confirm several Produce requests at once, and their responses should leave in one write.
        # So the write waits for the loop's next iteration, unless no other request is in flight or buffered.
        is_only_request = len(self._pending) == 1 and self._received.size == 0
        should_wait_for_others = pending.api.name == "Produce" and not is_only_request and not self._closing
        if not should_wait_for_others:
            self._flush_and_continue()
        elif not self._flush_is_scheduled:
            self._flush_is_scheduled = True
            self._soon(self._flush_and_continue)

    def _encode(self, pending: _Pending, response: Message) -> None:
        """Encode a response into `pending.response`. A task does so later if the response is large.

        If the client exceeds its quotas, this also mutes the connection, and the response says for how long.
        """
        if pending.account.limiters is not None:  # the client has quotas
            throttle_ms = math.ceil(1000 * self._throttle(pending))
            response = response | {"throttle_time_ms": min(throttle_ms, MAX_THROTTLE_MS)}
        try:
            pending.response = pending.api.encode_response(pending.correlation_id, response)
        except LargeMessage:
            pending.response = None  # not ready, so later responses wait behind it
            self._run_incrementally(pending.account, partial(self._encode_large, pending, response))

    async def _encode_large(self, pending: _Pending, response: Message) -> None:
        pending.response = await pending.api.encode_large_response(pending.correlation_id, response)
        self._flush()

    def _flush_and_continue(self) -> None:
        self._flush_is_scheduled = False
        self._flush()
        self._process()

    def _flush(self) -> None:
        """Write the responses that are ready, in order. If the connection is closing, end it after the last."""
        pending = self._pending
        pieces: list[bytes] = []
        while pending and pending[0].response is not None:
            pieces += pending[0].response
            pending.popleft()
        is_finished = self._closing and not pending
        if self._lost:
            if is_finished:
                self._release()
            return
        transport = self._transport
        if transport is None or transport.is_closing():
            return

        if pieces:
            transport.writelines(pieces)  # calls `pause_writing` if the buffer fills up, which clears `_writable`
            size = sum(map(len, pieces))
            if not self._writable:  # they stay in the transport's buffer, and hold memory until `resume_writing`
                self._unsent += size
                self._service.sending.take(size)
            elif size > SMALL_REQUEST:  # the client keeps up with large responses, so Fetch responses may grow
                self._response_limit.note_sent(size, seconds=0.0)
        if is_finished:
            transport.close()

    def pause_writing(self) -> None:
        self._writable = False
        self._unsent_since = self._now()

    def resume_writing(self) -> None:
        """Free the memory of the unsent responses, and start further requests.

        The transport calls this when its buffer has drained, and `connection_lost` when that was dropped.
        """
        self._writable = True
        # How long the buffer took to drain sets the size limit of the next Fetch response.
        self._response_limit.note_sent(self._unsent, seconds=self._now() - self._unsent_since)
        self._service.sending.release(self._unsent)
        self._unsent = 0
        self._soon(self._process)
