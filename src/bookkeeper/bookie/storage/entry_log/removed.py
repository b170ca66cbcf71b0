"""Records which entry logs were deleted on purpose, so that a lost log is noticed (spec bookie-storage §2.6).

Log ids are consecutive and never reused. So each id up to the last one has a file, is listed in `REMOVED_LOGS`, or is
*unexplained*. An unexplained id proves no loss: Java and earlier releases delete logs without updating the record, and
a crash can come between the two steps. Only the index can tell whether the log is needed (`repair.log_checks`).

All calls block. After construction, only the thread that writes the logs may make changes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from ....errors import CorruptMetadata
from ....record_format import RecordFormat, Style
from ....runtime import Files

log = logging.getLogger(__name__)

NAME = "REMOVED_LOGS"


class _Record(NamedTuple):
    removed: list[tuple[int, int]]
    """The first and last id of each range."""


_FORMAT = RecordFormat(_Record, "list of removed logs", Style.LINE)


class RemovedLogs:
    """The ids of one partition's deleted entry logs, as ranges."""

    def __init__(self, files: Files, directory: str, present: Sequence[int], last_id: int) -> None:
        """Load the record in `directory`."""
        self.present = present
        """The logs that existed at startup."""
        self._files = files
        self._path = f"{directory}/{NAME}"
        absent = _gaps([range(log_id, log_id + 1) for log_id in present], last_id + 1)
        self.unexplained = without(absent, self._load())
        """The logs that were absent at startup without being recorded."""
        self._removed = without(absent, self.unexplained)  # omits logs that have come back

    def _load(self) -> list[range]:
        try:
            stored = _FORMAT.decode(self._files.read_bytes(self._path), self._path)
            return [range(first, last + 1) for first, last in stored.removed]
        except FileNotFoundError:
            return []
        except (OSError, CorruptMetadata) as error:
            log.warning("ignoring %s: %r", self._path, error)
            return []

    def add(self, log_ids: Iterable[range]) -> None:
        """Record logs that are absent and unused. A failure only costs a search of the index after the next start."""
        self._removed = _merged([*self._removed, *log_ids])
        data = _FORMAT.encode(_Record([(ids.start, ids.stop - 1) for ids in self._removed]))
        try:
            self._files.write_atomically(self._path, data)
        except OSError as error:
            log.info("cannot write %s: %s", self._path, error)


def without(ids: Sequence[range], others: Sequence[range]) -> list[range]:
    """Subtract `others` from `ids`. The result is sorted."""
    end = max((each.stop for each in ids), default=0)
    return _gaps([*_gaps(ids, end), *others], end)


def _gaps(ids: Sequence[range], end: int) -> list[range]:
    """The ranges below `end` that `ids` do not cover."""
    bounded = [range(0), *_merged(ids), range(end, end)]
    return [gap for before, after in pairwise(bounded) if (gap := range(max(before.stop, 0), min(after.start, end)))]


def _merged(ids: Sequence[range]) -> list[range]:
    merged: list[range] = []
    for each in sorted(filter(None, ids), key=lambda each: each.start):
        if merged and each.start <= merged[-1].stop:
            merged[-1] = range(merged[-1].start, max(merged[-1].stop, each.stop))
        else:
            merged.append(each)
    return merged
