"""The space of a metadata store that has a quota. Only the etcd driver reports it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, runtime_checkable

FILLING = 0.7
"""The share of the quota from which `doctor` warns, as does the alert in deploy/monitoring."""


@dataclass(frozen=True, slots=True)
class Space:
    """The database of one member, in bytes."""

    url: str
    size: int
    """The size of the file, which the quota limits. Only defragmentation shrinks it."""
    in_use: int
    """The part of `size` that holds current and old versions."""
    quota: int
    quota_known: bool = True
    """False if the member does not reveal its quota, and etcd's default is assumed."""
    alarms: tuple[str, ...] = ()
    """The alarms of the whole cluster, such as `NOSPACE`."""
    revision: int = 0

    @property
    def share(self) -> float:
        return self.size / self.quota

    @property
    def needs_action(self) -> bool:
        return self.share >= FILLING or bool(self.alarms)


@dataclass(frozen=True, slots=True)
class Usage:
    """An estimate of the current keys and values in a store."""

    users: tuple[tuple[str, int], ...] = ()
    """The name and bytes of each group of keys, largest first."""
    complete: bool = True


@runtime_checkable
class HasQuota(Protocol):
    """A metadata driver that can measure its store. The calls work on a full store, and raise no error of it."""

    async def check_space(self) -> list[Space]:
        """Return the space of each address in the URI that responds."""

    async def estimate_usage(self) -> Usage:
        """Sample the keys, for a bounded time."""
