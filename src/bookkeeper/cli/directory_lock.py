"""A lock that stops a bookie from starting while a command changes its files, and vice versa.

It is an `flock` on the first journal directory, because no command moves or deletes that directory. If its disk is
missing, the next configured directory is locked instead.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from ..bookie.host.directories import Directories
from ..config import ServerConfiguration
from ..errors import BookieError


@contextmanager
def exclusive(config: ServerConfiguration) -> Iterator[None]:
    """Keep a bookie from starting while a command changes its files. The caller must still check that the bookie is not
    already running. Raises `BookieError`."""
    with ExitStack() as stack:
        _lock(stack, config, fcntl.LOCK_EX)
        yield


@contextmanager
def starting(config: ServerConfiguration) -> Iterator[None]:
    """Lock a bookie's directories during startup, so that offline commands cannot change them. Raises `BookieError`.

    A running bookie does not keep the lock, because the open directory would prevent unmounting a failed disk.
    """
    with ExitStack() as stack:
        with suppress(OSError):  # startup itself decides what an unreadable directory means
            _lock(stack, config, fcntl.LOCK_SH)
        yield


def _lock(stack: ExitStack, config: ServerConfiguration, mode: int) -> None:
    path = next(filter(os.path.isdir, Directories.of(config).all), None)
    if path is None:
        return
    descriptor = os.open(path, os.O_RDONLY)
    stack.callback(os.close, descriptor)
    if _acquired(descriptor, mode):
        return
    if mode == fcntl.LOCK_EX and _acquired(descriptor, fcntl.LOCK_SH):
        raise BookieError(f"the bookie of {path} is running: stop it first")
    raise BookieError(f"another command is changing the bookie of {path}: wait until it has finished")


def _acquired(descriptor: int, mode: int) -> bool:
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
