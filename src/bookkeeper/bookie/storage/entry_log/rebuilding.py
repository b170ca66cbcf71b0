"""Reads whole entry logs to rebuild an index."""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterator
from posixpath import dirname

from ....errors import CorruptStorageError
from ....runtime import Files
from .reader import LogRecord, LogScan

log = logging.getLogger(__name__)


def log_records(files: Files, path: str, log_id: int, *, synced: bool, accept_loss: bool) -> Iterator[LogRecord]:
    """Yield a log's records, or only the `synced` ones. Blocks. Raises `OSError`, `CorruptStorageError`.

    With `accept_loss`, damage or a bad sector just ends the log. The caller must then put all ledgers in limbo.
    """
    try:
        with files.open(path) as file:
            scan = LogScan(file, log_id)
            yield from scan.synced_records() if synced else scan.records()
        if scan.damaged:
            raise CorruptStorageError(f"{path} cannot be read to its end")
    except (CorruptStorageError, OSError) as error:
        if isinstance(error, OSError):
            if error.errno != errno.EIO:
                raise
            files.fsync_dir(dirname(path))  # raises if the whole disk fails, which may pass
        if not accept_loss:
            raise CorruptStorageError(
                f"{error}, so the index cannot be rebuilt: if other bookies have copies, run `bookkeeper shell "
                "bookieformat -d` and restart this bookie to restore them"
            ) from error
        log.error("the rest of %s is not indexed, and will be fetched from other bookies: %s", path, error)
