"""Serves a storage partition's entry reads: from the caches, or with one index lookup and one entry log read.

An entry leaves the write cache only after it is indexed, so a read finds it in the cache or the index. Sequential
reads, and requests for adjacent entries, read ahead. Random reads fetch only their entry (`scattered_reads`).
A batch read that finds more contiguous bytes than any read-ahead is a *scan*, and gets little of the read cache.
A scan of large entries is *pinned*: its bytes go from the page cache to the socket without entering the process.

An entry log can hold stale copies of an entry, which read-ahead must not return. So it checks records that may be stale
against the index (`log_reader`), and stops at an entry that has a newer version in a write cache.

All state here belongs to the event loop.
"""

from __future__ import annotations

import asyncio
import math
from array import array
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import islice, pairwise, takewhile

from ...errors import BookieError, CorruptStorageError, LimboError, NoEntryError
from ...histogram import Histogram
from ...protocol.stripe import Stripe
from ...runtime import Piece, Runtime
from ...runtime.tracked import TrackedWorkers
from ..stats import OpStats
from .caches import Caches
from .compaction import take_inventory
from .entry_log import format as fmt
from .entry_log.reader import FIRST_READ, MAX_ENTRY_ID, PINNED_RECORD, LogScan, ReadLimits, Records
from .entry_log.writer import EntryLogWriter
from .flusher import DirectoryOptions
from .index.api import StorageIndex
from .index.ledgers import Ledger, LedgerIndex
from .log_reader import LogReader, Opened
from .scattered_reads import SMALL_ENTRY, Found, Key, ScatteredReads
from .verification import Examined, Verifier, examine

SEQUENTIAL_READ = 128 << 10
"""The read-ahead size in bytes for sequential reads of a ledger whose entries lie together on disk."""

NEAR = 16
"""The largest gap in entry ids between two reads that count as sequential. Striping leaves such gaps on a bookie."""

RANDOM_READ_THRESHOLD = 3
"""After this many non-sequential reads in a row, a ledger gets no read-ahead until a read starts exactly where another
ended, or as many reads ascend in small steps. Otherwise random reads of a short ledger would often look sequential."""

READ_AMPLIFICATION = 4
"""A batch read passes over the records that are not in its stripe. It stops once it has read this many times its size
limit from the entry logs."""

PIECES_AT_ONCE = 256
"""The number of separate ranges that a batch read takes from the caches before it yields to the event loop."""

READ_ENDS = 8
"""The number of recent read positions remembered per ledger, to recognise several concurrent readers."""

LIST_CHUNK = 8192
"""The number of entry ids that `list_entries` merges between two releases of the GIL, in under a millisecond."""

SEARCH_STEP = 4096
"""The number of index entries that `entries_in` reads in one job."""

PINNED_SECONDS = 30.0
"""The time allowed for a client to receive a pinned response. Its read has normally timed out long before."""

COPYING_SECONDS = 600.0
"""For this long after a truncation nothing is pinned, so that further truncations need not wait."""

LAST_ENTRY = -1


@dataclass(slots=True)
class _Loading:
    """A read-ahead in flight. Reads of entries in its range wait for it."""

    first: int
    end: int
    done: asyncio.Future[None]


