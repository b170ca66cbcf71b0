"""Wraps a metadata driver so that calls time out, and are refused from any event loop but the client's.

A driver retries for as long as its store is unreachable. Here each call is cancelled after `metadataTimeoutSec` and
raises `StoreTimeout`; a write may then have been applied or not. Watches have no timeout. Closing the client ends all
calls at once.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import aclosing
from typing import Any, Protocol, TypeVar

from ..errors import BookKeeperError, CorruptMetadata, NoSuchLedger, ServiceUnavailable, StoreTimeout, WrongLoopError
from ..metadata.api import (
    ANY,
    BookieDirectory,
    BookieServiceInfo,
    LedgerIdAllocator,
    LedgerRange,
    LedgerStore,
    MetadataDriver,
    Mode,
    Version,
    Versioned,
)
from ..metadata.cluster_state.bookie_records import BookieRecords, MachineRecord, cluster_directory
from ..metadata.cluster_state.restores import RestoreRecords
from ..metadata.cluster_state.roll_forward import RollForwardState
from ..metadata.formats.ledger import serialize
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.scan import PAGE_RECORDS, StoredLedger
from ..metadata.tree import EphemeralNode, Listing, Node, Operation, ReadBatch, RecordTree, Written
from ..runtime import Runtime
from ..runtime.concurrency import concurrently
from ..runtime.loop_thread import ThisThread
from ..types import BookieId

T = TypeVar("T")

RECORDS_PER_CALL = 256
"""The maximum number of metadata records read in one call. Longer lists take several calls, each with a timeout."""


class OwnerLoop:
    """The event loop that owns a client. The client must not be used from any other."""

    __slots__ = ("loop", "thread")

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        """The client's event loop; None until it connects."""
        self.thread = ThisThread()
        """The thread that runs the loop."""

    def bind(self) -> None:
        """Bind the client to the running loop."""
        self.loop = asyncio.get_running_loop()
        self.thread = ThisThread()

    def check(self) -> None:
        """Raise `WrongLoopError` unless called on the client's event loop. A call from a forked process raises too."""
        loop = self.loop
        if loop is None or (self.thread.runs_here() and loop.is_running()):
            return
        if asyncio._get_running_loop() is not loop:
            raise wrong_loop()
        self.thread = ThisThread()  # the loop has moved to another thread since the client connected


def wrong_loop() -> WrongLoopError:
    """The error for a call from another event loop or thread."""
    return WrongLoopError(
        "this client belongs to another event loop: connect one in each loop, thread and process that needs it; "
        "bookkeeper.sync has one that threads may share"
    )


class Calls:
    """Runs the metadata calls of one client, each with a timeout. All have the same one, so they share a timer."""

    def __init__(self, owner_loop: OwnerLoop, name: str, seconds: float) -> None:
        """`name` identifies the metadata store in errors. `seconds` is the timeout per call; 0 or less disables it."""
        self._owner_loop = owner_loop
        self._name = name
        self._seconds = seconds if seconds > 0 else math.inf
        self._in_flight: dict[asyncio.Timeout | asyncio.Future[Any], tuple[float, str]] = {}
        """Each call's deadline and description, oldest first."""
        self._timer: asyncio.TimerHandle | None = None
        self._ended = False

    async def make(self, call: Coroutine[Any, Any, T], what: str) -> T:
        """Await a metadata call. Raises `StoreTimeout`, `WrongLoopError`, or, once closed, `ServiceUnavailable`."""
        try:
            self._check()
        except BookKeeperError:
            call.close()
            raise
        deadline = asyncio.timeout(None)
        try:
            async with deadline:
                self._add(deadline, what)
                try:
                    return await call
                finally:
                    self._remove(deadline)
        except TimeoutError:
            if not deadline.expired():
                raise
            raise self._expiry(what) from None

    def start(self, what: str, submit: Callable[..., asyncio.Future[T]], *arguments: object) -> asyncio.Future[T]:
        """Queue a metadata call that needs no task, and return its future. Errors are those of `make`."""
        self._check()
        future = submit(*arguments)
        self._add(future, what)
        future.add_done_callback(self._remove)
        return future

    def _check(self) -> None:
        self._owner_loop.check()
        if self._ended:
            raise self._expiry("")

    def _expiry(self, what: str) -> ServiceUnavailable:
        if self._ended:
            return ServiceUnavailable("the client was closed", maybe_applied=True)
        return StoreTimeout(
            f"the metadata store {self._name} did not answer within {self._seconds:g} s, {what} "
            "(metadataTimeoutSec); is it running, and reachable from here?"
        )

    def _add(self, call: asyncio.Timeout | asyncio.Future[Any], what: str) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._seconds
        self._in_flight[call] = deadline, what
        if self._timer is None and deadline < math.inf:
            self._timer = loop.call_at(deadline, self._expire, deadline)

    def _remove(self, call: asyncio.Timeout | asyncio.Future[Any]) -> None:
        self._in_flight.pop(call, None)
        if not self._in_flight and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self, until: float) -> None:
        """Fail the calls whose deadline is not after `until`, and set the timer for the next one."""
        self._timer = None
        for call, (deadline, what) in list(self._in_flight.items()):
            loop = asyncio.get_running_loop()
            if deadline > max(until, loop.time()):
                self._timer = loop.call_at(deadline, self._expire, deadline)
                return
            del self._in_flight[call]
            if isinstance(call, asyncio.Timeout):
                call.reschedule(loop.time())
            elif not call.done():
                call.set_exception(self._expiry(what))

    def end(self) -> None:
        """Fail all metadata store calls in flight, and refuse new ones."""
        self._ended = True
        if self._timer is not None:
            self._timer.cancel()
        self._expire(math.inf)


