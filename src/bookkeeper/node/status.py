"""A node's status address: `/ready` and `/metrics` for all of its processes together."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from ..config import ServerConfiguration
from ..http_api.metrics.exposition import METRICS
from ..processes.supervisor import Child
from ..runtime import Runtime
from ..web.client import HttpError, get_from_child
from ..web.messages import Reply, Request, text
from ..web.routes import NOT_FOUND
from ..web.security import secured_server
from ..web.server import AdminServer

PROBE_SECONDS = 5.0

SCRAPE_SECONDS = 30.0
"""The assumed timeout of a collector that does not state its own, as Prometheus does."""

SCRAPE_SHARE = 0.7
"""The part of that timeout which the processes get, so that one hung process does not hide the others."""

_SAMPLE = re.compile(r"([^\s{]+)(?:\{(.*)\})? (.*)")


@dataclass(frozen=True)
class Member:
    """A process of the node."""

    name: str
    child: Child
    probe: str | None = None
    """The path of its readiness probe. A process that has one also serves `/metrics`."""
    obstacle: str = ""
    """The reason why it is not started, if that is known."""


class Status:
    """Responds to status requests by asking the processes, so it costs nothing in between."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        members: Callable[[], Sequence[Member]],
        own_metrics: Callable[[], str] = str,
        warnings: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        """`warnings` returns the problems that leave the node ready."""
        self._warnings = warnings
        self._runtime = runtime
        self._config = config
        self._members = members
        self._own_metrics = own_metrics

    def server(self, host: str) -> AdminServer:
        """Return a server with the tokens and TLS settings of the HTTP API. Raises `ConfigurationError`."""
        handlers = {"/ready": self._ready, "/metrics": self._metrics}
        names = {"name": "the node's metrics server", "host_setting": "--status-address"}
        return secured_server(self._runtime, self._config, host, handlers, {"/ready"}, **names)

    async def _get(self, member: Member, path: str, timeout: float) -> str:
        """Return the body of a successful response. Raises `HttpError`."""
        if member.child.link is None:
            raise HttpError("is not running")
        status, body = await get_from_child(member.child.link.connect, path, timeout)
        if status != 200:
            raise HttpError(body.strip()[:200] or f"status {status}")
        return body

    async def _ready(self, _request: Request) -> Reply:
        problems = [each for each in await asyncio.gather(*map(self._problem, self._members())) if each]
        lines = *(problems or ["OK"]), *self._warnings()
        return text("".join(f"{each}\n" for each in lines), 503 if problems else 200)

    async def bookie_metrics(self, port: str) -> Reply:
        """Respond with the metrics of the bookie at a port."""
        for member in self._members():
            if member.child.is_bookie and str(member.child.label) == port:
                try:
                    return Reply(200, (await self._get(member, "/metrics", PROBE_SECONDS)).encode(), METRICS)
                except HttpError as error:
                    return text(f"the bookie {error}\n", 503)
        return NOT_FOUND

    async def _problem(self, member: Member) -> str | None:
        if member.obstacle:
            return f"{member.name}: {member.obstacle}"
        if not member.child.is_ready:
            return f"{member.name}: {'has failed; see the log' if member.child.failures else 'is starting'}"
        if not member.child.is_responsive:
            return f"{member.name}: does not respond"
        if member.probe is not None:
            try:
                await self._get(member, member.probe, PROBE_SECONDS)
            except HttpError as error:
                return f"{member.name}: {error}"
        return None

    async def _metrics(self, request: Request) -> Reply:
        stated = request.headers.get("x-prometheus-scrape-timeout-seconds", "")
        timeout = SCRAPE_SHARE * (float(stated) if re.fullmatch(r"[0-9]{1,4}(\.[0-9]*)?", stated) else SCRAPE_SECONDS)
        members = self._members()
        pages = await asyncio.gather(*(self._page(member, timeout) for member in members))
        named = {member.name: page for member, page in zip(members, pages, strict=True)} | {"node": self._own_metrics()}
        merged = await asyncio.to_thread(merge, named)  # a broker's page can have millions of lines
        return Reply(200, merged.encode(), METRICS)

    async def _page(self, member: Member, timeout: float) -> str:
        """Return a process's metrics, followed by those that the node keeps about it."""
        page, is_up = "", member.child.is_ready and member.child.is_responsive
        if member.probe is not None and member.child.is_responsive:
            try:
                page = await self._get(member, "/metrics", timeout)
            except HttpError:
                is_up = False
        return page + (
            f"# TYPE supervised_process_up gauge\nsupervised_process_up {is_up:d}\n"
            f"# TYPE supervised_process_failures_total counter\n"
            f"supervised_process_failures_total {member.child.failures}\n"
        )


def merge(pages: Mapping[str, str]) -> str:
    """Combine pages of metrics into one, in which the label `process` has the key of each sample's page."""
    families: dict[str, list[str]] = {}
    for name, page in pages.items():
        samples: list[str] = []
        for line in page.split("\n"):
            if line.startswith("# TYPE "):
                samples = families.setdefault(line, [])
            elif not line.startswith("#") and (found := _SAMPLE.fullmatch(line)):
                samples.append(f'{found[1]}{{process="{name}"{"," + found[2] if found[2] else ""}}} {found[3]}')
    return "".join(f"{line}\n" for header, samples in families.items() for line in (header, *samples))
