"""Monitors whether the disks are full or missing (spec bookie-server §1.9).

A `DiskWatch` tracks the directories of one kind: ledger, index or journal. `judge` combines them all into one
`DiskVerdict`, so that one kind cannot override another. `DiskMonitor` measures periodically and passes each verdict to
its listeners, which reclaim space and switch the bookie between writable and read-only. A verdict describes the current
state, not a change, so missing one is harmless.

A directory is full above `diskUsageThreshold` and almost full above `diskUsageWarnThreshold`. It becomes writable again
a little below the threshold, which prevents flapping. If `diskUsageLwmThreshold` is set, it replaces that margin: once
all directories were full, total usage must fall below it.

Journal disks have a limit in bytes instead, because journals may keep a dedicated disk nearly full. Such a disk is full
below `minUsableSizeForJournalWrites` free bytes, and writable again at twice that. The margin matters because a journal
that runs out of space stops the bookie. A growing journal triggers extra measurements, so that it cannot use up the
margin between two of them.

A directory is also full when its file system is short of inodes. Unflushed entries count against the free space, so
that the bookie does not accept more than it can flush.

An unusable directory stops the bookie. That includes one whose cookie has disappeared or whose file system has changed
since startup: the disk was unmounted, and the path now shows the bare mount point. Nothing is ever created there.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from ...config import ServerConfiguration
from ...runtime import DiskUsage, Files, Runtime
from ..file_names import VERSION_FILE, current
from .directories import Directories

log = logging.getLogger(__name__)

FULL_CHECK_SECONDS = 1.0
"""The longest interval between disk usage checks while a full disk keeps the bookie read-only."""

LEAST_INODES = 1024
"""A directory counts as full if its disk has fewer free inodes than this. Small disks get a lower limit."""

RESUME_SHARE = 0.2
"""By default, a directory that has exceeded its threshold must get this far back towards the warning threshold."""

SMALL_DISK_DIVISOR = 16
"""Keeps small disks usable by capping two minimums at 1/`SMALL_DISK_DIVISOR` of the disk's total: `LEAST_INODES`, and
the default of `minUsableSizeForJournalWrites`."""

RECOVERY_DIVISOR = 128
"""Caps the default of `minUsableSizeForHighPriorityWrites` at this part of a disk. On a small one it would otherwise
exceed the space that is free at the threshold."""

RECOVERY_RESERVE = 1.5
"""Other high-priority adds stop at this multiple of the limit for recovery adds."""


@dataclass(frozen=True, slots=True)
class DiskLimits:
    """Disk usage thresholds, as fractions of the file system's size. Writes stop above `full`, warnings start above
    `almost_full`, and once all disks are full, writes resume only below `low_water`."""

    full: float
    almost_full: float
    low_water: float
    high_priority_bytes: int
    """The usable bytes that at least one disk must have for high-priority (recovery) writes to be accepted."""
    least_bytes: int = 0
    """A directory with fewer usable bytes is full, whatever the fraction in use."""
    scaled: bool = False
    """Whether the minimum free space (`least_bytes`) is lowered for small disks, which might otherwise always count as
    full."""
    high_priority_divisor: int = 1
    """Caps `high_priority_bytes` at this part of a disk."""
    margin: float = 0.0
    """How far below `full` a directory must fall once it has exceeded that."""

    @classmethod
    def of(cls, config: ServerConfiguration) -> DiskLimits:
        """The limits for ledger and index directories."""
        unset = config.minUsableSizeForHighPriorityWrites is None and config.minUsableSizeForEntryLogCreation is None
        margin = RESUME_SHARE * max(0, config.diskUsageThreshold - config.diskUsageWarnThreshold)
        return cls(
            config.diskUsageThreshold,
            config.diskUsageWarnThreshold,
            config.diskUsageThreshold if config.diskUsageLwmThreshold is None else config.diskUsageLwmThreshold,
            high_priority_bytes(config),
            high_priority_divisor=RECOVERY_DIVISOR if unset else 1,
            margin=margin if config.diskUsageLwmThreshold is None else 0.0,
        )

    @classmethod
    def of_journals(cls, config: ServerConfiguration) -> DiskLimits:
        least, scaled = journal_bytes(config), config.minUsableSizeForJournalWrites is None
        divisor = 4 * SMALL_DISK_DIVISOR if scaled else 1
        return cls(1.0, 1.0, 1.0, least // 2, least, scaled, high_priority_divisor=divisor)

    def least_for_recovery(self, usage: DiskUsage) -> int:
        return min(self.high_priority_bytes, usage.total // self.high_priority_divisor)

    def least(self, usage: DiskUsage) -> int:
        return min(self.least_bytes, usage.total // SMALL_DISK_DIVISOR) if self.scaled else self.least_bytes

    def slack(self, usage: DiskUsage, unflushed: int) -> int:
        """How many more bytes of entries the bookie can accept and still be able to flush them to this disk.

        A flush may overshoot the `full` threshold, up to halfway to 100%: with a threshold of 90%, up to 95%.
        """
        return usage.usable - unflushed - self.least(usage) - int((1 - self.full) * usage.total / 2)

    def is_full(self, usage: DiskUsage, unflushed: int) -> bool:
        return used_share(usage) > self.full or self.slack(usage, unflushed) < 0 or lacks_inodes(usage)

    def is_free_again(self, usage: DiskUsage, unflushed: int) -> bool:
        margin = min(self.least_bytes, usage.total // (4 * SMALL_DISK_DIVISOR)) if self.scaled else self.least_bytes
        return used_share(usage) <= self.full and self.slack(usage, unflushed) >= margin and not lacks_inodes(usage, 2)

    def is_almost_full(self, usage: DiskUsage) -> bool:
        return used_share(usage) > self.almost_full


def entry_log_bytes(config: ServerConfiguration) -> int:
    """The free bytes needed to create an entry log when every ledger directory is flagged as (nearly) full."""
    configured = config.minUsableSizeForEntryLogCreation
    return config.logSizeLimit if configured is None else configured


def high_priority_bytes(config: ServerConfiguration) -> int:
    configured = config.minUsableSizeForHighPriorityWrites
    return entry_log_bytes(config) if configured is None else configured


def journal_bytes(config: ServerConfiguration) -> int:
    """The usable bytes below which a journal disk is full."""
    configured = config.minUsableSizeForJournalWrites
    return 4 * (config.journalPreAllocSizeMB << 20) if configured is None else configured


def lacks_inodes(usage: DiskUsage, factor: int = 1) -> bool:
    """Whether a file system has fewer than `factor` times `LEAST_INODES` free inodes, scaled down for small disks."""
    least = min(LEAST_INODES, usage.inodes // SMALL_DISK_DIVISOR)
    return usage.free_inodes is not None and usage.free_inodes < factor * max(1, least)


def used_share(usage: DiskUsage) -> float:
    return 1 - usage.usable / usage.total if usage.total else 1.0


class DiskWatch:
    """The latest disk usage and state of all directories of one kind: ledger, index or journal."""

    def __init__(self, kind: str, roots: Sequence[str], limits: DiskLimits) -> None:
        self.kind = kind
        """The kind of the directories: "ledger", "index" or "journal"."""
        self.limits = limits
        self.roots = tuple(roots)
        self.filled: dict[str, None] = {}
        """The directories that are full, as an ordered set."""
        self.usage: dict[str, DiskUsage] = {}
        """The last measurement of each directory that could be measured."""
        self.failed: dict[str, OSError] = {}
        """The error of each directory whose disk usage could not be measured."""
        self.unflushed: Counter[int] = Counter()
        """For each disk's device number, the bytes that ledger storage has yet to flush to that disk."""
        self._exceeded: dict[str, DiskLimits] = {}  # the limits under which a full directory was above its threshold

    def headroom(self, root: str) -> int:
        """The bytes that a directory can take, besides the unflushed ones, before it exceeds its threshold."""
        usage = self.usage[root]
        return int((self.limits.full - used_share(usage)) * usage.total) - self.unflushed[usage.device]

    def slack(self, root: str) -> int:
        usage = self.usage[root]
        return self.limits.slack(usage, self.unflushed[usage.device])

    @property
    def writable(self) -> list[str]:
        return [root for root in self.roots if root not in self.filled]

    @property
    def almost_full(self) -> list[str]:
        """The writable directories above the warning threshold."""
        usage = self.usage
        return [root for root in self.writable if root in usage and self.limits.is_almost_full(usage[root])]

    @property
    def high_priority_allowed(self) -> bool:
        """Whether some disk has space for high-priority (recovery) writes."""
        return any(usage.usable > self.limits.least_for_recovery(usage) for usage in self.usage.values())

    @property
    def exceeds_reserve(self) -> bool:
        """Whether some disk has more space than is kept for recovery."""
        return any(
            usage.usable - self.unflushed[usage.device] > RECOVERY_RESERVE * self.limits.least_for_recovery(usage)
            for usage in self.usage.values()
        )

    def no_space(self) -> None:
        """Mark all directories as full until the next measurement, after a write ran out of space."""
        self.filled.update(dict.fromkeys(self.roots))

    def update(self, measured: Mapping[str, DiskUsage | OSError]) -> None:
        self.usage = {root: usage for root, usage in measured.items() if isinstance(usage, DiskUsage)}
        self.failed = {root: error for root, error in measured.items() if isinstance(error, OSError)}
        full = [root for root, usage in self.usage.items() if self.limits.is_full(usage, self.unflushed[usage.device])]
        self.filled.update(dict.fromkeys(full))
        for root, each in self.usage.items():
            if (excess := used_share(each) - self.limits.full) > 0:
                self._exceeded[root] = self.limits
            elif excess <= -self.limits.margin or self._exceeded.get(root) != self.limits:
                self._exceeded.pop(root, None)
        if self.writable or self._total_share() < self.limits.low_water:
            for root in [root for root in self.filled if root not in self._exceeded]:
                usage = self.usage.get(root)
                if usage is not None and self.limits.is_free_again(usage, self.unflushed[usage.device]):
                    del self.filled[root]

    def _total_share(self) -> float:
        total, usable = sum_of_file_systems(self.usage.values())
        return 1 - usable / total if total else 1.0


