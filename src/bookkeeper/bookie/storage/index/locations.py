"""The `locations` database: (ledger id, entry id) -> location in the entry logs (spec bookie-storage §6.3).

Key: int64 ledger id, int64 entry id. Value: int64 location. Both ids are never negative, so the database's unsigned
order is that of the ids.

All calls block. Only the partition's writer thread makes changes; any thread may look up.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import starmap
from struct import Struct

from ....errors import CorruptStorageError
from ....runtime import KeyValueStore
from ..packing import INDEX_CHUNK, cut, decode_longs, decode_places, encode_moves, longs, pairs

_KEY = Struct(">qq")
_VALUE = Struct(">q")
_AFTER_ID = 1 << 63
"""One more than the highest possible id. Used only as the exclusive end of a key range."""

KEY_SIZE = 16

Move = tuple[int, int, int, int]
"""An entry that compaction has relocated: (ledger id, entry id, old location, new location)."""


class Located:
    """A batch of index updates: the keys and locations of the entries that a flush has appended to the entry logs."""

    __slots__ = ("keys", "locations")

    def __init__(self) -> None:
        self.keys = bytearray()
        """The encoded keys, concatenated."""
        self.locations: array[int] = array("q")

    def add(self, ledger_ids: Sequence[int], entry_ids: Sequence[int], locations: array[int]) -> None:
        """Append entries to the batch, given as parallel sequences of ledger ids, entry ids and locations."""
        self.keys += pairs(ledger_ids, entry_ids)
        self.locations += locations


class LocationIndex:
    """Maps each entry of one ledger directory to its location in the entry logs."""

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store

    @property
    def generation(self) -> int:
        """A counter that increases whenever the index may have lost changes that were visible but not yet durable."""
        return self._store.generation

    def get(self, ledger_id: int, entry_id: int) -> int:
        """The location; 0 when there is none."""
        value = self._store.get(_KEY.pack(ledger_id, entry_id))
        return 0 if value is None else _location(value)

    def get_many(self, keys: Sequence[tuple[int, int]]) -> list[int]:
        """The location of each (ledger, entry); 0 where there is none."""
        values = self._store.get_many(list(starmap(_KEY.pack, keys)))
        return decode_longs(values) or [0 if value is None else _location(value) for value in values]

    def last(self, ledger_id: int) -> tuple[int, int] | None:
        """The (entry id, location) of the ledger's entry with the highest id; None if the ledger has no entries."""
        found = self._store.last_in(*_range(ledger_id))
        return None if found is None else (_KEY.unpack(found[0])[1], _location(found[1]))

    def places(self, ledger_id: int, first: int) -> Iterator[tuple[int, int]]:
        """Yield (entry id, location) for each of a ledger's entries from id `first` on, in ascending order."""
        for key, value in self._store.iterate(_KEY.pack(ledger_id, first), _range(ledger_id)[1]):
            yield _KEY.unpack(key)[1], _location(value)

    def span(self, ledger_id: int, first: int, count: int) -> tuple[list[int], list[int]]:
        """The first `count` of `places`, as a list of ids and a list of locations."""
        found = self._store.first_in(_KEY.pack(ledger_id, first), _range(ledger_id)[1], count)
        if (places := decode_places(found)) is None:
            raise CorruptStorageError(f"the index has a key or location of the wrong size for ledger {ledger_id}")
        return places

    def entries(self, ledger_id: int) -> array[int]:
        """All entry ids of a ledger, ascending."""
        return array("q", (_VALUE.unpack_from(key, 8)[0] for key, _ in self._store.iterate(*_range(ledger_id))))

    def all(self) -> Iterator[tuple[int, int, int]]:
        """Every (ledger id, entry id, location). Walks the whole index, so only for offline tools and rare checks."""
        for key, value in self._store.iterate(_KEY.pack(0, 0), _AFTER_ID.to_bytes(8, "big")):
            ledger_id, entry_id = _KEY.unpack(key)
            yield ledger_id, entry_id, _location(value)

    def write(self, deleted: Iterable[int], located: Located, give_way: Callable[[], None]) -> None:
        """Drop the locations of the `deleted` ledgers, store the new locations in `located`, and sync.

        The RocksDB binding holds the GIL while it applies a batch. So batches are small, with `give_way` between them
        and one sync at the end.
        """
        for ledger_id in deleted:
            batch = self._store.batch()
            batch.delete_range(*_range(ledger_id))
            self._store.write(batch, sync=False)
        for start in range(0, len(located.locations), INDEX_CHUNK):
            end = start + INDEX_CHUNK
            keys = bytes(located.keys[start * KEY_SIZE : end * KEY_SIZE])
            batch = self._store.batch()
            batch.put_many(cut(keys, KEY_SIZE), longs(located.locations[start:end]))
            self._store.write(batch, sync=False)
            give_way()
        self.sync()

    def put(self, places: Iterable[tuple[int, int, int]]) -> None:
        """Store (ledger id, entry id, location) triples in the index. They are durable only after `sync`."""
        batch = self._store.batch()
        for ledger_id, entry_id, location in places:
            batch.put(_KEY.pack(ledger_id, entry_id), _VALUE.pack(location))
        self._store.write(batch, sync=False)

    def sync(self) -> None:
        """Make all changes durable."""
        self._store.write(self._store.batch(), sync=True)

    def move(self, moves: Sequence[Move], give_way: Callable[[], None], check: bool = True) -> int:
        """Durably update the location of each entry that is still at its old location. Returns the number updated.

        `check` verifies the old location, so that compaction cannot undo a later add or revive a deleted ledger.
        """
        moved = 0
        for start in range(0, len(moves), INDEX_CHUNK):
            part = moves[start : start + INDEX_CHUNK]
            if check:
                current = self.get_many([move[:2] for move in part])
                part = [move for move, location in zip(part, current, strict=True) if location == move[2]]
            if part:
                batch = self._store.batch()
                batch.put_many(*encode_moves(list(part)))
                self._store.write(batch, sync=False)
            moved += len(part)
            give_way()
        self.sync()
        return moved

    def estimate_count(self) -> int | None:
        """The approximate number of indexed entries, if the store knows it. Does not block."""
        return self._store.estimate_count()

    def compact(self) -> None:
        self._store.compact()

    def upgrade_step(self) -> bool:
        """Convert one RocksDB table file that Java or an older release wrote to a layout with faster lookups. Returns
        False if none remain."""
        return self._store.upgrade_table()

    def close(self) -> None:
        self._store.close()


def _range(ledger_id: int) -> tuple[bytes, bytes]:
    """The half-open range of database keys that covers a ledger's entries."""
    return _KEY.pack(ledger_id, 0), ledger_id.to_bytes(8, "big") + _AFTER_ID.to_bytes(8, "big")


def _location(value: bytes) -> int:
    if len(value) != 8:
        raise CorruptStorageError(f"location of {len(value)} bytes in the index: {value.hex()}")
    return int(_VALUE.unpack(value)[0])
