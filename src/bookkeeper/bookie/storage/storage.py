"""The ledger storage, as the rest of the bookie sees it.

All engines share this code. An engine supplies its index (`index.api.StorageIndex`) and its directory layout.

All methods are called on the event loop. Those that only touch memory are plain methods; those that may touch the disk
are coroutines that do their blocking work on worker threads. Apart from the index, all state belongs to the loop.

An add goes into a write cache and is readable immediately. It is first durable in the journal, and later through
`flush`, which makes the journal's copy obsolete. Two ordering rules keep this safe (spec bookie-server §3.2, I2 and
I3): an entry is added to the storage *before* it is journaled, and a checkpoint takes the journal's mark *before*
`flush` and persists it afterwards. Ledger attributes (master key, fence, explicit LAC, limbo) follow the same rules,
and `flush` writes them even if no entry was added (defects A1, A2).

Absence is reported only when it is certain: `NoEntryError` and `NoLedgerError` mean that the index was read
successfully. Unreadable or inconsistent data raises `CorruptStorageError` or `OSError`.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import chain
from typing import TypeVar

from ...config import ServerConfiguration
from ...errors import NoLedgerError
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.restores import RestoreRecords
from ...protocol.batches import AddBatch
from ...protocol.stripe import EVERY_ENTRY, Stripe
from ...runtime import Piece, Runtime
from ...runtime.waiting.rate_limit import RateLimit
from ...types import BookieId
from .flusher import DirectoryOptions, Layout
from .gc.collector import GarbageCollector
from .gc.ledgers import LedgerCollector, Revision
from .index.api import IndexDamagedError
from .index.fences import Fence, PackedFences, distribute
from .index.ledger_data import NEEDS_INTEGRITY_CHECK
from .ledger_set import LedgerSet
from .partition import Partition
from .verification import Examined, Verifier

T = TypeVar("T")

RUN_READS = 64
"""The most entry log reads per batch read. A batch of scattered entries is cut short at this limit."""


class LedgerStorage:
    """Stores a bookie's entries and ledger attributes, in partitions that each have their own caches and index.

    There is one partition per item of `layouts`, and ledger `L` belongs to partition `L % len(layouts)`.
    """

    name: str
    """The name of this storage implementation's Java class, without the package."""
    max_entry_id = 2**63 - 1

    def __init__(
        self, runtime: Runtime, configuration: ServerConfiguration, options: DirectoryOptions, layouts: Sequence[Layout]
    ) -> None:
        self._directories = [
            Partition(runtime, options, layout, configuration.numReadWorkerThreads, str(number), self._has_failed)
            for number, layout in enumerate(layouts)
        ]
        self._count = len(self._directories)
        self._runtime = runtime
        self._configuration = configuration
        self.restore_rate = RateLimit(runtime, configuration.dataIntegrityRateByBytes)
        """The rate limiter, in bytes per second, shared by all tasks that restore entries from other bookies."""
        self._ledger_collector: LedgerCollector | None = None
        self._collector: GarbageCollector | None = None
        self._closed = self._has_read_damage = False
        self._on_loss: Callable[[], None] | None = None
        self._deletion_listener: Callable[[int], None] | None = None
        self._failure_listener: Callable[[BaseException], None] | None = None
        self._damage_listener: Callable[[int, int], None] | None = None
        if self._count == 1:  # the usual case: save a call on the hot path
            self.cached_entry = self._directories[0].caches.get  # type: ignore[method-assign]

    def options_for(self, runtime: Runtime, config: ServerConfiguration) -> DirectoryOptions:
        """Derive the options of each storage partition from `config`. Raises `ConfigurationError`."""
        raise NotImplementedError

    def reconfigure(self, configuration: ServerConfiguration) -> None:
        """Apply new garbage collection settings, cache sizes and restore rate while running. Call after `start`."""
        assert self._collector is not None
        self._collector.reconfigure(configuration)
        self.restore_rate.rate = configuration.dataIntegrityRateByBytes
        options = self.options_for(self._runtime, configuration)
        for directory in self._directories:
            directory.resize_caches(options)

    def _of(self, ledger_id: int) -> Partition:
        return self._directories[ledger_id % self._count]

    # --- lifecycle ---

    async def open(self, on_loss: Callable[[], None] | None = None) -> None:
        """Open the files and indexes, and load the ledgers. Call this once, before any other method.

        With `on_loss`, a damaged index is rebuilt even if parts of the entry logs cannot be read. It is called first,
        on a worker thread, and must durably arrange that all ledgers enter limbo.
        """
        self._on_loss = on_loss
        try:
            for directory in self._directories:
                await directory.open()
                directory.reads.on_damage = self._is_damaged
        except (Exception, asyncio.CancelledError):
            await self.close()
            raise

    def use_metadata(
        self,
        metadata: MetadataDriver,
        bookie_id: BookieId,
        may_delete: Callable[[], Awaitable[bool]] | None = None,
        keeps: Callable[[int], bool] = lambda _: False,
        save_fences: Callable[[Sequence[int]], Awaitable[None]] | None = None,
    ) -> None:
        """Enable garbage collection of ledgers that were deleted from `metadata`. Call before `start`."""

        async def is_restored() -> bool:
            return await RestoreRecords(metadata, await metadata.admin.instance_id()).hold_or_suspicion() is not None

        self._ledger_collector = LedgerCollector(
            self._runtime,
            self._configuration,
            metadata.ledgers,
            metadata.underreplication,
            bookie_id,
            self,
            may_delete,
            is_registered=metadata.registration.is_registered,
            keeps=keeps,
            is_restored=is_restored,
            save_fences=save_fences,
        )

    def start(self) -> None:
        """Start background work (garbage collection). Called after replay and the flush that follows it."""
        for directory in self._directories:
            directory.index.complete = True
        self._collector = GarbageCollector(
            self._runtime, self._configuration, self._directories, self._ledger_collector
        )
        self._collector.start()

    @property
    def directories(self) -> Sequence[Partition]:
        """The partitions, in configured order."""
        return self._directories

    @property
    def garbage_collector(self) -> GarbageCollector | None:
        """The garbage collector, for forcing a pass or suspending compaction; None before `start`."""
        return self._collector

    async def close(self) -> None:
        """Stop background work, flush, close everything. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if self._collector is not None:
            await self._collector.close()
        results = await asyncio.gather(*(directory.close() for directory in self._directories), return_exceptions=True)
        _raise_first(results)

    # --- listeners ---

    def set_deletion_listener(self, listener: Callable[[int], None]) -> None:
        """Call `listener(ledger_id)` just before a ledger is deleted, while its attributes are still readable."""
        self._deletion_listener = listener

    def set_failure_listener(self, listener: Callable[[BaseException], None]) -> None:
        """Call `listener(error)` when a write to disk fails fatally, whichever operation caused the write."""
        self._failure_listener = listener

    def _has_failed(self, error: BaseException) -> None:
        if self._failure_listener is not None:
            self._failure_listener(error)

    def set_damage_listener(self, listener: Callable[[int, int], None]) -> None:
        """Call `listener(ledger_id, entry_id)` when a read finds a damaged entry."""
        self._damage_listener = listener

    @property
    def was_damaged(self) -> bool:
        """Whether a read has met a damaged entry since `open`, or a part of the index was found damaged."""
        return self._has_read_damage or any(directory.locations.was_damaged for directory in self._directories)

    def _is_damaged(self, ledger_id: int, entry_id: int) -> None:
        self._has_read_damage = True
        if self._damage_listener is not None:
            self._damage_listener(ledger_id, entry_id)

    # --- ledgers and their attributes ---

    def ledger_exists(self, ledger_id: int) -> bool:
        index = self._of(ledger_id).index
        return ledger_id in index.ledgers or ledger_id in index.packed

    def ledgers(self) -> list[int]:
        """The ids of the ledgers that have a record, ascending. The others have only a packed fence."""
        return sorted(self.ledger_ids())

    def ledger_ids(self) -> list[int]:
        """The ids of the ledgers that have a record, in no order."""
        return list(chain.from_iterable(directory.index.ledgers for directory in self._directories))

    def ledger_count(self) -> int:
        return sum(len(directory.index.ledgers) for directory in self._directories)

    def packed_fences(self) -> list[PackedFences]:
        """A snapshot of each partition's packed fences."""
        return [directory.index.packed.snapshot() for directory in self._directories]

    def pack_fences(self, fences: Sequence[Fence]) -> None:
        """Fence closed ledgers without a record for each. Their ids must be ascending.

        A ledger that has a record gets the fence when it is evicted, or at the next start.
        """
        distribute(fences, [directory.index.packed for directory in self._directories])

    async def flush_fences(self) -> None:
        """Make the packed fences durable. Raises like `flush`."""
        for directory in self._directories:
            await directory.flush_fences()

    def has_record(self, ledger_id: int) -> bool:
        """Whether a ledger has more than a packed fence. Only then can it have entries."""
        return ledger_id in self._of(ledger_id).index.ledgers

    def ledger_set(self) -> LedgerSet:
        """A snapshot of the stored ledger ids, taken in constant time."""
        return LedgerSet([directory.index for directory in self._directories])

    def master_key(self, ledger_id: int) -> bytes | None:
        """The ledger's master key; None if the ledger is unknown, and b"" if its key is not known yet."""
        data = self._of(ledger_id).index.data(ledger_id)
        return None if data is None else data.master_key

    def set_master_key(self, ledger_id: int, key: bytes) -> None:
        """Create the ledger with this master key. If the ledger exists with an empty or all-zero key, replace that key.

        Raises `UnauthorizedAccessError` when another key is stored.
        """
        self._of(ledger_id).index.set_master_key(ledger_id, key)

    def is_fenced(self, ledger_id: int) -> bool:
        data = self._of(ledger_id).index.data(ledger_id)
        return data is not None and data.fenced

    def set_fenced(self, ledger_id: int) -> bool:
        """Fence the ledger; True if it was not fenced before. Raises `NoLedgerError`."""
        return self._of(ledger_id).index.set_fenced(ledger_id)

    def explicit_lac(self, ledger_id: int) -> bytes | None:
        """The unparsed body of the ledger's last WRITE_LAC request; None if there was none."""
        data = self._of(ledger_id).index.data(ledger_id)
        return None if data is None else data.explicit_lac

    def set_explicit_lac(self, ledger_id: int, body: bytes) -> None:
        """Store a ledger's explicit LAC, given as the body of a WRITE_LAC request. Raises `NoLedgerError`."""
        self._of(ledger_id).index.set_explicit_lac(ledger_id, body)

    def is_limbo(self, ledger_id: int) -> bool:
        """Whether entries may have been lost, so that none may be reported as absent (spec bookie-server §2.18)."""
        data = self._of(ledger_id).index.data(ledger_id)
        return data is not None and bool(data.limbo)

    def set_limbo(self, ledger_id: int, limbo: bool) -> None:
        """Set or clear the limbo flag, which means that the ledger may have lost entries. Raises `NoLedgerError`."""
        self._of(ledger_id).index.set_limbo(ledger_id, limbo)

    def delete_ledger(self, ledger_id: int) -> None:
        """Notify the deletion listener and delete a ledger. Garbage collection reclaims its space later."""
        if self._deletion_listener is not None:
            self._deletion_listener(ledger_id)
        self._of(ledger_id).delete_ledger(ledger_id)

    def drop_entries(self, ledger_id: int) -> None:
        """Delete this bookie's surplus copy of a ledger. The fence stays, as its writer may be alive, and so does
        `closed_at`."""
        self._of(ledger_id).drop_entries(ledger_id)

    def evict(self, ledger_id: int) -> None:
        """Delete all of a ledger but its packed fence, which must be durable. Its space is then freed as a deleted
        ledger's is, without copying."""
        self._of(ledger_id).evict(ledger_id)

    def closed_at(self, ledger_id: int) -> int:
        """The id up to which entries exist that this bookie may have acknowledged and no longer holds, or -1."""
        data = self._of(ledger_id).index.data(ledger_id)
        return -1 if data is None else data.closed_at

    def set_closed_at(self, ledger_id: int, last_entry_id: int) -> None:
        """Note where a ledger was closed, in case a metadata restore reopens it. Ignores an unknown ledger."""
        if self.ledger_exists(ledger_id):
            self._of(ledger_id).index.set_closed_at(ledger_id, last_entry_id)

    def revision(self, ledger_id: int) -> Revision | None:
        """Identify the present state of a ledger's entries; None for a ledger without a record."""
        partition = self._of(ledger_id)
        if (ledger := partition.index.ledgers.get(ledger_id)) is None:
            return None
        cached = tuple((len(buffer), buffer.get(buffer.first)) for buffer in partition.caches.written(ledger_id))
        return Revision(ledger.created_in, ledger.flushed_in, cached)

    async def has_entries(self, ledger_id: int, first: int = 0) -> bool:
        """Whether any entry of the ledger with an id of at least `first` is stored here."""
        try:
            return await self._of(ledger_id).reads.has_entries(ledger_id, first)
        except NoLedgerError:
            return False
        except IndexDamagedError:
            return True  # assume that it has

    async def state_flags(self) -> int:
        """Read the storage-wide bit flags, such as `NEEDS_INTEGRITY_CHECK`, from the first partition's index."""
        return await self._of(0).state_flags()

    async def set_state_flags(self, flags: int) -> None:
        """Set the state flags; durable at return."""
        await self._of(0).set_state_flags(flags)

    async def needs_integrity_check(self) -> bool:
        """Whether lost entries have yet to be restored (spec bookie-storage §11.5). Raises `OSError`."""
        return bool(await self.state_flags() & NEEDS_INTEGRITY_CHECK)

    async def set_needs_integrity_check(self, needed: bool) -> None:
        """Durably record whether this bookie may have lost entries that it must restore. Raises `OSError`."""
        flags = await self.state_flags()
        await self.set_state_flags(flags | NEEDS_INTEGRITY_CHECK if needed else flags & ~NEEDS_INTEGRITY_CHECK)

    # --- adding ---

    def has_capacity(self, ledger_id: int, size: int, count: int) -> bool:
        """Whether the write cache can take `count` entries totalling `size` bytes. A full cache is swapped for an empty
        one and flushed, so False means that an earlier flush is still running or has failed."""
        return self._of(ledger_id).has_capacity(size, count)

    def cache_is_full(self) -> bool:
        """Whether a write cache has refused entries, and has not been flushed since."""
        return any(directory.cache_is_full for directory in self._directories)

    async def wait_for_capacity(self, ledger_id: int, size: int, count: int, timeout: float) -> bool:
        """Wait until `count` entries totalling `size` bytes fit in the write cache. Returns False if `timeout` seconds
        pass first. Raises `FatalBookieError`."""
        return await self._of(ledger_id).wait_for_capacity(size, count, timeout)

    def add_batch(self, batch: AddBatch) -> list[bytes]:
        """Add entries of one partition to its write cache. Returns their journal records, which the cache shares.

        The caller has called `set_master_key`, and checked `has_capacity` and `max_entry_id`. A second add of the same
        id replaces the first.
        """
        assert batch.ledger_ids[0] % self._count == batch.ledger_ids[-1] % self._count
        return self._of(batch.ledger_ids[0]).caches.active.add_batch(batch)

    def add_entry(self, ledger_id: int, entry_id: int, entry: bytes) -> None:
        """Add one entry from journal replay or a repair to the write cache."""
        if entry_id > self.max_entry_id:
            raise self.entry_id_error(ledger_id, entry_id)
        self._of(ledger_id).index.unpack(ledger_id)
        self._of(ledger_id).caches.add_entry(ledger_id, entry_id, entry)

    def entry_id_error(self, ledger_id: int, entry_id: int) -> OSError:
        """Build the error for an entry id above `max_entry_id`. The index cannot hold such an id, so flushing the entry
        would be fatal."""
        return OSError(
            errno.EFBIG,
            f"ledger {ledger_id} entry {entry_id}: {self.name} holds only entry ids below "
            f"2^{self.max_entry_id.bit_length()}; use DbLedgerStorage",
        )

    # --- reading ---

    def cached_entry(self, ledger_id: int, entry_id: int) -> bytes | None:
        """The entry if it is in a write cache or the read cache. None does not mean that it is absent."""
        return self._of(ledger_id).caches.get(ledger_id, entry_id)

    async def read_entry(self, ledger_id: int, entry_id: int) -> bytes:
        """Read one entry, and read ahead into the cache.

        Raises `NoLedgerError`, `NoEntryError`, `LimboError`, `CorruptStorageError`, `OSError`.
        """
        return await self._of(ledger_id).reads.read_entry(ledger_id, entry_id)

    async def read_some(self, ledger_id: int, entry_ids: Sequence[int], max_bytes: int) -> list[bytes | Exception]:
        """Read the given entries in order, at least one and up to about `max_bytes`. Cheaper than `read_entry` for
        each.

        An unreadable entry is represented by the error that `read_entry` would raise. Raises `NoLedgerError`.
        """
        return await self._of(ledger_id).reads.read_some(ledger_id, entry_ids, max_bytes)

    def is_random(self, ledger_id: int, entry_id: int) -> bool:
        """Whether a read of this uncached entry looks like random access, so that read-ahead would be wasted."""
        return self._of(ledger_id).reads.is_random(ledger_id, entry_id)

    async def read_small(self, keys: Sequence[tuple[int, int]]) -> list[bytes | None]:
        """Read several entries by (ledger id, entry id). Their ledgers must share one partition. An entry that is
        absent, unreadable or larger than a few kB gives None.

        For a None in the result, fall back to `read_entry`, which returns the entry or raises the error.
        """
        assert self._count == 1 or len({ledger_id % self._count for ledger_id, _ in keys}) == 1
        return await self._of(keys[0][0]).reads.read_small(keys)

    async def read_run(
        self,
        ledger_id: int,
        first: int,
        max_count: int,
        max_bytes: int,
        max_reads: int = RUN_READS,
        stripe: Stripe = EVERY_ENTRY,
    ) -> bytes:
        """Read a stripe's entries from id `first` on, as the body of a batch read response: each entry is preceded by
        its int32 size.

        Returns at least one entry and at most `max_count`, within `max_bytes` unless the first entry exceeds it. Stops
        at the first missing entry, or after `max_reads` entry log reads. Raises like `read_entry` if `first` is
        unreadable.
        """
        pieces = await self._of(ledger_id).reads.read_run(ledger_id, first, max_count, max_bytes, max_reads, stripe)
        return b"".join([piece if isinstance(piece, bytes) else piece.read() for piece in pieces])

    async def read_run_pieces(
        self, ledger_id: int, first: int, max_count: int, max_bytes: int, stripe: Stripe = EVERY_ENTRY
    ) -> list[Piece]:
        """As `read_run`, but return the body in pieces for `Network.write`, which spares large entries a copy."""
        return await self._of(ledger_id).reads.read_run(ledger_id, first, max_count, max_bytes, RUN_READS, stripe)

    async def last_entry(self, ledger_id: int) -> bytes:
        """Read the ledger's highest stored entry. Raises `NoEntryError` if it has none, and `read_entry`'s errors."""
        return await self._of(ledger_id).reads.last_entry(ledger_id)

    async def list_entries(self, ledger_id: int) -> Sequence[int]:
        """Ids of all entries held, ascending. Raises `NoLedgerError`."""
        return await self._of(ledger_id).reads.list_entries(ledger_id)

    async def held_entries(self, ledger_id: int) -> Sequence[int]:
        """The ids of a ledger's stored entries, ascending. Unlike `list_entries`, this also works in limbo, where the
        list may be incomplete. Raises `NoLedgerError`."""
        return await self._with_repair(lambda: self._of(ledger_id).reads.held_entries(ledger_id))

    async def indexed_entries(self, ledger_id: int, first: int) -> tuple[Collection[int], int | None]:
        """Some of a ledger's flushed entry ids from `first` on, and the id at which to continue (None at the end)."""
        return await self._of(ledger_id).reads.entries_in(ledger_id, first, lambda _: True)

    async def entry_exists(self, ledger_id: int, entry_id: int) -> bool:
        return await self._of(ledger_id).reads.entry_exists(ledger_id, entry_id)

    # --- damage ---

    async def examine(self, ledger_id: int, first: int, max_count: int, verify: Verifier) -> Examined:
        """Verify up to `max_count` of a ledger's entries on disk, starting at id `first`.

        Unflushed entries are skipped, and an unknown ledger counts as empty. Raises `CorruptStorageError` or `OSError`
        if the index cannot be read.
        """
        return await self._with_repair(lambda: self._of(ledger_id).reads.examine(ledger_id, first, max_count, verify))

    async def _with_repair(self, read: Callable[[], Awaitable[T]]) -> T:
        """Run `read`; if the index is damaged, rebuild the index and retry. Not used for client reads, because a client
        can try another replica instead of waiting."""
        try:
            return await read()
        except IndexDamagedError:
            await self.flush()
        return await read()

    # --- durability ---

    @property
    def changed(self) -> bool:
        """Whether any entry or ledger attribute was added, changed or deleted since `open`."""
        return any(directory.completed_flushes or directory.dirty for directory in self._directories)

    async def flush(self) -> None:
        """Write all entries and ledger attributes that were added or changed before this call durably to disk.

        Data that failed to reach the disk stays cached, and no later flush succeeds without writing it (BI-12). Raises
        `OSError` if the disk is full, which may be temporary. Any other failure raises `FatalBookieError` now and in
        every later flush, and the bookie must stop. All partitions are flushed even if one fails (BI-19).
        """
        _raise_first(
            await asyncio.gather(*(directory.flush() for directory in self._directories), return_exceptions=True)
        )
        self._runtime.release_idle_memory()


def _raise_first(results: Sequence[BaseException | None]) -> None:
    for result in results:
        if result is not None:
            raise result
