"""Names a table's files, and chooses which of them a batch rewrites. No I/O.

In the mode `latest`, keys are hashed into buckets with one file each, so a batch rewrites only the buckets of its keys.
A file's name tells its bucket. Files of another layout, or of another program, are distributed over the buckets again.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Sequence
from typing import NamedTuple

BUCKET_BYTES = 32 << 20
"""The average file size at which the number of buckets doubles. A task holds one bucket in memory."""
FILE_BYTES = 128 << 20
"""The input from which a task writes one file in the mode `append`."""
SMALL_BYTES = 32 << 20
MAX_SMALL_FILES = 16

_NAME = re.compile(r"(?:.*/)?bk-(\d+)-[0-9a-f]{32}(?:-(\d+)of(\d+))?(?:\.\w+)?")


class TableFile(NamedTuple):
    """A file, by its path within the table's folder."""

    path: str
    size: int


class Bucket(NamedTuple):
    """The keys whose CRC-32 leaves the remainder `number` when divided by `total`."""

    number: int
    total: int


def new_name(version: int, bucket: Bucket | None = None) -> str:
    """Return a unique name, without a suffix, for a file that the commit `version` is to add."""
    return f"bk-{version}-{uuid.uuid4().hex}" + ("" if bucket is None else f"-{bucket.number}of{bucket.total}")


def version_of(path: str) -> int | None:
    """Return the commit for which a file was written, or None if it is another program's."""
    return int(found[1]) if (found := _NAME.fullmatch(path)) else None


def bucket_of(path: str) -> Bucket | None:
    found = _NAME.fullmatch(path)
    return Bucket(int(found[2]), int(found[3])) if found and found[2] else None


def bucket_count(files: Sequence[TableFile], incoming: int) -> int:
    """Return the number of buckets for these files and `incoming` more bytes. It never falls."""
    count = max((bucket.total for file in files if (bucket := bucket_of(file.path))), default=1)
    while count * BUCKET_BYTES < sum(file.size for file in files) + incoming:
        count *= 2
    return count


def packed(files: Iterable[TableFile]) -> list[list[TableFile]]:
    """Group consecutive files into the inputs of one output file each."""
    groups: list[list[TableFile]] = []
    for file in files:
        if not groups or sum(each.size for each in groups[-1]) + file.size > FILE_BYTES:
            groups.append([])
        groups[-1].append(file)
    return groups


def small_file_groups(files: Iterable[TableFile]) -> list[list[TableFile]]:
    """Choose the files to merge, so that at most `MAX_SMALL_FILES` small ones remain.

    A group takes the smallest files, and then only files no larger than itself. So a row is rewritten a logarithmic
    number of times.
    """
    small = sorted((file for file in files if file.size < SMALL_BYTES), key=lambda file: -file.size)
    groups: list[list[TableFile]] = []
    while len(small) > MAX_SMALL_FILES:
        group, size = list[TableFile](), 0
        while small and size < FILE_BYTES and (len(group) < MAX_SMALL_FILES // 2 or small[-1].size <= size):
            size += small[-1].size
            group.append(small.pop())
        groups.append(group)
    return groups
