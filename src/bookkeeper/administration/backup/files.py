"""Writes and verifies a backup file. It gets its name only after it was synced and read back."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO

from ...errors import (
    NotInitialized,
    ServiceUnavailable,
    StreamMetadataError,
)
from ...metadata.api import MetadataDriver
from ...metadata.formats.backup import (
    BackupError,
    Cookie,
    End,
    Header,
    Ledger,
    Line,
    TreeNode,
    parse_backup,
)
from ...runtime import Runtime
from ...streams.internal import DIRECTORY, OFFSETS_TOPIC, decode_topics
from .export import write_backup
from .namespaces import belongs_to, find_namespaces

LONGEST_LINE = 128 * 1024 * 1024
"""Maximum bytes per line of a backup. It exceeds any store's largest record in Base64."""


@dataclass(slots=True)
class Contents:
    """The header, checksum and record counts of a verified backup."""

    header: Header
    sha256: str = ""
    ledgers: int = 0
    open_ledgers: int = 0
    cookies: int = 0
    namespaces: list[str] = field(default_factory=list)
    topics: int = 0


def read_lines(file: BinaryIO) -> Iterator[Line]:
    """Parse a backup file from its start. Raises `BackupError`."""
    file.seek(0)
    return parse_backup(iter(partial(file.readline, LONGEST_LINE), b""))


def verify(file: BinaryIO) -> Contents:
    """Verify a backup's checksum and count its records. Raises `BackupError`."""
    lines = read_lines(file)
    header = next(lines)
    assert isinstance(header, Header)
    contents = Contents(header)
    for line in lines:
        if isinstance(line, Ledger):
            contents.ledgers += 1
            contents.open_ledgers += line.open
        elif isinstance(line, Cookie):
            contents.cookies += 1
        elif isinstance(line, TreeNode) and line.path == line.namespace:
            contents.namespaces.append(line.path)
        elif isinstance(line, TreeNode) and line.path == f"{line.namespace}/{DIRECTORY}/topics":
            with suppress(StreamMetadataError):  # a newer format is restored all the same
                contents.topics += len(decode_topics(line.data, line.path).keys() - {OFFSETS_TOPIC})
        elif isinstance(line, End):
            contents.sha256 = line.sha256
    return contents


async def back_up(
    runtime: Runtime, driver: MetadataDriver, uri: str, path: Path, namespaces: Sequence[str] | None = None
) -> tuple[Contents, list[str]]:
    """Back up a cluster's metadata. Return the backup's contents, and the skipped namespaces of other clusters.

    If `namespaces` is None, the whole store is searched for stream namespaces. Raises `MetadataError` and `OSError`.
    """
    if not await driver.admin.exists():
        raise NotInitialized(f"there is no cluster at {uri}; check the address")
    instance_id = await driver.admin.instance_id() or ""
    header = Header(instance_id=instance_id, time_ms=runtime.wall_ms(), layout=await driver.layout.read())
    path = path.resolve()  # noqa: ASYNC240
    _check_destination(path, instance_id)
    foreign = []
    if namespaces is None:
        try:
            namespaces = await find_namespaces(driver.tree)
        except ServiceUnavailable as error:
            raise BackupError(
                f"cannot search for stream namespaces: {error}; list them with --namespace, or pass --no-streams"
            ) from None
        foreign = [each for each in namespaces if not await belongs_to(driver.tree, each, uri, instance_id)]
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".partial", dir=path.parent)
    try:
        with open(descriptor, "w+b") as file:  # noqa: ASYNC230  (the command has nothing else to do)
            await write_backup(driver, header, sorted(set(namespaces) - set(foreign)), file)
            file.flush()
            os.fsync(descriptor)
            contents = verify(file)
        runtime.files.rename(temporary, str(path))
    except BaseException:
        with suppress(FileNotFoundError):
            runtime.files.unlink(temporary)
        raise
    runtime.files.fsync_dir(str(path.parent))
    return contents, foreign


def _check_destination(path: Path, instance_id: str) -> None:
    """Raise `BackupError` if writing to `path` would overwrite anything but a backup with this instance id. This
    protects the last good backup after a cluster is re-initialised."""
    if not path.parent.is_dir():
        raise BackupError(f"directory {path.parent} does not exist")
    if not path.exists():
        return
    if path.is_file():
        if not path.stat().st_size:
            return
        with path.open("rb") as file, suppress(BackupError):
            header = next(read_lines(file))
            if isinstance(header, Header) and header.instance_id == instance_id:
                return
    raise BackupError(f"{path} exists and is not a backup of cluster {instance_id}; choose another file name")
