"""Runs the driver's transactions with retries, resolves unknown outcomes, and implements watches.

A transaction without a response is retried until the retry time is over. Once an attempt may have been applied, a later
conflict may be with that attempt. Only then does the caller's `resolve` inspect the store, and either return the result
or raise the conflict. It runs in a separate read-only transaction, because the failed attempt's own partial writes
would look like an earlier success. A write that can be neither repeated nor recognised uses `repeat=False`, and reports
its unknown outcome.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import TypeVar

from ....errors import LedgerExists, MetadataError, RecordRefused, ServiceUnavailable, SessionLost, VersionConflict
from ....runtime import Runtime, TaskScope
from ....runtime.shielding import shielded
from ....runtime.waiting.backoff import Backoff, Pauses
from ...versions import ANY
from ..identity import ClusterMismatch, ClusterPin
from .changes import ChangeHub, HubClosed
from .session import EphemeralRecord, SessionKeeper
from .store import Record, RecordStore, StoreRefused, Table, Transaction

T = TypeVar("T")
H = TypeVar("H", bound=EphemeralRecord)
V = TypeVar("V")
"""A version, or any other value that changes with the watched state."""

log = logging.getLogger(__name__)

BACKOFF = Backoff(first=0.05, longest=1.0, jitter=(0.5, 1.0))
"""The pauses between attempts of one operation."""

WATCH_BACKOFF = Backoff(first=0.2, longest=5.0)
"""The pauses between a watch's failed reads."""


INSTANCE_ID = "INSTANCEID"
"""The key of the instance id in the table CLUSTER."""


def instance_of(tx: Transaction) -> str | None:
    """Read the cluster's instance id within a transaction, or return None if there is no cluster."""
    record = tx.get(Table.CLUSTER, INSTANCE_ID)
    return None if record is None else record.data.decode()


