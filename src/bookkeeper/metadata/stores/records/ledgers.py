"""Ledger metadata and ledger id allocation on a transactional record store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial

from ....errors import CorruptMetadata, LedgerExists, LedgerIdOverflow, NoSuchLedger, VersionConflict
from ....types import MAX_LEDGER_ID, LedgerState
from ...api import ANY, LedgerRange, Version, Versioned
from ...formats import ledger as ledger_serde
from ...ledger_metadata import LedgerMetadata, with_token
from ...scan import PAGE_RECORDS, StoredLedger, next_page_size
from ..batching import Batch, CancellingBatcher, waiting
from .groups import Change, ChangeGroups, driver_closed
from .store import Record, Table, Transaction
from .store_client import StoreClient

log = logging.getLogger(__name__)

ID_COUNTER = "idgen"
"""The key of the next ledger id, in decimal, in the table CLUSTER."""

TOKEN_VERSION = 3
"""First metadata format version that has a creation token."""


def ledger_key(ledger_id: int) -> str:
    """Return a ledger's key: its id in 19 digits, so that keys sort like ids."""
    return f"{ledger_id:019d}"


def _parse(ledger_id: int, record: Record) -> LedgerMetadata:
    return ledger_serde.parse(record.data, ledger_id, record.ctime_ms)


