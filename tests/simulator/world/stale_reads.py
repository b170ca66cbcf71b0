"""Simulates reads of ledger metadata from a lagging replica of the metadata store.

Reads are as stale as `LedgerStore` allows: without `fresh=True`, a read may return an old record. Any other operation
(including a read of a ledger that the replica lacks, and a watch event) brings the replica up to date, after which it
falls behind again. A client never sees a record older than one that it has seen.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing
from typing import TypeVar

from bookkeeper.metadata.api import ANY, LedgerRange, LedgerStore, Version, Versioned
from bookkeeper.metadata.formats.ledger import parse
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.scan import PAGE_RECORDS, StoredLedger
from bookkeeper.metadata.stores.memory import MemoryStore
from bookkeeper.metadata.stores.records.ledgers import ledger_key
from bookkeeper.metadata.stores.records.store import Record, Table

from .world import World

T = TypeVar("T")

STALE_READ = "store: a read returned an old record"


class Replicas:
    """Gives each machine its own replica of the ledger metadata, which can be made to lag behind the store."""

    def __init__(self, world: World, store: MemoryStore) -> None:
        self._world = world
        self._store = store
        self._frozen: dict[str, dict[str, Record]] = {}

    def lag(self, machine: str) -> None:
        """Let `machine` read stale metadata: its replica stops following the changes that other machines make."""
        self._frozen.setdefault(machine, self._store.records(Table.LEDGERS))

    def sync(self, machine: str) -> None:
        if machine in self._frozen:
            self._frozen[machine] = self._store.records(Table.LEDGERS)

    def heal(self) -> None:
        """Bring all simulated replicas of the metadata store up to date, and end their lag."""
        self._frozen.clear()

    def stale(self, machine: str, ledger_id: int) -> Record | None:
        """The outdated ledger metadata that `machine` sees on a lagging metadata store replica; None if it is up to
        date."""
        key = ledger_key(ledger_id)
        record = self._frozen.get(machine, {}).get(key)
        if record is None or record == self._store.records(Table.LEDGERS).get(key):
            return None
        self._world.sometimes(STALE_READ)
        return record

    async def round_trip(self, machine: str) -> None:
        await self._store.faults.before(machine, "ledgers.read")
        await self._store.faults.after(machine, "ledgers.read")


class ReplicaLedgers(LedgerStore):
    """A ledger metadata store that reads from a possibly lagging copy for `machine`, unless a read passes
    `fresh=True`."""

    def __init__(self, leader: LedgerStore, replicas: Replicas, machine: str) -> None:
        self._leader = leader
        self._replicas = replicas
        self._machine = machine

    async def read(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata]:
        record = None if fresh else self._replicas.stale(self._machine, ledger_id)
        if record is None:
            return await self._synced(self._leader.read(ledger_id, fresh=fresh))
        await self._replicas.round_trip(self._machine)
        return Versioned(parse(record.data, ledger_id, record.ctime_ms), record.version)

    async def create(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        return await self._synced(self._leader.create(ledger_id, metadata))

    async def write(self, ledger_id: int, metadata: LedgerMetadata, expected: Version) -> Versioned[LedgerMetadata]:
        return await self._synced(self._leader.write(ledger_id, metadata, expected))

    def start_create(self, ledger_id: int, metadata: LedgerMetadata) -> asyncio.Future[Versioned[LedgerMetadata]]:
        return self._synced_when_done(self._leader.start_create(ledger_id, metadata))

    def start_write(
        self, ledger_id: int, metadata: LedgerMetadata, expected: Version
    ) -> asyncio.Future[Versioned[LedgerMetadata]]:
        return self._synced_when_done(self._leader.start_write(ledger_id, metadata, expected))

    async def remove(self, ledger_id: int, expected: Version = ANY) -> None:
        await self._synced(self._leader.remove(ledger_id, expected))

    def watch(self, ledger_id: int) -> AsyncGenerator[Versioned[LedgerMetadata] | None, None]:
        return self._each_synced(self._leader.watch(ledger_id))

    def ranges(self, op_timeout: float | None = None) -> AsyncGenerator[LedgerRange, None]:
        return self._each_synced(self._leader.ranges(op_timeout))

    def scan(
        self, op_timeout: float | None = None, *, limit: int = PAGE_RECORDS
    ) -> AsyncGenerator[list[StoredLedger], None]:
        return self._each_synced(self._leader.scan(op_timeout, limit=limit))

    async def _synced(self, operation: Awaitable[T]) -> T:
        try:
            return await operation
        finally:
            self._replicas.sync(self._machine)

    def _synced_when_done(self, operation: asyncio.Future[T]) -> asyncio.Future[T]:
        operation.add_done_callback(lambda _: self._replicas.sync(self._machine))
        return operation

    async def _each_synced(self, items: AsyncGenerator[T, None]) -> AsyncGenerator[T, None]:
        async with aclosing(items):
            async for item in items:
                self._replicas.sync(self._machine)
                yield item
