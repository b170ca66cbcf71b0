"""Reserves disk space for the writes that a full bookie still needs.

A read-only bookie must still record fences, record deletions before they free space, and open its databases at startup.
So it keeps a placeholder file of `dbStorage_reservedSpaceMb`, deletes it when the index needs the space, and recreates
it when there is plenty again.

RocksDB handles a full disk badly (see `runtime.rocks`). A write that might not fit is therefore never attempted, and
the caller gets `ENOSPC` instead.

Entry logs on another file system have their own reserve. Compaction may borrow most of it, because it frees at least as
much as it writes. A flush may not.

All calls block, and run on the partition's writer thread.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Sequence

from ...runtime import Files
from ..file_names import RESERVED_SPACE

log = logging.getLogger(__name__)

MAX_SHARE = 32
"""The placeholder file that reserves disk space takes at most 1/`MAX_SHARE` of the file system."""

PLENTY = 4
"""The placeholder file is created only if the free disk space is at least this many times its size."""

LEAST_FREE = 512 << 10
"""The free bytes that must remain on the disk after a write to an index, or the write is refused."""


class Reserve:
    """Keeps emergency disk space for an index directory, as a placeholder file that is deleted when the disk fills."""

    def __init__(
        self, files: Files, directory: str, size: int, log_paths: Sequence[str] = (), largest_flush: int = 0
    ) -> None:
        """Reserve `size` bytes (0 for none) in the index `directory`. Entry log directories in `log_paths` get a
        reserve of their own if they are on another file system. `largest_flush` is the largest expected flush in
        bytes."""
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{RESERVED_SPACE}"
        self._size = min(size, files.disk_usage(directory).total // MAX_SHARE)
        self._held = files.exists(self._path)
        if self._held and files.size(self._path) != self._size:  # the setting has changed, or a crash truncated it
            self.release()
        self.largest_flush = largest_flush
        device = files.disk_usage(directory).device
        elsewhere = {files.disk_usage(path).device: path for path in log_paths}
        shared = elsewhere.pop(device, None) is not None or not log_paths
        self._others = [Reserve(files, path, size) for path in elsewhere.values()]
        self._of_logs = [self, *self._others] if shared else self._others

    def require(self, size: int) -> None:
        """Ensure that the index can write `size` bytes, releasing the reserved space if necessary. Raises `OSError`."""
        if self._free() < size + LEAST_FREE:
            self.release()
            if self._free() < size + LEAST_FREE:
                raise OSError(errno.ENOSPC, "No space left for the index", self._directory)

    def leave_for_index(self, size: Callable[[], int]) -> None:
        """Raise `OSError` if flushing `size()` bytes would use the disk space reserved for the index. Call this first,
        because a flush that fails midway leaves useless records in the entry log."""
        free = self.flushable()
        if not 0 < self.largest_flush <= free and free < size():
            raise OSError(errno.ENOSPC, "No space left except the reserve for the index", self._directory)

    def flushable(self) -> int:
        """The bytes that a flush may write to the entry logs without using the space set aside for a full disk."""
        return max(each.spare() for each in self._of_logs)

    def spare(self) -> int:
        """The bytes that may be written to this directory without using the space set aside for a full disk."""
        return self._free() - (0 if self._held else self._size)

    def movable(self) -> int:
        """How many bytes compaction has room to write: the free disk space plus most of the reserved space."""
        return max(each._borrowable() for each in self._of_logs)

    def borrow(self, size: int) -> None:
        """Ensure that compaction can write `size` bytes, releasing the reserved space if needed. Raises `OSError`."""
        best = max(self._of_logs, key=Reserve._borrowable)
        if best._borrowable() < size:
            raise OSError(errno.ENOSPC, "No space left for compaction", best._directory)
        best.require(size)

    def _borrowable(self) -> int:
        return self._free() + (self._size if self._held else 0) - self._size // 4 - LEAST_FREE

    def release_if_low(self) -> None:
        """Delete the placeholder file that reserves disk space if the disk is nearly full. Call before opening the
        index databases, because opening writes files."""
        for other in self._others:
            other.release_if_low()
        if self._free() < self._size:
            self.release()

    def release_for_logs(self) -> None:
        """Delete the placeholder files on the entry logs' full disks."""
        for each in self._of_logs:
            if each._free() < LEAST_FREE:
                each.release()

    def release(self) -> None:
        """Delete the placeholder file."""
        if self._held:
            self._held = False
            self._files.unlink(self._path)
            log.info("%s: released the reserved disk space", self._directory)

    def restore(self) -> None:
        """Reserve the disk space again, on each file system where at least `PLENTY` times that amount is free."""
        for other in self._others:
            other.restore()
        if self._held or not self._size or self._free() < PLENTY * self._size:
            return
        try:
            with self._files.open(self._path, "w+") as file:
                self._held = True
                file.allocate(0, self._size)
        except OSError as error:
            log.warning("%s: cannot reserve disk space: %s", self._directory, error)
            self.release()

    def _free(self) -> int:
        return self._files.disk_usage(self._directory).usable
