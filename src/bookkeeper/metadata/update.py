"""Updates and removes a ledger's metadata by compare-and-set, retrying after conflicts (spec client §7)."""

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
    """Apply `transform` to a ledger's metadata by compare-and-set until `needs` returns False, and return the result.

    Both functions must be pure, because they run again after each conflict. Either may raise to abort. Attempts are
    unlimited, because a conflict means that another client made progress. A caller with a cached copy should install
    the result only if its version is higher. Raises the store's errors, except `VersionConflict`.
    """
    while needs(current.value):
        changed = transform(current.value)
        try:
            return await store.write(ledger_id, changed, current.version)
        except VersionConflict:
            current = await store.read(ledger_id)
    return current


async def remove_ledger(store: LedgerStore, ledger_id: int, meant: Callable[[LedgerMetadata], bool]) -> bool:
    """Remove a ledger's metadata if the predicate `meant` accepts it. Returns False if it does not.

    An id alone does not identify a ledger, because applications can choose ids. An absent ledger counts as removed, and
    an unreadable record is removed without the check.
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