@dataclass(frozen=True, slots=True)
class DiskVerdict:
    """The result of checking all disks: whether the bookie must stop, reject writes, or carry on."""

    failed: str | None = None
    """A message that says which directories are unusable and why, or None. An unusable directory stops the bookie."""
    full: str | None = None
    """Why writes must be rejected, except possibly high-priority (recovery) ones; None if writes are allowed."""
    high_priority_allowed: bool = True
    """Whether there is still space for high-priority (recovery) writes."""
    failed_roots: tuple[str, ...] = ()
    exceeds_reserve: bool = True
    """Whether there is also space for high-priority writes that are not recovery's."""


def judge(watches: Iterable[DiskWatch], any_full_is_read_only: bool) -> DiskVerdict:
    """Decide whether the bookie must stop (a directory is unusable), reject writes (disks are full), or carry on.

    Writes stop when all ledger or all index directories are full. A single full directory is enough with
    `any_full_is_read_only`, or if it holds a journal, because each ledger is bound to one journal.
    """
    failed: list[str] = []
    roots: list[str] = []
    reasons: list[str] = []
    allowed = exceeds_reserve = True
    for watch in watches:
        is_journal = watch.kind == "journal"
        failed += [f"{watch.kind} directory {root}: {_why(error)}" for root, error in watch.failed.items()]
        roots += watch.failed
        if watch.filled and (any_full_is_read_only or is_journal or not watch.writable):
            reasons += [f"{watch.kind} directory {root} is full{_how_full(watch, root)}" for root in watch.filled]
            allowed = allowed and watch.high_priority_allowed
            exceeds_reserve = exceeds_reserve and watch.exceeds_reserve
    return DiskVerdict("; ".join(failed) or None, "; ".join(reasons) or None, allowed, tuple(roots), exceeds_reserve)


