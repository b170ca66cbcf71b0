"""Changes running bookies through their HTTP API."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import urlencode

from ..config import ServerConfiguration
from ..errors import BookKeeperError
from ..metadata.api import BookieServiceInfo, Endpoint
from ..runtime import Runtime
from ..runtime.concurrency import gather_bounded
from ..types import BookieId, is_loopback
from ..web.auth import Authenticator
from ..web.client import HttpClient

SETTINGS = "/api/v1/config/server_config"
MODE = "/api/v1/bookie/state/readonly"
TIMEOUT_SECONDS = 30.0
AT_ONCE = 16
MAX_ERROR_LENGTH = 1000


class BookieApi:
    """An authenticated client for the HTTP APIs of some bookies."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, services: Mapping[BookieId, BookieServiceInfo]
    ) -> None:

        self._config = config
        self._services = services
        self._client = HttpClient(runtime, config, TIMEOUT_SECONDS)
        self._token = Authenticator(runtime, config).admin_token()

    def _endpoint(self, bookie: BookieId) -> Endpoint:
        info = self._services[bookie]
        rpc, api = info.bookie_rpc(), next((each for each in info.endpoints if each.id == "httpserver"), None)
        if "ledgerStorage" not in info.properties:  # Java would accept a dry run as a change, and ignore most of it
            raise BookKeeperError("it is a Java bookie; name only the others with --bookie")
        if rpc is None or api is None:
            raise BookKeeperError("its HTTP API is off; restart it with httpServerEnabled=true")
        bound = info.properties.get("httpServerHost", api.host)
        protocol = "https" if self._config.httpServerTlsEnable else api.protocol
        return replace(api, host=rpc.host if bound in ("", "0.0.0.0", "::") else bound, protocol=protocol)

    async def put(self, bookie: BookieId, path: str, body: Mapping[str, object], **parameters: str) -> Any:
        """Send a PUT request to a bookie, and return its JSON response. Raises `BookKeeperError`."""
        endpoint, target = self._endpoint(bookie), f"{path}?{urlencode({'expected_bookie': bookie, **parameters})}"
        hint = "; its API listens on loopback, so run this on its machine" if is_loopback(endpoint.host) else ""
        try:
            status, text = await self._client.request(endpoint, "PUT", target, self._token, json.dumps(body).encode())
        except BookKeeperError as error:
            raise BookKeeperError(f"{error}{hint}") from None
        if status in (401, 403):
            hint = "; pass a --conf with httpServerAdminTokenPath and the API's TLS settings"
        if status != 200:
            raise BookKeeperError(text[:MAX_ERROR_LENGTH].strip() + (hint if status in (401, 403, 409) else ""))
        try:
            return json.loads(text)
        except ValueError:
            raise BookKeeperError(f"the server at {endpoint.host}:{endpoint.port} is not a bookie") from None

    async def put_all(
        self, path: str, body: Mapping[str, object], **parameters: str
    ) -> tuple[dict[BookieId, Any], dict[BookieId, str]]:
        """Send a PUT request to each bookie. Return the responses and errors by bookie."""
        responses, errors = {}, {}

        async def put(bookie: BookieId) -> None:
            try:
                responses[bookie] = await self.put(bookie, path, body, **parameters)
            except BookKeeperError as error:
                errors[bookie] = str(error)

        await gather_bounded(put, self._services, AT_ONCE)
        return dict(sorted(responses.items())), dict(sorted(errors.items()))
