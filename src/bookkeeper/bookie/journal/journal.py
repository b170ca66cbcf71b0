"""Appends records to one journal with group commit, and rolls its files (spec bookie-storage §3, bookie-server §2.5).

Group commit. `append` queues records in batches. `_advance` decides when the oldest batch is written, `JournalWriter`
writes and syncs it, and `_completed` runs its callbacks. Batches go through each step in order. A write and a sync cost
100 to 200 µs of CPU time however small the batch is, so:

- A batch waits for the end of the loop iteration, to include everything that the sockets delivered in it.
- It also waits for a sync in flight, unless it has records that are acknowledged without a sync.
- It waits for more records for a time proportional to the previous batch's size, so only a busy journal adds latency.
- A full batch waits only for the previous write, and for `MAX_UNSYNCED_BATCHES`.

Rolling. When a file has passed `journalMaxSizeMB`, nothing more is written until all of it is synced and the next
file exists durably (its header and its name in the directory). So no two files are ever unsynced together, no
acknowledgement can outrun the sync of an older file, and the new file's header can say where the old one ended
(`scan`).

The mark is the end of the last synced batch, or the start of a new file. A checkpoint reads it before flushing the
storage, and persists it afterwards (`Retention.checkpoint_complete`).

Failure. The first failed write or sync stops the journal: no further callback runs, `on_fatal` is called once, and the
bookie must stop. Replay at the next start determines what reached the disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from ...config import ServerConfiguration
from ...errors import FatalBookieError
from ...runtime import NO_SPACE, Runtime, TimerHandle
from ..file_names import journal_ids, journal_name
from ..memory_budget import DIRECT_MEMORY_SHARE
from ..stats import OpStats
from .capacity import Capacity
from .file import JournalFile, write_again
from .format import EXPLICIT_LAC, MINIMUM_VERSION
from .last_mark import START, LogMark, MarkFiles
from .last_synced import read_synced_end
from .replay import Apply, Damage, UnsyncedRange, replay
from .retention import Retention
from .space import NEW_FILE_BYTES, Growth, JournalSpace
from .writer import JournalWriter

log = logging.getLogger(__name__)

LARGEST_ENTRY = 64 << 20
"""When replaying a journal without checksums, such as Java's, a record counts as torn if it exceeds both this many
bytes and four times `nettyMaxFrameSizeBytes`."""

LINGER_PER_RECORD: Final = 10e-6
"""Seconds of group commit delay per record in the previous batch, so that the delay grows with the load. This is about
the CPU time of one add."""

MIN_LINGER: Final = 0.0005
"""Group commit delays shorter than this many seconds are skipped, because timers have a resolution of 1 ms."""

MAX_UNSYNCED_BATCHES: Final = 8
"""The most batches of journal records that may await a sync. A higher limit would only queue more acknowledgements
behind a slow sync."""

CALLBACKS_PER_ITERATION: Final = 32
"""Limits the journal callbacks per event loop iteration, so that a flood of fences or LACs cannot stall the loop."""

Done = Callable[[], None]


class Batch:
    """Records that are written and synced together."""

    __slots__ = ("append_times", "count", "full", "on_synced", "on_written", "pieces", "size", "started", "sync")

    def __init__(self) -> None:
        self.pieces: list[bytes] = []  # their concatenation is `count` records of `size` bytes
        self.size = 0
        self.count = 0
        self.on_written: list[Done] = []
        self.on_synced: list[Done] = []
        self.sync = False
        self.full = False
        self.append_times = 0.0  # summed over its records
        self.started = 0.0  # when its write began


@dataclass(slots=True)
class JournalStats:
    """One journal's counters and latencies since the bookie started."""

    records: int = 0
    bytes: int = 0
    """The bytes of all records, excluding padding."""
    batches: int = 0
    full_batches: int = 0
    sync: OpStats = field(default_factory=OpStats)
    """The time from the start of a batch's write to the end of its sync. One system call may sync several batches."""
    add: OpStats = field(default_factory=OpStats)
    """The time from the append of a record to its completion. Each record is counted at its batch's average."""
    files: int = 0

    def record(self, batch: Batch, now: float, written: bool, synced: bool) -> None:
        if written:
            self.batches += 1
            self.full_batches += batch.full
            self.records += batch.count
            self.bytes += batch.size
        if synced:
            self.sync.ok(now - batch.started)
        if batch.count and (synced or not batch.sync):
            self.add.ok(max(0.0, now - batch.append_times / batch.count), batch.count)


