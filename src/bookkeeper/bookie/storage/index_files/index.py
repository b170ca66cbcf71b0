"""The index of entry locations and ledger attributes for the Interleaved and Sorted storage engines.

A flush writes index pages without syncing them, because a sync per ledger and flush would not scale. They are synced at
a checkpoint, and before an entry log is sealed or deleted.
"""

from __future__ import annotations

import logging
from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import itemgetter
from typing import TypeVar

from ....runtime import NO_SPACE
from ..index import ledger_data
from ..index.api import IndexDamagedError, StorageIndex
from ..index.fences import BlockChanges, PackedFences
from ..index.ledger_data import LedgerData
from ..index.ledgers import Changes
from ..index.locations import KEY_SIZE, Located, Move
from ..packing import CHUNK, split_runs
from . import format as fmt
from . import startup
from .pages import IndexFile, UnreadableError
from .repair import repair
from .table import FileTable

log = logging.getLogger(__name__)

T = TypeVar("T")

FILE_OVERHEAD = 4096
"""The disk space in bytes of a new index file that has only its header."""


class FileIndex(StorageIndex):
    """A storage index with one file per ledger. If `inspect` is true, damage is reported but not repaired.

    `reconciled` says that the files were just rebuilt after a loss, so an empty one is not suspect.
    """

    def __init__(
        self, table: FileTable, *, trust_catalog: bool, inspect: bool = False, reconciled: bool = False
    ) -> None:
        self._reconciled = reconciled
        self.table = table
        self._trust_catalog = trust_catalog
        self._inspect = inspect

    def load(self) -> dict[int, LedgerData]:
        self.table.options.logs.sizes()  # refuses ambiguous log ids
        doubtful = startup.load(self.table, trust_catalog=self._trust_catalog, inspect=self._inspect)
        if not self._inspect:
            self.table.damaged.update(() if self._reconciled else doubtful)
            try:
                self.repair()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                log.error("cannot rebuild index files, will retry at the next checkpoint: %s", error)
        self.table.count_entries(self.table.ledgers)
        return {ledger_id: ledger_data.decode(state.attributes) for ledger_id, state in self.table.ledgers.items()}

    def load_fences(self) -> PackedFences:
        return self.table.catalog.load_fences()

    # --- lookups ---

    def _read(self, ledger_id: int, read: Callable[..., T], *args: object) -> T | None:
        """Call `read` on the ledger's index file and return the result; None if the ledger has no index file. Raises
        `IndexDamagedError` if the file is damaged."""
        table = self.table
        with table.lock(ledger_id):
            try:
                index = None if ledger_id in table.damaged else table.open(ledger_id)
                result = None if index is None else read(index, *args)
                if index is not None and not index.intact:
                    table.mark_damaged(ledger_id, "changed on disk")
            except UnreadableError as error:
                table.mark_damaged(ledger_id, f"cannot be read ({error.strerror})")
            if ledger_id in table.damaged:
                raise IndexDamagedError(
                    f"index file {table.path(ledger_id)} is damaged; a running bookie rebuilds it by itself, or run "
                    f"`bookkeeper shell regenerate-interleaved-storage-index-file -l {ledger_id}` on a stopped one"
                )
            return result

    def verify_all(self) -> None:
        """Verify all index files now instead of on first use. The next `repair` rebuilds the damaged ones."""
        for ledger_id in self.table.ledgers:
            with suppress(IndexDamagedError):
                self._read(ledger_id, lambda _: None)

    def require_complete(self, ledger_id: int) -> None:
        """Raise `IndexDamagedError` if the ledger's index file was damaged and its rebuild may have missed entries."""
        if ledger_id in self.table.incomplete:
            raise IndexDamagedError(
                f"the index file and entry logs of ledger {ledger_id} are both damaged, so entries are missing here: "
                f"re-replicate it with `bookkeeper repair recover --ledger {ledger_id} BOOKIE`"
            )

    def get_many(self, keys: Sequence[tuple[int, int]]) -> list[int]:
        wanted: dict[int, list[int]] = defaultdict(list)
        for ledger_id, entry_id in keys:
            wanted[ledger_id].append(entry_id)
        found = {}
        for ledger_id, entry_ids in wanted.items():
            unverified = ledger_id in self.table.unverified  # first: the check may fill a slot and end meanwhile
            locations = self._slots(ledger_id, entry_ids)
            if 0 in locations:
                if unverified:
                    raise _unverified(ledger_id)
                self.require_complete(ledger_id)
            found[ledger_id] = iter(locations)
        return [next(found[ledger_id]) for ledger_id, _ in keys]

    def _slots(self, ledger_id: int, entry_ids: Sequence[int]) -> list[int]:
        return self._read(ledger_id, IndexFile.read, entry_ids) or [0] * len(entry_ids)

    def last(self, ledger_id: int) -> tuple[int, int] | None:
        def read(index: IndexFile) -> tuple[int, int] | None:
            summary = self.table.ledgers[ledger_id].summary
            return (summary.last, index.read([summary.last])[0]) if summary and summary.entries else None

        if ledger_id in self.table.unverified:
            raise _unverified(ledger_id)
        found = self._read(ledger_id, read)
        if found is None or not found[1]:
            self.require_complete(ledger_id)
        return found

    def places(self, ledger_id: int, first: int) -> Iterator[tuple[int, int]]:
        per_page = self.table.options.page_size // fmt.SLOT
        number = self._read(ledger_id, IndexFile.next_page, first // per_page)
        while number is not None:
            page = self._read(ledger_id, IndexFile.page, number) or b""
            yield from (place for place in fmt.entries_of(number, page) if place[0] >= first)
            number = self._read(ledger_id, IndexFile.next_page, number + 1)

    def all(self) -> Iterator[tuple[int, int, int]]:
        for ledger_id in sorted(self.table.ledgers):
            for entry_id, location in self.places(ledger_id, 0):
                yield ledger_id, entry_id, location

    def has_all(self, ledger_id: int, entry_ids: range) -> bool:
        return not entry_ids or bool(self._read(ledger_id, IndexFile.has_all, entry_ids))

    def unindexed(self, ledger_id: int, places: Sequence[int]) -> array[int]:
        """Filter `places`, a flat list [entry id, location, entry id, ...], down to the unindexed entries."""
        empty = array("q")
        for start in range(0, len(places), 2 * CHUNK):
            part = places[start : start + 2 * CHUNK]
            for row, location in enumerate(self._slots(ledger_id, part[::2])):
                if not location:
                    empty.extend(part[2 * row : 2 * row + 2])
            self.table.runtime.give_way()
        return empty

    # --- changes ---

    def write_fences(self, changes: BlockChanges) -> None:
        self.table.catalog.write_fences(changes)

    def expect_only_fence(self, ledger_id: int) -> None:
        self.table.fileless.add(ledger_id)

    def fill_empty(self, ledger_id: int, places: Sequence[int]) -> bool:
        """Add the entries that a Java bookie's index file lacks, as found by a scan of the entry logs.

        `places` alternates entry ids and locations; the last location given for an id wins. Returns False if a flush
        must first create or repair the file.
        """
        if ledger_id not in self.table.unverified:
            return True  # its entries were deleted since the logs were read
        if ledger_id not in self.table.ledgers:
            return False
        for start in reversed(range(0, len(places), 2 * CHUNK)):
            try:
                part = self.unindexed(ledger_id, places[start : start + 2 * CHUNK])
            except IndexDamagedError:
                return False
            if newest := dict(zip(part[::2], part[1::2], strict=True)):
                entry_ids = sorted(newest)
                self.table.allow_overwrites([ledger_id])
                self.table.write(ledger_id, entry_ids, [newest[entry_id] for entry_id in entry_ids])
        return True

    def growth(self, entries: int, deleted: Sequence[int], changes: Changes) -> int:
        new = (each for each, value in changes.items() if value is not None and each not in self.table.ledgers)
        new_files = sum(each not in self.table.fileless for each in new)
        pages = entries * fmt.SLOT + min(entries, new_files) * self.table.options.page_size
        return super().growth(0, deleted, changes) + pages + new_files * FILE_OVERHEAD

    def apply(self, deleted: Sequence[int], located: Located, changes: Changes, give_way: Callable[[], None]) -> None:
        table = self.table
        table.unverified.difference_update(deleted)
        removed = {ledger_id for ledger_id, value in changes.items() if value is None}
        table.remove([ledger_id for ledger_id in sorted(removed) if ledger_id in table.ledgers])
        table.clear([ledger_id for ledger_id in deleted if ledger_id in table.ledgers])
        for ledger_id, value in changes.items():
            if value is not None:
                table.set_attributes(ledger_id, value)
        table.allow_overwrites(each for each, first in _lowest_entry_ids(located) if self._covers(each, first))
        for base in range(0, len(located.locations), CHUNK):
            keys = bytes(located.keys[base * KEY_SIZE : (base + CHUNK) * KEY_SIZE])
            for ledger_id, entry_ids, locations in split_runs(keys, located.locations[base : base + CHUNK].tolist()):
                if ledger_id in table.ledgers:  # otherwise it was deleted before its first flush
                    table.write(ledger_id, entry_ids, locations)
            give_way()
        if deleted:
            self.sync()

    def _covers(self, ledger_id: int, entry_id: int) -> bool:
        state = self.table.ledgers.get(ledger_id)
        return state is not None and state.summary is not None and entry_id <= state.summary.last

    def move(self, moves: Sequence[Move], give_way: Callable[[], None], check: bool = True) -> int:
        ordered = sorted(moves)
        self.table.allow_overwrites(dict.fromkeys(map(itemgetter(0), ordered)))
        moved = rested = 0
        for ledger_id, group in groupby(ordered, itemgetter(0)):
            wanted = list(group)
            valid = self._unchanged(wanted) if check else wanted
            if valid:
                _, entry_ids, _, places = zip(*valid, strict=True)
                self.table.write(ledger_id, list(entry_ids), list(places))
            moved += len(valid)
            if moved - rested >= CHUNK:
                rested = moved
                give_way()
        return moved

    def _unchanged(self, moves: list[Move]) -> list[Move]:
        try:
            current = self.get_many([move[:2] for move in moves])
        except IndexDamagedError:
            return []  # the old log stays
        return [move for move, location in zip(moves, current, strict=True) if location == move[2]]

    @property
    def needs_checkpoint(self) -> bool:
        return bool(self.table.pending or self.table.sync_unfinished or self.table.damaged)

    @property
    def scans_logs(self) -> bool:
        return bool(self.table.unverified)

    def estimate_count(self) -> int:
        return self.table.entry_count

    def repair(self) -> None:
        self.was_damaged |= bool(self.table.damaged)
        repair(self.table, lambda path: log.debug("reading %s", path))

    def sync(self) -> None:
        self.table.sync()

    def read_flags(self) -> int:
        return self.table.catalog.read_flags()

    def write_flags(self, flags: int) -> None:
        self.table.catalog.write_flags(flags)

    def close(self) -> None:
        self.table.close()


def _unverified(ledger_id: int) -> IndexDamagedError:
    return IndexDamagedError(
        f"the index file that Java wrote for ledger {ledger_id} has not been compared with the entry logs yet, so an "
        "entry may be missing from it: read another replica, or retry when the log says that the check has finished"
    )


def _lowest_entry_ids(located: Located) -> Iterator[tuple[int, int]]:
    """Yield (ledger id, lowest entry id) for each ledger in a batch of index updates sorted by ledger and entry."""
    keys = memoryview(fmt.decode_slots(located.keys))
    ledger_ids, start = keys[::2], 0
    while start < len(ledger_ids):
        yield ledger_ids[start], keys[2 * start + 1]
        start = bisect_right(ledger_ids, ledger_ids[start], start)
