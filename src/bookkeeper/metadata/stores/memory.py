"""An in-memory metadata store for tests, demonstrations and the simulation.

A `MemoryStore` acts as the server, and each `MemoryDriver` is a client with its own session. `StoreFaults` injects
delays, lost requests, lost responses and late notifications. `MemoryStore.expire` expires a session.

The store and its clients may be on different simulated machines. So the store's timers run in the context that created
it, and notifications run in the client's context. A crashed client then receives nothing more, and does not cancel the
store's timers.
"""

from __future__ import annotations

import asyncio
import contextvars
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from ...errors import ServiceUnavailable, SessionLost
from ...runtime import Runtime, TimerHandle
from ..api import Version
from ..tree import TransactionLimits
from .records.driver import DEFAULT_SESSION_TIMEOUT_MS, UNLIMITED, RecordDriver
from .records.store import END, PERMANENT, SCAN_LIMIT, Change, Changes, Record, RecordStore, Table, Transaction

T = TypeVar("T")

FACTORY = "memory"
"""Name of this store in a cluster's layout."""


class StoreFaults:
    """Hooks that inject faults between a client and the in-memory store. The base class injects none.

    `client` is the driver's name, and `operation` a name such as `ledgers.write` or `session.renew`.
    """

    async def before(self, client: str, operation: str) -> None:
        """Called before a request reaches the store. Sleep to delay it, or raise `ServiceUnavailable` to drop it."""

    def before_put(self, client: str, operation: str) -> None:
        """Called before a transaction writes a record. Raise `StoreRefused` to fail that part of a group."""

    async def after(self, client: str, operation: str) -> None:
        """Called after the store has applied a request. Sleep to delay the response, or raise `ServiceUnavailable` with
        `maybe_applied` to drop it."""

    def notification_delay(self, client: str) -> float:  # noqa: ARG002
        """Return the delay in seconds before the client is notified of a change."""
        return 0.0


class MemoryStore:
    """The server side of the in-memory store: holds records and sessions, and notifies clients of changes."""

    def __init__(self, runtime: Runtime, *, faults: StoreFaults | None = None) -> None:
        self.faults = faults if faults is not None else StoreFaults()
        self._runtime = runtime
        self._context = contextvars.copy_context()
        self._tables: dict[str, dict[str, Record]] = {table: {} for table in Table}
        self._keys: dict[str, list[str]] = {table: [] for table in Table}
        """Each table's keys, in ascending order."""
        self._revisions: dict[str, Version] = dict.fromkeys(Table, 0)
        self._revision: Version = 0
        self._sessions: dict[int, TimerHandle] = {}
        self._last_session = PERMANENT
        self._clients: dict[_Client, contextvars.Context] = {}
        self.on_change: Callable[[Table, str, Record | None], None] | None = None
        """Called at once with the table, key and new record (or None) of every change. For checkers."""

    # --- records ---

    def transact(self, transaction: Callable[[Transaction], T], before_put: Callable[[], None] = lambda: None) -> T:
        """Run a transaction synchronously, and roll it back if it raises."""
        tx = _MemoryTransaction(self, before_put)
        try:
            result = transaction(tx)
        except BaseException:
            tx.undo()
            raise
        if tx.changes:
            self._notify(tx.changes)
        if self.on_change is not None:
            for table, key in tx.changes:
                self.on_change(Table(table), key, self._tables[table].get(key))
        return result

    def records(self, table: Table) -> dict[str, Record]:
        """Return a copy of a table's records by key."""
        return dict(self._tables[table])

    # --- sessions ---

    def start_session(self, timeout: float) -> int:
        self._last_session += 1
        self._arm(self._last_session, timeout)
        return self._last_session

    def renew_session(self, session: int, timeout: float) -> bool:
        timer = self._sessions.get(session)
        if timer is None:
            return False
        timer.cancel()
        self._arm(session, timeout)
        return True

    def expire(self, session: int) -> None:
        """Expire a session and delete its ephemeral records. Its client finds out at the next renewal."""
        timer = self._sessions.pop(session, None)
        if timer is None:
            return
        timer.cancel()

        def remove(tx: Transaction) -> None:
            for table in Table:
                for record in self.records(table).values():
                    if record.session == session:
                        tx.delete(table, record.key)

        self.transact(remove)

    def _arm(self, session: int, timeout: float) -> None:
        self._sessions[session] = self._context.run(self._runtime.call_later, timeout, self.expire, session)

    def is_live(self, session: int) -> bool:
        return session in self._sessions

    # --- notifications ---

    def attach(self, client: _Client) -> None:
        self._clients[client] = contextvars.copy_context()

    def detach(self, client: _Client) -> None:
        self._clients.pop(client, None)

    def _notify(self, changes: Changes) -> None:
        for client, context in self._clients.items():
            context.run(self._runtime.call_later, self.faults.notification_delay(client.name), client.receive, changes)


