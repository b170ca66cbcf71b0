"""Resolves the network location of each bookie (spec client §11.3).

A bookie is resolved when it registers, before placement sees it. The client can miss a bookie's restart and DNS can
lag, so addresses and unresolved bookies are also checked periodically.

An error in the resolver, which may be the user's class, leaves bookies at the default location. If a call for several
bookies fails, each is resolved alone, so that one bad name does not affect the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence

from ...config import ClientConfiguration
from ...errors import ConfigurationError, MetadataError, NoSuchBookie
from ...metadata.api import BookieDirectory
from ...runtime import Runtime, TaskScope, guarded
from ...types import BookieId
from .resolver import DNSToSwitchMapping, ScriptBasedMapping

log = logging.getLogger(__name__)


async def start_resolver(resolver: DNSToSwitchMapping | None, config: ClientConfiguration) -> None:
    """Start the rack resolver. Raises `ConfigurationError` if it fails, or is missing although racks are enforced."""
    if resolver is None:
        if config.enforceMinNumRacksPerWriteQuorum:
            raise ConfigurationError(
                "enforceMinNumRacksPerWriteQuorum needs rack locations: set networkTopologyScriptFileName or "
                "reppDnsResolverClass"
            )
        return
    try:
        await resolver.start()
    except Exception as error:
        cause = error if isinstance(error, ConfigurationError) else f"the location resolver failed to start: {error!r}"
        raise ConfigurationError(
            f"{cause}. Without it, all copies of an entry could be in one rack: repair it, or remove its setting"
        ) from error


class Locations:
    """Caches each bookie's network location (such as its rack), as given by `DNSToSwitchMapping`. Without such a
    resolver, every bookie has the default location."""

    def __init__(
        self,
        runtime: Runtime,
        config: ClientConfiguration,
        discovery: BookieDirectory,
        resolver: DNSToSwitchMapping | None,
        default: str,
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._discovery = discovery
        self._resolver = resolver
        self._default = default
        self._hosts: dict[BookieId, str] = {}
        self._found: dict[BookieId, str] = {}
        self._tasks: TaskScope | None = None
        self.local: str | None = None
        """The client's own location, if it is known."""
        self.version = 0
        """Incremented whenever a bookie's location changes."""

    async def start(self, tasks: TaskScope) -> None:
        """Look up the client's own rack, and subscribe to changes in the resolver that maps hosts to racks.

        A resolver that fails to start is ignored, unless `enforceMinNumRacksPerWriteQuorum` is true: then this raises
        `ConfigurationError`.
        """
        config = self._config
        await start_resolver(self._resolver, config)
        if self._resolver is None:
            return
        self._tasks = tasks
        with guarded("resolver of locations"):
            self._resolver.on_rack_change(self._changed)
        if not config.ignoreLocalNodeInPlacementPolicy:
            self.local = await self._where_the_client_stands(self._resolver)

    async def _where_the_client_stands(self, resolver: DNSToSwitchMapping) -> str | None:
        name = self._runtime.hostname()
        network = self._runtime.network
        try:
            address = await network.resolve(name)
            by_name = self._config.useHostnameResolveLocalNodePlacementPolicy or resolver.use_host_name
            asked = await network.host_name(address) if by_name else address
        except (OSError, UnicodeError) as error:
            log.info("the location of this host, %s, is not known: %s", name, error)
            return None
        (location,) = await self._ask(resolver, [asked]) or [None]
        return location

    def of(self, bookie: BookieId) -> str:
        """The last known location of a bookie."""
        return self._found.get(bookie, self._default)

    async def locate(self, bookies: Collection[BookieId], registered: Collection[BookieId] = ()) -> None:
        """Look up the rack of each bookie that is new (listed in `registered`), has a new address or has no rack."""
        if self._resolver is None:
            return
        hosts = await self._hosts_of(bookies)
        if isinstance(self._resolver, ScriptBasedMapping):
            self._resolver.forget(hosts[bookie] for bookie in registered if bookie in hosts)
        stale = {
            bookie: host
            for bookie, host in hosts.items()
            if bookie in registered or bookie not in self._found or self._hosts.get(bookie) != host
        }
        await self._ask_for(self._resolver, stale)

    async def _hosts_of(self, bookies: Collection[BookieId]) -> dict[BookieId, str]:
        ordered = sorted(bookies)
        hosts = await asyncio.gather(*map(self._host, ordered))
        return {bookie: host for bookie, host in zip(ordered, hosts, strict=True) if host is not None}

    async def _look_up(self, resolver: DNSToSwitchMapping, bookies: Collection[BookieId]) -> None:
        await self._ask_for(resolver, await self._hosts_of(bookies))

    async def _ask_for(self, resolver: DNSToSwitchMapping, hosts: Mapping[BookieId, str]) -> None:
        if not hosts:
            return
        answers = await self._ask(resolver, list(hosts.values()))
        if answers is None:
            answers = [(await self._ask(resolver, [host]) or [None])[0] for host in hosts.values()]
        for (bookie, host), location in zip(hosts.items(), answers, strict=True):
            before = self._found.get(bookie)
            if location is not None:
                self._found[bookie] = location
            elif self._hosts.get(bookie) != host:  # the old location belongs to the old address
                self._found.pop(bookie, None)
            self._hosts[bookie] = host
            self.version += self._found.get(bookie) != before

    async def _ask(self, resolver: DNSToSwitchMapping, hosts: Sequence[str]) -> Sequence[str | None] | None:
        """Resolve `hosts` to network locations. Returns None if the resolver raises or its result is invalid."""
        try:
            answers = list(await resolver.resolve(hosts))
        except Exception:
            log.warning("the resolver failed for %s", ", ".join(hosts), exc_info=True)
            return None
        if len(answers) != len(hosts):
            log.warning("the resolver returned %d locations for %d hosts", len(answers), len(hosts))
            return None
        odd = [answer for answer in answers if not (answer is None or isinstance(answer, str))]
        if odd:
            log.warning("the resolver returned an invalid location: %r", odd[0])
            return None
        return answers

    async def _host(self, bookie: BookieId) -> str | None:
        """Return a bookie's host name or IP address, whichever the rack resolver takes; None if it is unknown."""
        assert self._resolver is not None
        try:
            if (host := await self._advertised_host(bookie)) is None:
                return None
            return host if self._resolver.use_host_name else await self._runtime.network.resolve(host)
        except (MetadataError, OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
            log.info("the address of bookie %s is not known: %s", bookie, error)
            return None

    async def _advertised_host(self, bookie: BookieId) -> str | None:
        """Return the host in a bookie's registration, or the one in its id if it was never seen registered."""
        try:
            endpoint = (await self._discovery.info(bookie)).bookie_rpc()
        except NoSuchBookie:
            host, _, port = bookie.rpartition(":")
            if bookie in self._found or not host or not port.isdecimal():
                raise
            return host.strip("[]")
        return None if endpoint is None else endpoint.host

    def _changed(self, hosts: Sequence[str]) -> None:
        assert self._resolver is not None
        assert self._tasks is not None
        moved = [bookie for bookie, host in self._hosts.items() if not hosts or host in hosts]
        if moved:
            self._tasks.spawn(self._look_up(self._resolver, moved), name="locate bookies")
