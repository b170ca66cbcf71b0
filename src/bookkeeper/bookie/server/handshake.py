"""Negotiates TLS and authenticates a client before its requests are served (spec wire-protocol §7).

A `Connection` is created only for an accepted peer, and knows whether that may only read. The stages run in this
order and never repeat:

1. *TLS*, if the first request is START_TLS. Java's SASL client sends its first AUTH in plaintext just before or after
   it. That request is saved for the next stage, and may begin authentication but never complete it. Any other plaintext
   request closes the connection.
2. *Authentication*, if an authentication provider is configured. Each AUTH request is one step of the exchange, until
   the provider names a principal. Other requests get the status EUA (unauthorized).

A peer is denied if it lacks required TLS, its profile is refused, or the provider refuses to start. All its requests
then get EUA, and AUTH responses include the reason. A later START_TLS closes the connection.

Handshakes have their own share of the file descriptors, so they cannot evict accepted connections.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, NoReturn

from ...config import ServerConfiguration
from ...errors import ProtocolError, UnauthorizedError
from ...protocol import messages as m
from ...protocol.auth import AUTH_DISABLED_PLUGIN
from ...protocol.frames import LENGTH_SIZE, version_of
from ...protocol.large_frames import ENOUGH_TO_JUDGE
from ...protocol.messages import V2, V3, Status
from ...runtime import Runtime, TaskScope
from ...security.access import NOT_READY, Admission, Holder, Role, holder_of
from ...security.handshake import MAX_FRAME_BYTES, MAX_ROUNDS, HandshakeStream, ProviderThreads, printable
from ...security.sasl import ServerMechanism
from ...security.settings import BookieSecurity
from ..log_rate import LogRate
from ..stats import BookieStats
from .call import Call, decode_call
from .limits import connection_limit

log = logging.getLogger(__name__)
log.addFilter(LogRate())

MAX_REQUESTS = 256
"""The most requests that an unauthenticated client may send before the bookie closes the connection."""

LINGER_SECONDS = 1.0
"""The delay before closing, so that a refused client can read its errors: closing with unread input resets TCP."""

OVERTAKEN_SECONDS = 0.25
"""How long an opening AUTH waits for START_TLS. A busy Java client sends the two in either order, and would continue in
plaintext after a response."""

CATCH_UP_SECONDS = 0.2
"""The interval at which a profile's handshake checks whether the node has read the revocations."""

TLS_RECORD = b"\x16"
"""The first byte of a TLS ClientHello. No valid frame starts with it, as the length would exceed every limit."""


