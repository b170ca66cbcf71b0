"""The interface that a storage engine implements: an index of entry locations and ledger attributes.

Caches, entry logs, flushing, garbage collection, compaction and scrubbing are shared by all engines and use only this.

All methods block. Changes come from one thread, lookups from any. A change is visible at once, and durable at the
latest after `sync`. An `OSError` for lack of space means that the call can be repeated. A lookup that cannot prove an
entry's absence raises `CorruptStorageError` or `OSError`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from ....errors import CorruptStorageError
from .fences import BlockChanges, PackedFences
from .ledger_data import LedgerData
from .ledgers import Changes
from .locations import Located, Move

RECORD_BYTES = 64
"""The most bytes that an index record needs besides its value. Used to estimate the index's growth on disk."""


class IndexDamagedError(CorruptStorageError):
    """One ledger's part of the index is damaged. Other ledgers are unaffected. `StorageIndex.repair` may rebuild it."""


class StorageIndex(ABC):
    """Maps entries to their locations in the entry logs, and stores ledger attributes. Location 0 means no entry."""

    was_damaged = False
    """Whether `repair` has had anything to rebuild."""

    @abstractmethod
    def load(self) -> dict[int, LedgerData]:
        """Read the stored state of every ledger, such as its master key. Called once, before any other method."""

    @abstractmethod
    def load_fences(self) -> PackedFences:
        """Read the packed fences."""

    @abstractmethod
    def write_fences(self, changes: BlockChanges) -> None:
        """Store changed blocks of packed fences; atomic, and durable at return."""

    @abstractmethod
    def get_many(self, keys: Sequence[tuple[int, int]]) -> list[int]:
        """The location of each (ledger, entry)."""

    @abstractmethod
    def last(self, ledger_id: int) -> tuple[int, int] | None:
        """The id and location of a ledger's highest entry."""

    @abstractmethod
    def places(self, ledger_id: int, first: int) -> Iterator[tuple[int, int]]:
        """The ids and locations of a ledger's entries from `first` on, in id order."""

    @abstractmethod
    def all(self) -> Iterator[tuple[int, int, int]]:
        """Every (ledger, entry, location)."""

    @abstractmethod
    def apply(self, deleted: Sequence[int], located: Located, changes: Changes, give_way: Callable[[], None]) -> None:
        """Store the result of a flush: drop the entries of the `deleted` ledgers, add the entry locations in `located`,
        then apply `changes` to the ledger attributes.

        The entries must be sorted by ledger and id, and durable in the logs. Syncs if any ledger is deleted.
        """

    @abstractmethod
    def move(self, moves: Sequence[Move], give_way: Callable[[], None], check: bool = True) -> int:
        """Give entries their new locations if they are still at their old locations. Returns the number updated.

        With `check` false, the caller guarantees that all entries are still at their old locations.
        """

    @abstractmethod
    def sync(self) -> None:
        """Make all changes durable. This includes unsynced changes from before a restart, if a lookup has seen them."""

    @abstractmethod
    def read_flags(self) -> int:
        """The storage's persistent flag bits, such as `NEEDS_INTEGRITY_CHECK`."""

    @abstractmethod
    def write_flags(self, flags: int) -> None:
        """Store the state flags; durable at return."""

    @abstractmethod
    def close(self) -> None:
        """Release all files, without a sync."""

    def get(self, ledger_id: int, entry_id: int) -> int:
        return self.get_many([(ledger_id, entry_id)])[0]

    def span(self, ledger_id: int, first: int, count: int) -> tuple[list[int], list[int]]:
        """The first `count` of `places`, as a list of ids and a list of locations."""
        places = list(islice(self.places(ledger_id, first), count))
        return [entry_id for entry_id, _ in places], [location for _, location in places]

    def entries(self, ledger_id: int) -> array[int]:
        """All entry ids of a ledger, ascending."""
        return array("q", (entry_id for entry_id, _ in self.places(ledger_id, 0)))

    @property
    def generation(self) -> int:
        """A counter that increases whenever the index may have lost changes that were visible but not yet durable."""
        return 0

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the index has damaged parts to rebuild or changes to make durable. Does not block."""
        return False

    @property
    def scans_logs(self) -> bool:
        """Whether a background task may be scanning entry logs for missing entries. Does not block."""
        return False

    def estimate_count(self) -> int | None:
        """The approximate number of indexed entries, or None if it is unknown. Does not block."""
        return None

    def expect_only_fence(self, ledger_id: int) -> None:  # noqa: B027 - optional
        """Hint that this bookie will store only a closed ledger's fenced state and none of its entries, so the ledger
        needs no index file. Does not block."""

    def repair(self) -> None:  # noqa: B027 - optional
        """Rebuild the parts of the index that lookups found damaged. All entry log records must be synced first."""

    def compact(self) -> None:  # noqa: B027 - optional
        """Reclaim the space of obsolete records."""

    def upgrade_step(self) -> bool:
        """Convert a small part of the index from an older, slower format. Returns False if nothing is left."""
        return False

    def growth(self, entries: int, deleted: Sequence[int], changes: Changes) -> int:
        """Estimate the disk bytes that the index needs to add `entries` entry locations, drop the `deleted` ledgers and
        store the changed ledger attributes in `changes`."""
        values = sum(len(value) for value in changes.values() if value is not None)
        return RECORD_BYTES * (entries + len(deleted) + len(changes)) + values
