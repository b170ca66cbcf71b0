"""The on-disk state of a simulated key-value store: its durable data, and the batches that a crash may lose."""

from __future__ import annotations

import json
import random
from bisect import bisect_left, insort
from dataclasses import dataclass, field

from bookkeeper.errors import CorruptStorageError

STORE_FILE = "TABLES"
"""The one file that a store's directory shows. A directory with a copy of that file opens as a copy of the store."""

Change = tuple[str, bytes, bytes]
"""One change in a batch: `("put", key, value)`, `("delete", key, b"")`, or `("range", start, end)`, which deletes the
keys from `start` up to but not including `end`."""


@dataclass
class KeyValueState:
    """The on-disk content of a simulated key-value store, which outlives the process that opened the store."""

    values: dict[bytes, bytes] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)
    durable: dict[bytes, bytes] = field(default_factory=dict)
    unsynced: list[list[Change]] = field(default_factory=list)
    opened: bool = False
    base: dict[bytes, bytes] = field(default_factory=dict)
    """The data at the time when the store was last opened. It models RocksDB's SST files; later writes are in `log`."""
    log: list[list[Change]] = field(default_factory=list)
    """The simulated write-ahead log: the write batches synced since the store was opened."""
    damaged_at: int | None = None
    """The position of the corrupt batch in the simulated write-ahead log (`log`); None if no batch is corrupt."""

    def encode(self) -> bytes:
        """Return the content of `STORE_FILE`."""
        return json.dumps([self.damaged_at, {key.hex(): value.hex() for key, value in self.durable.items()}]).encode()

    @classmethod
    def decode(cls, data: bytes, path: str) -> KeyValueState:
        """Load a copy of `STORE_FILE`. Raises `CorruptStorageError` if it is incomplete."""
        try:
            damaged_at, pairs = json.loads(data)
            state = cls(durable={bytes.fromhex(key): bytes.fromhex(value) for key, value in pairs.items()})
        except ValueError as error:
            raise CorruptStorageError(f"{path}: a table file is damaged (simulated)") from error
        state.damaged_at = damaged_at
        state.forget_unsynced()
        return state

    def open(self, path: str) -> None:
        """Open the store and merge its write-ahead log into `base`. Raises `CorruptStorageError` for a corrupt log."""
        if self.damaged_at is not None:
            self.found_damage(path, self.damaged_at)
        self.base, self.log = dict(self.durable), []
        self.opened = True

    def found_damage(self, path: str, batch: int) -> None:
        """Report the corrupt batch that `open` found in the write-ahead log, by raising `CorruptStorageError`."""
        raise CorruptStorageError(f"{path}: the write-ahead log is damaged in batch {batch} (simulated)")

    def apply(self, changes: list[Change]) -> None:
        for kind, key, value in changes:
            if kind == "put":
                if key not in self.values:
                    insort(self.keys, key)
                self.values[key] = value
            elif kind == "delete":
                if self.values.pop(key, None) is not None:
                    del self.keys[bisect_left(self.keys, key)]
            else:
                low, high = bisect_left(self.keys, key), bisect_left(self.keys, value)
                for dead in self.keys[low:high]:
                    del self.values[dead]
                del self.keys[low:high]

    def sync(self) -> None:
        self.log += filter(None, self.unsynced)
        for changes in self.unsynced:
            for kind, key, value in changes:
                if kind == "put":
                    self.durable[key] = value
                elif kind == "delete":
                    self.durable.pop(key, None)
                else:
                    for dead in [known for known in self.durable if key <= known < value]:
                        del self.durable[dead]
        self.unsynced = []

    def forget_unsynced(self) -> None:
        """Discard all writes since the last sync, so that reads return only durable data."""
        self.values = dict(self.durable)
        self.keys = sorted(self.values)
        self.unsynced = []

    def crash(self, rng: random.Random) -> None:
        """Simulate a crash, which keeps the synced data and a random prefix of the unsynced batches."""
        kept = self.unsynced[: rng.randint(0, len(self.unsynced))]
        self.forget_unsynced()
        for changes in kept:
            self.apply(changes)
        self.durable = dict(self.values)
        self.log += kept
        self.opened = False
