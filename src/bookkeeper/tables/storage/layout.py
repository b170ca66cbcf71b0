"""Names a table's files, and chooses which of them to merge. No I/O."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable
from typing import NamedTuple, Protocol, TypeVar

DATA, STATES = "data", "_bookkeeper/state"
STAGING, RECENT, INDEXES = "_bookkeeper/staging", "_bookkeeper/tombstones", "_bookkeeper/keys"
CLAIMS = "_bookkeeper/tables"
"""Folders within a table. Both formats ignore those that start with an underscore."""
FEED, METADATA = "_change_data", "metadata"
"""The folders of Delta's change feed and of Iceberg's metadata."""

ROWS = "arrow"
"""The suffix of staged rows. Unlike staged dead letters, they are never needed after a commit."""

FILE_BYTES = 128 << 20
"""The input from which a task writes one file."""
SMALL_BYTES = 32 << 20
MAX_SMALL_FILES = 16
REQUEST_BYTES = 32 << 10
"""The input that costs about as much as opening a file."""

_NAME = re.compile(r"bk-(\d+)-[0-9a-f]{32}(?:-\d+of\d+)?(?:\.\w+)?")
_RECORD = re.compile(r"_bookkeeper/(?:state|tables/[^/]+)/(\d+)\.json")
_UUID_START = "b00cb00c"
_UUID = re.compile(rf"{_UUID_START}-([0-9a-f-]{{19}})")


class TableFile(NamedTuple):
    """A file of the job, by its path within the table's folder."""

    path: str
    size: int


class _Sized(Protocol):
    @property
    def size(self) -> int: ...


F = TypeVar("F", bound=_Sized)


def new_name(version: int) -> str:
    """Return a unique name, without a suffix, for a file that the commit `version` is to add."""
    return f"bk-{version}-{uuid.uuid4().hex}"


def staged_path(version: int, suffix: str = ROWS) -> str:
    return f"{STAGING}/{new_name(version)}.{suffix}"


def attempt_name(version: int) -> str:
    """Return the name of the empty file that exists while a commit is attempted."""
    return f"bk-{version}-{0:032}.attempt"


def new_uuid(version: int) -> uuid.UUID:
    """Return a UUID that has the version, for the files that a format names after one."""
    return uuid.UUID(f"{_UUID_START}{version:016x}{uuid.uuid4().hex[:8]}")


def version_of(path: str) -> int:
    """Return the commit for which a file was written, or 0 if it is another program's."""
    if found := _NAME.fullmatch(name := path.rpartition("/")[2]) or _RECORD.fullmatch(path):
        return int(found[1])
    return int(found[1].replace("-", ""), 16) if (found := _UUID.search(name)) else 0


def total_size(*groups: Iterable[_Sized]) -> int:
    return sum(file.size for group in groups for file in group)


def packed(files: Iterable[F], limit: int = FILE_BYTES) -> list[list[F]]:
    """Group consecutive files into the inputs of one task each."""
    groups, size = list[list[F]](), 0
    for file in files:
        if not groups or size + file.size > limit:
            groups.append([])
            size = 0
        groups[-1].append(file)
        size += file.size
    return groups


def small_file_groups(files: Iterable[F]) -> list[list[F]]:
    """Choose the files to merge, so that at most `MAX_SMALL_FILES` small ones remain.

    A group takes the smallest files, and then only files no larger than itself. So a row is rewritten a logarithmic
    number of times.
    """
    small = sorted((file for file in files if file.size < SMALL_BYTES), key=lambda file: -file.size)
    groups: list[list[F]] = []
    while len(small) > MAX_SMALL_FILES:
        group, size = list[F](), 0
        while small and size < FILE_BYTES and (len(group) < MAX_SMALL_FILES // 2 or small[-1].size <= size):
            size += small[-1].size
            group.append(small.pop())
        groups.append(group)
    return groups
