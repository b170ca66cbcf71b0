"""Reads and writes the last log mark, the journal position at which replay starts (spec bookie-storage §4.1).

File `lastMark` (one journal) or `lastMark.<index>` (several), a copy in each ledger directory:

    offset  size  field
    0       8     id of the journal file
    8       8     offset in it
    16      4     "BKLM"
    20      4     CRC32C of bytes [0, 20)

Java writes the first 16 bytes only, and reads no more of ours. Every effect of the journal's records before this
position is durable in the ledger storage. A copy is replaced as a whole (temporary file, sync, rename, sync of the
directory), so a crash leaves the old mark or the new one.

The highest intact copy is used, and without one everything is replayed. Missing, short and damaged copies are ignored:
a mark that is too high would skip records for good, while one that is too low only costs time. Java's marks have no
checksum (`FoundMark.checked`), so they are checked against the journal's batch boundaries.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Sequence
from typing import NamedTuple

import google_crc32c

from ...errors import CorruptStorageError
from ...runtime import Files

log = logging.getLogger(__name__)

_MARK = struct.Struct(">qq")
_SEALED = struct.Struct(">qq4s")
_CRC = struct.Struct(">I")
_MAGIC = b"BKLM"


class LogMark(NamedTuple):
    """A position in a journal, ordered by file id and then offset."""

    journal_id: int
    offset: int

    def encode(self) -> bytes:
        sealed = _SEALED.pack(self.journal_id, self.offset, _MAGIC)
        return sealed + _CRC.pack(google_crc32c.value(sealed))

    @classmethod
    def decode(cls, data: bytes) -> LogMark | None:
        """Decode a `lastMark` file; None if it is too short. Raises `CorruptStorageError` if it is damaged."""
        if len(data) < _MARK.size:
            return None
        mark = cls(*_MARK.unpack_from(data))
        sealed = data[: _SEALED.size]
        whole = data == sealed + _CRC.pack(google_crc32c.value(sealed)) and sealed.endswith(_MAGIC)
        if len(data) > _MARK.size and not whole:
            raise CorruptStorageError("its checksum does not match")
        if min(mark) < 0:
            raise CorruptStorageError(f"invalid journal position {mark.journal_id}, {mark.offset}")
        return mark


class FoundMark(NamedTuple):
    """The journal position at which replay starts, as read from a `lastMark` file."""

    mark: LogMark
    checked: bool
    """False if the position has no checksum, as in Java's files, and so must be validated against the journal."""


START = LogMark(0, 0)
"""The journal position used before the first checkpoint. Replay from it covers the whole journal."""


class MarkFiles:
    """Reads and writes one journal's `lastMark` file, which has a copy in each ledger directory. All calls block.

    `directories` are the `current` folders of all ledger directories.
    """

    def __init__(self, files: Files, directories: Sequence[str], name: str) -> None:
        self._files = files
        self._paths = [f"{directory}/{name}" for directory in directories]

    def read(self) -> FoundMark:
        """The highest journal position in any intact copy of the `lastMark` file, or the journal's start if there is
        none. Raises `OSError` for an unreadable copy."""
        found: list[FoundMark] = []
        damaged = 0
        for path in self._paths:
            data = self._files.read_bytes(path) if self._files.exists(path) else b""
            try:
                mark = LogMark.decode(data)
            except CorruptStorageError as error:
                damaged += 1
                log.error("ignoring the damaged log mark %s: %s", path, error)
                continue
            if mark is not None:
                found.append(FoundMark(mark, checked=len(data) > _MARK.size))
        if damaged and not found:
            log.error("all copies of the log mark are damaged: replaying the journals from the beginning")
        return max(found, default=FoundMark(START, checked=True))

    def lowest(self) -> LogMark:
        """The lowest journal position in any copy of `lastMark`; the journal's start if a copy is missing or damaged.
        Syncs the copies, so that the result holds after a crash."""
        marks = []
        for path in self._paths:
            try:
                marks.append(LogMark.decode(self._files.read_bytes(path)) or START)
                self._files.fsync_dir(path.rpartition("/")[0])  # its rename may not be durable yet
            except (CorruptStorageError, OSError):
                return START
        return min(marks)

    def write(self, mark: LogMark) -> bool:
        """Write the journal checkpoint `mark` to the `lastMark` file of every ledger directory. Returns whether all
        writes succeeded. Raises `OSError` if all of them failed.

        Full directories are written too, because a disk counts as full while it still has some free space.
        """
        data = mark.encode()
        written = 0
        for path in self._paths:
            try:
                self._files.write_atomically(path, data)
                written += 1
            except OSError as error:
                log.error("cannot write %s: %s", path, error)
        if not written:
            raise OSError(f"the mark {mark} could not be written to any ledger directory")
        return written == len(self._paths)
