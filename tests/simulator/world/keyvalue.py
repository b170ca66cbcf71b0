"""A key-value store with the crash behaviour of RocksDB.

Batches are atomic. A crash may lose any suffix of the unsynced batches, even if only the process is killed, because the
write-ahead log is buffered in memory.

On a full disk a sync fails with ENOSPC. The unsynced batches stay visible until the next successful write, which
reopens the store without them. A flipped bit in the synced write-ahead log makes every later open fail.
"""

from __future__ import annotations

import errno
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from bookkeeper.runtime.api import KeyValueBatch, KeyValueStore

from .disk import SimulatedDisk
from .keyvalue_state import STORE_FILE, Change, KeyValueState


class SimulatedBatch(KeyValueBatch):
    """A list of changes that are applied atomically and in order."""

    def __init__(self) -> None:
        self.changes: list[Change] = []

    def put(self, key: bytes, value: bytes) -> None:
        self.changes.append(("put", bytes(key), bytes(value)))

    def delete(self, key: bytes) -> None:
        self.changes.append(("delete", bytes(key), b""))

    def delete_range(self, start: bytes, end: bytes) -> None:
        self.changes.append(("range", bytes(start), bytes(end)))

    def __len__(self) -> int:
        return len(self.changes)


class SimulatedKeyValueStore(KeyValueStore):
    """An open handle of a simulated key-value store."""

    def __init__(self, disk: SimulatedDisk, path: str, state: KeyValueState, *, read_only: bool) -> None:
        if state.opened and not read_only:
            raise OSError(f"{path} is open already")
        self._disk = disk
        self._path = path
        self._epoch = disk.epoch
        self._state = state
        self._read_only = read_only
        self._no_space = False
        if not read_only:
            state.open(path)

    def get(self, key: bytes) -> bytes | None:
        self._disk.index_call(self._path)
        return self._state.values.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self._disk.index_call(self._path)
        return [self._state.values.get(key) for key in keys]

    def batch(self) -> KeyValueBatch:
        return SimulatedBatch()

    def write(self, batch: KeyValueBatch, *, sync: bool) -> None:
        assert isinstance(batch, SimulatedBatch)
        self._disk.call(f"kv write {self._path} {len(batch)} {'sync' if sync else ''}", self._epoch, self._path)
        self._disk.index_call(self._path)
        if self._no_space:
            self._disk.check_index_space(1, self._path)
            self._no_space = False
            self.generation += 1
            self._state.forget_unsynced()
        self._state.apply(batch.changes)
        self._state.unsynced.append(batch.changes)
        if sync and any(self._state.unsynced):
            self._sync()

    def _sync(self) -> None:
        size = sum(len(key) + len(value) for part in self._state.unsynced for _, key, value in part)
        try:
            self._disk.check_index_space(size, self._path)
        except OSError as error:
            self._no_space = error.errno == errno.ENOSPC
            raise
        self._disk.check_sync()
        self._state.sync()

    def iterate(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._disk.index_call(self._path)
        state = self._state
        keys = state.keys[bisect_left(state.keys, start) : bisect_left(state.keys, end)]
        for key in keys:
            if key in state.values:
                yield key, state.values[key]

    def last_in(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        self._disk.index_call(self._path)
        index = bisect_left(self._state.keys, end)
        if index == 0 or self._state.keys[index - 1] < start:
            return None
        found = self._state.keys[index - 1]
        return found, self._state.values[found]

    def compact(self) -> None:
        """Do nothing: table files are not modelled."""

    def close(self) -> None:
        if not self._read_only and self._epoch == self._disk.epoch and self._state.opened:
            if any(self._path.startswith(root + "/") for root in self._disk.failed):
                self._state.forget_unsynced()
            elif not self._no_space:
                self._state.sync()  # a clean close flushes to tables, which makes the log obsolete
            self._state.log, self._state.damaged_at = [], None
            self._state.opened = False


def open_store(disk: SimulatedDisk, path: str, options: Mapping[str, Any]) -> KeyValueStore:
    """Open the key-value store at `path` of a disk."""
    disk.check_device(path, writes=not options.get("read_only"))
    state = disk.stores.get(path)
    if (copy := disk.names.get(file := f"{path}/{STORE_FILE}")) is not None:
        state = KeyValueState.decode(bytes(copy.seen), path)
        if not options.get("read_only"):
            disk.lose_file(file)
            disk.directories.pop(path, None)
            disk.stores[path] = state
    if state is None:
        state = disk.stores[path] = KeyValueState()
    return SimulatedKeyValueStore(disk, path, state, read_only=bool(options.get("read_only")))
