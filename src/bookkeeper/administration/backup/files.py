"""Creates and verifies backup files.

A backup is written under a temporary name, which only its owner can read, and is renamed after it was synced and read
back. Syncing and verifying run on a worker thread, because the process may also be serving requests.
"""

from __future__ import annotations

import fcntl
import glob
import os
import stat
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from ...client.arguments import wrong_type
from ...errors import StreamMetadataError
from ...metadata.cluster_state.backup_file import (
    BackupError,
    Cluster,
    Cookie,
    End,
    Header,
    Ledger,
    Line,
    TreeNode,
    parse_backup,
)
from ...runtime import Runtime
from ...streams.catalog import layout
from ...topics.topic import OFFSETS_TOPIC
from ...topics.topic_list import topics_in
from .rotation import belongs_to_rotation

LONGEST_LINE = 128 * 1024 * 1024
"""Maximum bytes per line of a backup. It exceeds any store's largest record in Base64."""

FilePath = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """The origin, checksum and record counts of a verified backup."""

    instance_id: str
    time_ms: int
    """The start of the backup, in epoch milliseconds."""
    sha256: str
    namespaces: tuple[str, ...]
    ledgers: int = 0
    open_ledgers: int = 0
    bookies: int = 0
    topics: int = 0
    skipped_namespaces: tuple[str, ...] = ()
    """The namespaces that `Admin.backup` left out because they are bound to another cluster or address."""
    streams: int = 0
    """The number of streams, including the partitions of topics."""
    format_level: int = 0
    """The cluster's format level. It is 3 if this release or 0.7.0 had created or upgraded the cluster."""
    bucket: str | None = None
    """The URL of the cluster's bucket, if it had one. The restored cluster needs that too."""


def verify_backup(path: FilePath) -> BackupInfo:
    """Check a backup file's checksum and count its records. Blocks while it reads the file, and needs no cluster.

    Raises `BackupError` if the file is missing or damaged.
    """
    with naming(path), as_path(path).open("rb") as file:
        return verify(file)


def newest_backup(paths: Sequence[Path]) -> Path:
    """Return the backup of one store that has the latest contents. Its time cannot tell, because the member that it
    was taken from may have lagged. Raises `BackupError`."""
    progress, clusters = {}, set()
    for path in paths:
        with naming(path), path.open("rb") as file:
            header, next_id, stamp = read_header(file), 0, 0
            for line in read_lines(file):
                if isinstance(line, Cluster):
                    next_id = line.next_id
                elif isinstance(line, TreeNode):
                    stamp = max(stamp, line.stamp)
        progress[path] = next_id, stamp, header.time_ms
        clusters.add(header.instance_id)
    if len(clusters) > 1:
        raise BackupError(f"these backups are of different clusters ({', '.join(sorted(clusters))}); pass those of one")
    return max(paths, key=progress.__getitem__)


@asynccontextmanager
async def open_verified(runtime: Runtime, path: FilePath) -> AsyncIterator[tuple[BinaryIO, BackupInfo]]:
    """Open a backup file and verify it without blocking the event loop. Raises `BackupError`."""
    async with AsyncExitStack() as stack:
        stack.push_async_callback((worker := runtime.workers("backup")).close)
        with naming(path):
            file = stack.enter_context(as_path(path).open("rb"))  # closing it also stops the worker
            info = await worker.submit(verify, file)
        yield file, info


@contextmanager
def naming(path: FilePath) -> Iterator[None]:
    """Turn a failure to read a backup into a `BackupError` that names the file."""
    try:
        yield
    except OSError as error:
        raise BackupError(f"cannot read {path}: {error.strerror or error}") from error
    except BackupError as error:
        raise BackupError(f"{path}: {error}") from None


def as_path(path: FilePath) -> Path:
    if not isinstance(path, str | os.PathLike):
        wrong_type("the backup file", "a path", path)
    return Path(path)


def read_lines(file: BinaryIO) -> Iterator[Line]:
    """Parse a backup file from its start. Raises `BackupError`."""
    file.seek(0)
    return parse_backup(iter(partial(file.readline, LONGEST_LINE), b""))


def read_header(file: BinaryIO) -> Header:
    header = next(read_lines(file))
    assert isinstance(header, Header)
    return header


