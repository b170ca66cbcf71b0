"""The blocking methods of `Admin` that are derived from asyncio ones. The public classes inherit them.

Type checkers and the API reference read `derived.pyi`, which `make docs` generates from this file.
"""

from .. import Admin as AsyncAdmin
from ..administration.bookies import Bookies as AsyncBookies
from ..administration.cluster import Cluster as AsyncCluster
from ..administration.ledgers import Ledgers as AsyncLedgers
from ..administration.losses import Losses as AsyncLosses
from ..administration.low_level import LowLevel as AsyncLowLevel
from ..administration.quotas import Quotas as AsyncQuotas
from ..administration.rebalancing import Rebalancing as AsyncRebalancing
from ..administration.repair import Repairs as AsyncRepairs
from ..administration.tier import Tier as AsyncTier
from .operations import Operations, blocking, iterating


class AdminCalls(Operations):
    backup = blocking(AsyncAdmin.backup)
    plan_restore = blocking(AsyncAdmin.plan_restore)
    restore = blocking(AsyncAdmin.restore)
    roll_forward = blocking(AsyncAdmin.roll_forward)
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
    upgrade = blocking(AsyncCluster.upgrade)
    test = blocking(AsyncCluster.test)


class Tier(Operations):
    """The blocking equivalent of `Admin.tier`. Each call also accepts `timeout`."""

    status = blocking(AsyncTier.status)
    topics_kept_local = blocking(AsyncTier.topics_kept_local)
    enable = blocking(AsyncTier.enable)
    flush = blocking(AsyncTier.flush)
    verify = blocking(AsyncTier.verify)
    claim = blocking(AsyncTier.claim)
    disable = blocking(AsyncTier.disable)


class Quotas(Operations):
    """The blocking equivalent of `Admin.quotas`. Each call also accepts `timeout`."""

    list = blocking(AsyncQuotas.list)
    set = blocking(AsyncQuotas.set)
    delete = blocking(AsyncQuotas.delete)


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
