"""The registrations of the running brokers (spec broker §6.1)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ...errors import StreamMetadataError
from ...record_format import RecordFormat
from ..operations import Streams
from .errors import OldBrokerError
from .topic import DIRECTORY

SEQUENCE_DIGITS = 10

VERSION_FENCE = "this-namespace-needs-a-release-after-0.2.0"
"""An empty record among the registrations. Release 0.2.0 cannot parse it, and prints its name in the error."""

_FENCES = {
    1: (VERSION_FENCE, "0.2.0"),
    2: ("this-namespace-needs-a-release-after-0.3.0", "0.3.0 or older"),
    3: ("this-namespace-needs-a-release-after-0.4.0", "0.4.0 or older"),
    4: ("this-namespace-needs-a-release-after-0.5.0", "0.5.0 or older"),
}
"""For each feature level: the record that keeps brokers below it from starting, and their releases."""

FORMATS_LEVEL = 3
"""The feature level from which brokers read lists in parts."""

CONSUMER_PROTOCOL_LEVEL = 4

PARTITION_EPOCHS_LEVEL = 5

LEVEL = 5
"""The feature level that brokers of this release register (`Node.level`)."""


class Endpoint(NamedTuple):
    """The address that a broker advertises for one listener."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Node(NamedTuple):
    """A running broker."""

    id: int
    endpoints: dict[str, Endpoint]
    """By listener name."""
    path: str = ""
    """Its ephemeral record."""
    level: int = 0
    """0 for release 0.2.0, which has its own leader epoch and cannot read entries above 1 MiB. 1 for release 0.3.0,
    which lacks the address ranges and topic configurations of Kafka 4.4. 2 for release 0.4.0, whose leader epoch
    does not rise with a change of leader. 3 for release 0.5.0, which lacks the consumer group protocol. 4 for
    release 0.6.0, whose partitions share one leader epoch. Otherwise 5."""
    acls: bool = False
    """Whether it enforces ACLs."""
    tls: list[str] | None = None
    """The names of its listeners with TLS. Unknown below level 3."""

    @property
    def address(self) -> str:
        """The `HOST:PORT` of the broker's first listener."""
        return str(next(iter(self.endpoints.values())))

    def encode(self) -> bytes:
        return _FORMAT.encode(self)


_FORMAT = RecordFormat(
    Node, "broker registration", error=StreamMetadataError, optional=["level", "acls", "tls"], transient=["path"]
)


def age_rank(path: str) -> str:
    """Return a sort key that puts older broker registrations first."""
    return path[-SEQUENCE_DIGITS:]


async def read_brokers(namespace: Streams, known: Mapping[int, Node] | None = None) -> dict[int, Node]:
    """Return the running brokers by node id, oldest first. Pass an earlier result as `known` to save reads.

    If an id is registered twice, the older registration wins, unless both have the same address, as after a restart.
    """
    directory = f"{namespace.path}/{DIRECTORY}/brokers"
    listing = await namespace.context.tree.children(directory, fresh=True)
    names = sorted(listing.names if listing else (), key=age_rank)
    fences = {fence for fence, _ in _FENCES.values()}
    paths = [f"{directory}/{name}" for name in names if name not in fences]
    nodes = {node.path: node for node in (known or {}).values()}
    unknown = [path for path in paths if path not in nodes]
    for path, record in zip(unknown, await namespace.context.tree.get_many(unknown), strict=True):
        if record is not None:
            nodes[path] = _FORMAT.decode(record.data, path, path=path)
    brokers: dict[int, Node] = {}
    for node in filter(None, map(nodes.get, paths)):
        if brokers.get(node.id, node).endpoints == node.endpoints:
            brokers.pop(node.id, None)
            brokers[node.id] = node
    return brokers


async def old_brokers(namespace: Streams, level: int = 1) -> list[Node]:
    """Return the registered brokers below a feature level; by default, those of release 0.2.0."""
    return [node for node in (await read_brokers(namespace)).values() if node.level < level]


async def lowest_level(namespace: Streams) -> int:
    """Return the feature level that all registered brokers have."""
    return min((node.level for node in (await read_brokers(namespace)).values()), default=LEVEL)


async def exclude_old_brokers(namespace: Streams, feature: str, level: int = 1, *, dry_run: bool = False) -> None:
    """Permanently keep brokers below a feature level from starting, before enabling a feature that they lack.

    Idempotent. Raises `OldBrokerError` while one is registered (spec broker §6.4). With `dry_run`, only checks that.
    """
    fence, releases = _FENCES[level]
    if not (old := await old_brokers(namespace, level)) and not dry_run:
        await namespace.context.tree.make(f"{namespace.path}/{DIRECTORY}/brokers/{fence}")
        old = await old_brokers(namespace, level)  # one may have registered in between
    if old:
        raise OldBrokerError(
            f"{feature} cannot be enabled while a broker of release {releases} is registered: upgrade or stop "
            + ", ".join(node.address for node in old)
        )
