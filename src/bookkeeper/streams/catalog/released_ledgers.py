"""Tracks and deletes *released* ledgers: those of a deleted stream, until they are deleted too (spec streams §10.4).

    <namespace>/.receipts/0/<ledger id>    the random id of the ledger's creator, which its metadata has too

The transaction that deletes a segment's record also creates this one, so a crash leaks no ledger. The directory is that
of the oldest possible period of receipts. So if the deleting client dies, the next expiry of receipts deletes the
ledgers (`receipts`), and after a restore they stay until garbage collection resumes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ...metadata.transactions import TreeTransaction
from ...metadata.versions import Version
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..ledgers import StreamLedgers
from . import layout

RELEASED_PERIOD = 0


class ReleasedLedger(NamedTuple):
    """A ledger that a deletion releases."""

    ledger_id: int
    creator_id: bytes
    """Keeps a late deletion from hitting a ledger that an application has since created with the same id."""
    version: Version | None
    """The version of the ledger's metadata, which saves reading it again. None if that is damaged."""


def released_directory(namespace: str) -> str:
    return f"{layout.RECEIPTS.below(namespace)}/{RELEASED_PERIOD}"


def released_path(namespace: str, ledger_id: int) -> str:
    return f"{released_directory(namespace)}/{ledger_id}"


def prepare_releases(tx: TreeTransaction, namespace: str) -> None:
    """Create the directory of released ledgers. Otherwise concurrent deletions race for it, and all but one repeat."""
    tx.make(released_directory(namespace))


def release(tx: TreeTransaction, namespace: str, ledger: ReleasedLedger) -> None:
    """Create the record that tracks a ledger, in the transaction that removes the last other reference to it."""
    tx.put(released_path(namespace, ledger.ledger_id), ledger.creator_id)


async def delete_released(ledgers: StreamLedgers, namespace: str, released: Sequence[ReleasedLedger]) -> list[str]:
    """Delete ledgers whose release is committed. Return the paths of their tracking records, for the caller to delete.

    While a restore rolls forward, `ledgers` only notes the deletions for later. The ledgers then still need their
    tracking records, so those paths are not returned.
    """

    async def delete(ledger: ReleasedLedger) -> bool:
        """Return True if the ledger is gone, and False if its deletion is deferred."""
        return await ledgers.delete_released(ledger.ledger_id, ledger.creator_id, ledger.version)

    outcomes = await gather_bounded(delete, released, AT_ONCE)
    obsolete_paths = []
    for ledger, is_gone in zip(released, outcomes, strict=True):
        if is_gone:
            obsolete_paths.append(released_path(namespace, ledger.ledger_id))
    return obsolete_paths


def forget_released(tx: TreeTransaction, paths: Sequence[str]) -> None:
    """Delete the records that `delete_released` has returned."""
    for path in paths:
        tx.delete(path)
