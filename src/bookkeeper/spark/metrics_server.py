"""Serves `/metrics` from a Spark driver, which has no event loop of its own."""

from __future__ import annotations

from collections.abc import Callable

from ..runtime.loop_thread import LoopThread
from ..runtime.real import RealRuntime
from ..web.messages import Reply, Request
from ..web.routes import Routes
from ..web.server import AdminServer


class MetricsServer:
    """Listens on a background thread until `close`. Raises `OSError`."""

    def __init__(self, host: str, port: int, page: Callable[[], bytes], paths: tuple[str, ...] = ("/metrics",)) -> None:
        async def respond(_: Request) -> Reply:
            return Reply(200, page(), "text/plain; version=0.0.4; charset=utf-8")

        async def start() -> AdminServer:
            server = AdminServer(RealRuntime(), Routes(dict.fromkeys(paths, respond)))
            await server.start(host, port, remedy="choose another address")
            return server

        self._thread = LoopThread("bookkeeper-metrics")
        try:
            self._server = self._thread.submit(start()).result()
        except BaseException:
            self._thread.stop()
            raise
        self.port = self._server.port

    def close(self) -> None:
        if not self._thread.ended:
            self._thread.submit(self._server.close()).result()
            self._thread.stop()
