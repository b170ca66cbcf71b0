"""The state of the servers of a replicated metadata store. Only the etcd driver reports it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable


@dataclass(frozen=True, slots=True)
class Members:
    """The result of one check of the store's members."""

    is_run_by_nodes: bool = field(default=False, kw_only=True)
    """Whether nodes with join files manage the members."""
    addresses: tuple[str, ...] = field(default=(), kw_only=True, compare=False)
    """The addresses that were checked. If nodes manage the members, these are the voters."""
    voters: int | None = None
    """The number of voting members, or None if it is unknown."""
    failures: dict[str, str] = field(default_factory=dict)
    """The error of each address in the URI that does not serve this cluster's metadata."""
    unstarted: tuple[str, ...] = ()
    """The peer URLs of the voting members that were added, but have never started."""
    plaintext_peers: tuple[str, ...] = ()
    """The peer URLs without TLS, if this client uses TLS."""
    expiries: dict[str, int] = field(default_factory=dict)
    """When the certificate that each address presents expires, in ms since 1970."""
    unfit: dict[str, str] = field(default_factory=dict)
    """The reason of each running node that cannot run etcd, by machine."""


@runtime_checkable
class HasMembers(Protocol):
    """A metadata driver that can check its store's members."""

    async def check_members(self) -> Members:
        """Query every address in the URI. A failure is part of the result, and is not raised."""


@runtime_checkable
class HasNodes(Protocol):
    """A metadata driver whose store may be run by nodes with join files. Calls raise `MetadataError`."""

    async def is_run_by_nodes(self) -> bool:
        """Return whether this is such a cluster, whether or not its nodes run."""

    async def running_nodes(self) -> dict[str, int]:
        """Return the format level of each running node, by machine."""

    async def exclude_older_nodes(self) -> None:
        """Keep nodes of release 0.5.0 from starting their servers."""
