"""Finds out when each file left a Delta table, and deletes the log's expired files.

The owner may keep the log for less time than the removed files. So before commits are deleted, their removals go into a
list. If another program has deleted them, the list comes from a checkpoint's tombstones. Those alone would not do: they
omit the change feed, and vanish as soon as their files are due. A list is in the log's folder, because it holds only
for that log. Its times count from its own modification time, so that only the store's clock matters, as for commits.

`deltalake` is not asked to clean the log. It misreads some retentions that Spark accepts, and leaves checksum files,
which have values.
"""

from __future__ import annotations

import json
import math
import re
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple
from urllib.parse import unquote

import pyarrow.parquet as pq

from ...storage.files import Storage
from ...storage.layout import version_of
from .deletion_vectors import vector_path
from .log import LOG, Action, DeltaLog, commit_path
from .protocol import FOREVER
from .store import DeltaStore

CLEANED = "_bookkeeper/cleaned"
"""Holds the number of the first commit whose removed files may still exist. It only saves reading the earlier ones."""
_LIST = re.compile(rf"{LOG}/_bookkeeper\.removed\.(\d+)")
"""Names the removals of the commits before this number, as far as no earlier list has them."""
_NUMBERED = re.compile(rf"{LOG}/\.?(\d{{20}})\.(.*)")
_CHECKPOINT = re.compile(r"checkpoint(?:\.\d{10}\.(\d{10}))?\.parquet")


class LogFiles(NamedTuple):
    """A listing of the log."""

    times: Mapping[str, float]
    commits: Mapping[int, float]
    """The time of each commit, in order."""
    checkpoints: Mapping[int, Sequence[str]]
    """The files of each complete checkpoint."""

    def checkpoint_before(self, cutoff: float) -> int:
        """Return the newest checkpoint from which every version can be read that was current after `cutoff`, or -1."""
        first_recent = next((number for number, at in self.commits.items() if at > cutoff), math.inf)
        return max((each for each in self.checkpoints if each < first_recent and each in self.commits), default=-1)