def _why(error: OSError) -> str:
    return error.strerror or str(error)


def _how_full(watch: DiskWatch, root: str) -> str:
    usage = watch.usage.get(root)
    if usage is None:
        return ""
    if lacks_inodes(usage, 2):
        return f" (its file system has {usage.free_inodes} of {usage.inodes} inodes left)"
    limits = watch.limits
    unflushed = watch.unflushed[usage.device] >> 20
    space = _describe_space(usage) + (f", {unflushed} MB not flushed yet" if unflushed else "")
    if limits.least_bytes:
        return f" ({space}; minUsableSizeForJournalWrites is {limits.least(usage) >> 20} MB)"
    if limits.full - limits.margin < used_share(usage) <= limits.full:
        space += f"; writable below {limits.full - limits.margin:.1%}"
    return f" ({space}; diskUsageThreshold is {limits.full:.1%})"


def _describe_space(usage: DiskUsage) -> str:
    return f"{used_share(usage):.1%} used, {usage.usable >> 20} of {usage.total >> 20} MB left"


def sum_of_file_systems(usages: Iterable[DiskUsage]) -> tuple[int, int]:
    """Total and usable bytes, each file system counted once."""
    by_device = {usage.device: usage for usage in usages}
    return sum(usage.total for usage in by_device.values()), sum(usage.usable for usage in by_device.values())