class StoreClient:
    """Runs transactions and watches for all components of one driver, with retries and the check of the instance id."""

    def __init__(self, store: RecordStore, runtime: Runtime, *, session_timeout: float, retry_seconds: float) -> None:
        self.store = store
        self.runtime = runtime
        self.retry_seconds = retry_seconds
        self.hub = ChangeHub(store.set_interest)
        self.pin = ClusterPin()
        self.session = SessionKeeper(store, runtime, timeout=session_timeout)
        self._random = runtime.random("metadata")
        self.tasks = TaskScope(runtime, "metadata-link", on_error=_ignore_error)

    def _check_pin(self, tx: Transaction) -> None:
        self.pin.check(instance_of(tx))

    def _in_pinned_cluster(self, transaction: Callable[[Transaction], T]) -> Callable[[Transaction], T]:
        def checked(tx: Transaction) -> T:
            tx.require(self._check_pin)
            return transaction(tx)

        return checked

    async def read(self, name: str, read: Callable[[Transaction], T], *, any_cluster: bool = False) -> T:
        """Run a read-only transaction, with retries. Raises `ClusterMismatch` unless `any_cluster`."""
        read = read if any_cluster else self._in_pinned_cluster(read)
        return await self._attempt(name, lambda _unknown: self.store.run(name, read, write=False), repeat=True)

    async def get(self, name: str, table: Table, key: str) -> Record | None:
        """Read one record, with retries."""
        return await self.read(name, lambda tx: tx.get(table, key))

    async def change(
        self,
        name: str,
        transaction: Callable[[Transaction], T],
        *,
        resolve: Callable[[Transaction, MetadataError], T] | None = None,
        repeat: bool = True,
        any_cluster: bool = False,
    ) -> T:
        """Run a writing transaction, with retries.

        After an attempt with an unknown outcome, `resolve` decides whether a conflict means success. With
        `repeat=False`, such an attempt is not retried.
        """
        transaction = transaction if any_cluster else self._in_pinned_cluster(transaction)

        async def attempt(unknown: bool) -> T:
            try:
                return await (self.store.run(name, transaction) if repeat else self.store.run_once(name, transaction))
            except (LedgerExists, VersionConflict, RecordRefused) as conflict:
                if resolve is None or not unknown:
                    raise
                met, read = conflict, resolve
            return await self.store.run(name, self._in_pinned_cluster(lambda tx: read(tx, met)), write=False)

        try:
            return await self._attempt(name, attempt, repeat=repeat)
        except SessionLost:
            self.session.wake()
            raise

    async def change_resolving(self, name: str, transaction: Callable[[bool, Transaction], T]) -> T:
        """Run a writing transaction that resolves unknown outcomes itself, with retries. Its first argument says
        whether an earlier attempt may have been applied."""

        def attempt(unknown: bool) -> Awaitable[T]:
            return self.store.run(name, self._in_pinned_cluster(partial(transaction, unknown)))

        return await self._attempt(name, attempt, repeat=True)

    async def acquire(
        self, name: str, create: Callable[[Transaction, list[H]], H | None], directory: str = ""
    ) -> H | None:
        """Run a transaction that creates an ephemeral record, and track the record. Returns None if it created none.

        The transaction appends each record to the list before creating it, and checks the list for one that an earlier
        attempt created. A failed or cancelled call leaves no record. Calls for one `directory` of the tree take turns,
        and one that is cancelled before its turn sends nothing.
        """
        await (turn := self.session.creating(directory)).acquire()
        if self.hub.closed or self.tasks.closed:
            turn.release()
            raise ServiceUnavailable("the metadata driver is closed")
        creating = self.tasks.spawn(self._acquire(name, create), name=name)
        creating.add_done_callback(lambda _: turn.release())
        try:
            return await shielded(creating)
        except asyncio.CancelledError:
            if creating.cancelled() and not asyncio.current_task().cancelling():  # type: ignore[union-attr]
                raise SessionLost(f"{name}: the metadata driver was closed") from None
            creating.add_done_callback(self._abandon)
            raise

    async def _acquire(self, name: str, create: Callable[[Transaction, list[H]], H | None]) -> H | None:
        tried: list[H] = []
        try:
            ephemeral = await self.change(name, lambda tx: create(tx, tried))
        except BaseException:
            for left_behind in tried:
                self.session.abandon(left_behind)
            raise
        if ephemeral is not None:
            self.session.hold(ephemeral)
        return ephemeral

    def _abandon(self, creating: asyncio.Task[H | None]) -> None:
        """Clean up the ephemeral record of a creation whose caller was cancelled."""
        if not creating.cancelled() and creating.exception() is None:
            ephemeral = creating.result()
            if ephemeral is not None:
                self.session.abandon(ephemeral)

    async def release(
        self, name: str, ephemeral: EphemeralRecord, *, first: Callable[[Transaction], bool] = lambda _: False
    ) -> bool:
        """Run `first` and delete an ephemeral record in one transaction. Returns the result of `first`."""

        def finish(tx: Transaction) -> bool:
            result = first(tx)
            ephemeral.remove(tx)
            return result

        self.session.drop(ephemeral)
        try:
            return await self.change(name, finish)
        except BaseException:
            self.session.abandon(ephemeral)  # so that others need not wait until the session ends
            raise

    def spawn(self, work: Coroutine[object, object, None], name: str) -> None:
        """Run `work` as a background task until the driver is closed."""
        self.tasks.spawn(work, name=name)

    async def close(self) -> None:
        await self.tasks.close()

    async def retry(self, name: str, step: Callable[[], Awaitable[T]]) -> T:
        """Call an idempotent function, and retry it on `ServiceUnavailable` until the retry time is over."""
        return await self._attempt(name, lambda _unknown: step(), repeat=True)

    async def _attempt(self, name: str, run: Callable[[bool], Awaitable[T]], *, repeat: bool) -> T:
        deadline = self.runtime.now() + self.retry_seconds
        unknown = False
        failures = 0
        while True:
            try:
                return await run(unknown)
            except (ClusterMismatch, StoreRefused) as error:
                error.maybe_applied |= unknown
                raise
            except ServiceUnavailable as error:
                unknown = unknown or error.maybe_applied
                if (
                    self.hub.closed
                    or (unknown and not repeat)
                    or self.runtime.now() + BACKOFF.pause(failures) > deadline
                ):
                    raise ServiceUnavailable(f"{name}: {error}", maybe_applied=unknown) from None
            await asyncio.sleep(BACKOFF.jittered(failures, self._random))
            failures += 1

    async def follow(
        self,
        name: str,
        table: Table,
        key: str | None,
        read: Callable[[Transaction], tuple[V, T]],
        *,
        any_cluster: bool = False,
    ) -> AsyncGenerator[tuple[V, T], None]:
        """Yield the version and value that `read` returns, now and whenever the version changes.

        Failed reads are retried forever. Ends when the driver is closed.
        """
        read = read if any_cluster else self._in_pinned_cluster(read)
        seen: V | None = None
        pauses = Pauses(WATCH_BACKOFF)
        try:
            with self.hub.subscribe((table, key)) as changes:
                while True:
                    changes.clear()
                    try:
                        version, value = await self.store.run(name, read, write=False)
                    except MetadataError as error:
                        log.warning("%s: %s; trying again", name, error)
                        await asyncio.sleep(pauses.next())
                        continue
                    pauses.reset()
                    if version != seen:
                        seen = version
                        yield version, value
                    await changes.changed()
        except HubClosed:
            return

    async def follow_record(
        self, name: str, table: Table, key: str, *, any_cluster: bool = False
    ) -> AsyncGenerator[Record | None, None]:
        """Yield a record now and after each write, or None while it is missing, until the driver is closed."""

        def read(tx: Transaction) -> tuple[int, Record | None]:
            record = tx.get(table, key)
            return ANY if record is None else record.version, record

        async with aclosing(self.follow(name, table, key, read, any_cluster=any_cluster)) as following:
            async for _, record in following:
                yield record

    async def until(
        self, name: str, tables: tuple[tuple[Table, str | None], ...], poll: Callable[[], Awaitable[T | None]]
    ) -> T:
        """Call `poll` now and after each change in `tables`, and return its first result that is not None.

        Raises `SessionLost` if the driver is closed meanwhile.
        """
        try:
            with self.hub.subscribe(*tables) as changes:
                while True:
                    changes.clear()
                    found = await poll()
                    if found is not None:
                        return found
                    await changes.changed()
        except HubClosed:
            raise SessionLost(f"{name}: the metadata driver was closed") from None


def _ignore_error(task: str, error: BaseException) -> None:
    """Ignore a task's error, which the task's caller receives."""
