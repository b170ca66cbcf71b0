"""Fetches `/metrics` from bookies, with the cluster's TLS settings and read-only token, or with a profile.

An admin token is never sent, redirects are not followed, and a console that is configured for TLS never uses plaintext.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..config import ServerConfiguration
from ..errors import BookKeeperError
from ..metadata.api import BookieServiceInfo, Endpoint
from ..runtime import Runtime
from ..types import BookieId, is_loopback
from ..web.auth import Authenticator
from ..web.client import HttpClient, HttpError, authority

TIMEOUT_SECONDS = 4.0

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
    """An HTTP client for the bookies' metrics. Its constructor raises `ConfigurationError`."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        self._client = HttpClient(runtime, config, TIMEOUT_SECONDS)
        self._credentials = Authenticator(runtime, config)

    async def fetch_through_gateway(self, rpc: Endpoint, port: int) -> str:
        """Return a bookie's metrics page from the gateway of its node. Raises `ScrapeError`."""
        return await self.fetch(Endpoint("gateway", rpc.host, port, "https"), f"?bookie={rpc.port}")

    async def fetch(self, endpoint: Endpoint, query: str = "") -> str:
        """Return a bookie's metrics page. Raises `ScrapeError`."""
        token = self._credentials.read_only_token() if endpoint.id == "httpserver" else None
        try:
            status, page = await self._client.request(endpoint, "GET", f"/metrics{query}", token)
        except HttpError as error:
            raise ScrapeError(str(error)) from None
        if status != 200:
            url = f"{endpoint.protocol}://{authority(endpoint)}/metrics"
            remedy = "see its node's log, and upgrade it from 0.6.0" if query else _REMEDIES.get(status, "see its log")
            raise ScrapeError(f"{url}: status {status}; {remedy}")
        return page
