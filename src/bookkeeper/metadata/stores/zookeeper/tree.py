"""Implements the record hierarchy of `metadata.tree` in ZooKeeper, where a record's path is its znode's path."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Any
from weakref import WeakValueDictionary

from kazoo.protocol.serialization import GetChildren, GetData

from ....errors import NoSuchRecord, RecordChanged, RecordExists, RecordNotEmpty, RecordRefused, ServiceUnavailable
from ....runtime.concurrency import concurrently
from ...tree import (
    Create,
    EphemeralNode,
    Listing,
    Node,
    Operation,
    ReadBatch,
    RecordTree,
    TransactionLimits,
    Write,
    Written,
    check_directory,
    check_path,
    final_state,
    leaves_a_record,
    parent_of,
    recognised,
)
from .ephemerals import Ephemerals
from .session.client import (
    REQUEST_OVERHEAD,
    BadVersion,
    NodeExists,
    NoNode,
    NotEmpty,
    Refused,
    Stat,
    ZooKeeper,
)
from .session.multi import ALONE
from .session.watching import Pacer, Subscription

LONG_LISTING = 500
"""From this many children on, a further request costs less than listing them again."""

READ_AT_ONCE = 1_000
"""The reads that `get_many` starts concurrently. `zkMaxOutstandingRequests` bounds those in flight."""

_REFUSALS: tuple[tuple[type[Refused], type[RecordRefused], str], ...] = (
    (NoNode, NoSuchRecord, "there is no record {}"),
    (NodeExists, RecordExists, "record {} already exists"),
    (BadVersion, RecordChanged, "record {} was changed concurrently"),
    (NotEmpty, RecordNotEmpty, "record {} has children"),
)


class ZooKeeperTree(RecordTree):
    """Implements `RecordTree` with znodes and ZooKeeper's transactions."""

    def __init__(self, zk: ZooKeeper, max_packet: int, ephemerals: Ephemerals, pacer: Pacer) -> None:
        self.limits = TransactionLimits(bytes=max_packet - REQUEST_OVERHEAD, overhead=zk.operation_overhead)
        self.cluster_parent = zk.root.rpartition("/")[0]
        self._zk = zk
        self._ephemerals = ephemerals
        self._pacer = pacer
        self._long_listings: WeakValueDictionary[tuple[int | None, str], Listing] = WeakValueDictionary()
        """Long listings that a caller still holds, by session and path. The parent's stat shows whether they are
        current, but only within a session: a restored store issues its transaction ids again."""

    async def get(self, path: str, *, fresh: bool = False) -> Node | None:
        check_path(path)
        try:
            return _node(*await self._zk.get(path, fresh=fresh))
        except NoNode:
            return None

    async def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        found: list[Node | None] = []
        for start in range(0, len(paths), READ_AT_ONCE):
            some = paths[start : start + READ_AT_ONCE]
            nodes = (await self.read_batch(some)).nodes
            if len(rest := [path for path in some if path not in nodes]) == 1:
                nodes[rest[0]] = await self.get(rest[0])
            elif rest:
                nodes.update(zip(rest, await concurrently(map(self.get, rest)), strict=True))
            found += [nodes[path] for path in some]
        return found

    async def children(self, path: str, *, fresh: bool = False) -> Listing | None:  # noqa: ARG002  (it always is)
        check_directory(path)
        session = self._zk.session_id
        try:
            if (known := self._long_listings.get((session, path))) is not None:
                _, stat = await self._zk.get(path, fresh=True)
                if _is_current(known, stat) and session == self._zk.session_id:
                    return known
            listing = _listing(*await self._zk.children(path))
        except NoNode:
            return None
        return self._remember(session, path, listing)

    def _remember(self, session: int | None, path: str, listing: Listing) -> Listing:
        if len(listing.names) >= LONG_LISTING:
            self._long_listings[session, path] = listing
        return listing

    async def read_batch(
        self, paths: Sequence[str], directories: Sequence[str] = (), *, fresh: bool = False
    ) -> ReadBatch:
        for path in directories:
            check_directory(path)
        session, wanted = self._zk.session_id, [*map(check_path, paths), *directories]
        found = await self._get_batched(wanted, fresh=fresh or bool(directories))
        if not (fresh or directories):
            found |= await self._get_batched([path for path in wanted if path not in found], fresh=True)
        batch = ReadBatch({path: found[path] and _node(*found[path]) for path in paths if path in found})
        short: dict[str, Stat] = {}
        for path in filter(found.__contains__, directories):
            if found[path] is None:
                batch.listings[path] = None
            elif (stat := found[path][1]).numChildren < LONG_LISTING:
                short[path] = stat
            elif (known := self._long_listings.get((session, path))) and _is_current(known, stat):
                batch.listings[path] = known
        batch.listings.update(await self._list_batched(short))
        return batch if session == self._zk.session_id else ReadBatch(batch.nodes)

    async def _get_batched(self, paths: Sequence[str], *, fresh: bool) -> dict[str, Any]:
        if len(paths) < 2:
            return {}
        results = await self._zk.get_batched([GetData(path, None) for path in paths], fresh=fresh)
        return {path: result for path, result in zip(paths, results, strict=True) if result is not ALONE}

    async def _list_batched(self, stats: dict[str, Stat]) -> dict[str, Listing]:
        """List directories that still have these stats. `multiRead` returns names without a stat, so they count only
        if it is unchanged after them."""
        requests = [request(path, None) for path in stats for request in (GetChildren, GetData)]
        results = await self._zk.get_batched(requests) if requests else ()
        listings = {}
        for (path, stat), names, after in zip(stats.items(), results[::2], results[1::2], strict=True):
            if ALONE not in (names, after) and _is_current(listing := _listing(sorted(names), stat), after[1]):
                listings[path] = listing
        return listings

    # --- changes ---

    async def commit(self, operations: Sequence[Operation]) -> Written:
        for operation in operations:
            check_path(operation.path)
        self.limits.check(operations)
        if not operations:
            return {}
        try:
            results = await self._zk.transact(operations, stream=True)
        except Refused as refused:
            conflict = _refusal(refused, operations[refused.step])
            if not refused.after_unknown:
                raise conflict from None
            return await self._recognise(operations, conflict)
        written: dict[str, int] = {}
        for operation, result in zip(operations, results, strict=True):
            written.pop(operation.path, None)
            if isinstance(operation, Create):
                written[operation.path] = 0
            elif isinstance(operation, Write):
                written[operation.path] = result.version
        return written

    async def _recognise(self, operations: Sequence[Operation], conflict: RecordRefused) -> Written:
        """Return the written versions if an earlier attempt without a response was applied. Otherwise raise
        `conflict`."""
        if not leaves_a_record(operations):
            raise ServiceUnavailable(f"the outcome of the transaction is unknown: {conflict}", maybe_applied=True)
        paths = list(final_state(operations))
        written = recognised(operations, dict(zip(paths, await self.get_many(paths), strict=True)))
        if written is None:
            raise conflict
        return written

    # --- watches ---

    async def watch(self, path: str) -> AsyncGenerator[Node | None, None]:
        subscription = Subscription(self._zk, check_path(path))

        async def read() -> tuple[int, Node | None]:
            found = await subscription.data()
            node = None if found is None else _node(*found)
            return (-1 if node is None else node.write_id), node

        async with aclosing(subscription.follow(read, self._pacer, path)) as following:
            async for node in following:
                yield node

    async def watch_children(self, path: str) -> AsyncGenerator[Listing | None, None]:
        check_directory(path)
        subscription = Subscription(self._zk, path)

        async def read() -> tuple[tuple[int, int], Listing | None]:
            session = self._zk.session_id
            found = await subscription.children()
            if found is None:
                return (-1, -1), None
            names, stat = found
            return (stat.czxid, stat.cversion), self._remember(session, path, _listing(names, stat))

        async with aclosing(subscription.follow(read, self._pacer, path)) as following:
            async for listing in following:
                yield listing

    # --- ephemeral nodes ---

    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes = b"") -> EphemeralNode:
        return await self._ephemerals.create_ephemeral(check_path(directory), name, data)


def _node(data: bytes | None, stat: Stat) -> Node:
    return Node(data or b"", stat.version, stat.mzxid, stat.ephemeralOwner)


def _listing(names: Sequence[str], stat: Stat) -> Listing:
    return Listing(tuple(names), stat.cversion, stat.czxid if stat.cversion else 0, stat.pzxid)


def _is_current(listing: Listing, stat: Stat) -> bool:
    """Return whether a directory's stat shows no change of its children since a listing."""
    now = _listing((), stat)
    return (now.parent_id, now.changes, now.write_id) == (listing.parent_id, listing.changes, listing.write_id)


def _refusal(refused: Refused, operation: Operation) -> RecordRefused:
    """Translate a ZooKeeper error to the record tree's. For a create, the missing node is the parent."""
    for kind, error, text in _REFUSALS:
        if isinstance(refused, kind):
            missing_parent = kind is NoNode and isinstance(operation, Create)
            path = parent_of(operation.path) if missing_parent else operation.path
            return error(text.format(path), path)
    return RecordRefused(str(refused), operation.path)
