"""The registrations of a namespace's running brokers (spec broker §6.1)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..errors import StreamMetadataError
from ..metadata.tree import RecordTree
from ..record_format import RecordFormat
from .catalog import layout

SEQUENCE_DIGITS = 10

LEVEL = 5
"""What a broker of release 0.7.0 or later registers. Release 0.7.0 turns features off beside a lower level."""

EXCLUSION_PREFIX = "this-namespace-needs-a-release-after-"
"""Starts the name of an empty record among the registrations, and is followed by a release's number. Brokers up to that
release cannot parse the record, so they fail to start, and print its name."""

EXCLUSION = f"{EXCLUSION_PREFIX}0.6.0"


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
    """`LEVEL`, or less for a broker of release 0.6.0 or earlier."""
    acls: bool = False
    """Whether it enforces ACLs."""
    tls: list[str] | None = None
    """The names of its listeners with TLS. None up to release 0.4.0."""
    machine: str | None = None
    """Its `machineId`, if it has one."""

    @property
    def address(self) -> str:
        """The `HOST:PORT` of the broker's first listener."""
        return str(next(iter(self.endpoints.values())))

    def encode(self) -> bytes:
        return _FORMAT.encode(self)


_FORMAT = RecordFormat(
    Node,
    "broker registration",
    error=StreamMetadataError,
    optional=["level", "acls", "tls", "machine"],
    transient=["path"],
)


def age_rank(path: str) -> str:
    """Return a sort key that puts older broker registrations first."""
    return path[-SEQUENCE_DIGITS:]


def brokers_directory(namespace: str) -> str:
    return f"{layout.KAFKA.below(namespace)}/brokers"


async def registered_brokers(
    tree: RecordTree, namespace: str, known: Mapping[int, Node] | None = None
) -> dict[int, Node]:
    """Return the running brokers by node id, oldest first. `known` is an earlier result, which saves reads.

    If an id is registered twice, the older registration wins, unless both have the same address, as after a restart.
    """
    directory = brokers_directory(namespace)
    listing = await tree.children(directory, fresh=True)
    names = sorted(listing.names if listing else (), key=age_rank)
    paths = [f"{directory}/{name}" for name in names if not name.startswith(EXCLUSION_PREFIX)]
    nodes = {node.path: node for node in (known or {}).values()}
    unknown = [path for path in paths if path not in nodes]
    for path, record in zip(unknown, await tree.get_many(unknown), strict=True):
        if record is not None:
            nodes[path] = _FORMAT.decode(record.data, path, path=path)
    brokers: dict[int, Node] = {}
    for node in filter(None, map(nodes.get, paths)):
        if brokers.get(node.id, node).endpoints == node.endpoints:
            brokers.pop(node.id, None)
            brokers[node.id] = node
    return brokers
