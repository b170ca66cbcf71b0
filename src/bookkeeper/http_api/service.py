"""Starts the HTTP server of a bookie or an autorecovery process (spec autorecovery-admin §9.1, §10.1).

httpServerEnabled                          the API and /metrics on httpServerHost:httpServerPort
statsProviderClass, no httpServerEnabled   /metrics alone on prometheusStatsHttpAddress:prometheusStatsHttpPort,
                                           unless prometheusStatsHttpEnable=false
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from ..autorecovery.daemon import AutoRecovery
from ..bookie.live_settings import LiveSettings
from ..config import ServerConfiguration
from ..runtime import Runtime
from ..web.messages import Handler, Reply, Request, text
from ..web.routes import PROBES
from ..web.security import metrics_server, secured_server
from .api.access import Access
from .api.bookies import BookieEndpoints
from .api.ledgers import LedgerEndpoints
from .api.recovery import Background, RecoveryEndpoints
from .api.settings import SettingsEndpoint
from .metrics.page import Metrics
from .supervised import serve_supervisor

if TYPE_CHECKING:
    from ..bookie.bookie import Bookie

log = logging.getLogger(__name__)


@asynccontextmanager
async def serving(
    runtime: Runtime, config: ServerConfiguration, bookie: Bookie | None
) -> AsyncIterator[Callable[[AutoRecovery], None]]:
    """Serve the configured API and metrics while the block runs. Raises `OSError`, `ConfigurationError`.

    Yields a callback, to be called whenever autorecovery starts in this process.
    """
    settings = LiveSettings(config) if bookie is None else bookie.settings
    metrics = Metrics(runtime, config, bookie, settings)

    def throttle_repair(current: ServerConfiguration) -> None:
        if metrics.autorecovery is not None:
            metrics.autorecovery.reconfigure(current)

    def autorecovery_begins(autorecovery: AutoRecovery) -> None:
        metrics.autorecovery = autorecovery
        throttle_repair(settings.current)

    settings.follow(throttle_repair)
    async with AsyncExitStack() as held:
        metrics.start()
        held.push_async_callback(metrics.close)
        if config.httpServerEnabled:
            handlers = _api(runtime, config, metrics, bookie, held)
            serve_supervisor(runtime, {path: handlers[path] for path in handlers.keys() & {"/metrics", *PROBES}}, held)
            server = secured_server(runtime, config, config.httpServerHost, handlers)
            held.push_async_callback(server.close)
            metrics.tls_contexts += filter(None, [server.tls])
            await server.start(config.httpServerHost, config.httpServerPort)
        elif config.statsProviderClass and config.prometheusStatsHttpEnable:
            host = config.prometheusStatsHttpAddress
            handlers = {"/metrics": metrics.endpoint("GET", "POST")}
            server = metrics_server(runtime, config, host, handlers, host_setting="prometheusStatsHttpAddress")
            held.push_async_callback(server.close)
            try:
                await server.start(host, config.prometheusStatsHttpPort)
            except OSError as error:
                log.warning("metrics are not published: %s", error.strerror)
        yield autorecovery_begins


def _api(
    runtime: Runtime, config: ServerConfiguration, metrics: Metrics, bookie: Bookie | None, held: AsyncExitStack
) -> dict[str, Handler]:
    """Return the handlers of all endpoints by path, and register their cleanup with `held`."""
    access, background = Access(runtime, config), Background(runtime)
    held.push_async_callback(access.close)
    held.push_async_callback(background.close)
    found: dict[str, Handler] = {
        "/metrics": metrics.endpoint("GET"),
        "/api/v1/autorecovery/is_ready": metrics.autorecovery_probe,
        **BookieEndpoints(access).handlers(),
        **LedgerEndpoints(access).handlers(),
        **RecoveryEndpoints(access, background).handlers(),
    }
    if bookie is None:
        return found | {**SettingsEndpoint(metrics.settings).handlers()}
    from .api.collection import CollectionEndpoints
    from .api.this_bookie import ThisBookieEndpoints

    own = ThisBookieEndpoints(runtime, config, bookie, access)
    held.push_async_callback(own.close)
    found |= {**own.handlers(), **CollectionEndpoints(bookie, own.when_ready).handlers()}
    found |= SettingsEndpoint(metrics.settings, own.when_ready).handlers()
    return {path: _addressed(bookie, handler) for path, handler in found.items()}


def _addressed(bookie: Bookie, handler: Handler) -> Handler:
    """Refuse a request whose parameter `expected_bookie` shows that it has reached the wrong process."""
    from .api.this_bookie import NOT_READY

    async def checked(request: Request) -> Reply:
        expected = request.parameters.get("expected_bookie")
        if expected is not None and not bookie.serving:
            return NOT_READY
        if expected is not None and expected != bookie.bookie_id:
            return text(f"this is bookie {bookie.bookie_id}, not {expected}", 409)
        return await handler(request)

    return checked
