"""Builds level-triggered watches from reads and ZooKeeper's one-shot watches (spec metadata §12.3)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import TypeVar

from .....errors import MetadataError
from .....runtime.api import Runtime
from .....runtime.waiting.backoff import Backoff
from .client import NoNode, Stat, ZooKeeper
from .removewatches import WatchKind

log = logging.getLogger(__name__)

T = TypeVar("T")

BACKOFF = Backoff(first=0.2, longest=5.0, jitter=(0.8, 1.2))


class Pacer:
    """The backoff for a watch's failed reads, which grows from 200 ms to 5 s."""

    def __init__(self, runtime: Runtime) -> None:
        self._random = runtime.random("zookeeper-watch")

    async def after_failure(self, what: str, error: Exception, failures: int) -> int:
        """Log a failure and sleep before the retry. Returns the new count of consecutive failures."""
        log.warning("%s: %s; retrying", what, error)
        await asyncio.sleep(BACKOFF.jittered(failures, self._random))
        return failures + 1


class Subscription:
    """Watches one znode. Each read sets a watch and `changed` waits for it, so no change is missed."""

    def __init__(self, zk: ZooKeeper, path: str) -> None:
        self._zk = zk
        self._path = path
        self._hint = asyncio.Event()
        self._kinds: dict[WatchKind, None] = {}  # kinds armed so far

    def _on_hint(self) -> None:
        self._hint.set()

    async def data(self) -> tuple[bytes, Stat] | None:
        """Read and watch the node's data and stat. Returns None if it does not exist."""
        self._arm(WatchKind.DATA)
        while True:
            try:
                return await self._zk.get(self._path, self._on_hint)
            except NoNode:
                if await self._zk.exists(self._path, self._on_hint) is None:
                    return None

    async def stat(self) -> Stat | None:
        self._arm(WatchKind.DATA)
        return await self._zk.exists(self._path, self._on_hint)

    async def children(self) -> tuple[list[str], Stat] | None:
        """Read and watch the node's children and stat. Returns None if it does not exist, and watches for its
        creation."""
        self._arm(WatchKind.CHILDREN)
        while True:
            try:
                return await self._zk.children(self._path, self._on_hint)
            except NoNode:
                if await self.stat() is None:
                    return None

    def _arm(self, kind: WatchKind) -> None:
        self._hint.clear()
        self._kinds[kind] = None

    @property
    def current(self) -> bool:
        """Whether no watch has fired since the last read, so that its result still holds."""
        return not self._hint.is_set()

    async def changed(self) -> None:
        """Wait until the node may have changed since the last read, or the driver is closed."""
        await self._hint.wait()

    async def follow(
        self, read: Callable[[], Awaitable[tuple[object, T]]], pacer: Pacer, what: str
    ) -> AsyncGenerator[T, None]:
        """Yield the value that `read` returns, now and whenever its version changes, until the driver is closed.

        `read` reads through this subscription, and returns a version and a value. Its failures are retried forever.
        """
        seen: object = None
        failures = 0
        try:
            while not self._zk.closed():
                try:
                    version, found = await read()
                except MetadataError as error:
                    if self._zk.closed():
                        return
                    failures = await pacer.after_failure(f"watch of {what}", error, failures)
                    continue
                failures = 0
                if version != seen:
                    seen = version
                    yield found
                await self.changed()
        finally:
            self.close()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        for kind in self._kinds:
            self._zk.unwatch(kind, self._path, self._on_hint)
