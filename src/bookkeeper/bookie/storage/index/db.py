"""The index of DbLedgerStorage: the `locations` and `ledgers` databases of one directory (spec bookie-storage §6)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ....errors import CorruptStorageError
from ....runtime import KeyValueStore, Runtime
from ...file_names import LEDGERS
from . import fences, ledgers
from .api import StorageIndex
from .ledger_data import LedgerData
from .locations import Located, LocationIndex
from .rebuild import AcceptLoss, install_replacement, open_locations


class DbIndex(LocationIndex, StorageIndex):
    """An index in two RocksDB databases, for entry locations and ledger state. Changes are durable on return."""

    def __init__(self, locations: KeyValueStore, ledger_store: KeyValueStore) -> None:
        super().__init__(locations)
        self._ledger_store = ledger_store

    def load(self) -> dict[int, LedgerData]:
        return ledgers.load(self._ledger_store)

    def load_fences(self) -> fences.PackedFences:
        return fences.load(self._ledger_store)

    def write_fences(self, changes: fences.BlockChanges) -> None:
        fences.write(self._ledger_store, changes)

    def apply(
        self, deleted: Sequence[int], located: Located, changes: ledgers.Changes, give_way: Callable[[], None]
    ) -> None:
        if located.locations or deleted:
            self.write(deleted, located, give_way)
        if changes:
            ledgers.write(self._ledger_store, changes, give_way)

    def read_flags(self) -> int:
        return ledgers.read_flags(self._ledger_store)

    def write_flags(self, flags: int) -> None:
        ledgers.write_flags(self._ledger_store, flags)

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._ledger_store.close()


def open_db_index(
    runtime: Runtime,
    index_path: str,
    logs_path: str,
    location_options: Mapping[str, Any],
    ledger_options: Mapping[str, Any],
    *,
    accept_loss: AcceptLoss,
) -> DbIndex:
    """Open or create the `locations` and `ledgers` databases. A damaged `locations` database is rebuilt from the entry
    logs. Raises `CorruptStorageError`, `OSError`."""
    install_replacement(runtime, index_path, LEDGERS)
    try:
        store = runtime.open_key_value(f"{index_path}/{LEDGERS}", ledger_options)
    except CorruptStorageError as error:
        raise CorruptStorageError(
            f"{error}. Fences and master keys are stored only in this index, so it cannot be used. "
            "Rebuild it with all ledgers fenced (`bookkeeper shell rebuild-db-ledgers-index`), or, if other "
            "bookies have copies, run `bookkeeper shell bookieformat -d` and restart this bookie to restore "
            "them"
        ) from error
    try:
        locations = open_locations(
            runtime, index_path, logs_path, location_options, lambda: ledgers.load(store), accept_loss
        )
    except BaseException:
        store.close()
        raise
    return DbIndex(locations, store)
