"""Detects disks that hang (spec bookie-server §1.9).

A sync that never returns raises no error, and statistics of completed operations do not show it. So two things are
watched while in flight: each journal's writes and syncs, and a test write of each directory's `LABEL` file every
`diskCheckInterval`. Their age is counted in timer ticks, so that a pause of the process is not blamed on a disk.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from ...config import ServerConfiguration
from ...runtime import Runtime
from .directories import Directories
from .failures import DirectoryError, probe

CHECK_SECONDS = 1.0

Pending = Callable[[], object]
"""Returns an id of a journal's current write or sync, or None if it is idle. An id that never changes is a stall."""


class Stall(NamedTuple):
    reason: str
    blocks_adds: bool


class StallWatch:
    """Watches for disk operations that hang. It calls `on_change` when a stall begins or ends, or starts to block adds,
    and `on_failure` when a test write to a directory fails.

    Adds need only the journal and the write cache, so a ledger or index disk blocks them only once `cache_full`.
    """

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        directories: Directories,
        journals: Mapping[str, Pending],
        cache_full: Callable[[], bool],
        on_change: Callable[[Stall | None], None],
        on_failure: Callable[[DirectoryError], None],
    ) -> None:
        self._runtime = runtime
        self._timeout = config.diskStallTimeoutSec
        self._checks_per_probe = math.ceil(config.diskCheckInterval / 1000 / CHECK_SECONDS)
        self._journals = journals
        self._cache_full = cache_full
        self._journals_entries = config.journalWriteData
        self._stall: Stall | None = None
        self._on_change = on_change
        self._on_failure = on_failure
        self._threads = {
            root: runtime.workers("disk-probe") for root in directories.all
        }  # one hang must not hide others
        self._probes: dict[str, asyncio.Future[None]] = {}
        self._waits: dict[tuple[str, str], tuple[object, int]] = {}  # the operation, and the checks that have seen it
        self.seconds = dict.fromkeys(directories.all, 0.0)
        """For each directory, the age in seconds of its oldest unfinished journal operation or test write."""
        self.stalled: list[str] = []

    async def run(self) -> None:
        """Watch until cancelled."""
        checks = 0
        try:
            while self._timeout > 0:
                await asyncio.sleep(CHECK_SECONDS)
                checks += 1
                self._update_probes(due=checks % self._checks_per_probe == 0)
                self._check()
        finally:
            for future in self._probes.values():
                if not future.cancel():
                    future.exception()

    def _update_probes(self, *, due: bool) -> None:
        for root, thread in self._threads.items():
            if root in self._probes and self._probes[root].done():
                if isinstance(error := self._probes.pop(root).exception(), OSError):
                    self._on_failure(
                        DirectoryError([root], f"directory {root} cannot be written: {error.strerror or error}")
                    )
            elif due and root not in self._probes:
                self._probes[root] = thread.submit(probe, self._runtime.files, root)

    def _check(self) -> None:
        in_flight: dict[tuple[str, str], object] = {(root, "probe"): future for root, future in self._probes.items()}
        in_flight |= {(root, "journal"): now for root, ask in self._journals.items() if (now := ask()) is not None}
        before, self._waits = self._waits, {}
        self.seconds = dict.fromkeys(self.seconds, 0.0)
        for (root, kind), operation in in_flight.items():
            earlier, checks = before.get((root, kind), (None, 0))
            checks = checks + 1 if earlier == operation else 0
            self._waits[root, kind] = operation, checks
            self.seconds[root] = max(self.seconds[root], checks * CHECK_SECONDS)
        self.stalled = [root for root, seconds in self.seconds.items() if seconds >= self._timeout]
        if (stall := self._describe() if self.stalled else None) != self._stall:
            self._stall = stall
            self._on_change(stall)

    def _describe(self) -> Stall:
        journaled = self._journals_entries and self._journals.keys().isdisjoint(self.stalled)
        reason = f"a sync in {', '.join(self.stalled)} has not returned for {self._timeout} s (diskStallTimeoutSec)"
        return Stall(reason, not journaled or self._cache_full())

    async def close(self) -> None:
        for thread in self._threads.values():
            await thread.close()
