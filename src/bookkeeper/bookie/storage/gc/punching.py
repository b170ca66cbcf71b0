"""Frees the space of deleted ledgers in a sealed log without copying the others (spec bookie-storage §9.7).

`entry_log.holes` keeps the file valid. This module ensures that nothing uses the dead records:

- A ledger is dead by the rule for deleting a log: the index has durably dropped it, or the disk is too full for that.
- Reads that began before the deletion have ended, including responses that share their pages with the log.
- A ledger that returns gets new records in the current log. Only the repair of an index file could point at its old
  ones. That runs on the writer thread, as each step here does, so a step is queued only while all ledgers are dead.
"""

from __future__ import annotations

import logging

from ....errors import CorruptStorageError
from ....runtime import Runtime, Workers
from ..entry_log.holes import HolePlan, find_holes, freed_bytes
from ..partition import Partition
from .usage import LogUsage

log = logging.getLogger(__name__)

PUNCHED = "%s: freed %d bytes by punching holes"

HOLES_AT_ONCE = 256
"""The holes per job on the writer thread, for which a flush may have to wait."""

MIN_EFFICIENCY = 0.75
"""Holes that free a smaller share of the dead bytes are so short that copying the rest is as cheap."""


class HolePuncher:
    """Punches the logs of one partition."""

    def __init__(self, runtime: Runtime, directory: Partition, worker: Workers) -> None:
        self._runtime = runtime
        self._directory = directory
        self._worker = worker

    async def punch(self, log_id: int, use: LogUsage, *, full: bool, unflushed: bool = False) -> int:
        """Free what is worth it, or on a `full` disk all that is possible. Updates `use`, and returns the bytes freed.

        `unflushed` includes the deleted ledgers that the index still has. Raises `FatalBookieError`.
        """
        directory, files, before = self._directory, self._runtime.files, use.total
        if directory.locations.scans_logs:
            return 0
        path = directory.log_path(log_id)
        live = frozenset(directory.index.ledgers) if unflushed else directory.known_ledgers()
        use.live_when_punched, use.holes_left = use.live, False
        try:
            plan = await self._worker.submit(find_holes, files, path, log_id, live, self._runtime.give_way)
            if plan is None or not plan.holes:
                return 0
            use.holes_left = True
            if full or plan.efficiency >= MIN_EFFICIENCY or self._runtime.buggify("short holes are punched", 0.5):
                use.holes_left = not await self._carry_out(log_id, plan, unflushed)
                use.count_freed(await self._worker.submit(freed_bytes, files, path))
                log.info(PUNCHED, path, before - use.total)
        except (CorruptStorageError, OSError) as error:
            log.warning("cannot punch holes in %s, so it is left to compaction: %s", path, error)
        return before - use.total

    async def _carry_out(self, log_id: int, plan: HolePlan, unflushed: bool) -> bool:
        """Return False if a ledger has returned meanwhile."""
        directory = self._directory
        await directory.reads.wait_for_readers(plan.dead)
        for start in range(0, len(plan.holes), HOLES_AT_ONCE):
            if not directory.index.ledgers.keys().isdisjoint(plan.dead):
                return False
            if not unflushed and directory.has_deleted and directory.unknown(plan.dead) != plan.dead:
                return False
            await directory.punch_log(log_id, plan.extent, plan.holes[start : start + HOLES_AT_ONCE])
        return True
