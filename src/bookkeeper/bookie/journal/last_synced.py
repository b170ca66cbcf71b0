"""Records how far a journal is synced, so that replay can tell a lost end from a torn one (spec bookie-storage §4.4).

Nothing within the journal refers to its newest file or its last batches. The file `lastSynced` beside it does, in two
slots of one sector each, which are overwritten in place:

    offset  size  field
    0       4     "BKLS"
    4       8     id of a journal file
    12      8     offset up to which it is synced
    20      8     its synced size, including preallocation; 0 if unknown
    28      4     CRC32C of bytes [0, 28)

The first slot is synced when a journal file is created, before anything in it is acknowledged. The second follows the
appends by `DELAY_SECONDS` and is never synced, so no append waits for it. A slot states only what is durable already.
An outdated, damaged or missing one can therefore hide a loss, but never report a false one.
"""

from __future__ import annotations

import logging
import struct
from typing import NamedTuple

import google_crc32c

from ...runtime import NO_SPACE, Files, Runtime, TimerHandle, Workers
from ..file_names import LAST_SYNCED
from .file import JournalFile
from .format import SECTOR

log = logging.getLogger(__name__)

DELAY_SECONDS = 0.1

_FIELDS = struct.Struct(">4sqqq")
_MAGIC = b"BKLS"


class SyncedEnd(NamedTuple):
    """A lower bound on the durable part of a journal."""

    journal_id: int
    offset: int
    size: int

    @classmethod
    def of(cls, file: JournalFile) -> SyncedEnd:
        return cls(file.journal_id, file.synced, file.synced_size)

    def encode(self) -> bytes:
        fields = _FIELDS.pack(_MAGIC, *self)
        return (fields + int(google_crc32c.value(fields)).to_bytes(4)).ljust(SECTOR, b"\0")


UNKNOWN_END = SyncedEnd(0, 0, 0)


def read_synced_end(files: Files, directory: str) -> SyncedEnd:
    """Return the highest intact slot, or `UNKNOWN_END`. Blocks. Raises `OSError`."""
    path = f"{directory}/{LAST_SYNCED}"
    data = (files.read_bytes(path) if files.exists(path) else b"").ljust(2 * SECTOR, b"\0")
    slots = {at: SyncedEnd(*_FIELDS.unpack_from(data, at)[1:]) for at in (0, SECTOR)}
    return max((end for at, end in slots.items() if data.startswith(end.encode(), at)), default=UNKNOWN_END)


class LastSynced:
    """Writes one journal's `lastSynced` file."""

    def __init__(self, runtime: Runtime, directory: str, worker: Workers) -> None:
        self._runtime = runtime
        self._directory = directory
        self._path = f"{directory}/{LAST_SYNCED}"
        self._worker = worker
        self._changed: JournalFile | None = None  # synced further since the last update began
        self._timer: TimerHandle | None = None  # set until its update has ended
        self._failing = False

    def created(self, journal: JournalFile) -> None:
        """Durably record a new journal file. Blocks. Raises `OSError`, except that a full disk must allow a start."""
        files = self._runtime.files
        try:
            with files.open(self._path, "r+" if files.exists(self._path) else "w+") as file:
                file.pwrite(SyncedEnd.of(journal).encode() * 2, 0)
                file.fdatasync()
            files.fsync_dir(self._directory)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._warn(error)

    def advanced(self, journal: JournalFile) -> None:
        """Schedule an update after a sync of `journal`. Call this on the event loop."""
        self._changed = journal
        if self._timer is None:
            self._timer = self._runtime.call_later(DELAY_SECONDS, self._update)

    def _update(self) -> None:
        assert self._changed is not None
        end, self._changed = SyncedEnd.of(self._changed), None
        self._worker.post(self._write, (end,), self._written)

    def _write(self, end: SyncedEnd) -> None:
        with self._runtime.files.open(self._path, "r+") as file:
            file.pwrite(end.encode(), SECTOR)
            file.start_writeback(SECTOR, SECTOR)

    def _written(self, _: None, error: BaseException | None) -> None:
        if error is not None and not self._failing:
            self._warn(error)
        self._timer, self._failing = None, error is not None
        if self._changed is not None:
            self.advanced(self._changed)

    def _warn(self, error: BaseException) -> None:
        log.warning("cannot write %s, so a loss of the journal's end may go unnoticed: %s", self._path, error)

    def close(self) -> None:
        self._changed = None
        if self._timer is not None:
            self._timer.cancel()