class PartitionReader:
    """Reads one storage partition's entries from its caches or entry logs. Ignores deleted ledgers' index entries."""

    def __init__(
        self,
        runtime: Runtime,
        options: DirectoryOptions,
        path: str,
        readers: TrackedWorkers,
        caches: Caches,
        index: LedgerIndex,
        locations: StorageIndex,
        writer: EntryLogWriter,
        deleted: Mapping[int, object],
    ) -> None:
        self._runtime = runtime
        self.options = options
        self._readers = readers
        self._caches = caches
        self._index = index
        self._locations = locations
        self._writer = writer
        self._deleted = deleted
        self._listing = asyncio.Lock()
        self._logs = LogReader(runtime.files, path, locations, writer)
        self._loading: dict[int, _Loading] = {}  # the latest read ahead of each ledger
        self._scattered = ScatteredReads(readers, caches, self._logs)
        self._pinned_until: dict[int, float] = {}  # by ledger id, earliest first
        self._copying_until = -math.inf
        self.of_logs = 0
        """The number of entry reads since startup that missed the caches and went to the entry logs."""
        self.log_reads = OpStats()
        """Latency statistics of the batches of reads from disk, including their index lookups."""
        self.read_ahead_sizes = Histogram()
        """The number of entries in each read-ahead."""
        self.on_damage: Callable[[int, int], None] = _no_listener
        """Called with the ledger id and entry id when an entry cannot be read. The cause may be temporary."""
        self.on_suspect_log: Callable[[int], None] = _no_listener
        """Called with the id of an entry log in which a read has failed."""
        self.removed_logs = writer.removed

    def forget_log(self, log_id: int) -> None:
        """Drop a deleted log from the open logs. Its file closes when the last reader is done."""
        self._logs.open_logs.pop(log_id, None)

    async def prepare_truncation(self) -> None:
        """Wait until no read uses the old locations of moved entries. That includes pinned responses in the buffers of
        sockets, because they share their pages with the log, and a truncation zeroes those."""
        self._copying_until = self._runtime.now() + COPYING_SECONDS
        await self.wait_for_readers(self._pinned_until)

    async def wait_for_readers(self, ledger_ids: Iterable[int]) -> None:
        """Wait for all disk reads in flight, and for the pinned responses of these ledgers."""
        await self._readers.drain()
        until = max((self._pinned_until[each] for each in self._pinned_until.keys() & ledger_ids), default=-math.inf)
        if (seconds := until - self._runtime.now()) > 0:
            await asyncio.sleep(seconds)

    def _should_pin(self, ledger: Ledger, ledger_id: int, limits: ReadLimits) -> bool:
        """Decide whether a batch read is pinned, judging by the ledger's previous read."""
        large = ledger.scan_bytes > 0 and ledger.entry_bytes >= PINNED_RECORD and limits.max_bytes > SEQUENTIAL_READ
        if large and (now := self._runtime.now()) >= self._copying_until:
            pins = self._pinned_until
            pins.pop(ledger_id, None)
            pins[ledger_id] = now + PINNED_SECONDS
            while pins[oldest := next(iter(pins))] < now:
                del pins[oldest]
            return True
        return self._runtime.buggify("batch read is pinned")

    def close(self) -> None:
        self._logs.open_logs.clear()

    async def read_entry(self, ledger_id: int, entry_id: int) -> bytes:
        if entry_id == LAST_ENTRY:
            return await self.last_entry(ledger_id)
        ledger = self._index.get(ledger_id)
        entry = await self._in_memory(ledger_id, entry_id)
        if entry is not None:
            return entry
        if _is_sequential(ledger, entry_id):
            return await self._read_ahead(ledger, ledger_id, entry_id, 1)
        (found,) = await self._read_scattered(ledger, ledger_id, (entry_id,), 0)
        if isinstance(found, Exception):
            raise found
        return found

    async def _in_memory(self, ledger_id: int, entry_id: int) -> bytes | None:
        """Return the entry from the caches, or None. First waits for any read-ahead that is fetching the entry."""
        entry = self._caches.get(ledger_id, entry_id)
        loading = self._loading.get(ledger_id)
        if entry is None and loading is not None and loading.first < entry_id < loading.end:
            await asyncio.wait([loading.done])
            entry = self._caches.get(ledger_id, entry_id)
        return entry

    async def read_some(self, ledger_id: int, entry_ids: Sequence[int], max_bytes: int) -> list[bytes | Exception]:
        ledger = self._index.get(ledger_id)
        if not (_are_adjacent(entry_ids) or (len(entry_ids) == 1 and _is_sequential(ledger, entry_ids[0]))):
            return await self._read_scattered(ledger, ledger_id, entry_ids, max_bytes)
        last = entry_ids[-1]
        in_a_row = last - entry_ids[0] == len(entry_ids) - 1
        found: list[bytes | Exception] = []
        size = 0
        for entry_id in entry_ids:
            try:
                entry = await self._in_memory(ledger_id, entry_id)
                if entry is None:
                    wanted = last - entry_id + 1 if in_a_row else 1
                    entry = await self._read_ahead(ledger, ledger_id, entry_id, wanted)
            except (BookieError, OSError) as error:
                found.append(error)
                continue
            found.append(entry)
            size += len(entry)
            if size > max_bytes:
                break
        return found

    async def _read_ahead(self, ledger: Ledger, ledger_id: int, entry_id: int, wanted: int) -> bytes:
        """Read an entry, and cache those that follow. The client has asked for `wanted` entries, including this one."""
        options = self.options
        count, limit = wanted, SEQUENTIAL_READ if wanted > 1 else _window(ledger, entry_id)
        if wanted == 1 or _is_sequential(ledger, entry_id):
            count = max(wanted, 1 + options.read_ahead_entries)
        limits = ReadLimits(count, min(limit, options.read_ahead_bytes), max_step=NEAR + 1)
        records = await self._load(ledger_id, entry_id, limits)
        if records is None:
            raise self._absent(ledger_id, entry_id)
        self.read_ahead_sizes.record(records.entries - 1)
        return records.raw[fmt.SIZE_WORD : records.offsets[1]]

    async def _read_scattered(
        self, ledger: Ledger, ledger_id: int, entry_ids: Sequence[int], max_bytes: int
    ) -> list[bytes | Exception]:
        """Read entries without read-ahead, giving an entry or an error for each. Stops at about `max_bytes`, but reads
        at least one."""
        if ledger.entry_bytes * len(entry_ids) > max_bytes:
            entry_ids = entry_ids[: max(1, max_bytes // ledger.entry_bytes)]
        found: dict[int, Found] = {entry_id: self._caches.get(ledger_id, entry_id) for entry_id in entry_ids}
        missing = [
            entry_id for entry_id, entry in found.items() if entry is None and not _is_beyond_end(ledger, entry_id)
        ]
        if ledger_id in self._deleted:
            missing.clear()
        self.of_logs += len(missing)
        read: Sequence[Found] = ()
        if missing:
            with self.log_reads.timed(self._runtime.now):
                read = await self._scattered.read(ledger_id, missing, max_bytes)
            self._report_suspects()
        found.update(zip(missing, read, strict=False))
        if None in read:
            await self._last_indexed(ledger_id)  # lets later reads beyond the end skip the index
        late = set(missing[len(read) :])
        outcome: list[bytes | Exception] = []
        for entry_id in takewhile(lambda entry_id: entry_id not in late, entry_ids):
            entry = found[entry_id]
            if isinstance(entry, CorruptStorageError | OSError):
                self.on_damage(ledger_id, entry_id)
            outcome.append(self._absent(ledger_id, entry_id) if entry is None else entry)
        self._note_read(ledger, entry_ids[0], entry_ids[len(outcome) - 1] + 1)
        ledger.entry_bytes = max((len(entry) for entry in outcome if isinstance(entry, bytes)), default=0)
        return outcome

    def is_random(self, ledger_id: int, entry_id: int) -> bool:
        """Whether this is a random read of a ledger with small entries, which `read_small` can serve in a batch."""
        ledger = self._index.ledgers.get(ledger_id)
        return ledger is not None and ledger.entry_bytes <= SMALL_ENTRY and not _is_sequential(ledger, entry_id)

    async def read_small(self, keys: Sequence[Key]) -> list[bytes | None]:
        ledgers = self._index.ledgers
        found = [self._caches.get(*key) for key in keys]
        rows = [
            row
            for row, (ledger_id, _) in enumerate(keys)
            if found[row] is None and ledger_id in ledgers and ledger_id not in self._deleted
        ]
        self.of_logs += len(rows)
        with self.log_reads.timed(self._runtime.now):
            entries = await self._scattered.read_small([keys[row] for row in rows])
        for row, entry in zip(rows, entries, strict=True):
            ledger_id, entry_id = keys[row]
            if entry is not None and (ledger := ledgers.get(ledger_id)) is not None:
                found[row] = entry
                self._note_read(ledger, entry_id, entry_id + 1)
        return found

    def _note_read(self, ledger: Ledger, first: int, end: int) -> None:
        """Record that entries `first` to `end - 1` were read from an entry log, to detect sequential readers."""
        ledger.jumps = 0 if _is_sequential(ledger, first) else min(ledger.jumps + 1, RANDOM_READ_THRESHOLD)
        ledger.read_ends = (end, *ledger.read_ends[: READ_ENDS - 1])

    async def read_run(
        self, ledger_id: int, first: int, max_count: int, max_bytes: int, max_reads: int, stripe: Stripe
    ) -> list[Piece]:
        assert first in stripe
        ledger = self._index.get(ledger_id)
        pieces: list[Piece] = []
        piece: Piece
        done = size = reads = loaded_bytes = largest = 0
        while done < max_count and (not done or max_bytes - size >= max(size // done, largest)):
            at, wanted, space = stripe.skip(first, done), max_count - done, max_bytes - size
            piece, count = self._caches.run(ledger_id, at, wanted, space, stripe)
            if not count:
                if reads == max_reads or loaded_bytes > READ_AMPLIFICATION * max(max_bytes, SEQUENTIAL_READ):
                    break
                reads += 1
                limits = _stripe_limits(stripe, at, wanted, space)
                pin = stripe.period == 1 and self._should_pin(ledger, ledger_id, limits)
                loaded = await self._load(ledger_id, at, limits, batch=True, pin=pin)
                if loaded is not None:  # a write cache may now hold newer versions
                    piece, count = loaded.take(stripe, self._caches.uncached(ledger_id, at, wanted, stripe), space)
                    loaded_bytes += loaded.size
                    if _bypasses_cache(loaded):  # so a further entry that does not fit would be read in vain
                        largest = max(end - start for start, end in pairwise(loaded.offsets))
            if not count or (pieces and size + len(piece) > max_bytes):
                break
            pieces.append(piece)
            done += count
            size += len(piece)
            if len(pieces) % PIECES_AT_ONCE == 0:
                await asyncio.sleep(0)
        if not pieces:
            raise self._absent(ledger_id, first)
        return pieces

    async def last_entry(self, ledger_id: int) -> bytes:
        if self._index.get(ledger_id).data.limbo:
            raise LimboError(f"ledger {ledger_id} is in limbo: its last entry is not known")
        last = max(await self._last_indexed(ledger_id), self._caches.last(ledger_id))
        if last < 0:
            raise NoEntryError(f"ledger {ledger_id} has no entries on this bookie")
        return await self.read_entry(ledger_id, last)

    async def has_entries(self, ledger_id: int, first: int = 0) -> bool:
        return max(await self._last_indexed(ledger_id), self._caches.last(ledger_id)) >= first

    async def list_entries(self, ledger_id: int) -> Sequence[int]:
        if self._index.get(ledger_id).data.limbo:
            raise LimboError(f"ledger {ledger_id} is in limbo: its entries are not known")
        return await self.held_entries(ledger_id)

    async def held_entries(self, ledger_id: int) -> Sequence[int]:
        self._index.get(ledger_id)
        # Caches first: an entry can move from a cache to the index meanwhile, but not back.
        held = [rows for buffer in self._caches.written(ledger_id) for rows in buffer.rows()]
        async with self._listing:  # one listing at a time, as each may hold millions of ids
            locations = None if ledger_id in self._deleted else self._locations
            return await self._readers.submit(_list_entries, locations, ledger_id, held, self._runtime.give_way)

    async def examine(self, ledger_id: int, first: int, max_count: int, verify: Verifier) -> Examined:
        """Check up to `max_count` entries on disk from id `first` on with `verify`, and return the damage found. Damage
        is left out if the entry has a newer copy in a write cache."""
        if ledger_id not in self._index.ledgers or ledger_id in self._deleted:
            return Examined(0, None, ())
        found = await self._readers.submit(
            examine,
            self._locations,
            self._runtime.files,
            self._writer.logs,
            self._runtime.give_way,
            ledger_id,
            first,
            max_count,
            verify,
        )
        written = self._caches.written(ledger_id)
        damage = [item for item in found.damage if all(buffer.get(item.entry_id) is None for buffer in written)]
        return found._replace(damage=damage)

    def _report_suspects(self) -> None:
        while self._logs.suspects:
            self.on_suspect_log(self._logs.suspects.pop())

    async def truncated_logs(self) -> list[int]:
        """The closed entry logs that are shorter than their header says, or whose header cannot be read."""

        def is_truncated(log_id: int) -> bool:
            try:
                with self._runtime.files.open(self._writer.logs.path(log_id)) as file:
                    return not file.size() or LogScan(file, log_id).truncated
            except FileNotFoundError:
                return False  # deleted since the listing
            except (CorruptStorageError, OSError):
                return True

        log_ids = self.removed_logs.present
        return [log_id for log_id in log_ids if await self._readers.submit(is_truncated, log_id)]

    async def ledgers_in(self, log_ids: Iterable[int]) -> Collection[int]:
        """The ledgers that may have entries in these entry logs: all, if a log cannot tell."""

        def listed(log_id: int) -> Collection[int] | None:
            try:
                path = self._writer.logs.path(log_id)
                found = take_inventory(self._runtime.files, path, log_id, self._runtime.give_way)
            except (CorruptStorageError, OSError):
                return None
            return found.sizes if found.proven else None

        ledger_ids: set[int] = set()
        for log_id in log_ids:
            if (found := await self._readers.submit(listed, log_id)) is None:
                return list(self._index.ledgers)
            ledger_ids.update(found)
        return ledger_ids

    async def entries_in(
        self, ledger_id: int, first: int, logs: Callable[[int], bool]
    ) -> tuple[dict[int, int], int | None]:
        """Search a part of a ledger's index, from id `first` on, for entries in the logs whose id passes `logs`.

        Returns the log id by ascending entry id, and the id at which to continue (None at the end). Raises
        `CorruptStorageError`, `OSError`.
        """

        def search() -> tuple[dict[int, int], int | None]:
            places = list(islice(self._locations.places(ledger_id, first), SEARCH_STEP))
            self._runtime.give_way()
            wanted = set(filter(logs, {fmt.log_of(location) for _, location in places}))
            found = {entry_id: fmt.log_of(at) for entry_id, at in places if wanted and fmt.log_of(at) in wanted}
            return found, places[-1][0] + 1 if len(places) == SEARCH_STEP else None

        if ledger_id not in self._index.ledgers or ledger_id in self._deleted:
            return {}, None
        return await self._readers.submit(search)

    async def entry_exists(self, ledger_id: int, entry_id: int) -> bool:
        ledger = self._index.ledgers.get(ledger_id)
        if ledger is None:
            return False
        if self._caches.get(ledger_id, entry_id) is not None:
            return True
        if ledger_id not in self._deleted:
            location: int = await self._readers.submit(self._locations.get, ledger_id, entry_id)
            if location:
                return True
        if ledger.data.limbo:
            raise self._absent(ledger_id, entry_id)
        return False

    def _absent(self, ledger_id: int, entry_id: int) -> Exception:
        """The error for an entry that was not found: `LimboError` if this bookie may have lost it, else
        `NoEntryError`."""
        if self._index.get(ledger_id).data.limbo:
            return LimboError(f"ledger {ledger_id} is in limbo: entry {entry_id} was not found and may have been lost")
        return NoEntryError(f"ledger {ledger_id} entry {entry_id} not found on this bookie")

    async def _last_indexed(self, ledger_id: int) -> int:
        """The ledger's highest entry id in the location index; -1 if it has none."""
        while True:
            ledger = self._index.get(ledger_id)
            if ledger.last_indexed is not None:
                return ledger.last_indexed
            if ledger_id in self._deleted:
                return -1
            epoch = self._caches.epoch
            found = await self._readers.submit(self._locations.last, ledger_id)
            if epoch == self._caches.epoch and ledger.last_indexed is None:  # otherwise a flush has overtaken it
                ledger.last_indexed = -1 if found is None else found[0]

    async def _load(
        self, ledger_id: int, first: int, limits: ReadLimits, *, batch: bool = False, pin: bool = False
    ) -> Records | None:
        """Read adjacent records from id `first` on, and normally cache them. None if entry `first` is not indexed."""
        ledger = self._index.ledgers.get(ledger_id)
        if ledger is None or ledger_id in self._deleted or _is_beyond_end(ledger, first):
            return None
        self.of_logs += 1
        epoch = self._caches.epoch
        loading = _Loading(first, first + limits.max_count, asyncio.get_running_loop().create_future())
        self._loading[ledger_id] = loading
        opened: Opened = {}
        window = _initial_read_size(ledger, first, limits.max_count)
        try:
            with self.log_reads.timed(self._runtime.now):
                records = await self._readers.submit(
                    self._logs.read, opened, ledger_id, first, limits, window, ledger.data.rewritten, pin
                )
            if records is None:
                await self._last_indexed(ledger_id)  # lets later reads beyond the end skip the index
                return None
            if epoch != self._caches.epoch:
                return records.first(1)  # the records read ahead may have been superseded meanwhile
            self._logs.keep_open(opened)
            ledger.scan_bytes = records.size if batch and records.size > SEQUENTIAL_READ else 0
            if not (batch and _bypasses_cache(records)):
                self._caches.read_cache.put(ledger_id, records, scan=ledger.scan_bytes > 0)
            self._note_read(ledger, first, records.ids[-1] + 1)
            ledger.entry_bytes = records.size // records.entries
            ledger.read_together = 2 * records.size > min(FIRST_READ, limits.max_bytes)
            return records
        except (CorruptStorageError, OSError):
            self.on_damage(ledger_id, first)
            raise
        finally:
            self._report_suspects()
            loading.done.set_result(None)
            if self._loading.get(ledger_id) is loading:
                del self._loading[ledger_id]


def _stripe_limits(stripe: Stripe, first: int, count: int, max_bytes: int) -> ReadLimits:
    """The limits of a log read for `count` entries of a stripe, between which other entries may be stored."""
    last = stripe.skip(first, count - 1)
    size = min(max_bytes * stripe.period // len(stripe.remainders), max_bytes * READ_AMPLIFICATION)
    return ReadLimits(last + 1 - first, size, last, max(stripe.steps))


def _bypasses_cache(records: Records) -> bool:
    """Whether a batch read's records are not worth caching: reading many large entries again costs only one copy."""
    return records.pinned is not None or records.size > max(SEQUENTIAL_READ, records.entries * SMALL_ENTRY)


def _is_sequential(ledger: Ledger, entry_id: int) -> bool:
    """Whether a read of this entry continues a recent read."""
    ends = ledger.read_ends
    if ledger.jumps >= RANDOM_READ_THRESHOLD:
        return entry_id in ends or (
            0 < entry_id - ends[0] <= NEAR and _are_adjacent(ends[RANDOM_READ_THRESHOLD - 1 :: -1])
        )
    place = bisect_right(ordered := sorted(ends), entry_id)
    return place > 0 and entry_id - ordered[place - 1] <= NEAR


def _are_adjacent(entry_ids: Sequence[int]) -> bool:
    """Whether there are several ids, ascending in steps of at most `NEAR`, so that read-ahead pays off."""
    return len(entry_ids) > 1 and all(0 < after - before <= NEAR for before, after in pairwise(entry_ids))


def _window(ledger: Ledger, entry_id: int) -> int:
    """The read-ahead size in bytes. It is larger for sequential reads of entries that lie together on disk, unless the
    reader skips large entries, which would be read in vain."""
    may_skip = not ledger.jumps and ledger.entry_bytes <= SMALL_ENTRY
    steady = entry_id in ledger.read_ends or (may_skip and _is_sequential(ledger, entry_id))
    return SEQUENTIAL_READ if steady and ledger.read_together else FIRST_READ


def _initial_read_size(ledger: Ledger, entry_id: int, count: int) -> int:
    """How many bytes to read initially when fetching `count` entries, whose sizes are not known in advance. It is an
    estimate from earlier reads, capped at the read-ahead size or at twice the size of a preceding scan."""
    window = 2 * ledger.scan_bytes or _window(ledger, entry_id)
    return min(window, count * ledger.entry_bytes * 9 // 8) if ledger.entry_bytes else window


def _no_listener(*ids: int) -> None:
    """Ignore a report of damage."""


def _is_beyond_end(ledger: Ledger, entry_id: int) -> bool:
    return entry_id > MAX_ENTRY_ID or (ledger.last_indexed is not None and entry_id > ledger.last_indexed)


def _list_entries(
    locations: StorageIndex | None, ledger_id: int, held: Sequence[Sequence[int]], give_way: Callable[[], None]
) -> array[int]:
    """Merge a ledger's entry ids from the index `locations` (if given) and the write caches (`held`). Blocks."""
    parts: list[Sequence[int]] = [sorted(part) if isinstance(part, array) else part for part in held]
    if locations is not None:
        parts.append(locations.entries(ledger_id))
    parts = sorted((part for part in parts if part), key=lambda part: part[0])
    merged: array[int] = array("q")
    if all(before[-1] < after[0] for before, after in pairwise(parts)):
        for part in parts:
            for start in range(0, len(part), LIST_CHUNK):
                merged.extend(part[start : start + LIST_CHUNK])
                give_way()
        return merged
    for entry_id in merge(*parts):
        if not merged or entry_id != merged[-1]:
            merged.append(entry_id)
            if len(merged) % LIST_CHUNK == 0:
                give_way()
    return merged
