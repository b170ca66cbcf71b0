"""Decides how much a bookie must evict early because its disks are filling up (spec tiering §10). No I/O."""

from __future__ import annotations

from ..file_names import current
from ..host.disks import DiskWatch

START_SHARE = 0.8
"""Early eviction begins at this share of a disk, which precedes rebalancing and read-only mode."""
START_OF_WARNING = 0.8 / 0.9
"""It begins at this part of `diskUsageWarnThreshold` if that is lower. The default threshold gives `START_SHARE`."""
STOP_OF_START = 0.7 / 0.8


class DiskPressure:
    """Tracks the ledger disks that have passed the upper share, and have not yet fallen to the lower one."""

    def __init__(self, watch: DiskWatch) -> None:
        self._watch = watch
        self._short: set[int] = set()

    def excess(self) -> dict[int, int]:
        """Return the bytes to free on each device that is short of space, by the latest measurement."""
        watch = self._watch
        start = min(START_SHARE, START_OF_WARNING * watch.limits.almost_full)
        found = {}
        for root, usage in watch.usage.items():
            used = usage.total - usage.usable + watch.unflushed[usage.device]
            above_stop = used - int(STOP_OF_START * start * usage.total)
            if root in watch.filled:  # perhaps only of inodes, or because a flush does not fit
                found[usage.device] = max(above_stop, 1)
            elif used >= start * usage.total or (usage.device in self._short and above_stop > 0):
                found[usage.device] = above_stop
        self._short = set(found)
        return found

    def devices(self) -> dict[str, int]:
        """Return the device of each directory of entry logs."""
        return {current(root): usage.device for root, usage in self._watch.usage.items()}
