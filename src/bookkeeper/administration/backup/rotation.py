"""The names of rotating backups, and the choice of those to keep (spec metadata §12.9). No I/O.

    metadata-<series>-<number>-<UTC time>[.suspect][.protected].backup

A *series* is the backups that one machine takes into one directory. Within it, only the numbers decide about order and
rotation, so a wrong clock can neither expire a backup nor hide a newer one.

A *suspect* backup is of a store that was restored or has lost much of its contents. The last backup before that is
*protected*. All state is in the names, so it survives a crash and a copy of the directory.
"""

from __future__ import annotations

import heapq
import re
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby

HISTORY = 2048
"""The number of later backups after which one is deleted at the latest: a week at the default interval."""

SERIES = "series"
"""The file with the random name of the series that this directory's process writes."""

PUBLISHED = "published"
"""The file with the number at which the store's record has stayed. It exists only while the store refuses changes."""

PARTIAL = ".partial"
"""The backup that is being written."""

_NAME = re.compile(r"metadata-([0-9a-f]{8})-([0-9]{7,18})-([0-9]{8}T[0-9]{6}Z)(\.suspect)?(\.protected)?\.backup")
_ACCESS_COPY = re.compile(r"access-[0-9a-f]{8}(\.tmp)?")
_TIME = "%Y%m%dT%H%M%SZ"


@dataclass(frozen=True, slots=True)
class Entry:
    """A backup file in a directory, as its name describes it."""

    series: str
    number: int
    time_ms: int
    """The start of the backup. A name has only whole seconds."""
    suspect: bool = False
    protected: bool = False

    @property
    def name(self) -> str:
        time = datetime.fromtimestamp(self.time_ms // 1000, UTC).strftime(_TIME)
        marks = ".suspect" * self.suspect + ".protected" * self.protected
        return f"metadata-{self.series}-{self.number:07}-{time}{marks}.backup"


def parse_name(name: str) -> Entry | None:
    """Parse the name of a rotating backup. Return None for any other file."""
    if (match := _NAME.fullmatch(name)) is None:
        return None
    try:
        time = datetime.fromisoformat(match[3])
    except ValueError:
        return None
    entry = Entry(match[1], int(match[2]), int(time.timestamp()) * 1000, bool(match[4]), bool(match[5]))
    return entry if entry.name == name else None


def access_copy_name(instance_id: str) -> str:
    """Return the name of a cluster's copy of the ACLs and users (see `access`)."""
    return f"access-{zlib.crc32(instance_id.encode()):08x}"


def belongs_to_rotation(name: str) -> bool:
    is_access_copy = _ACCESS_COPY.fullmatch(name) is not None
    return is_access_copy or name in (SERIES, PUBLISHED, PARTIAL) or parse_name(name) is not None


def newest_first(names: Iterable[str]) -> list[Entry]:
    """Order the backups among these files: by number within a series, and by time between series."""
    entries = sorted(filter(None, map(parse_name, names)), key=lambda each: (each.series, -each.number))
    series = [list(group) for _, group in groupby(entries, lambda each: each.series)]
    return list(heapq.merge(*series, key=lambda each: -each.time_ms))


def expired(entries: Sequence[Entry], sizes: Sequence[int], intact: Iterable[Entry], budget: int) -> list[Entry]:
    """Select the backups of a series to delete. `entries` are newest first, and `sizes` are theirs.

    The `intact` ones and the newest protected one stay even if they exceed `budget` bytes.
    """
    if not entries:
        return []
    newest = entries[0].number
    protected = [each for each in entries if each.protected and newest - each.number < HISTORY]
    kept = {*intact, *protected[:1]}
    trusted = [each for each in entries if not each.suspect]
    good = [each for each in protected if not each.suspect]
    thinned = [each for each in entries if _survives(each.number, newest)]
    size = dict(zip(entries, sizes, strict=True))
    for each in (*trusted[:2], *protected[-1:], *protected[1:2], *good[:2], *thinned):
        if sum(size[one] for one in kept | {each}) <= budget:
            kept.add(each)
    return [each for each in entries if each not in kept]


def _survives(number: int, newest: int) -> bool:
    """Apply the Tower of Hanoi scheme: a backup lasts twice as long for each factor of two in its number.

    That leaves at most 12, at ages that roughly double.
    """
    return newest - number < min(2 * (number & -number), HISTORY)
