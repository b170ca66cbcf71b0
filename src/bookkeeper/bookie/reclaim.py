"""Frees space as disks fill up (spec bookie-server §1.9).

After each disk check and checkpoint:

- The less space is left, the sooner the next check and the next flush come.
- A journal on a disk that is short of space starts a new file, and deletes the older ones once they are checkpointed.
- Garbage collection becomes urgent while a disk with entry logs or indexes is full.

The daily erasure of a cluster with a bucket also has every journal start a new file, and delete the older ones.
"""

from __future__ import annotations

import asyncio
import logging

from ..config import ServerConfiguration
from .checkpoint import Checkpointer
from .file_names import current
from .host.disks import DiskMonitor, DiskVerdict, journal_bytes, used_share
from .journal.journal import Journal
from .journal.journals import Journals
from .journal.space import SCARCE_STEP
from .storage.gc.policy import Pressure
from .storage.storage import LedgerStorage

log = logging.getLogger(__name__)

MIN_ROLL_BYTES = 1 << 20
SLACK_DIVISOR = 4
"""A checkpoint starts early once unflushed entries exceed 1/SLACK_DIVISOR of the space left for writes on their disk.
On a disk that is short of space, the journal also rolls over to a new file at that size."""

FILLING_SHARE = 0.8
"""Holes are punched early above this share of `diskUsageWarnThreshold`. Below it, garbage may as well wait: the rest of
its log is often deleted soon after, which needs no scan."""

SHORT_FACTOR = 8
"""A journal disk is short of space if its free space is below this multiple of `minUsableSizeForJournalWrites`."""


class SpaceReclaimer:
    def __init__(
        self,
        config: ServerConfiguration,
        disks: DiskMonitor,
        journals: Journals,
        checkpointer: Checkpointer,
        storage: LedgerStorage,
    ) -> None:
        self._config = config
        self._disks = disks
        self._journals = dict(zip(disks.journals.roots, journals, strict=True))
        self._checkpointer = checkpointer
        self._storage = storage
        self._wanted = asyncio.Event()
        self._requested: dict[str, int] = {}  # the newest file of each journal for which a checkpoint was requested
        self._is_emptying_wanted = False
        self._first_kept: dict[str, int] = {}  # of each journal that is being emptied, the oldest file that stays

    async def drop_backups(self) -> None:
        """Delete checkpointed journal files on disks that are short of space. Works before the storage is opened."""
        for root, journal in self._journals.items():
            first_kept = self._first_kept.get(root)
            can_empty = first_kept is not None and journal.retention.persisted.journal_id >= first_kept
            if can_empty:
                del self._first_kept[root]
            if can_empty or self._is_short(root):
                try:
                    await journal.drop_backups()
                except OSError as error:
                    log.warning("cannot delete old journals in %s: %s", root, error)

    async def run(self) -> None:
        """Reclaim disk space until cancelled. Start this task after the storage and before the disk monitor."""
        self._disks.unflushed = self._unflushed
        self._disks.flush_blocked = lambda: self._checkpointer.blocked
        self._disks.add_listener(self._on_disks)
        self._checkpointer.on_complete = self._wanted.set
        assert self._storage.garbage_collector is not None
        self._storage.garbage_collector.erasure.empty_journals = self._empty_soon
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            await self.drop_backups()
            for root, journal in self._journals.items():
                if self._is_short(root):
                    await self._roll(root, journal)
            if self._is_emptying_wanted:
                await self._begin_emptying()

    def _empty_soon(self) -> None:
        self._is_emptying_wanted = True
        self._wanted.set()

    async def _begin_emptying(self) -> None:
        """Start new journal files. `drop_backups` deletes the older ones after the checkpoint that this requests."""
        self._is_emptying_wanted = False
        for root, journal in self._journals.items():
            if (usage := self._disks.journals.usage.get(root)) is not None:
                await journal.roll_if_larger(0, usage.usable)
                self._first_kept[root] = journal.mark().journal_id
        self._checkpointer.request()

    def _on_disks(self, verdict: DiskVerdict) -> None:
        if verdict.failed is not None:
            return
        disks = self._disks
        slack = min(watch.slack(root) for watch in disks.watches for root in watch.writable or watch.roots)
        step = max(SCARCE_STEP, min(journal_bytes(self._config) // 2, slack // (2 * SLACK_DIVISOR)))
        for journal in self._journals.values():
            journal.growth.watch(step, disks.check_soon)
        if any(self._flush_is_due(root) for root in disks.ledgers.roots):
            self._checkpointer.request()
        headroom = min(map(disks.ledgers.headroom, disks.ledgers.roots))
        assert self._storage.garbage_collector is not None
        self._storage.garbage_collector.set_pressure(self._pressure(read_only=verdict.full is not None), headroom)
        self._wanted.set()

    def replay_budget(self) -> int:
        """How many bytes journal replay may write without checking for duplicates. After that, it saves disk space by
        skipping entries that are already stored."""
        ledgers = self._disks.ledgers
        if self._pressure(read_only=False) >= Pressure.TIGHT:
            return 0
        return min(map(ledgers.slack, ledgers.roots)) // SLACK_DIVISOR

    def _pressure(self, *, read_only: bool) -> Pressure:
        stores = [watch for watch in self._disks.watches if watch is not self._disks.journals]
        if any(self._is_full(usage.device) for watch in stores for usage in watch.usage.values()):
            return Pressure.READ_ONLY if read_only else Pressure.URGENT
        if any(watch.almost_full for watch in stores):
            return Pressure.URGENT if self._config.isForceGCAllowWhenNoSpace else Pressure.TIGHT
        usages = ((watch.limits, usage) for watch in stores for usage in watch.usage.values())
        if any(used_share(usage) > FILLING_SHARE * limits.almost_full for limits, usage in usages):
            return Pressure.FILLING
        return Pressure.NONE

    def _unflushed(self) -> dict[str, int]:
        """The unflushed bytes per ledger directory. If several directories share a write cache, its bytes are
        attributed to the one with the most free space."""
        free = {current(root): usage.usable for root, usage in self._disks.ledgers.usage.items()}
        return {
            max(part.log_paths, key=lambda path: free.get(path, 0)): part.unflushed_bytes()
            for part in self._storage.directories
        }

    def _flush_is_due(self, root: str) -> bool:
        ledgers = self._disks.ledgers
        if self._checkpointer.blocked:
            return all(ledgers.slack(each) > 0 for each in ledgers.roots)
        return ledgers.unflushed[ledgers.usage[root].device] > max(0, ledgers.slack(root) // SLACK_DIVISOR)

    def _is_full(self, device: int) -> bool:
        return any(
            usage.device == device and root in watch.filled
            for watch in self._disks.watches
            for root, usage in watch.usage.items()
        )

    def _is_short(self, root: str) -> bool:
        watch = self._disks.journals
        usage = watch.usage.get(root)
        return usage is not None and (
            self._is_full(usage.device)
            or self._disks.ledgers.limits.is_almost_full(usage)
            or usage.usable - watch.unflushed[usage.device] < SHORT_FACTOR * watch.limits.least(usage)
        )

    async def _roll(self, root: str, journal: Journal) -> None:
        watch = self._disks.journals
        usage = watch.usage[root]
        allowed = 0 if self._is_full(usage.device) else watch.slack(root) // SLACK_DIVISOR
        await journal.roll_if_larger(max(MIN_ROLL_BYTES, allowed), usage.usable)
        newest = journal.mark().journal_id
        if max(journal.retention.persisted.journal_id, self._requested.get(root, 0)) < newest:
            self._requested[root] = newest
            self._checkpointer.request()
