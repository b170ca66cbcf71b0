"""Validates a service's client settings at startup, so that errors appear before it reports ready."""

from __future__ import annotations

from ..bookie.repair.scrubber import scrubbing_enabled
from ..config import ServerConfiguration
from ..runtime import Runtime
from ..security.settings import ClientSecurity


async def check_clients(runtime: Runtime, config: ServerConfiguration) -> None:
    """Raise `ConfigurationError` if the HTTP API, autorecovery or self-repair is misconfigured. Connects nowhere."""
    if config.httpServerEnabled:
        from ..web.security import secured_server

        secured_server(runtime, config, "localhost", {})  # loads the tokens and key stores; never started
    if config.autoRecoveryDaemonEnabled or config.dataIntegrityChecking:
        from ..client.placement.placement import check_placement

        ClientSecurity(config.system_client_settings())
        await check_placement(runtime, config.client_settings())
    elif scrubbing_enabled(config):
        config.client_settings()
