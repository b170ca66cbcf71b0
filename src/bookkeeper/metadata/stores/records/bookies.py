"""Bookie registration, discovery and cookies on a transactional record store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from ....errors import (
    AlreadyRegistered,
    CookieConflict,
    CookieExists,
    CookieNotFound,
    NoSuchBookie,
    NotInitialized,
    ServiceUnavailable,
)
from ....types import BookieId
from ...api import ANY, BookieServiceInfo, Mode, Unsubscribe, Version, Versioned
from ...formats.service_info import encode_service_info, parse_service_info
from .session import EphemeralRecord
from .store import Changes, Record, Table, Transaction
from .store_client import INSTANCE_ID, StoreClient

_TABLES = {Mode.WRITABLE: Table.AVAILABLE, Mode.READ_ONLY: Table.READ_ONLY}


class Registration:
    """Registers bookies as ephemeral records (implements `BookieRegistry`)."""

    def __init__(self, link: StoreClient) -> None:
        self._link = link
        self._instance: Record | None = None  # the instance id at the last registration
        self._claimed: dict[tuple[Table, str], EphemeralRecord] = {}

    async def register(self, bookie_id: BookieId, mode: Mode, info: BookieServiceInfo) -> None:
        """Register a bookie, waiting up to a session timeout for its earlier session to end.

        A read-only registration atomically removes the writable one. Raises `AlreadyRegistered` and `SessionLost`.
        """
        data = encode_service_info(info)
        taken = False

        async def attempt() -> bool | None:
            nonlocal taken
            session = await self._link.session.live()
            taken, instance = await self._link.change(
                "registration.register",
                lambda tx: (not _register(tx, bookie_id, mode, data, session), tx.get(Table.CLUSTER, INSTANCE_ID)),
            )
            if taken:
                return None
            if not self._claimed and not self._link.hub.closed:
                self._link.spawn(self._follow_instance(), "follow-instance")
            self._instance = instance
            self._claimed[_TABLES[mode], bookie_id] = EphemeralRecord(_TABLES[mode], bookie_id, session)
            return True

        tables = tuple((table, bookie_id) for table in _TABLES.values())
        try:
            async with asyncio.timeout(self._link.session.timeout + self._link.store.expiry_delay):
                await self._link.until("registration.register", tables, attempt)
        except TimeoutError:
            if not taken:
                raise ServiceUnavailable(f"bookie {bookie_id} could not be registered in time") from None
            raise AlreadyRegistered(
                f"bookie {bookie_id} is registered by another live process: is one already running?"
            ) from None

    async def _follow_instance(self) -> None:
        """Withdraw the registrations when the instance id changes, so that another cluster's clients do not use
        them."""
        changes = self._link.follow_record("registration.instance", Table.CLUSTER, INSTANCE_ID, any_cluster=True)
        async with aclosing(changes):
            async for found in changes:
                if found != self._instance:
                    await self._withdraw(list(self._claimed.values()))
                    self._link.session.registration_listeners.notify()

    async def _withdraw(self, claimed: list[EphemeralRecord]) -> None:
        def remove(tx: Transaction) -> None:
            for ephemeral in claimed:
                ephemeral.remove(tx)

        while not self._link.hub.closed:
            try:
                return await self._link.change("registration.withdraw", remove, any_cluster=True)
            except ServiceUnavailable:
                await asyncio.sleep(self._link.session.timeout / 10)
        return None

    async def unregister(self, bookie_id: BookieId, mode: Mode) -> None:
        table = _TABLES[mode]
        await self._link.change("registration.unregister", lambda tx: tx.delete(table, bookie_id))

    async def is_registered(self, bookie_id: BookieId) -> bool:

        def read(tx: Transaction) -> bool:
            return any(tx.get(table, bookie_id) is not None for table in _TABLES.values())

        return await self._link.read("registration.is_registered", read)

    def on_registration_lost(self, callback: Callable[[], None]) -> Unsubscribe:
        return self._link.session.registration_listeners.add(callback)


def _register(tx: Transaction, bookie_id: BookieId, mode: Mode, data: bytes, session: int) -> bool:
    """Store a bookie's registration within a transaction. Returns False if another session holds the id."""
    held = [tx.get(table, bookie_id) for table in _TABLES.values()]
    if any(record is not None and record.session != session for record in held):
        return False
    table = _TABLES[mode]
    if tx.get(table, bookie_id) is None:
        tx.put(table, bookie_id, data, session=session)
    if mode is Mode.READ_ONLY:
        tx.delete(Table.AVAILABLE, bookie_id)
    return True


