"""The bookie's request service: accepts connections, and dispatches each request to the code that executes it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from ...errors import ProtocolError
from ...protocol import messages as m
from ...protocol import push
from ...protocol.auth import AUTH_DISABLED_PLUGIN
from ...protocol.codec import decode_adds
from ...protocol.identity import QUESTION, BookieIdentity
from ...protocol.messages import Status
from ...runtime import TaskScope
from ...security.access import Role
from ...security.settings import BookieSecurity
from ..host.disks import DiskMonitor
from .adds import AddPath
from .call import Call, decode_call
from .connection import Connection
from .context import Context
from .handshake import Handshake, Handshakes
from .journaled import JournalPath
from .limits import Limits
from .plain_reads import PlainReads
from .read_only import only_reads
from .reads import ReadPath
from .scheduler import Scheduler
from .subscriptions import Subscriptions

log = logging.getLogger(__name__)

MAX_BATCH = 1024
"""The most requests that are decoded together. Applies to adds and to simple single-entry reads."""

CONNECTION_SECONDS = 0.0003
"""The estimated event loop time to accept and close a connection. The scheduler charges it to the client, so that rapid
reconnects are throttled like requests."""

ACCEPT_PAUSE_SECONDS = 0.002
"""How long the listener stops accepting after a connection from a client that is over its share of the event loop. The
pause is short because it delays all clients."""

CONNECTIONS_PER_COLLECTION = 16
"""Python's garbage collector runs after this many disconnects, before their reference cycles can pile up."""


