"""`/api/v1/config/server_config`: show and change the settings of this process (spec autorecovery-admin §9.2)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict

from ...bookie.live_settings import LOG_LEVEL, LiveSettings
from ...errors import ConfigurationError
from ...web.messages import BadBodyError, Handler, Reply, Request, as_json, text, truth

PATH = "/api/v1/config/server_config"
MAX_KEYS = 100


class SettingsEndpoint:
    """Serves the endpoint that shows and changes the settings of this process."""

    def __init__(self, settings: LiveSettings, when_ready: Callable[[Handler], Handler] = lambda same: same) -> None:
        """Create the endpoint. `when_ready` refuses changes until the components that check them exist."""
        self._settings = settings
        self._change = when_ready(self._put)

    def handlers(self) -> Mapping[str, Handler]:
        return {PATH: self._handle}

    async def _handle(self, request: Request) -> Reply:
        if request.method == "GET":
            level = {key: value for key, value in self._settings.changed.items() if key == LOG_LEVEL}
            return as_json(self._settings.current.changed_settings() | level)
        if request.method != "PUT" or not request.body:
            return text("Request body not found. should contains k-v pairs", 404)
        return await self._change(request)

    async def _put(self, request: Request) -> Reply:
        values = request.json_object()
        if len(values) > MAX_KEYS:
            raise BadBodyError(f"a change has at most {MAX_KEYS} settings")
        try:
            changes = self._settings.change(values, dry_run=truth(request.parameters.get("dry_run"), default=False))
        except ConfigurationError as error:
            return text(f"{error}; nothing was changed", 400)
        return as_json({key: asdict(each) for key, each in changes.items()})
