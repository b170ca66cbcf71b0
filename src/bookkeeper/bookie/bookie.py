"""Starts and stops a bookie (spec bookie-server §1).

`life` defines the phases, `parts` builds the components, and `shutdown` closes them.

Startup first runs the checks that can reject it: settings, directories, identity, cookies and mounts. The port is bound
before journal replay, so that a second process fails early; connections are dropped until the bookie is ready. After
replay the bookie checkpoints, writes the DIRTY marker, starts serving, and only then registers, so that no client is
sent to a bookie that would reject it (spec item G20). If entries may have been lost, the affected ledgers are put in
limbo before serving and refilled in the background (`repair`).

A failure of the storage or a disk, or the loss of the bookie id to another process, stops the bookie. After a disk
error it may be `restartable`: its successor waits for the disk, and replaces the directories that keep failing if
other bookies can refill them (`host.substitutes`). It is also `restartable` when such a disk returns
(`returned_disks`). A failed journal makes it read-only until the disk works again, and `restartable` then.

`wait_stopped` returns in bounded time even if a disk call hangs. In that case `hangs` is set and the caller must exit
the process, which is as safe as a crash.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

from .. import compiled
from ..config import ServerConfiguration
from ..errors import ConfigurationError, NoWritableLedgerDirError
from ..metadata import open_driver
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords, directory_of
from ..metadata.cluster_state.session_record import SessionRecord
from ..metadata.uri import configured_service_uri
from ..protocol.identity import BookieIdentity
from ..runtime import Runtime, ServiceListener, SocketOptions
from ..security.settings import BookieSecurity, ClientSecurity
from ..security.tls import TlsContext, expiries
from ..types import BookieId
from ..version import __version__
from .checked_ledgers import CheckedLedgers
from .disk_failures import MAX_RESTARTS, DiskFailures, ledgers_in
from .file_names import current
from .host import dirty, fence_marker, inodes, substitutes
from .host.cookies import Stamp, check_cookies
from .host.directories import Directories
from .host.disk_report import publish_reports
from .host.exit_code import ExitCode
from .host.failures import DirectoryError
from .host.health import LISTED_LEDGERS, Health
from .host.identity import AddressLookupError, Identity, identify, registration
from .host.machine import file_systems, keep_machine_recorded
from .host.mode import BookieState
from .host.mounts import check_mounts
from .host.substitutes import Substitutes
from .host.validate import check_user, validate, warn
from .journal.apply import RecordApplier
from .journal.journals import Journals
from .journal.replay import Damage
from .life import ENDS, SERVES, Life, Phase
from .live_settings import LiveSettings
from .parts import Parts, build, tier_parts
from .reclaim import SpaceReclaimer
from .reconfiguration import follow_settings
from .repair.aliases import Aliases
from .repair.former_disks import forget_replacements, record_replacement
from .repair.lost_files import damaged_indexes, emptied_directories, reconcile_indexes
from .repair.missed import MissedEntries
from .repair.peers import OpenPeers
from .repair.protection import protect
from .repair.refill import run_refill
from .repair.repairer import RepairContext, Repairer
from .repair.scrubber import Scrubber, scrubbing_enabled
from .repair.substitution import SubstitutionCheck
from .repair.takeover import IndexCheck, record_takeover
from .repair.unnoticed import UnnoticedGaps
from .repair.unreadable_files import discard_unreadable
from .returned_disks import ReturnedDisks, TakeBacks
from .server.connection import Connection
from .server.service import RequestService
from .shutdown import Shutdown, is_explained
from .stats import BookieStats
from .storage.engines import DB
from .storage.storage import LedgerStorage
from .tier.service import TierService

__all__ = ["Bookie", "ExitCode"]

log = logging.getLogger(__name__)

HEALTH_SECONDS = 1.0


def _client_tls(config: ServerConfiguration) -> TlsContext | None:
    """The TLS context for the bookie's outgoing connections; None unless they use their own, valid key store."""
    settings = config.system_client_settings()
    if settings.clientKeyStore in (None, "", config.tlsKeyStore):
        return None
    try:
        return ClientSecurity(settings).tls
    except ConfigurationError:
        return None  # the client reports it when it is needed


def _written(parts: Parts) -> object:
    """A value that changes whenever the bookie accepts or checkpoints a write."""
    return parts.stats.ADD_ENTRY.succeeded, [
        (journal.mark(), journal.retention.persisted) for journal in parts.journals
    ]


