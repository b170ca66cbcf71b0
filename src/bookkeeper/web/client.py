"""An HTTP client for bookies' APIs, with the cluster's TLS settings. It follows no redirects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import cached_property, partial
from typing import cast

import h11

from ..config import ServerConfiguration
from ..errors import BookKeeperError, ConfigurationError
from ..metadata.api import Endpoint
from ..runtime import Runtime
from ..security.tls import TlsContext, describe
from .security import tls_context
from .tls import TlsStarter

MAX_RESPONSE_BYTES = 8 << 20

Connect = Callable[[asyncio.Protocol], Awaitable[asyncio.Transport]]


class HttpError(BookKeeperError):
    """A request got no complete response."""


def authority(endpoint: Endpoint) -> str:
    return f"[{endpoint.host}]:{endpoint.port}" if ":" in endpoint.host else f"{endpoint.host}:{endpoint.port}"


class HttpClient:
    """Sends HTTP requests, each on a new connection."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration, timeout: float) -> None:
        self._runtime = runtime
        self._config = config
        self._timeout = timeout

    @cached_property
    def _tls(self) -> TlsContext:
        return tls_context(self._config, server=False)

    async def request(
        self, endpoint: Endpoint, method: str, target: str, token: str | None, body: bytes = b""
    ) -> tuple[int, str]:
        """Return the status and the text of the response. Raises `HttpError`."""
        headers = [("host", authority(endpoint)), ("connection", "close")]
        if token:
            headers.append(("authorization", f"Bearer {token}"))
        if body:
            headers += [("content-type", "application/json"), ("content-length", str(len(body)))]
        url = f"{endpoint.protocol}://{authority(endpoint)}{target.partition('?')[0]}"
        try:
            request = h11.Request(method=method, target=target, headers=headers)
            exchange = _Exchange(request, body, MAX_RESPONSE_BYTES)
            return await exchange.run(partial(self.connect, endpoint), self._timeout)
        except (HttpError, ValueError, h11.ProtocolError) as error:
            raise HttpError(f"{url}: {error}") from None

    async def connect(self, endpoint: Endpoint, protocol: asyncio.Protocol) -> asyncio.Transport:
        outer = TlsStarter(protocol, self._tls, endpoint.host) if endpoint.protocol == "https" else protocol
        transport, _ = await self._runtime.network.connect(endpoint.host, endpoint.port, lambda: outer, timeout=None)
        return transport


async def get_from_child(connect: Connect, path: str, timeout: float) -> tuple[int, str]:
    """Return the status and the text of a child process's response, which may have any size. Raises `HttpError`."""
    request = h11.Request(method="GET", target=path, headers=[("host", "localhost"), ("connection", "close")])
    return await _Exchange(request, b"", max_bytes=None).run(connect, timeout)


class _Exchange(asyncio.Protocol):
    """Sends one request and collects its response."""

    def __init__(self, request: h11.Request, body: bytes, max_bytes: int | None) -> None:
        self._max_bytes = max_bytes
        self._events = (request, h11.Data(data=body), h11.EndOfMessage())
        self._http = h11.Connection(h11.CLIENT)
        self.status = 0
        self.body = bytearray()
        self.error = ""
        self.done = asyncio.Event()

    async def run(self, connect: Connect, timeout: float) -> tuple[int, str]:
        try:
            async with asyncio.timeout(timeout):
                transport = await connect(self)
                try:
                    await self.done.wait()
                finally:
                    transport.abort()
        except TimeoutError:
            raise HttpError(f"no response within {timeout:g} s") from None
        except (OSError, ValueError, OverflowError, h11.ProtocolError, ConfigurationError) as error:
            raise HttpError(str(error)) from None
        if self.error:
            raise HttpError(self.error)
        return self.status, self.body.decode(errors="replace")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(b"".join(self._http.send(event) or b"" for event in self._events))

    def data_received(self, data: bytes) -> None:
        self._http.receive_data(data)
        try:
            while not self.done.is_set() and (event := self._http.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Response):
                    self.status = event.status_code
                elif isinstance(event, h11.Data):
                    self.body += event.data
                    if self._max_bytes is not None and len(self.body) > self._max_bytes:
                        self._finish(f"the response exceeds {self._max_bytes:,} bytes")
                elif not isinstance(event, h11.InformationalResponse):
                    self._finish()
        except h11.RemoteProtocolError:
            self._finish("no complete HTTP response; check that httpServerTlsEnable is the same on both sides")

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is None:
            self.data_received(b"")
        self._finish(describe(exc) if exc else "the connection was closed")

    def _finish(self, error: str = "") -> None:
        if not self.done.is_set():
            self.error = error
            self.done.set()
