"""Tracks ledgers that belong to no segment in *intent* records, so that a crash cannot leak them (spec streams §7.3).

    <namespace>/.intents/<ledger id>           a writer may still use this ledger for a segment
    <namespace>/.intents/<ledger id>.orphan    maintenance has *claimed* the ledger, so no writer can use it any more

A writer stores the intent before creating the ledger, and deletes the intent in the transaction that starts the
segment. Removing an empty segment restores the intent atomically. So whenever a writer dies, a segment or an intent
refers to its ledger, and cleanup (`segments.orphans`) need not compare all ledgers with all streams.

Another client may have taken the ledger id, so the intent and the ledger's metadata both have the creator's random id.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, replace

from ...client.writer import LedgerWriter
from ...errors import (
    BookKeeperError,
    IncorrectParameterError,
    LedgerExistError,
    NoSuchLedgerOnMetadataError,
    NotEnoughBookiesError,
    RecordChanged,
    RecordExists,
    StreamMetadataError,
)
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Create, Delete, Operation, RecordTree
from ...record_format import RecordFormat, Style
from ..ledgers import MARK, LedgerCheck, StreamLedgers, is_unused
from . import layout
from .paths import LogPaths
from .records import create_if_missing, create_new, delete_if_present

log = logging.getLogger(__name__)

CLAIMED = ".orphan"


@dataclass(frozen=True, slots=True)
class Intent:
    """The contents of an intent record."""

    stream: str
    mark: str
    """The random id of the ledger's creator."""
    time: int
    """When it was stored, by the writer's clock. Only reports use it."""
    seen: int | None = None
    """When maintenance first found it, by the cluster's clock."""
    has_entries: bool = False
    """Set by maintenance, which then keeps the ledger."""

    def encode(self) -> bytes:
        return _FORMAT.encode(self)

    @staticmethod
    def decode(data: bytes, path: str) -> Intent:
        """Parse an intent record. Raises `StreamMetadataError`."""
        return _FORMAT.decode(data, path)


_FORMAT = RecordFormat(Intent, "intent record", Style.COMPACT, StreamMetadataError)


class RecordedLedgers:
    """Creates a stream's ledgers, and records each id until a segment uses it, so that a crash leaks no ledger."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: StreamLedgers) -> None:
        self._tree = tree
        self._stream = paths.name
        self._directory = layout.INTENTS.below(paths.namespace)
        self._ledgers = ledgers

    def _path(self, ledger_id: int) -> str:
        return f"{self._directory}/{ledger_id}"

    def _encode_intent(self, creator_id: str) -> bytes:
        return Intent(self._stream, creator_id, self._ledgers.wall_ms()).encode()

    async def create(self) -> LedgerWriter:
        """Store an intent, create its ledger, and return the ledger's writer.

        Raises `MetadataError` and the errors of `create_ledger`.
        """
        ledger = None
        while ledger is None:  # an application may have chosen the id for a ledger of its own, so try the next
            ledger = await self._create_with_id(await self._ledgers.reserve_id())
        return ledger

    async def _create_with_id(self, ledger_id: int) -> LedgerWriter | None:
        """Like `create`, but return None if this id is taken, by another intent or by an existing ledger.

        After a failure, the new intent is deleted only if this call has certainly created no ledger. After other
        errors, such as a lost response, the ledger may exist, and maintenance needs the intent to find it.
        """
        creator_id = self._ledgers.mark  # `create_marked` stores it in the ledger's metadata too
        try:
            await create_new(self._tree, self._path(ledger_id), self._encode_intent(creator_id))
        except RecordExists:  # another intent has this id
            return None
        try:
            return await self._ledgers.create_marked(ledger_id)
        except LedgerExistError:  # another client's ledger has this id
            await self._forget(ledger_id)
            return None
        except (NotEnoughBookiesError, IncorrectParameterError):  # refused before a ledger was created
            await self._forget(ledger_id)
            raise

    async def _forget(self, ledger_id: int) -> None:
        """Try to delete a ledger's intent. After a failure, maintenance deletes it."""
        with suppress(BookKeeperError):
            await delete_if_present(self._tree, self._path(ledger_id))

    def id_of(self, ledger: LedgerWriter) -> int:
        return ledger.id

    async def close(self, ledger: LedgerWriter) -> None:
        await self._ledgers.close(ledger)

    async def delete(self, ledger_id: int, check: LedgerCheck = is_unused) -> None:
        """Delete an unused ledger if it exists, and then its intent. Both stay if `check` rejects the ledger."""
        is_gone = await self._ledgers.delete(ledger_id, check)
        if is_gone:
            await self._forget(ledger_id)

    def link(self, ledger_id: int) -> Operation:
        """Return the operation that deletes a ledger's intent, for the transaction that puts the ledger to use.

        The operation fails if maintenance has already claimed the ledger for deletion.
        """
        return Delete(self._path(ledger_id))

    async def unlink(self, ledger_id: int) -> list[Operation]:
        """Return the operations that restore a ledger's intent, for the transaction that removes its empty segment.

        This is the inverse of `link`. The caller deletes the ledger next, and the intent lets maintenance do so after a
        crash. The list is empty if the ledger is gone, has no creator's id, or already has an intent.
        """
        try:
            metadata = await self._ledgers.metadata(ledger_id)
        except NoSuchLedgerOnMetadataError:  # nothing is left to leak
            return []
        creator_id = metadata.custom_metadata.get(MARK)
        if creator_id is None:  # as in Java's ledgers; maintenance could not tell it from a later one with its id
            return []
        has_intent = await self._tree.get(self._path(ledger_id), fresh=True) is not None
        if has_intent:  # creating it again would fail the caller's transaction
            return []
        await create_if_missing(self._tree, self._directory)  # the operation below fails without its parent
        return [Create(self._path(ledger_id), self._encode_intent(creator_id.decode(errors="replace")))]


