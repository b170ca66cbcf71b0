"""Determines the bookie's id and addresses (spec bookie-server §1.3).

The id is `bookieId`, or else `host:port`. The host is `advertisedAddress`, or else the address of `listeningInterface`
or of this machine's host name. `useHostNameAsBookieID` uses the name instead of the address, and `useShortHostName`
cuts that name at the first dot.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ...metadata.api import BookieServiceInfo, Endpoint
from ...metadata.cluster_state.tier_reports import TIERING
from ...metadata.values import FILE_SYSTEMS, MACHINE_ID, TOO_FEW_MACHINES
from ...protocol.identity import PROPERTY
from ...runtime import Runtime
from ...types import BookieId, is_loopback, parse_bookie_id
from ...version import __version__

LOCALHOST = "127.0.0.1"
"""The address of a bookie that advertises `localhost`. That name may also resolve to ::1, but Java prefers IPv4."""


class AddressLookupError(ConfigurationError):
    """A name or interface has no address. The setting is wrong, or the network is not up yet."""


@dataclass(frozen=True, slots=True)
class Identity:
    bookie_id: BookieId
    host: str
    """The address advertised to clients."""
    bind_host: str | None
    """The address to listen on; None for all interfaces."""
    candidates: tuple[BookieId, ...]
    """The ids under which to look for this bookie's cookie, since a change of host name settings changes its id."""


async def identify(runtime: Runtime, config: ServerConfiguration) -> Identity:
    """Determine the bookie's id and addresses from its settings. Raises `ConfigurationError` for a bad setting."""
    advertised = (config.advertisedAddress or "").strip()
    try:
        address = await _own_address(runtime, config)
    except ConfigurationError:
        if not advertised:
            raise
        address = advertised
    name = await _own_name(runtime, config, address)
    if advertised:
        host = advertised
    elif config.useHostNameAsBookieID:
        if name is None:
            raise ConfigurationError(
                f"useHostNameAsBookieID: {address} has no host name; give it one, or set advertisedAddress"
            )
        host = name
    else:
        host = address
    resolved = await _resolve(runtime, host)
    if is_loopback(resolved) and not config.allowLoopback:
        raise ConfigurationError(
            f"{host} is a loopback address, which other machines cannot reach: set advertisedAddress or "
            "listeningInterface, or allowLoopback=true if that is intended"
        )
    bind_host = None  # also for a name that is loopback only here, as Debian makes a machine's own
    if config.listeningInterface:
        bind_host = resolved
    elif is_loopback(host):
        bind_host = LOCALHOST if host.lower() == "localhost" else host
    if config.bookieId:
        bookie_id = parse_bookie_id(config.bookieId)
        return Identity(bookie_id, host, bind_host, (bookie_id,))
    hosts = [address, name, host]
    candidates = dict.fromkeys(parse_bookie_id(f"{each}:{config.bookiePort}") for each in hosts if each)
    bookie_id = parse_bookie_id(f"{host}:{config.bookiePort}")
    return Identity(bookie_id, host, bind_host, tuple(candidates))


def service_info(host: str, port: int, http_port: int | None = None) -> BookieServiceInfo:
    """The endpoints that the bookie registers: its RPC port and any HTTP API (spec metadata §7.3)."""
    rpc = Endpoint("bookie", host, port, "bookie-rpc")
    if http_port is None:
        return BookieServiceInfo((rpc,))
    return BookieServiceInfo((Endpoint("httpserver", host, http_port, "http"), rpc))


def registration(
    config: ServerConfiguration, host: str, port: int, engine: str, file_systems: Mapping[int, int] | None = None
) -> BookieServiceInfo:
    """The bookie's registration: its endpoints and machine, and the version, engine and security details for tools."""
    properties = {"version": __version__, "ledgerStorage": engine, PROPERTY: "true", TIERING: "true"}
    if file_systems:
        properties[FILE_SYSTEMS] = ",".join(f"{device}:{size}" for device, size in file_systems.items())
    if config.machineId:
        properties[MACHINE_ID] = config.machineId
    if config.allowTooFewMachines:
        properties[TOO_FEW_MACHINES] = "true"
    http, rpc = service_info(host, port, config.httpServerPort).endpoints
    if config.tlsProviderFactoryClass:
        rpc = replace(rpc, extensions=("tls",))
    if not config.httpServerEnabled:
        return BookieServiceInfo((rpc,), properties)
    auth = ["bearer"] if config.httpServerAdminTokenPath or config.httpServerReadOnlyTokenPath else []
    if config.httpServerTlsEnable and config.httpServerTlsClientAuthentication:
        auth.append("tls")
    http = replace(http, protocol="https" if config.httpServerTlsEnable else "http", auth=tuple(auth))
    return BookieServiceInfo((http, rpc), {**properties, "httpServerHost": config.httpServerHost})


async def _own_address(runtime: Runtime, config: ServerConfiguration) -> str:
    if config.listeningInterface:
        try:
            return runtime.network.interface_address(config.listeningInterface)
        except OSError as error:
            raise AddressLookupError(f"listeningInterface={config.listeningInterface}: {error}") from None
    return await _resolve(runtime, runtime.hostname())


async def _own_name(runtime: Runtime, config: ServerConfiguration, address: str) -> str | None:
    """The host name of the IP `address`, shortened if `useShortHostName` is set. None if the reverse lookup fails."""
    try:
        name = await runtime.network.host_name(address)
    except OSError:
        return None
    if name == address:
        return None
    return name.partition(".")[0] if config.useShortHostName else name


async def _resolve(runtime: Runtime, host: str) -> str:
    try:
        return await runtime.network.resolve(host)
    except OSError as error:
        raise AddressLookupError(
            f"the address {host!r} of this bookie cannot be resolved ({error}): set advertisedAddress"
        ) from None
