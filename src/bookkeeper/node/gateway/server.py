"""Accepts the gateway's connections, chooses how each is served, and closes those of revoked or expired profiles."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import NoReturn, cast

from grpclib.const import Status

from ...metadata.stores.etcd.connection import AbortingChannel, Connection
from ...metadata.uri import GATEWAY_OFFSET
from ...runtime import Runtime, ServiceListener, TaskScope
from ...security.access import NOT_READY, Admission, Holder, Role, holder_of, issuers_path
from ...security.tls import TlsContext, TlsOptions
from ...security.transport import TlsTransport
from ...tls_files import TlsFiles
from ...web.auth import profile_refusal
from ...web.connection import AdminConnection
from ...web.messages import Reply, Request, text
from ...web.routes import NOT_FOUND
from ..join_file import SCOPE
from .calls import Calls, ReaderCalls, WriterCalls
from .relay import RelayEnd

log = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
ETCD_SECONDS = 10.0

GUEST_CHECKS = 10
"""A connection is closed after this many checks, unless it is admitted."""

MAX_CONNECTIONS = 10_000
PAGES = "/metrics", "/version", "/health"


class Gateway:
    """Serves the etcd at `etcd_port` of this machine. `interface` is its only address, or None for all.

    `bookie_metrics` responds with the metrics of the bookie at a port.
    """

    def __init__(
        self,
        runtime: Runtime,
        certificates: str,
        interface: str | None,
        etcd_port: int,
        bookie_metrics: Callable[[str], Awaitable[Reply]],
    ) -> None:
        self._bookie_metrics = bookie_metrics
        self._runtime = runtime
        self._interface = interface
        self._etcd = interface or "127.0.0.1", etcd_port
        self._files = files = TlsFiles.in_directory(certificates)
        own = TlsOptions(key_store=files.key, trust_store=files.ca, refresh_seconds=1)
        serving = replace(own, require_client_certificate=True, profile_issuers=issuers_path(certificates))
        self._as_client, self._as_server = TlsContext(own, server=False), TlsContext(serving, server=True)
        self._admission = Admission(runtime, certificates)
        self._tasks = TaskScope(runtime, "gateway")
        self._limit = min(MAX_CONNECTIONS, runtime.open_files_limit() // 3)
        self.clients: dict[_Client, None] = {}
        """Oldest first."""
        self.problem = ""
        """Why it does not listen."""

    async def run(self) -> NoReturn:
        logging.getLogger("grpclib.server").setLevel(logging.WARNING)  # it reports each watch that ends
        listener = await self._listen()
        self.problem = ""
        try:
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                self._check_clients()
        finally:
            for client in [*self.clients]:
                client.abort()
            await listener.close()
            await self._tasks.close()

    async def _listen(self) -> ServiceListener:
        """Wait for the port, because the node's other servers do not need it."""
        port = self._etcd[1] + GATEWAY_OFFSET
        while True:
            try:
                return await self._runtime.network.listen(self._interface, port, partial(_Client, self))
            except (OSError, OverflowError) as error:
                if not self.problem:
                    self.problem = f"native profiles cannot reach etcd here until port {port} is free"
                    log.warning("%s: %s", self.problem, error)
            await asyncio.sleep(CHECK_SECONDS)

    def _check_clients(self) -> None:
        cas = self._as_server.profile_cas() if self.clients else set()
        for client in [*self.clients]:
            client.checks += 1
            if (holder := client.holder) is None:
                if client.checks > GUEST_CHECKS:
                    client.abort()
            elif holder.ca not in cas or self._admission.refusal(holder):
                client.abort()

    def add(self, client: _Client) -> ssl.SSLContext:
        """Register a connection, and return its context. At the limit, the profile with the most loses its oldest."""
        if len(self.clients) >= self._limit:
            [(name, _)] = Counter(each.name for each in self.clients).most_common(1)
            next(each for each in self.clients if each.name == name).abort()
        self.clients[client] = None
        context = self._as_server.current()
        context.set_alpn_protocols(["http/1.1", "h2"])  # only gRPC insists on the second
        return context

    def admit(self, client: _Client, transport: asyncio.BaseTransport) -> asyncio.Protocol | Calls:
        """Return what serves a connection after its handshake."""
        holder = holder_of(transport.get_extra_info("peercert"))
        reason = self._admission.refusal(holder) if holder else f"use port {self._etcd[1]} with this certificate"
        client.holder = None if reason else holder
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() != "h2":
            return AdminConnection(self._page, partial(self._tasks.spawn, name="page"), lambda _: None)
        if reason or holder is None:
            return Calls(Status.UNAVAILABLE if reason == NOT_READY else Status.UNAUTHENTICATED, reason or "")
        if holder.role == Role.READ:
            return ReaderCalls(self._runtime, holder, AbortingChannel(*self._etcd, ssl=self._etcd_context()))
        if holder.role == Role.WRITE:
            etcd = AbortingChannel(*self._etcd, ssl=self._etcd_context())
            return WriterCalls(self._runtime, holder, etcd, SCOPE.encode())
        if holder.role != Role.FULL:
            return Calls(Status.PERMISSION_DENIED, holder.cannot("use the cluster's metadata"))
        self._tasks.spawn(self._connect((end := RelayEnd()).other), name="relay")
        return end

    def _etcd_context(self) -> ssl.SSLContext:
        context = self._as_client.current()
        context.set_alpn_protocols(["h2"])
        return context

    async def _connect(self, end: RelayEnd) -> None:
        try:
            raw, _ = await self._runtime.network.connect(*self._etcd, asyncio.Protocol, timeout=ETCD_SECONDS)
            if raw.is_closing():
                raise ConnectionResetError
            TlsTransport(raw, self._etcd_context(), end, self._etcd[0])
        except OSError as error:
            end.connection_lost(error)

    async def _page(self, request: Request) -> Reply:
        if request.method != "GET" or request.path not in PAGES:
            return NOT_FOUND
        if refusal := profile_refusal(self._admission, request):
            return refusal
        if request.path == "/metrics" and "bookie" in request.parameters:
            return await self._bookie_metrics(request.parameters["bookie"])
        if request.holder is None:
            return NOT_FOUND
        settings = dict(zip(("etcdCaFile", "etcdCertFile", "etcdKeyFile"), self._files, strict=True))
        etcd = Connection(["{}:{}".format(*self._etcd)], self._runtime, settings, ETCD_SECONDS)
        head, _, body = (await etcd.page(request.path)).partition("\r\n\r\n")
        if not body:
            return text("this machine's member does not respond\n", 503)
        return Reply(int(head.split()[1]), body.encode(), "text/plain; charset=utf-8")


class _Client(asyncio.Protocol):
    """One connection. `connection_made` is called before its TLS handshake, and again after it."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._transport: TlsTransport | None = None
        self._protocol = asyncio.Protocol()
        self._calls: Calls | None = None
        self.holder: Holder | None = None
        """Set once it is admitted."""
        self.checks = 0

    @property
    def name(self) -> str:
        return self.holder.name if self.holder else ""

    def abort(self) -> None:
        self._gateway.clients.pop(self, None)
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._transport is None:
            self._transport = TlsTransport(cast(asyncio.Transport, transport), self._gateway.add(self), self)
            return
        if isinstance(service := self._gateway.admit(self, transport), Calls):
            self._calls, self._protocol = service, service.protocol()
        else:
            self._protocol = service
        self._protocol.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self._calls is None or self._calls.accepts(len(data)):
            self._protocol.data_received(data)
        else:
            self.abort()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._gateway.clients.pop(self, None)
        self._protocol.connection_lost(exc)
        if self._calls is not None:
            self._calls.close()
