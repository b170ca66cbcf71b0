"""Pins a driver to one cluster, so that it neither trusts nor changes another cluster at the same address."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ...errors import NotInitialized, ServiceUnavailable

RESTORING = "restoring:"
"""Prefix of the placeholder that stands in for the instance id until a restore is complete."""


class ClusterMismatch(ServiceUnavailable):
    """The store does not hold the driver's cluster. Calls succeed again once that cluster's metadata is back."""


class ClusterMissing(ClusterMismatch, NotInitialized):
    """The metadata of the driver's cluster was removed from the store."""


class ClusterPin:
    """Remembers the first instance id that a driver saw. A ZooKeeper root without one counts as the empty id."""

    def __init__(self) -> None:
        self.instance_id: str | None = None
        self._replacing = False

    def check(self, found: str | None) -> None:
        """Raise `ClusterMismatch` unless `found`, the store's instance id (None: no cluster), is the pinned one."""
        if self._replacing or found == self.instance_id:
            return
        if found is None:
            raise ClusterMissing(
                f"the metadata of cluster {self.instance_id or '(no instance id)'} has been removed from the store; "
                "restore it with `bookkeeper metadata restore FILE`"
            )
        if found.startswith(RESTORING):
            raise ClusterMismatch(
                "a metadata restore is incomplete; if it was interrupted, run `bookkeeper metadata restore FILE` again"
            )
        if self.instance_id is not None:
            raise ClusterMismatch(
                f"the metadata store now has instance id {found or '(none)'}, but this process belongs to cluster "
                f"{self.instance_id or '(no instance id)'}; restore that cluster with `bookkeeper metadata restore "
                "FILE`, or restart this process if the cluster was replaced on purpose"
            )
        self.instance_id = found

    @contextmanager
    def replacing(self, found: str | None) -> Iterator[None]:
        """Suspend the check while this driver creates, formats, restores or removes the cluster; then drop the pin.

        Raises `ClusterMismatch` if `found`, the cluster about to be replaced, is not the pinned one.
        """
        if found is not None and self.instance_id is not None:
            self.check(found)
        self._replacing = True
        try:
            yield
        finally:
            self._replacing = False
            self.instance_id = None
