"""A partition: a shard of a bookie's storage, with its own caches, entry logs and indexes (spec bookie-storage §6).

DbLedgerStorage has one partition per ledger directory. The other engines have one for all directories.

An add goes into the active write cache. A flush swaps the caches, and the partition's writer thread writes the full one
in this order, each step durable before the next begins (BI-11):

    1. append entries to the entry log, by ledger and entry id; sync
    2. remove deleted ledgers from the location index, and add the new entries; sync
    3. write changed ledger attributes; sync; seal the logs that became full

Changes to packed fences precede these steps. The flushed cache is released after them. Attributes are written even
without entries (defect A1), and locations never before the log is synced (A7). An index may defer its syncs until a log
is sealed or deleted, or `flush` is called.

If the disk fills up while the log is written, the log is rolled back to the start of the flush. The cache stays
readable and is flushed first next time (BI-12). If it fills up while the index is written, the next flush writes both
log and index again; `reserve` keeps space for that. After any other failure, especially a failed sync, the state of the
disk is unknown: every later `flush` raises `FatalBookieError`, and the bookie must stop (BI-17).

A deleted ledger disappears from memory immediately, and its locations are dropped by the next flush, before new ones
are put. Until then reads ignore them, so that a ledger recreated with the same id does not show old entries (A8).

All state here belongs to the event loop. Worker threads get the indexes and the log writer.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import filterfalse
from typing import Any, TypeVar

from ...errors import BookieError, FatalBookieError
from ...runtime import NO_SPACE, Runtime, TaskScope
from ...runtime.tracked import TrackedWorkers
from ...runtime.waiting.wait_queue import OneByOne
from .caches import Caches, FlushPace
from .compaction import Inventory, LiveEntries, LogMover, holds_any, measure_superseded, take_inventory, vouch_for_map
from .entry_log.format import HEADER_SIZE, Extent
from .entry_log.holes import Hole
from .entry_log.page_cache import PageCacheChoice
from .flusher import Buffers, DirectoryOptions, Flusher, Layout, in_order, release
from .index.api import StorageIndex
from .index.ledger_data import ALL_ENTRIES
from .index.ledgers import Changes, LedgerIndex
from .log_reader import OpenLog
from .reader import PartitionReader
from .reserve import LEAST_FREE
from .write_cache import WriteCache

log = logging.getLogger(__name__)

T = TypeVar("T")

LEDGERS_AT_ONCE = 1024
"""How many ledgers a flush updates in memory before it yields to the event loop. That many take about 0.3 ms."""


class Partition:
    """A shard of a bookie's storage, which keeps the ledgers assigned to it in its own caches, logs and indexes."""

    def __init__(
        self,
        runtime: Runtime,
        options: DirectoryOptions,
        layout: Layout,
        read_threads: int,
        name: str,
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """Create the partition; call `open` next. `on_failure` is called once, with the first fatal write error."""
        self.path = layout.log_paths[0]
        self._runtime = runtime
        self._options = options
        self._layout = layout
        self._readers = TrackedWorkers(
            runtime.workers("db-storage-read", read_threads)
        )  # a hang stays in this partition
        self._inherited = False  # replay relies on entries that an earlier process may not have synced
        self._thread = runtime.workers(f"db-storage-{name}")
        self._scope = TaskScope(runtime, f"db-storage-{name}")
        self._opened = False
        self._flush_lock = asyncio.Lock()
        self._failure: Exception | None = None
        self._on_failure = on_failure
        past_cache = PageCacheChoice(options.past_cache)
        self.caches = Caches(options.write_cache, options.read_cache, past_cache)
        self._deleted: dict[int, object] = {}  # ledgers whose locations are to be dropped; a token for each deletion
        self.completed_flushes = 0
        self.cache_is_full = False
        self.deletions = 0
        """A counter that increases when a ledger is deleted, and again when the deletion is flushed. A change tells
        garbage collection that more entry logs may have become unused."""
        self._changes_begun = self._changes_ended = 0  # jobs that may change locations, except compaction's
        self._capacity_waiters: OneByOne[tuple[int, int]] = OneByOne(lambda entries: self.has_capacity(*entries))

    def resize_caches(self, options: DirectoryOptions) -> None:
        """Apply new cache sizes. The write cache changes at the next flush, and the read cache shrinks in steps."""

        async def resize_read_cache() -> None:
            cache = self.caches.read_cache
            while cache.limit != self._options.read_cache:
                cache.resize(max(self._options.read_cache, cache.used - (1 << 20)))
                await asyncio.sleep(0)

        self._options = self.reads.options = options
        self.caches.half = options.write_cache // 2
        self._reserve.largest_flush = max(self._reserve.largest_flush, options.write_cache)
        self._scope.spawn(resize_read_cache(), name="read cache size")

    # --- lifecycle ---

    async def open(self) -> None:
        """Open indexes and logs. Raises `CorruptStorageError`, `OSError`."""
        flusher = self._flusher = await self._thread.submit(Flusher, self._runtime, self._options, self._layout)
        self._writer, self._locations, self._reserve = flusher.writer, flusher.locations, flusher.reserve
        self._index = LedgerIndex(flusher.loaded, flusher.packed)
        flusher.loaded = {}  # do not keep deleted ledgers alive
        self.reads = PartitionReader(
            self._runtime,
            self._options,
            self.path,
            self._readers,
            self.caches,
            self._index,
            self._locations,
            self._writer,
            self._deleted,
        )
        self._opened = True

    async def close(self) -> None:
        """Flush if possible, and close everything. Any error of the flush is raised afterwards."""
        failure: BaseException | None = None
        if self._opened and self._failure is None:
            try:
                await self.flush()
            except (Exception, asyncio.CancelledError) as error:
                failure = error
        await self._scope.close()
        was_open, self._opened = self._opened, False
        try:
            if was_open:
                healthy = failure is None and self._failure is None
                await self._thread.submit(self._flusher.close, healthy)
        except Exception as error:  # an open file would keep a failed disk from being unmounted
            failure = failure or error
        await self._readers.close()
        await self._thread.close()
        if was_open:
            self.reads.close()
        if failure is not None:
            raise failure

    def fail_stuck_reads(self) -> None:
        """Fail the disk reads that were already in flight at the previous call, so clients try other replicas. Called
        periodically."""
        self._readers.abandon(lambda: OSError(errno.EIO, "the disk does not respond", self.path))

    # --- ledgers ---

    @property
    def index(self) -> LedgerIndex:
        """Attributes of this directory's ledgers."""
        return self._index

    @property
    def locations(self) -> StorageIndex:
        """The engine's index, for statistics."""
        return self._locations

    def delete_ledger(self, ledger_id: int) -> None:
        self._index.delete_packed(ledger_id, pruning=True)
        self._delete_record(ledger_id)

    def _delete_record(self, ledger_id: int) -> None:
        if ledger_id not in self._index.ledgers:
            return
        self._index.delete(ledger_id)
        self.caches.drop_ledger(ledger_id)
        self._deleted[ledger_id] = object()
        self.deletions += 1

    def drop_entries(self, ledger_id: int) -> None:
        """Delete a ledger's entries, but keep its master key, its end, and its fenced and limbo flags."""
        data = self._index.get(ledger_id).data
        self._delete_record(ledger_id)
        self._index.restore(ledger_id, replace(data, explicit_lac=None, rewritten=ALL_ENTRIES))
        self._index.get(ledger_id).rewritten_in = self.completed_flushes + 1

    def evict(self, ledger_id: int) -> None:
        """Delete a ledger's entries and record. Its packed fence stands for it from now on."""
        assert ledger_id in self._index.packed
        self._delete_record(ledger_id)

    async def state_flags(self) -> int:
        return await self._thread.submit(self._locations.read_flags)

    async def set_state_flags(self, flags: int) -> None:
        await self._thread.submit(self._locations.write_flags, flags)

    # --- write cache capacity ---

    def has_capacity(self, size: int, count: int) -> bool:
        """Whether `count` entries totalling `size` bytes can be added now. A full write cache is swapped for an empty
        one and flushed in the background, unless a flush is already pending."""
        if self.caches.active.has_capacity(size, count) and not self._runtime.buggify("write cache is full", 0.02):
            return True
        if self.caches.flushing is not None or self._failure is not None:
            self.cache_is_full = True
            return False
        self.caches.swap()
        self._scope.spawn(self._flush_swapped(), name="flush of a full cache")
        return True

    async def wait_for_capacity(self, size: int, count: int, timeout: float) -> bool:
        """Wait for cache space, in FIFO order. The caller must add its entries before it awaits anything else.

        False after `timeout` seconds. Raises `FatalBookieError`.
        """
        if self.has_capacity(size, count):
            return True
        self._check_failure()
        try:
            async with asyncio.timeout(timeout):
                await self._capacity_waiters.wait((size, count))
        except TimeoutError:
            return False
        return True

    # --- replay on a full disk ---

    async def finish_flush(self) -> bool:
        """Wait until a full write cache is flushed. Returns False if the disk is full. Raises `FatalBookieError`."""
        await self._flush_swapped()
        self._check_failure()
        return self.caches.flushing is None

    async def keep_stored(self, ledger_id: int, entry_id: int, entry: bytes) -> bool:
        """Whether an identical entry is already stored, so that the caller need not write it again. A crash may have
        left that copy unsynced, so the next `flush` syncs it."""
        last = self._index.get(ledger_id).last_indexed
        try:
            if (last is not None and entry_id > last) or await self.reads.read_entry(ledger_id, entry_id) != entry:
                return False
        except (BookieError, OSError):
            return False
        self._inherited = True
        self._index.note_rewritten(ledger_id, entry_id, entry_id)  # a crash may have lost this note
        return True

    # --- flushing ---

    def unflushed_bytes(self) -> int:
        """An upper bound on the bytes that a flush would now append to the entry logs."""
        return sum(cache.used for cache in self.caches.write_caches())

    @property
    def log_paths(self) -> Sequence[str]:
        return self._layout.log_paths

    @property
    def dirty(self) -> bool:
        """Whether a flush would write anything or free cached entries."""
        active = self.caches.active
        return bool(active.used or self.caches.flushing is not None or self._index.dirty or self._deleted)

    @property
    def has_deleted(self) -> bool:
        """Whether deleted ledgers are still waiting for a flush to remove them from the location index."""
        return bool(self._deleted)

    async def flush(self) -> None:
        """Make everything durable that was added or changed before the call.

        Raises `OSError` when there is no space: a later flush may succeed. Raises `FatalBookieError` for everything
        else.
        """
        async with self._flush_lock:
            self._check_failure()
            if self._inherited:
                await self._change(self._flusher.sync_inherited)
                self._inherited = False
            if self.caches.flushing is not None:  # swapped out by `has_capacity`, or left by a flush that failed
                await self._write_out(self.caches.flushing)
            if self.caches.flushing is None and self.dirty:
                self.caches.swap()  # unless `has_capacity` swapped them in the meantime
            if self.caches.flushing is not None:
                await self._write_out(self.caches.flushing)
            if self._locations.needs_checkpoint:
                await self._change(self._flusher.checkpoint)

    async def flush_deletions(self) -> None:
        """Remove deleted ledgers from the index, on a disk too full for a whole flush. Raises like `flush`."""
        async with self._flush_lock:
            deleted = dict(self._deleted)
            changes = await self._index.take_changes()
            written = {ledger_id: changes.pop(ledger_id) for ledger_id in deleted if ledger_id in changes}
            self._index.put_back(changes)
            try:
                await self._write_fences(written)
                await self._change(self._flusher.flush, [], list(deleted), written, None, self._runtime.give_way)
            except BaseException:
                self._index.put_back(written)
                raise
            self._forget_deletions(deleted)

    async def flush_fences(self) -> None:
        """Make the packed fences durable, which needs far less space than a whole flush. Raises like `flush`."""
        async with self._flush_lock:
            self._check_failure()
            await self._write_fences({})

    async def _write_fences(self, changes: Changes) -> None:
        """Store the changes to packed fences, ahead of the flush that stores `changes`.

        After a crash, a deleted ledger's fence must not apply to a new ledger with its id. And a ledger that has only a
        packed fence must have no entries in the index, because garbage collection would not keep their logs.
        """
        room = await self._thread.submit(self._reserve.spare) - LEAST_FREE if self._index.packed.dirty else 0
        blocks = self._index.packed.take_changes(room, (each for each, data in changes.items() if data is not None))
        records = self._index.first_records(changes)
        if not (blocks or records):
            return
        try:
            await self._change(self._flusher.write_fences, blocks, records)
        except BaseException:
            self._index.packed.put_back(blocks)
            raise
        self._index.stored(records)

    def _forget_deletions(self, written: Mapping[int, object]) -> None:
        self.deletions += len(written)
        for ledger_id, token in written.items():
            if self._deleted[ledger_id] is token:
                del self._deleted[ledger_id]

    async def _flush_swapped(self) -> None:
        async with self._flush_lock:
            if self.caches.flushing is not None and self._failure is None:
                try:
                    await self._write_out(self.caches.flushing)
                except OSError as error:
                    log.warning("%s: early flush failed, will retry: %s", self.path, error)

    async def _write_out(self, cache: WriteCache) -> None:
        """Write the entries in `cache` to disk, with the pending ledger deletions and ledger attribute changes. On an
        error, all remain pending."""
        assert self._flush_lock.locked(), "one flush at a time"
        assert cache is self.caches.flushing, "adds must not change the cache that is being written"
        # Ledgers deleted after this point are still written, and the next flush drops them.
        held, deleted = cache.ledgers.copy(), dict(self._deleted)
        few = len(held) <= LEDGERS_AT_ONCE
        buffers = in_order(held) if few else await self._thread.submit(in_order, held)
        del held  # at the end `release` must be the last owner of each buffer
        await self._note_rewrites(buffers)
        changes = await self._index.take_changes()
        later: Changes = {i: changes.pop(i) for i in self._deleted if i not in deleted and changes.get(i, b"") is None}
        if later:  # never delete a ledger's record before its locations
            self._index.put_back(later)
        past_cache_from = self.caches.page_cache.for_flush(self._runtime.now(), cache.used, self.reads.of_logs)
        pace = FlushPace(self._runtime, self.caches, rests=not self.caches.page_cache.busy)
        try:
            with self.caches.flushes.timed(self._runtime.now):
                await self._write_fences(changes)
                await self._change(self._flusher.flush, buffers, list(deleted), changes, past_cache_from, pace)
        except BaseException:
            self._index.put_back(changes)
            self._capacity_waiters.serve()
            raise
        finally:
            self.caches.page_cache.flushed(self._runtime.now(), pace.rested)
        await self._note_indexed(cache, buffers)
        assert cache is self.caches.flushing, "entries stay cached until they are indexed"
        self.caches.flushed()
        self.completed_flushes += 1
        self.cache_is_full = False
        self._forget_deletions(deleted)
        self._capacity_waiters.serve()
        cache.ledgers.clear()
        await self._thread.submit(self._reserve.restore)
        await self._thread.submit(release, buffers, cache.slabs, pace)

    async def _note_rewrites(self, buffers: Buffers) -> None:
        """Record in `LedgerData.rewritten` which of the entries being flushed already have an older copy on disk.

        Read-ahead could come across the older copy, which may be damaged, and must not return it in place of the new
        one (spec safety BI-1).
        """
        suspects: Buffers = []
        for number, (ledger_id, buffer) in enumerate(buffers, 1):
            if number % LEDGERS_AT_ONCE == 0:
                await asyncio.sleep(0)
            ledger = self._index.ledgers.get(ledger_id)
            if ledger is None:
                continue
            if ledger_id in self._deleted:
                ledger.last_indexed = -1
            elif ledger.last_indexed is None or buffer.least() <= ledger.last_indexed:
                suspects.append((ledger_id, buffer))
        if not suspects:
            return
        for ledger_id, last, rewritten in await self._change(self._flusher.find_rewrites, suspects):
            ledger = self._index.ledgers.get(ledger_id)
            if ledger is not None and ledger_id not in self._deleted:
                ledger.last_indexed = last
            if ledger is not None and rewritten:
                ledger.rewritten_in = self.completed_flushes + 1
                self._index.note_rewritten(ledger_id, rewritten[0], rewritten[-1])

    async def _note_indexed(self, cache: WriteCache, buffers: Buffers) -> None:
        """Update each flushed ledger's highest indexed entry id, unless the ledger was deleted during the flush."""
        for number, (ledger_id, buffer) in enumerate(buffers, 1):
            if number % LEDGERS_AT_ONCE == 0:
                await asyncio.sleep(0)
            ledger = self._index.ledgers.get(ledger_id)
            if ledger is None or cache.ledgers.get(ledger_id) is not buffer:
                continue
            ledger.flushed_in = self.completed_flushes + 1
            if ledger.last_indexed is not None:
                ledger.last_indexed = max(ledger.last_indexed, buffer.last())

    async def change_index(self, change: Callable[[], T]) -> T:
        """Run `change`, a function that modifies the index, on the partition's writer thread. The next `flush` makes
        the change durable. Raises `OSError` if the disk is full, or `FatalBookieError`."""
        return await self._change(self._flusher.change_index, change)

    async def _change(self, job: Callable[..., T], *args: Any, compacting: bool = False) -> T:
        """Run `job` on the writer thread. Callers may retry after `OSError` (a full disk); other errors are
        fatal."""
        self._check_failure()
        try:
            done = self._thread.submit(job, *args)
            if compacting:
                return await done
            self._changes_begun = number = self._changes_begun + 1
            result = await done
            self._changes_ended = max(self._changes_ended, number)  # jobs finish in order
            return result
        except OSError as error:
            if error.errno in NO_SPACE:
                raise
            self._has_failed(error)
            raise FatalBookieError(f"{self.path}: {error}") from error
        except Exception as error:
            self._has_failed(error)
            raise

    def _has_failed(self, error: Exception) -> None:
        self._failure = error
        log.critical("%s: cannot write, this bookie must stop: %s", self.path, error)
        self._capacity_waiters.close(self._fatal)
        self._on_failure(error)

    def _check_failure(self) -> None:
        if self._failure is not None:
            raise self._fatal()

    def _fatal(self) -> FatalBookieError:
        """The error to raise for any write after this partition has failed."""
        error = FatalBookieError(f"{self.path} cannot be written any more: {self._failure}")
        error.__cause__ = self._failure
        return error

    # --- reclaiming: called by the garbage collector ---

    async def closed_logs(self) -> dict[int, int]:
        """Size of each log that is not written to any more, by ascending id."""
        return await self._thread.submit(self._flusher.closed_logs)

    async def sealed_logs(self) -> dict[int, dict[int, int]]:
        """Return {log id: {ledger id: bytes written}} for the entry logs sealed since the last call."""
        return await self._thread.submit(self._writer.take_sealed)

    async def active_sizes(self) -> dict[int, int]:
        """Return the bytes that each ledger occupies in the entry log that is being written, by ledger id."""
        return await self._thread.submit(self._writer.active_sizes)

    async def close_log(self) -> None:
        """Close the current entry log, so that it can be compacted. Raises `FatalBookieError`."""
        await self._change(self._flusher.close_log, self._writer)

    async def close_survivors_log(self) -> None:
        """Close the log that `rewrite` has kept apart, if any. Raises `FatalBookieError`."""
        if self._flusher.survivors.active_log is not None:
            await self._change(self._flusher.close_log, self._flusher.survivors)

    async def movable_bytes(self) -> int:
        """How many bytes of live entries compaction has the disk space to copy."""
        return await self._thread.submit(self._reserve.movable)

    def flushable_bytes(self) -> int:
        """The bytes that a flush may write to the entry logs without using the disk space kept for index writes.
        Blocks."""
        return self._reserve.flushable()

    async def restore_reserve(self) -> None:
        await self._thread.submit(self._reserve.restore)

    def is_sealed(self, log_id: int) -> bool:
        """Whether an entry log is sealed: its ledgers map has been written. Blocks. Raises like `log_sizes`."""
        with self._runtime.files.open(self.log_path(log_id)) as file:
            return OpenLog.of(file).sealed

    def known_ledgers(self) -> frozenset[int]:
        """The ledgers that may have entries in the index. Deleted ledgers count until a flush removes their entries."""
        return frozenset([*self._index.ledgers, *self._deleted])

    def unknown(self, ledger_ids: Iterable[int]) -> list[int]:
        """Return the `ledger_ids` that are not in `known_ledgers`, and so have no entries in this partition's index."""
        return [i for i in filterfalse(self._index.ledgers.__contains__, ledger_ids) if i not in self._deleted]

    def log_path(self, log_id: int) -> str:
        return self._writer.logs.path(log_id)

    def log_sizes(self, log_id: int) -> dict[int, int]:
        """Return the bytes that each ledger's records take in a closed entry log. Blocks. Raises `CorruptStorageError`,
        `OSError`."""
        return self.inventory(log_id).sizes

    def inventory(self, log_id: int) -> Inventory:
        """The ledgers that have records in a closed entry log, with their sizes. Blocks. Raises `CorruptStorageError`,
        `OSError`."""
        return take_inventory(self._runtime.files, self.log_path(log_id), log_id, self._runtime.give_way)

    def vouch_for_map(self, log_id: int, pointing: Iterable[int]) -> bool:
        """Mark an entry log's ledgers map as verified, provided that it lists every ledger in `pointing` (the ledgers
        that the index locates in this log). The mark is the map's checksum, written to the log's header.

        Garbage collection then trusts the map. Returns whether the checksum was recorded. Blocks.
        """
        return vouch_for_map(self._runtime.files, self.log_path(log_id), log_id, pointing)

    def superseded_sizes(self, log_id: int, spans: Mapping[int, tuple[int, int]]) -> dict[int, int]:
        """Measure the stale copies of entries in a closed entry log, in bytes by ledger id. `spans` gives each ledger's
        range of entry ids to check. Blocks. Raises `CorruptStorageError`, `OSError`."""
        runtime = self._runtime
        return measure_superseded(
            runtime.files, self.log_path(log_id), log_id, self._locations, spans, runtime.give_way
        )

    def mover(self, log_id: int, start: int = HEADER_SIZE) -> LogMover:
        """Create a scanner for the live entries of a closed log, starting with the record at offset `start`."""
        return LogMover(
            self._runtime.files,
            self.log_path(log_id),
            log_id,
            self._locations,
            self.known_ledgers(),
            lambda: (self._changes_ended, self._locations.generation),
            self._runtime.give_way,
            start,
        )

    async def rewrite(self, batch: LiveEntries, apart: bool = False) -> int:
        """Copy a batch of live entries to the current log, or to a log `apart` from new entries, skipping any whose
        location has changed. The index is synced later, by `remove_log`.

        Returns the number copied. Raises `OSError` if the disk is full, or `FatalBookieError`.
        """
        check = batch.index_version != (self._changes_begun, self._locations.generation)
        past_cache_from = self.caches.page_cache.for_moves()
        return await self._change(self._flusher.rewrite, batch, check, past_cache_from, apart, compacting=True)

    @property
    def index_generation(self) -> int:
        """A counter that increases when a full disk may have made the index lose unsynced changes. Read it before
        checking that an entry log is unused, and pass it to `remove_log`: after a loss the log may be in use again."""
        return self._locations.generation

    def holds_none_of(self, log_id: int, living: frozenset[int]) -> bool:
        """Whether a closed entry log certainly has no record of a ledger in `living`. Blocks. Raises
        `CorruptStorageError` or `OSError`."""
        return not holds_any(self._runtime.files, self.log_path(log_id), log_id, living, self._runtime.give_way)

    async def remove_log(self, log_id: int, generation: int | None) -> None:
        """Delete an entry log that the index no longer points into.

        `generation` is the `index_generation` from before the log was found unused, or None if all its ledgers are
        deleted. Raises `OSError` if the index has lost changes since then, or `FatalBookieError`.
        """
        await self._shrink(self._flusher.remove_log, log_id, generation)

    async def truncate_log(self, log_id: int, end: int, generation: int) -> None:
        """Cut off an entry log's unused end, from offset `end` on. `generation` and errors are as for `remove_log`."""
        await self.reads.prepare_truncation()
        await self._shrink(self._flusher.truncate_log, log_id, end, generation)

    async def punch_log(self, log_id: int, extent: Extent, holes: Sequence[Hole]) -> None:
        """Punch holes whose ledgers are dead at the time of the call. Raises `OSError`, `FatalBookieError`."""
        await self._on_thread(self._flusher.punch_log, log_id, extent, holes)

    async def _shrink(self, job: Callable[..., None], log_id: int, *args: int | None) -> None:
        await self._on_thread(job, log_id, *args)
        self.reads.forget_log(log_id)
        self.caches.log_removed()

    async def confirm_index(self, generation: int) -> None:
        """Sync the index, and check that it has lost no changes since `generation` was read from `index_generation`.
        Raises `OSError` if it has, or `FatalBookieError`."""
        await self._on_thread(self._flusher.confirm_index, generation, self.index_path)

    async def _on_thread(self, job: Callable[..., None], *args: object) -> None:
        self._check_failure()
        try:
            await self._thread.submit(job, *args)
        except FatalBookieError as error:
            self._has_failed(error)
            raise

    @property
    def index_path(self) -> str:
        return self._layout.index_path

    def compact_index(self) -> None:
        """Compact the location index. Blocks."""
        self._locations.compact()
