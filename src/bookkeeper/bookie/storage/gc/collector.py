"""Reclaims disk space by deleting ledgers and by deleting or compacting entry logs (spec bookie-storage §9).

One collector serves all partitions. A pass runs every `gcWaitTime`:

1. Delete the ledgers that certainly no longer exist in the metadata store (`gc.ledgers`).
2. Delete the logs without a live ledger. Each closed log's bytes per ledger are cached, up to
   `gcEntryLogMetadataCacheMaxLedgers`.
3. Compact the logs whose live share is below the minor or major threshold: punch out their deleted ledgers
   (`punching`), or else copy their live entries and delete them. This can take days, so steps 1 and 2 are repeated
   between logs every `gcWaitTime`.
4. In a major compaction, copy the logs that are mostly holes, so that the number of files follows the live data.
5. With a bucket, once a day, copy every log that has any garbage, so that no byte of a deleted ledger stays.

A rewritten entry leaves a superseded copy, which is garbage although its ledger is live. Finding those takes a scan, so
a log is scanned only if they could bring it below the threshold, and rescanned only after another rewrite.

When in doubt, logs are kept (BI-13). A log's list of ledgers is *proven* by the writer's count, a checksummed ledgers
map or a complete scan (`compaction`), and the log is then deleted unread once they are gone. Any other log needs a
complete scan that finds no indexed record, or a search of the index (`pointers`). One search also proves the maps of
all other logs that Java or an earlier release wrote.

Step 2 first flushes pending deletions to the index. If the disk is too full for that, it starts by deleting the logs
that provably hold only deleted ledgers, which no client reads again. If a crash revives such a ledger, the next pass
deletes it again.

As disks fill up (`Pressure`), first every pass punches holes. Then passes run every few seconds and compact
immediately, if necessary in steps that need almost no free space (`stepwise`). The current log is closed when it has
enough garbage, since no write may come to fill it.

Eviction frees its space at once, with step 2 and holes (`free_evicted`). It takes turns with a pass, log by log.

A failure ends the pass or skips one log, and the next pass retries. A log that cannot be read is reported for repair.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial

from ....config import ServerConfiguration
from ....errors import BookKeeperError, CorruptStorageError
from ....runtime import NO_SPACE, Runtime, TaskScope
from ....runtime.steps import STEP, in_steps
from ....runtime.waiting.rate_limit import RateLimit
from ...stats import OpStats
from ..compaction import BATCH_BYTES, BATCH_ENTRIES, LiveEntries
from ..index.api import IndexDamagedError
from ..index.ledger_data import ALL_ENTRIES, NEEDS_INTEGRITY_CHECK
from ..partition import Partition
from .by_index import move_by_index
from .hours import CompactionHours
from .ledgers import LedgerCollector
from .pointers import LogPointers
from .policy import Erasure, IndexCompaction, LogCompaction, Pressure
from .punching import HolePuncher
from .schedule import Periodic, Schedule
from .stepwise import empty_log
from .usage import LogUsage

log = logging.getLogger(__name__)

BUCKETS = 10
"""Compaction sorts entry logs into this many buckets by their fraction of live bytes, and starts with the lowest."""

BURST_SECONDS = 0.02
"""Each compaction batch holds at most about this many seconds' worth of the compaction rate limit."""

URGENT_SECONDS = 5.0
URGENT_PAUSE_FACTOR = 10
"""When disk space is low, a pass that frees nothing is followed by a pause this many times as long as the pass (at most
`gcWaitTime`). This limits the load on the metadata store."""

URGENT_TURN_SECONDS = 15.0
"""When disk space is low, compaction is interrupted after this long to search for deleted ledgers again."""

UPGRADE_RETRY_SECONDS = 60.0

INDEX_ENTRY_COST_BYTES = 64
"""Reading one index entry costs about as much as scanning this many bytes of an entry log. The collector uses this
ratio to decide whether to scan the index or the logs when it checks that logs are unused."""

READ_ONLY_THRESHOLD = 0.98
"""While the bookie is read-only for lack of space, it compacts logs whose fraction of live bytes is below this. Holes
are punched in those as soon as collection is urgent."""

EVICTED_THRESHOLD = 0.9
"""After an eviction for lack of space, logs below this live share are punched. A higher one would rescan them often."""

EARLY_PASS_SHARE = 0.8
"""A bookie that punches holes starts a pass when only this share of its free space is left since the last one. A small
disk can fill within `gcWaitTime`."""

APART_SHARE = 1 / 16
"""A compaction gives its survivors their own log if they fill this share of one. Fewer would leave many tiny files."""

SPARSE_SHARE = 0.2
"""A major compaction copies a punched log whose live bytes are below this share of its length. That bounds the sizes of
the logs at five times the live data, and copies at most one byte for every four that were deleted."""

HEADROOM_FACTOR = 4
"""On an almost full disk, a log is copied at once only if this many such copies would leave the bookie writable."""

