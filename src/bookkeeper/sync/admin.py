"""The blocking wrappers of `Admin` and its groups of operations."""

from __future__ import annotations

import contextlib

from .. import Admin as AsyncAdmin
from .. import connect_admin as open_admin
from ..administration.bookies import Bookies as AsyncBookies
from ..administration.cluster import Cluster as AsyncCluster
from ..administration.ledgers import Ledgers as AsyncLedgers
from ..administration.losses import Losses as AsyncLosses
from ..administration.low_level import LowLevel as AsyncLowLevel
from ..administration.rebalancing import Rebalancing as AsyncRebalancing
from ..administration.repair import Repairs as AsyncRepairs
from ..client.arguments import wrong_type
from ..config import ServerConfiguration
from ..errors import ClientClosedError
from ..runtime import Runtime
from ..runtime.loop_thread import LoopThread
from .blocking import Blocking, ClosedAtExit
from .client import BookKeeper
from .operations import Operations, blocking, iterating


def connect_admin(
    uri: str | None = None,
    *,
    config: ServerConfiguration | None = None,
    metadata_only: bool = False,
    runtime: Runtime | None = None,
    timeout: float | None = None,
) -> Admin:
    """Connect to a cluster as its administrator. Use the result in a `with` block, or call `close`.

    Arguments and errors are those of `bookkeeper.connect_admin`. Raises `TimeoutError` after `timeout` seconds.
    """
    opening = open_admin(uri, config=config, metadata_only=metadata_only, runtime=runtime)
    thread, admin = LoopThread("bookkeeper-sync"), Admin.__new__(Admin)
    try:
        admin._wrap(Blocking(thread)._call(opening, timeout), thread, None)
    except BaseException:
        thread.stop()
        raise
    return admin


class Admin(ClosedAtExit, Operations):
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

    backup = blocking(AsyncAdmin.backup)
    plan_restore = blocking(AsyncAdmin.plan_restore)
    restore = blocking(AsyncAdmin.restore)
    plan_resume_gc = blocking(AsyncAdmin.plan_resume_gc)
    resume_gc = blocking(AsyncAdmin.resume_gc)
    diagnose = blocking(AsyncAdmin.diagnose)


class Bookies(Operations):
    """The blocking equivalent of `Admin.bookies`. Each call also accepts `timeout`."""

    list = blocking(AsyncBookies.list)
    ids = blocking(AsyncBookies.ids)
    endpoints = blocking(AsyncBookies.endpoints)
    address = blocking(AsyncBookies.address)
    wait_writable = blocking(AsyncBookies.wait_writable)
    test = blocking(AsyncBookies.test)
    assignments = blocking(AsyncBookies.assignments)
    assign = blocking(AsyncBookies.assign)
    set_read_only = blocking(AsyncBookies.set_read_only)
    change_settings = blocking(AsyncBookies.change_settings)
    drain = blocking(AsyncBookies.drain)
    decommission = blocking(AsyncBookies.decommission)


class Repairs(Operations):
    """The blocking equivalent of `Admin.repair`. Each call also accepts `timeout`."""

    status = blocking(AsyncRepairs.status)
    is_paused = blocking(AsyncRepairs.is_paused)
    pause = blocking(AsyncRepairs.pause)
    resume = blocking(AsyncRepairs.resume)
    auditor = blocking(AsyncRepairs.auditor)
    audit = blocking(AsyncRepairs.audit)
    delay = blocking(AsyncRepairs.delay)
    set_delay = blocking(AsyncRepairs.set_delay)
    under_replicated = blocking(AsyncRepairs.under_replicated)
    mark_of = blocking(AsyncRepairs.mark_of)
    affected_ledgers = blocking(AsyncRepairs.affected_ledgers)
    recover = blocking(AsyncRepairs.recover)


class Rebalancing(Operations):
    """The blocking equivalent of `Admin.rebalancing`. Each call also accepts `timeout`."""

    plan = blocking(AsyncRebalancing.plan)
    run = blocking(AsyncRebalancing.run)


class Losses(Operations):
    """The blocking equivalent of `Admin.losses`. Each call also accepts `timeout`."""

    plan = blocking(AsyncLosses.plan)
    accept = blocking(AsyncLosses.accept)


class Ledgers(Operations):
    """The blocking equivalent of `Admin.ledgers`. Each call also accepts `timeout`."""

    scan = iterating(AsyncLedgers.scan)
    metadata = blocking(AsyncLedgers.metadata)
    why = blocking(AsyncLedgers.why)
    plan_delete = blocking(AsyncLedgers.plan_delete)
    delete = blocking(AsyncLedgers.delete)


class Cluster(Operations):
    """The blocking equivalent of `Admin.cluster`. Each call also accepts `timeout`."""

    identity = blocking(AsyncCluster.identity)
    is_available = blocking(AsyncCluster.is_available)
    status = blocking(AsyncCluster.status)
    create = blocking(AsyncCluster.create)
    test = blocking(AsyncCluster.test)


class LowLevel(Operations):
    """The blocking equivalent of `Admin.low_level`. Each call also accepts `timeout`."""

    read_cookie = blocking(AsyncLowLevel.read_cookie)
    write_cookie = blocking(AsyncLowLevel.write_cookie)
    delete_cookie = blocking(AsyncLowLevel.delete_cookie)
    format = blocking(AsyncLowLevel.format)
    remove_cluster = blocking(AsyncLowLevel.remove_cluster)
    force_checks = blocking(AsyncLowLevel.force_checks)
    write_ledger_metadata = blocking(AsyncLowLevel.write_ledger_metadata)
    close_unrecoverable = blocking(AsyncLowLevel.close_unrecoverable)
    rename_bookie = blocking(AsyncLowLevel.rename_bookie)
