"""Distinguishes disk failures from other errors, and finds failed directories (spec bookie-server §1.14)."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...runtime import NO_SPACE, Files, Runtime, Workers
from ...runtime.bad_sectors import read_around
from ..file_names import LABEL_FILE, NEXT_VERSION_FILE, VERSION_FILE, current

log = logging.getLogger(__name__)

RETRY_SECONDS = 0.5
GOOD_PROBES = 3

NOT_DEVICE_ERRORS = frozenset(
    {
        *(*NO_SPACE, errno.EMFILE, errno.ENFILE, errno.ENOMEM),
        *(errno.EACCES, errno.EPERM),
        *(errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG),
    }
)
"""The errno values for a lack of resources or permission, and for a wrong path. Any other error of a probe means a
failed disk, because drivers and file systems report their faults under many names."""


class DirectoryError(OSError):
    """Raised when some of a bookie's directories can no longer be used. The attribute `roots` has their paths."""

    def __init__(self, roots: Collection[str], text: str) -> None:
        super().__init__(text)
        self.roots = frozenset(roots)


def is_disk_error(error: BaseException | None) -> bool:
    """Whether an error was caused by a failed file operation, other than for lack of space."""
    while error is not None:
        if isinstance(error, OSError) and (error.filename or not isinstance(error, TimeoutError | ConnectionError)):
            return error.errno not in NO_SPACE
        error = error.__cause__
    return False


def probe(files: Files, root: str) -> None:
    """Test a directory's disk with a harmless write: rewrite its `LABEL` file in place and sync it. Blocks. Raises
    `OSError`."""
    try:
        with files.open(f"{current(root)}/{LABEL_FILE}", "r+") as file:
            label = read_around(file, file.size(), 0)
            if label.first_bad is None:  # one bad sector is no failed disk
                file.pwrite(label.data, 0)
            file.fdatasync()
    except OSError as error:
        if error.errno not in NOT_DEVICE_ERRORS:  # the disk monitor reports full and missing directories
            raise


class Probes(NamedTuple):
    """What one call of `find_failed` leaves for the next."""

    reasons: dict[str, str]
    threads: dict[str, Workers]


async def find_failed(
    runtime: Runtime,
    roots: Sequence[str],
    timeout: float | None,
    *,
    were_mounted: bool,
    retry: bool = False,
    earlier: Probes | None = None,
) -> dict[str, str]:
    """Test the disks of the directories `roots` in parallel. Returns the reason for each directory that has failed.

    With `retry`, a disk that fails is tested until it has passed `GOOD_PROBES` times in a row, or until `timeout`.

    A missing cookie counts as a failure only if the disks `were_mounted` a moment ago, as in a restart after a disk
    error. Otherwise the disk may simply not be mounted yet, which the cookie check at startup reports.

    Pass the same `earlier` to repeated calls, so that a failure is logged once and a hung disk occupies one thread.
    """
    reasons, threads = earlier or Probes({}, {})

    async def test(root: str) -> None:
        needed = GOOD_PROBES if root in reasons else 1
        while needed:
            worker = threads[root] = threads.get(root) or runtime.workers("disk-probe")
            reason = await worker.submit(_diagnose, runtime.files, root, were_mounted or root in reasons)
            await threads.pop(root).close()  # not after a timeout, because closing waits for the disk
            if reason is not None:
                if retry and root not in reasons:
                    log.warning("waiting for the disk of %s: %s", root, reason)
                reasons[root] = reason
                if not retry:
                    return
            if needed := needed - 1 if reason is None else GOOD_PROBES:
                await asyncio.sleep(RETRY_SECONDS)
        working.add(root)
        reasons.pop(root, None)

    working: set[str] = set()
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await asyncio.gather(*map(test, roots))
    return {root: reasons.get(root, f"no response in {timeout} s") for root in roots if root not in working}


def _diagnose(files: Files, root: str, was_mounted: bool) -> str | None:
    try:
        if not {VERSION_FILE, NEXT_VERSION_FILE}.intersection(files.listdir(current(root))):
            raise FileNotFoundError
        probe(files, root)
    except FileNotFoundError:
        return "its files have disappeared" if was_mounted else None
    except OSError as error:
        if error.errno not in NOT_DEVICE_ERRORS:
            return error.strerror or str(error)
    return None
