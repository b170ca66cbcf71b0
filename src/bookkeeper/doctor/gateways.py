"""Tries each machine's gateway as a client with a native profile does (spec cluster §11)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from ..client.client import BookKeeper
from ..metadata.api import BookieServiceInfo, MetadataDriver
from ..metadata.members import HasNodes
from ..metadata.stores.records.store import RoleRefused
from ..metadata.values import MACHINE_ID
from ..security.settings import ClientSecurity

PROBE_SECONDS = 5.0


async def failing_gateways(client: BookKeeper, port: int, bookies: Iterable[BookieServiceInfo]) -> dict[str, str]:
    """Return the reason for each `HOST:PORT` at which no server has a certificate of the cluster for that host."""
    from ..security.tls import handshake_failure

    if (tls := ClientSecurity(client.context.config).tls) is None:
        return {}
    tls.current().check_hostname = True
    names = sorted(await _node_addresses(client.context.driver.unwrapped, bookies))
    reasons = await asyncio.gather(*(handshake_failure(tls, host, port, PROBE_SECONDS) for host in names))
    return {f"{host}:{port}": reason for host, reason in zip(names, reasons, strict=True) if reason}


async def _node_addresses(driver: MetadataDriver, bookies: Iterable[BookieServiceInfo]) -> set[str]:
    """A machine that has moved keeps its name, and its bookies have the new address."""
    assert isinstance(driver, HasNodes)
    hosts = {each.properties.get(MACHINE_ID): rpc.host for each in bookies if (rpc := each.bookie_rpc())}
    with suppress(RoleRefused):
        return {hosts.get(name, name) for name in await driver.running_nodes()}
    return {host for name, host in hosts.items() if name}