def measure(files: Files, roots: Sequence[str], stamped: bool = True) -> dict[str, DiskUsage | OSError]:
    """The usage of each directory, or why it cannot be used. Blocks, creates nothing.

    With `stamped`, every directory should have a cookie, and one without it counts as unmounted.
    """
    measured: dict[str, DiskUsage | OSError] = {}
    for root in roots:
        path = current(root)
        try:
            if stamped and not files.exists(f"{path}/{VERSION_FILE}"):
                raise FileNotFoundError(errno.ENOENT, f"{VERSION_FILE} has disappeared: is its disk mounted?", path)
            measured[root] = files.disk_usage(path)
        except OSError as error:
            measured[root] = error
    return measured


DiskListener = Callable[[DiskVerdict], None]


class DiskMonitor:
    """Checks for full or missing disks every `diskCheckInterval`, and notifies listeners. A directory without a cookie
    counts as unmounted, so write the cookies first."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration, directories: Directories) -> None:
        self._runtime = runtime
        self._interval = config.diskCheckInterval / 1000
        self._any_full_is_read_only = config.readOnlyModeOnAnyDiskFullEnabled
        limits = DiskLimits.of(config)
        self.ledgers = DiskWatch("ledger", directories.ledger, limits)
        self.watches = [self.ledgers]
        if directories.index != directories.ledger:
            self.watches.append(DiskWatch("index", directories.index, limits))
        self.journals = DiskWatch("journal", directories.journal, DiskLimits.of_journals(config))
        self.watches.append(self.journals)
        self.unflushed: Callable[[], Mapping[str, int]] = dict
        """A callback that returns the write cache bytes still to be flushed, by data path (`<directory>/current`)."""
        self.flush_blocked: Callable[[], bool] = lambda: False
        """A callback that says whether flushing is blocked. While it is, the ledger directories count as full."""
        self._roots = directories.all
        self._devices: dict[str, int] = {}  # the device of each directory when it was first measured
        self._thread = runtime.workers("disk-monitor")
        self._listeners: list[DiskListener] = []
        self._wanted = asyncio.Event()

    def add_listener(self, listener: DiskListener) -> None:
        self._listeners.append(listener)

    def check_now(self, *, stamped: bool = True) -> DiskVerdict:
        """Check the disks without notifying listeners. Blocks, so it is meant for startup. Pass `stamped=False` if
        cookies may be missing because they are not written yet."""
        return self._take(measure(self._runtime.files, self._roots, stamped))

    async def run(self) -> None:
        """Check the disks periodically until cancelled."""
        while True:
            self._wanted.clear()
            full = (await self.check()).full
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(self._interval, FULL_CHECK_SECONDS) if full else self._interval):
                    await self._wanted.wait()

    def check_soon(self) -> None:
        """Trigger a disk check now instead of at the next interval."""
        self._wanted.set()

    async def check(self) -> DiskVerdict:
        """Measure once and notify the listeners."""
        verdict = self._take(await self._thread.submit(measure, self._runtime.files, self._roots))
        for listener in self._listeners:
            listener(verdict)
        return verdict

    def _take(self, measured: dict[str, DiskUsage | OSError]) -> DiskVerdict:
        for root, usage in measured.items():
            if isinstance(usage, DiskUsage) and self._devices.setdefault(root, usage.device) != usage.device:
                text = "its file system has changed since startup: is its disk mounted?"
                measured[root] = FileNotFoundError(errno.ENOENT, text, current(root))
        unflushed: Counter[int] = Counter()
        by_path = self.unflushed()
        for root, device in self._devices.items():
            unflushed[device] += by_path.get(current(root), 0)
        for watch in self.watches:
            watch.unflushed = unflushed
            before = (list(watch.filled), watch.almost_full)
            watch.update({root: measured[root] for root in watch.roots})
            if watch is self.ledgers and self.flush_blocked():
                watch.no_space()
            self._tell(watch, *before)
        return judge(self.watches, self._any_full_is_read_only)

    def _tell(self, watch: DiskWatch, filled: list[str], almost_full: list[str]) -> None:
        for root in watch.roots:
            if (root in watch.filled) != (root in filled):
                state = "is full" if root in watch.filled else "has free space"
            elif root in watch.almost_full and root not in almost_full:
                state = "is almost full"
            else:
                continue
            usage = watch.usage.get(root)
            log.info(
                "%s directory %s %s: %s", watch.kind, root, state, "gone" if usage is None else _describe_space(usage)
            )

    def no_space(self) -> None:
        """Mark the ledger directories as full, after a failed write, until a check finds free space."""
        self.ledgers.no_space()

    @property
    def without_inodes(self) -> list[str]:
        """The directories that count as full because their file system has too few free inodes."""
        usages = {root: watch.usage.get(root) for watch in self.watches for root in watch.filled}
        return [root for root, usage in usages.items() if usage is not None and lacks_inodes(usage, 2)]

    async def total_and_usable(self, *, fullest: bool = False) -> tuple[int, int]:
        """The total and usable bytes of the ledger directories' file systems, or of the `fullest` one, measured now.
        Raises `OSError`."""
        usages = list((await self._measure_ledger_disks()).values())
        return sum_of_file_systems([max(usages, key=used_share)] if fullest else usages)

    async def margin_and_headroom(self) -> tuple[int, int]:
        """Return the bytes between the two thresholds of the ledger disks, and those that the disks can still take
        before they are full. Measures now, and raises `OSError`."""
        usages = await self._measure_ledger_disks()
        unflushed = self.unflushed()
        limits = self.ledgers.limits
        margin = headroom = 0
        for device, usage in {usage.device: usage for usage in usages.values()}.items():
            pending = sum(unflushed.get(current(root), 0) for root in usages if usages[root].device == device)
            margin += int((limits.full - limits.almost_full) * usage.total)
            headroom += max(int((limits.full - used_share(usage)) * usage.total) - pending, 0)
        return max(margin, 0), headroom

    async def _measure_ledger_disks(self) -> dict[str, DiskUsage]:
        measured = await self._thread.submit(measure, self._runtime.files, self.ledgers.roots)
        usages = {}
        for root, usage in measured.items():
            if isinstance(usage, OSError):
                raise usage
            usages[root] = usage
        return usages

    async def close(self) -> None:
        await self._thread.close()
