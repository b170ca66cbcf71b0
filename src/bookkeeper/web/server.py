"""The HTTP server of a bookie or of an autorecovery process (spec autorecovery-admin §9.1).

It has its own port, and accepts few connections, because it serves only operators, scripts and metrics collectors.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

from ..runtime import Runtime, ServiceListener, TaskScope
from ..runtime.tasks import guarded
from ..security.tls import TlsContext
from .connection import AdminConnection
from .routes import Routes
from .tls import TlsStarter

log = logging.getLogger(__name__)

MOST_CONNECTIONS = 100
"""The limit on concurrent connections. Further ones are closed."""
LOOK_SECONDS = 15.0
IDLE_CHECKS = 4
"""A connection is closed after this many idle checks without a complete request."""


class AdminServer:
    """An HTTP server that listens from `start` until `close`."""

    def __init__(self, runtime: Runtime, routes: Routes, tls: TlsContext | None = None) -> None:
        self.tls = tls
        self._runtime = runtime
        self._routes = routes
        self._scope = TaskScope(runtime, "http")
        self._listener: ServiceListener | None = None
        self._connections: dict[AdminConnection, TlsStarter | None] = {}

    @property
    def port(self) -> int:
        assert self._listener is not None, "not started"
        return self._listener.port

    async def start(self, host: str, port: int, remedy: str = "set another port, or httpServerEnabled=false") -> None:
        """Start listening. Raises `OSError`, with the remedy in its message."""
        address = None if host in ("", "0.0.0.0") else host
        try:
            self._listener = await self._runtime.network.listen(address, port, self.new_protocol)
        except OSError as error:
            raise OSError(
                error.errno,
                f"cannot listen for HTTP on {host}:{port} ({error.strerror or error}): {remedy}",
            ) from error
        self._scope.spawn(self._look_again(), name="looks")
        log.info("%s API listening on %s:%d", "HTTPS" if self.tls else "HTTP", host, self.port)

    async def close(self) -> None:
        """Stop listening, and close all connections. Idempotent."""
        if self._listener is not None:
            await self._listener.close()
        for connection, starter in list(self._connections.items()):
            (starter or connection).close()
        await self._scope.close()

    def new_protocol(self) -> asyncio.Protocol:
        """Return the protocol that serves a new connection."""
        if len(self._connections) >= MOST_CONNECTIONS:
            return _Refused()
        connection = AdminConnection(self._routes.answer, self._spawn, self._ended)
        starter = self._connections[connection] = TlsStarter(connection, self.tls) if self.tls else None
        return starter or connection

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._scope.spawn(work, name="request")

    def _ended(self, connection: AdminConnection) -> None:
        self._connections.pop(connection, None)

    async def _look_again(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            with guarded("silent HTTP connections"):
                self.look()

    def look(self) -> None:
        """Close the connections that have been idle for `IDLE_CHECKS`, or whose CA may no longer be trusted."""
        for connection, starter in list(self._connections.items()):
            connection.quiet_ticks += 1
            if starter is not None and starter.is_outdated:
                starter.close()
            elif connection.serving is None and connection.quiet_ticks > IDLE_CHECKS:
                connection.expire()
                if starter is not None:
                    starter.close()


class _Refused(asyncio.Protocol):
    """Closes a connection that exceeds the limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()
