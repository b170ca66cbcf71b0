"""Reserves a few inodes, so that a bookie can start on a file system that has none left (spec bookie-server §1.9).

Startup creates a journal, markers and index files. The reserve is a directory of empty files. All calls block, and none
raises, because the bookie also works without the reserve.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ...runtime import Files
from ..file_names import RESERVED_INODES, current

log = logging.getLogger(__name__)

RESERVE = 48
"""The number of inodes reserved per directory."""

LEFT_FREE = 8
"""The number of inodes to leave free, so that `lastMark` and each directory's identity file (`LABEL`) can still be
written."""


def release_if_scarce(files: Files, roots: Sequence[str]) -> None:
    """Delete the inode reserve of each directory whose disk is short of inodes. Call before startup creates a file."""
    try:
        scarce = [root for root in roots if _free(files, root) < RESERVE * len(roots)]
        for path in (f"{current(root)}/{RESERVED_INODES}" for root in scarce):
            if files.is_dir(path):
                log.warning("the file system is short of inodes: using the reserve in %s", path)
                files.remove_tree(path)
    except OSError as error:
        log.warning("cannot release reserved inodes: %s", error)


def fill(files: Files, roots: Sequence[str]) -> None:
    """Create up to `RESERVE` empty files in each directory, so that the bookie can restart on a disk out of inodes."""
    for root in roots:
        path = f"{current(root)}/{RESERVED_INODES}"
        try:
            free = files.disk_usage(current(root)).free_inodes
            if free is None or free <= LEFT_FREE:
                continue
            files.makedirs(path)
            missing = sorted({str(number) for number in range(RESERVE)}.difference(files.listdir(path)))
            for name in missing[: free - LEFT_FREE]:
                files.open(f"{path}/{name}", "w+").close()
        except OSError as error:
            log.info("cannot reserve inodes in %s: %s", path, error)


def _free(files: Files, root: str) -> float:
    free = files.disk_usage(current(root)).free_inodes
    return float("inf") if free is None else free
