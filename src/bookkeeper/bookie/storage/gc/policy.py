"""Decides when entry logs and location indexes are compacted (spec bookie-storage §9).

Minor and major compaction of logs differ in threshold and interval. Operators may suspend them.
Indexes are compacted every `entryLocationCompactionInterval`, and when an operator asks for it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from enum import IntEnum
from typing import Protocol

from ....config import ServerConfiguration
from ....runtime import Runtime, Workers


class Pressure(IntEnum):
    """How short of disk space the storage is. Each level adds to the actions taken at the lower levels."""

    NONE = 0
    FILLING = 1
    """A disk nears its warning threshold, so every pass punches holes, without waiting for a compaction."""
    TIGHT = 2
    """Space is low, so an entry log whose copy might fill the disk is compacted and truncated piece by piece."""
    URGENT = 3
    """A disk is full or almost full, so garbage collection and compaction run without waiting for their intervals."""
    READ_ONLY = 4
    """The bookie is read-only for lack of space, so even logs with little garbage are compacted."""


class LogCompaction:
    """The settings, schedule and counters of minor or major compaction."""

    def __init__(self, name: str, threshold: float, interval: float, max_seconds: float, now: float) -> None:
        self.name = name
        self.threshold = threshold
        self.interval = interval
        self.max_seconds = max_seconds
        """The time limit of one compaction run, in seconds; 0 or less means unlimited."""
        self.enabled = self.interval > 0 and self.threshold > 0
        self.last = now
        self.held = False
        """Whether an operator has suspended this kind of compaction."""
        self.running = False
        self.count = 0
        """The number of runs completed since startup."""
        self.ended_ms = 0
        """When this kind of compaction (minor or major) last ended, in ms since 1970; 0 if never."""

    @classmethod
    def minor(cls, config: ServerConfiguration, now: float) -> LogCompaction:
        longest = config.minorCompactionMaxTimeMillis / 1000
        return cls("minor", config.minorCompactionThreshold, config.minorCompactionInterval, longest, now)

    @classmethod
    def major(cls, config: ServerConfiguration, now: float) -> LogCompaction:
        longest = config.majorCompactionMaxTimeMillis / 1000
        return cls("major", config.majorCompactionThreshold, config.majorCompactionInterval, longest, now)

    def adopt(self, other: LogCompaction) -> None:
        """Copy the compaction threshold, interval and time limit of `other`, but not its schedule or counters."""
        self.threshold, self.interval, self.max_seconds = other.threshold, other.interval, other.max_seconds
        self.enabled = other.enabled

    def due(self, now: float, forced: bool, allow_when_disabled: bool) -> bool:
        if self.held:
            return False
        if forced and allow_when_disabled and 0 < self.threshold < 1:
            return True
        return self.enabled and (forced or now - self.last > self.interval)


class Erasure:
    """The schedule on which a bookie with a bucket removes every byte of deleted ledgers (spec tiering §10.4)."""

    def __init__(self, now: float) -> None:
        self.interval = math.inf
        """In seconds. It is infinite without a bucket."""
        self.last = now
        self.empty_journals: Callable[[], None] = lambda: None
        """Has the journals drop their present records soon."""


class HasIndex(Protocol):
    """A directory with a location index."""

    path: str

    def compact_index(self) -> None:
        """Compact the index. Blocks."""


class IndexCompaction:
    """Schedules and runs the compaction of all location indexes, one at a time."""

    def __init__(self, runtime: Runtime, configuration: ServerConfiguration, directories: Sequence[HasIndex]) -> None:
        self._runtime = runtime
        self._directories = directories
        self._interval = configuration.entryLocationCompactionInterval
        self.last = runtime.now()
        self._delay = self._draw_delay()
        self._wanted: dict[str, None] = {}
        self.running: dict[str, bool] = {directory.path: False for directory in directories}
        """Whether each directory's index is being compacted, by path."""
        self.count = 0
        """The number of runs completed since startup."""
        self.ended_ms = 0
        """When the last index compaction ended, in ms since 1970; 0 if none has."""

    def want(self, paths: Collection[str]) -> None:
        """Request that the next call of `run` compact the indexes of these directories."""
        self._wanted |= dict.fromkeys(paths)

    async def run(self, worker: Workers, *, periodic: bool = True) -> None:
        """Compact the indexes requested with `want`. If `periodic` is set and the interval has passed, compact all."""
        due = periodic and self._interval > 0 and self._runtime.now() >= self.last + self._delay
        wanted = dict.fromkeys(self.running) if due else self._wanted
        self._wanted = {}
        if not wanted:
            return
        for directory in self._directories:
            if directory.path in wanted:
                self.running[directory.path] = True
                try:
                    await worker.submit(directory.compact_index)
                finally:
                    self.running[directory.path] = False
        self.count += 1
        self.ended_ms = self._runtime.wall_ms()
        if due:
            self.last, self._delay = self._runtime.now(), self._draw_delay()

    def _draw_delay(self) -> float:
        """A random delay of one to two intervals, so that bookies started together do not compact together."""
        share = 1 + self._runtime.random("index compaction").random()
        return self._interval * share