CLOSE_THRESHOLD, CLOSE_BYTES = 0.5, 1 << 20
"""A writable bookie closes its current entry log early, so that it can be compacted, once the log has at least
`CLOSE_BYTES` of garbage and its fraction of live bytes is below `CLOSE_THRESHOLD`, or low enough for an urgent pass."""


async def _only_dropped(directory: Partition, ledger_ids: Iterable[int]) -> bool:
    """Whether this bookie has dropped all entries of these ledgers, as it does for over-replicated ledgers. Such a
    ledger stays in the index only so that it stays fenced."""
    for number, ledger_id in enumerate(ledger_ids, 1):
        ledger = directory.index.ledgers.get(ledger_id)
        if ledger is None or ledger.data.rewritten != ALL_ENTRIES:
            return False
        if number % STEP == 0:
            await asyncio.sleep(0)
    return True


def _compaction_rate(configuration: ServerConfiguration) -> tuple[float, bool]:
    """The compaction limit per second (bytes if `isThrottleByBytes`, else entries), and whether it is the default."""
    if configuration.isThrottleByBytes:
        return configuration.compactionRateByBytes, False
    if configuration.compactionRateByEntries is not None:
        return configuration.compactionRateByEntries, False
    return configuration.compactionRate, "compactionRate" not in configuration.model_fields_set