class Journal:
    """One of a bookie's write-ahead logs, whose files are in `directory`. Use it only on the event loop.

    Call `replay`, then `start`, and finally `close`. `on_fatal` is called once, at the first failure, after which no
    append completes.
    """

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        index: int,
        directory: str,
        marks: MarkFiles,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._directory = directory
        self._on_fatal = on_fatal
        self.index = index
        self.stats = JournalStats()
        memory = config.journalMaxMemorySizeMb
        journals = max(1, len(config.journalDirectories))
        total = int(runtime.physical_memory() * DIRECT_MEMORY_SHARE) if memory is None else memory << 20
        self.capacity = Capacity(total // journals, config.journalQueueSize)
        """Limits the number and total size of the records that are queued but not yet written."""
        self._max_records = config.journalBufferedEntriesThreshold or config.journalQueueSize
        self._max_linger = 0.0 if config.journalFlushWhenQueueEmpty else config.journalMaxGroupWaitMSec / 2000
        reserve = min(config.journalPreAllocSizeMB, config.dbStorage_reservedSpaceMb) << 20
        self._space = JournalSpace(runtime.files, directory, reserve, lambda: self.retention.drop_backups())
        self._writer = JournalWriter(runtime, config, index, directory, self._space)
        self.retention = Retention(runtime.files, directory, marks, config.journalMaxBackups, self._writer.trim)
        """The component that persists checkpoint positions and deletes the journal files that are no longer needed."""
        self.growth = Growth()
        self._file: JournalFile | None = None  # from start() on
        self._mark = START  # only grows
        self._tail = START  # where the last file ended, after replay
        self._unsynced_tail: UnsyncedRange | None = None  # the part of that file that may not be durable
        self._error: FatalBookieError | None = None
        self._drained: asyncio.Future[None] | None = None  # from close() on; done when there is nothing left to do
        self._queue: deque[Batch] = deque()  # not yet written; all but the last are full
        self._writing = False  # a write or a roll is in flight
        self.unsynced_batches = 0  # in flight, and in need of a sync
        self._syncs = 0
        self._roll_due = False  # no more batches go to this file
        self._roll_wanted: asyncio.Event | None = None  # set when the next file exists
        self._deferred = False  # `_end_of_iteration` is scheduled
        self._linger_until = 0.0
        self._linger: TimerHandle | None = None
        self._callbacks: deque[Done] = deque()  # due; `_run_callbacks` is running or scheduled while there are any
        self._idle_sync: TimerHandle | None = None  # the periodic sync with journalSyncData=false

    # --- lifecycle ---

    async def replay(self, apply: Apply, damage: Damage | None = None) -> None:
        """Pass each record after the last checkpoint to `apply`, in order. `mark()` advances after each file.

        Raises `CorruptStorageError` if synced data is damaged, and whatever `apply` raises.
        """
        self._mark = await self.retention.read_mark(self.index)
        await replay(
            self._runtime.files,
            self._writer.force,
            self._directory,
            self._mark,
            apply,
            synced=read_synced_end(self._runtime.files, self._directory),
            max_entry=max(LARGEST_ENTRY, 4 * self._config.nettyMaxFrameSizeBytes),
            damage=damage or Damage(self._config.skipReplayJournalInvalidRecord),
            reached=self._reached,
        )

    def _reached(self, mark: LogMark, unsynced: UnsyncedRange) -> None:
        self._tail, self._unsynced_tail = mark, unsynced
        self._mark = max(self._mark, mark)

    def start(self) -> None:
        """Open a new journal file for appends. Call after `replay`. Blocks. Raises `OSError`, `FatalBookieError`.

        Even if the clock went back, the file's id exceeds all existing ids and the last checkpoint's, because replay
        skips files before the checkpoint. The new header declares the previous file synced, so any replayed data that
        may not be durable is rewritten and synced first.
        """
        assert self._file is None, "started already"
        ids = journal_ids(self._runtime.files.listdir(self._directory))
        recorded = read_synced_end(self._runtime.files, self._directory).journal_id
        next_id = max(ids[-1] if ids else self._runtime.wall_ms(), self._mark.journal_id, recorded) + 1
        try:
            if self._unsynced_tail is not None and self.retention.persisted < self._tail:
                path = f"{self._directory}/{journal_name(self._unsynced_tail.journal_id)}"
                write_again(self._runtime.files, path, self._unsynced_tail.start, self._unsynced_tail.end)
            self._opened(self._writer.create(next_id, self._tail))
        except OSError as error:
            raise OSError(error.errno, self._reason(error)) from error

    def _opened(self, file: JournalFile) -> None:
        assert file.synced == file.end, "the header is durable before any record is written"
        self._file = file
        self._mark = LogMark(file.journal_id, file.end)
        self.stats.files += 1
        if self._roll_wanted is not None:
            self._roll_wanted.set()
            self._roll_wanted = None

    async def close(self) -> None:
        """Complete all pending appends, unless the journal has failed, and then close it. Idempotent."""
        if self._drained is None:  # shared by concurrent callers
            self._drained = asyncio.get_running_loop().create_future()
        self.capacity.close(_closed)
        if self._error is None:
            self._cancel_timers()
            self._advance()
            await asyncio.shield(self._drained)
        self._cancel_timers()
        self.capacity.refuse(_closed if self._error is None else self._refusal)
        await self._writer.close()
        if self._file is not None:
            self._file.close()

    # --- group commit ---

    @property
    def journals_explicit_lac(self) -> bool:
        """Whether the configured format version has explicit LAC records."""
        return self._config.journalFormatVersionToWrite >= MINIMUM_VERSION[EXPLICIT_LAC]

    def append(
        self, pieces: Sequence[bytes], size: int, count: int, done: Done, *, ack_before_sync: bool = False
    ) -> None:
        """Queue `count` complete records, given as `pieces` that total `size` bytes including the length prefixes.

        `done()` is called on the loop once they are synced, or once they are written with `ack_before_sync` or
        `journalSyncData=false`. It is never called after a failure, or for an append after `close`. The caller checks
        `capacity` first.
        """
        if self._error is not None or self._drained is not None:
            return
        config = self._config
        batch = self._open_batch()
        batch.pieces += pieces
        batch.size += size
        batch.count += count
        batch.append_times += self._runtime.now() * count
        batch.sync |= config.journalSyncData
        (batch.on_synced if config.journalSyncData and not ack_before_sync else batch.on_written).append(done)
        batch.full = (
            batch.size >= config.journalBufferedWritesThreshold
            or batch.count >= self._max_records
            or self._runtime.buggify("journal batch is full")
        )
        self.capacity.fill(size, count)
        self._advance()

    def force(self, done: Done) -> None:
        """Call `done()` once all earlier appends are synced, even with `journalSyncData=false`."""
        if self._error is not None or self._drained is not None:
            return
        batch = self._open_batch()
        batch.sync = True
        batch.on_synced.append(done)
        self._advance()

    def _open_batch(self) -> Batch:
        assert self._file is not None, "not started"
        if not self._queue or self._queue[-1].full:
            self._queue.append(Batch())
        return self._queue[-1]

    def _advance(self, *, lingered: bool = False) -> None:
        """Take the journal's next step if one is due: finish closing, start a new file, or write a batch. Called after
        every state change."""
        if self._writing or self._error is not None:
            return
        if self._drained is not None and not (self._queue or self.unsynced_batches or self._callbacks):
            assert self.capacity.records == 0, "every appended record was written"
            if not self._drained.done():
                self._drained.set_result(None)
        elif self._roll_due:
            if not self.unsynced_batches:
                assert self._file is not None
                self._writing = True
                self._writer.roll(self._file, self._rolled)
        elif self._queue and not self._deferred:
            batch = self._queue[0]
            if self.unsynced_batches >= (MAX_UNSYNCED_BATCHES if batch.full or batch.on_written else 1):
                return
            if batch.full or lingered:
                self._write(self._queue.popleft())
            elif self._linger is None:
                self._deferred = True
                asyncio.get_running_loop().call_soon(self._end_of_iteration)

    def _end_of_iteration(self) -> None:
        assert self._linger is None
        self._deferred = False
        delay = self._linger_until - self._runtime.now()
        if delay > MIN_LINGER and self._queue and self._drained is None:
            self._linger = self._runtime.call_later(delay, self._linger_expired)
        self._advance(lingered=self._linger is None)

    def _linger_expired(self) -> None:
        self._linger = None
        self._advance(lingered=True)

    def _write(self, batch: Batch) -> None:
        assert self._file is not None
        assert batch.full or not self._queue, "only the newest batch is open"
        assert batch.sync or not batch.on_synced
        assert not self._writing, "batches are written one at a time, in order"
        assert not self._roll_due, "a full file takes no more batches"
        self._cancel_linger()
        batch.started = self._runtime.now()
        self._linger_until = batch.started + min(self._max_linger, batch.count * LINGER_PER_RECORD)
        self._writing = True
        self.unsynced_batches += batch.sync
        assert self.unsynced_batches <= MAX_UNSYNCED_BATCHES
        if batch.sync and self.unsynced_batches == 1 and not batch.full and not batch.on_written:  # nothing to overlap
            done = partial(self._completed, batch, written=True, synced=True)
            self._writer.write_and_sync(self._file, batch.pieces, batch.count, done)
        else:
            written = partial(self._completed, batch, written=True)
            synced = partial(self._completed, batch, synced=True) if batch.sync else None
            self._writer.write_then_sync(self._file, batch.pieces, batch.count, written, synced)

    def _completed(
        self, batch: Batch, end: int | None, error: BaseException | None, *, written: bool = False, synced: bool = False
    ) -> None:
        """Handle the result of a batch's write or sync, which reached file offset `end` or failed with `error`. The two
        run on different threads, so the sync may be reported first."""
        if self._failed(error):
            return
        assert end is not None
        assert self._file is not None
        backlog = bool(self._callbacks)
        if written:
            assert self._writing
            self._writing = False
            self._roll_due |= end > self._config.journalMaxSizeMB << 20 or self._runtime.buggify("journal file is full")
            self.growth.written(batch.size, scarce=self._space.scarce)
            self.capacity.empty(batch.size, batch.count)
            self._callbacks += batch.on_written
            if not batch.sync and self._idle_sync is None:
                delay = self._config.journalPageCacheFlushIntervalMSec / 1000
                self._idle_sync = self._runtime.call_later(delay, self._periodic_sync)
        if synced:
            assert self.unsynced_batches > 0
            assert self._mark.journal_id == self._file.journal_id
            assert self._mark.offset <= end <= self._file.end, "the mark only advances, within what is written"
            self.unsynced_batches -= 1
            self._syncs += 1
            self._mark = LogMark(self._file.journal_id, end)
            self._writer.last_synced.advanced(self._file)
            self._callbacks += batch.on_synced
        self.stats.record(batch, self._runtime.now(), written, synced)
        self._advance()  # first, so that the next write overlaps the callbacks
        if not backlog:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        try:
            for _ in range(CALLBACKS_PER_ITERATION):
                if not self._callbacks:
                    break
                self._callbacks.popleft()()
        finally:
            if self._callbacks:
                asyncio.get_running_loop().call_soon(self._run_callbacks)
            elif self._drained is not None:
                self._advance()

    def _rolled(self, file: JournalFile | None, error: BaseException | None) -> None:
        if self._failed(error):
            return
        assert file is not None
        assert self._writing
        assert self._roll_due
        assert not self.unsynced_batches, "two files are never unsynced together"
        self._writing = self._roll_due = False
        self._opened(file)
        self._advance()

    def _periodic_sync(self) -> None:
        self._idle_sync = None
        self.force(lambda: None)

    # --- failure ---

    def _failed(self, error: BaseException | None) -> bool:
        """Stop the journal if `error` is its first failure. Returns whether the journal has failed, now or earlier."""
        if self._error is not None:
            return True
        if error is None:
            return False
        reason = self._reason(error)
        self._error = FatalBookieError(reason)
        self._error.__cause__ = error
        log.critical("%s", reason)
        self._queue.clear()
        self._callbacks.clear()
        self._cancel_timers()
        self.capacity.refuse(self._refusal)
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._on_fatal(self._error)
        return True

    def _refusal(self) -> FatalBookieError:
        """Create a new error for each rejected append, because a reused error's traceback grows with every raise."""
        assert self._error is not None
        error = FatalBookieError(str(self._error))
        error.__cause__ = self._error.__cause__
        return error

    def _reason(self, error: BaseException) -> str:
        """The message for a journal failure, with a remedy if there is one."""
        path = f"journal {self.index} in {self._directory}"
        if not isinstance(error, OSError):
            return f"{path} failed: {error}"
        if error.errno in NO_SPACE:
            return f"{path} has no space left, even without its backups: free some, and restart the bookie"
        return f"{path} failed: {error.strerror or error}"

    def _cancel_linger(self) -> None:
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None

    def _cancel_timers(self) -> None:
        self._cancel_linger()
        if self._idle_sync is not None:
            self._idle_sync.cancel()
            self._idle_sync = None

    # --- checkpoints ---

    async def roll_if_larger(self, size: int, usable: int) -> None:
        """Start a new file if the current one has at least `size` bytes, so that a checkpoint can delete the old one.

        Does nothing if `usable`, the disk's free bytes, cannot hold a new file. Never returns if the journal fails
        first.
        """
        assert self._file is not None, "not started"
        if self._file.end < size or usable + self._space.reserved < NEW_FILE_BYTES:
            return
        if self._error is None and self._drained is None:
            rolled = self._roll_wanted = self._roll_wanted or asyncio.Event()
            self._roll_due = True
            self._advance()
            await rolled.wait()

    async def drop_backups(self) -> None:
        """Delete all journal files that a checkpoint has covered, ignoring `journalMaxBackups`. Raises `OSError`."""
        await self._writer.trim.submit(self.retention.drop_backups)

    def pending_io(self) -> tuple[str, int] | None:
        """The kind and sequence number of the oldest I/O in flight, for stall detection; None if there is none."""
        if self._error is not None:
            return None
        if self.unsynced_batches:
            return "sync", self._syncs
        return ("write", self.stats.batches + self.stats.files) if self._writing else None

    def mark(self) -> LogMark:
        """The position up to which the journal is synced or replayed. Read it before a checkpoint's storage flush."""
        return self._mark


def _closed() -> FatalBookieError:
    return FatalBookieError("the journal is closed")
