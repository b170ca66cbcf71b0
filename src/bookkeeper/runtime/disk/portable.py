"""Syncing and preallocation on systems without Linux's calls."""

from __future__ import annotations

import errno
import fcntl
import os

_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY})
_ZEROS = 1 << 20


def fsync(descriptor: int) -> None:
    """Make a file durable. On macOS only `F_FULLFSYNC` flushes the drive's cache."""
    full_sync = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # a retry could hide lost writes
                raise
    os.fsync(descriptor)


def fdatasync(descriptor: int) -> None:
    """Make a file's data and size durable."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        fsync(descriptor)


def allocate(descriptor: int, offset: int, size: int) -> None:
    """Extend a file to `offset + size` with allocated blocks. Existing data is unchanged."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, offset, size)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    position, end = os.fstat(descriptor).st_size, offset + size
    while position < end:
        position += os.pwrite(descriptor, bytes(min(_ZEROS, end - position)), position)
