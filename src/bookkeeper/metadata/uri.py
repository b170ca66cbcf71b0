"""Parses `metadataServiceUri`, the address of the metadata store (spec metadata §4.1).

    <scheme>[+<manager>]://<host:port>[;<host:port>...]/<root path>[?key=value]

| scheme | authority | path |
|---|---|---|
| zk, zk+flat, zk+hierarchical, zk+longhierarchical, zk+null | ZooKeeper servers, by `;` or `,` | ledgers root path, absolute, no chroot |
| etcd | etcd servers | scope |
| sqlite | none | absolute path of the database file; `?root=` names one of several clusters in it |
| memory | a name | ignored |

Pulsar's `metadata-store:zk:<servers>[/<chroot>]` means `zk+hierarchical://<servers>[/<chroot>]/ledgers`.
"""  # noqa: E501

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Protocol
from urllib.parse import parse_qsl

from ..errors import ConfigurationError

MANAGERS = ("flat", "hierarchical", "longhierarchical", "ms")
"""The ledger managers that a `zk` URI may name. With `null` or none, the cluster's LAYOUT decides."""

EXAMPLE = "zk+hierarchical://zk1:2181;zk2:2181/ledgers"
ETCD_EXAMPLE = "etcd://etcd1:2379;etcd2:2379/ledgers"

PULSAR_PREFIX = "metadata-store:"
PULSAR_ROOT = "/ledgers"
_OTHER_PULSAR_STORES = ("etcd:", "oxia:", "rocksdb:", "memory:")
_PULSAR_TUNING = ("batching", "numSerDesThreads")

_MANAGER_OF_CLASS = {
    "org.apache.bookkeeper.meta.HierarchicalLedgerManagerFactory": "hierarchical",
    "org.apache.bookkeeper.meta.FlatLedgerManagerFactory": "flat",
    "org.apache.bookkeeper.meta.LongHierarchicalLedgerManagerFactory": "longhierarchical",
    "org.apache.bookkeeper.meta.MSLedgerManagerFactory": "ms",
}


@dataclass(frozen=True, slots=True)
class ServiceUri:
    """A parsed metadata service URI."""

    text: str
    scheme: str
    """Lower case: `zk`, `etcd`, `sqlite`, `memory`."""
    manager: str | None
    """One of `MANAGERS`, or None to follow the stored LAYOUT."""
    hosts: tuple[str, ...]
    path: str
    """With its leading slash, without a trailing one; empty if there is none."""
    parameters: Mapping[str, str] = field(default_factory=dict)

    @property
    def connect_string(self) -> str:
        """The hosts as a ZooKeeper connect string."""
        return ",".join(self.hosts)

    def __str__(self) -> str:
        return self.text


def parse_service_uri(text: str) -> ServiceUri:
    """Parse a metadata service URI. Raises `ConfigurationError` with the cause and an example."""

    def wrong(what: str) -> ConfigurationError:
        return ConfigurationError(f"metadata service address {text!r}: {what}; an example is {example}")

    example = ETCD_EXAMPLE if text.strip().lower().startswith("etcd") else EXAMPLE
    address = text.strip()
    if address.lower().startswith(PULSAR_PREFIX):
        address = _from_pulsar(address[len(PULSAR_PREFIX) :], wrong)
    full_scheme, separator, rest = address.partition("://")
    if not separator:
        raise wrong("there is no ://")
    scheme, *managers = full_scheme.lower().split("+")
    if not scheme or len(managers) > 1:
        raise wrong(f"{full_scheme!r} is not a scheme or scheme+manager")
    rest, _, query = rest.partition("?")
    authority, slash, path = rest.partition("/")
    if scheme == "etcd" and "@" in authority:  # the message must not repeat the password
        raise ConfigurationError("an etcd address takes no credentials; set etcdUser and etcdPasswordPath")
    hosts = tuple(host.strip() for host in authority.replace(",", ";").split(";") if host.strip())
    uri = ServiceUri(
        text=text.strip(),
        scheme=scheme,
        manager=managers[0] if managers and managers[0] != "null" else None,
        hosts=hosts,
        path=(slash + path).rstrip("/"),
        parameters=dict(parse_qsl(query)),
    )
    for host in hosts:
        _check_host(host, wrong)
    problem = _problem(uri)
    if problem:
        raise wrong(problem)
    return uri


@lru_cache
def is_zookeeper(text: str) -> bool:
    """Return whether a text is a ZooKeeper address, in any of its spellings."""
    try:
        return parse_service_uri(text).scheme == "zk"
    except ConfigurationError:
        return False


_Wrong = Callable[[str], ConfigurationError]


