"""Reads a local file's birth time with `statx`, which Python's `os.stat` does not call on Linux.

File systems reuse an inode as soon as its file is deleted, so only inode and birth time together identify a file.
"""

from __future__ import annotations

import ctypes
import os
import struct
from dataclasses import replace

from ...spark.files import open_files
from .listing import SourceFile

_AT_FDCWD, _STATX_CTIME, _STATX_INO, _STATX_BTIME = -100, 0x80, 0x100, 0x800
_WANTED = _STATX_CTIME | _STATX_INO | _STATX_BTIME
_STATX = struct.Struct("=I28xQ40xqI4xqI4x144x")  # stx_mask, stx_ino, stx_btime and stx_ctime
_statx = getattr(ctypes.CDLL(None), "statx", None) if os.name == "posix" else None


def with_birth(file: SourceFile) -> SourceFile:
    """Fill in `born` and `changed`, if the file system has birth times and the listed file still has its name."""
    if _statx is None or not file.inode:
        return file
    result = ctypes.create_string_buffer(_STATX.size)
    failed = _statx(_AT_FDCWD, os.fsencode(open_files(file.address)[1]), 0, _WANTED, result)
    mask, inode, born, born_ns, changed, changed_ns = _STATX.unpack(result.raw)
    if failed or mask & _WANTED != _WANTED or inode != file.inode:
        return file
    return replace(file, born=born * 1000 + born_ns // 1_000_000, changed=changed * 1000 + changed_ns // 1_000_000)
