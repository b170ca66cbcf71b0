"""Detects that a RocksDB database has lost synced changes (spec bookie-storage §6.11, safety BI-22).

RocksDB cannot tell damage from a torn tail, either in a write-ahead log or in the MANIFEST, which lists the tables. It
silently drops the records after the first unreadable one, and does not miss a deleted log. So each sync is recorded in
the file `SYNCED` before it is reported as complete. Before the database is opened again, each recorded log must be
intact up to its synced size, unless the MANIFEST says that it was flushed to a table. That stays true when Java or an
earlier release uses the database, because the MANIFEST's *log number*, below which all logs are flushed, only grows.

`SYNCED` has two slots of 512 bytes that are written in turn, so that a torn write leaves the other one. A slot, all
integers big-endian:

    offset  size
    0       4     "BKSY"
    4       8     number of the note; the greater of the two slots counts
    12      4     n: logs noted, at most 30
    16      16 n  n times: number of the log (8), bytes of it that are synced (8);
                  number 0 is no log, and is followed by a lower bound on the MANIFEST's log number
    ...     4     CRC32C of all that stands before

Logs and the MANIFEST consist of blocks of 32768 bytes. A record does not cross them, and a remainder of less than 7
bytes is padding. Little-endian:

    0       4     masked CRC32C of all from offset 6 on
    4       2     bytes of data
    6       1     kind; 5 to 8: a log number (4) follows, which is not counted in the bytes
    7             data
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from struct import Struct

import google_crc32c

from ..errors import CorruptStorageError
from .api import Files

FILE_NAME = "SYNCED"

_SLOT = 512
_MAGIC = b"BKSY"
_HEAD = Struct(">4sQI")
_LOG = Struct(">QQ")
_CRC = Struct(">I")
_MAX_LOGS = 30
_LOG_NUMBER = 0

_BLOCK = 32768
_RECORD = Struct("<IHB")
_RECYCLABLE = range(5, 9)
_FULL, _LAST = 1, 4
"""The kinds of record that end a write, which is split if it crosses blocks."""

_TAG_LOG_NUMBER = 2
_TAGS_BEFORE = (1, 8193)
"""The fields of a MANIFEST edit that can precede the log number: the comparator and the database id. Both are text."""


class SyncedLogs:
    """The `SYNCED` file of one database."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{FILE_NAME}"
        self._number = 0
        self._noted: Mapping[int, int] = {}
        self._first_log = 0  # the log that opening the database created
        self._log_number = 0

    def logs(self) -> dict[int, int]:
        """Size of each write-ahead log in the database's folder, by number."""
        found: dict[int, int] = {}
        for name in self._files.listdir(self._directory) if self._files.is_dir(self._directory) else []:
            stem, dot, kind = name.partition(".")
            if dot and kind == "log" and stem.isdigit():
                try:
                    found[int(stem)] = self._files.size(f"{self._directory}/{name}")
                except FileNotFoundError:  # RocksDB deletes those it needs no more
                    continue
        return found

    def sync_logs(self) -> None:
        """Make the logs of a database that is not open for writing durable. Needs no space. Raises `OSError`."""
        for number in self.logs():
            with self._files.open(f"{self._directory}/{number:06d}.log") as file:
                file.fsync()
        self._files.fsync_dir(self._directory)

    def opened(self) -> None:
        """Call this after opening the database for writing, and before the first write. Raises `OSError`."""
        self._first_log, self._log_number = max(self.logs()), self._read_log_number()

    def note(self) -> None:
        """Durably record that all logs are synced to their ends. Raises `OSError`."""
        found = sorted(self.logs().items())
        if found and found[0][0] > self._first_log:  # a log is deleted only after the MANIFEST is synced
            self._log_number = found[0][0]
        logs = dict([(_LOG_NUMBER, self._log_number), *found[1 - _MAX_LOGS :]])
        if logs == self._noted:
            return
        self._number += 1
        slot = _HEAD.pack(_MAGIC, self._number, len(logs)) + b"".join(_LOG.pack(*log) for log in logs.items())
        slot += _CRC.pack(google_crc32c.value(slot))
        new = not self._files.exists(self._path)
        with self._files.open(self._path, "w+" if new else "r+") as file:
            if new:
                file.pwrite(bytes(2 * _SLOT), 0)
            file.pwrite(slot.ljust(_SLOT, b"\0"), self._number % 2 * _SLOT)
            file.fdatasync()
        if new:
            self._files.fsync_dir(self._directory)
        self._noted = logs

    def read(self) -> dict[int, int]:
        """The last note: synced bytes of each log. Empty if there is none. Raises `OSError`."""
        if not self._files.exists(self._path):
            return {}
        data = self._files.read_bytes(self._path)
        for start in (0, _SLOT):
            found = _parse(data[start : start + _SLOT])
            if found is not None and found[0] > self._number:
                self._number, self._noted = found
        return dict(self._noted)

    def verify(self, *, must_exist: bool) -> bool:
        """Raise `CorruptStorageError` if synced changes are missing. Returns whether a log that RocksDB will replay was
        checked, which is not so if Java wrote it. Raises `OSError`."""
        noted, logs = self.read(), self.logs()
        if not self._files.exists(f"{self._directory}/CURRENT"):
            if must_exist or noted or logs:  # RocksDB would create an empty database
                raise CorruptStorageError(f"{self._directory}/CURRENT is missing")
            return False
        log_number = self._read_log_number()
        if log_number < noted.pop(_LOG_NUMBER, 0):
            raise CorruptStorageError(f"the MANIFEST in {self._directory} is damaged: it lacks the newest tables")
        needed = {number: synced for number, synced in noted.items() if number >= log_number}
        for number, synced in needed.items():
            path = f"{self._directory}/{number:06d}.log"
            if synced and number not in logs:
                raise CorruptStorageError(f"{path} is missing, and the MANIFEST lists no table with its changes")
            if synced and (intact := max((end for end, _, _ in self._records(path)), default=0)) < synced:
                raise CorruptStorageError(
                    f"{path} is damaged at byte {intact} but was synced up to byte {synced}: acknowledged changes "
                    "are lost"
                )
        return not logs.keys().isdisjoint(needed)

    def _read_log_number(self) -> int:
        """Return the log number according to the intact part of the current MANIFEST."""
        name = self._files.read_bytes(f"{self._directory}/CURRENT").decode("latin-1").strip()
        if name not in self._files.listdir(self._directory):
            raise CorruptStorageError(f"{self._directory}/CURRENT names {name[:40]!r}, which is missing")
        log_number, edit = 0, b""
        for _, kind, data in self._records(f"{self._directory}/{name}"):
            edit += data
            if kind in (_FULL, _LAST):
                log_number, edit = max(log_number, _log_number_in(edit)), b""
        return log_number

    def _records(self, path: str) -> Iterator[tuple[int, int, bytes]]:
        """Yield the end offset, kind and data of each record of a log or MANIFEST, up to the first damaged one."""
        with self._files.open(path) as file:
            for start in range(0, file.size(), _BLOCK):
                block, offset = file.pread(_BLOCK, start), 0
                while offset + _RECORD.size <= len(block):
                    crc, size, kind = _RECORD.unpack_from(block, offset)
                    end = offset + _RECORD.size + size + (4 if kind in _RECYCLABLE else 0)
                    if end > len(block) or crc != _masked(google_crc32c.value(block[offset + 6 : end])):
                        return
                    yield start + end, kind, block[end - size : end]
                    offset = end


def _parse(slot: bytes) -> tuple[int, dict[int, int]] | None:
    """The number and logs of a note; None if it is not a whole one."""
    if len(slot) < _SLOT:
        return None
    magic, number, count = _HEAD.unpack_from(slot)
    end = _HEAD.size + count * _LOG.size
    if magic != _MAGIC or count > _MAX_LOGS or _CRC.unpack_from(slot, end)[0] != google_crc32c.value(slot[:end]):
        return None
    return number, dict(_LOG.iter_unpack(slot[_HEAD.size : end]))


def _log_number_in(edit: bytes) -> int:
    """Return the log number that a MANIFEST edit sets, or 0. Each field is a tag and a number or a length."""
    at = 0
    while True:
        tag, at = _varint(edit, at)
        value, at = _varint(edit, at)
        if tag not in _TAGS_BEFORE:
            return value if tag == _TAG_LOG_NUMBER else 0
        at += value


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode the number at offset `at`, and return it with the offset after it. It is 0 at the end of the data."""
    value = 0
    for count, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + count + 1
    return 0, len(data)


def _masked(crc: int) -> int:
    return (((crc >> 15) | (crc << 17)) + 0xA282EAD8) & 0xFFFFFFFF
