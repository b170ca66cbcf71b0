"""Discovers the registered bookies and their addresses in ZooKeeper (spec metadata §7.5).

A list's version combines the directory's czxid and cversion, so it grows with every change, even if the directory is
recreated. Watches yield complete sets, and skip repeats.

A bookie's address is cached from the first list that contains it, updated by a watch, and dropped when it unregisters.
While ZooKeeper is unreachable, the last known address is used.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from functools import partial

from ....errors import ConfigurationError, CorruptMetadata, MetadataError, NoSuchBookie, NotInitialized
from ....runtime.tasks import TaskScope
from ....types import BookieId, parse_bookie_id
from ...api import BookieServiceInfo, Mode, Versioned
from ...formats.service_info import parse_service_info
from .session.client import NoNode, Stat, ZooKeeper
from .session.watch_point import Changed
from .session.watching import Pacer, Subscription

log = logging.getLogger(__name__)

READONLY = "readonly"
"""Name of the directory of read-only bookies, beside the writable ones."""


def set_version(stat: Stat) -> int:
    return stat.czxid << 32 | (stat.cversion & 0xFFFFFFFF)


def bookie_ids(names: Iterable[str]) -> frozenset[BookieId]:
    """Parse znode names as bookie ids, and skip invalid ones with a warning."""
    found = []
    for name in names:
        if name == READONLY:
            continue
        try:
            found.append(parse_bookie_id(name))
        except ConfigurationError as error:
            log.warning("a registration is ignored: %s", error)
    return frozenset(found)


class AddressCache:
    """Caches the service info of registered bookies, and updates it through watches."""

    def __init__(self, zk: ZooKeeper, tracking: bool, tasks: TaskScope, pacer: Pacer) -> None:
        self._zk = zk
        self._paths = (f"{zk.root}/available/", f"{zk.root}/available/{READONLY}/")
        self._tracking = tracking
        self._tasks = tasks
        self._pacer = pacer
        self._known: dict[BookieId, BookieServiceInfo] = {}
        self._hints: dict[BookieId, Changed] = {}
        """One watch callback per bookie, however often it is loaded."""

    async def info(self, bookie_id: BookieId) -> BookieServiceInfo:
        """Return a bookie's service info, from the cache if possible. Raises `NoSuchBookie` and `MetadataError`."""
        known = self._known.get(bookie_id)
        return known if known is not None else await self._load(bookie_id)

    async def load_missing(self, bookie_ids: Iterable[BookieId]) -> None:
        """Load the service info of the bookies that are not cached yet, and ignore failures."""
        missing = [bookie_id for bookie_id in sorted(bookie_ids) if bookie_id not in self._known]
        results = await asyncio.gather(*map(self._load, missing), return_exceptions=True)
        for bookie_id, result in zip(missing, results, strict=True):
            if isinstance(result, MetadataError):
                log.debug("no address of bookie %s: %s", bookie_id, result)
            elif isinstance(result, BaseException):
                raise result

    async def _load(self, bookie_id: BookieId) -> BookieServiceInfo:
        changed = None
        if self._tracking:
            changed = self._hints.setdefault(bookie_id, partial(self._changed, bookie_id))
        for prefix in self._paths:
            try:
                data, _ = await self._zk.get(prefix + bookie_id, changed)
            except NoNode:
                continue
            info = self._known[bookie_id] = parse_service_info(data, bookie_id)
            return info
        self._hints.pop(bookie_id, None)
        raise NoSuchBookie(f"bookie {bookie_id} is not registered")

    def _changed(self, bookie_id: BookieId) -> None:
        """Reload a bookie's service info after a watch event. The old address stays in use until then."""
        if not self._zk.closed():
            self._tasks.spawn(self._reload(bookie_id), name=f"address-of-{bookie_id}")

    async def _reload(self, bookie_id: BookieId) -> None:
        failures = 0
        while not self._zk.closed():
            try:
                await self._load(bookie_id)
                return
            except (NoSuchBookie, CorruptMetadata):
                self._known.pop(bookie_id, None)
                return
            except MetadataError as error:
                failures = await self._pacer.after_failure(f"address of bookie {bookie_id}", error, failures)


class ZooKeeperDirectory:
    """Lists and watches the registered bookies in ZooKeeper (implements `BookieDirectory`)."""

    def __init__(self, zk: ZooKeeper, addresses: AddressCache, pacer: Pacer) -> None:
        self._zk = zk
        self._root = zk.root
        self._addresses = addresses
        self._pacer = pacer

    def _path(self, mode: Mode) -> str:
        return f"{self._root}/available" + ("" if mode is Mode.WRITABLE else f"/{READONLY}")

    async def list(self, mode: Mode) -> Versioned[frozenset[BookieId]]:
        path = self._path(mode)
        try:
            found = await self._zk.children(path, sync=True)
        except NoNode:
            if mode is Mode.WRITABLE and not self._zk.pin.instance_id:  # Pulsar creates it with the first bookie
                raise NotInitialized(f"there is no cluster: {path} is missing") from None
            return Versioned(frozenset(), 0)
        return await self._set(*found)

    async def _set(self, names: Sequence[str], stat: Stat) -> Versioned[frozenset[BookieId]]:
        bookies = bookie_ids(names)
        await self._addresses.load_missing(bookies)
        return Versioned(bookies, set_version(stat))

    async def list_all(self) -> Versioned[frozenset[BookieId]]:
        try:
            names, stat = await self._zk.children(f"{self._root}/cookies", sync=True)
        except NoNode:
            return Versioned(frozenset(), 0)
        return Versioned(bookie_ids(names), set_version(stat))

    async def info(self, bookie_id: BookieId) -> BookieServiceInfo:
        return await self._addresses.info(bookie_id)

    async def watch(self, mode: Mode) -> AsyncGenerator[Versioned[frozenset[BookieId]], None]:
        subscription = Subscription(self._zk, self._path(mode))
        version = -1

        async def read() -> tuple[object, Versioned[frozenset[BookieId]]]:
            found = await subscription.children()
            now = Versioned(frozenset[BookieId](), version + 1) if found is None else await self._set(*found)
            return now.value, now

        async with aclosing(subscription.follow(read, self._pacer, f"{mode.value} bookies")) as following:
            async for bookies in following:
                version = bookies.version
                yield bookies