def verify(file: BinaryIO) -> BackupInfo:
    """Verify an open backup's checksum and count its records. Raises `BackupError`."""
    header, namespaces, counts = read_header(file), [], Counter[str]()
    for line in read_lines(file):
        if isinstance(line, Ledger):
            counts["ledgers"] += 1
            counts["open_ledgers"] += line.open
        elif isinstance(line, Cookie):
            counts["bookies"] += 1
        elif isinstance(line, Cluster):
            counts["format_level"] = line.format_level
        elif isinstance(line, TreeNode) and line.path == line.namespace:
            namespaces.append(line.path)
        elif isinstance(line, TreeNode) and line.path.endswith(f"/{layout.STREAM_ROOT}"):
            counts["streams"] += 1
        elif isinstance(line, TreeNode):
            with suppress(StreamMetadataError):  # a newer format is restored all the same
                counts["topics"] += len(topics_in(line.namespace, line.path, line.data).keys() - {OFFSETS_TOPIC})
    assert isinstance(line, End)
    bucket = header.bucket.url if header.bucket else None
    return BackupInfo(
        header.instance_id,
        header.time_ms,
        line.sha256,
        tuple(namespaces),
        skipped_namespaces=(),
        bucket=bucket,
        **counts,
    )


async def replace_backup(runtime: Runtime, path: Path, write: Callable[[BinaryIO], Awaitable[None]]) -> BackupInfo:
    """Let `write` fill a new file, verify it, and atomically rename it to `path`. On failure, remove the new file."""
    async with AsyncExitStack() as stack:
        stack.push_async_callback((worker := runtime.workers("backup")).close)
        _remove_abandoned(path)
        descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".partial", dir=path.parent)
        stack.callback(Path(temporary).unlink, missing_ok=True)
        with os.fdopen(descriptor, "w+b") as file:
            with suppress(OSError):  # a file system without locks keeps abandoned files
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            await write(file)
            info = await worker.submit(_sync_and_verify, file)
            runtime.files.rename(temporary, str(path))
        await worker.submit(runtime.files.fsync_dir, str(path.parent))
    return info


def _remove_abandoned(path: Path) -> None:
    """Delete the temporary files of killed backups to `path`. A running backup locks its file before writing to it."""
    for each in path.parent.glob(f".{glob.escape(path.name)}.*.partial"):
        with suppress(OSError), each.open("r+b") as file:
            if each.stat().st_size:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                each.unlink()


def _sync_and_verify(file: BinaryIO) -> BackupInfo:
    file.flush()
    os.fsync(file)
    return verify(file)


def check_destination(path: Path, instance_id: str) -> None:
    """Raise `BackupError` if writing to `path` would overwrite anything but a backup with this instance id. This
    protects the last good backup after a cluster is re-initialised."""
    if not path.parent.is_dir():
        raise BackupError(f"directory {path.parent} does not exist")
    if not path.exists():
        return
    if path.is_dir():
        raise BackupError(f"{path} is a directory; name a file, or keep rotating backups there with `--every`")
    if path.is_file():
        with path.open("rb") as file, suppress(BackupError):
            if not path.stat().st_size or read_header(file).instance_id == instance_id:
                return
    raise BackupError(f"{path} exists and is not a backup of cluster {instance_id}; choose another file name")


@contextmanager
def exclusive_directory(path: Path) -> Iterator[None]:
    """Create a directory for rotating backups, and lock it. Meanwhile, this process creates only private files.

    An existing directory is made private too, unless it is also used for something else. Raises `BackupError`.
    """
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o077))
        try:
            path.mkdir(parents=True, exist_ok=True)
            stack.callback(os.close, descriptor := os.open(path, os.O_RDONLY | os.O_DIRECTORY))
        except OSError as error:
            cause = "it is a file" if isinstance(error, FileExistsError) else error.strerror
            raise BackupError(f"cannot keep backups in {path}: {cause}; pass a directory that is writable") from None
        if not os.access(path, os.W_OK | os.X_OK):
            raise BackupError(f"cannot keep backups in {path}: it is not writable; correct its owner or mode")
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupError(f"another process keeps backups in {path}; stop it, or pass another directory") from None
        except OSError:
            pass  # a file system without locks
        shared = os.fstat(descriptor).st_mode & stat.S_ISVTX or not all(map(belongs_to_rotation, os.listdir(path)))
        if not shared:
            with suppress(PermissionError):  # a volume of another owner; the files are private all the same
                os.fchmod(descriptor, 0o700)
        yield