class Discovery:
    """Lists registered bookies and caches their service info (implements `BookieDirectory`)."""

    def __init__(self, link: StoreClient) -> None:
        self._link = link
        self._known: dict[str, BookieServiceInfo] = {}
        self._epoch = 0
        """Counts changes of registrations, so that a read that raced with one is not cached."""
        link.hub.listen(self._forget_changed)

    async def list(self, mode: Mode) -> Versioned[frozenset[BookieId]]:
        return _versioned(await self._link.read("discovery.list", lambda tx: _listed(tx, _TABLES[mode])))

    async def list_all(self) -> Versioned[frozenset[BookieId]]:
        return _versioned(await self._link.read("discovery.list_all", lambda tx: _listed(tx, Table.COOKIES)))

    async def info(self, bookie_id: BookieId) -> BookieServiceInfo:
        """Return a bookie's service info, which is cached until its registration changes.

        Raises `NoSuchBookie` and `CorruptMetadata`.
        """
        known = self._known.get(bookie_id)
        if known is not None:
            return known
        epoch = self._epoch
        record = await self._link.read("discovery.info", lambda tx: _registered(tx, bookie_id))
        if record is None:
            raise NoSuchBookie(f"bookie {bookie_id} is not registered")
        info = parse_service_info(record.data, bookie_id)
        if epoch == self._epoch:
            self._known[bookie_id] = info
        return info

    async def watch(self, mode: Mode) -> AsyncGenerator[Versioned[frozenset[BookieId]], None]:
        table = _TABLES[mode]
        async with aclosing(
            self._link.follow("discovery.watch", table, None, lambda tx: _list(tx, table))
        ) as following:
            async for found in following:
                yield _versioned(found)

    def _forget_changed(self, changes: Changes) -> None:
        if changes is None:
            self._known.clear()
            self._epoch += 1
            return
        for table, key in changes:
            if table in (Table.AVAILABLE, Table.READ_ONLY):
                self._known.pop(key, None)
                self._epoch += 1


def _listed(tx: Transaction, table: Table) -> tuple[Version, list[str]]:
    """Return a table's revision and keys. Raises `NotInitialized` if there is no cluster."""
    if tx.get(Table.CLUSTER, INSTANCE_ID) is None:
        raise NotInitialized("there is no cluster at this address: `bookkeeper metadata init` makes one")
    return _list(tx, table)


def _list(tx: Transaction, table: Table) -> tuple[Version, list[str]]:
    return tx.revision(table), tx.keys(table)


def _versioned(found: tuple[Version, list[str]]) -> Versioned[frozenset[BookieId]]:
    return Versioned(frozenset(map(BookieId, found[1])), found[0])


def _registered(tx: Transaction, bookie_id: BookieId) -> Record | None:
    return tx.get(Table.AVAILABLE, bookie_id) or tx.get(Table.READ_ONLY, bookie_id)


class Cookies:
    """Stores bookies' cookies (implements `CookieStore`).

    A write with an unknown outcome is not retried. Two processes with the same configuration have the same cookie, so
    finding an equal one does not prove that this write succeeded.
    """

    def __init__(self, link: StoreClient) -> None:
        self._link = link

    async def create(self, bookie_id: BookieId, data: bytes) -> Version:

        def create(tx: Transaction) -> Version:
            if tx.get(Table.COOKIES, bookie_id) is not None:
                raise CookieExists(f"bookie {bookie_id} has a cookie")
            return tx.put(Table.COOKIES, bookie_id, data)

        return await self._link.change("cookies.create", create, repeat=False)

    async def read(self, bookie_id: BookieId) -> Versioned[bytes]:
        record = await self._link.read("cookies.read", lambda tx: _cookie(tx, bookie_id, ANY))
        return Versioned(record.data, record.version)

    async def write(self, bookie_id: BookieId, data: bytes, expected: Version) -> Version:

        def write(tx: Transaction) -> Version:
            _cookie(tx, bookie_id, expected)
            return tx.put(Table.COOKIES, bookie_id, data)

        return await self._link.change("cookies.write", write, repeat=False)

    async def remove(self, bookie_id: BookieId, expected: Version) -> None:

        def remove(tx: Transaction) -> None:
            _cookie(tx, bookie_id, expected)
            tx.delete(Table.COOKIES, bookie_id)

        await self._link.change("cookies.remove", remove, repeat=False)


def _cookie(tx: Transaction, bookie_id: BookieId, expected: Version) -> Record:
    record = tx.get(Table.COOKIES, bookie_id)
    if record is None:
        raise CookieNotFound(f"bookie {bookie_id} has no cookie")
    if expected not in (ANY, record.version):
        raise CookieConflict(f"the cookie of bookie {bookie_id} has version {record.version}, not {expected}")
    return record
