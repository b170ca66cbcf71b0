"""Caches clients and namespaces per process, with an event loop thread for Spark's synchronous tasks.

A Python worker runs many tasks in turn, and connecting costs more than a small task does. So a process keeps one client
per URI and configuration, and closes it after an idle minute. Workers are forked, so a client is created on first use
and belongs to the process that created it.

The first connection also tunes a worker's memory. The allocator keeps freed buffers for reuse, and the objects of
imported modules are frozen, because Spark runs a full garbage collection after each task.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Generic, Protocol, TypeVar

from .. import Namespace, Replication, open_namespace
from ..client import client as aio
from ..config import ClientConfiguration
from ..errors import NamespaceNotBoundError, ZKError
from ..runtime.loop_thread import LoopThread
from ..runtime.real import RealRuntime

T = TypeVar("T")


class Client(Protocol):
    """A ledger client or stream namespace, which the per-process connection cache closes when it is idle."""

    async def close(self) -> None: ...


C = TypeVar("C", bound=Client)

IDLE_SECONDS = 60.0

FREEZE_AFTER_MODULES = 100
"""The number of newly imported modules after which a worker freezes its objects again. PyArrow imports pandas late."""


class Connected(Generic[C]):
    """A client with its own event loop thread, for synchronous callers."""

    def __init__(self, uri: str, opening: Awaitable[C], timeout: float) -> None:
        self._thread = LoopThread("bookkeeper-spark")
        try:
            self.client = self.run(_within(timeout, f"{uri} did not respond", opening))
        except BaseException:
            self._thread.stop()
            raise

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the client's event loop thread, and wait for its result."""
        future = self._thread.submit(work)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def stream(self, items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
        """Iterate over an asynchronous generator synchronously, and close it even if the caller stops early."""
        try:
            while (got := self.run(_next(items))) is not None:
                yield got
        finally:
            self.run(items.aclose())

    def close(self) -> None:
        """Close the client and stop its event loop."""
        self.run(self.client.close())
        self._thread.stop()


Session = Connected[aio.BookKeeper]


async def _within(timeout: float, what: str, work: Awaitable[T]) -> T:
    try:
        async with asyncio.timeout(timeout):
            return await work
    except TimeoutError:
        raise ZKError(f"{what} within {timeout:g} s") from None


async def _next(items: AsyncGenerator[T, None]) -> T | None:
    async for item in items:
        return item
    return None


@contextmanager
def session_once(uri: str, config: ClientConfiguration, timeout: float) -> Iterator[Session]:
    """Connect an uncached client and close it on exit. Spark drivers use this, because they are mostly idle."""
    once = Connected(uri, aio.connect(uri, config=config), timeout)
    try:
        yield once
    finally:
        once.close()


class _CachedSession:
    """A cached ledger client or namespace, with its reference count and idle timer."""

    def __init__(self, session: Connected[Any]) -> None:
        self.session = session
        self.users = 1
        self.timer: threading.Timer | None = None


class _Cache:
    """A thread-safe cache of this process's connected ledger clients and namespaces."""

    def __init__(self) -> None:
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._sessions: dict[tuple[object, ...], _CachedSession] = {}
        self._frozen_modules = 0

    @contextmanager
    def lease(self, key: tuple[object, ...], make: Callable[[], Connected[C]]) -> Iterator[Connected[C]]:
        if self._owner != os.getpid():
            self.__init__()  # type: ignore[misc]  # forked: the parent's loops do not run here
        with self._lock:
            cached = self._sessions.get(key)
            if cached is None:
                cached = self._sessions[key] = _CachedSession(make())
            else:
                cached.users += 1
                if cached.timer is not None:
                    cached.timer.cancel()
                    cached.timer = None
            self.freeze()
        try:
            yield cached.session
        finally:
            with self._lock:
                cached.users -= 1
                if cached.users == 0:
                    cached.timer = threading.Timer(IDLE_SECONDS, self._expire, (key, cached))
                    cached.timer.daemon = True
                    cached.timer.start()

    def freeze(self) -> None:
        """Speed up garbage collection by freezing existing objects. Runs rarely, as frozen cycles are never freed."""
        if len(sys.modules) >= self._frozen_modules + FREEZE_AFTER_MODULES and _is_of_spark():
            self._frozen_modules = len(sys.modules)
            RealRuntime().freeze_memory()

    def _expire(self, key: tuple[object, ...], cached: _CachedSession) -> None:
        with self._lock:
            if cached.users or self._sessions.get(key) is not cached:
                return
            del self._sessions[key]
        cached.session.close()

    def close(self) -> None:
        """Close the cached clients and namespaces that are not in use."""
        with self._lock:
            idle = [key for key, cached in self._sessions.items() if not cached.users]
            sessions = [self._sessions.pop(key) for key in idle]
        for cached in sessions:
            if cached.timer is not None:
                cached.timer.cancel()
            cached.session.close()


def _is_of_spark() -> bool:
    """Return whether this process is a PySpark worker. Memory is tuned only there, never in a user's program."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    return spec is not None and spec.name.startswith("pyspark.")


def _tuned(config: ClientConfiguration) -> ClientConfiguration:
    """Return the client configuration, with memory allocator tuning turned on if this process is a Spark worker."""
    explicit = {"allocatorPoolingPolicy": config.allocatorPoolingPolicy}
    return config.model_copy(update=explicit) if _is_of_spark() else config


_CACHE = _Cache()


@contextmanager
def session(uri: str, config: ClientConfiguration, timeout: float) -> Iterator[Session]:
    """Borrow this process's cached client for a cluster, connecting on first use.

    Raises `MetadataStoreError` if connecting takes over `timeout` seconds, and `ConfigurationError` for an invalid URI.
    """
    key = (uri, timeout, config.model_dump_json())
    with _CACHE.lease(key, lambda: Connected(uri, aio.connect(uri, config=_tuned(config)), timeout)) as leased:
        yield leased


@contextmanager
def namespace_session(
    where: str, config: ClientConfiguration, timeout: float, replication: Replication | None = None
) -> Iterator[Connected[Namespace]]:
    """Borrow this process's cached connection to a namespace, connecting on first use. Raises `MetadataStoreError` on a
    timeout, `ConfigurationError` for an invalid URI, and `NamespaceNotBoundError`."""

    def opened() -> Connected[Namespace]:
        opening = open_namespace(where, config=_tuned(config), replication=replication)
        try:
            return Connected(where, opening, timeout)
        except NamespaceNotBoundError as error:
            cause = str(error).removesuffix(": open the namespace with create=True")
            raise NamespaceNotBoundError(f"{cause}: check the URI, or run `bookkeeper stream create NAME`") from None

    with _CACHE.lease((where, timeout, config.model_dump_json(), replication), opened) as leased:
        yield leased


def freeze_imports() -> None:
    """Speed up the garbage collections of a Spark worker that runs for every micro-batch, but never connects."""
    _CACHE.freeze()


def close_idle() -> None:
    """Close the clients of this process that are not in use."""
    _CACHE.close()
