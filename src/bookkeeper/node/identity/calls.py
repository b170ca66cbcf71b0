"""Finds out where an address leads. A starting node listens on its first bookie's port, and states a random token.

The listener speaks first, so a call that reaches a running bookie sends it nothing. This detects mistakes, not attacks.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from typing import cast

from ...runtime import Runtime
from ..join_file import loopback_address
from .verdict import Reach

CALL_SECONDS = 2.0


class _Exchange(asyncio.Protocol):
    """Sets `matched` when the other side has sent `token`."""

    def __init__(self, token: str, matched: asyncio.Event, *, greets: bool) -> None:
        self._token = token.encode()
        self._matched = matched
        self._greets = greets
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        if self._greets:
            cast("asyncio.Transport", transport).write(self._token)
            asyncio.get_running_loop().call_later(CALL_SECONDS, transport.close)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received == self._token:
            self._matched.set()
        elif not self._token.startswith(self._received):
            self._transport.close()


async def call(runtime: Runtime, address: str, port: int, token: str, *, confirm: bool) -> Reach:
    """Return whether an address leads to the listener with `token`. With `confirm`, also notify that listener."""
    matched = asyncio.Event()
    exchange = _Exchange(token, matched, greets=False)
    try:
        transport, _ = await runtime.network.connect(address, port, lambda: exchange, timeout=CALL_SECONDS)
    except (OSError, ValueError, OverflowError):
        return Reach.NOBODY
    with closing(transport), suppress(TimeoutError):
        await asyncio.wait_for(matched.wait(), CALL_SECONDS)
        if confirm and not transport.is_closing():
            transport.write(token.encode())
    return Reach.SELF if matched.is_set() else Reach.OTHER


class Callee:
    """The side of the starting node. Methods raise `OSError`."""

    def __init__(self, runtime: Runtime, address: str, port: int) -> None:
        self._runtime = runtime
        self._server: asyncio.Server | None = None
        self.address = address
        self.port = port
        self.token = str(runtime.uuid())
        self.called = asyncio.Event()
        """Set when a peer has reached this node at its address."""

    async def listen(self) -> None:
        if self._server is None:
            self._server = await asyncio.get_running_loop().create_server(
                lambda: _Exchange(self.token, self.called, greets=True), loopback_address(self.address), self.port
            )

    async def reach(self) -> Reach:
        """Return where the address leads from this machine."""
        if await self._runtime.network.is_local(self.address):
            return Reach.SELF
        await self.listen()
        return await call(self._runtime, self.address, self.port, self.token, confirm=False)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
