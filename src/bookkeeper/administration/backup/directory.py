"""Reads and writes a directory of rotating backups, and chooses the one to restore.

A backup gets its name only after it was synced and read back, and older ones are deleted only once that name is
durable. The directory usually shares a disk with bookies, so its use of space follows what is free.
"""

from __future__ import annotations

import errno
import io
import logging
import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

from ...metadata.cluster_state.backup_file import BackupError
from ...runtime import File, Files, Runtime, Workers
from .files import BackupInfo, naming, read_header, verify
from .rotation import PARTIAL, PUBLISHED, SERIES, Entry, expired, newest_first

log = logging.getLogger(__name__)

SPACE_SHARE = 0.1
"""The share of the disk's free space, counted without the backups, that they may use for their history."""

BUFFER_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Verified:
    """An intact backup in a directory."""

    entry: Entry
    info: BackupInfo
    size: int


@dataclass(frozen=True, slots=True)
class Choice:
    """The backup to restore from a directory."""

    path: Path
    info: BackupInfo
    notices: tuple[str, ...]
    """Remarks on other backups, which the operator should see."""


def newest_backup_ms(files: Files, directory: str) -> int | None:
    """Return the start of a directory's newest backup in epoch milliseconds, or None. Reads only the names."""
    try:
        return next((each.time_ms for each in newest_first(files.listdir(directory))), None)
    except OSError:
        return None


def choose_backup(files: Files, directory: str) -> Choice:
    """Find a directory's newest intact backup. Blocks while it reads the files.

    Raises `BackupError` if there is none, or if only the operator can know which one is right.
    """
    with naming(directory):
        entries = newest_first(files.listdir(directory))
    if not entries:
        hint = f"{directory}/backups" if files.is_dir(f"{directory}/backups") else "a backup file"
        raise BackupError(f"{directory} holds no backups written by `metadata backup --every`; pass {hint}")
    _check_one_cluster(files, [f"{directory}/{each.name}" for each in entries])
    notices: list[str] = []

    def first_intact(candidates: Iterable[Entry]) -> tuple[Entry, BackupInfo] | None:
        for each in candidates:
            try:
                return each, _verify(files, f"{directory}/{each.name}")
            except BackupError as error:
                notices.append(f"skipped {error}")
        return None

    if (newest := first_intact(entries)) is None:
        raise BackupError(f"no backup in {directory} is intact ({notices[0]}); use another machine's directory")
    entry, info = newest
    older = entries[entries.index(entry) + 1 :]
    if entry.suspect and (trusted := first_intact(each for each in older if not each.suspect)):
        raise BackupError(
            f"the metadata store was restored or lost many records before the newest backup in {directory}, so pass "
            f"one of these files. To undo that: {Path(directory, trusted[0].name)} ({_counts(trusted[1])}). To keep "
            f"what was written afterwards: {Path(directory, entry.name)} ({_counts(info)})"
        )
    notices += [f"{each.name} is from before a restore or a large deletion" for each in older if each.protected]
    return Choice(Path(directory, entry.name), info, tuple(notices))


def _counts(info: BackupInfo) -> str:
    return f"ledgers: {info.ledgers:,}, streams: {info.streams:,}, bookies: {info.bookies:,}"


def _check_one_cluster(files: Files, paths: Iterable[str]) -> None:
    """Raise `BackupError` if intact backups have different instance ids. A damaged header may show any id."""
    clusters: dict[str, list[str]] = {}
    for path in paths:
        with suppress(BackupError, OSError), _buffered(files.open(path)) as file:
            clusters.setdefault(read_header(file).instance_id, []).append(path)
    newest = []
    for instance_id, own in clusters.items() if len(clusters) > 1 else ():
        for path in own:
            with suppress(BackupError):
                _verify(files, path)
                newest.append(f"{path} (cluster {instance_id})")
                break
    if len(newest) > 1:
        raise BackupError(f"the directory has backups of several clusters, so pass one of these: {'; '.join(newest)}")


def _verify(files: Files, path: str) -> BackupInfo:
    with naming(path), _buffered(files.open(path)) as file:
        return verify(file)


