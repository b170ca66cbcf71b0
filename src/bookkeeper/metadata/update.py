"""The metadata update loop: change a ledger's record by compare-and-set until it sticks (spec client §7)."""

from __future__ import annotations

from collections.abc import Callable

from ..errors import CorruptMetadata, NoSuchLedger, VersionConflict
from .api import LedgerStore, Versioned
from .ledger_metadata import LedgerMetadata


async def update_ledger(
    store: LedgerStore,
    ledger_id: int,
    current: Versioned[LedgerMetadata],
    needs: Callable[[LedgerMetadata], bool],
    transform: Callable[[LedgerMetadata], LedgerMetadata],
) -> Versioned[LedgerMetadata]:
    """Update a ledger's metadata by compare-and-set until `needs` returns False for it, and return it.

    Both functions are pure and run again on each attempt, on the record read again after another client changed it;
    either may raise to give up (closing a ledger that was closed differently). There is no limit of attempts: a
    conflict means that another client made progress. A caller with a copy that may change meanwhile installs the
    result only if its version is greater than that of the copy. Raises what the store raises, except
    `VersionConflict`.
    """
    while needs(current.value):
        changed = transform(current.value)
        try:
            return await store.write(ledger_id, changed, current.version)
        except VersionConflict:
            current = await store.read(ledger_id)
    return current


async def remove_ledger(store: LedgerStore, ledger_id: int, meant: Callable[[LedgerMetadata], bool]) -> bool:
    """Remove a ledger's metadata at the version that `meant` accepts. Returns False if `meant` rejects it.

    An id alone does not identify a ledger, because applications can choose ids. An absent ledger is a success, and
    an unreadable record is removed unasked.
    """
    while True:
        try:
            current = await store.read(ledger_id, fresh=True)
            if not meant(current.value):
                return False
            await store.remove(ledger_id, current.version)
        except VersionConflict:
            continue  # another client made progress
        except CorruptMetadata:
            await store.remove(ledger_id)
        except NoSuchLedger:
            pass
        return True