class Bookie:
    """One bookie. Call `start`, then `wait_stopped`; `stop` shuts it down cleanly."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        driver: MetadataDriver | None = None,
        open_peers: OpenPeers | None = None,
        predecessor: Bookie | None = None,
    ) -> None:
        """Create a bookie without starting it.

        `driver` is an open metadata driver that the caller closes. By default the bookie opens its own.
        `open_peers` opens the client that restores lost or damaged entries from other bookies. Without it, entries are
        not restored, and `dataIntegrityChecking` must be off.
        `predecessor` is the stopped, `restartable` bookie that this one replaces. It must have the same settings.
        """
        assert predecessor is None or predecessor.restartable
        self._restarts: list[float] = (
            [] if predecessor is None else [*predecessor._restarts[-MAX_RESTARTS:], runtime.now()]
        )
        if predecessor is not None:
            runtime.unfreeze_memory()  # otherwise its caches would never be freed
        self._restartable = False
        self._set_read_only = predecessor is not None and predecessor.state.manual
        self._disk_failures: DiskFailures | None = None
        self.substitutes: Substitutes = {}
        self._replaced: dict[str, str] = {}  # the substitutes of this start, each with the directory before it
        self._returned_disks: ReturnedDisks | None = None
        self._take_backs: TakeBacks = predecessor._take_backs if predecessor else TakeBacks(runtime, config)
        self._runtime, self._config = runtime, config
        self._given_driver = driver
        assert open_peers is not None or not config.dataIntegrityChecking, "dataIntegrityChecking needs open_peers"
        self._open_peers = open_peers
        self._own_driver: MetadataDriver | None = None
        self._directories = Directories.of(config)
        self._life = Life()
        self._instance_id = ""
        self._stamp: Stamp | None = None  # set if cookies are missing, which suggests lost data
        self._mixed: list[str] = []  # directories that hold ledgers of other directories too
        self._emptied: list[str] = []
        self._rolled_back: list[str] = []
        self._parts: Parts | None = None  # built during STARTING, once the bookie id is known
        self._listener: ServiceListener | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._ended: asyncio.Future[ExitCode] | None = None
        self._unrestored: list[int] = []
        self._repairer: Repairer | None = None
        self.settings: LiveSettings = LiveSettings(config, predecessor.settings if predecessor else None)
        self.tls_contexts: list[TlsContext] = []
        """The TLS contexts whose certificate expiry `health` reports."""
        self.hangs = False
        """Whether shutdown timed out on a hung disk or thread. If so, the caller must exit the process."""

    # --- available after `start` ---

    @property
    def parts(self) -> Parts:
        assert self._parts is not None, "not started"
        return self._parts

    @property
    def bookie_id(self) -> BookieId:
        return self.parts.identity.bookie_id

    @property
    def port(self) -> int:
        assert self._listener is not None, "not started"
        return self._listener.port

    @property
    def state(self) -> BookieState:
        return self.parts.state

    @property
    def storage(self) -> LedgerStorage:
        return self.parts.storage

    @property
    def journals(self) -> Journals:
        return self.parts.journals

    @property
    def service(self) -> RequestService:
        return self.parts.service

    @property
    def stats(self) -> BookieStats:
        return self.parts.stats

    @property
    def metadata(self) -> MetadataDriver:
        return self.parts.driver

    @property
    def waiting_polls(self) -> int:
        """The number of long polls that are waiting for a LAC."""
        return self.service.reads.polls.waiting

    def connections(self) -> list[Connection]:
        """The open client connections."""
        return self.service.connections()

    def health(self) -> Health:
        parts = self.parts
        damaged = self._repairer.damaged_ledgers() if self._repairer else []
        return Health(
            registrations=parts.state.registrations,
            stalled=parts.stalls.stalled,
            substitutes=self.substitutes,
            old_files=self._returned_disks.old_files if self._returned_disks else {},
            failed_journals=parts.state.failed_journals,
            without_inodes=parts.disks.without_inodes,
            certificates=expiries(self.tls_contexts),
            unrestored_count=len(self._unrestored),
            unrestored=self._unrestored[:LISTED_LEDGERS],
            damaged_count=len(damaged),
            damaged=damaged[:LISTED_LEDGERS],
            changed_settings=self.settings.changed,
            read_only_by="setting" if self._config.forceReadOnlyBookie else "operator" if parts.state.manual else "",
        )

    # --- available at any time ---

    @property
    def serving(self) -> bool:
        """Whether startup has finished and shutdown has not begun."""
        return self._life.phase is Phase.SERVING

    @property
    def ending(self) -> bool:
        """Whether the bookie has stopped or is about to."""
        return self._life.exit_code is not None

    @property
    def failure(self) -> BaseException | None:
        """The fatal error that stopped the bookie, if any."""
        return self._life.failure

    @property
    def restartable(self) -> bool:
        """Whether a disk's error or return stopped the bookie, and it may be restarted in this process."""
        return self._restartable and self._life.phase is Phase.ENDED and not self.hangs

    @property
    def directories(self) -> Directories:
        """The bookie's directories. After startup, a directory on a healthy disk stands in for each failed one."""
        return self._directories

    def exit_code_of(self, error: BaseException) -> ExitCode:
        """The exit code for an error that `start` raised."""
        return self._life.exit_code_of(error)

    # --- start ---

    async def start(self) -> None:
        """Start the bookie. On return it is serving and registered.

        Raises `ConfigurationError`, `BookKeeperError` or `OSError` after closing whatever it had opened.
        """
        self._life.enter(Phase.STARTING)
        self._ended = asyncio.get_running_loop().create_future()
        try:
            parts = await self._build()
            await self._listen(parts)
            self._check_disks(parts)
            reclaimer = SpaceReclaimer(self._config, parts.disks, parts.journals, parts.checkpointer, parts.storage)
            await reclaimer.drop_backups()
            await self._check_files(parts)
            await parts.storage.open(on_loss=self._record_loss)
            self._life.enter(Phase.RECOVERING)
            await self._recover(parts, reclaimer.replay_budget())
            await parts.bucket_link.start()  # first, because a tiered ledger is not put in limbo
            await self._protect(parts)
            await parts.generations.advance()
            await parts.store_guard.start()
            parts.scope.spawn(parts.store_guard.run(), name="store guard")
            self._returned_disks = ReturnedDisks(self._runtime, self._config, parts, self.substitutes)
            self._runtime.settle_memory()  # slow with many ledgers, so do it before clients are waiting
            tiering = TierService(tier_parts(self._runtime, self._directories, parts))
            self._serve(parts, reclaimer, tiering)
            self._life.enter(Phase.REGISTERING)
            await self._register(parts)
            self._life.enter(Phase.SERVING)
            parts.scope.spawn(self._report_health(parts), name="health report")
            self._disk_failures = DiskFailures(
                self._runtime,
                self._config,
                parts,
                self._restarts,
                self._reopen_journals,
                substituted=bool(self.substitutes),
            )
            self._disk_failures.start()
            self._start_refill(parts)
            self._start_repair(parts, tiering)
            self._returned_disks.start(lambda: self._unrestored, self._restart_on)
            follow_settings(self._runtime, self.settings, parts)
        except BaseException as error:
            disk_is_gone = bool(self._restarts) and isinstance(error, DirectoryError)
            self._life.ends_with(ExitCode.BOOKIE_EXCEPTION if disk_is_gone else self._life.exit_code_of(error))
            if self._life.phase not in ENDS:
                self._begin_end(Phase.FAILING)
            await asyncio.shield(self._ended)
            raise

    async def _build(self) -> Parts:
        """Determine the bookie's identity, check that the directories belong to it, and build its components."""
        config, runtime = self._config, self._runtime
        validate(config)
        self._security = BookieSecurity(config)
        check_user(config, runtime.user_name())
        driver = self._given_driver
        if driver is None:
            self._own_driver = driver = open_driver(configured_service_uri(config), runtime, config)
            log.info("connecting to the metadata store %s", self._store)
            await driver.open()
        self.tls_contexts += filter(None, (self._security.tls, _client_tls(config), getattr(driver, "tls", None)))
        identity = await self._identify()
        self._introduce(identity)
        warn(config)
        await self._take_backs.complete(driver, identity.bookie_id)
        allows = SubstitutionCheck(runtime, driver, identity.bookie_id).allows
        self.substitutes, self._replaced = await substitutes.resolve(
            runtime, config, driver, identity.bookie_id, allows, were_mounted=bool(self._restarts)
        )
        for root, path in self.substitutes.items():
            log.warning("%s is out of use, and %s replaces it: see docs/recover/disk.md", root, path)
        self._config = config = substitutes.applied(config, self.substitutes)
        self._directories = directories = Directories.of(config)
        checked = CheckedLedgers(runtime, [*dict.fromkeys(map(current, (*directories.ledger, *directories.all)))])
        checked.load()
        directories.prepare(runtime.files, allow_shared_partition=config.allowMultipleDirsUnderSameDiskPartition)
        inodes.release_if_scarce(runtime.files, directories.all)
        for root in directories.all:
            discard_unreadable(runtime.files, root, len(directories.journal))
        self._stamp = await check_cookies(runtime.files, driver, config, directories, identity)
        self._mixed = check_mounts(runtime, config)
        self._instance_id = await driver.admin.instance_id() or ""
        self._parts = build(runtime, config, directories, driver, identity, self._instance_id, checked, self._fail)
        return self._parts

    async def _identify(self) -> Identity:
        try:
            return await identify(self._runtime, self._config)
        except AddressLookupError:
            # A bookie that has run before probably started ahead of DNS, so its service manager should try again.
            if any(self._runtime.files.exists(current(root)) for root in Directories.of(self._config).all):
                self._life.ends_with(ExitCode.SERVER_EXCEPTION)
            raise

    @property
    def _store(self) -> str:
        return self._config.metadataServiceUri or self._config.zkServers or "the metadata store"

    def _introduce(self, identity: Identity) -> None:
        """Log the bookie's id, version, directories and settings."""
        directories, config = self._directories, self._config
        log.info("bookie %s, BookKeeper for Python %s, metadata store %s", identity.bookie_id, __version__, self._store)
        log.info("build: %s", compiled.describe())
        for key, roots in (
            ("journalDirectories", directories.journal),
            ("ledgerDirectories", directories.ledger),
            ("indexDirectories", directories.index),
        ):
            log.info("%s: %s", key, ", ".join(roots))
        changed = config.changed_settings()
        log.info("non-default settings: %s", ", ".join(f"{k}={v}" for k, v in changed.items()) or "none")

    async def _listen(self, parts: Parts) -> None:
        """Bind the client port early, so that a second process fails fast. Connections are dropped until `_serve`."""
        config = self._config

        def positive(value: int) -> int | None:
            return value if value > 0 else None

        options = SocketOptions(
            nodelay=config.serverTcpNoDelay,
            keepalive=config.serverSockKeepalive,
            keep_idle=positive(config.serverTcpKeepIdle),
            keep_interval=positive(config.serverTcpKeepIntvl),
            keep_count=positive(config.serverTcpKeepCnt),
        )
        try:
            self._listener = await self._runtime.network.listen(
                parts.identity.bind_host,
                config.bookiePort,
                parts.service.protocol_factory(self._security),
                options=options,
                pause_after=parts.service.pause_after,
            )
        except OSError as error:
            raise OSError(
                error.errno,
                f"cannot listen on port {config.bookiePort} ({error.strerror or error}): "
                "is another bookie running? Stop it, or set another bookiePort",
            ) from error

    def _check_disks(self, parts: Parts) -> None:
        """Check for an unclean shutdown and for failed or full disks. A full disk makes the bookie start read-only."""
        if dirty.was_unclean(self._runtime.files, self._directories.ledger):
            log.warning("the previous run did not shut down cleanly")
        lost = dirty.may_be_lost(self._runtime.files, self._directories.ledger)
        if lost and dirty.FILES not in lost and not self._config.dataIntegrityChecking:
            raise ConfigurationError(
                "entries may be lost: the previous run acknowledged adds before they were durable and did not "
                "shut down cleanly; set dataIntegrityChecking=true"
            )
        verdict = parts.disks.check_now(stamped=self._stamp is None)
        if verdict.failed is not None:
            raise OSError(verdict.failed)
        if verdict.full is not None and not self._config.readOnlyModeEnabled:
            raise NoWritableLedgerDirError(
                f"{verdict.full}, and readOnlyModeEnabled=false: free some space, or allow read-only"
            )
        parts.state.on_disks(verdict)

    async def _check_files(self, parts: Parts) -> None:
        """Detect lost or rolled-back data files, and record the loss in the DIRTY marker. Call this before opening the
        storage, which recreates missing files."""
        runtime, directories = self._runtime, self._directories
        emptied = self._emptied = emptied_directories(runtime.files, self._config, directories)
        if emptied:
            log.info("no data from an earlier run in %s: checking all ledgers before serving", ", ".join(emptied))
            dirty.record_loss(runtime.files, directories.ledger_directories_of(emptied))
        self._rolled_back = await parts.generations.rolled_back()
        if old := ", ".join(filter(self._is_outdated, self._rolled_back)):
            log.error("%s: older than at the last run, as after a restore of a snapshot; checking all ledgers", old)
        if mixed := ", ".join(self._mixed):
            log.error("%s: holds ledgers of other directories, as after swapped mounts; checking all ledgers", mixed)
        if old or mixed:
            self._record_loss()
        if damaged := damaged_indexes(runtime, self._config, directories):
            dirty.record_loss(runtime.files, directories.ledger_directories_of(damaged))
        if self.storage.name != DB:
            record_takeover(runtime.files, self._config)
        if dirty.FILES in dirty.may_be_lost(runtime.files, directories.ledger):
            worker = runtime.workers("index-rebuild")
            try:
                await worker.submit(reconcile_indexes, runtime, self._config, directories, self._rolled_back, damaged)
            finally:
                await worker.close()

    def _record_loss(self) -> None:
        dirty.record_loss(self._runtime.files, self._directories.ledger)

    async def _recover(self, parts: Parts, budget: int) -> None:
        """Replay the journals into the storage, checkpoint, and start new journal files."""
        lost = [
            root for root in self._directories.ledger if dirty.FILES in dirty.may_be_lost(self._runtime.files, [root])
        ]
        replayer = RecordApplier(parts.storage, budget, ledgers_in(parts.storage, self._directories, lost))
        for journal, root in zip(parts.journals, self._directories.journal, strict=True):
            replaced = self._stamp is not None and self._stamp.is_missing_in(root)
            replaced |= any(self._is_outdated(each) for each in (root, *self._directories.ledger))
            damage = Damage(self._config.skipReplayJournalInvalidRecord or replaced, self._record_loss)
            await journal.replay(replayer.apply, damage)
        try:
            await parts.checkpointer.flush(compact=True)  # frees space for the next journal file
        except (NoWritableLedgerDirError, OSError) as error:  # the entries are still in the journals
            log.error("cannot flush after journal replay, will retry: %s", error)
            parts.state.no_space("the ledger directories are full")
        check = IndexCheck(self._runtime, self._config, parts.storage)
        if not await check.start(parts.driver.ledgers, self.bookie_id):
            parts.scope.spawn(check.finish(), name="index check")
        for journal in parts.journals:
            journal.start()
        log.info("replayed %d entries, skipped %d records", replayer.entries, replayer.skipped)
        parts.deleted_fences.load()
        # Not earlier: replay recreates what it deletes.
        parts.storage.set_deletion_listener(parts.ledgers.ledger_deleted)
        parts.checkpointer.start()
        parts.storage.start()

    def _is_outdated(self, root: str) -> bool:
        """Whether a directory was rolled back to a snapshot. An empty directory is treated as unmounted instead."""
        return root in self._rolled_back and root not in self._emptied

    def _may_lose(self) -> bytes:
        """The text for the DIRTY marker: which acknowledged writes (adds, fences) a crash may lose."""
        config = self._config
        if not config.journalSyncData:
            return dirty.ADDS + dirty.FENCES
        return b"" if config.journalWriteData else dirty.ADDS

    async def _protect(self, parts: Parts) -> None:
        """Put the ledgers that may have lost data in limbo. Only then rewrite missing cookies, which are evidence of
        the loss."""
        files, ledger_dirs = self._runtime.files, self._directories.ledger
        lost = dirty.may_be_lost(files, ledger_dirs)
        confined = dirty.confined_loss(files, ledger_dirs) if self._stamp is None and parts.storage.name == DB else None
        if self._config.dataIntegrityChecking and dirty.was_unclean(files, ledger_dirs) and self._may_lose():
            lost, confined = lost + self._may_lose(), None
        disk_lost = self._stamp is not None or dirty.FILES in lost
        if not parts.generations.ran_last:  # 0.2.0 keeps these records through a later loss
            forget_replacements(files, ledger_dirs)
        if lost or disk_lost:
            fences = disk_lost or dirty.FENCES in lost
            aliases = Aliases(self._runtime, parts.driver.discovery, parts.identity.host, self.port)
            only = ledgers_in(parts.storage, self._directories, confined) if confined else None
            pack_from = self._config.packedFencesThreshold
            await protect(
                parts.driver,
                parts.storage,
                self.bookie_id,
                fences_lost=fences,
                aliases=aliases,
                only=only,
                pack_from=pack_from,
            )
            forget_replacements(files, confined or ledger_dirs)
            if confined and self._directories.index == ledger_dirs and not self._may_lose():
                for substitute, former in self._replaced.items():
                    record_replacement(files, substitute, former, parts.generations.settled)
        fence_marker.update(files, self._directories.journal, packed=any(parts.storage.packed_fences()))
        if disk_lost or dirty.was_unclean(files, ledger_dirs):
            parts.generations.outdate_copies()
        if self._stamp is not None or self._rolled_back:
            await parts.checkpointer.flush()  # the mark must no longer point into a replaced disk's journal
        if self._stamp is not None:
            await self._stamp.write()
        if await parts.storage.needs_integrity_check():
            parts.checked_ledgers.clear()
            await BookieRecords(parts.driver).announce_refill(parts.identity.bookie_id, first_round=True)

    def _start_refill(self, parts: Parts) -> None:
        """Start fetching lost and missed entries in the background."""
        missed = MissedEntries(self._runtime, self._config, parts, self._open_peers)
        parts.scope.spawn(missed.run(), name="missed entries")
        if self._open_peers is not None:
            UnnoticedGaps(self._runtime, parts).start(parts.scope)
            work = run_refill(
                self._runtime,
                self._config,
                parts.driver,
                parts.storage,
                parts.identity.bookie_id,
                self._open_peers,
                lambda: not parts.state.read_only,
                partial(setattr, self, "_unrestored"),
            )
            parts.scope.spawn(work, name="data integrity")

    def _start_repair(self, parts: Parts, tiering: TierService) -> None:
        """Start repairing the damage that reads find, and start the scrubber if it is enabled."""
        context = RepairContext(
            parts.identity.bookie_id,
            parts.storage,
            parts.driver.ledgers,
            lambda: not parts.state.read_only,
            parts.stats.scrubber,
            tiering.evict_soon,
        )
        repairer = self._repairer = Repairer(self._runtime, self._config, context, self._open_peers, parts.scope)
        parts.storage.set_damage_listener(repairer.report)
        if scrubbing_enabled(self._config):
            scrubber = Scrubber(self._runtime, self._config, context, repairer)
            self.settings.follow(scrubber.reconfigure)
            parts.scope.spawn(scrubber.run(), name="scrubber")
        else:
            log.info("the scrubber is off, so only reads find damaged entries: set localScrubInterval")

    def _serve(self, parts: Parts, reclaimer: SpaceReclaimer, tiering: TierService) -> None:
        """Start background monitoring and serve requests. First write the DIRTY marker, which a crash leaves behind."""
        parts.state.restore()
        if self._set_read_only:
            parts.state.to_read_only("set manually before the disk error", manual=True)
        tiering.start()
        may_lose = self._may_lose() if self._config.dataIntegrityChecking else b""
        dirty.mark(self._runtime.files, self._directories.ledger, may_lose)
        parts.disks.add_listener(parts.state.on_disks)
        parts.scope.spawn(reclaimer.run(), name="space reclaimer")
        parts.scope.spawn(publish_reports(self._runtime, parts.driver, self.bookie_id, parts.disks), name="disk report")
        parts.scope.spawn(parts.checkpointer.take_turns(parts.driver.discovery, self.bookie_id), name="flush turns")
        parts.scope.spawn(parts.disks.run(), name="disk monitor")
        parts.scope.spawn(parts.stalls.run(), name="stall watch")
        parts.scope.spawn(parts.generations.run(lambda: _written(parts)), name="generations")
        inodes.fill(self._runtime.files, self._directories.all)
        parts.service.start(BookieIdentity(self.bookie_id, self._instance_id))
        parts.state.running = True

    async def _register(self, parts: Parts) -> None:
        log.info("registering in %s; if an earlier run was killed, its session must end first", self._store)
        identity = parts.identity
        sizes = file_systems(self._runtime.files, self._directories.ledger)
        info = registration(self._config, identity.host, self.port, parts.storage.name, sizes)
        self._record_machine(parts)
        await parts.state.register(parts.driver.registration, info)
        mode = "read-only" if parts.state.read_only else "writable"
        log.info("bookie %s serves on port %d, %s", identity.bookie_id, self.port, mode)

    def _record_machine(self, parts: Parts) -> None:
        records, due = BookieRecords(parts.driver, directory_of(parts.driver, self._instance_id)), asyncio.Event()
        parts.state.on_registered = due.set
        work = keep_machine_recorded(records, self.bookie_id, self._config.machineId, due)
        parts.scope.spawn(work, name="machine id")

    async def _report_health(self, parts: Parts) -> None:
        record = SessionRecord(parts.driver, self.bookie_id, lambda: self.health().encode(), HEALTH_SECONDS)
        while True:
            await record.keep()
            log.info("the metadata store may have been rolled back: registering again")
            parts.state.register_again()

    # --- shutdown ---

    async def stop(self) -> None:
        """Shut down cleanly, or abort a startup in progress. Returns when everything is closed. Idempotent."""
        assert self._ended is not None, "not started"
        self._end_with(ExitCode.OK, orderly=True)
        await asyncio.shield(self._ended)

    async def wait_stopped(self) -> ExitCode:
        """Wait until the bookie has stopped, for any reason."""
        assert self._ended is not None, "not started"
        return await asyncio.shield(self._ended)

    def on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an uncaught event loop error. Install this with `loop.set_exception_handler` in the bookie's process.

        A callback that raised has left its work undone, and other code may wait for it forever or rely on it, so the
        bookie stops. Other errors, such as a lost connection or an orphaned task, are only logged.
        """
        loop.default_exception_handler(context)
        error = context.get("exception")
        if error is not None and "handle" in context and not isinstance(error, OSError):
            self._fail(ExitCode.BOOKIE_EXCEPTION, error)

    def _fail(self, code: ExitCode, error: BaseException) -> None:
        """Stop the bookie after a fatal error. `diskFailurePolicy` may keep it read-only if only a journal failed."""
        failures = self._disk_failures if self.serving else None
        if failures is not None and failures.absorb(error):
            return
        if self._life.exit_code is None:
            self._restartable = failures is not None and failures.allows_restart(error)
            self._life.failure = error
            what = "restarting after a disk error" if self._restartable else "shutting down after a fatal error"
            log.critical("%s: %s", what, error, exc_info=None if is_explained(error) else error)
        self._end_with(code, orderly=False)

    def _reopen_journals(self, error: DirectoryError) -> None:
        """Stop cleanly, so that a successor replays the journals and starts new files."""
        if self._life.exit_code is None:
            log.warning("the journal's disk works again: stopping to reopen it")
            self._restartable = True
            self._life.failure = error
            self._end_with(ExitCode.BOOKIE_EXCEPTION, orderly=True)

    def _restart_on(self, root: str) -> None:
        """Stop cleanly, so that a successor takes the substituted directory `root` back."""
        if self._life.exit_code is None and self._take_backs.request(root):
            log.warning("%s works again: stopping to take it back", root)
            self._restartable = True
            self._end_with(ExitCode.BOOKIE_EXCEPTION, orderly=True)

    def _end_with(self, code: ExitCode, *, orderly: bool) -> None:
        """Record the exit code and begin to shut down, cleanly if `orderly`. A startup in progress aborts at its next
        `Phase`."""
        self._life.ends_with(code)
        if self._life.phase in SERVES:
            self._begin_end(Phase.STOPPING if orderly else Phase.FAILING)

    def _begin_end(self, phase: Phase) -> None:
        if self._parts is not None:  # otherwise no startup was logged either
            log.info("stopping")
        self._life.enter(phase)
        self._stopping = self._runtime.spawn(self._end(orderly=phase is Phase.STOPPING), name="bookie-stop")

    async def _end(self, orderly: bool) -> None:
        assert self._ended is not None
        shutdown = Shutdown(self._runtime, self._config, self._life, self._parts, self._listener, self._own_driver)
        try:
            self.hangs = not await shutdown.run(orderly=orderly)
        finally:
            self._life.enter(Phase.ENDED)
            assert self._life.exit_code is not None
            if not self._ended.done():
                self._ended.set_result(self._life.exit_code)
