"""Keeps the highest value of the ledger id counter beside the SQLite file, so that it survives a restore of that file.

`<database>.ids-<root>` holds one line: the value and the instance id. It is written after the commit, so it is ahead
of the counter only if the database was restored. It is not synced and may be missing: it protects a running machine,
while bookies check the counter whenever they start. All calls block.
"""

from __future__ import annotations

import fcntl
import logging
import os
from urllib.parse import quote

log = logging.getLogger(__name__)

LINE_SIZE = 128


class IdHighWater:
    """The file that stores the high-water mark of one cluster's ledger id counter."""

    def __init__(self, database: str, root: str) -> None:
        self._path = f"{database}.ids-{quote(root, safe='')}"

    def read(self, instance_id: bytes) -> int:
        """Return the high-water mark of the id counter, or 0 if none is stored for this instance id."""
        try:
            with open(self._path, "rb", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # never wait for a process that may be paused
                return _parse(file.read(LINE_SIZE), instance_id)
        except OSError:
            return 0

    def raise_to(self, instance_id: bytes, next_id: int) -> None:
        try:
            with open(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o666), "r+b", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if next_id > _parse(file.read(LINE_SIZE), instance_id):
                    os.pwrite(file.fileno(), (b"%d %s" % (next_id, instance_id)).ljust(LINE_SIZE - 1) + b"\n", 0)
        except OSError as error:
            log.debug("cannot update %s: %s", self._path, error)


def _parse(line: bytes, instance_id: bytes) -> int:
    value, _, owner = line.strip().partition(b" ")
    return int(value) if value.isdigit() and owner == instance_id else 0