class BackupDirectory:
    """The series of backups that this process writes. It leaves other files alone. All calls raise `OSError`."""

    def __init__(self, runtime: Runtime, worker: Workers, path: str) -> None:
        self.path = path
        self.series = runtime.uuid()[:8]
        self.entries: list[Entry] = []
        """The series' backups, newest first."""
        self.newest: Verified | None = None
        """The newest intact backup."""
        self.trusted: Verified | None = None
        """The newest intact backup that is not suspect."""
        self.published: int | None = None
        """The backup number in the store, if it has refused later ones."""
        self.attempted_bytes = 0
        """The size that the latest attempt reached."""
        self._files = runtime.files
        self._worker = worker
        self._verified: dict[int, BackupInfo | None] = {}

    async def scan(self) -> None:
        """List the directory, and verify backups until `newest` and `trusted` are known. Each is verified once."""
        self._files.makedirs(self.path)
        self._load_series()
        self.published = None
        with suppress(FileNotFoundError, ValueError):  # without the file, the next backup is merely suspect
            self.published = int(self._files.read_bytes(self._path(PUBLISHED)))
        self.entries = [each for each in newest_first(self._files.listdir(self.path)) if each.series == self.series]
        numbers = {each.number for each in self.entries}
        self._verified = {number: info for number, info in self._verified.items() if number in numbers}
        self.newest = await self._first_intact(self.entries)
        self.trusted = await self._first_intact(each for each in self.entries if not each.suspect)

    def _load_series(self) -> None:
        with suppress(FileNotFoundError):
            if match := re.fullmatch(rb"([0-9a-f]{8})\s*", self._files.read_bytes(self._path(SERIES))):
                self.series = match[1].decode()
                return
        # Without the file, continue the newest series. Otherwise its backups would neither rotate nor guard the next.
        self.series = next((each.series for each in newest_first(self._files.listdir(self.path))), self.series)
        self._files.write_atomically(self._path(SERIES), f"{self.series}\n".encode())

    def set_published(self, number: int | None) -> None:
        """Change `published` durably."""
        if number == self.published:
            return
        if number is None:
            self._files.unlink(self._path(PUBLISHED))
            self._files.fsync_dir(self.path)
        else:
            self._files.write_atomically(self._path(PUBLISHED), f"{number}\n".encode())
        self.published = number

    async def _first_intact(self, entries: Iterable[Entry]) -> Verified | None:
        for entry in entries:
            path = self._path(entry.name)
            if entry.number not in self._verified:
                try:
                    with naming(path), _buffered(self._files.open(path)) as file:  # closing it stops the worker
                        self._verified[entry.number] = await self._worker.submit(verify, file)
                except BackupError as error:
                    log.warning("ignoring a backup: %s", error)
                    self._verified[entry.number] = None
            if info := self._verified[entry.number]:
                return Verified(entry, info, self._files.size(path))
        return None

    async def write(self, fill: Callable[[BinaryIO], Awaitable[None]]) -> BackupInfo:
        """Let `fill` write a backup under a temporary name, and verify it. It may take half of the free space."""
        path, limit = self._path(PARTIAL), self._files.disk_usage(self.path).usable // 2
        target = self._files.open(path, "w+")
        stream = _Stream(target, limit)
        try:
            file = io.BufferedRandom(stream, BUFFER_BYTES)
            await fill(file)
            file.flush()
            await self._worker.submit(target.fsync)
            return await self._worker.submit(verify, file)
        finally:
            self.attempted_bytes = stream.written
            stream.close()

    async def commit(self, entry: Entry, info: BackupInfo) -> None:
        """Give the backup from `write` its name."""
        await self._rename(PARTIAL, entry.name)
        self._verified[entry.number] = info
        await self.scan()

    def discard(self) -> None:
        """Delete the backup that was not committed, if there is one."""
        with suppress(OSError):
            self._files.unlink(self._path(PARTIAL))

    async def protect(self, entry: Entry) -> None:
        """Exempt a backup from thinning."""
        if not entry.protected:
            await self._rename(entry.name, replace(entry, protected=True).name)
            await self.scan()

    async def rotate(self, *, verify_again: bool = False) -> None:
        """Delete the backups that have expired or do not fit. Without an intact one, nothing is deleted."""
        if verify_again:
            self._verified.clear()
            await self.scan()
        if self.newest is None:
            return
        sizes = [self._files.size(self._path(each.name)) for each in self.entries]
        budget = int(SPACE_SHARE * (self._files.disk_usage(self.path).usable + sum(sizes)))
        intact = [each.entry for each in (self.newest, self.trusted) if each]
        for entry in expired(self.entries, sizes, intact, budget):
            self._files.unlink(self._path(entry.name))
            self.entries.remove(entry)

    async def _rename(self, old: str, new: str) -> None:
        self._files.rename(self._path(old), self._path(new))
        await self._worker.submit(self._files.fsync_dir, self.path)

    def _path(self, name: str) -> str:
        return f"{self.path}/{name}"


def _buffered(file: File) -> BinaryIO:
    return io.BufferedReader(_Stream(file), BUFFER_BYTES)


class _Stream(io.RawIOBase):
    """A file of the runtime as a binary stream, which refuses to grow beyond `limit` bytes."""

    def __init__(self, file: File, limit: int = 0) -> None:
        self.written = 0
        self._file, self._limit, self._offset = file, limit, 0

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        assert whence != io.SEEK_END
        self._offset = offset + (self._offset if whence == io.SEEK_CUR else 0)
        return self._offset

    def readinto(self, buffer: Any) -> int:
        data = self._file.pread(len(buffer), self._offset)
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)

    def write(self, data: Any) -> int:
        if self._offset + len(data) > self._limit:
            raise OSError(errno.ENOSPC, "a backup would take more than half of the disk's free space")
        self._file.pwrite(bytes(data), self._offset)
        self._file.start_writeback(len(data), self._offset)  # one large sync would stall the bookies' journals
        self._offset = self.written = self._offset + len(data)
        return len(data)

    def close(self) -> None:
        super().close()
        self._file.close()
