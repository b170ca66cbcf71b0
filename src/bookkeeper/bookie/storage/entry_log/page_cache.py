"""Decides whether a flush writes entry logs with direct I/O, bypassing the page cache. The setting
`dbStorage_directIOEntryLogger` is true, false or `auto`.

For large entries, the copy into the page cache is the bookie's biggest cost. Direct I/O (`runtime.disk.direct_io`)
saves that CPU time and raises a busy disk's throughput by a quarter, but later reads must go to the disk. So `auto`
uses it only if all of these hold:

- Flushing limits the writers: the previous flush took longer than the idle time after it.
- The logs are rarely read, so no client is reading entries that were just flushed.
- Entries average a page or more. Smaller ones are read many at a time, and gain more from cached pages. The entry log
  writer checks this for each write.
"""

from __future__ import annotations

from ....config import AutoBool

LARGE_ENTRY = 4096
"""The entry size in bytes from which direct I/O pays off."""

BYTES_PER_READ = 1 << 20
"""With `dbStorage_directIOEntryLogger=auto`, direct I/O is used only if at least this many bytes are flushed per entry
log read. More frequent reads suggest that clients are reading recent entries, which should stay cached."""


class PageCacheChoice:
    """Decides whether each flush uses direct I/O, based on the previous flush.

    The result is a threshold: writes use direct I/O if their average entry size reaches it, and never if it is None.
    All `now` arguments are in seconds, and must come from the same clock.
    """

    def __init__(self, setting: AutoBool) -> None:
        """`setting` says whether entry logs are written with direct I/O: always (True), never (False) or "auto"."""
        self._setting = setting
        self._began = self._ended = self._took = 0.0
        self._reads = 0
        self.busy = False
        """Whether flushes limit write throughput: the previous flush took longer than the idle time after it."""

    def for_moves(self) -> int | None:
        """The direct I/O threshold for compaction: 0 (always) if the setting is True, otherwise None (never)."""
        return 0 if self._setting is True else None

    def for_flush(self, now: float, size: int, reads: int) -> int | None:
        """Choose the direct I/O threshold for a flush of `size` bytes: the average entry size from which writes use
        direct I/O, or None for never. `reads` is the total number of entry log reads so far."""
        new_reads, self._reads = reads - self._reads, reads
        self._began = now
        self.busy = self._took > now - self._ended
        if self._setting != "auto":
            return self.for_moves()
        return LARGE_ENTRY if self.busy and new_reads * BYTES_PER_READ <= size else None

    def flushed(self, now: float, rested: float = 0.0) -> None:
        """Record how long a flush took, even if it failed, not counting the `rested` seconds that it slept."""
        self._took, self._ended = now - self._began - rested, now
