"""Deletes the small files that have a bad sector, before startup reads them (spec bookie-storage §2.9).

A bookie already copes with the absence of each of these files, and writes it again on other sectors. Two cannot simply
go: the DIRTY marker may record a loss, and the size of Java's `lastMark` shows that Java ran last.
"""

from __future__ import annotations

import logging

from ...runtime import Files
from ...runtime.bad_sectors import has_bad_sector
from ..file_names import DIRTY_FILE, LABEL_FILE, LAST_LOG_ID, LAST_SYNCED, VERSION_FILE, current, mark_name
from ..host import dirty
from ..storage.interleaved import JAVA_MARK_SIZE

log = logging.getLogger(__name__)

_NAMES = (VERSION_FILE, LABEL_FILE, DIRTY_FILE, LAST_LOG_ID, LAST_SYNCED)


def discard_unreadable(files: Files, root: str, journals: int) -> None:
    """Delete the unreadable small files of a directory of a bookie with `journals` journals. Blocks. Raises `OSError`.

    If none of them can be read, the disk is at fault and may recover, so all are kept.
    """
    folder = current(root)
    marks = {mark_name(index, journals) for index in range(journals)}
    wanted = {*_NAMES, *marks}
    present = [name for name in files.listdir(folder) if name in wanted and files.size(f"{folder}/{name}")]
    unreadable = [name for name in present if has_bad_sector(files, f"{folder}/{name}")]
    if len(unreadable) == len(present):
        return
    for name in unreadable:
        path = f"{folder}/{name}"
        log.error("%s has a bad sector: continuing without it", path)
        if name == DIRTY_FILE:
            dirty.record_loss(files, [root])
        elif name in marks and files.size(path) == JAVA_MARK_SIZE:
            files.write_atomically(path, bytes(JAVA_MARK_SIZE))  # the start of the journal
        else:
            files.unlink(path)
            files.fsync_dir(folder)
