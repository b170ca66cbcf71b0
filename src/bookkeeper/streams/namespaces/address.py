"""Parses namespace addresses (spec streams §2.1).

| address | records are in |
|---|---|
| `distributedlog://zk1:2181;zk2:2181/messaging/orders` | ZooKeeper, at this path |
| `distributedlog-bk://...` | the same |
| `distributedlog-sqlite:///var/lib/bookkeeper/metadata.db?namespace=/messaging/orders` | an SQLite file; `&root=` names one of several clusters in it |
| `distributedlog-etcd://e1:2379;e2:2379/ledgers?namespace=/messaging/orders` | etcd, in the scope `/ledgers` |
| `distributedlog-memory://name/messaging/orders` | memory |

Java supports the first two.
"""  # noqa: E501

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import parse_qsl, quote, urlencode

from ...errors import ConfigurationError
from ...metadata.tree import check_path
from ...metadata.uri import parse_service_uri

EXAMPLE = "distributedlog://zk1:2181;zk2:2181/messaging/orders"


@dataclass(frozen=True, slots=True)
class NamespaceAddress:
    """A namespace address, split into its metadata store and its path."""

    text: str
    backend: str
    """`bk` (ZooKeeper), `etcd`, `sqlite` or `memory`."""
    store: str
    """Address of the metadata store that has the records, as `metadata.open_driver` takes it."""
    path: str
    """The namespace's path in that store."""

    def __str__(self) -> str:
        return self.text


def parse_namespace(text: str) -> NamespaceAddress:
    """Parse a `distributedlog://` address. Raises `ConfigurationError`."""

    def wrong(what: str) -> ConfigurationError:
        return ConfigurationError(f"namespace address {text!r}: {what}; an example is {EXAMPLE}")

    scheme, separator, rest = text.strip().partition("://")
    first, _, backend = scheme.lower().partition("-")
    if scheme.lower() in ("etcd", "sqlite"):
        suggestion = f"distributedlog-{parse_service_uri(text)}{'&' if '?' in rest else '?'}namespace=/streams"
        raise ConfigurationError(f"{text!r} is a metadata store, not a namespace address such as {suggestion}")
    if not separator or first != "distributedlog":
        raise wrong("it does not begin with distributedlog://")
    if backend not in ("", "bk", "etcd", "sqlite", "memory"):
        raise wrong(f"{backend!r} is not a known store: use bk, etcd, sqlite or memory")
    try:
        if backend in ("etcd", "sqlite"):
            return _in_query(text.strip(), backend, rest)
        return _in_tree(text.strip(), backend or "bk", rest)
    except ConfigurationError as error:
        raise wrong(str(error)) from None


def namespace_address(cluster_uri: str, path: str) -> str:
    """Return the address of the namespace at `path` in a cluster's own store. Raises `ConfigurationError`."""
    store = parse_service_uri(cluster_uri)
    if store.scheme in ("etcd", "sqlite"):
        location = store.text.partition("://")[2]
        return f"distributedlog-{store.scheme}://{location}{'&' if '?' in location else '?'}namespace={quote(path)}"
    return f"distributedlog{'-memory' if store.scheme == 'memory' else ''}://{';'.join(store.hosts)}{path}"


def _in_query(text: str, backend: str, rest: str) -> NamespaceAddress:
    place, _, query = rest.partition("?")
    parameters = dict(parse_qsl(query))
    path = parameters.pop("namespace", "")
    if not path:
        raise ConfigurationError("?namespace=/some/path is missing")
    store = f"{backend}://{place}" + (f"?{urlencode(parameters)}" if parameters else "")
    parse_service_uri(store)
    return NamespaceAddress(text, backend, store, check_path(path))


def _in_tree(text: str, backend: str, rest: str) -> NamespaceAddress:
    servers, slash, path = rest.partition("/")
    path = check_path((slash + path).rstrip("/") or "(no path)")
    store = f"memory://{servers}" if backend == "memory" else f"zk+null://{servers.replace(',', ';')}{path}"
    parse_service_uri(store)
    return NamespaceAddress(text, backend, store, path)
