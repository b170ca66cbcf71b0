"""Frees blocks in the middle of a file. Linux only."""

from __future__ import annotations

import ctypes
import errno
import os
import sys

_PUNCH_HOLE_KEEP_SIZE = 3
_EXT4, _XFS, _TMPFS = 0xEF53, 0x58465342, 0x01021994

_libc = ctypes.CDLL(None, use_errno=True)
_fallocate = getattr(_libc, "fallocate64", None) or getattr(_libc, "fallocate", None)
if _fallocate is not None:
    _fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


def unit(descriptor: int) -> int:
    """Return the size of the blocks that `punch` frees in this file, or 0 if it is not known to free any.

    Other file systems accept the call too. But Btrfs, for one, keeps a whole extent while any part of it is in use,
    although the file's block count falls. Callers would take that space for free.
    """
    statfs = (ctypes.c_ulong * 32)()  # begins with the file system's type
    if sys.platform != "linux" or _fallocate is None or _libc.fstatfs(descriptor, statfs):
        return 0
    if statfs[0] not in (_EXT4, _XFS, _TMPFS) or os.fstat(descriptor).st_nlink != 1:
        return 0
    return os.fstatvfs(descriptor).f_frsize


def punch(descriptor: int, offset: int, size: int) -> None:
    """Raises `OSError`."""
    if _fallocate is None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    while _fallocate(descriptor, _PUNCH_HOLE_KEEP_SIZE, offset, size):
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
