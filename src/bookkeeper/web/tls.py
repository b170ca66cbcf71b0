"""Starts TLS on a new connection."""

from __future__ import annotations

import asyncio
from typing import cast

from ..security.tls import TlsContext
from ..security.transport import TlsTransport


class TlsStarter(asyncio.Protocol):
    """Passes the connection to `protocol` after the handshake. It is a client if `server_hostname` is given."""

    def __init__(self, protocol: asyncio.Protocol, tls: TlsContext, server_hostname: str | None = None) -> None:
        self._protocol = protocol
        self._tls = tls
        self._server_hostname = server_hostname
        self._transport: TlsTransport | None = None
        self._withdrawals = tls.withdrawals()

    @property
    def is_outdated(self) -> bool:
        """Whether a CA has left the trust store since this connection was made."""
        return self._tls.withdrawals() != self._withdrawals

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        raw = cast(asyncio.Transport, transport)
        self._transport = TlsTransport(raw, self._tls.current(), self._protocol, self._server_hostname)

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def close(self) -> None:
        """Close the connection, also during the handshake."""
        if self._transport is not None:
            self._transport.close()