class _Refusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class RequestService:
    """Owns the client connections and executes their requests. It refuses connections until `start`."""

    def __init__(self, context: Context, disks: DiskMonitor, flush_storage: Callable[[], Awaitable[None]]) -> None:
        self.context = context
        self.runtime = runtime = context.runtime
        self._scope = TaskScope(runtime, "requests", lambda _, error: context.on_error(error))
        self._closed = False
        self._disconnects = 0
        self.serving = False
        self.identity = b""
        """The encoded bookie id and cluster instance id, which clients request when they connect."""
        self.limits: Limits[Connection] = Limits(runtime, context.config)
        self.scheduler = Scheduler(runtime, context.config.peerLoopSharePercent / 100)
        self.handshakes: Handshakes | None = None
        self.adds = AddPath(self)
        self.reads = ReadPath(self, disks)
        self._plain_reads = PlainReads(self, self.reads)
        self._subscriptions = Subscriptions(self, self.reads)
        self._journaled = JournalPath(self, flush_storage)

    # --- requests ---

    def handle(self, connection: Connection, frames: list[bytes], started: float, deadline: float) -> int:
        """Execute frames in order until about `deadline`. Returns the number executed. Raises `ProtocolError`."""
        done = 0
        while done < len(frames):
            if connection.may_write and (adds := decode_adds(frames, done, done + MAX_BATCH)) is not None:
                self.adds.handle(connection, adds, started)
                done += len(adds)
            elif connection.pushes and push.is_extension(frames[done]):
                self._dispatch_extension(connection, push.decode_request(frames[done]))
                done += 1
            elif reads := self._plain_reads.handle(connection, frames, done, done + MAX_BATCH, deadline):
                done += reads
            else:
                self._dispatch(connection, decode_call(frames[done]))
                done += 1
            if done < len(frames):
                now = self.runtime.now()
                if now > deadline or self.scheduler.exceeds_journal_share(connection.peer, now):
                    break
        return done

    def _dispatch(self, connection: Connection, call: Call[Any]) -> None:
        match call.request:
            case request if not (connection.may_write or only_reads(request)):
                connection.send(call.status_response(Status.EUA))
            case m.AuthRequest(payload=payload):  # any handshake is already complete (spec wire-protocol §7.2)
                identity = self.identity if payload == QUESTION else b""
                extensions = call.request.extensions and call.request.extensions & push.EXTENSION
                connection.pushes |= bool(extensions)
                connection.send(call.auth_response(Status.EOK, AUTH_DISABLED_PLUGIN, identity, extensions))
            case m.StartTlsRequest() | m.UnsupportedRequest():
                connection.send(call.status_response(Status.EBADREQ))
            case _ if not call.version_supported:
                connection.send(call.status_response(Status.EBADVERSION))
            case m.AddRequest():
                self.adds.handle_call(connection, call)
            case m.WriteLacRequest():
                self._journaled.write_lac(connection, call)
            case m.ForceLedgerRequest():
                self._journaled.force(connection, call)
            case m.CutRequest():
                self._cut(connection, call)
            case _:
                self.reads.handle(connection, call)

    def _cut(self, connection: Connection, call: Call[m.CutRequest]) -> None:
        """Execute a step of a cut. It delays every writer, so the role `write` may not ask for one."""
        cuts, request = self.adds.cuts, call.request
        if connection.holder is not None and connection.holder.role != Role.FULL:
            connection.send(call.status_response(Status.EUA))
        elif not self.context.bucket_link.serves:
            connection.send(call.status_response(Status.EBADREQ))
        elif request.hold_ms > 0:
            cuts.hold(request.number, request.hold_ms / 1000)
            connection.send(call.status_response(Status.EOK))
        else:
            connection.send(call.response(cuts.release(request.number)))

    def _dispatch_extension(self, connection: Connection, request: push.ToBookie) -> None:
        match request:
            case _ if not (connection.may_write or only_reads(request)):
                raise ProtocolError("its profile may only read")
            case push.LacNotice():
                self._subscriptions.notice(request)
            case push.Credit():
                self._subscriptions.credit(connection, request)
            case push.WriteLacs():
                self._journaled.write_lacs(connection, request)
            case push.Subscribe():
                self._subscriptions.subscribe(connection, request)
            case push.Unsubscribe():
                self._subscriptions.unsubscribe(connection, request.number)

    def spawn(self, work: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run a task that is cancelled when the service closes."""
        if self._closed:
            work.close()
        else:
            self._scope.spawn(work, name=name)

    # --- connections ---

    def protocol_factory(self, security: BookieSecurity) -> Callable[[], asyncio.Protocol]:
        """The listener's protocol factory, which starts with a handshake if TLS or authentication is enabled."""
        assert not self.serving
        config, limits = self.context.config, self.limits
        if security.tls is not None or security.provider is not None:
            self.handshakes = Handshakes(self.runtime, config, self.context.stats, security, partial(Connection, self))
            limits.set_open_files(self.runtime.open_files_limit() - self.handshakes.limit)
        if limits.max_connections < config.maxConnections:
            log.info(
                "limiting connections to %d instead of maxConnections=%d: the open file limit is %d (ulimit -n)",
                limits.max_connections,
                config.maxConnections,
                self.runtime.open_files_limit(),
            )
        return self._new_protocol

    def _new_protocol(self) -> asyncio.Protocol:
        if self.handshakes is None:
            return Connection(self)
        return Handshake(self.handshakes) if self.serving else _Refusal()

    def connected(self, connection: Connection) -> bool:
        accepted = self.serving and self.limits.admit(connection)
        if not accepted:
            self.context.stats.connections_refused += 1
        return accepted

    def disconnected(self, connection: Connection) -> None:
        self.reads.disconnected(connection)
        self._subscriptions.disconnected(connection)
        self._disconnects += 1
        if self._disconnects % CONNECTIONS_PER_COLLECTION == 0:
            self.runtime.collect_young()

    def pause_after(self, address: str) -> float:
        """Throttle a client that connects too often. Called for each new connection, and returns the seconds that the
        listener must wait before it accepts another from any client."""
        peer, now = self.limits.peer_at(address), self.runtime.now()
        self.scheduler.charge(peer, CONNECTION_SECONDS, now)
        return ACCEPT_PAUSE_SECONDS if self.scheduler.is_throttled(peer, now) else 0.0

    def connections(self) -> list[Connection]:
        return list(self.limits.connections)

    async def _check_timeouts(self) -> None:
        config = self.context.config
        interval = min(min(config.frameCompletionTimeoutMs, config.firstRequestTimeoutMs) / 1000 / 4, 1.0)
        while True:
            await asyncio.sleep(interval)
            self.limits.without_idle.clear()
            for connection in self.connections():
                connection.check_timeouts(interval)
                if connection.holder and self.handshakes and self.handshakes.admission.refusal(connection.holder):
                    connection.abort(f"the profile {connection.holder.name} is no longer admitted")

    # --- lifecycle ---

    def start(self, identity: BookieIdentity) -> None:
        self.identity = identity.encode()
        self.serving = True
        self.spawn(self._check_timeouts(), name="connection timeouts")

    async def drain(self, timeout: float) -> None:
        """Refuse new connections, wait up to `timeout` seconds for the adds in progress, then close all connections."""
        self.serving = False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self.limits.add_permits.wait_until_idle()
        for connection in self.connections():
            connection.close()

    def drop_connections(self) -> None:
        """Abort all connections and refuse new ones."""
        self.serving = False
        self._closed = True
        for connection in self.connections():
            connection.abort()

    async def close(self) -> None:
        """Abort all connections and cancel all tasks."""
        self.drop_connections()
        await self._scope.close()
        if self.handshakes is not None:
            await self.handshakes.close()
        await self.reads.close()
