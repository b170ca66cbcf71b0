"""Disk space for one journal (spec bookie-server §1.9).

Journal files are freed only by starting a new one and checkpointing, so a full disk must still have space for a new
file, the adds in flight and fences. Preallocation shrinks with the free space. When none is left, the backups are
deleted, and then a reserve file is shortened by just what is needed, so that other programs cannot take the rest.

All calls block, and run on the journal's write lane.
"""

from __future__ import annotations

from collections.abc import Callable

from ...runtime import NO_SPACE, File, Files
from ..file_names import JOURNAL_RESERVE

MIN_STEP = 64 << 10
NEW_FILE_BYTES = 2 * MIN_STEP
"""Enough for a new file and its directory entry."""

STEP_DIVISOR = 8
"""One preallocation takes at most the free space divided by this."""

RESERVE_DIVISOR = 64
"""The reserve takes at most the file system's size divided by this."""


class JournalSpace:
    def __init__(self, files: Files, directory: str, reserve: int, drop_backups: Callable[[], None]) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{JOURNAL_RESERVE}"
        self._wanted = reserve
        self._drop_backups = drop_backups
        self.reserved = 0
        """Bytes in the reserve file. The loop may read this and `scarce`."""
        self.scarce = False
        """The last preallocation was cut short."""

    def before_new_file(self) -> None:
        self.reserved = self._files.size(self._path) if self._files.exists(self._path) else 0
        if self._files.disk_usage(self._directory).usable < NEW_FILE_BYTES:
            self._free(NEW_FILE_BYTES, keep=0)

    def allocate(self, file: File, offset: int, needed: int, step: int) -> int:
        """Allocate `needed` bytes, or up to `step` if there is space. Returns how many. Raises `OSError`."""
        usage = self._files.disk_usage(self._directory)
        affordable = max(1, usage.usable // STEP_DIVISOR // MIN_STEP) * MIN_STEP
        self.scarce = affordable < step
        size = max(needed, min(step, affordable))
        if not _try_allocate(file, offset, size):
            self.scarce, size = True, max(needed, MIN_STEP)
            self._free(size + MIN_STEP, keep=2 * NEW_FILE_BYTES)  # a restart must remain possible
            file.allocate(offset, size)
            return size
        wanted = min(self._wanted, usage.total // RESERVE_DIVISOR)
        if self.reserved < wanted <= (usage.usable - size) // 2:
            with self._files.open(self._path, "r+" if self._files.exists(self._path) else "w+") as reserve:
                _try_allocate(reserve, 0, wanted)
                self.reserved = reserve.size()
        return size

    def _free(self, size: int, *, keep: int) -> None:
        self._drop_backups()
        if self.reserved > keep and self._files.exists(self._path):
            self.reserved = max(keep, self.reserved - size)
            with self._files.open(self._path, "r+") as reserve:
                reserve.truncate(self.reserved)
                reserve.fsync()  # ext4 reuses blocks only after the truncation is committed


def _try_allocate(file: File, offset: int, size: int) -> bool:
    try:
        file.allocate(offset, size)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        return False
    return True
