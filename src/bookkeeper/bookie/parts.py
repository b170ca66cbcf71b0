"""Builds a bookie's components and connects them, without starting them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from ..config import ServerConfiguration
from ..metadata.api import MetadataDriver
from ..runtime import Runtime, TaskScope
from .checked_ledgers import CheckedLedgers
from .checkpoint import Checkpointer
from .deleted_fences import DeletedFences
from .file_names import current, mark_name
from .host.directories import Directories
from .host.disks import DiskMonitor, journal_bytes
from .host.exit_code import ExitCode
from .host.failures import DirectoryError, is_disk_error
from .host.generations import Generations
from .host.identity import Identity
from .host.mode import BookieState
from .host.stalls import StallWatch
from .journal.journal import Journal
from .journal.journals import Journals
from .journal.last_mark import MarkFiles
from .ledgers import LedgerTable
from .memory_budget import memory_budget
from .server.context import Context
from .server.service import RequestService
from .stats import BookieStats
from .storage.engines import create_storage
from .storage.gc.store_guard import StoreGuard
from .storage.storage import LedgerStorage
from .tier.context import TierParts
from .tier.downloads import Downloads
from .tier.link import BucketLink
from .tier.records import TierRecords

Fail = Callable[[ExitCode, BaseException], None]
"""A callback that stops the bookie because of a fatal error."""

DOWNLOAD_SHARE = 8
"""Downloads from the bucket get this part of the memory budget, which the default caches and requests leave free."""


@dataclass(frozen=True, slots=True)
class Parts:
    """The components of one bookie, such as its storage and journals. The bookie closes them when it shuts down."""

    driver: MetadataDriver
    identity: Identity
    stats: BookieStats
    scope: TaskScope
    """The scope of the bookie's background tasks, which shutdown cancels."""
    disks: DiskMonitor
    state: BookieState
    storage: LedgerStorage
    journals: Journals
    checkpointer: Checkpointer
    ledgers: LedgerTable
    service: RequestService
    store_guard: StoreGuard
    generations: Generations
    stalls: StallWatch
    deleted_fences: DeletedFences
    checked_ledgers: CheckedLedgers
    bucket_link: BucketLink
    tier_records: TierRecords
    downloads: Downloads


def build(
    runtime: Runtime,
    config: ServerConfiguration,
    directories: Directories,
    driver: MetadataDriver,
    identity: Identity,
    instance_id: str,
    checked_ledgers: CheckedLedgers,
    fail: Fail,
) -> Parts:
    """Build a bookie's components. Blocks. `driver` must be open. Raises `ConfigurationError` if the storage engine's
    settings conflict with each other or with the files on disk."""

    def failed(error: BaseException) -> None:
        fail(ExitCode.BOOKIE_EXCEPTION, error)

    storage = create_storage(runtime, config)
    storage.set_failure_listener(failed)
    disks = DiskMonitor(runtime, config, directories)
    state = BookieState(runtime, config, identity.bookie_id, directories.ledger, fail)
    state.on_no_space = disks.no_space
    journals = build_journals(runtime, config, directories, disks, failed)
    checkpointer = Checkpointer(
        runtime,
        config.flushInterval / 1000,
        list(journals),
        storage,
        on_disks_full=lambda: state.no_space("a checkpoint could not be completed"),
        on_fatal=failed,
    )
    stats = BookieStats()
    ledgers = LedgerTable(runtime, storage, config.ledgerHandleCacheSize)
    own, paths = identity.bookie_id, [current(root) for root in directories.ledger]
    link = BucketLink(runtime, driver, directories, instance_id)
    guard = StoreGuard(
        runtime, driver, own, paths, storage.ledger_set, ledgers.fence_orphan, storage.has_entries, link.awaits_import
    )
    records = TierRecords(runtime, link, driver.ledgers, storage, guard)
    downloads = Downloads(runtime, link, stats.tier, memory_budget(runtime, config) // DOWNLOAD_SHARE)
    deleted = DeletedFences(runtime, [*dict.fromkeys([*paths, *map(current, directories.journal)])], ledgers)
    storage.use_metadata(driver, identity.bookie_id, guard.allows_deletion, guard.keeps, deleted.save)
    context = Context(runtime, config, storage, journals, ledgers, state, stats, link, records, downloads, failed)
    service = RequestService(context, disks, checkpointer.flush)
    scope = TaskScope(runtime, "bookie", lambda _, error: failed(error))
    generations = Generations(runtime, driver, own, directories, storage.name)
    pending = {root: journal.pending_io for root, journal in zip(directories.journal, journals, strict=True)}
    stalls = StallWatch(runtime, config, directories, pending, storage.cache_is_full, state.on_stall, failed)
    return Parts(
        driver, identity, stats, scope, disks, state, storage, journals, checkpointer, ledgers, service, guard,
        generations, stalls, deleted, checked_ledgers, link, records, downloads,
    )  # fmt: skip


def tier_parts(runtime: Runtime, directories: Directories, parts: Parts) -> TierParts:
    return TierParts(
        runtime=runtime,
        bookie_id=parts.identity.bookie_id,
        directories=directories,
        driver=parts.driver,
        scope=parts.scope,
        stats=parts.stats.tier,
        disks=parts.disks,
        state=parts.state,
        storage=parts.storage,
        ledgers=parts.ledgers,
        store_guard=parts.store_guard,
        bucket_link=parts.bucket_link,
        tier_records=parts.tier_records,
        downloads=parts.downloads,
    )


def build_journals(
    runtime: Runtime,
    config: ServerConfiguration,
    directories: Directories,
    disks: DiskMonitor,
    failed: Callable[[BaseException], None],
) -> Journals:
    """Create one journal per journal directory. Each journal triggers disk space checks as it grows."""
    roots = directories.journal
    ledger_paths = [current(root) for root in directories.ledger]
    journals = []
    for index, root in enumerate(roots):
        marks = MarkFiles(runtime.files, ledger_paths, mark_name(index, len(roots)))
        journal = Journal(runtime, config, index, current(root), marks, partial(_journal_failed, root, failed))
        journal.growth.watch(journal_bytes(config) // 2, disks.check_soon)
        journals.append(journal)
    return Journals(journals)


def _journal_failed(root: str, failed: Callable[[BaseException], None], error: BaseException) -> None:
    if is_disk_error(error):
        cause, error = error, DirectoryError([root], str(error))
        error.__cause__ = cause
    failed(error)
