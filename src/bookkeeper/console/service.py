"""The console's HTTP server: static files, which are public, and JSON, which needs credentials."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from typing import Any

from ..config import ServerConfiguration
from ..errors import BookKeeperError, InvalidStreamNameError, NamespaceNotBoundError, NoSuchLedger, StreamNotFoundError
from ..runtime import Runtime
from ..topics.errors import GroupNotFoundError, TopicNotFoundError
from ..types import is_loopback
from ..web.messages import JSON, BadBodyError, Handler, Reply, Request
from ..web.routes import Routes
from ..web.security import secured_server
from ..web.server import AdminServer
from . import cluster, groups, ledgers, pacing
from .monitor import Monitor
from .namespaces import Namespaces
from .sign_in import SignIn
from .streams import StreamViews
from .topics import TopicViews

REQUEST_TIMEOUT_SECONDS = 25.0

SCRIPTS = ("app", "chart", "cluster", "dom", "ledgers", "lists", "patch", "records", "streams", "topics")
STATIC = {
    "/": ("index.html", "text/html"),
    "/style.css": ("style.css", "text/css"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
    **{f"/{name}.js": (f"{name}.js", "text/javascript") for name in SCRIPTS},
}
HEADERS = (
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'",
    ),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
)
READ_ONLY = Reply(405, b"the console is read-only\n", allow="GET")

View = Callable[[Request], Awaitable[dict[str, Any]]]


@dataclass(frozen=True, slots=True)
class ConsoleOptions:
    """The options of `bookkeeper console`."""

    host: str = "127.0.0.1"
    port: int = 8090
    namespaces: Sequence[str] = ("/streams",)
    interval: float = pacing.DEFAULT_INTERVAL
    registry: Mapping[str, str] | None = None
    """The settings of a schema registry's client."""
    on_address: Callable[[str], None] | None = None
    """If set, a one-time secret replaces the `httpServer*` settings. This gets the next address after each use."""


@asynccontextmanager
async def serve_console(runtime: Runtime, config: ServerConfiguration, options: ConsoleOptions) -> AsyncIterator[str]:
    """Serve the console and yield its URL. The cluster may be down. Raises `OSError`, `ConfigurationError`."""
    monitor = Monitor(runtime, config, options.interval)
    namespaces = Namespaces(monitor, options.namespaces)
    public = {"/heartbeat": _constant(Reply(200, b"OK\n"))}
    for path, (name, kind) in STATIC.items():
        content = (files(__package__) / "static" / name).read_bytes()
        public[path] = _constant(Reply(200, content, f"{kind}; charset=utf-8", headers=HEADERS))
    views = _views(monitor, namespaces, options)
    api = {f"/api/{name}": partial(_respond, monitor, view) for name, view in views.items()}
    sign_in = None

    def address() -> str:
        host = runtime.hostname() if options.host in ("", "0.0.0.0", "::") else options.host
        scheme = "https" if config.httpServerTlsEnable and not sign_in else "http"
        query = f"?secret={sign_in.secret}" if sign_in else ""
        return f"{scheme}://{f'[{host}]' if ':' in host else host}:{server.port}/{query}"

    if (show := options.on_address) is not None:
        assert is_loopback(options.host), "the secret is not encrypted"
        sign_in = SignIn(runtime, lambda: show(address()))
        public["/"] = sign_in.entrance(public["/"])
        server = AdminServer(runtime, Routes({**public, **api}, [options.host], sign_in, public, loopback=True))
    else:
        handlers: dict[str, Handler] = {**public, **api}
        server = secured_server(
            runtime, config, options.host, handlers, public, name="the console", host_setting="--host"
        )
    async with AsyncExitStack() as held:
        for part in (namespaces, monitor, server):
            held.push_async_callback(part.close)
        await server.start(options.host, options.port, remedy="choose another --host or --port")
        monitor.start()
        namespaces.start()
        yield address()


def _views(monitor: Monitor, namespaces: Namespaces, options: ConsoleOptions) -> dict[str, View]:
    async def status(_request: Request) -> dict[str, Any]:
        return {}  # every response has it

    async def overview(request: Request) -> dict[str, Any]:
        return cluster.overview(monitor, namespaces, request)

    async def bookies(_request: Request) -> dict[str, Any]:
        return cluster.bookies(monitor)

    async def machines(_request: Request) -> dict[str, Any]:
        return await cluster.machines(monitor, namespaces)

    streams = StreamViews(monitor, namespaces)
    topics = TopicViews(monitor, namespaces, options.registry)
    return {
        "status": status,
        "cluster": overview,
        "bookies": bookies,
        "machines": machines,
        "ledgers": partial(ledgers.search, monitor, namespaces),
        "ledger": partial(ledgers.detail, monitor, namespaces),
        "streams": streams.search,
        "stream": streams.detail,
        "records": streams.records,
        "space": streams.space,
        "topics": topics.search,
        "topic": topics.detail,
        "groups": partial(groups.search, namespaces),
        "group": partial(groups.detail, namespaces),
    }


def _constant(reply: Reply) -> Handler:
    async def respond(request: Request) -> Reply:
        return reply if request.method == "GET" else READ_ONLY

    return respond


async def _respond(monitor: Monitor, view: View, request: Request) -> Reply:
    if request.method != "GET":
        return READ_ONLY
    started = monitor.requested_at = monitor.runtime.now()
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
            code, body = 200, await view(request)
    except (BadBodyError, InvalidStreamNameError) as error:
        code, body = 400, {"error": str(error)}
    except (NoSuchLedger, StreamNotFoundError, NamespaceNotBoundError, TopicNotFoundError, GroupNotFoundError) as error:
        code, body = 404, {"error": str(error)}
    except (BookKeeperError, OSError) as error:
        code, body = 503, {"error": str(error) or "the metadata store did not respond in time"}
    if monitor.is_refused:
        return Reply(403, f"{monitor.store_error}\n".encode(), headers=HEADERS)
    pause = pacing.PAGE.pause(monitor.runtime.now() - started, monitor.interval)
    content = json.dumps({"status": cluster.status(monitor), "pause": pause, **body})
    return Reply(code, content.encode(), JSON, headers=HEADERS)
