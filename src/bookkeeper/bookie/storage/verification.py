"""Verifies entries on disk, bypassing the caches. All calls block.

`examine` reads a batch of a ledger's indexed entries in id order. That is mostly their order on disk, so adjacent
records are read together. Each record must be complete and have the ids that the index expects, and a `Verifier` then
checks its digest. For a `DigestVerifier`, one compiled loop makes all these checks. It only passes intact entries: any
other is read again on the general path, which alone reports damage.

Compaction can move an entry between the lookup and the read. So an entry counts as damaged only if a second lookup
gives the same location. The caller ignores entries that are in a write cache, which will replace them.

A read error in an entry log counts as damage. A read error in the index proves nothing, and is raised.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from ...errors import CorruptStorageError, DigestMismatchError
from ...protocol.digest import Digest
from ...runtime import File, Files
from .entry_log import format as fmt
from .entry_log.directories import LogDirectories
from .entry_log.reader import SINGLE_READ, ReadLimits, read_records
from .index.api import StorageIndex
from .packing import end_of_nearby

READ_BYTES = 256 << 10
"""The most bytes that verification reads from an entry log at once, unless a single entry is larger."""

PART_BYTES = 4 << 20
"""The number of bytes after which one batch of verification ends. The next batch continues from there."""

Verifier = Callable[[int, bytes], str | None]
"""Checks an entry, given its id and bytes, on a worker thread. Returns what is wrong with it, or None if intact."""


class DigestVerifier:
    """A `Verifier` that checks a ledger's digests."""

    def __init__(self, digest: Digest, ledger_id: int) -> None:
        self.digest = digest
        self._ledger_id = ledger_id

    def __call__(self, entry_id: int, entry: bytes) -> str | None:
        try:
            self.digest.verify(self._ledger_id, entry_id, entry)
        except DigestMismatchError as error:
            return str(error.args[0])
        return None


class Damage(NamedTuple):
    entry_id: int
    reason: str


class Examined(NamedTuple):
    """The result of verifying one batch of a ledger's entries."""

    entries: int
    """The number of entries verified."""
    next_id: int | None
    """The entry id at which verification of the ledger continues; None if no entries remain."""
    damage: Sequence[Damage]
    size: int = 0
    """The number of bytes read."""


def examine(
    locations: StorageIndex,
    files: Files,
    logs: LogDirectories,
    give_way: Callable[[], None],
    ledger_id: int,
    first: int,
    max_count: int,
    verify: Verifier,
) -> Examined:
    """Check up to `max_count` of a ledger's entries for corruption, starting at id `first`.

    Raises `CorruptStorageError`, `OSError` if the index cannot be read.
    """
    ids, places = locations.span(ledger_id, first, max_count)
    done = 0
    damage = []
    with ExitStack() as opened:
        reader = _BatchReader(files, logs, opened, ledger_id, verify)
        while done < len(places) and reader.size < PART_BYTES:
            intact = reader.count_intact(ids, places, done)
            done += intact
            for reason in () if intact else reader.at(ids, places, done):
                if reason is not None and locations.get(ledger_id, ids[done]) == places[done]:
                    damage.append(Damage(ids[done], reason))
                done += 1
            give_way()
    ended = done == len(places) < max_count
    return Examined(done, None if ended else ids[done - 1] + 1, damage, reader.size)


class _BatchReader:
    """Reads and verifies one batch of a ledger's entries, keeping their entry logs open until the batch ends."""

    def __init__(self, files: Files, logs: LogDirectories, opened: ExitStack, ledger_id: int, verify: Verifier) -> None:
        self._files = files
        self._directories = logs
        self._opened = opened
        self._logs: dict[int, File] = {}
        self._ledger_id = ledger_id
        self._verify = verify
        self.size = 0

    def count_intact(self, ids: list[int], places: list[int], at: int) -> int:
        """Return how many entries from position `at` on one read proves to be intact; 0 for anything irregular."""
        offset = fmt.offset_of(places[at]) - fmt.SIZE_WORD
        if not isinstance(self._verify, DigestVerifier) or offset < fmt.HEADER_SIZE:
            return 0
        try:
            file = self._log(fmt.log_of(places[at]))
            size = int.from_bytes(file.pread(fmt.SIZE_WORD, offset), "big")
            if size > PART_BYTES:
                return 0
            end = end_of_nearby(places, at, max(SINGLE_READ, 4 * size), READ_BYTES - size)
            data = file.pread(places[end - 1] - places[at] + fmt.SIZE_WORD + size, offset)  # if the last is no larger
        except OSError:
            return 0
        checker, base = self._verify.digest.checker, places[at] - fmt.SIZE_WORD
        count, size = checker.count_intact(self._ledger_id, ids[at:end], places[at:end], data, base)
        self.size += size
        return count

    def at(self, ids: list[int], places: list[int], at: int) -> list[str | None]:
        """Verify the entry at position `at`, and as many following entries as the same read covers. Returns for each
        a description of the damage, or None."""
        try:
            return self._together(ids, places, at)
        except FileNotFoundError:
            return ["its entry log is missing"]
        except (CorruptStorageError, OSError) as error:
            return [str(error)]

    def _together(self, ids: list[int], places: list[int], at: int) -> list[str | None]:
        location, limits = places[at], ReadLimits(len(ids) - at, READ_BYTES, ids[-1])
        records = read_records(self._log(fmt.log_of(location)), location, self._ledger_id, ids[at], limits)
        self.size += len(records.raw)
        found: list[str | None] = []
        for number in range(records.entries):
            begin, end = records.offsets[number], records.offsets[number + 1]
            if (ids[at + number], places[at + number]) != (records.ids[number], location + begin):
                break
            found.append(self._verify(ids[at + number], records.raw[begin + fmt.SIZE_WORD : end]))
        return found

    def _log(self, log_id: int) -> File:
        file = self._logs.get(log_id)
        if file is None:
            path = self._directories.path(log_id)
            file = self._logs[log_id] = self._opened.enter_context(self._files.open(path))
        return file
