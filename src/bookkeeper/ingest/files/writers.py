"""Detects whether a process has a file open for writing.

Linux refuses a read lease on such a file, even if the writer is in another container. Only the file's owner and root
may ask, and the result says nothing about other machines.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
from pathlib import Path

from ...spark.files import locate
from .listing import SourceFile

LOCAL_FILE_SYSTEMS = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay")


def is_open(file: SourceFile) -> bool | None:
    """Return whether a source file is open for writing, or None if that is unknown. S3's objects have no writers."""
    location = locate(file.address)
    if location.is_s3:
        return False
    return has_writer(location.plain_path) if location.is_local else None


def has_writer(path: str) -> bool | None:
    """Return whether a file is open for writing, or None if that cannot be determined."""
    if sys.platform != "linux":
        return None
    try:
        with Path(path).open("rb") as file:  # closing it ends the lease
            if _file_system(os.fstat(file.fileno()).st_dev) not in LOCAL_FILE_SYSTEMS:
                return None
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # a new writer would otherwise kill us with SIGIO
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def _file_system(device: int) -> str | None:
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
        if line.split()[2:3] == [b"%d:%d" % (os.major(device), os.minor(device))]:
            return line.partition(b" - ")[2].split()[0].decode()
    return None
