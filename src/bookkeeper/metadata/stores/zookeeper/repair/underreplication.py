"""Stores under-replication marks and replication locks below `underreplication` (spec metadata §9.1 to §9.4).

    LAYOUT                               the format of this subtree
    ledgers/hhhh/hhhh/hhhh/hhhh/urL...   a mark, which lists a ledger's lost replicas
    locks/urL...                         ephemeral; a worker is repairing this ledger

Each mark has its last directory to itself, and both are created and deleted together. Higher directories are deleted
with their last mark.

Workers search the marks in random order to avoid contention. A worker creates the lock and then reads the mark again,
because it may have been deleted or changed. `mark_replicated` deletes only that version, so a newer report stays.

`poll` lists every directory afresh. `get` uses listings that are cached until their watches fire, so a waiting worker
sends no requests.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Sequence
from random import Random

from .....errors import LockHeld, SessionLost
from .....runtime.api import Runtime
from .....runtime.concurrency import AT_ONCE, concurrently
from .....runtime.tasks import TaskScope
from .....runtime.waiting.rate_limit import RateLimit
from ....api import SKIPPED_MARKS_PER_SECOND, UnderreplicatedLedger, Version
from ....formats.underreplication import LAYOUT, check_layout, encode_lock, encode_mark, parse_lock, parse_mark
from ....ledger_metadata import LedgerMetadata
from ....tree import Create, Delete
from ..ledgers import ZooKeeperLedgers
from ..locks import OwnedNode, OwnedNodes
from ..paths import MARK_LEVELS, mark_ledger_id, mark_name, mark_path
from ..session.client import BadVersion, NodeExists, NoNode, NotEmpty, Refused, ZooKeeper
from ..session.listings import Listings
from ..session.watching import Pacer
from ..settings import ZooKeeperSettings
from .switches import RepairSwitches

Ids = list[int]

MAX_CANDIDATES = 20
"""The marked ledgers to remember from one search. With more, other workers would often have taken them first."""

Names = Callable[[str], Awaitable[Sequence[str]]]
"""Lists a directory. A missing one counts as empty."""


def in_random_order(names: Sequence[str], random: Random) -> Iterator[str]:
    """Yield the names in random order. Shuffles lazily, because callers often take only a few."""
    left = list(names)
    while left:
        at = random.randrange(len(left))
        left[at], left[-1] = left[-1], left[at]
        yield left.pop()


class ZooKeeperLedgerLock:
    """A held replication lock on a ledger (implements `LedgerLock`)."""

    def __init__(
        self, store: ZooKeeperUnderreplication, ledger_id: int, owned: OwnedNode, mark_version: Version | None
    ) -> None:
        self.ledger_id = ledger_id
        self.lost = owned.lost
        self._store = store
        self._owned = owned
        self.mark_version = mark_version

    async def write_marked(self, metadata: LedgerMetadata, expected: Version, replicas: Sequence[str]) -> None:
        await self._store.mark(self.ledger_id, replicas)  # only the lock's holder can remove it
        own_version = 0 if self.mark_version is None else self.mark_version + 1  # a new node has version 0
        if await self._store.mark_version(self.ledger_id) == own_version:
            self.mark_version = own_version
        await self._store.records.write_locked(metadata, expected, self._owned)

    async def mark_replicated(self) -> bool:
        try:
            if self.mark_version is None or self.lost.is_set():
                return False
            return await self._store.delete_mark(self.ledger_id, self.mark_version, self._owned)
        finally:
            await self.release()

    async def release(self) -> None:
        await self._store.locks.release(self._owned)


class ZooKeeperUnderreplication(RepairSwitches):
    """Stores under-replication marks and replication locks in ZooKeeper (implements `UnderreplicationStore`)."""

    def __init__(
        self, zk: ZooKeeper, settings: ZooKeeperSettings, runtime: Runtime, tasks: TaskScope, records: ZooKeeperLedgers
    ) -> None:
        super().__init__(zk, Pacer(runtime))
        self.records = records
        self._runtime = runtime
        self._settings = settings
        self._random: Random = runtime.random("zookeeper-poll")
        self._ledgers = self._base + "/ledgers"
        self._locks = self._base + "/locks"
        self.locks = OwnedNodes(zk, tasks)
        self._listings = Listings(zk)
        self._seen: Ids = []  # candidates from the last search
        self._opened = False
        self._rate = RateLimit(runtime, settings.tasks_per_second)

    async def _open(self) -> None:
        """Create the under-replication znodes, or check their layout. Raises `UnderreplicationIncompatible`."""
        if self._opened:
            return
        await self._zk.ensure(self._base)
        try:
            await self._zk.create(self._base + "/LAYOUT", LAYOUT)
        except NodeExists:
            check_layout((await self._zk.get(self._base + "/LAYOUT"))[0])
        await self._zk.ensure(self._ledgers)
        await self._zk.ensure(self._locks)
        self._opened = True

    # --- marks ---

    def _mark(self, ledger_id: int) -> str:
        return f"{self._ledgers}/{mark_path(ledger_id)}"

    def _now(self) -> int:
        return self._runtime.wall_ms() if self._settings.store_mark_time else -1

    async def mark(self, ledger_id: int, missing: Sequence[str]) -> None:
        await self._open()
        path = self._mark(ledger_id)
        while True:
            fresh = encode_mark(UnderreplicatedLedger(ledger_id, tuple(dict.fromkeys(missing)), self._now()))
            with contextlib.suppress(Refused):
                await self._zk.transact([Create(path.rpartition("/")[0]), Create(path, fresh)])
                return None
            try:
                return await self._zk.create_with_parents(path, fresh)
            except NodeExists:
                if await self._add_to_mark(path, ledger_id, missing):
                    return None

    async def _add_to_mark(self, path: str, ledger_id: int, missing: Sequence[str]) -> bool:
        """Add lost replicas to a ledger's existing mark. Returns False if it was changed or deleted concurrently."""
        try:
            data, stat = await self._zk.get(path)
            known = parse_mark(data, ledger_id)
            replicas = tuple(dict.fromkeys([*known.replicas, *missing]))
            if replicas == known.replicas:
                await self._zk.set(path, data, stat.version)
                return True
            await self._zk.set(path, encode_mark(UnderreplicatedLedger(ledger_id, replicas, self._now())), stat.version)
        except (NoNode, BadVersion):
            return False
        return True

    async def mark_version(self, ledger_id: int) -> Version | None:
        stat = await self._zk.exists(self._mark(ledger_id))
        return None if stat is None else stat.version

    async def info(self, ledger_id: int) -> UnderreplicatedLedger | None:
        try:
            data, _ = await self._zk.get(self._mark(ledger_id))
        except NoNode:
            return None
        return parse_mark(data, ledger_id)

    async def list(
        self, predicate: Callable[[Sequence[str]], bool] | None = None
    ) -> AsyncGenerator[UnderreplicatedLedger, None]:
        async with contextlib.aclosing(self._marked_below([self._ledgers], 0)) as pages:
            async for ledger_ids in pages:
                for mark in await concurrently(map(self.info, ledger_ids)):
                    if mark is not None and (predicate is None or predicate(mark.replicas)):
                        yield mark

    async def _marked_below(self, directories: Sequence[str], level: int) -> AsyncGenerator[Ids, None]:
        """Yield the ids of the under-replicated ledgers below these directories, in ascending pages.

        Directories are listed concurrently, because each mark has its own.
        """
        for start in range(0, len(directories), AT_ONCE):
            part = directories[start : start + AT_ONCE]
            listings = await concurrently(map(self._names, part))
            if level == MARK_LEVELS:
                yield [found for names in listings for name in names if (found := mark_ledger_id(name)) is not None]
                continue
            below = [f"{path}/{name}" for path, names in zip(part, listings, strict=True) for name in names]
            async with contextlib.aclosing(self._marked_below(below, level + 1)) as pages:
                async for page in pages:
                    yield page

    async def _names(self, path: str) -> Sequence[str]:
        try:
            return (await self._zk.children(path, sync=True))[0]
        except NoNode:
            return ()

    async def delete_mark(self, ledger_id: int, version: Version, owned: OwnedNode) -> bool:
        """Delete a ledger's under-replication mark at this version, with its lock and any emptied directories.

        Returns whether the mark was deleted. The lock remains if it was not, or if its directory has other children.
        """
        path = self._mark(ledger_id)
        directory = path.rpartition("/")[0]
        steps = [Delete(path, version), Delete(directory), Delete(owned.path)]
        try:
            await self._zk.transact(steps, session=owned.session, own=owned.path)
        except NotEmpty:
            return await self._delete_mark_alone(path, version)
        except (NoNode, BadVersion, SessionLost):
            return False
        for _ in range(MARK_LEVELS - 1):
            directory = directory.rpartition("/")[0]
            if not await self._delete_if_empty(directory):
                break
        self.locks.forget(owned)
        return True

    async def _delete_mark_alone(self, path: str, version: Version) -> bool:
        """Delete an under-replication mark but not its directory, which has other children. Returns whether it did."""
        try:
            await self._zk.delete(path, version)
        except NoNode as error:
            return error.after_unknown
        except BadVersion:
            return False
        return True

    async def _delete_if_empty(self, directory: str) -> bool:
        """Delete a directory if empty, and return whether it was. Checks first, as a rejected delete costs more."""
        stat = await self._zk.exists(directory)
        if stat is None or stat.numChildren:
            return False
        try:
            await self._zk.delete(directory)
        except (NotEmpty, NoNode):
            return False
        return True

    # --- locks ---

    async def poll(self, skipped: Collection[int] = ()) -> ZooKeeperLedgerLock | None:
        await self._open()
        return await self._search(self._names, skipped)

    async def get(self, skipped: Collection[int] = ()) -> ZooKeeperLedgerLock:
        await self._rate.take(1)
        while True:
            await self.wait_enabled()
            await self._open()
            seen = self._listings.changes
            try:
                lock = await self._search(self._listings.names, skipped)
            except SessionLost:
                continue  # an attempt to lock coincided with the end of the session
            if lock is not None:
                return lock
            if skipped:
                await asyncio.sleep(len(skipped) / SKIPPED_MARKS_PER_SECOND)
            if await self._complete():
                await self._listings.changed_since(seen)

    async def _complete(self) -> bool:
        """Return whether the directories of marks and locks still exist. Formatting the cluster deletes them."""
        for path in (self._ledgers, self._locks):
            if await self._zk.exists(path) is None:
                self._opened = False
        return self._opened

    async def _search(self, names: Names, skipped: Collection[int]) -> ZooKeeperLedgerLock | None:
        """Find and lock an under-replicated ledger, or return None. Other candidates are kept for the next search."""
        passed: set[int | None] = set()
        while True:
            while self._seen:
                ledger_id = self._seen.pop()
                passed.add(ledger_id)
                lock = None if ledger_id in skipped else await self._try_lock(ledger_id)
                if lock is not None:
                    return lock
            locked = {mark_ledger_id(name) for name in await names(self._locks)}
            found: Ids = []
            await self._collect_below(self._ledgers, 0, names, passed.union(locked, skipped), found)
            if not found:
                return None
            self._seen = found

    async def _collect_below(
        self, directory: str, level: int, names: Names, skipped: Collection[int | None], found: Ids
    ) -> None:
        """Add up to `MAX_CANDIDATES` under-replicated ledgers below a directory to `found`, in random order."""
        for name in in_random_order(await names(directory), self._random):
            if len(found) >= MAX_CANDIDATES:
                return
            if level < MARK_LEVELS:
                await self._collect_below(f"{directory}/{name}", level + 1, names, skipped, found)
            elif (ledger_id := mark_ledger_id(name)) is not None and ledger_id not in skipped:
                found.append(ledger_id)

    async def _try_lock(self, ledger_id: int) -> ZooKeeperLedgerLock | None:
        owned = await self._claim(ledger_id)
        if owned is None:
            return None
        stat = await self._zk.exists(self._mark(ledger_id))
        if stat is None:
            await self.locks.release(owned)
            return None
        return ZooKeeperLedgerLock(self, ledger_id, owned, stat.version)

    async def _claim(self, ledger_id: int) -> OwnedNode | None:
        data = encode_lock(self._runtime.hostname())
        while True:
            try:
                return await self.locks.claim(self._lock(ledger_id), data)
            except NoNode:
                await self._zk.ensure(self._locks)

    def _lock(self, ledger_id: int) -> str:
        return f"{self._locks}/{mark_name(ledger_id)}"

    async def acquire(self, ledger_id: int, *, with_mark: bool = False) -> ZooKeeperLedgerLock:
        await self._open()
        owned = await self._claim(ledger_id)
        if owned is None:
            raise LockHeld(f"ledger {ledger_id} is locked by another replication worker")
        stat = await self._zk.exists(self._mark(ledger_id)) if with_mark else None
        return ZooKeeperLedgerLock(self, ledger_id, owned, stat.version if stat else None)

    async def is_locked(self, ledger_id: int) -> bool:
        return await self._zk.exists(self._lock(ledger_id)) is not None

    async def lock_owner(self, ledger_id: int) -> str | None:
        try:
            data, _ = await self._zk.get(self._lock(ledger_id))
        except NoNode:
            return None
        return parse_lock(data)
