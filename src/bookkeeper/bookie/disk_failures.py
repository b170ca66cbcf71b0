"""Decides how a running bookie reacts to a disk that fails or hangs (spec bookie-server §1.14)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from ..config import ServerConfiguration
from ..runtime import Runtime
from .file_names import current
from .host import stalls
from .host.directories import Directories
from .host.failures import DirectoryError, find_failed, is_disk_error
from .parts import Parts
from .repair.handover import Selection, hand_over
from .storage.engines import DB
from .storage.storage import LedgerStorage

MAX_RESTARTS = 10
RESTART_WINDOW_SECONDS = 3600.0
"""The window in which a bookie may restart `MAX_RESTARTS` times after disk errors. Beyond that, it exits, unless
only a journal has failed."""

JOURNAL_PAUSE_SECONDS = 30.0
"""How long a bookie that has used up its restarts serves reads before it reopens a failed journal."""


def ledgers_in(storage: LedgerStorage, directories: Directories, roots: Sequence[str]) -> Selection:
    """A predicate on ledger ids: whether the ledger may be stored in one of the ledger directories `roots`."""
    if storage.name != DB:
        return lambda _: bool(roots)
    return lambda ledger_id: directories.ledger[ledger_id % len(directories.ledger)] in roots


class DiskFailures:
    """Keeps a bookie running on its remaining disks when one fails or hangs, if `diskFailurePolicy` allows.

    `restarts` has the times of its earlier restarts. `reopen` is called with a journal's error once its disk works.
    """

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        parts: Parts,
        restarts: Sequence[float],
        reopen: Callable[[DirectoryError], None],
        *,
        substituted: bool,
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._parts = parts
        self._restarts = restarts
        self._reopen = reopen
        self._directories = Directories.of(config)
        self._substituted = substituted
        self._has_other_disks = config.diskFailurePolicy == "continue" and len(self._directories.data) > 1

    def start(self) -> None:
        parts = self._parts
        if self._has_other_disks:
            parts.scope.spawn(self._fail_stuck_reads(), name="stuck reads")
            work = hand_over(parts.driver, parts.storage, parts.identity.bookie_id, self._ledgers_to_hand_over)
            parts.scope.spawn(work, name="handover")

    def allows_restart(self, error: BaseException) -> bool:
        """Whether the bookie may restart in-process after `error`.

        Only a disk error qualifies, at most `MAX_RESTARTS` times per hour.
        """
        return self._config.diskFailurePolicy == "continue" and is_disk_error(error) and not self._restarts_often()

    def _restarts_often(self) -> bool:
        return sum(self._runtime.now() - time < RESTART_WINDOW_SECONDS for time in self._restarts) >= MAX_RESTARTS

    def absorb(self, error: BaseException) -> bool:
        """Switch the bookie to read-only if only journal disks have failed and `diskFailurePolicy` allows it.

        Returns whether the bookie keeps running. This is safe because entries enter the storage before the journal.
        """
        config, parts = self._config, self._parts
        if not isinstance(error, DirectoryError) or not error.roots.isdisjoint(self._directories.data):
            return False
        if config.diskFailurePolicy != "continue" or not config.readOnlyModeEnabled:
            return False
        if not parts.state.failed_journals:
            parts.scope.spawn(self._await_journals(error), name="journal probe")
        if new := sorted(error.roots.difference(parts.state.failed_journals)):
            parts.state.on_journal_failure(new, str(error))
            for connection in parts.service.connections():
                connection.abort()  # its adds in flight will get no response
            parts.checkpointer.request()  # the write cache now has the only safe copy
        return True

    async def _await_journals(self, error: DirectoryError) -> None:
        await asyncio.sleep(JOURNAL_PAUSE_SECONDS if self._restarts_often() else stalls.CHECK_SECONDS)
        await find_failed(self._runtime, self._directories.journal, None, were_mounted=True, retry=True)
        self._reopen(error)

    def _ledgers_to_hand_over(self) -> Selection | None:
        """Select the ledger ids that autorecovery should re-replicate to other bookies; None if there is no need.

        These are the ledgers on a hung disk, or else those in limbo if a disk failure has left the bookie read-only.
        """
        directories, parts = self._directories, self._parts
        if hung := [
            root for root in directories.data if parts.stalls.seconds[root] >= self._config.diskFailureTimeoutSec
        ]:
            return ledgers_in(parts.storage, directories, directories.ledger_directories_of(hung))
        return parts.storage.is_limbo if self._substituted and parts.state.read_only else None

    async def _fail_stuck_reads(self) -> None:
        while True:
            await asyncio.sleep(stalls.CHECK_SECONDS)
            stalled = set(map(current, self._parts.stalls.stalled))
            for partition in self._parts.storage.directories:
                if not stalled.isdisjoint((*partition.log_paths, partition.index_path)):
                    partition.fail_stuck_reads()
