"""Connects the HTTP API to the cluster on first use, because most bookies are only ever asked for metrics."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

from ...administration import Admin
from ...autorecovery.daemon import connected
from ...config import ServerConfiguration
from ...runtime import Runtime


class Access:
    """Holds an `Admin` with its own metadata session, from the first call of `admin` until `close`."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        self._runtime = runtime
        self._config = config
        self._held = AsyncExitStack()
        self._opening = asyncio.Lock()
        self._admin: Admin | None = None

    async def admin(self) -> Admin:
        """Return the shared `Admin`, connecting if necessary. Raises `MetadataStoreError`."""
        async with self._opening:
            if self._admin is None:
                _, client = await self._held.enter_async_context(connected(self._runtime, self._config))
                self._admin = Admin(client, config=self._config)
            return self._admin

    async def close(self) -> None:
        await self._held.aclose()