def _from_pulsar(store: str, wrong: _Wrong) -> str:
    """Convert Pulsar's form of a ZooKeeper address to a `zk+hierarchical://` URI.

    Pulsar takes the path as a chroot, ignores `zkLedgersRootPath`, and always uses the hierarchical layout.
    """
    if store.lower().startswith(_OTHER_PULSAR_STORES):
        raise wrong(f"Pulsar's {store.partition(':')[0]} layout is not supported, only metadata-store:zk:HOST:PORT")
    servers, _, query = store.removeprefix("zk:").partition("?")  # ZooKeeper is also Pulsar's default
    if not servers or servers.startswith("/") or "://" in servers:
        raise wrong("expected metadata-store:zk:HOST:PORT[;HOST:PORT][/CHROOT]")
    for name, _ in parse_qsl(query, keep_blank_values=True):
        if not name.startswith(_PULSAR_TUNING):
            raise wrong(f"Pulsar's parameter {name} is not supported; use the zk* settings, such as zkTimeout")
    return f"zk+hierarchical://{servers.rstrip('/')}{PULSAR_ROOT}"


def _check_host(host: str, wrong: _Wrong) -> None:
    name, _, port = host.rpartition(":") if ":" in host and not host.endswith("]") else (host, "", "")
    if not name:
        raise wrong(f"server {host!r} has no host name")
    if host.endswith(":") or (port and not (port.isdecimal() and 0 < int(port) < 65536)):
        raise wrong(f"server {host!r} has no valid port")


def _problem(uri: ServiceUri) -> str | None:
    """Return why a well-formed URI is invalid for its scheme, or None if it is valid."""
    if uri.scheme == "zk" and uri.manager not in (None, *MANAGERS):
        return f"ledger manager {uri.manager!r} is not one of {', '.join(MANAGERS)}, null"
    if uri.scheme != "zk" and uri.manager is not None:
        return f"scheme {uri.scheme} takes no ledger manager"
    if uri.scheme in ("zk", "etcd") and not uri.hosts:
        return "there is no server between :// and the path"
    if uri.scheme == "sqlite" and uri.hosts:
        return "sqlite takes three slashes and an absolute path, as in sqlite:///var/lib/bookkeeper/metadata.db"
    if uri.scheme == "memory" and len(uri.hosts) != 1:
        return "memory takes one name, as in memory://test"
    if uri.scheme in ("zk", "etcd", "sqlite") and not uri.path:
        return "there is no path"
    if uri.scheme == "etcd" and uri.parameters:
        return "etcd takes no parameters; TLS and passwords are settings, such as etcdCaFile and etcdUser"
    if "//" in uri.path and uri.scheme == "zk":
        return "the path has an empty part"
    return None


class UriSettings(Protocol):
    """The settings that say where the metadata store is."""

    @property
    def metadataServiceUri(self) -> str | None: ...  # noqa: N802
    @property
    def zkServers(self) -> str | None: ...  # noqa: N802
    @property
    def zkLedgersRootPath(self) -> str: ...  # noqa: N802
    @property
    def ledgerManagerFactoryClass(self) -> str | None: ...  # noqa: N802


def configured_service_uri(settings: UriSettings) -> str:
    """Return `metadataServiceUri`, or build a URI from the deprecated `zkServers` and related settings.

    Raises `ConfigurationError` if neither is set.
    """
    if settings.metadataServiceUri:
        return settings.metadataServiceUri
    if not settings.zkServers:
        raise ConfigurationError(f"metadataServiceUri is not set; an example is {EXAMPLE}")
    manager = "null"
    if settings.ledgerManagerFactoryClass:
        found = _MANAGER_OF_CLASS.get(settings.ledgerManagerFactoryClass)
        if found is None:
            raise ConfigurationError(
                f"ledgerManagerFactoryClass {settings.ledgerManagerFactoryClass!r} is not one of "
                f"{', '.join(_MANAGER_OF_CLASS)}"
            )
        manager = found
    return f"zk+{manager}://{settings.zkServers.replace(',', ';')}{settings.zkLedgersRootPath}"


ETCD_PORT = 2379

GATEWAY_OFFSET = 2
"""A revocable profile connects this many ports above an etcd member's address, to the gateway of its node."""


def split_address(address: str) -> tuple[str, int]:
    """Return the host and port of an etcd member's address."""
    host, port = address, str(ETCD_PORT)
    if ":" in host and not host.endswith("]"):
        host, _, port = host.rpartition(":")
    return host.strip("[]"), int(port)


def gateway_port(member: str) -> int:
    """Return the port of every machine's gateway in a cluster with join files, given any member's address."""
    return split_address(member)[1] + GATEWAY_OFFSET
