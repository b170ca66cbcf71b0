"""Registers bookies in ZooKeeper, with one ephemeral znode per bookie and mode (spec metadata §7.4).

    available/<bookie id>            a writable bookie
    available/readonly/<bookie id>   a read-only one

A bookie that becomes read-only creates the new node before it deletes the old one, so it is always listed. After a
quick restart, the previous session's node still exists, and `register` waits two session timeouts for it to expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from ....errors import AlreadyRegistered, MetadataError, NotInitialized
from ....runtime.tasks import TaskScope
from ....types import BookieId
from ...api import BookieServiceInfo, Mode, Unsubscribe
from ...formats.service_info import encode_service_info
from ..listeners import Listeners
from .session.client import Instance, NodeExists, NoNode, ZooKeeper
from .session.watching import Pacer, Subscription

log = logging.getLogger(__name__)

WAIT_TIMEOUTS = 2
"""How many session timeouts another session may take to expire. An ensemble's leader learns of a request up to half a
tick late, and rounds the expiry up to a whole tick. A tick can be half of the timeout."""

WAIT_MARGIN_SECONDS = 1.0


class ZooKeeperRegistry:
    """Registers this process's bookies as ephemeral znodes (implements `BookieRegistry`)."""

    def __init__(self, zk: ZooKeeper, wait_seconds: float, tasks: TaskScope, pacer: Pacer) -> None:
        self._tasks = tasks
        self._pacer = pacer
        self._claimed: dict[str, None] = {}
        self._zk = zk
        self._available = zk.root + "/available"
        self._readonly = zk.root + "/available/readonly"
        self._wait = wait_seconds
        self._listeners: Listeners[[]] = Listeners()
        self.registered = False

    def _path(self, bookie_id: BookieId, mode: Mode) -> str:
        return f"{self._available if mode is Mode.WRITABLE else self._readonly}/{bookie_id}"

    async def register(self, bookie_id: BookieId, mode: Mode, info: BookieServiceInfo) -> None:
        data = encode_service_info(info)
        if mode is Mode.READ_ONLY:
            await self._ensure_readonly()
        instance = await self._zk.instance()
        await self._claim(self._path(bookie_id, mode), data)
        self._claimed[self._path(bookie_id, mode)] = None
        if not self.registered:
            self.registered = True
            self._tasks.spawn(self._follow_instance(instance), name="follow-instance")
        if mode is Mode.READ_ONLY:
            await self._delete(self._path(bookie_id, Mode.WRITABLE))

    async def _follow_instance(self, known: Instance) -> None:
        """Withdraw the registrations when the instance id changes, so that another cluster's clients do not use
        them."""
        failures = 0
        while not self._zk.closed():
            outdated = self._zk.instance_outdated
            try:
                found = await self._zk.instance()
                if found != known:
                    for path in list(self._claimed):
                        await self._zk.withdraw(path)
                    known = found
                    self.session_lost()
            except MetadataError as error:
                failures = await self._pacer.after_failure("watch of the instance id", error, failures)
                continue
            failures = 0
            await outdated.wait()

    async def _ensure_readonly(self) -> None:
        try:
            await self._zk.create(self._readonly)
        except NodeExists:
            pass
        except NoNode:
            await self._create_directories()

    async def _create_directories(self) -> None:
        """Create the registration directories, which are missing in a cluster that Pulsar initialised."""
        if not self._zk.pin.instance_id:
            raise NotInitialized(f"there is no cluster: {self._available} is missing") from None
        await self._zk.ensure(self._readonly)

    async def _claim(self, path: str, data: bytes) -> None:
        """Create a registration znode, unless this session has it. If another session does, wait for that to expire.

        Raises `AlreadyRegistered` if it does not.
        """
        subscription = Subscription(self._zk, path)
        clock = asyncio.get_running_loop().time
        deadline: float | None = None
        try:
            while True:
                stat = await subscription.stat()
                if stat is None:
                    if await self._create(path, data):
                        return
                elif self._zk.owns(stat):
                    return
                elif deadline is None:
                    deadline = clock() + WAIT_TIMEOUTS * self._wait + WAIT_MARGIN_SECONDS
                    log.info("%s is still owned by session %x; waiting for it to expire", path, stat.ephemeralOwner)
                elif clock() >= deadline:
                    raise AlreadyRegistered(f"{path} belongs to another live process")
                else:
                    with contextlib.suppress(TimeoutError):  # then check one last time
                        async with asyncio.timeout(deadline - clock()):
                            await subscription.changed()
        finally:
            subscription.close()

    async def _create(self, path: str, data: bytes) -> bool:
        """Try to create a registration znode. Returns False if it exists or its parent was missing."""
        try:
            await self._zk.create(path, data, ephemeral=True)
        except NodeExists:
            return False
        except NoNode:
            await self._create_directories()
            return False
        return True

    async def _delete(self, path: str) -> None:
        with contextlib.suppress(NoNode):  # already unregistered
            await self._zk.delete(path)

    async def unregister(self, bookie_id: BookieId, mode: Mode) -> None:
        await self._delete(self._path(bookie_id, mode))

    async def is_registered(self, bookie_id: BookieId) -> bool:
        for mode in Mode:
            if await self._zk.exists(self._path(bookie_id, mode)) is not None:
                return True
        return False

    def on_registration_lost(self, callback: Callable[[], None]) -> Unsubscribe:
        return self._listeners.add(callback)

    def session_lost(self) -> None:
        """Notify the listeners that the registration was lost, if a bookie was registered."""
        if self.registered:
            self._listeners.notify()
