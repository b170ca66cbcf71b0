"""The namespaces that the console was started with, each with its census. A request cannot name any other."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial

from .. import open_namespace
from ..errors import NamespaceNotBoundError
from ..web.messages import BadBodyError, Request
from .census import Census
from .monitor import Monitor


class Namespaces:
    """Opens each namespace once it exists."""

    def __init__(self, monitor: Monitor, allowed: Sequence[str]) -> None:
        self.allowed = allowed
        self.opened: dict[str, Census] = {}
        self._monitor = monitor
        self._held = AsyncExitStack()
        self._opening = asyncio.Lock()

    def start(self) -> None:
        """Keep each census up to date until the monitor is closed."""
        for where in self.allowed:
            self._monitor.repeat(f"streams of {where}", partial(self._step, where))

    async def close(self) -> None:
        await self._held.aclose()

    async def requested(self, request: Request) -> Census:
        """Raises `NamespaceNotBoundError`, and `ServiceUnavailable` during an outage."""
        where = request.parameters.get("namespace") or self.allowed[0]
        if where not in self.allowed:
            raise BadBodyError("unknown namespace; add it to the console with --namespace")
        return await self.open(where)

    async def existing(self, request: Request) -> Census | None:
        """Like `requested`, but return None if the namespace has not been created."""
        with suppress(NamespaceNotBoundError):
            return await self.requested(request)
        return None

    async def open(self, where: str) -> Census:
        client = (await self._monitor.admin()).client
        async with self._opening:
            if where not in self.opened:
                config = self._monitor.config.client_settings()
                runtime = self._monitor.runtime
                opening = open_namespace(where, client=client, config=config, runtime=runtime)
                namespace = await self._held.enter_async_context(opening)
                await namespace.context.start_archive_list()
                self.opened[where] = census = Census(self._monitor, namespace)
                self._held.push_async_callback(census.close)
        return self.opened[where]

    async def _step(self, where: str) -> None:
        with suppress(NamespaceNotBoundError):
            await (await self.open(where)).step()
