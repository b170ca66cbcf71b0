"""Stores ledger metadata in znodes (spec metadata §5.3 to §5.7, §12.1).

**Create.** Format version 3 has a random token. If the znode exists after an attempt with an unknown outcome, the token
shows whether that attempt created it. In versions 1 and 2 an existing znode always counts as another client's, because
two clients that chose the same id must not both own it.

**Write** is conditional on the data version. After an attempt with an unknown outcome, a conflict counts as success if
the znode has the same bytes and exactly the next version. An identical write by another client is harmless.

**Remove** also deletes directories that became empty, in layouts that have many. A concurrent create restores them.

**Ranges** must never omit a ledger, because garbage collection would delete it. So every listing follows a `sync`, any
error is raised, and only a deleted directory counts as empty.

**Scan** reads the ids of each range with one `multiRead` per page. A record that the response lacks is read again
alone, because only that read can prove that the ledger was deleted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from random import Random

from ....errors import (
    CorruptMetadata,
    LedgerExists,
    MetadataError,
    NoSuchLedger,
    NotInitialized,
    ServiceUnavailable,
    SessionLost,
    VersionConflict,
)
from ....runtime.concurrency import concurrently
from ....runtime.tasks import TaskScope
from ....types import LedgerState
from ...api import ANY, LedgerRange, Version, Versioned
from ...formats.ledger import parse, serialize
from ...ledger_metadata import LedgerMetadata, with_token
from ...scan import PAGE_RECORDS, StoredLedger, next_page_size
from ...tree import Check, Write
from ..batching import Batch, Batcher
from .changes import Change, LedgerChanges
from .layout import ZooKeeperLayout
from .locks import OwnedNode
from .paths import Tree
from .session.client import BadVersion, NodeExists, NoNode, Refused, Stat, ZooKeeper, driver_closed
from .session.watching import Pacer, Subscription

log = logging.getLogger(__name__)

RANGE_IDS = 1000
"""Ids per range. The caller still holds its last range while the next directory is listed."""

TOKEN_LIMIT = 2**63 - 1
"""Creation tokens are below this, and above 0."""


class ZooKeeperLedgers:
    """Stores ledger metadata in ZooKeeper (implements `LedgerStore`)."""

    def __init__(
        self,
        zk: ZooKeeper,
        layout: ZooKeeperLayout,
        random: Random,
        pacer: Pacer,
        before_recovery: Callable[[int], Awaitable[None]],
        tasks: TaskScope,
    ) -> None:
        self._pruning: Batcher[str] = Batcher(tasks, self._prune_all, driver_closed)
        self._creates = LedgerChanges(zk, layout, tasks, self._created_before)
        self._writes = LedgerChanges(zk, layout, tasks, self._written_before)
        self._before_recovery = before_recovery
        self._zk = zk
        self._root = zk.root
        self._layout = layout
        self._random = random
        self._pacer = pacer

    # --- one record ---

    async def create(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        return await self.start_create(ledger_id, metadata)

    def start_create(self, ledger_id: int, metadata: LedgerMetadata) -> asyncio.Future[Versioned[LedgerMetadata]]:
        if metadata.format_version >= 3:
            metadata = with_token(metadata, self._random.randrange(1, TOKEN_LIMIT))
        return self._creates.submit(Change(ledger_id, metadata, serialize(metadata), None))

    async def _created_before(self, change: Change, _path: str, refusal: Refused) -> Versioned[LedgerMetadata]:
        ledger_id, metadata = change.ledger_id, change.metadata
        if not isinstance(refusal, NodeExists):
            raise refusal
        if not refusal.after_unknown or metadata.format_version < 3:
            raise LedgerExists(f"ledger {ledger_id} exists already") from None
        try:
            stored = await self.read(ledger_id)
        except NoSuchLedger:
            raise LedgerExists(f"ledger {ledger_id} already existed and has since been deleted") from None
        except CorruptMetadata:
            raise LedgerExists(f"ledger {ledger_id} exists already") from None
        if stored.value.ctoken != metadata.ctoken:
            raise LedgerExists(f"ledger {ledger_id} exists already")
        return Versioned(metadata, stored.version)

    async def read(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata]:
        try:
            data, stat = await self._zk.get(await self._layout.ledger_path(ledger_id), fresh=fresh)
        except NoNode:
            raise NoSuchLedger(f"there is no ledger {ledger_id}") from None
        return _record(ledger_id, data, stat)

    async def write(self, ledger_id: int, metadata: LedgerMetadata, expected: Version) -> Versioned[LedgerMetadata]:
        if metadata.state is LedgerState.IN_RECOVERY:
            await self._before_recovery(ledger_id)
        return await self.start_write(ledger_id, metadata, expected)

    def start_write(
        self, ledger_id: int, metadata: LedgerMetadata, expected: Version
    ) -> asyncio.Future[Versioned[LedgerMetadata]]:
        return self._writes.submit(Change(ledger_id, metadata, serialize(metadata), expected))

    async def _written_before(self, change: Change, path: str, refusal: Refused) -> Versioned[LedgerMetadata]:
        ledger_id, metadata, data, expected = change
        assert expected is not None
        if isinstance(refusal, NoNode):
            raise NoSuchLedger(f"there is no ledger {ledger_id}") from None
        if refusal.after_unknown and await self._zk.has_data(path, data, expected + 1):
            return Versioned(metadata, expected + 1)
        raise VersionConflict(f"ledger {ledger_id} is not at version {expected} any more") from None

    async def write_locked(self, metadata: LedgerMetadata, expected: Version, lock: OwnedNode) -> None:
        """Write a ledger's metadata by compare-and-set, in a transaction that checks that `lock` still exists.

        Raises `SessionLost`, `VersionConflict` and `NoSuchLedger`.
        """
        ledger_id = metadata.ledger_id
        write = Write(await self._layout.ledger_path(ledger_id), serialize(metadata), expected)
        try:
            if not lock.lost.is_set():
                await self._zk.transact([Check(lock.path), write], session=lock.session)
                return
        except BadVersion:
            raise VersionConflict(f"ledger {ledger_id} is not at version {expected} any more") from None
        except NoNode as error:
            if error.step:
                raise NoSuchLedger(f"there is no ledger {ledger_id}") from None
        raise SessionLost(f"the replication lock of ledger {ledger_id} was lost")

    async def remove(self, ledger_id: int, expected: Version = ANY) -> None:
        path = await self._layout.ledger_path(ledger_id)
        try:
            await self._zk.delete(path, expected)
        except NoNode:
            pass  # it was removed, perhaps by an earlier attempt of ours
        except BadVersion:
            raise VersionConflict(f"ledger {ledger_id} is not at version {expected} any more") from None
        if (await self._layout.open()).scheme.prunes:
            await self._pruning.submit(path.rpartition("/")[0])

    async def _prune_all(self, directories: Batch[str]) -> None:
        await concurrently(map(self._prune, dict.fromkeys(directories.values())))

    async def _prune(self, directory: str) -> None:
        """Remove a ledger directory and its parents, up to the first that is not empty."""
        while directory != self._root:
            try:
                stat = await self._zk.exists(directory)
                if stat is None or stat.numChildren:
                    return
                await self._zk.delete(directory)
            except (Refused, ServiceUnavailable) as error:
                log.debug("cannot remove an empty ledger directory: %s", error)
                return
            directory = directory.rpartition("/")[0]

    # --- changes of one record ---

    async def watch(self, ledger_id: int) -> AsyncGenerator[Versioned[LedgerMetadata] | None, None]:
        """Yield a ledger's metadata and its updates. If the ledger is absent, yield None and stop."""
        subscription: Subscription | None = None
        seen = -1  # the mzxid of the last version yielded
        failures = 0
        try:
            while not self._zk.closed():
                try:
                    if subscription is None:
                        subscription = Subscription(self._zk, await self._layout.ledger_path(ledger_id))
                    found = await subscription.data()
                    record = None if found is None else _record(ledger_id, *found)
                except MetadataError as error:
                    if self._zk.closed():
                        return
                    failures = await self._pacer.after_failure(f"watch of ledger {ledger_id}", error, failures)
                    continue
                failures = 0
                if found is None or record is None:
                    yield None
                    return
                if found[1].mzxid != seen:
                    seen = found[1].mzxid
                    yield record
                await subscription.changed()
        finally:
            if subscription is not None:
                subscription.close()

    # --- all ledgers ---

    async def ranges(self, op_timeout: float | None = None) -> AsyncGenerator[LedgerRange, None]:
        """Yield all ledger ids in ranges that never span directories. `op_timeout` limits each listing, in seconds."""
        scheme = (await self._layout.open()).scheme
        if await self._zk.exists(self._root) is None:
            raise NotInitialized(f"there is no cluster at {self._root}")
        for tree in scheme.trees:
            async for ids in self._walk(tree, (), op_timeout):
                yield LedgerRange(tuple(ids))

    async def scan(
        self, op_timeout: float | None = None, *, limit: int = PAGE_RECORDS
    ) -> AsyncGenerator[list[StoredLedger], None]:
        """Yield all stored records in ascending pages. `op_timeout` limits each listing, in seconds."""
        count = limit
        async with aclosing(self.ranges(op_timeout)) as ranges:
            async for found in ranges:
                ids = found.ids
                while ids:
                    page, ids = await self._read_page(ids[:count]), ids[count:]
                    if page:
                        count = next_page_size(page, limit)
                        yield page

    async def _read_page(self, ids: Sequence[int]) -> list[StoredLedger]:
        """Read ledgers of one directory, and leave out those that were deleted."""
        scheme = (await self._layout.open()).scheme
        paths = scheme.sibling_paths(self._root, ids)
        nodes = await self._zk.get_page(paths)
        missing = [index for index, node in enumerate(nodes) if node is None]
        for index, node in zip(missing, await concurrently(self._read_alone(paths[i]) for i in missing), strict=True):
            nodes[index] = node
        return [StoredLedger(ledger_id, *node) for ledger_id, node in zip(ids, nodes, strict=True) if node is not None]

    async def _read_alone(self, path: str) -> tuple[bytes, int] | None:
        try:
            data, stat = await self._zk.get(path)
        except NoNode:
            return None
        return data, stat.ctime

    async def _walk(
        self, tree: Tree, above: tuple[str, ...], op_timeout: float | None
    ) -> AsyncGenerator[list[int], None]:
        """Yield the ledger ids below a directory, in ascending, non-empty lists."""
        names = await self._listing("/".join((self._root, *above)), op_timeout)
        if len(above) == len(tree.widths) - 1:
            ids = sorted(tree.ledger_ids(above, names))
            for start in range(0, len(ids), RANGE_IDS):
                yield ids[start : start + RANGE_IDS]
            return
        for name in names:
            if tree.is_directory(name, len(above)):
                async for ids in self._walk(tree, (*above, name), op_timeout):
                    yield ids

    async def _listing(self, path: str, op_timeout: float | None) -> list[str]:
        try:
            async with asyncio.timeout(op_timeout or None):
                names, _ = await self._zk.children(path, sync=True)
        except NoNode:
            return []
        except TimeoutError:
            raise ServiceUnavailable(f"listing {path} took more than {op_timeout} s") from None
        return names


def _record(ledger_id: int, data: bytes, stat: Stat) -> Versioned[LedgerMetadata]:
    return Versioned(parse(data, ledger_id, stat.ctime), stat.version)