class _MemoryTransaction(Transaction):
    def __init__(self, store: MemoryStore, before_put: Callable[[], None]) -> None:
        self._store = store
        self._before_put = before_put
        self.changes: list[Change] = []
        self._before: list[tuple[Table, str, Record | None, Version]] = []
        """The undo log: table, key, record and table revision before each change."""

    def get(self, table: Table, key: str) -> Record | None:
        return self._store._tables[table].get(key)

    def put(self, table: Table, key: str, data: bytes, *, session: int = PERMANENT) -> Version:
        if session != PERMANENT and not self._store.is_live(session):
            raise SessionLost("the session with the metadata store has ended")
        self._before_put()
        old = self.get(table, key)
        version = self._next_revision(table, key, old)
        ctime = old.ctime_ms if old is not None else self._store._runtime.wall_ms()
        if old is None:
            insort(self._store._keys[table], key)
        self._store._tables[table][key] = Record(key, bytes(data), version, ctime, session)
        return version

    def delete(self, table: Table, key: str) -> None:
        old = self.get(table, key)
        if old is not None:
            self._next_revision(table, key, old)
            self._remove(table, key)

    def _remove(self, table: Table, key: str) -> None:
        keys = self._store._keys[table]
        del keys[bisect_left(keys, key)]
        del self._store._tables[table][key]

    def scan(self, table: Table, *, after: str = "", limit: int = SCAN_LIMIT) -> list[Record]:
        records = self._store._tables[table]
        return [records[key] for key in self.keys(table, after=after, limit=limit)]

    def keys(self, table: Table, *, after: str = "", before: str = END, limit: int | None = None) -> list[str]:
        keys = self._store._keys[table]
        start, end = bisect_right(keys, after), bisect_left(keys, before)
        return keys[start : end if limit is None else min(end, start + limit)]

    def clear(self, table: Table) -> None:
        for key in self.keys(table):
            self.delete(table, key)

    def revision(self, table: Table) -> Version:
        return self._store._revisions[table]

    def _next_revision(self, table: Table, key: str, old: Record | None) -> Version:
        store = self._store
        self._before.append((table, key, old, store._revisions[table]))
        self.changes.append((table, key))
        store._revision += 1
        store._revisions[table] = store._revision
        return store._revision

    def undo(self) -> None:
        for table, key, record, revision in reversed(self._before):
            self._store._revisions[table] = revision
            there = self.get(table, key) is not None
            if record is None:
                if there:
                    self._remove(table, key)
            else:
                if not there:
                    insort(self._store._keys[table], key)
                self._store._tables[table][key] = record


class _Client(RecordStore):
    """One client's connection to the in-memory store, on which faults are injected."""

    def __init__(self, store: MemoryStore, name: str) -> None:
        self.name = name
        self._store = store
        self._open = False

    async def open(self, *, create: bool = False) -> None:  # noqa: ARG002  (it is there with its first client)
        await self._request("open", lambda: self._store.attach(self))
        self._open = True

    async def close(self) -> None:
        self._open = False
        self._store.detach(self)

    async def run(
        self,
        name: str,
        transaction: Callable[[Transaction], T],
        *,
        write: bool = True,  # noqa: ARG002
    ) -> T:
        if not self._open:
            raise ServiceUnavailable("the metadata driver is not open")
        before_put = partial(self._store.faults.before_put, self.name, name)
        return await self._request(name, lambda: self._store.transact(transaction, before_put))

    async def start_session(self, timeout: float) -> int:
        return await self._request("session.start", lambda: self._store.start_session(timeout))

    async def renew_session(self, session: int, timeout: float) -> bool:
        return await self._request("session.renew", lambda: self._store.renew_session(session, timeout))

    async def end_session(self, session: int) -> None:
        await self._request("session.end", lambda: self._store.expire(session))

    async def _request(self, name: str, action: Callable[[], T]) -> T:
        faults = self._store.faults
        await asyncio.sleep(0)  # yield to other tasks, as a real request would
        await faults.before(self.name, name)
        result = action()
        await faults.after(self.name, name)
        return result

    def receive(self, changes: Changes) -> None:
        if self._open:
            self.on_changes(changes)


class MemoryDriver(RecordDriver):
    """The metadata driver for a `MemoryStore`. `name` identifies it to `StoreFaults`, and `limits` imitates another
    store's transaction limits."""

    def __init__(
        self,
        store: MemoryStore,
        runtime: Runtime,
        *,
        name: str = "client",
        session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
        retry_ms: int | None = None,
        owner: str | None = None,
        store_mark_time: bool = True,
        limits: TransactionLimits = UNLIMITED,
    ) -> None:
        super().__init__(
            _Client(store, name),
            runtime,
            factory=FACTORY,
            session_timeout_ms=session_timeout_ms,
            retry_ms=retry_ms,
            owner=owner,
            store_mark_time=store_mark_time,
            limits=limits,
        )
        self.store = store

    @property
    def session(self) -> int:
        """The current session id, as `MemoryStore.expire` takes it, or 0 without a session."""
        return self._link.session.current
