"""Fetches `/metrics` from bookies, with the cluster's TLS settings and read-only token.

An admin token is never sent, redirects are not followed, and a console that is configured for TLS never uses plaintext.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import cast

import h11

from ..admin.http.auth import Authenticator
from ..admin.http.security import tls_context
from ..admin.http.tls import TlsStarter
from ..config import ServerConfiguration
from ..errors import BookKeeperError, ConfigurationError
from ..metadata.api import BookieServiceInfo, Endpoint
from ..runtime import Runtime
from ..security.tls import TlsContext, describe
from ..types import BookieId, is_loopback

TIMEOUT_SECONDS = 4.0
MAX_RESPONSE_BYTES = 8 << 20

_REMEDIES = {
    401: "set httpServerReadOnlyTokenPath for the console and the bookie",
    403: "set httpServerKeyStorePath for the console, as its client certificate",
}


class ScrapeError(BookKeeperError):
    """A bookie's metrics are not available."""


def metrics_endpoint(
    config: ServerConfiguration, services: Mapping[BookieId, BookieServiceInfo], bookie: BookieId
) -> Endpoint:
    """Where a bookie serves its metrics. Raises `ScrapeError`."""
    info = services[bookie]
    rpc = info.bookie_rpc()
    api = next((each for each in info.endpoints if each.id == "httpserver"), None)
    if rpc is not None and api is not None:
        bound = info.properties.get("httpServerHost", api.host)
        if is_loopback(bound) and not is_loopback(rpc.host):
            raise ScrapeError("its HTTP API listens on loopback only; change httpServerHost")
        protocol = "https" if config.httpServerTlsEnable else api.protocol  # Java always publishes "http"
        return replace(api, host=rpc.host if bound in ("", "0.0.0.0", "::") else bound, protocol=protocol)
    if rpc is not None and config.statsProviderClass and not config.httpServerTlsEnable:
        hosts = [endpoint.host for each in services.values() if (endpoint := each.bookie_rpc())]
        if hosts.count(rpc.host) == 1:  # otherwise the port may belong to another bookie
            return Endpoint("prometheus", rpc.host, config.prometheusStatsHttpPort, "http")
    raise ScrapeError("its HTTP API is off; set httpServerEnabled=true")


class Scraper:
    """An HTTP client with one connection per request. Raises `ConfigurationError`."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        self._runtime = runtime
        self._config = config
        self._credentials = Authenticator(runtime, config)

    @cached_property
    def _tls(self) -> TlsContext:
        return tls_context(self._config, server=False)

    async def fetch(self, endpoint: Endpoint) -> str:
        """The metrics page. Raises `ScrapeError`."""
        address = f"[{endpoint.host}]:{endpoint.port}" if ":" in endpoint.host else f"{endpoint.host}:{endpoint.port}"
        url = f"{endpoint.protocol}://{address}/metrics"
        headers = [("host", address), ("connection", "close")]
        if endpoint.id == "httpserver" and (token := self._credentials.read_only_token()):
            headers.append(("authorization", f"Bearer {token}"))
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                response = await self._exchange(endpoint, h11.Request(method="GET", target="/metrics", headers=headers))
        except TimeoutError:
            raise ScrapeError(f"{url}: no response within {TIMEOUT_SECONDS:g} s") from None
        except (OSError, ValueError, OverflowError, h11.ProtocolError, ConfigurationError) as error:
            raise ScrapeError(f"{url}: {error}") from None
        if response.error:
            raise ScrapeError(f"{url}: {response.error}")
        if response.status != 200:
            raise ScrapeError(f"{url}: status {response.status}; {_REMEDIES.get(response.status, 'see its log')}")
        return response.body.decode(errors="replace")

    async def _exchange(self, endpoint: Endpoint, request: h11.Request) -> _Response:
        response = _Response(request)
        protocol = TlsStarter(response, self._tls, endpoint.host) if endpoint.protocol == "https" else response
        transport, _ = await self._runtime.network.connect(endpoint.host, endpoint.port, lambda: protocol, timeout=None)
        try:
            await response.done.wait()
        finally:
            transport.abort()
        return response


class _Response(asyncio.Protocol):
    """Sends one request and collects its response."""

    def __init__(self, request: h11.Request) -> None:
        self._request = request
        self._http = h11.Connection(h11.CLIENT)
        self.status = 0
        self.body = bytearray()
        self.error = ""
        self.done = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        data = self._http.send(self._request) + self._http.send(h11.EndOfMessage())
        cast(asyncio.Transport, transport).write(data)

    def data_received(self, data: bytes) -> None:
        self._http.receive_data(data)
        try:
            while not self.done.is_set() and (event := self._http.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Response):
                    self.status = event.status_code
                elif isinstance(event, h11.Data):
                    self.body += event.data
                    if len(self.body) > MAX_RESPONSE_BYTES:
                        self._finish(f"the response exceeds {MAX_RESPONSE_BYTES:,} bytes")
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