class DeltaHistory:
    """The removed files of one table."""

    def __init__(self, storage: Storage, store: DeltaStore, log: DeltaLog) -> None:
        self._storage, self._store, self._log = storage, store, log
        self._removed: dict[int, list[str]] = {}
        """The removals of the job's recent commits."""
        self._lists: set[str] | None = None
        self._first = -1
        """The first commit in the log when the lists were found."""

    def path(self, uri: str) -> str:
        return self._storage.relative(unquote(uri))

    def paths(self, action: Action) -> Iterator[str]:
        """Yield the files that an `add` or `remove` action names."""
        yield self.path(action["path"])
        if (vector := action.get("deletionVector")) and (path := vector_path(vector, self._storage)):
            yield path

    def _removed_by(self, number: int) -> list[str]:
        """Return the files that a commit has removed, and those of its change feed."""
        if number in self._removed:
            return self._removed[number]
        entry = self._log.read(number)
        paths = [path for each in (entry.of("remove") + entry.of("cdc") if entry else ()) for path in self.paths(each)]
        if entry is not None and entry.version:
            self._removed[number] = paths
        return paths

    def _time_of(self, path: str) -> float:
        return (self._storage.info(path).mtime_ns or -math.inf) / 1e9

    def first_recent(self, last: int, seconds: float) -> int:
        """Return the number of the first commit of the last `seconds`."""
        return bisect_left(range(last + 1), time.time() - seconds, key=lambda each: self._time_of(commit_path(each)))

    def log_files(self) -> LogFiles:
        times, commits = self._storage.listing(LOG), {}
        parts: dict[tuple[int, int], list[str]] = defaultdict(list)
        for path in sorted(times):
            if (found := _NUMBERED.fullmatch(path)) is None:
                continue
            if path == commit_path(number := int(found[1])):
                commits[number] = times[path]
            elif checkpoint := _CHECKPOINT.fullmatch(found[2]):
                parts[number, int(checkpoint[1] or 1)].append(path)
        return LogFiles(times, commits, {number: some for (number, count), some in parts.items() if len(some) == count})

    def tombstones(self, checkpoint: Iterable[str]) -> Iterator[Action]:
        for path in checkpoint:
            with self._storage.open(path) as source:
                for batch in pq.ParquetFile(source).iter_batches(columns=["remove"], use_threads=False):
                    yield from batch.column(0).drop_null().to_pylist() if batch.num_columns else ()

    def _cleaned(self, last: int) -> int:
        with suppress(FileNotFoundError, ValueError):
            return number if (number := int(self._storage.read(CLEANED))) <= last + 1 else 0
        return 0

    def _find_lists(self, last: int, first: int) -> set[str]:
        """Return the lists, which then have all removals that precede the log and are not known to be cleaned."""
        if self._lists is not None and first == self._first:
            return self._lists
        files = self.log_files()
        lists = {path: int(found[1]) for path in files.times if (found := _LIST.fullmatch(path))}
        self._lists, self._first = set(lists), first
        later = [number for number in files.checkpoints if number + 1 >= first]
        if later and first > max([self._cleaned(last), *lists.values()]):
            oldest, times = min(later), dict[str, float]()
            written = files.times[files.checkpoints[oldest][0]]
            for each in self.tombstones(files.checkpoints[oldest]):
                at = min(written, (each.get("deletionTimestamp") or math.inf) / 1000)
                times |= {path: max(at, times.get(path, 0)) for path in self.paths(each)}
            self._write_list(first, times)
        return self._lists

    def _write_list(self, stop: int, times: Mapping[str, float]) -> None:
        now, path = time.time(), f"{LOG}/_bookkeeper.removed.{stop}"
        ages = {name: max(0.0, now - at) for name, at in times.items()}
        self._store.create(path, json.dumps(ages).encode())
        self._storage.sync(path)
        if self._lists is not None:
            self._lists.add(path)

    def _listed(self, path: str) -> dict[str, float]:
        with suppress(FileNotFoundError):
            written = self._time_of(path)
            return {name: written - age for name, age in json.loads(self._storage.read(path)).items()}
        return {}

    @contextmanager
    def cleaning(self, last: int, seconds: float) -> Iterator[set[str]]:
        """Yield the files that were removed more than `seconds` ago, since the last block that succeeded."""
        first, stop, cutoff = self.first_recent(last, FOREVER), self.first_recent(last, seconds), time.time() - seconds
        lists = {path: self._listed(path) for path in self._find_lists(last, first)}
        cleaned = self._cleaned(last)
        due = {path for number in range(max(first, cleaned), stop) for path in self._removed_by(number)}
        yield due | {path for times in lists.values() for path, at in times.items() if at <= cutoff}
        if stop > cleaned:
            self._storage.write(CLEANED, b"%d" % stop, durable=False)
        self._storage.delete(done := {path for path, times in lists.items() if max([0, *times.values()]) <= cutoff})
        self._lists = lists.keys() - done
        self._removed = {number: paths for number, paths in self._removed.items() if number >= stop}

    def retained(self, paths: set[str], last: int, seconds: float) -> set[str]:
        """Return those of the files that have left the table within `seconds`, or may have."""
        first, cutoff = self.first_recent(last, FOREVER), time.time() - seconds
        listed = [item for each in self._find_lists(last, first) for item in self._listed(each).items()]
        recent = {path for path, at in listed if at > cutoff}
        recent.update(*map(self._removed_by, range(self.first_recent(last, seconds), last + 1)))
        if first:  # a checkpoint of release 0.6.0 may lack a tombstone, but no file is removed before it is written
            start, known = self._time_of(commit_path(first)), dict(listed)
            recent.update(path for path in paths if cutoff < version_of(path) / 1e6 < start and path not in known)
        return paths & recent

    def expired_log(self, files: LogFiles, seconds: float, protected: int) -> list[str]:
        """Return the log's files that no version of the last `seconds` needs, in the order in which to delete them.

        It first lists their removals. The versions before `protected` can only be deleted all at once.
        """
        cutoff = time.time() - seconds
        kept = files.checkpoint_before(cutoff)
        expired = [path for path, at in files.times.items() if path.endswith(".tmp") and at <= cutoff - 86_400]
        if kept < protected:
            return expired
        cleaned, times = self._cleaned(max(files.commits)), dict[str, float]()
        for number in range(max(cleaned, min(files.commits)), kept):
            times |= dict.fromkeys(self._removed_by(number), files.commits.get(number, cutoff))
        if kept > max(cleaned, min(files.commits)):
            self._write_list(kept, times)
        numbered = (path for path in files.times if _precedes(kept, path))
        return expired + sorted(numbered, key=lambda path: ("checkpoint" in path, path))


def _precedes(checkpoint: int, path: str) -> bool:
    if (found := _NUMBERED.fullmatch(path)) is None:
        return False
    return int(found[1]) < checkpoint or (int(found[1]) == checkpoint and "compacted" in found[2])
