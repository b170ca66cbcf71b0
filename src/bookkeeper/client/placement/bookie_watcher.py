"""Tracks the registered bookies, and their recent slowness and failures (spec client §9.5, §12.1).

Errors never stop the tracking: a failed watch is restarted, and a new list of bookies is used even if looking up their
locations fails. Lists are sorted, so that a seeded random choice is reproducible.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable

from ...config import ClientConfiguration
from ...errors import MetadataError
from ...metadata.api import BookieDirectory, Mode, Versioned
from ...runtime import Runtime, TaskScope, guarded
from ...types import BookieId
from .read_order import ReplicaClass

WATCH_RETRY_SECONDS = 1.0
"""Seconds until a failed watch is restarted."""

PREPARE_AGAIN_SECONDS = 15.0

Prepare = Callable[[Collection[BookieId], Collection[BookieId]], Awaitable[None]]
"""A callback that looks up bookies' network locations before placement can choose them. It takes a list of registered
bookies, and the subset that has just registered."""


async def _nothing(_bookies: Collection[BookieId], _new: Collection[BookieId]) -> None:
    pass


class BookieWatcher:
    """The writable and the read-only bookies, kept up to date in the background. Start with `start`."""

    def __init__(
        self,
        runtime: Runtime,
        config: ClientConfiguration,
        discovery: BookieDirectory,
        prepare: Prepare = _nothing,
    ) -> None:
        """Create a watcher that knows no bookies yet. It awaits `prepare` before it adopts a new list of bookies."""
        self._runtime = runtime
        self._discovery = discovery
        self._prepare = prepare
        self._remembered_for = config.bookieFailureHistoryExpirationMSec / 1000
        if not config.enableBookieFailureTracking:
            self._remembered_for = 0.0
        self.writable: tuple[BookieId, ...] = ()
        self.readonly: tuple[BookieId, ...] = ()
        self._registered: dict[BookieId, ReplicaClass] = {}
        self._slow_until: dict[BookieId, float] = {}
        self._failed_until: dict[BookieId, float] = {}
        self._left_at: dict[BookieId, float] = {}
        self.listeners: dict[Callable[[], None], None] = {}
        """Called after each update of the lists while some bookie is read-only."""
        self._version = 0
        self._changed = asyncio.Event()
        self._update_lock = asyncio.Lock()
        """Serializes updates of the bookie lists, so that an older list cannot overwrite a newer one."""

    @property
    def version(self) -> int:
        """A counter that increases whenever any bookie's rank for reads (such as slow or unavailable) may have
        changed."""
        if self._slow_until or self._failed_until:
            now = self._runtime.now()
            for remembered in (self._slow_until, self._failed_until):
                over = [bookie for bookie, until in remembered.items() if until <= now]
                for bookie in over:
                    del remembered[bookie]
                self._version += bool(over)
        return self._version

    async def start(self, tasks: TaskScope) -> None:
        """Load and watch the writable and read-only bookie lists. Raises `MetadataError` only for the writable one."""
        first = await self._discovery.list(Mode.WRITABLE)
        await self._learn(Mode.WRITABLE, first)
        try:
            await self._learn(Mode.READ_ONLY, await self._discovery.list(Mode.READ_ONLY))
        except MetadataError:
            self._replace(Mode.READ_ONLY, Versioned(frozenset(), first.version))  # the watch supplies the real list
        for mode in Mode:
            tasks.spawn(self._follow(mode), name=f"watch {mode.value} bookies")

    async def keep_preparing(self, prepare: Callable[[Collection[BookieId]], Awaitable[None]]) -> None:
        """Periodically recheck the bookies' machines and locations, as a restart or DNS change can go unnoticed.
        Runs until cancelled."""
        while True:
            await asyncio.sleep(PREPARE_AGAIN_SECONDS)
            with guarded("preparation of bookies"):
                await prepare(list(self._registered))

    async def refresh(self, known: tuple[BookieId, ...] | None = None) -> bool:
        """Reload the list of writable bookies, in case a change notification is late. Raises `MetadataError`.

        Returns whether they differ from `known`, by default the cached list.
        """
        if known is None:
            known = self.writable
        async with self._update_lock:
            await self._learn(Mode.WRITABLE, await self._discovery.list(Mode.WRITABLE))
        return self.writable != known

    async def _follow(self, mode: Mode) -> None:
        while True:
            with guarded(f"watch of {mode.value} bookies"):
                async for bookies in self._discovery.watch(mode):
                    async with self._update_lock:
                        await self._learn(mode, bookies)
            await asyncio.sleep(WATCH_RETRY_SECONDS)

    async def _learn(self, mode: Mode, bookies: Versioned[frozenset[BookieId]]) -> None:
        with guarded(f"preparation of {mode.value} bookies"):
            await self._prepare(bookies.value, bookies.value.difference(self._registered))
        self._replace(mode, bookies)

    def _replace(self, mode: Mode, bookies: Versioned[frozenset[BookieId]]) -> None:
        listed = tuple(sorted(bookies.value))
        if mode is Mode.WRITABLE:
            self.writable = listed
        else:
            self.readonly = listed
        self._left_at |= dict.fromkeys(self._registered, self._runtime.now())
        self._registered = dict.fromkeys(self.readonly, ReplicaClass.READ_ONLY)
        self._registered |= dict.fromkeys(self.writable, ReplicaClass.LOCAL)
        self._version += 1
        self._changed.set()
        self._changed = asyncio.Event()
        for listener in self.listeners if self.readonly else ():
            listener()

    def absent_seconds(self, bookie: BookieId) -> float:
        """Return the time since a bookie was last registered; infinity if this client never saw it."""
        return 0.0 if bookie in self._registered else self._runtime.now() - self._left_at.get(bookie, -math.inf)

    async def changed(self, writable: tuple[BookieId, ...]) -> None:
        """Wait until the list of writable bookies differs from `writable`."""
        while self.writable == writable:
            await self._changed.wait()

    def is_available(self, bookie: BookieId) -> bool:
        """Whether a bookie is registered, as writable or read-only."""
        return bookie in self._registered

    # --- what was seen of bookies ---

    def note_slow(self, bookies: Iterable[BookieId]) -> None:
        """Record that another replica responded to a read before these bookies did."""
        self._remember(bookies, self._slow_until)

    def note_failed(self, bookie: BookieId) -> None:
        """Temporarily rank a bookie lower for reads, as it answered a long poll with "no such entry/ledger"."""
        self._remember((bookie,), self._failed_until)

    def _remember(self, bookies: Iterable[BookieId], remembered: dict[BookieId, float]) -> None:
        if self._remembered_for > 0:
            until = self._runtime.now() + self._remembered_for
            for bookie in bookies:
                if bookie not in remembered:
                    self._version += 1
                remembered[bookie] = until

    def read_class(self, bookie: BookieId) -> ReplicaClass:
        """Classify a bookie (slow, unavailable and so on) to decide how early reads try it. All bookies count as local.

        The result is valid until `version` changes.
        """
        registered = self._registered.get(bookie)
        if registered is None:
            return ReplicaClass.UNAVAILABLE
        if bookie in self._slow_until:
            return ReplicaClass.SLOW
        if registered is ReplicaClass.LOCAL and bookie in self._failed_until:
            return ReplicaClass.LOCAL_FAIL
        return registered