class Handshakes:
    """Runs TLS and authentication handshakes, at most `limit` at once. `connection` is the protocol factory for
    accepted clients."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        stats: BookieStats,
        security: BookieSecurity,
        connection: Callable[[Holder | None], asyncio.Protocol],
    ) -> None:
        self.config = config
        self.stats = stats
        self.security = security
        self.connection = connection
        self.admission = Admission(runtime, config.certsDir)
        self.threads = ProviderThreads(runtime)
        self.limit = min(config.maxPendingHandshakes, max(8, connection_limit(config, runtime.open_files_limit()) // 4))
        self.pending = 0
        self._tasks = TaskScope(runtime, "handshakes")
        self._by_host: dict[str, dict[Handshake, asyncio.Task[None]]] = {}  # oldest first

    def begin(self, handshake: Handshake) -> None:
        if self._tasks.closed:
            handshake.transport.abort()
            return
        if self.pending >= self.limit:
            busiest = max(self._by_host.values(), key=len)
            oldest = next(iter(busiest))
            oldest.report("too many handshakes are in progress (maxPendingHandshakes)")
            self._end(oldest)
        task = self._tasks.spawn(handshake.run(), name="handshake")
        task.add_done_callback(lambda _: self._end(handshake))
        self._by_host.setdefault(handshake.host, {})[handshake] = task
        self.pending += 1

    def _end(self, handshake: Handshake) -> None:
        task = self._by_host.get(handshake.host, {}).pop(handshake, None)
        if task is None:
            return
        if not self._by_host[handshake.host]:
            del self._by_host[handshake.host]
        self.pending -= 1
        task.cancel()
        if not handshake.accepted:
            handshake.transport.abort()

    async def close(self) -> None:
        await self._tasks.close()
        await self.threads.close()


class Handshake(HandshakeStream):
    """The bookie's side of one handshake."""

    def __init__(self, shared: Handshakes) -> None:
        super().__init__()
        self._shared = shared
        self._requests = 0
        self._reported = False
        self._early: Call[m.AuthRequest] | None = None  # received in plaintext, before any upgrade
        self.host = ""
        self.accepted = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if not self.encrypted:
            self.host = (transport.get_extra_info("peername") or [""])[0]
            self._shared.begin(self)

    def report(self, reason: str) -> None:
        """Log and count a refused connection, at most once. Does nothing if the client has been accepted."""
        if not self._reported and not self.accepted:
            self._reported = True
            self._shared.stats.connections_refused += 1
            log.warning("refusing a connection from %s: %s", self.host, printable(reason))

    async def run(self) -> None:
        try:
            async with asyncio.timeout(self._shared.config.handshakeTimeoutMs / 1000):
                try:
                    await self._negotiate()
                except (ProtocolError, UnauthorizedError) as error:
                    self.report(str(error))
                    await self.close()
        except TimeoutError:
            self.report("the handshake timed out (handshakeTimeoutMs)")
        except ConnectionError as error:
            if self._requests:  # otherwise probably a TCP health check
                self.report(f"the {'TLS ' * self.tls_failed}handshake failed: {error}")
        except Exception:
            log.exception("refusing a connection from %s: unexpected error in the handshake", self.host)

    async def _negotiate(self) -> None:
        security = self._shared.security
        if await self.peek(1) == TLS_RECORD:
            raise ProtocolError("TLS must be requested with START_TLS")
        if await self._wants_tls():
            await self._upgrade(await self._request())
        if security.tls_required and not self.encrypted:
            await self._deny("TLS is required: set tlsProviderFactoryClass on the client")
        if holder := holder_of(self.peer(self.host).certificate):
            await self._admit(holder)
        if security.provider is not None:
            try:
                outcome = await self._shared.threads.run(security.provider.start, self.peer(self.host))
            except UnauthorizedError as error:
                await self._deny(str(error))
            if not outcome:
                await self._deny("the authentication provider named no principal")
            if not isinstance(outcome, str):
                outcome = await self._authenticate(security.provider.plugin_name, outcome)
            log.debug("accepted %r from %s", outcome, self.host)
        if self._early is not None:
            self.write(self._early.auth_response(Status.EOK, AUTH_DISABLED_PLUGIN, b""))
        self.hand_over(self._shared.connection(holder))
        self.accepted = True

    async def _admit(self, holder: Holder) -> None:
        """Wait for a node that has not caught up, until the handshake times out. A denial would not be retried."""
        while (reason := self._shared.admission.refusal(holder)) == NOT_READY:  # noqa: ASYNC110  (it is a file)
            await asyncio.sleep(CATCH_UP_SECONDS)
        if reason or holder.role not in (Role.FULL, Role.WRITE, Role.READ):
            await self._deny(reason or holder.cannot("use bookies"))

    async def _wants_tls(self) -> bool:
        """Return whether the client asks for TLS, after saving an AUTH that has overtaken its START_TLS."""
        security, first = self._shared.security, await self._small_request()
        plugin = security.provider.plugin_name if security.tls and security.provider else None
        if isinstance(first, m.AuthRequest) and first.plugin == plugin:
            self._early = await self._request()
            try:
                async with asyncio.timeout(OVERTAKEN_SECONDS):
                    await self.peek(1)
            except TimeoutError:
                return False
        return isinstance(await self._small_request(), m.StartTlsRequest)

    async def _small_request(self) -> object:
        """Return the next request without consuming it, or None if it is too large for a handshake."""
        return (await self._preview()).request if await self.next_size() <= MAX_FRAME_BYTES else None

    async def _upgrade(self, start: Call[m.StartTlsRequest]) -> None:
        tls = self._shared.security.tls
        if tls is None:
            self.write(start.status_response(Status.EBADREQ))
            raise ProtocolError("the client asked for TLS, which is not enabled")
        self.write(start.response(m.StartTlsResponse(Status.EOK)))
        if await self.peek(1) != TLS_RECORD:
            early = decode_call(await self.read_frame())
            if self._early is not None or not isinstance(early.request, m.AuthRequest):
                raise ProtocolError("a plaintext request followed START_TLS")
            self._early = early
        await self.start_tls(tls.current())

    async def _authenticate(self, plugin: str, mechanism: ServerMechanism) -> str:
        for _ in range(MAX_ROUNDS):
            early = self._early
            call = await self._next_auth(
                plugin, f"{plugin} authentication is required: set clientAuthProviderFactoryClass"
            )
            try:
                token = await self._shared.threads.run(mechanism.step, call.request.payload)
                if mechanism.principal and call is early and self.encrypted:
                    raise UnauthorizedError("the credentials were sent in plaintext, before the TLS handshake")
            except UnauthorizedError as error:
                self._refuse(call, str(error))
                raise
            if token is not None:
                self.write(call.auth_response(Status.EOK, plugin, token))
            if mechanism.principal:
                return mechanism.principal
        raise ProtocolError(f"authentication took more than {MAX_ROUNDS} rounds")

    async def _deny(self, reason: str) -> NoReturn:
        self.report(reason)
        await self._next_auth(None, reason)
        raise AssertionError("no plugin is acceptable")

    async def _next_auth(self, plugin: str | None, reason: str) -> Call[m.AuthRequest]:
        """Wait for an AUTH request for `plugin`, and refuse all other requests with `reason` in the meantime."""
        while self._requests < MAX_REQUESTS:
            call: Call[Any] | None
            call, self._early = self._early, None
            if call is None and await self.next_size() > MAX_FRAME_BYTES:
                self._refuse(await self._preview(), reason)
                break
            call = call or await self._request()
            if isinstance(call.request, m.StartTlsRequest):
                raise ProtocolError("START_TLS must be the first request")
            if isinstance(call.request, m.AuthRequest) and call.request.plugin == plugin:
                return call
            self._refuse(call, reason)
            await asyncio.sleep(0)  # a burst must not delay accepted clients
        await asyncio.sleep(LINGER_SECONDS)
        raise UnauthorizedError(reason)

    def _refuse(self, call: Call[Any], reason: str) -> None:
        if not isinstance(call.request, m.AuthRequest):
            self.report(reason)
            self.write(call.status_response(Status.EUA))
        elif call.protocol == V3:
            self.write(call.auth_response(Status.EUA, "", printable(reason).encode()))
        else:
            raise UnauthorizedError(reason)  # a v2 AUTH response has no status

    async def _request(self) -> Call[Any]:
        self._requests += 1
        return decode_call(await self.read_frame())

    async def _preview(self) -> Call[Any]:
        """Decode the next request without consuming it. If the request is large, decode only its header."""
        size = await self.next_size()
        if size <= MAX_FRAME_BYTES:
            return decode_call((await self.peek(LENGTH_SIZE + size))[LENGTH_SIZE:])
        if size > self._shared.config.nettyMaxFrameSizeBytes:
            raise ProtocolError(f"a frame of {size} bytes exceeds nettyMaxFrameSizeBytes")
        start = (await self.peek(LENGTH_SIZE + ENOUGH_TO_JUDGE))[LENGTH_SIZE:]
        return decode_call(start if version_of(start) == V2 else start[: 2 + start[1]])  # v3: the header field
