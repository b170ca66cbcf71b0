"""Tracks ledgers that belong to no segment in *intent* records, so that a crash cannot leak them (spec streams §7.3).

    <namespace>/.intents/<ledger id>           a writer may still use this ledger for a segment
    <namespace>/.intents/<ledger id>.orphan    no writer can use the ledger any more (see `orphans`)

A writer stores the intent before creating the ledger, and deletes the intent in the transaction that starts the
segment. Removing an empty segment restores the intent atomically. So whenever a writer dies, a segment or an intent
refers to its ledger, and cleanup need not compare all ledgers with all streams.

Another client may have taken the ledger id, so the intent and the ledger's metadata carry the same random token.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from ...client.writer import LedgerWriter
from ...errors import (
    BookKeeperError,
    IncorrectParameterError,
    LedgerExistError,
    NoSuchLedgerOnMetadataError,
    NoSuchRecord,
    NotEnoughBookiesError,
    RecordExists,
    StreamMetadataError,
)
from ...metadata.tree import Create, Delete, Operation, RecordTree
from ...record_format import RecordFormat, Style
from ..ledgers import MARK, LedgerCheck, StreamLedgers, is_unused
from .paths import LogPaths

INTENTS = ".intents"


@dataclass(frozen=True, slots=True)
class Intent:
    stream: str
    mark: str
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
        """Parse the record that names a ledger which no segment uses yet. Raises `StreamMetadataError`."""
        return _FORMAT.decode(data, path)


_FORMAT = RecordFormat(Intent, "intent record", Style.COMPACT, StreamMetadataError)


class RecordedLedgers:
    """Creates a stream's ledgers, and records each id until a segment uses it, so that a crash leaks no ledger."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: StreamLedgers) -> None:
        self._tree = tree
        self._stream = paths.name
        self._directory = f"{paths.namespace}/{INTENTS}"
        self._ledgers = ledgers

    def _path(self, ledger_id: int) -> str:
        return f"{self._directory}/{ledger_id}"

    def _record(self, ledger_id: int, mark: str) -> Create:
        return Create(self._path(ledger_id), Intent(self._stream, mark, self._ledgers.wall_ms()).encode())

    async def create(self) -> LedgerWriter:
        """Create a ledger and return its writer. Its id is first recorded as unused, so that maintenance can delete it
        after a crash. Raises `MetadataError` and the errors of `create_ledger`."""
        while True:  # ends at the first id that no client has chosen for itself
            ledger_id = await self._ledgers.reserve_id()
            try:
                await self._store(self._record(ledger_id, self._ledgers.mark))
                return await self._ledgers.create_marked(ledger_id)
            except RecordExists:
                continue
            except LedgerExistError:
                await self._forget(ledger_id)
            except (NotEnoughBookiesError, IncorrectParameterError):  # after other errors the ledger may exist
                await self._forget(ledger_id)
                raise

    async def _store(self, record: Create) -> None:
        try:
            await self._tree.commit([record])
        except NoSuchRecord:
            await self._tree.make(self._directory)
            await self._tree.commit([record])

    async def _forget(self, ledger_id: int) -> None:
        with suppress(BookKeeperError):  # maintenance removes it
            await self._tree.delete(self._path(ledger_id))

    def id_of(self, ledger: LedgerWriter) -> int:
        return ledger.id

    async def close(self, ledger: LedgerWriter) -> None:
        await self._ledgers.close(ledger)

    async def delete(self, ledger_id: int, check: LedgerCheck = is_unused) -> None:
        """Delete an unused ledger if it exists, and then the metadata node that tracks it for cleanup."""
        if await self._ledgers.delete(ledger_id, check):
            await self._forget(ledger_id)

    def link(self, ledger_id: int) -> Operation:
        """Return the metadata operation that takes a ledger off the list of unused ones when a segment starts using it.
        The operation fails if maintenance has already claimed the ledger for deletion."""
        return Delete(self._path(ledger_id))

    async def unlink(self, ledger_id: int) -> list[Operation]:
        """Return the metadata operations that list a removed segment's ledger as unused, so that maintenance can delete
        it. Returns no operations for a ledger without the ownership token (`MARK`) in its custom metadata."""
        try:
            mark = (await self._ledgers.metadata(ledger_id)).custom_metadata.get(MARK)
        except NoSuchLedgerOnMetadataError:
            return []
        if mark is None or await self._tree.get(self._path(ledger_id), fresh=True) is not None:
            return []
        await self._tree.make(self._directory)
        return [self._record(ledger_id, mark.decode(errors="replace"))]
