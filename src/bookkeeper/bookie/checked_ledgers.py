"""Remembers the closed ledgers that have no gap on this bookie, also across a clean restart (spec bookie-storage §2.8).

A clean shutdown writes them to `CHECKED_LEDGERS` once everything is flushed and closed, with a *seal*: a digest of the
names, sizes and modification times of all other files. The next start removes the file before it changes anything, and
believes it only if the seal still holds. So a crash, a lost or replaced file, a rebuild, and a run of Java or of an
earlier release all lead to a new check, although none of them knows the file.
"""

from __future__ import annotations

import hashlib
import logging
import zlib
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime import Runtime
from ..runtime.steps import in_steps
from .file_names import CHECKED_LEDGERS

log = logging.getLogger(__name__)

MAGIC = b"BKC1"
DIGEST_BYTES = 16

RECHECK_HOURS = 30 * 24
"""A ledger is checked again after this time, because a disk can also lose data without a change of a file."""

MAX_FILES = 250_000
"""Sealing more would delay a stop and a start by seconds. Only the engines with a file per ledger have so many."""

_HOUR_BITS = 24
_HOURS = (1 << _HOUR_BITS) - 1


class CheckedLedgers:
    """Maps each ledger to a hash of the metadata with which it was checked, and to the hour of that check."""

    def __init__(self, runtime: Runtime, directories: Sequence[str]) -> None:
        """`directories` are all `current` directories, and the first gets the file."""
        self._runtime, self._directories = runtime, directories
        self._path = f"{directories[0]}/{CHECKED_LEDGERS}"
        self._confirmed: dict[int, int] = {}
        self._inherited: dict[int, int] = {}
        """From the last run, and not yet compared with the current metadata."""

    def _hour(self) -> int:
        return self._runtime.wall_ms() // 3_600_000 & _HOURS

    async def due(self, stored: Sequence[int]) -> list[int]:
        """Return the stored ledgers whose metadata must be read. Forget the other ledgers, and outdated checks."""
        now, due = self._hour(), []
        confirmed: dict[int, int] = {}
        inherited: dict[int, int] = {}
        async for part in in_steps(stored):
            for old, new in (self._confirmed, confirmed), (self._inherited, inherited):
                new |= {i: old[i] for i in old.keys() & part if -1 <= now - (old[i] & _HOURS) < RECHECK_HOURS}
            due += [each for each in part if each not in confirmed]
        self._confirmed, self._inherited = confirmed, inherited
        return due

    def confirm(self, record: Versioned[LedgerMetadata]) -> bool:
        """Return whether the last run checked a ledger with this metadata."""
        found = self._inherited.pop(record.value.ledger_id, None)
        if found is None or found >> _HOUR_BITS != _hash(record):
            return False
        self._confirmed[record.value.ledger_id] = found
        return True

    def add(self, record: Versioned[LedgerMetadata]) -> None:
        assert record.value.closed
        self._confirmed[record.value.ledger_id] = _hash(record) << _HOUR_BITS | self._hour()

    def clear(self) -> None:
        """Forget everything, because the bookie may have lost entries."""
        self._confirmed, self._inherited = {}, {}

    def load(self) -> None:
        """Take over the last run's file. Call this before any file is changed. Blocks."""
        files = self._runtime.files
        try:
            data = files.read_bytes(self._path)
            files.unlink(self._path)
            files.fsync_dir(self._directories[0])
            rows = data[len(MAGIC) + DIGEST_BYTES :]
            if (seal := self._seal(rows)) is None or data != MAGIC + seal + rows:
                log.info("the bookie's files have changed since it stopped, so all ledgers are checked for gaps again")
                return
        except OSError as error:
            level = logging.DEBUG if isinstance(error, FileNotFoundError) else logging.WARNING
            log.log(level, "ignoring %s: %s", self._path, error)
            return
        numbers = array("q", rows)
        self._inherited = dict(zip(numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :], strict=True))

    def save(self) -> None:
        """Leave the file for the next run. Call this after the last change of any other file. Blocks."""
        if known := self._inherited | self._confirmed:
            rows = array("q", known).tobytes() + array("q", known.values()).tobytes()
            with suppress(OSError):  # the next run then checks all ledgers
                if (seal := self._seal(rows)) is not None:
                    self._runtime.files.write_atomically(self._path, MAGIC + seal + rows)

    def _seal(self, rows: bytes) -> bytes | None:
        """Return the digest of the rows and of the other files' state, or None if there are too many files."""
        states = [*islice((state for each in self._directories for state in self._states(each)), MAX_FILES + 1)]
        if len(states) > MAX_FILES:
            return None
        return hashlib.blake2b(ascii(states).encode() + rows, digest_size=DIGEST_BYTES).digest()

    def _states(self, directory: str) -> Iterator[tuple[str, int, int]]:
        files = self._runtime.files
        for path in (f"{directory}/{name}" for name in files.listdir(directory)):
            if files.is_dir(path):
                yield from self._states(path)
            elif not path.startswith(self._path):
                yield path, files.size(path), files.modified(path)


def _hash(record: Versioned[LedgerMetadata]) -> int:
    """The version tells a bookie that has left an ensemble and returned from one that has stayed."""
    ledger = record.value
    return zlib.crc32(ascii((record.version, ledger.last_entry_id, sorted(ledger.ensembles.items()))).encode())
