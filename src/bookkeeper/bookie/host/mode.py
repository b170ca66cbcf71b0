"""The bookie's writable or read-only mode, and its registration (spec bookie-server §1.7, §1.8).

A mode change takes effect in memory immediately. Background tasks then update BOOKIE_STATUS and the registration. They
always write the current mode, not the change that started them, so overlapping transitions converge.

Losing the metadata session does not stop the bookie, because its data does not depend on the store. It keeps serving
and registers again when the store responds. If another process holds its id, it exits with code 4.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from ...config import ServerConfiguration
from ...errors import BookKeeperError, MetadataError, ServiceUnavailable, SessionLost
from ...metadata.api import BookieRegistry, BookieServiceInfo, Mode
from ...runtime import Runtime, TaskScope, Workers
from ...types import BookieId
from . import status_file as bookie_status
from .disks import DiskVerdict
from .exit_code import ExitCode
from .failures import DirectoryError
from .stalls import Stall
from .status_file import StoredStatus

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
"""The pause between attempts to register while the metadata store is unreachable."""

STATUS_WRITABLE, STATUS_READ_ONLY, STATUS_UNREGISTERED = 1, 0, -1


class BookieState:
    """Switches a bookie between writable and read-only, and persists and registers its mode."""

    on_registered: Callable[[], None] | None = None
    """A callback that runs after each registration."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        bookie_id: BookieId,
        ledger_dirs: Sequence[str],
        fail: Callable[[ExitCode, BaseException], None],
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._bookie_id = bookie_id
        self._ledger_dirs = ledger_dirs
        self._fail = fail
        self._thread: Workers = runtime.workers("bookie-state")
        self._scope = TaskScope(runtime, "bookie-state", lambda _, error: fail(ExitCode.ZK_REG_FAIL, error))
        self._serial = asyncio.Lock()  # one registration at a time, in order
        self._persisting = asyncio.Lock()
        self._registry: BookieRegistry | None = None
        self._info: BookieServiceInfo | None = None
        self._persisted: tuple[bool, bool] | None = None  # the (read-only, manual) that BOOKIE_STATUS was written with
        self.forced_read_only = config.forceReadOnlyBookie
        """Whether the bookie must stay read-only for as long as this process runs."""
        self.read_only = config.forceReadOnlyBookie
        """Whether normal adds are refused. Always true if `forced_read_only` is."""
        self.manual = False
        """Whether an operator chose read-only mode. If so, free disk space does not make the bookie writable."""
        self._disks_full = False
        """Set when a disk is full or a write ran out of space, until a disk check finds free space."""
        self.high_priority_available = self._exceeds_reserve = True
        """Whether the disks have enough space left for recovery adds, and for other high-priority adds."""
        self.stalled = False
        """Whether a hung disk blocks adds. If so, all are rejected, including recovery adds."""
        self._disk_hangs = False
        self._writable_after_stall = False
        self.taken_over = False
        """Whether another site has claimed the cluster's bucket, which keeps the bookie read-only."""
        self.failed_journals: list[str] = []
        """The journal directories that have failed. If there are any, all requests that need a journal are refused."""
        self.running = False
        """Whether the bookie is serving requests."""
        self.shutting_down = False
        """Whether the bookie is shutting down, in which case it no longer switches between writable and read-only."""
        self.registered = False
        self.registrations = 0
        """How many times this bookie has registered in the metadata store, as writable or as read-only."""
        self.on_no_space: Callable[[], None] = _nobody
        """A callback that tells the disk monitor that a write ran out of space, ahead of the monitor's next check."""

    # --- used on the request path ---

    def refuses_writes(self, high_priority: bool, recovery: bool = True) -> bool:
        """Return whether an add is refused. Only recovery may use the reserved space, or override an operator."""
        is_deliberate = self.manual or self.forced_read_only or self.taken_over
        permitted = recovery or (self._exceeds_reserve and not is_deliberate)
        working = not self.stalled and not self.failed_journals
        return self.read_only and not (high_priority and self.high_priority_available and working and permitted)

    @property
    def server_status(self) -> int:
        """The value of the SERVER_STATUS metric: 1 if writable, 0 if read-only, -1 if not registered."""
        if not self.registered:
            return STATUS_UNREGISTERED
        return STATUS_READ_ONLY if self.read_only else STATUS_WRITABLE

    # --- start and stop ---

    def restore(self) -> None:
        """Start in read-only mode if the previous run saved that mode in BOOKIE_STATUS. Blocks."""
        if self.forced_read_only or not self._config.persistBookieStatusEnabled:
            return
        status = bookie_status.read(self._runtime.files, self._ledger_dirs)
        if status is not None and status.read_only:
            self.read_only, self.manual = True, status.manual
            self._disks_full = True  # until a disk check finds free space
            self._persisted = (True, status.manual)
            log.info("read-only as before the restart (%s)", "set manually" if status.manual else "set automatically")

    async def register(self, registry: BookieRegistry, info: BookieServiceInfo) -> None:
        """Register the bookie in the metadata store, unless it is shutting down. Call once. Raises `MetadataError`."""
        self._registry, self._info = registry, info
        registry.on_registration_lost(self._registration_lost)
        async with self._serial:
            if not self.shutting_down:
                await self._register_once()
        if self.shutting_down:  # shutdown may have begun during the registration
            await self.unregister()

    async def close(self) -> None:
        """Make the bookie read-only for good. It stays registered until `unregister` or its metadata session ends."""
        self.shutting_down = True
        self.forced_read_only = self.read_only = True
        await self._scope.close()
        await self._thread.close()

    async def unregister(self) -> None:
        """Unregister the bookie from the metadata store. On failure, the registration expires with the session."""
        if self._registry is None or not self.registered:
            return
        self.registered = False
        for mode in (Mode.WRITABLE, Mode.READ_ONLY):
            try:
                await self._registry.unregister(self._bookie_id, mode)
            except MetadataError as error:
                log.info("cannot unregister; the registration will expire with the session: %s", error)
                return

    # --- transitions ---

    def to_read_only(self, reason: str, *, manual: bool = False) -> None:
        """Reject normal writes from now on."""
        if self.shutting_down or self.read_only:
            if manual and not self.manual and not self.shutting_down:
                self.manual = True
                self._follow()
            return
        if not self._config.readOnlyModeEnabled:
            self._fail(
                ExitCode.BOOKIE_EXCEPTION,
                BookKeeperError(f"{reason}, and readOnlyModeEnabled=false: shutting down"),
            )
            return
        log.warning("read-only: %s", reason)
        self.read_only, self.manual = True, manual
        self._follow()

    def no_space(self, reason: str) -> None:
        """Become read-only after a write ran out of space, until a disk check finds free space."""
        self._disks_full = True
        self.on_no_space()
        self.to_read_only(reason)

    def to_writable(self, reason: str, *, manual: bool = False) -> None:
        """Accept writes again, unless the settings, an operator, a hung disk or a takeover prevent it."""
        if self.shutting_down or self.forced_read_only or not self.read_only or (self.manual and not manual):
            return
        if self.stalled:
            self._writable_after_stall, self.manual = True, False
            return
        if self.taken_over:
            self.manual = False
            return
        log.info("writable: %s", reason)
        self.read_only = self.manual = False
        self._follow()

    def register_again(self) -> None:
        """Register the bookie again as writable or read-only, whichever it is now, replacing any registration in the
        metadata store."""
        if not self.shutting_down:
            self._follow()

    async def settled(self) -> None:
        """Wait until any switch to read-only or writable has reached the BOOKIE_STATUS file and the metadata store."""
        await asyncio.sleep(0)  # let newly spawned transition tasks queue for the locks
        if not self._disk_hangs:
            async with self._persisting:
                pass
        async with self._serial:
            pass

    def on_disks(self, verdict: DiskVerdict) -> None:
        """Become read-only when a disk check finds the disks full, and writable again once they have space. A failed
        disk is reported to the constructor's `fail` callback instead."""
        if verdict.failed is not None:
            self._fail(ExitCode.BOOKIE_EXCEPTION, DirectoryError(verdict.failed_roots, verdict.failed))
            return
        self.high_priority_available = verdict.high_priority_allowed
        self._exceeds_reserve = verdict.exceeds_reserve
        if verdict.full is not None:
            self._disks_full = True
            self.to_read_only(verdict.full)
        elif self._disks_full:  # a bookie that is read-only for another reason stays so
            self._disks_full = False
            self.to_writable("all directories have free space")

    def on_journal_failure(self, roots: Sequence[str], reason: str) -> None:
        """Record that the journal directories in `roots` have failed, and stay read-only until a restart."""
        self.failed_journals += roots
        log.error("%s; serving only reads until the disk works again", reason)
        self.to_read_only("a journal has failed")
        self.forced_read_only = True

    def on_stall(self, stall: Stall | None) -> None:
        """Be read-only for as long as a hung disk blocks adds."""
        self._disk_hangs, self.stalled = stall is not None, stall is not None and stall.blocks_adds
        if stall is not None:
            log.error("%s", stall.reason)
        elif self.read_only and not self.shutting_down:
            self._follow()  # a mode that was set during the stall is not persisted yet
        if self.stalled:
            self._writable_after_stall |= not self.read_only
            self.to_read_only("a disk hangs")
        elif self._writable_after_stall:
            self._writable_after_stall = False
            if not self._disks_full:
                self.to_writable("all disks respond again")

    def on_takeover(self, reason: str | None) -> None:
        """Be read-only for as long as another site owns the cluster's bucket. `reason` is None while none does."""
        was_taken_over, self.taken_over = self.taken_over, reason is not None
        if reason is not None:
            self.to_read_only(reason)
        elif was_taken_over and not self._disks_full:
            self.to_writable("no other site owns the bucket any more")

    # --- publishing the mode ---

    def _follow(self) -> None:
        self._scope.spawn(self._bring_up_to_date(), name="transition")

    async def _bring_up_to_date(self) -> None:
        if not self._disk_hangs:  # waiting for a hung disk would leave the bookie registered as writable
            async with self._persisting:
                await self._persist()
        async with self._serial:
            if self.registered:
                await self._register_or_retreat()

    async def _persist(self) -> None:
        now = (self.read_only, self.manual)
        if not self._config.persistBookieStatusEnabled or now == self._persisted:
            return
        status = StoredStatus(self.read_only, self._runtime.wall_ms(), self.manual)
        await self._thread.submit(bookie_status.write, self._runtime.files, self._ledger_dirs, status)
        self._persisted = now

    async def _register_or_retreat(self) -> None:
        """Register in the current mode. Fall back to read-only if the writable registration is refused."""
        wanted_read_only = self.read_only
        try:
            await self._register_once()
        except (ServiceUnavailable, SessionLost) as error:
            log.warning("cannot publish the bookie's mode to the metadata store, will retry: %s", error)
            await self._register_until_done()
        except MetadataError as error:
            if wanted_read_only:
                self._fail(ExitCode.BOOKIE_EXCEPTION, error)
                return
            log.warning("cannot register as writable, read-only again: %s", error)
            self.read_only = True
            self._follow()

    async def _register_once(self) -> None:
        assert self._registry is not None
        assert self._info is not None
        mode, other = (Mode.READ_ONLY, Mode.WRITABLE) if self.read_only else (Mode.WRITABLE, Mode.READ_ONLY)
        await self._registry.register(self._bookie_id, mode, self._info)
        self.registered = True
        self.registrations += 1
        if self.on_registered is not None:
            self.on_registered()
        try:
            await self._registry.unregister(self._bookie_id, other)
        except MetadataError as error:
            log.warning("cannot remove the %s registration yet: %s", other.value, error)

    def _registration_lost(self) -> None:
        if self.shutting_down:
            return
        log.warning("the metadata session is lost: registering again; requests are served meanwhile")
        self.registered = False
        self._scope.spawn(self._register_again(), name="register again")

    async def _register_again(self) -> None:
        async with self._serial:
            if not self.registered:
                await self._register_until_done()

    async def _register_until_done(self) -> None:
        """Register the bookie, retrying while the metadata store is unreachable. Raises `MetadataError` if refused."""
        while True:
            try:
                await self._register_once()
                return
            except (ServiceUnavailable, SessionLost) as error:
                log.warning("cannot register yet: %s", error)
            await asyncio.sleep(RETRY_SECONDS)


def _nobody() -> None:
    """The default `on_no_space` callback, which does nothing. It is used when there is no disk monitor."""
