"""Tells a bad sector, which damages one file for good, from the failure of a whole disk, which may pass.

A block counts as bad if reading it alone fails too, and its file can still be synced. All calls block.
"""

from __future__ import annotations

import errno
from typing import NamedTuple

from .api import File, Files

BLOCK = 4096
"""The bytes that one bad sector makes unreadable, because the kernel reads whole pages."""

_SCAN_BYTES = 1 << 20


class Readable(NamedTuple):
    data: bytes
    """The requested bytes, with zeros in place of bad blocks."""
    first_bad: int | None
    """The file offset of the first byte that could not be read, or None if all were read."""


def read_around(file: File, size: int, offset: int) -> Readable:
    """Read like `File.pread`, but continue after bad sectors. Raises `OSError` if the whole disk fails."""
    data = _read_or_none(file, size, offset)
    if data is not None:
        return Readable(data, None)
    end = min(offset + size, file.size())
    blocks = []
    first_bad = None
    while offset < end:
        length = min(BLOCK - offset % BLOCK, end - offset)
        block = _read_or_none(file, length, offset)
        if block is None:
            file.fdatasync()  # raises if the whole disk fails
            block = bytes(length)
            if first_bad is None:
                first_bad = offset
        blocks.append(block)
        offset += length
    return Readable(b"".join(blocks), first_bad)


def has_bad_sector(files: Files, path: str) -> bool:
    """Whether a file exists and has a bad sector. Raises `OSError` if the whole disk fails."""
    try:
        with files.open(path) as file:
            starts = range(0, file.size(), _SCAN_BYTES)
            return any(read_around(file, _SCAN_BYTES, start).first_bad is not None for start in starts)
    except FileNotFoundError:
        return False


def _read_or_none(file: File, size: int, offset: int) -> bytes | None:
    try:
        return file.pread(size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None