@dataclass(frozen=True, slots=True)
class StoredIntent:
    """An intent as maintenance has read it."""

    ledger_id: int
    path: str
    intent: Intent

    @property
    def claimed(self) -> bool:
        return self.path.endswith(CLAIMED)


async def read_intents(tree: RecordTree, namespace: str) -> list[StoredIntent] | None:
    """Read a namespace's intents, sorted by ledger id, and skip malformed ones.

    Return None, not an empty list, if the directory of intents is missing. Maintenance then publishes no counts of
    orphans for the namespace.
    """
    directory = layout.INTENTS.below(namespace)
    listing = await tree.children(directory, fresh=True)
    if listing is None:
        return None
    names = [name for name in listing.names if name.removesuffix(CLAIMED).isdecimal()]
    nodes = await tree.get_many([f"{directory}/{name}" for name in names])
    found = []
    for name, node in zip(names, nodes, strict=True):
        if node is None:  # it was deleted or claimed after the listing
            continue
        path = f"{directory}/{name}"
        ledger_id = int(name.removesuffix(CLAIMED))
        try:
            found.append(StoredIntent(ledger_id, path, Intent.decode(node.data, path)))
        except StreamMetadataError as error:
            log.warning("%s; its ledger is kept", error)
    return sorted(found, key=lambda stored: stored.ledger_id)


async def update_intent(tree: RecordTree, stored: StoredIntent, changed: Intent) -> None:
    """Replace an intent's contents. Raises `RecordChanged` if another client has changed or deleted it."""

    async def update(tx: TreeTransaction) -> None:
        await _require_unchanged(tx, stored)
        tx.put(stored.path, changed.encode())

    await transact(tree, update)


async def claim_intent(tree: RecordTree, stored: StoredIntent) -> StoredIntent:
    """Rename an intent, so that no writer can use its ledger any more, and return it with its new path.

    A writer's transaction that starts a segment deletes the old path, and so fails. Raises like `update_intent`.
    """
    claimed = replace(stored, path=stored.path + CLAIMED)

    async def claim(tx: TreeTransaction) -> None:
        await _require_unchanged(tx, stored)
        tx.delete(stored.path)
        tx.put(claimed.path, stored.intent.encode())

    await transact(tree, claim)
    return claimed


async def delete_intent(tree: RecordTree, claimed: StoredIntent) -> None:
    """Delete a claimed intent whose ledger is gone, or is not the intent's."""
    await delete_if_present(tree, claimed.path)


async def _require_unchanged(tx: TreeTransaction, stored: StoredIntent) -> None:
    """Raise `RecordChanged` unless the intent is still as it was read. The commit fails if it changes later."""
    node = await tx.get(stored.path)
    if node is None or Intent.decode(node.data, stored.path) != stored.intent:
        raise RecordChanged(f"another client has changed {stored.path}", stored.path)
