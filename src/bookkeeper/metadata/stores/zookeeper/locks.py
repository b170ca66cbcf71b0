"""Tracks the ephemeral znodes that a session owns, such as locks and votes (spec metadata §12.3).

Ownership ends when the node is released, when the session is lost, or when the session deadline passes, because the
server may then have expired it. All three set `lost`, for good. If the session turns out to have survived, the node
would still exclude everybody, so it is deleted. Until then its path cannot be claimed again, because the claim would
mistake the old node for its own.

A node is deleted only within the session that created it, because the path may have another owner later. For the same
reason, a deletion without a response is retried only if the node still belongs to this session.
"""

from __future__ import annotations

import asyncio
import logging
from collections import UserDict
from collections.abc import Iterable

from ....errors import MetadataError, SessionLost
from ....runtime.tasks import TaskScope
from .session.client import NodeExists, NoNode, Session, ZooKeeper

log = logging.getLogger(__name__)


class OwnedNode:
    """An ephemeral znode that this client owns, with an event that is set when the ownership ends."""

    __slots__ = ("lost", "path", "session")

    def __init__(self, path: str, session: Session) -> None:
        self.path = path
        self.session = session
        self.lost = asyncio.Event()
        """Set once the node is released, or the session is lost or has passed its deadline."""


def logged_size(path: str) -> int:
    """Return the bytes that an ephemeral node adds to the transaction that ends its session."""
    return len(path.encode()) + 4


class _ByPath(UserDict[str, OwnedNode]):
    """Owned ephemeral nodes by path, with the sum of their `logged_size`."""

    size = 0

    def __setitem__(self, path: str, owned: OwnedNode) -> None:
        self.size += 0 if path in self.data else logged_size(path)
        self.data[path] = owned

    def __delitem__(self, path: str) -> None:
        del self.data[path]
        self.size -= logged_size(path)


class OwnedNodes:
    """Creates, releases and cleans up one session's ephemeral nodes of one kind, such as locks or votes."""

    def __init__(self, zk: ZooKeeper, tasks: TaskScope) -> None:
        self._zk = zk
        self._tasks = tasks
        self._held = _ByPath()  # in order of acquisition
        self._abandoned = _ByPath()  # no longer owned, but possibly not deleted yet

    @property
    def size(self) -> int:
        """The bytes that ZooKeeper may have to log for these nodes when the session ends."""
        return self._held.size + self._abandoned.size

    async def claim(self, path: str, data: bytes) -> OwnedNode | None:
        """Create an ephemeral node, or return None if it has another owner. Raises `NoNode` (parent), `SessionLost`."""
        if self.knows(path):
            return None
        try:
            await self._zk.create(path, data, ephemeral=True)
        except NodeExists as error:
            stat = await self._zk.exists(path) if error.after_unknown else None
            if stat is None or not self._zk.owns(stat) or self.knows(path):
                return None  # if it is known, another task of this process owns it
        except asyncio.CancelledError:
            self.disown(path)
            raise
        return self.hold(path)

    def hold(self, path: str) -> OwnedNode:
        """Start tracking an ephemeral node that was just created. Raises `SessionLost` past the session deadline."""
        try:
            owned = self._held[path] = OwnedNode(path, self._zk.session)
        except SessionLost:
            self.disown(path)
            raise
        return owned

    def knows(self, path: str) -> bool:
        """Return whether this session owns the node, or is about to delete it."""
        return path in self._held or path in self._abandoned

    def disown(self, path: str) -> None:
        """Delete an ephemeral node in the background, because it may exist but no caller wants it."""
        session = self._zk.session_in_any_state()
        if session is None or self._zk.closed():
            return  # it goes with the session
        owned = self._abandoned[path] = OwnedNode(path, session)
        owned.lost.set()
        if self._zk.connected:
            self._tasks.spawn(self._clean_up(owned), name="drop-disowned")

    async def disown_untracked(self, directory: str, names: Iterable[str]) -> None:
        """Delete those of a directory's children that belong to this session, but to no caller."""
        for path in (f"{directory}/{name}" for name in names):
            stat = await self._zk.exists(path)
            if stat is not None and self._zk.owns(stat) and not self.knows(path):
                self.disown(path)

    async def release(self, owned: OwnedNode) -> None:
        """Delete an owned node, unless it is already lost. After a failure, the deletion is retried in the
        background."""
        if owned.lost.is_set() or self._held.get(owned.path) is not owned:
            return
        try:
            await self._zk.delete(owned.path, session=owned.session)
        except (NoNode, SessionLost):
            pass  # it is gone
        except BaseException:
            self.disown(owned.path)
            raise
        finally:
            if self._held.get(owned.path) is owned:
                self.forget(owned)

    def forget(self, owned: OwnedNode) -> None:
        """Stop tracking a node and flag it as lost, without deleting it."""
        self._held.pop(owned.path, None)
        owned.lost.set()

    # --- the session ---

    def session_lost(self) -> None:
        held, self._held, self._abandoned = self._held, _ByPath(), _ByPath()
        for owned in held.values():
            owned.lost.set()

    def session_deadline_passed(self) -> None:
        held, self._held = self._held, _ByPath()
        self._abandoned.update(held)
        for owned in held.values():
            owned.lost.set()

    def session_connected(self) -> None:
        """Delete the nodes that were abandoned during a disconnection, now that the session has survived it."""
        for owned in list(self._abandoned.values()):
            self._tasks.spawn(self._clean_up(owned), name="drop-abandoned")

    async def _clean_up(self, owned: OwnedNode) -> None:
        try:
            stat = await self._zk.exists(owned.path)
            if stat is not None and self._zk.owns(stat):
                await self._zk.delete(owned.path, session=owned.session)
        except NoNode:
            pass
        except MetadataError as error:
            log.warning("%s stays until the session ends: %s", owned.path, error)
            return  # the path stays blocked in this process
        if self._abandoned.get(owned.path) is owned:
            del self._abandoned[owned.path]
