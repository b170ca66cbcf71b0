"""Looks up bookie locations in the metadata store, if `reppDnsResolverClass` names Pulsar's rack resolver."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from ...config import ClientConfiguration
from ...errors import MetadataError
from ...metadata.api import BookieDirectory
from ...runtime import Runtime, TaskScope
from ...types import BookieId
from .mapping import BookieMapping

RESOLVERS = ("ZkBookieRackAffinityMapping", "BookieRackAffinityMapping")


def uses_pulsar_racks(config: ClientConfiguration) -> bool:
    return config.reppDnsResolverClass.rpartition(".")[2] in RESOLVERS


class PulsarLocations:
    """Looks up bookies' network locations in Pulsar's bookie-to-rack mapping in the metadata store, instead of asking a
    rack resolver."""

    def __init__(
        self,
        runtime: Runtime,
        config: ClientConfiguration,
        discovery: BookieDirectory,
        mapping: BookieMapping,
        default: str,
    ) -> None:
        self._hostname = None if config.ignoreLocalNodeInPlacementPolicy else runtime.hostname()
        self._discovery = discovery
        self._mapping = mapping
        self._default = default
        self._addresses: dict[str, str] = {}
        self._address_changes = 0
        self.local: str | None = None

    @property
    def version(self) -> int:
        return self._mapping.version + self._address_changes

    async def start(self, tasks: TaskScope) -> None:
        """Load Pulsar's bookie-to-rack mapping from the metadata store, and watch it. Raises `MetadataError`."""
        await self._mapping.load(tasks)
        if self._hostname:
            self.local = self._mapping.rack(self._hostname)

    def of(self, bookie: BookieId) -> str:
        """Return a bookie's rack from Pulsar's mapping, or else the default location. Tries the bookie's id, address
        and host. The bookie may be unregistered."""
        address = self._addresses.get(bookie, bookie)
        return self._mapping.rack(bookie, address, address.rpartition(":")[0]) or self._default

    async def locate(self, bookies: Collection[BookieId], _registered: Collection[BookieId] = ()) -> None:
        """Cache the addresses of bookies whose id is not `host:port`, so that their racks can be looked up by
        address."""
        for bookie in sorted(bookies):
            if ":" not in bookie:
                with suppress(MetadataError):  # retried when the list of bookies next changes
                    if endpoint := (await self._discovery.info(bookie)).bookie_rpc():
                        address = f"{endpoint.host}:{endpoint.port}"
                        self._address_changes += self._addresses.get(bookie) != address
                        self._addresses[bookie] = address
