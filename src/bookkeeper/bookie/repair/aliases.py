"""Finds other bookie ids that resolve to this bookie's address.

A request carries no bookie id, so a bookie that takes over another's address also receives requests meant for the old
id. That lasts until the old registration expires, or forever if the old id is a `host:port`.
"""

from __future__ import annotations

from ...errors import CorruptMetadata, NoSuchBookie
from ...metadata.api import BookieDirectory
from ...runtime import Runtime
from ...types import BookieId


class Aliases:
    """A cached check of whether clients that send to another bookie id would reach this bookie."""

    def __init__(self, runtime: Runtime, directory: BookieDirectory, host: str, port: int) -> None:
        self._runtime = runtime
        self._directory = directory
        self._own_hosts = (host, runtime.hostname())
        self._port = port
        self._known: dict[BookieId, bool] = {}

    async def includes(self, bookie_id: BookieId) -> bool:
        """Whether `bookie_id` resolves to this bookie's address. Raises `MetadataError`."""
        if bookie_id not in self._known:
            self._known[bookie_id] = await self._leads_here(bookie_id)
        return self._known[bookie_id]

    async def _leads_here(self, bookie_id: BookieId) -> bool:
        try:
            endpoint = (await self._directory.info(bookie_id)).bookie_rpc()
        except (NoSuchBookie, CorruptMetadata):
            endpoint = None
        host, _, port = (bookie_id if endpoint is None else f"{endpoint.host}:{endpoint.port}").rpartition(":")
        if port != str(self._port):
            return False
        # A registered bookie on another address of this machine is a neighbour, not a predecessor.
        own_hosts = self._own_hosts if endpoint is None else self._own_hosts[:1]
        return await self._resolve(host) in [await self._resolve(own) for own in own_hosts]

    async def _resolve(self, host: str) -> str:
        try:
            return await self._runtime.network.resolve(host.strip("[]"))
        except OSError:
            return host
