"""One client connection: framing, authentication, the order of responses, and flow control (spec broker §7).

Requests start in order, and their responses leave in order. Produce requests overlap with later ones, and consecutive
offset queries with each other. Any other request blocks the connection until it has its response, as in Kafka. A
request that has arrived whole is served even if the client has gone, because a producer with `acks=0` closes without
waiting.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from struct import Struct
from typing import Any, cast

from ...bookie.stats import OpStats
from ...errors import BookKeeperError
from ...runtime import Runtime, TaskScope
from ...security.handshake import printable
from ...security.tls import TlsContext, describe
from ...security.transport import TlsTransport
from ..access.authorizer import Access, Authorizer
from ..access.sasl import Authentication, Users
from ..config import MIB, BrokerConfiguration, Listener
from ..encoding import wire
from ..encoding.codec import ELEMENTS_AT_ONCE, Decoder, LargeMessage
from ..errors import CloseConnection, Code, KafkaError
from ..memory import Pool
from ..principals import ANONYMOUS, MappingRules, subject_name
from .messages import KEYS, VERSIONS, Api, Message, Request, find_api
from .pacing import run_paced
from .refresh import ForcedRefresh
from .response_limit import ResponseLimit

log = logging.getLogger(__name__)

SMALL_REQUEST = 64 << 10
"""Requests up to this size need no memory from the pool. It is also the limit before authentication."""

MAX_OTHER_REQUEST = 16 * MIB
"""The limit for requests other than Produce."""

MAX_IN_FLIGHT = 64
REQUESTS_PER_ITERATION = MAX_IN_FLIGHT

STALL_SECONDS = 30.0
"""The timeout for authentication, and for a request or response transfer that makes no progress."""

HOLD_SECONDS = 5.0
"""While a memory pool is exhausted: the timeout for receiving a request, and for a response that makes no progress."""

_HEADER = Struct(">ihh4s")
"""Size of the rest, API key, version and correlation id."""

_SIZE_BYTES = 4
_PRODUCE, _API_VERSIONS = KEYS["Produce"], KEYS["ApiVersions"]
_LONG_POLLS = "Fetch", "JoinGroup", "SyncGroup"
"""APIs whose requests are cancelled when the client disconnects."""
_API_KEYS = [{"api_key": KEYS[name], "min_version": low, "max_version": high} for name, (low, high) in VERSIONS.items()]

Handler = Callable[[Request[Any]], Awaitable[Message]]
Reply = Callable[[Message | CloseConnection | None], None]
"""Ends a request with a response, by closing the connection, or with None silently."""


@dataclass(slots=True)
class Service:
    """The handlers, memory pools, limits and statistics that all connections of a broker share."""

    runtime: Runtime
    config: BrokerConfiguration
    handlers: Mapping[str, Handler]
    produce: Callable[[Request[Any], Reply], Callable[[], Awaitable[None]] | None]
    """Starts a Produce request. For a large one, it returns a function that does the remaining work."""
    receiving: Pool
    """The bytes of large requests that have arrived, until the requests have started."""
    producing: Pool
    """Batches, from the start of their request until its response."""
    sending: Pool
    """Records that fetches have collected, and responses that clients have not read."""
    tasks: TaskScope
    max_connections: int
    authorizer: Authorizer
    mapping_rules: MappingRules
    tls: TlsContext | None = None
    users: Users | None = None
    connections: dict[Connection, None] = field(default_factory=dict)
    requests: dict[str, OpStats] = field(default_factory=lambda: {name: OpStats() for name in VERSIONS})
    rejected: dict[str, int] = field(default_factory=dict)
    """Connections that the broker closed, by reason."""
    overdrawing: Connection | None = None
    """The one connection that reads on while `receiving` is exhausted, so that some request is always completed."""
    failed_over_at: float = -math.inf
    """When the partitions of a vanished broker last moved."""
    awaits_revocations: bool = False
    """Whether the ACLs and users are those of a restored backup, so that no client may connect."""


@dataclass(slots=True, eq=False)
class _Pending:
    api: Api
    correlation_id: bytes
    started: float
    response: list[bytes] | None = None


def _is_offset_query(api: Api, body: Message) -> bool:
    """Whether a request only asks for an offset of one partition.

    librdkafka sends such a request for each partition that has a new leader, and each waits for that one's recovery.
    """
    if api.name not in ("ListOffsets", "OffsetForLeaderEpoch"):
        return False
    return len(body["topics"]) == 1 and len(body["topics"][0]["partitions"]) == 1


class Connection(asyncio.Protocol):
    """Reads one client's requests, dispatches them and writes the responses. An error closes only this connection."""

    def __init__(self, service: Service, listener: Listener) -> None:
        self._service = service
        self._listener = listener
        self._transport: asyncio.Transport | None = None
        self._host = ""
        self._established = False
        """Whether TLS, if any, is set up."""
        self._authenticated = False
        self._access = Access(service.authorizer, ANONYMOUS, "")
        self._sasl: Authentication | None = None
        self._bare_tokens = False
        """Whether SASL tokens come without a request header, as after version 0 of the handshake."""
        self._chunks: list[bytes] = []
        self._at = 0
        """The consumed bytes of the first chunk."""
        self._buffered = self._received = 0
        self._needed = 0
        """The size of the next request as far as it is known, or 0 until that request may start."""
        self._reserved = 0
        """The bytes of the next request that are charged to the `receiving` pool."""
        self._unsent = 0
        """The bytes of unsent responses that are charged to the `sending` pool."""
        self._unsent_since = 0.0
        self._response_limit = ResponseLimit(service.config.fetch_max_bytes)
        self._pending: deque[_Pending] = deque()
        self._blocking: asyncio.Task[None] | None = None
        self._queries = 0
        """The number of offset queries in flight. No other request starts meanwhile."""
        self._decoded: tuple[Api, str, Message] | None = None
        """The API, client id and body of the next request, if it was decoded before it could start."""
        self._coding = 0
        """The number of messages being decoded or encoded incrementally. No request starts meanwhile."""
        self._reading = self._writable = True
        self._closing = self._processing = self._lost = self._polling = False
        self._unchecked_size = min(SMALL_REQUEST, service.config.socket_request_max_bytes)
        """Any request may have this size."""
        self._is_due = False
        """Whether a callback will send the finished responses and start further requests."""
        self._soon = asyncio.get_running_loop().call_soon
        self._opened_at = self._active_at = service.runtime.now()
        self._refresh = ForcedRefresh(self._opened_at)
        self._progress = (0, 0), self._opened_at
        """The bytes received and the bytes unsent at the last check, and when they last changed."""

    # --- life cycle ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        first, service = self._transport is None, self._service
        self._transport = cast(asyncio.Transport, transport)
        if first:
            self._host = (transport.get_extra_info("peername") or [""])[0]
            if len(service.connections) >= service.max_connections:
                self._abort("limit", f"the broker has {service.max_connections} connections (max.connections)")
                return
            if service.awaits_revocations:
                self._abort("restore", "the restored ACLs and users wait for `bookkeeper metadata roll-forward`")
                return
            service.connections[self] = None
            if self._listener.tls:
                assert service.tls is not None
                self._transport = TlsTransport(self._transport, service.tls.current(), self)
                return
        self._established = True
        if not self._listener.sasl:
            try:
                self._log_in(self._certificate_user(transport))
            except ValueError as error:
                self._abort("authentication", str(error))

    def _certificate_user(self, transport: asyncio.BaseTransport) -> str:
        """Return the user name for ACL checks on a listener without SASL. It comes from the client's TLS certificate,
        and is ANONYMOUS without one, or if there are neither ACLs nor super users. Raises `ValueError`."""
        if self._listener.tls and (self._service.authorizer.enabled or self._service.authorizer.super_users):
            certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            if certificate is not None:
                return self._service.mapping_rules.user(subject_name(certificate))
        return ANONYMOUS

    def _log_in(self, user: str | None) -> None:
        """Mark the connection as authenticated as `user`. Does nothing if `user` is None (SASL is unfinished)."""
        if user is not None:
            self._authenticated, self._access = True, Access(self._service.authorizer, user, self._host)

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and not self._established:
            self._note_rejection("tls", describe(exc))
        self._lost = True
        if self._blocking is not None and self._polling:
            self._blocking.cancel()
            self._blocking = None
            if self._pending:
                self._pending[-1].response = []
        self.resume_writing()
        self._flush()

    def _release(self) -> None:
        service = self._service
        service.connections.pop(self, None)
        self._chunks, self._buffered = [], 0
        self._pending.clear()
        for pool in (service.receiving, service.producing):
            pool.forget(self._process)
        self._unreserve()

    def close(self) -> None:
        """Start no further requests, and close the connection after the responses to earlier ones."""
        self._closing = True
        self._flush()

    def abort(self) -> None:
        self._closing = True
        if self._lost:
            self._release()
        elif self._transport is not None:
            self._transport.abort()

    def reset_if_older(self, time: float) -> None:
        """Reset the connection if it was opened by `time`."""
        if self._opened_at <= time and not self._lost and self._transport is not None:
            self._closing = True
            self._service.runtime.network.reset(self._transport)

    def _abort(self, reason: str, detail: str) -> None:
        self._note_rejection(reason, detail)
        self.abort()

    def _note_rejection(self, reason: str, detail: str) -> None:
        count = self._service.rejected[reason] = self._service.rejected.get(reason, 0) + 1
        level = logging.WARNING if count <= 100 or not count % 1000 else logging.DEBUG
        log.log(level, "closing the connection from %s: %s", self._host, printable(detail))

    def check_deadlines(self, now: float) -> None:
        """Close the connection if it is stalled or idle. Called about once a second."""
        if self._lost:
            return
        assert self._transport is not None
        service, sizes = self._service, (self._received, self._transport.get_write_buffer_size())
        self._progress = self._progress if sizes == self._progress[0] else (sizes, now)
        sending, receiving = sizes[1] > 0, self._reading and 0 < self._buffered < self._needed
        idle_seconds = now - self._progress[1]
        blocks_responses = self._unsent and not service.sending.free and idle_seconds > HOLD_SECONDS
        holds_request = receiving and self._reserved and not service.receiving.free
        blocks_requests = holds_request and now - self._active_at > HOLD_SECONDS
        if not (self._established and self._authenticated):
            if now - self._opened_at > STALL_SECONDS:
                self._abort("authentication", "it did not authenticate in time")
        elif sending or receiving:
            if idle_seconds > STALL_SECONDS or blocks_responses or blocks_requests:
                self._abort("stalled", f"it is too slow in {'reading responses' if sending else 'sending a request'}")
        elif not self._pending and (now - self._active_at) * 1000 > service.config.connections_max_idle_ms:
            self.close()
        if now >= self._refresh.close_at and not self._pending:
            self.close()

    # --- requests ---

    def data_received(self, data: bytes) -> None:
        if not self._closing:
            self._chunks.append(data)
            self._buffered += len(data)
            self._received += len(data)
            self._process()

    def _process(self) -> None:
        """Start buffered requests as ordering and memory limits allow, and pause or resume reading the socket."""
        if self._closing or self._processing:
            return
        self._processing = True
        try:
            for _ in range(REQUESTS_PER_ITERATION):
                if not self._start_next():
                    break
            else:
                self._soon(self._process)
        except CloseConnection as error:
            self._note_rejection("protocol", str(error))
            self.close()
        except Exception:
            log.exception("unexpected error in a request from %s", self._host)
            self.abort()
        finally:
            self._processing = False
        if self._lost:
            if self._buffered < self._needed:
                self.close()
        elif not self._closing and (reading := self._may_read()) != self._reading:
            assert self._transport is not None
            self._reading, self._active_at = reading, self._service.runtime.now()
            (self._transport.resume_reading if reading else self._transport.pause_reading)()

    def _may_read(self) -> bool:
        """Reserve memory for the request bytes received so far, and return whether to keep reading the socket."""
        service, arrived = self._service, min(self._buffered, self._needed)
        if arrived < _SIZE_BYTES + SMALL_REQUEST:
            return self._buffered < _SIZE_BYTES + SMALL_REQUEST
        if not self._reserved:
            self._active_at = service.runtime.now()
        service.receiving.take(arrived - self._reserved)
        self._reserved = arrived
        if arrived == self._needed or service.receiving.free:
            return arrived < self._needed
        service.overdrawing = service.overdrawing or self
        if service.overdrawing is not self:
            service.receiving.notify(self._process)
        return service.overdrawing is self

    def _unreserve(self) -> None:
        service = self._service
        service.receiving.release(self._reserved)
        self._reserved = 0
        if service.overdrawing is self:
            service.overdrawing = None
            service.receiving.wake()

    def _start_next(self) -> bool:
        busy = self._closing or self._blocking is not None or len(self._pending) >= MAX_IN_FLIGHT
        if busy or self._coding or not self._writable:
            return False
        if self._bare_tokens and not self._authenticated:
            return self._next_token()
        if self._buffered < _HEADER.size:
            self._needed = _HEADER.size
            return False
        size, key, version, correlation_id = _HEADER.unpack_from(self._contiguous(_HEADER.size), self._at)
        total, service = _SIZE_BYTES + size, self._service
        if not _HEADER.size <= total <= self._unchecked_size:
            self._check_size(size, key)
        self._needed = total
        if self._buffered < total:
            return False
        if key == _PRODUCE and not service.producing.free:
            may_use_reserve = not self._pending  # so a producer whose partitions are stuck cannot fill it
            if not (may_use_reserve and service.producing.free_with_reserve):
                service.producing.notify(self._process, may_use_reserve=may_use_reserve)
                return False
        data, start = self._contiguous(total), self._at
        decoded = self._decoded or self._decode(key, version, data, start + _HEADER.size, start + total)
        if decoded is None:
            return False
        if self._queries and not _is_offset_query(decoded[0], decoded[2]):
            self._decoded = decoded
            return False
        self._decoded = None
        self._consume(total)
        self._start(key, version, correlation_id, *decoded)
        if self._reserved and (key != _PRODUCE or self._blocking is None):
            self._unreserve()
        return True

    def _check_size(self, size: int, key: int) -> None:
        limit = self._service.config.socket_request_max_bytes if self._authenticated else SMALL_REQUEST
        limit = limit if key == _PRODUCE else min(limit, MAX_OTHER_REQUEST)
        if size >> 16 == 0x1603 and not self._listener.tls:
            raise CloseConnection(f"it speaks TLS, but listener {self._listener.name} does not")
        if not _HEADER.size - _SIZE_BYTES <= size <= limit:
            raise CloseConnection(f"a request of {size} bytes is invalid or exceeds the limit of {limit}")

    def _contiguous(self, size: int) -> bytes:
        """Return one buffer that holds the next `size` received bytes, joining the received chunks if necessary."""
        if len(self._chunks[0]) - self._at < size:
            self._chunks, self._at = [b"".join([memoryview(self._chunks[0])[self._at :], *self._chunks[1:]])], 0
        return self._chunks[0]

    def _consume(self, size: int) -> None:
        self._at += size
        self._buffered -= size
        if self._at == len(self._chunks[0]) or size > SMALL_REQUEST:  # a short rest must not pin a large request
            rest, self._at = self._chunks[0][self._at :], 0
            self._chunks[:1] = [rest] if rest else []
        self._needed = 0

    def _decode(self, key: int, version: int, data: bytes, start: int, end: int) -> tuple[Api, str, Message] | None:
        """Decode a request. For a large one, return None and keep it buffered until a background task decodes it."""
        try:
            api = find_api(key, 0 if key == _API_VERSIONS and version > VERSIONS["ApiVersions"][1] else version)
            decoder = Decoder(data, start, end, api.flexible, ELEMENTS_AT_ONCE)
            return api, decoder.client_id(), decoder.struct(api.request)
        except LargeMessage:
            self._run_incrementally(partial(self._decode_large, api, Decoder(data, start, end, api.flexible)))
            return None
        except (ValueError, LookupError) as error:
            raise CloseConnection(f"cannot decode a request: {error}") from None

    async def _decode_large(self, api: Api, decoder: Decoder) -> None:
        try:
            client_id, body = decoder.client_id(), Message()
            await run_paced(decoder.steps(api.request, body))
            self._decoded = api, client_id, body
        except (ValueError, LookupError) as error:
            self._note_rejection("protocol", f"cannot decode a request: {error}")
            self.close()

    def _run_incrementally(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Exception:
                log.exception("unexpected error in a large message of %s", self._host)
                self._pending.clear()
                self.abort()
            self._coding -= 1
            self._process()

        self._coding += 1
        self._service.tasks.spawn(run(), name="large message")

    def _start(self, key: int, version: int, correlation_id: bytes, api: Api, client_id: str, body: Message) -> None:
        self._active_at = now = self._service.runtime.now()
        if not self._authenticated and api.name not in ("ApiVersions", "SaslHandshake", "SaslAuthenticate"):
            raise CloseConnection(f"it sent {api.name} without authenticating: configure SASL in the client")
        self._pending.append(pending := _Pending(api, correlation_id, now))
        outdated = self._refresh.refuses(api.name, body, now, self._service.failed_over_at)
        limit, listener = self._response_limit.max_bytes, self._listener.name
        fields = body, version, client_id, self._host, listener, self._access, self._opened_at, limit, outdated
        request: Request[Any] = tuple.__new__(Request, fields)  # much faster than calling the class
        reply = partial(self._reply, pending)
        if key == _PRODUCE:
            if (rest := self._service.produce(request, reply)) is not None:
                self._blocking, self._polling = self._service.tasks.spawn(self._continue(rest), name=api.name), False
        elif key == _API_VERSIONS:
            reply(
                {"error_code": Code.UNSUPPORTED_VERSION if version > api.version else Code.NONE, "api_keys": _API_KEYS}
            )
        elif api.name.startswith("Sasl"):
            self._authenticate(api.name == "SaslHandshake", request, reply)
        elif self._lost and api.name in _LONG_POLLS:
            reply(None)
        elif _is_offset_query(api, body):
            self._queries += 1
            self._service.tasks.spawn(self._query(api, request, reply), name=api.name)
        else:
            self._polling = api.name in _LONG_POLLS
            self._blocking = self._service.tasks.spawn(self._handle(api, request, reply), name=api.name)

    async def _continue(self, rest: Callable[[], Awaitable[None]]) -> None:
        try:
            await rest()
        except Exception:
            log.exception("unexpected error in Produce from %s", self._host)
            self.abort()
        self._blocking = None
        self._unreserve()
        self._process()

    async def _handle(self, api: Api, request: Request[Any], reply: Reply) -> None:
        outcome = await self._outcome(api, request)
        self._blocking = None
        reply(outcome)

    async def _query(self, api: Api, request: Request[Any], reply: Reply) -> None:
        outcome = await self._outcome(api, request)
        self._queries -= 1
        reply(outcome)

    async def _outcome(self, api: Api, request: Request[Any]) -> Message | CloseConnection:
        try:
            return await self._service.handlers[api.name](request)
        except (CloseConnection, BookKeeperError) as error:  # the client then retries, perhaps at another broker
            return CloseConnection(f"cannot serve {api.name}: {error}")
        except Exception as error:
            log.exception("unexpected error in %s from %s", api.name, self._host)
            return CloseConnection(f"cannot serve {api.name}: {error!r}")

    def _authenticate(self, handshake: bool, request: Request[Any], reply: Reply) -> None:
        service, offered = self._service, self._service.config.mechanisms(self._listener)
        response: Message = {"mechanisms": offered}
        try:
            if self._authenticated or handshake != (self._sasl is None):
                raise KafkaError(Code.ILLEGAL_SASL_STATE, f"listener {self._listener.name} expects no SASL request now")
            if self._sasl is not None:
                response["auth_bytes"] = self._sasl.step(cast(wire.SaslAuthenticateRequest, request.body)["auth_bytes"])
                self._log_in(self._sasl.user)
            elif (mechanism := cast(wire.SaslHandshakeRequest, request.body)["mechanism"]) not in offered:
                raise KafkaError(Code.UNSUPPORTED_SASL_MECHANISM, f"the listener does not offer {mechanism}")
            else:
                assert service.users is not None
                self._sasl = Authentication(mechanism, service.users, service.runtime.uuid())
                self._bare_tokens = request.version == 0
        except KafkaError as error:
            self._note_rejection("authentication", str(error))
            response, self._closing = response | error.fields(), True
        reply(response)

    def _next_token(self) -> bool:
        """Handle a SASL token sent without a request header. A failure has no error code and closes the connection."""
        assert self._sasl is not None
        assert self._transport is not None
        self._needed = _SIZE_BYTES
        if self._buffered >= _SIZE_BYTES:
            self._needed += int.from_bytes(self._contiguous(_SIZE_BYTES)[self._at : self._at + _SIZE_BYTES])
        if self._needed > SMALL_REQUEST or self._lost:
            raise CloseConnection(f"it sent a SASL token of more than {SMALL_REQUEST} bytes, or left without one")
        if self._buffered < self._needed:
            return False
        token = self._contiguous(self._needed)[self._at + _SIZE_BYTES : self._at + self._needed]
        self._consume(self._needed)
        try:
            response = self._sasl.step(token)
        except KafkaError as error:
            self._abort("authentication", str(error))
            return False
        self._log_in(self._sasl.user)
        self._transport.write(len(response).to_bytes(_SIZE_BYTES) + response)
        return True

    # --- responses ---

    def _reply(self, pending: _Pending, outcome: Message | CloseConnection | None) -> None:
        self._active_at = now = self._service.runtime.now()
        stats, pending.response = self._service.requests[pending.api.name], []
        if isinstance(outcome, CloseConnection):
            stats.fail(now - pending.started)
            self._note_rejection("request", str(outcome))
            self._closing = True
            while pending in self._pending:  # a later response would be taken for the missing one
                self._pending.pop()
        else:
            stats.ok(now - pending.started)
            if outcome is not None and self._pending:
                try:
                    pending.response = pending.api.encode_response(pending.correlation_id, outcome)
                except LargeMessage:
                    pending.response = None
                    self._run_incrementally(partial(self._encode_large, pending, outcome))
        if pending.api.name != "Produce" or self._closing or (len(self._pending) == 1 and not self._buffered):
            self._continue_now()
        elif not self._is_due:  # the responses to a group of confirmations leave together
            self._is_due = True
            self._soon(self._continue_now)

    def _continue_now(self) -> None:
        self._is_due = False
        self._flush()
        self._process()

    async def _encode_large(self, pending: _Pending, response: Message) -> None:
        pending.response = await pending.api.encode_large_response(pending.correlation_id, response)
        self._flush()

    def _flush(self) -> None:
        transport, pieces = self._transport, []
        while self._pending and (response := self._pending[0].response) is not None:
            pieces += response
            self._pending.popleft()
        if self._lost and self._closing and not self._pending:
            self._release()
        if self._lost or transport is None or transport.is_closing():
            return
        if pieces:
            transport.writelines(pieces)
            size = sum(map(len, pieces))
            if not self._writable:
                self._unsent += size
                self._service.sending.take(size)
            elif size > SMALL_REQUEST:
                self._response_limit.note_sent(size, 0.0)
        if self._closing and not self._pending:
            transport.close()

    def pause_writing(self) -> None:
        self._writable = False
        self._unsent_since = self._service.runtime.now()

    def resume_writing(self) -> None:
        self._writable = True
        self._response_limit.note_sent(self._unsent, self._service.runtime.now() - self._unsent_since)
        self._service.sending.release(self._unsent)
        self._unsent = 0
        self._soon(self._process)
