"""The blocking methods that are derived from asyncio ones. The public classes inherit them.

Type checkers and the API reference read `derived.pyi`, which `make docs` generates from this file.
"""

from .. import Admin as AsyncAdmin
from .. import BookKeeper as AsyncBookKeeper
from .. import LedgerWriter as AsyncLedgerWriter
from .. import Namespace as AsyncNamespace
from .. import StagedSegment as AsyncStagedSegment
from .. import Staging as AsyncStaging
from .. import StreamReader as AsyncStreamReader
from .. import StreamWriter as AsyncStreamWriter
from .. import Subscriptions as AsyncSubscriptions
from ..administration.bookies import Bookies as AsyncBookies
from ..administration.cluster import Cluster as AsyncCluster
from ..administration.ledgers import Ledgers as AsyncLedgers
from ..administration.losses import Losses as AsyncLosses
from ..administration.low_level import LowLevel as AsyncLowLevel
from ..administration.rebalancing import Rebalancing as AsyncRebalancing
from ..administration.repair import Repairs as AsyncRepairs
from ..client.readable import ReadableLedger as AsyncReadableLedger
from .operations import Operations, Wrapper, blocking, iterating


class BookKeeperCalls(Wrapper):
    create_ledger = blocking(AsyncBookKeeper.create_ledger, via="_open_writer")
    create_ledger_adv = blocking(AsyncBookKeeper.create_ledger_adv, via="_open_adv_writer")
    reserve_ledger = blocking(AsyncBookKeeper.reserve_ledger)
    claim_ledger = blocking(AsyncBookKeeper.claim_ledger, via="_open_writer")
    recover_ledger = blocking(AsyncBookKeeper.recover_ledger, via="_open_reader")
    delete_ledger = blocking(AsyncBookKeeper.delete_ledger)
    list_ledgers = iterating(AsyncBookKeeper.list_ledgers)
    get_ledger_metadata = blocking(AsyncBookKeeper.get_ledger_metadata)
    get_versioned_metadata = blocking(AsyncBookKeeper.get_versioned_metadata)
    is_closed = blocking(AsyncBookKeeper.is_closed)
    writable_bookies = blocking(AsyncBookKeeper.writable_bookies)
    readonly_bookies = blocking(AsyncBookKeeper.readonly_bookies)
    all_bookies = blocking(AsyncBookKeeper.all_bookies)
    bookie_space = blocking(AsyncBookKeeper.bookie_space)
    check_bookie = blocking(AsyncBookKeeper.check_bookie)
    bookie_info = blocking(AsyncBookKeeper.bookie_info)
    list_entries_of = blocking(AsyncBookKeeper.list_entries_of)
    metadata_service_available = blocking(AsyncBookKeeper.metadata_service_available)


class ReadableCalls(Wrapper):
    read = blocking(AsyncReadableLedger.read)
    read_entry = blocking(AsyncReadableLedger.read_entry)
    read_entries = blocking(AsyncReadableLedger.read_entries)
    read_last_entry = blocking(AsyncReadableLedger.read_last_entry)
    read_unconfirmed = blocking(AsyncReadableLedger.read_unconfirmed)
    batch_read = blocking(AsyncReadableLedger.batch_read)
    batch_read_unconfirmed = blocking(AsyncReadableLedger.batch_read_unconfirmed)
    entries = iterating(AsyncReadableLedger.entries)
    read_arrow = iterating(AsyncReadableLedger.read_arrow)
    tail = iterating(AsyncReadableLedger.tail)
    read_last_add_confirmed = blocking(AsyncReadableLedger.read_last_add_confirmed)
    try_read_last_add_confirmed = blocking(AsyncReadableLedger.try_read_last_add_confirmed)
    read_explicit_last_add_confirmed = blocking(AsyncReadableLedger.read_explicit_last_add_confirmed)
    refresh_metadata = blocking(AsyncReadableLedger.refresh_metadata)


class WriterCalls(Wrapper):
    force = blocking(AsyncLedgerWriter.force)


