"""Serves a process's probes and metrics to the node that supervises it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AsyncExitStack

from ..processes.link import supervisor_link
from ..runtime import Runtime
from ..web.messages import Handler
from ..web.routes import Routes
from ..web.server import AdminServer


def serve_supervisor(runtime: Runtime, handlers: Mapping[str, Handler], held: AsyncExitStack) -> None:
    """Serve the handlers without credentials on this process's private link, if it has one, until `held` closes."""
    if link := supervisor_link():
        server = AdminServer(runtime, Routes(handlers))
        held.push_async_callback(server.close)
        held.enter_context(link.serving(server.new_protocol))
