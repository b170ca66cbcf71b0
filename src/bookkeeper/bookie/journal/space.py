"""Preallocates a journal's files, and sets disk space aside for use when the disk is full (spec bookie-server §1.9).

Journal files are freed only by starting a new one and checkpointing, so a full disk must still have space for a new
file, the adds in flight and fences. Preallocation shrinks with the free space. When none is left, old journal files
kept as backups are deleted, and then a placeholder file gives up reserved space. It shrinks only by what is needed, so
that other programs cannot take the rest.

`JournalSpace` blocks, and runs on the journal's write thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ...runtime import NO_SPACE, File, Files
from ..file_names import JOURNAL_RESERVE

T = TypeVar("T")

MIN_STEP = 64 << 10
NEW_FILE_BYTES = 2 * MIN_STEP
"""The disk space needed to create a journal file, including its directory entry."""

STEP_DIVISOR = 8
"""A single preallocation of journal space takes at most the disk's free space divided by this number."""

SCARCE_STEP = 256 << 10
"""The journal bytes written between two disk space checks when little space is left."""

RESERVE_DIVISOR = 64
"""Caps the space reserved for a full disk at 1/`RESERVE_DIVISOR` of the file system's size."""


class JournalSpace:
    def __init__(self, files: Files, directory: str, reserve: int, drop_backups: Callable[[], None]) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{JOURNAL_RESERVE}"
        self._wanted = reserve
        self._drop_backups = drop_backups
        self.reserved = 0
        """The size in bytes of the placeholder file that reserves disk space. Safe to read from the event loop."""
        self.scarce = False
        """Whether the disk was too full for the last journal preallocation to have its configured size. Safe to read
        from the event loop."""

    def create(self, new_file: Callable[[], T]) -> T:
        """Create a journal file by calling `new_file`. If that callback fails, it must leave no partial file behind.

        If the disk is full, delete old journal files, release reserved space and retry once. Raises `OSError`.
        """
        self.reserved = self._files.size(self._path) if self._files.exists(self._path) else 0
        with _unless_no_space():  # a quota or a lack of inodes does not show in the free space
            return new_file()
        self._free(NEW_FILE_BYTES, keep=0)
        return new_file()

    def allocate(self, file: File, offset: int, needed: int, step: int) -> int:
        """Preallocate at least `needed` bytes of a journal file, and up to `step` bytes if space allows. Returns the
        number of bytes allocated. Raises `OSError`."""
        usage = self._files.disk_usage(self._directory)
        affordable = max(1, usage.usable // STEP_DIVISOR // MIN_STEP) * MIN_STEP
        self.scarce = affordable < step
        size = max(needed, min(step, affordable))
        with _unless_no_space():
            file.allocate(offset, size)
            self._refill(min(self._wanted, usage.total // RESERVE_DIVISOR), usage.usable - size)
            return size
        self.scarce, size = True, max(needed, MIN_STEP)
        self._free(size + MIN_STEP, keep=2 * NEW_FILE_BYTES)  # a restart must remain possible
        file.allocate(offset, size)
        return size

    def _refill(self, size: int, usable: int) -> None:
        if self.reserved < size <= usable // 2:
            mode = "r+" if self._files.exists(self._path) else "w+"
            with _unless_no_space(), self._files.open(self._path, mode) as reserve:
                reserve.allocate(0, size)
                self.reserved = size

    def _free(self, size: int, *, keep: int) -> None:
        self._drop_backups()
        if self.reserved > keep and self._files.exists(self._path):
            self.reserved = max(keep, self.reserved - size)
            with self._files.open(self._path, "r+") as reserve:
                reserve.truncate(self.reserved)
                reserve.fsync()  # ext4 reuses blocks only after the truncation is committed


class Growth:
    """Triggers a disk space check whenever the journal has grown by a set number of bytes. Used on the event loop."""

    def __init__(self) -> None:
        self._unchecked = 0
        self._step = 0
        self._check: Callable[[], None] | None = None

    def watch(self, step: int, check: Callable[[], None]) -> None:
        self._step, self._check = step, check

    def written(self, size: int, *, scarce: bool = False) -> None:
        self._unchecked += size
        if self._check is not None and self._unchecked >= (SCARCE_STEP if scarce else self._step):
            self._unchecked = 0
            self._check()


class _unless_no_space:  # noqa: N801 - used like `contextlib.suppress`
    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, OSError) and error.errno in NO_SPACE