class NamespaceCalls(Wrapper):
    create = blocking(AsyncNamespace.create, doc="Create a stream; with `columns`, a typed one.")
    add_columns = blocking(AsyncNamespace.add_columns)
    exists = blocking(AsyncNamespace.exists)
    delete = blocking(AsyncNamespace.delete)
    rename = blocking(AsyncNamespace.rename)
    first = blocking(AsyncNamespace.first)
    last = blocking(AsyncNamespace.last)
    count = blocking(AsyncNamespace.count)
    lag = blocking(AsyncNamespace.lag)
    position_for = blocking(AsyncNamespace.position_for)
    verify = iterating(AsyncNamespace.verify)
    recover = blocking(AsyncNamespace.recover)
    recover_abandoned = blocking(AsyncNamespace.recover_abandoned)
    maintain = blocking(AsyncNamespace.maintain)
    run_maintenance = blocking(AsyncNamespace.run_maintenance)
    truncate = blocking(AsyncNamespace.truncate)
    purge = blocking(AsyncNamespace.purge)
    enable_merging = blocking(
        AsyncNamespace.enable_merging,
        doc="Allow this namespace's streams to merge small segments, which releases up to 0.3.0 cannot read.",
    )
    compact = blocking(AsyncNamespace.compact)
    seal = blocking(AsyncNamespace.seal)
    stage = blocking(AsyncNamespace.stage, via="_open_staging")
    give_up_staging = blocking(AsyncNamespace.give_up_staging)
    last_published = blocking(AsyncNamespace.last_published)
    sinks = iterating(AsyncNamespace.sinks)
    delete_sink = blocking(AsyncNamespace.delete_sink)
    join_staging = blocking(AsyncNamespace.join_staging, via="_open_staging")
    collect_staged = blocking(AsyncNamespace.collect_staged)
    policy = blocking(AsyncNamespace.policy)
    codec = blocking(AsyncNamespace.codec)
    schema = blocking(AsyncNamespace.schema)
    set_policy = blocking(AsyncNamespace.set_policy)
    info = blocking(AsyncNamespace.info)
    list = iterating(AsyncNamespace.list)
    watch = iterating(AsyncNamespace.watch)
    watch_segments = iterating(AsyncNamespace.watch_segments)
    unbind = blocking(AsyncNamespace.unbind)
    open_writer = blocking(
        AsyncNamespace.open_writer, via="_open_writer", doc="Become the exclusive writer of a stream."
    )
    open_reader = blocking(
        AsyncNamespace.open_reader, via="_open_reader", doc="Open a reader. The start is resolved before this returns."
    )


class SubscriptionsCalls(Wrapper):
    get = blocking(AsyncSubscriptions.get)
    list = blocking(AsyncSubscriptions.list)
    commit = blocking(AsyncSubscriptions.commit)
    delete = blocking(AsyncSubscriptions.delete)


class StreamWriterCalls(Wrapper):
    confirm_ownership = blocking(
        AsyncStreamWriter.confirm_ownership,
        doc="Prove that no other writer had opened the stream when this call began, or raise `NotOwnerError`.",
    )
    ownership_lost = blocking(AsyncStreamWriter.ownership_lost)
    lock_requested = blocking(AsyncStreamWriter.lock_requested)
    flush = blocking(AsyncStreamWriter.flush, via="_after_posts")
    roll = blocking(AsyncStreamWriter.roll, via="_after_posts")


class StagingCalls(Wrapper):
    open_segment = blocking(AsyncStaging.open_segment, via="_open_segment")
    merge = blocking(AsyncStaging.merge)
    beat = blocking(AsyncStaging.beat)


class StagedSegmentCalls(Wrapper):
    append_batch = blocking(AsyncStagedSegment.append_batch)
    finish = blocking(AsyncStagedSegment.finish)
    abort = blocking(AsyncStagedSegment.abort)


class StreamReaderCalls(Wrapper):
    ack = blocking(
        AsyncStreamReader.ack,
        doc="Store where the subscriber resumes: at a position, after a record, or by default where the reader is.",
    )
    locate = blocking(AsyncStreamReader.locate)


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
