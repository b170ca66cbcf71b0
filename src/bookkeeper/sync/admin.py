"""The blocking wrappers of `Admin` and its groups of operations."""

from __future__ import annotations

import contextlib

from .. import Admin as AsyncAdmin
from .. import connect_admin as open_admin
from ..client.arguments import wrong_type
from ..config import ServerConfiguration
from ..errors import ClientClosedError
from ..runtime import Runtime
from ..runtime.loop_thread import LoopThread
from ..security.profiles import ProfilePath
from .blocking import Blocking, ClosedAtExit
from .client import BookKeeper
from .derived import AdminCalls, Bookies, Cluster, Ledgers, Losses, LowLevel, Quotas, Rebalancing, Repairs, Tier


def connect_admin(
    uri: str | None = None,
    *,
    profile: ProfilePath | None = None,
    config: ServerConfiguration | None = None,
    metadata_only: bool = False,
    runtime: Runtime | None = None,
    timeout: float | None = None,
) -> Admin:
    """Connect to a cluster as its administrator. Use the result in a `with` block, or call `close`.

    Arguments and errors are those of `bookkeeper.connect_admin`. Raises `TimeoutError` after `timeout` seconds.
    """
    opening = open_admin(uri, profile=profile, config=config, metadata_only=metadata_only, runtime=runtime)
    thread, admin = LoopThread("bookkeeper-sync"), Admin.__new__(Admin)
    try:
        admin._wrap(Blocking(thread)._call(opening, timeout), thread, None)
    except BaseException:
        thread.stop()
        raise
    return admin


class Admin(ClosedAtExit, AdminCalls):
    """The blocking equivalent of `bookkeeper.Admin`. Create one with `connect_admin`, or from a blocking client.

    Every operation also accepts `timeout`, in seconds. A timeout or Ctrl-C cancels it, and it can then be run again. A
    `progress` callback runs on the client's thread, so it must not block or call this API.
    """

    _target: AsyncAdmin

    def __init__(self, client: BookKeeper, *, config: ServerConfiguration | None = None) -> None:
        """Use a connected client, which stays the caller's to close."""
        if not isinstance(client, BookKeeper):
            wrong_type("the client", "a BookKeeper from bookkeeper.sync.connect", client)
        self._wrap(AsyncAdmin(client._client, config=config), client._thread, client)

    def _wrap(self, admin: AsyncAdmin, thread: LoopThread, borrowed: BookKeeper | None) -> None:
        super().__init__(admin, thread)
        self._borrowed = borrowed
        self.bookies = Bookies(admin.bookies, thread)
        """Lists, assigns, drains and decommissions bookies."""
        self.repair = Repairs(admin.repair, thread)
        """Controls autorecovery, and re-replicates a bookie's data manually."""
        self.rebalancing = Rebalancing(admin.rebalancing, thread)
        """Evens out the disk usage of the bookies."""
        self.losses = Losses(admin.losses, thread)
        """Finds ledgers that cannot be repaired, and accepts their data loss."""
        self.ledgers = Ledgers(admin.ledgers, thread)
        """Lists, diagnoses and deletes ledgers without their passwords."""
        self.cluster = Cluster(admin.cluster, thread)
        """Identifies, creates and tests the cluster."""
        self.quotas = Quotas(admin.quotas, thread)
        """Limits the rates of Kafka clients."""
        self.tier = Tier(admin.tier, thread)
        """Moves closed ledgers to a bucket in object storage, and back."""
        self.low_level = LowLevel(admin.low_level, thread)
        """Edits cookies and other raw metadata, as Java's admin shell does."""

    def __repr__(self) -> str:
        return repr(self._target)

    @property
    def client(self) -> BookKeeper:
        """The client through which this object reaches the cluster."""
        return self._borrowed or BookKeeper(self._target.client, self._thread)

    def close(self, *, timeout: float | None = None) -> None:
        """Close the connections that `connect_admin` opened. Idempotent."""
        self._may_wait()
        if self._borrowed is None:
            with contextlib.suppress(ClientClosedError):  # it is closed already
                self._call_started(self._target.close(), timeout)
            self._thread.stop()