class Ledgers:
    """Stores ledger metadata (implements `LedgerStore`)."""

    def __init__(self, link: StoreClient, before_recovery: Callable[[int], Awaitable[None]]) -> None:
        self._before_recovery = before_recovery
        self._link = link
        self._random = link.runtime.random("ledger-ctoken")
        self._creates: ChangeGroups[LedgerMetadata] = ChangeGroups(link, "ledgers.create", Table.LEDGERS)
        self._writes: ChangeGroups[LedgerMetadata] = ChangeGroups(link, "ledgers.write", Table.LEDGERS)

    async def create(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        return await self.start_create(ledger_id, metadata)

    def start_create(self, ledger_id: int, metadata: LedgerMetadata) -> asyncio.Future[Versioned[LedgerMetadata]]:
        """Start storing a new ledger's metadata. The future fails with `LedgerExists` if the id is taken.

        Format 3 has a random token, which distinguishes our own attempt whose response was lost from another client's
        record. In older formats an existing record always counts as another client's.
        """
        token = 0
        if metadata.format_version >= TOKEN_VERSION:
            token = self._random.randrange(MAX_LEDGER_ID)
            metadata = with_token(metadata, token)
        key, data = ledger_key(ledger_id), ledger_serde.serialize(metadata)

        def create(tx: Transaction, unknown: bool) -> Version:
            record = tx.get(Table.LEDGERS, key)
            if record is None:
                return tx.put(Table.LEDGERS, key, data)
            if unknown and token and _parse(ledger_id, record).ctoken == token:
                return record.version
            raise LedgerExists(f"ledger {ledger_id} exists")

        return self._creates.submit(Change(key, metadata, create), len(data))

    async def read(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata]:  # noqa: ARG002
        """Read a ledger's metadata, which is never stale. Raises `NoSuchLedger`, `CorruptMetadata`."""
        record = await self._link.get("ledgers.read", Table.LEDGERS, ledger_key(ledger_id))
        if record is None:
            raise NoSuchLedger(f"there is no ledger {ledger_id}")
        return Versioned(_parse(ledger_id, record), record.version)

    async def write(self, ledger_id: int, metadata: LedgerMetadata, expected: Version) -> Versioned[LedgerMetadata]:
        if metadata.state is LedgerState.IN_RECOVERY:
            await self._before_recovery(ledger_id)
        return await self.start_write(ledger_id, metadata, expected)

    def start_write(
        self, ledger_id: int, metadata: LedgerMetadata, expected: Version
    ) -> asyncio.Future[Versioned[LedgerMetadata]]:
        key, data = ledger_key(ledger_id), ledger_serde.serialize(metadata)

        def write(tx: Transaction, unknown: bool) -> Version:
            # Equal records mean the same state, so it does not matter whose write it was.
            record = tx.get(Table.LEDGERS, key) if unknown else None
            if record is not None and record.data == data and expected not in (ANY, record.version):
                return record.version
            check_version(tx, ledger_id, key, expected)
            return tx.put(Table.LEDGERS, key, data)

        return self._writes.submit(Change(key, metadata, write), len(data))

    async def remove(self, ledger_id: int, expected: Version = ANY) -> None:
        key = ledger_key(ledger_id)

        def remove(tx: Transaction) -> None:
            if tx.get(Table.LEDGERS, key) is not None:
                check_version(tx, ledger_id, key, expected)
                tx.delete(Table.LEDGERS, key)

        await self._link.change("ledgers.remove", remove)

    async def watch(self, ledger_id: int) -> AsyncGenerator[Versioned[LedgerMetadata] | None, None]:
        """Yield a ledger's metadata and its updates, skipping corrupt ones. If it is absent, yield None and stop."""
        async with aclosing(self._link.follow_record("ledgers.watch", Table.LEDGERS, ledger_key(ledger_id))) as records:
            async for record in records:
                if record is None:
                    yield None
                    return
                try:
                    metadata = _parse(ledger_id, record)
                except CorruptMetadata as error:
                    log.error("%s", error)
                    continue
                yield Versioned(metadata, record.version)

    async def ranges(self, op_timeout: float | None = None) -> AsyncGenerator[LedgerRange, None]:  # noqa: ARG002
        """Yield all ledger ids in ascending pages."""
        after = ""
        while True:
            page = await self._link.read("ledgers.ranges", partial(_ids_after, after, self._link.store.page_size))
            if not page:
                return
            yield LedgerRange(tuple(map(int, page)))
            after = page[-1]

    async def scan(
        self,
        op_timeout: float | None = None,  # noqa: ARG002
        *,
        limit: int = PAGE_RECORDS,
    ) -> AsyncGenerator[list[StoredLedger], None]:
        """Yield all stored records in ascending pages. Each page is read in one transaction."""
        after = ""
        count = limit = min(limit, self._link.store.page_size)
        while page := await self._link.read("ledgers.scan", partial(_records_after, after, count)):
            after, count = ledger_key(page[-1].ledger_id), next_page_size(page, limit)
            yield page


def _records_after(after: str, limit: int, tx: Transaction) -> list[StoredLedger]:
    records = tx.scan(Table.LEDGERS, after=after, limit=limit)
    return [StoredLedger(int(record.key), record.data, record.ctime_ms) for record in records]


def _ids_after(after: str, limit: int, tx: Transaction) -> list[str]:
    return tx.keys(Table.LEDGERS, after=after, limit=limit)


def check_version(tx: Transaction, ledger_id: int, key: str, expected: Version) -> None:
    record = tx.get(Table.LEDGERS, key)
    if record is None:
        raise NoSuchLedger(f"there is no ledger {ledger_id}")
    if expected not in (ANY, record.version):
        raise VersionConflict(f"ledger {ledger_id} has version {record.version}, not {expected}")


def next_id_of(tx: Transaction) -> int:
    """Read the ledger id counter within a transaction."""
    record = tx.get(Table.CLUSTER, ID_COUNTER)
    return int(record.data) if record is not None else 0


class LedgerIds:
    """Allocates ledger ids from a counter. Calls `on_restore` to advance it if it is below its high-water mark."""

    def __init__(self, link: StoreClient, on_restore: Callable[[], Awaitable[None]]) -> None:
        self._link = link
        self._on_restore = on_restore
        self._groups: CancellingBatcher[None] = CancellingBatcher(link.tasks, self._serve, driver_closed)

    async def allocate(self) -> int:
        """Allocate the next ledger id. A lost response may skip one. Raises `LedgerIdOverflow`."""
        ledger_id: int = await self._groups.submit(None)
        return ledger_id

    async def _serve(self, group: Batch[None]) -> None:
        while calls := waiting(group):
            for future, ledger_id in zip(calls, await self._reserve(len(calls)), strict=False):
                if not future.done():
                    future.set_result(ledger_id)

    async def _reserve(self, count: int) -> range:
        """Allocate up to `count` ids. Returns none if the counter had to be advanced after a restore."""

        def reserve(tx: Transaction) -> range:
            first = next_id_of(tx)
            if first < tx.id_high_water():
                return range(0)
            if first > MAX_LEDGER_ID:
                raise LedgerIdOverflow("all ledger ids are used up")
            end = min(first + count, MAX_LEDGER_ID + 1)
            tx.put(Table.CLUSTER, ID_COUNTER, b"%d" % end)
            return range(first, end)

        if not (ids := await self._link.change("ids.allocate", reserve)):
            await self._on_restore()
        return ids