class StoreLedgers:
    """A `LedgerStore` whose calls have timeouts."""

    def __init__(self, ledgers: LedgerStore, calls: Calls) -> None:
        self._ledgers = ledgers
        self._calls = calls

    async def create(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        return await self.start_create(ledger_id, metadata)

    def start_create(self, ledger_id: int, metadata: LedgerMetadata) -> asyncio.Future[Versioned[LedgerMetadata]]:
        return self._calls.start(f"creating ledger {ledger_id}", self._ledgers.start_create, ledger_id, metadata)

    async def read(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata]:
        reading = self._ledgers.read(ledger_id, fresh=fresh)
        return await self._calls.make(reading, f"reading the record of ledger {ledger_id}")

    async def write(self, ledger_id: int, metadata: LedgerMetadata, expected: Version) -> Versioned[LedgerMetadata]:
        writing = self._ledgers.write(ledger_id, metadata, expected)
        return await self._calls.make(writing, f"writing the record of ledger {ledger_id}")

    def start_write(
        self, ledger_id: int, metadata: LedgerMetadata, expected: Version
    ) -> asyncio.Future[Versioned[LedgerMetadata]]:
        what = f"writing the record of ledger {ledger_id}"
        return self._calls.start(what, self._ledgers.start_write, ledger_id, metadata, expected)

    async def remove(self, ledger_id: int, expected: Version = ANY) -> None:
        await self._calls.make(self._ledgers.remove(ledger_id, expected), f"deleting ledger {ledger_id}")

    def watch(self, ledger_id: int) -> AsyncGenerator[Versioned[LedgerMetadata] | None, None]:
        return self._ledgers.watch(ledger_id)

    async def ranges(self, op_timeout: float | None = None) -> AsyncGenerator[LedgerRange, None]:
        """Iterate over all ledger ids, one range of ids at a time. Fetching each range has its own timeout."""
        async with aclosing(self._ledgers.ranges(op_timeout)) as ranges:
            while (found := await self._calls.make(_next(ranges), "listing ledgers")) is not None:
                yield found

    async def scan(
        self, op_timeout: float | None = None, *, limit: int = PAGE_RECORDS
    ) -> AsyncGenerator[list[StoredLedger], None]:
        """Iterate over the stored records of all ledgers. Fetching each page has its own timeout."""
        async with aclosing(self._ledgers.scan(op_timeout, limit=limit)) as pages:
            while (page := await self._calls.make(_next(pages), "scanning ledgers")) is not None:
                yield page


class BasicLedgers(StoreLedgers):
    """Provides `start_create`, `start_write` and `scan` for a custom driver that lacks them."""

    def __init__(self, ledgers: LedgerStore, calls: Calls, runtime: Runtime) -> None:
        super().__init__(ledgers, calls)
        self._runtime = runtime

    async def create(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        return await self._calls.make(self._ledgers.create(ledger_id, metadata), f"creating ledger {ledger_id}")

    def start_create(self, ledger_id: int, metadata: LedgerMetadata) -> asyncio.Future[Versioned[LedgerMetadata]]:
        return self._runtime.spawn(self.create(ledger_id, metadata), name=f"creation of ledger {ledger_id}")

    def start_write(
        self, ledger_id: int, metadata: LedgerMetadata, expected: Version
    ) -> asyncio.Future[Versioned[LedgerMetadata]]:
        return self._runtime.spawn(self.write(ledger_id, metadata, expected), name=f"update of ledger {ledger_id}")

    async def scan(
        self, op_timeout: float | None = None, *, limit: int = PAGE_RECORDS
    ) -> AsyncGenerator[list[StoredLedger], None]:
        async with aclosing(self.ranges(op_timeout)) as ranges:
            async for found in ranges:
                for start in range(0, len(found.ids), limit):
                    records = await concurrently(map(self._stored, found.ids[start : start + limit]))
                    if page := [each for each in records if each is not None]:
                        yield page

    async def _stored(self, ledger_id: int) -> StoredLedger | None:
        try:
            metadata = (await self.read(ledger_id)).value
        except NoSuchLedger:
            return None
        except CorruptMetadata:
            return StoredLedger(ledger_id, b"", -1)  # which cannot be decoded either
        return StoredLedger(ledger_id, serialize(metadata), metadata.ctime)


def _is_basic(ledgers: LedgerStore) -> bool:
    """Return whether a store's own class lacks `start_create`. One that a wrapper delegates would bypass its
    `create`."""
    return getattr(type(ledgers), "start_create", None) in (None, LedgerStore.start_create)


async def _next(pages: AsyncGenerator[T, None]) -> T | None:
    return await anext(pages, None)


class StoreIds:
    """A `LedgerIdAllocator` whose calls have timeouts."""

    def __init__(self, ids: LedgerIdAllocator, calls: Calls) -> None:
        self._ids = ids
        self._calls = calls

    async def allocate(self) -> int:
        return await self._calls.make(self._ids.allocate(), "allocating a ledger id")


class StoreDirectory:
    """A `BookieDirectory` whose calls have timeouts."""

    def __init__(self, directory: BookieDirectory, calls: Calls) -> None:
        self._directory = directory
        self._calls = calls

    async def list(self, mode: Mode) -> Versioned[frozenset[BookieId]]:
        return await self._calls.make(self._directory.list(mode), f"listing {mode.value} bookies")

    async def list_all(self) -> Versioned[frozenset[BookieId]]:
        return await self._calls.make(self._directory.list_all(), "listing all bookies")

    async def info(self, bookie_id: BookieId) -> BookieServiceInfo:
        return await self._calls.make(self._directory.info(bookie_id), f"looking up the address of {bookie_id}")

    def watch(self, mode: Mode) -> AsyncGenerator[Versioned[frozenset[BookieId]], None]:
        return self._directory.watch(mode)


class Marks(Protocol):
    """The methods with which writers mark a ledger as under-replicated, or withdraw that mark."""

    async def mark(self, ledger_id: int, missing: Sequence[str]) -> None: ...

    async def withdraw(self, ledger_id: int) -> None:
        """Remove a ledger's under-replication mark. Raises `LockHeld` if a replication worker has locked the ledger."""


class StoreMarks:
    """Under-replication marks, with timeouts on all calls."""

    def __init__(self, driver: MetadataDriver, calls: Calls) -> None:
        self._driver = driver
        self._calls = calls

    async def mark(self, ledger_id: int, missing: Sequence[str]) -> None:
        marking = self._driver.underreplication.mark(ledger_id, missing)
        await self._calls.make(marking, f"marking ledger {ledger_id} as under-replicated")

    async def withdraw(self, ledger_id: int) -> None:
        async def remove() -> None:
            lock = await self._driver.underreplication.acquire(ledger_id, with_mark=True)
            try:
                await lock.mark_replicated()
            finally:
                await lock.release()

        await self._calls.make(remove(), f"removing the mark of ledger {ledger_id}")


class StoreTree(RecordTree):
    """A `RecordTree` (the metadata store's ZooKeeper-style nodes) whose calls have timeouts. Watches have none, nor do
    calls on an ephemeral node returned by `enter`."""

    def __init__(self, tree: RecordTree, calls: Calls) -> None:
        self._tree = tree
        self._calls = calls
        self.limits = tree.limits
        self.cluster_parent = tree.cluster_parent

    async def get(self, path: str, *, fresh: bool = False) -> Node | None:
        return await self._calls.make(self._tree.get(path, fresh=fresh), f"reading {path}")

    async def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        found: list[Node | None] = []
        for start in range(0, len(paths), RECORDS_PER_CALL):
            part = paths[start : start + RECORDS_PER_CALL]
            found += await self._calls.make(self._tree.get_many(part), f"reading {len(part)} records")
        return found

    async def children(self, path: str, *, fresh: bool = False) -> Listing | None:
        return await self._calls.make(self._tree.children(path, fresh=fresh), f"listing {path}")

    async def read_batch(
        self, paths: Sequence[str], directories: Sequence[str] = (), *, fresh: bool = False
    ) -> ReadBatch:
        what = f"reading {(paths or directories)[0]} and other records"
        return await self._calls.make(self._tree.read_batch(paths, directories, fresh=fresh), what)

    def watch(self, path: str) -> AsyncGenerator[Node | None, None]:
        return self._tree.watch(path)

    def watch_children(self, path: str) -> AsyncGenerator[Listing | None, None]:
        return self._tree.watch_children(path)

    async def commit(self, operations: Sequence[Operation]) -> Written:
        where = operations[0].path if operations else "nowhere"
        return await self._calls.make(self._tree.commit(operations), f"changing {where}")

    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes = b"") -> EphemeralNode:
        return await self._calls.make(
            self._tree.create_ephemeral(directory, name, data), f"creating an ephemeral node in {directory}"
        )


class ClientStore:
    """The parts of a metadata driver that a client uses, with timeouts."""

    def __init__(
        self, runtime: Runtime, driver: MetadataDriver, owner_loop: OwnerLoop, name: str, seconds: float
    ) -> None:
        self.unwrapped = driver
        """The driver itself, without timeouts. `Admin` needs its other parts."""
        self._calls = Calls(owner_loop, name, seconds)
        self.ledgers: LedgerStore = StoreLedgers(driver.ledgers, self._calls)
        if _is_basic(driver.ledgers):
            self.ledgers = BasicLedgers(driver.ledgers, self._calls, runtime)
        self.ids: LedgerIdAllocator = StoreIds(driver.ids, self._calls)
        self.discovery: BookieDirectory = StoreDirectory(driver.discovery, self._calls)
        self.tree: RecordTree = StoreTree(driver.tree, self._calls)
        self.underreplication: Marks = StoreMarks(driver, self._calls)

    async def open(self) -> None:
        await self._calls.make(self.unwrapped.open(), "connecting")

    async def instance_id(self) -> str | None:
        """Read the cluster's current instance id from the metadata store."""
        return await self._calls.make(self.unwrapped.admin.instance_id(), "reading the instance id")

    async def cluster_directory(self) -> str:
        """Return the metadata store directory for this cluster's status records, such as the bookies' disk reports."""
        return await self._calls.make(cluster_directory(self.unwrapped), "reading the instance id")

    async def recorded_machines(self, bookies: Sequence[BookieId]) -> dict[BookieId, MachineRecord]:
        """Read the records that name these bookies' machines."""
        return await self._calls.make(BookieRecords(self.unwrapped).machines(bookies), "reading the bookies' machines")

    async def next_ledger_id(self) -> int:
        return await self._calls.make(self.unwrapped.restores.next_id(), "reading the ledger id counter")

    async def skip_ledger_ids(self) -> None:
        """Move the ledger id counter to a new block, as a restore does."""
        await self._calls.make(self.unwrapped.restores.skip_ids(0), "moving the ledger id counter")

    async def gc_suspended(self) -> bool:
        """Whether the bookies' garbage collection is suspended because the metadata store was restored from a
        backup."""
        records = RestoreRecords(self.unwrapped, await self.instance_id())
        return await self._calls.make(records.hold(), "checking for a restore") is not None

    async def roll_forward_state(self) -> RollForwardState | None:
        """Return the progress of rolling a restored store forward, or None if there is no such restore."""
        records = RestoreRecords(self.unwrapped, await self.instance_id())
        found = await self._calls.make(records.roll_forward_state(), "checking for a restore")
        return None if found is None else found.value

    def end_calls(self) -> None:
        """Fail the metadata store calls in flight with `ServiceUnavailable`, and refuse new ones."""
        self._calls.end()

    async def close(self) -> None:
        """End the session. Idempotent."""
        await self.unwrapped.close()

    async def is_available(self) -> bool:
        """Whether the store responds."""
        try:
            return await self._calls.make(self.unwrapped.is_available(), "checking availability")
        except StoreTimeout:
            return False
