"""Creates the record tree's ephemeral nodes, spread over as many sessions as they need (spec metadata §12.3).

When a session ends, ZooKeeper logs all its ephemeral paths in one transaction. A server cannot read back a transaction
above twice `jute.maxbuffer`, and then fails to start. So the nodes of one session stay below a budget, and further ones
go to *overflow sessions*. Each of those can be lost on its own, and all end with the driver.

After a creation with an unknown outcome, the session's untracked nodes in that directory are deleted before the retry.
Creations in one directory are serialized, so that another task's new node is not taken for a leftover.

A name that contains a session id must name its owner. If the session changed during the creation, it is repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from weakref import WeakValueDictionary

from ....errors import NoSuchRecord, ServiceUnavailable
from ....runtime.tasks import TaskScope
from ...tree import check_path
from .locks import OwnedNode, OwnedNodes, logged_size
from .session.client import NoNode, SessionObserver, ZooKeeper, driver_closed
from .session.watching import Pacer

BUDGET_SHARE = 0.75
"""The share of `zkJuteMaxBuffer` for one session's tree nodes. The rest is for registrations and repair locks."""

MAX_SESSIONS = 32
"""By default, enough for 20,000 paths of 1,200 bytes. A server accepts 60 connections from one address."""

_WIDEST_SESSION_ID = -(2**63)
_SEQUENCE_NUMBER = "0" * 10


class Ephemerals:
    """Creates each ephemeral node in the first session that has room for its path, and opens sessions as needed."""

    def __init__(
        self,
        zk: ZooKeeper,
        new_client: Callable[[SessionObserver], ZooKeeper],
        max_packet: int,
        tasks: TaskScope,
        pacer: Pacer,
    ) -> None:
        self._new_client = new_client
        self._budget = int(max_packet * BUDGET_SHARE)
        self._tasks = tasks
        self._pacer = pacer
        self._opening = asyncio.Lock()
        self.sessions = [EphemeralSession(lambda _: zk, tasks, pacer)]
        """The driver's own session, and then the overflow sessions."""

    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes) -> ZooKeeperEphemeral:
        """Create an ephemeral sequential node in a session with room for it (implements
        `RecordTree.create_ephemeral`)."""
        size = logged_size(f"{directory}/{name(_WIDEST_SESSION_ID)}{_SEQUENCE_NUMBER}")
        while (session := self._with_room(size)) is None:
            async with self._opening:
                if self._with_room(size) is None:
                    await self._open_session()
        session.reserved += size
        try:
            return await session.create_ephemeral(directory, name, data)
        finally:
            session.reserved -= size

    def _with_room(self, size: int) -> EphemeralSession | None:
        return next((each for each in self.sessions if not each.size or each.size + size <= self._budget), None)

    async def _open_session(self) -> None:
        if len(self.sessions) == MAX_SESSIONS:
            raise ServiceUnavailable(
                f"this client's locks fill {MAX_SESSIONS} ZooKeeper sessions with {self._budget} bytes of paths each: "
                "close some writers, or spread them over more clients"
            )
        first, session = self.sessions[0].zk, EphemeralSession(self._new_client, self._tasks, self._pacer)
        session.zk.pin = first.pin
        if not first.closed():
            try:
                await session.zk.open()
            except ServiceUnavailable as error:
                remedy = "check the servers' maxClientCnxns"
                raise ServiceUnavailable(f"cannot open another session for locks ({remedy}): {error}") from None
        if first.closed():
            await session.zk.close()
            raise driver_closed()
        self.sessions.append(session)

    async def close(self) -> None:
        """End the overflow sessions. Call this after closing the driver's own."""
        await asyncio.gather(*(each.zk.close() for each in self.sessions[1:]))
        for session in self.sessions[1:]:
            session.lost()


class EphemeralSession:
    """Creates and tracks the record tree's ephemeral nodes of one session. It also observes an overflow session."""

    def __init__(self, client: Callable[[SessionObserver], ZooKeeper], tasks: TaskScope, pacer: Pacer) -> None:
        self.zk = client(self)
        self.nodes = OwnedNodes(self.zk, tasks)
        self.reserved = 0
        """The bytes of the paths that are being created."""
        self._tasks = tasks
        self._pacer = pacer
        self._creating: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """The lock that serializes creations in each directory, while a task holds or awaits it."""

    @property
    def size(self) -> int:
        """The bytes that ZooKeeper may have to log for this session's ephemeral nodes when it ends."""
        return self.nodes.size + self.reserved

    def connected(self) -> None:
        self.nodes.session_connected()

    def suspended(self) -> None:
        """Ignore a disconnection: the nodes stay valid until the session deadline passes."""

    def deadline_passed(self) -> None:
        self.zk.accept_older_servers()
        self.nodes.session_deadline_passed()

    def lost(self) -> None:
        self.nodes.session_lost()

    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes) -> ZooKeeperEphemeral:
        try:
            return await self._create(directory, name, data)
        except asyncio.CancelledError:
            if not self.zk.closed():
                self._tasks.spawn(self._drop_forgotten(directory), name="drop-forgotten-node")
            raise

    async def _create(self, directory: str, name: Callable[[int], str], data: bytes) -> ZooKeeperEphemeral:
        failures = 0
        while True:
            async with self._creating.setdefault(directory, asyncio.Lock()):
                session = self.zk.session
                prefix = check_path(f"{directory}/{name(session.id)}")
                try:
                    path = await self.zk.create_sequential(prefix, data, retry=False, stream=True)
                    owned = self.nodes.hold(path)
                except NoNode:
                    raise NoSuchRecord(f"there is no record {directory}", directory) from None
                except ServiceUnavailable as error:
                    if self.zk.closed():
                        raise
                    problem = error
                else:
                    if owned.session == session:
                        return ZooKeeperEphemeral(self.nodes, owned)
                    self.nodes.forget(owned)
                    self.nodes.disown(path)
                    continue
            failures = await self._pacer.after_failure(f"creating an ephemeral node in {directory}", problem, failures)
            await self._drop_forgotten(directory)

    async def _drop_forgotten(self, directory: str) -> None:
        """Delete this session's ephemeral nodes in a directory that no caller owns."""
        async with self._creating.setdefault(directory, asyncio.Lock()):
            try:
                names, _ = await self.zk.children(directory)
            except NoNode:
                return
            await self.nodes.disown_untracked(directory, names)


class ZooKeeperEphemeral:
    """A handle on an ephemeral znode of the record tree (implements `EphemeralNode`)."""

    def __init__(self, nodes: OwnedNodes, owned: OwnedNode) -> None:
        self.path = owned.path
        self.session = owned.session.id
        self.lost = owned.lost
        self._nodes = nodes
        self._owned = owned

    async def release(self) -> None:
        await self._nodes.release(self._owned)
