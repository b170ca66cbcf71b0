"""Combines a namespace's concurrent metadata reads, as when it opens many streams (spec streams §15.1).

The reads and listings of one loop iteration form a group, which one task sends as one `read_batch`. A group accepts no
call once it has been sent, so each caller gets a result that is at least as new as its own request would have been.
Its callers resume in the same iteration, so their next reads form a group again.

A call is made alone if it has no company, or if the batch omits its result. An error of the batch goes to every caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field

from ..metadata.stores.records.store import RoleRefused
from ..metadata.tree import (
    EphemeralNode,
    Listing,
    Node,
    Operation,
    ReadBatch,
    RecordTree,
    Written,
    check_directory,
    check_path,
)
from ..runtime import Runtime

MAX_PATHS = 256
"""A group with this many records and directories accepts no more. A longer `get_many` joins no group."""


@dataclass(slots=True)
class _Group:
    loop: asyncio.AbstractEventLoop
    paths: dict[str, None] = field(default_factory=dict)
    directories: dict[str, None] = field(default_factory=dict)
    fresh: bool = False
    callers: list[asyncio.Future[ReadBatch | None]] = field(default_factory=list)

    def resolve(self, result: ReadBatch | Exception | None) -> None:
        for caller in self.callers:
            if caller.done():
                continue
            if isinstance(result, Exception):
                caller.set_exception(result)
            else:
                caller.set_result(result)


class SharedReads(RecordTree):
    """A `RecordTree` whose concurrent reads and listings share calls of the underlying one."""

    def __init__(self, tree: RecordTree, runtime: Runtime) -> None:
        self.limits = tree.limits
        self.cluster_parent = tree.cluster_parent
        self._tree = tree
        self._runtime = runtime
        self._open: _Group | None = None
        self._sending: set[asyncio.Task[None]] = set()

    async def get(self, path: str, *, fresh: bool = False) -> Node | None:
        batch = await self._join((path,), (), fresh)
        return batch.nodes[path] if batch and path in batch.nodes else await self._tree.get(path, fresh=fresh)

    async def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        batch = await self._join(paths, (), False) if 0 < len(paths) <= MAX_PATHS else None
        if batch and all(path in batch.nodes for path in paths):
            return [batch.nodes[path] for path in paths]
        return await self._tree.get_many(paths)

    async def children(self, path: str, *, fresh: bool = False) -> Listing | None:
        batch = await self._join((), (path,), fresh)
        if batch and path in batch.listings:
            return batch.listings[path]
        return await self._tree.children(path, fresh=fresh)

    async def read_batch(
        self, paths: Sequence[str], directories: Sequence[str] = (), *, fresh: bool = False
    ) -> ReadBatch:
        """Return a batch that may also hold the results of other callers."""
        batch = await self._join(paths, directories, fresh)
        return batch or await self._tree.read_batch(paths, directories, fresh=fresh)

    def _join(self, paths: Sequence[str], directories: Sequence[str], fresh: bool) -> asyncio.Future[ReadBatch | None]:
        """Add a call to the open group. Return a future of the group's result, or of None if it has no other call."""
        for path in paths:  # an invalid one must not fail the others
            check_path(path)
        for path in directories:
            check_directory(path)
        group, loop = self._open, asyncio.get_running_loop()
        if group is None or group.loop is not loop or len(group.paths) + len(group.directories) >= MAX_PATHS:
            group = self._open = _Group(loop)
            loop.call_soon(self._close, group)
        group.paths.update(dict.fromkeys(paths))
        group.directories.update(dict.fromkeys(directories))
        group.fresh |= fresh
        group.callers.append(caller := loop.create_future())
        return caller

    def _close(self, group: _Group) -> None:
        if self._open is group:
            self._open = None
        if sum(not caller.done() for caller in group.callers) < 2:
            group.resolve(None)
            return
        task = self._runtime.spawn(self._send(group), name="shared reads")
        self._sending.add(task)
        task.add_done_callback(self._sending.discard)
        task.add_done_callback(lambda _: group.resolve(None))  # it may have been cancelled

    async def _send(self, group: _Group) -> None:
        try:
            batch = await self._tree.read_batch([*group.paths], [*group.directories], fresh=group.fresh)
        except RoleRefused:  # it may concern only one caller, so each reads for itself
            group.resolve(None)
            return
        except Exception as error:
            group.resolve(error)
            return
        if self._runtime.buggify("shared reads: the batch omits results", 0.2):
            batch = ReadBatch(dict([*batch.nodes.items()][::2]), dict([*batch.listings.items()][::2]))
        group.resolve(batch)

    def watch(self, path: str) -> AsyncGenerator[Node | None, None]:
        return self._tree.watch(path)

    def watch_children(self, path: str) -> AsyncGenerator[Listing | None, None]:
        return self._tree.watch_children(path)

    async def commit(self, operations: Sequence[Operation]) -> Written:
        return await self._tree.commit(operations)

    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes = b"") -> EphemeralNode:
        return await self._tree.create_ephemeral(directory, name, data)