class GarbageCollector:
    """Runs garbage collection of one storage in the background."""

    def __init__(
        self,
        runtime: Runtime,
        configuration: ServerConfiguration,
        directories: Sequence[Partition],
        ledgers: LedgerCollector | None,
    ) -> None:
        """Create a collector for the partitions `directories`. `ledgers` is None if there is no metadata store."""
        self._runtime = runtime
        self._configuration = configuration
        self._directories = directories
        self.ledgers = ledgers
        self._worker = runtime.workers("garbage-collector")
        self._scope = TaskScope(runtime, "garbage-collector")
        self._wanted = asyncio.Event()
        self._turn = asyncio.Lock()  # for work on the entry logs
        self._is_compaction_wanted = False
        self._forced: tuple[bool, bool] | None = None  # minor, major
        self._reclaimed, self._reclaim_seconds = runtime.now(), 0.0
        self._uses: list[dict[int, LogUsage]] = [{} for _ in directories]
        self._kept: list[dict[int, None]] = [{} for _ in directories]  # logs that cannot be read: reported once
        self._pressure, self._headroom = Pressure.NONE, 0
        self._most_headroom = 0  # since the last pass began
        self._index_garbage: dict[str, None] = {}  # directories with deletions since their last urgent index compaction
        self.passes = OpStats()
        self.deleted_bytes = 0
        """The total bytes reclaimed since startup by deleting entry logs that had no live ledger."""
        self.compacted_bytes = 0
        """The garbage bytes that compaction has reclaimed."""
        now = runtime.now()
        self.minor = LogCompaction.minor(configuration, now)
        self.major = LogCompaction.major(configuration, now)
        self.indexes = IndexCompaction(runtime, configuration, directories)
        self.erasure = Erasure(now)
        periodic: dict[str, Periodic] = {
            "minor": self.minor,
            "major": self.major,
            "index": self.indexes,
            "erasure": self.erasure,
        }
        if ledgers is not None:
            periodic["overreplicated"] = ledgers
            ledgers.free_logs = self._free_logs
        self._schedule = Schedule(runtime, directories[0].path, periodic)
        self._pointers = [LogPointers(directory, self._worker, runtime.give_way) for directory in directories]
        self._punchers = [HolePuncher(runtime, directory, self._worker) for directory in directories]
        self._by_bytes = configuration.isThrottleByBytes
        rate, self._default_rate = _compaction_rate(configuration)
        self._rate = RateLimit(runtime, rate)
        self._initial_rate = rate, self._by_bytes
        self._hours = CompactionHours(configuration)

    # --- control ---

    def start(self) -> None:
        self._scope.spawn(self._run(), name="loop")
        self._scope.spawn(self._upgrade_indexes(), name="index upgrade")

    async def close(self) -> None:
        """Stop garbage collection, waiting for any step that is running on the worker thread. Idempotent."""
        await self._scope.close()
        await self._worker.close()

    def reconfigure(self, configuration: ServerConfiguration) -> None:
        """Apply the settings that can change at run time. A compaction in progress adopts only the new rate limit and
        the hours in which it may run."""
        if configuration.gcWaitTime < self._configuration.gcWaitTime:
            self._wanted.set()
        self._configuration, self._hours = configuration, CompactionHours(configuration)
        self._by_bytes = configuration.isThrottleByBytes
        self._rate.rate, self._default_rate = _compaction_rate(configuration)
        self.minor.adopt(LogCompaction.minor(configuration, self.minor.last))
        self.major.adopt(LogCompaction.major(configuration, self.major.last))
        if self.ledgers is not None:
            self.ledgers.reconfigure(configuration)

    @property
    def outside_hours(self) -> bool:
        """Whether compaction must wait for `compactionHours`. Always False after `force` or when disk space is low."""
        scheduled = self._pressure < Pressure.TIGHT and self._forced is None
        return scheduled and not self._hours.include(self._runtime.wall_ms())

    def force(self, *, minor: bool = True, major: bool = True) -> None:
        """Start a garbage collection pass now. `minor` and `major` select the kinds of compaction that it runs."""
        self._forced = minor, major
        self._wanted.set()

    @property
    def forced(self) -> bool:
        """Whether an explicitly requested garbage collection pass is waiting or running."""
        return self._forced is not None

    def usage(self) -> tuple[int, int, int]:
        """Return (number of closed entry logs, total bytes of their records, bytes of their live records)."""
        uses = [use for each in self._uses for use in each.values()]
        return len(uses), sum(use.total for use in uses), sum(use.live for use in uses)

    def set_pressure(self, pressure: Pressure, headroom: int = 0) -> None:
        """`headroom` is the number of bytes that can be written before a ledger disk counts as full."""
        self._headroom, self._most_headroom = headroom, max(headroom, self._most_headroom)
        if self._configuration.compactionPunchHoles and 0 < headroom < EARLY_PASS_SHARE * self._most_headroom:
            self._wanted.set()
        if pressure > self._pressure and pressure >= Pressure.URGENT:
            self._wanted.set()
        self._pressure = pressure

    def erase_every(self, seconds: float) -> None:
        """Set the interval at which all bytes of deleted ledgers are removed. Infinity turns that off."""
        if seconds < min(self.erasure.interval, self._configuration.gcWaitTime / 1000):
            self._wanted.set()
        self.erasure.interval = seconds

    def compact_indexes(self, paths: Collection[str]) -> None:
        """Start a garbage collection pass now that also compacts the entry location indexes of these directories."""
        self.indexes.want(paths)
        self._wanted.set()

    async def free_evicted(self, *, is_short: bool) -> None:
        """Free the space of evicted ledgers without a search of the metadata store. Raises like `collect`.

        If a disk `is_short` of space, also punch holes, and have the next pass copy what those cannot free.
        """
        may_punch = self._allowed_kind is not None and self._configuration.compactionPunchHoles
        await self._free_logs(close_below=EVICTED_THRESHOLD if is_short and may_punch else CLOSE_THRESHOLD)
        if is_short and may_punch:
            for _, number, log_id in self._logs_by_garbage():
                async with self._turn:
                    await self._punch(number, log_id, EVICTED_THRESHOLD)
        if is_short and self._pressure >= Pressure.TIGHT:
            self._is_compaction_wanted = True
            self._wanted.set()

    async def evacuate(self, directory: Partition, log_id: int) -> None:
        """Compact a log that has a bad sector, whatever its live share. It stays until its damaged entries have been
        repaired, which this requests. Raises like `collect`."""
        number, size = self._directories.index(directory), self._runtime.files.stored_size(directory.log_path(log_id))
        async with self._turn:
            if log_id not in await directory.closed_logs():
                await directory.close_log()
            await directory.flush()  # so that the index has the repaired entries
            if log_id in await directory.closed_logs():
                await self._compact_unreadable(number, directory, log_id, partial(directory.rewrite, apart=False), size)

    async def _run(self) -> None:
        urgent_pause = URGENT_SECONDS
        await self._schedule.load(self._worker)
        while True:
            await self._schedule.save(self._worker)
            pause = min(self._configuration.gcWaitTime / 1000, self.erasure.interval)
            if self._pressure >= Pressure.URGENT:
                pause = min(pause, urgent_pause)
            with contextlib.suppress(TimeoutError):  # the usual case: the interval has passed
                async with asyncio.timeout(pause):
                    await self._wanted.wait()
            self._wanted.clear()
            self._most_headroom = self._headroom
            began, before = self._runtime.now(), self._progress()
            try:
                with self.passes.timed(self._runtime.now):
                    await self.collect()
            except (BookKeeperError, OSError) as error:
                log.warning("garbage collection failed, will retry in the next pass: %s", error)
            except Exception:
                log.exception("garbage collection failed unexpectedly, will retry in the next pass")
            wasted = self._runtime.now() - began if self._progress() == before else 0.0
            urgent_pause = max(URGENT_SECONDS, URGENT_PAUSE_FACTOR * wasted)

    async def _upgrade_indexes(self) -> None:
        """Rewrite RocksDB tables from Java or an earlier release in a format that is faster to search. Tables are
        rewritten one at a time, so that garbage collection can run in between."""
        for directory in self._directories:
            more = True
            while more:
                try:
                    if more := await self._worker.submit(directory.locations.upgrade_step):
                        log.info("%s: rewrote a part of the index for faster lookups", directory.index_path)
                except OSError as error:
                    log.warning("cannot rewrite the index for faster lookups, will retry: %s", error)
                    await asyncio.sleep(UPGRADE_RETRY_SECONDS)

    def _progress(self) -> tuple[int, int, int]:
        return self.deleted_bytes, self.compacted_bytes, 0 if self.ledgers is None else self.ledgers.deleted

    # --- a pass ---

    async def collect(self) -> None:
        """Run one garbage collection pass, with any compaction that is due. Raises `BookKeeperError`, `OSError`."""
        forced, urgent = self._forced, self._pressure >= Pressure.URGENT or self._is_compaction_wanted
        self._is_compaction_wanted = False
        if self.ledgers is not None and forced:
            self.ledgers.hurry(now=True)
        try:
            for directory in self._directories:
                await directory.close_survivors_log()  # left by a pass that failed
            await self._reclaim()
            if not self.outside_hours:
                await self._compact_logs(forced or (False, False))
            if urgent:
                await self._compact_urgently()
            await self.indexes.run(self._worker, periodic=not self.outside_hours)
            if self._runtime.now() - self.erasure.last >= self.erasure.interval:
                await self._erase()
        finally:
            if self._forced is forced:
                self._forced = None

    async def _reclaim(self) -> None:
        """Delete the ledgers that this bookie no longer needs, and then the entry logs that hold no live ledger."""
        began = self._runtime.now()
        if self.ledgers is not None:
            if self._pressure >= Pressure.TIGHT:
                self.ledgers.hurry(now=False)
            await self.ledgers.collect()
        await self._free_logs()
        self._reclaimed = self._runtime.now()
        self._reclaim_seconds = self._reclaimed - began
        if self._pressure >= Pressure.FILLING:
            await self._punch_logs()

    @property
    def _reclaim_is_due(self) -> bool:
        interval = self._configuration.gcWaitTime / 1000
        if self._pressure >= Pressure.URGENT:  # a slow search gets at most half of the time
            interval = min(interval, max(URGENT_TURN_SECONDS, self._reclaim_seconds))
        return self._runtime.now() - self._reclaimed > interval

    @property
    def _allowed_kind(self) -> LogCompaction | None:
        """The most thorough compaction that no operator has disabled or suspended."""
        return next((kind for kind in (self.major, self.minor) if kind.enabled and not kind.held), None)

    @property
    def _hole_threshold(self) -> float:
        """The live share below which a log is punched without waiting for a compaction; 0 for none."""
        kind = self._allowed_kind
        if kind is None or not self._configuration.compactionPunchHoles or self.outside_hours:
            return 0.0
        return READ_ONLY_THRESHOLD if kind is self.major and self._pressure >= Pressure.URGENT else kind.threshold

    async def _punch_logs(self) -> None:
        """Punch the logs with the most garbage first, until it is time to search for deleted ledgers again."""
        for _, number, log_id in self._logs_by_garbage():
            async with self._turn:
                if await self._punch(number, log_id, self._hole_threshold) and self._reclaim_is_due:
                    return

    def _logs_by_garbage(self) -> list[tuple[int, int, int]]:
        """Return the negated garbage bytes, the partition and the id of each log that has garbage, the most first."""
        logs = [(use.live - use.total, n, log_id) for n, uses in enumerate(self._uses) for log_id, use in uses.items()]
        return sorted(each for each in logs if each[0])

    async def _punch(self, number: int, log_id: int, threshold: float) -> bool:
        """Punch holes in a log whose live share has fallen below `threshold`. Returns whether it tried."""
        use, full = self._uses[number].get(log_id), self._pressure is Pressure.READ_ONLY
        if use is None or not self._configuration.compactionPunchHoles or not use.wants_holes(threshold, full=full):
            return False
        freed = await self._punchers[number].punch(log_id, use, full=full)
        self.compacted_bytes += freed
        return True

    async def _free_logs(self, close_below: float = CLOSE_THRESHOLD) -> None:
        async with self._turn:
            for number, directory in enumerate(self._directories):
                await self._close_wasteful_log(directory, close_below)
                if directory.has_deleted:
                    self._index_garbage[directory.path] = None
                    await self._drop_locations(number, directory)
                await self._clean_logs(number, directory)

    async def _close_wasteful_log(self, directory: Partition, threshold: float) -> None:
        sizes, ledgers = await directory.active_sizes(), directory.index.ledgers
        total, live, certainly_live = sum(sizes.values()), 0, 0
        async for part in in_steps(sizes.items()):
            for ledger_id, size in part:
                if (ledger := ledgers.get(ledger_id)) is not None and ledger.data.rewritten != ALL_ENTRIES:
                    live += size
                    certainly_live += 0 if ledger.data.rewritten else size
        if self._pressure is Pressure.READ_ONLY:
            wasteful = certainly_live < READ_ONLY_THRESHOLD * total
        else:
            if self._pressure is Pressure.URGENT and (kind := self._allowed_kind) is not None:
                threshold = max(threshold, kind.threshold, self._hole_threshold)
            wasteful = live < threshold * total and total - live >= CLOSE_BYTES
        if wasteful:
            await directory.close_log()

    async def _drop_locations(self, number: int, directory: Partition) -> None:
        """Flush a partition's pending ledger deletions to its index, so that the ledgers' entry logs can be deleted."""
        try:
            await directory.flush()
        except OSError as error:
            log.warning(
                "%s: cannot flush before garbage collection, deleting unused logs first: %s", directory.path, error
            )
            await self._delete_dead_logs(number, directory)
            await self._flush_deletions(number, directory)
            with contextlib.suppress(OSError):  # compaction may have to come first
                await directory.flush()

    async def _flush_deletions(self, number: int, directory: Partition) -> None:
        """Remove deleted ledgers from the index. Until there is space for that, punch them out of one log at a time."""
        for log_id in await directory.closed_logs() if self._hole_threshold else ():
            with contextlib.suppress(OSError):
                await directory.flush_deletions()
                return
            use = None if log_id in self._kept[number] else await self._update_usage(number, directory, log_id)
            if use is None:
                continue
            if use.wants_holes(1.0, full=True) or any(i not in directory.index.ledgers for i in use.ledgers or ()):
                freed = await self._punchers[number].punch(log_id, use, full=True, unflushed=True)
                self.compacted_bytes += freed
        await directory.flush_deletions()

    async def _delete_dead_logs(self, number: int, directory: Partition) -> None:
        """Delete closed logs that hold only records of deleted ledgers, even if the index still points at them."""
        await self._take_sealed(number, directory)
        closed = await directory.closed_logs()
        live = frozenset(directory.index.ledgers)
        for log_id in closed:
            use = self._uses[number].get(log_id)
            try:
                if use is not None and use.proven and use.ledgers is not None:
                    dead = live.isdisjoint(use.ledgers)
                else:
                    dead = await self._worker.submit(directory.holds_none_of, log_id, live)
            except (CorruptStorageError, OSError) as error:
                log.warning("%s is kept for now: %s", directory.log_path(log_id), error)
                continue
            if dead:
                await self._delete(number, directory, log_id, None)

    async def _take_sealed(self, number: int, directory: Partition) -> None:
        for log_id, sizes in (await directory.sealed_logs()).items():
            self._uses[number][log_id] = LogUsage(sum(sizes.values()), sizes, proven=True)

    async def _clean_logs(self, number: int, directory: Partition) -> None:
        """Recount the live bytes of closed entry logs; delete those with no live ledger."""
        uses, kept = self._uses[number], self._kept[number]
        await self._take_sealed(number, directory)
        closed = await directory.closed_logs()
        for log_id in [log_id for log_id in uses if log_id not in closed]:
            del uses[log_id]
        held = sum(len(use.ledgers or ()) for each in self._uses for use in each.values())
        unproven = []
        for log_id in closed:
            use = uses.get(log_id)
            held -= len(use.ledgers or ()) if use else 0
            if log_id not in kept and (use is None or use.checked_at != directory.deletions):
                use = await self._update_usage(number, directory, log_id)
            if use is None:
                continue
            if use.ledgers and await _only_dropped(directory, use.ledgers):
                await self._find_superseded(directory, log_id, use, 1.0)
            if use.ledgers == {} and use.proven:
                await self._delete(number, directory, log_id, None)
            elif not use.live:
                unproven.append(log_id)
            elif held + len(use.ledgers or ()) > self._configuration.gcEntryLogMetadataCacheMaxLedgers:
                use.ledgers = use.ledgers if use.scanned else None
            held += len(use.ledgers or ())
        await self._delete_unproven(number, directory, unproven)

    async def _update_usage(self, number: int, directory: Partition, log_id: int) -> LogUsage | None:
        """Subtract deleted ledgers from an entry log's usage, and return that usage; None if the log is unreadable."""
        uses = self._uses[number]
        use = uses.get(log_id)
        if use is None or use.ledgers is None:
            try:
                sizes, proven, scanned, freed = await self._worker.submit(directory.inventory, log_id)
            except (CorruptStorageError, OSError) as error:
                if isinstance(error, CorruptStorageError):  # a read error may be temporary
                    self._kept[number][log_id] = None
                uses.pop(log_id, None)
                directory.reads.on_suspect_log(log_id)
                log.error("%s is kept, because it cannot be read: %s", directory.log_path(log_id), error)
                return None
            use = uses[log_id] = use or LogUsage(sum(sizes.values()), sizes, proven)
            use.ledgers, use.proven, use.scanned = sizes, proven, scanned
            use.count_freed(freed)
        sizes, deletions = use.ledgers, directory.deletions
        async for part in in_steps(list(sizes)):
            for ledger_id in directory.unknown(part):
                sizes.pop(ledger_id, None)
        use.count_live(sizes)
        use.checked_at = deletions
        return use

    async def _delete_unproven(self, number: int, directory: Partition, log_ids: list[int]) -> None:
        """Delete entry logs whose count of live bytes is zero, after verifying that each is really unused."""
        uses, others = self._uses[number], self._unverified_logs(number)
        walk = INDEX_ENTRY_COST_BYTES * (directory.locations.estimate_count() or 0)
        if any(log_id in others for log_id in log_ids) and walk < sum(uses[log_id].total for log_id in others):
            try:
                await self._pointers[number].survey(others, give_up=lambda: self._pressure >= Pressure.URGENT)
            except (CorruptStorageError, OSError) as error:
                log.warning("%s: cannot check the entry logs against the index: %s", directory.path, error)
            for log_id in others:
                if (use := uses.get(log_id)) is not None and not use.scanned:
                    use.ledgers = None
                    await self._update_usage(number, directory, log_id)
        for log_id in log_ids:
            if (use := uses.get(log_id)) is not None and use.proven and use.ledgers == {}:
                await self._delete(number, directory, log_id, None)
            elif use is not None:
                try:
                    await self._prove_and_delete(number, directory, log_id)
                except IndexDamagedError as error:
                    log.warning("%s is kept for now: %s", directory.log_path(log_id), error)

    def _unverified_logs(self, number: int) -> dict[int, None]:
        """The ids of the entry logs whose list of ledgers is unverified and has not been checked against the index."""
        walked = self._pointers[number]
        return {log_id: None for log_id, use in self._uses[number].items() if not use.proven and log_id not in walked}

    async def _count_pointers(self, number: int, log_id: int) -> int:
        """Count the index entries that point into a log which cannot be scanned to its end.

        Raises `IndexDamagedError` until a refill has finished: a rebuilt index lacks the records that follow the log's
        damage, and they may be the last copies.
        """
        if await self._directories[0].state_flags() & NEEDS_INTEGRITY_CHECK:
            raise IndexDamagedError("it cannot be read to its end, and the bookie is still restoring lost entries")
        return await self._pointers[number].count(log_id, self._unverified_logs(number))

    async def _compact_logs(self, forced: tuple[bool, bool]) -> None:
        now = self._runtime.now()
        allow = self._configuration.forceAllowCompaction
        minor, major = forced
        if self.major.due(now, major, allow):
            kind = self.major
        elif self.minor.due(now, minor, allow):
            kind = self.minor
        else:
            return
        log.info("%s compaction begins", kind.name)
        kind.running = True
        try:
            await self._compact_kind(kind, now)
            if kind is self.major:
                await self._merge_sparse_logs(now)
        finally:
            kind.running = False
        if self.outside_hours:
            return  # it stays due
        kind.last = self._runtime.now()
        kind.count += 1
        kind.ended_ms = self._runtime.wall_ms()
        if kind is self.major:
            self.minor.last = kind.last

    async def _compact_urgently(self) -> None:
        """Compact now because disk space is low, unless an operator has disabled or suspended compaction."""
        if (kind := self._allowed_kind) is not None:
            kind.running = True
            try:
                await self._compact_kind(kind, self._runtime.now())
                if kind is self.major:
                    await self._compact_kind(kind, self._runtime.now(), last_resort=True)
            finally:
                kind.running = False
        if self._pressure is Pressure.READ_ONLY:
            self.indexes.want(self._index_garbage)
            self._index_garbage = {}
        for directory in self._directories:
            await directory.restore_reserve()

    async def _compact_kind(self, kind: LogCompaction, now: float, *, last_resort: bool = False) -> None:
        """Compact the logs whose live fraction is below the threshold of `kind` (minor or major).

        `last_resort` is for a bookie that is read-only for lack of space: use the higher `READ_ONLY_THRESHOLD` instead,
        and stop once the bookie is writable again.
        """
        threshold = READ_ONLY_THRESHOLD if last_resort else kind.threshold
        limit = self._configuration.logSizeLimit if self._configuration.useTargetEntryLogSizeForGc else None
        worked = False  # on the previous log
        free = [await directory.movable_bytes() for directory in self._directories]
        for number, directory in sorted(enumerate(self._directories), key=lambda each: free[each[0]]):
            uses = self._uses[number]
            survivors = sum(use.live for use in uses.values() if use.live_share(limit) < threshold)
            for _, log_id in sorted((int(use.live_share(limit) * BUCKETS), log_id) for log_id, use in uses.items()):
                if worked and self._reclaim_is_due:
                    await self._reclaim()
                worked = False
                if self._must_stop(kind, now):
                    break
                if last_resort and self._pressure is not Pressure.READ_ONLY:
                    break
                async with self._turn:
                    if (use := uses.get(log_id)) is not None and use.live_share(None) < threshold:
                        worked = await self._punch(number, log_id, 1.0)
                        survivors -= use.live if use.live_share(limit) >= threshold else 0
                    if use is not None and use.live_share(limit) >= threshold:
                        worked |= await self._find_superseded(directory, log_id, use, threshold)
                        if last_resort and not use.orphans_counted:
                            await self._find_orphans(directory, log_id, use)
                    if use is not None and use.live_share(limit) < threshold:
                        apart = survivors >= APART_SHARE * self._configuration.logSizeLimit
                        await self._compact(number, directory, log_id, apart)
                        worked = True
            await directory.close_survivors_log()

    def _must_stop(self, kind: LogCompaction, began: float) -> bool:
        return kind.held or self.outside_hours or 0 < kind.max_seconds < self._runtime.now() - began

    async def _merge_sparse_logs(self, began: float) -> None:
        """Copy the logs that are mostly holes. Oldest first, so that entries which expire together share a log.

        This frees no blocks, so it follows the rest of a major compaction, and never takes the last free space.
        """
        share = min(SPARSE_SHARE, self.major.threshold)
        for number, directory in enumerate(self._directories):
            uses = self._uses[number]
            sparse = sorted(log_id for log_id, use in uses.items() if use.is_sparse(share))
            apart = sum(uses[log_id].live for log_id in sparse) >= APART_SHARE * self._configuration.logSizeLimit
            for log_id in sparse:
                if self._reclaim_is_due:
                    await self._reclaim()
                if self._must_stop(self.major, began) or self._pressure is Pressure.READ_ONLY:
                    break
                async with self._turn:
                    if log_id in uses and await self._has_room(directory, uses[log_id]):
                        await self._compact(number, directory, log_id, apart)
            if sparse:
                await directory.close_survivors_log()

    async def _erase(self) -> None:
        """Remove all bytes of the ledgers that are deleted or evicted by now. If this is cut short, it stays due.

        Few entries have to be copied, because eviction empties most logs within a day.
        """
        began = self._runtime.now()
        if self._erasure_must_wait():
            return
        self.erasure.empty_journals()
        async with self._turn:
            for directory in self._directories:
                await directory.flush()
                if directory.unknown([*await directory.active_sizes()]):
                    await directory.close_log()
        await self._free_logs()

        for number, directory in enumerate(self._directories):
            uses = self._uses[number]
            unclean = sorted(log_id for log_id, use in uses.items() if use.has_garbage)
            apart = sum(uses[log_id].live for log_id in unclean) >= APART_SHARE * self._configuration.logSizeLimit
            for log_id in unclean:
                if self._reclaim_is_due:
                    await self._reclaim()
                if self._erasure_must_wait():
                    return
                async with self._turn:
                    if log_id in uses:
                        await self._compact(number, directory, log_id, apart)
            await directory.close_survivors_log()
        self.erasure.last = began

    def _erasure_must_wait(self) -> bool:
        """Erasure follows the operator's limits on major compaction, and gives way to work that frees more space."""
        is_allowed = self.major.enabled and not self.major.held and not self.outside_hours
        return not is_allowed or self._pressure >= Pressure.URGENT or self._is_compaction_wanted

    async def _has_room(self, directory: Partition, use: LogUsage) -> bool:
        """Whether all of a log's live entries can be copied before any of its space is freed."""
        tight = self._pressure >= Pressure.TIGHT and HEADROOM_FACTOR * use.live >= self._headroom
        return not tight and 2 * use.live <= await directory.movable_bytes()

    async def _find_orphans(self, directory: Partition, log_id: int, use: LogUsage) -> None:
        """Find the records of an entry log that a crash or a failed flush left out of the index, and count them as
        garbage. Sealed logs are skipped, because all their records were indexed."""
        use.orphans_counted = True
        try:
            if not await self._worker.submit(directory.is_sealed, log_id):
                sizes = use.ledgers or await self._worker.submit(directory.log_sizes, log_id)
                spans = dict.fromkeys(sizes, ALL_ENTRIES)
                use.superseded = await self._worker.submit(directory.superseded_sizes, log_id, spans)
                use.count_live(sizes)
        except (CorruptStorageError, OSError) as error:
            log.warning("cannot scan %s for unused entries: %s", directory.log_path(log_id), error)
            directory.reads.on_suspect_log(log_id)

    async def _find_superseded(self, directory: Partition, log_id: int, use: LogUsage, threshold: float) -> bool:
        """Scan a log for old copies of overwritten entries, and count them as garbage. Returns whether it scanned: it
        does so only if such copies could bring the log's fraction of live bytes below `threshold`."""
        try:
            sizes = use.ledgers or await self._worker.submit(directory.log_sizes, log_id)
            spans, live, certainly_live, changed = {}, {}, 0, False
            async for part in in_steps(sizes.items()):
                for ledger_id, size in part:
                    if (ledger := directory.index.ledgers.get(ledger_id)) is None:
                        continue
                    live[ledger_id] = size
                    if span := ledger.data.rewritten:
                        spans[ledger_id] = span
                        changed = changed or ledger.rewritten_in > use.scanned_after
                    else:
                        certainly_live += size
            if not changed or certainly_live >= threshold * use.total:
                return False
            flushes = directory.completed_flushes
            use.superseded = await self._worker.submit(directory.superseded_sizes, log_id, spans)
        except (CorruptStorageError, OSError) as error:
            log.warning("cannot scan %s for superseded entries: %s", directory.log_path(log_id), error)
            directory.reads.on_suspect_log(log_id)
            return False
        use.scanned_after = flushes
        use.orphans_counted = False  # the new figures leave them out
        use.count_live(live)
        return True

    @property
    def _unlimited(self) -> bool:
        """Whether a lack of space overrides the rate limit. It never overrides one that an operator has chosen."""
        if self._configuration.compactionUnlimitedWhenUrgent and self._pressure >= Pressure.URGENT:
            return (self._rate.rate, self._by_bytes) == self._initial_rate
        return self._pressure is Pressure.READ_ONLY and self._default_rate  # there are no writes to protect

    async def _compact(self, number: int, directory: Partition, log_id: int, apart: bool) -> None:
        """Move a log's live entries to the current log, or to one `apart` from new entries. Then delete it."""
        uses, found, moved = self._uses[number], 0, 0

        async def move(batch: LiveEntries) -> None:
            nonlocal found, moved
            found += len(batch.records)
            if not self._unlimited:
                await self._rate.take(sum(batch.records.sizes) if self._by_bytes else len(batch.records))
            moved += await directory.rewrite(batch, apart)

        stepwise = not await self._has_room(directory, uses[log_id])
        try:
            if not stepwise:
                generation, mover = directory.index_generation, directory.mover(log_id)
                while batch := await self._worker.submit(mover.next_batch, *self._batch_limits()):
                    await move(batch)
                if mover.complete and moved == found:  # that pass is the proof
                    await self._delete(number, directory, log_id, generation)
                else:
                    await self._prove_and_delete(number, directory, log_id)
            elif await empty_log(directory, self._worker, log_id, move, lambda: self._count_pointers(number, log_id)):
                await self._delete(number, directory, log_id, None)
            log.info("%s: %d entries moved", directory.log_path(log_id), moved)
        except IndexDamagedError as error:
            log.warning("%s is not compacted for now: %s", directory.log_path(log_id), error)
        except CorruptStorageError as error:
            self._keep(number, directory, log_id, str(error))
        except OSError as error:
            log.warning("%s is not compacted for now: %s", directory.log_path(log_id), error)
            if error.errno not in NO_SPACE:
                live_bytes = uses[log_id].live if log_id in uses else math.inf
                await self._compact_unreadable(number, directory, log_id, move, live_bytes)
        finally:
            if stepwise:
                uses.pop(log_id, None)  # what is left is measured again

    async def _compact_unreadable(
        self,
        number: int,
        directory: Partition,
        log_id: int,
        move: Callable[[LiveEntries], Awaitable[object]],
        live_bytes: float,
    ) -> None:
        """Report a log whose scan has failed, and compact it through the index if its live entries fit."""
        directory.reads.on_suspect_log(log_id)
        generation = directory.index_generation
        if 2 * live_bytes > await directory.movable_bytes():
            return
        try:
            await move_by_index(self._runtime.files, directory, self._worker, log_id, move)
            if not await self._count_pointers(number, log_id):
                await self._delete(number, directory, log_id, generation)
        except (CorruptStorageError, OSError) as error:
            log.warning("%s is kept for now: %s", directory.log_path(log_id), error)

    def _batch_limits(self) -> tuple[float, float]:
        """The maximum size of a compaction batch, as (entries, bytes). Writing a batch delays journal syncs, so batches
        shrink when the operator sets a low compaction rate."""
        burst = self._rate.rate * BURST_SECONDS if self._rate.rate > 0 and not self._unlimited else math.inf
        if self._by_bytes:
            return BATCH_ENTRIES, min(BATCH_BYTES, burst)
        return min(BATCH_ENTRIES, burst), BATCH_BYTES

    async def _prove_and_delete(self, number: int, directory: Partition, log_id: int) -> None:
        """Delete an entry log, but only if a scan confirms that the index does not point into it."""
        generation = directory.index_generation
        check = directory.mover(log_id)
        try:
            if await self._worker.submit(check.next_batch):
                return  # a ledger was recreated meanwhile; the next pass will see it
        except IndexDamagedError:
            raise
        except CorruptStorageError as error:
            self._keep(number, directory, log_id, str(error))
            return
        except OSError as error:
            log.warning("%s: cannot scan it, so asking the index: %s", directory.log_path(log_id), error)
            if await self._count_pointers(number, log_id):
                directory.reads.on_suspect_log(log_id)
            else:
                await self._delete(number, directory, log_id, generation)
            return
        if not check.complete and (pointers := await self._count_pointers(number, log_id)):
            self._keep(number, directory, log_id, f"{pointers} index entries point to missing records")
            return
        await self._delete(number, directory, log_id, generation)

    async def _delete(self, number: int, directory: Partition, log_id: int, generation: int | None) -> None:
        """Delete an unused entry log, and count the space reclaimed. Keeps the log and raises `OSError` if the index
        has lost writes since `Partition.index_generation` was `generation`. None skips that check."""
        path = directory.log_path(log_id)
        await directory.remove_log(log_id, generation)
        self._pointers[number].forget(log_id)
        use = self._uses[number].pop(log_id, None)
        if use is not None and use.live:
            self.compacted_bytes += use.total - use.live
        elif use is not None:
            self.deleted_bytes += use.total
        log.info("%s deleted: no entry in it is in use", path)

    def _keep(self, number: int, directory: Partition, log_id: int, why: str) -> None:
        self._kept[number][log_id] = None
        self._uses[number].pop(log_id, None)
        directory.reads.on_suspect_log(log_id)
        log.error("%s is damaged and kept: %s", directory.log_path(log_id), why)
