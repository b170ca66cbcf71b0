"""Connects a command to its cluster, and handles the signals that stop it.

A command passes its work to `administer` or `run_on_cluster`. One that is already on the event loop uses
`open_session`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

import bookkeeper

from ..client.client import BookKeeper
from ..config import ClientConfiguration, ServerConfiguration, StoreSettings
from ..errors import StalePlanError
from ..metadata import open_driver
from ..metadata.api import MetadataDriver
from ..runtime import Runtime
from .output import execute, print_notice
from .settings import ClusterOptions

if TYPE_CHECKING:
    from ..administration.admin import Admin
    from ..administration.cluster import ClusterIdentity

T = TypeVar("T")


class Access(Enum):
    """The kind of connection to a cluster that a command needs."""

    METADATA = auto()
    """The metadata store, which must hold a cluster."""
    STORE = auto()
    """The metadata store, with or without a cluster."""
    NEW_STORE = auto()
    """Like `STORE`, but a missing store is created."""
    CLIENT = auto()
    """The metadata store and a client with an application's settings."""
    ADMIN = auto()
    """The metadata store and a client with autorecovery's settings and credentials."""


@dataclass(frozen=True)
class Session:
    """A command's open connections to a cluster."""

    runtime: Runtime
    driver: MetadataDriver
    _uri: str
    _settings: ServerConfiguration
    _client: BookKeeper | None = None

    @cached_property
    def admin(self) -> Admin:
        """The cluster's `Admin`. Operations that contact bookies need `Access.CLIENT` or `Access.ADMIN`."""
        from ..administration.admin import admin_for
        from ..administration.context import AdminContext

        timeout = self._settings.client_settings().metadataTimeoutSec
        return admin_for(AdminContext(self.runtime, self._settings, self._uri, self.driver, timeout, self._client))

    @property
    def client(self) -> BookKeeper:
        assert self._client is not None, "needs Access.CLIENT or Access.ADMIN"
        return self._client


@dataclass(frozen=True)
class Target:
    """A cluster's identity, recorded before a confirmation prompt to detect that it was replaced meanwhile."""

    cluster: ClusterOptions
    identity: ClusterIdentity


def run_on_cluster(
    where: ClusterOptions | Target,
    work: Callable[[Session], Awaitable[T]],
    access: Access = Access.METADATA,
    **overrides: Any,
) -> T:
    """Connect to a cluster, run `work` and return its result. An error ends the command with a one-line message."""

    async def main(runtime: Runtime) -> T:
        async with open_session(runtime, where, access, **overrides) as session:
            return await work(session)

    return execute(main)


def administer(
    where: ClusterOptions | Target,
    work: Callable[[Admin], Awaitable[T]],
    access: Access = Access.METADATA,
    **overrides: Any,
) -> T:
    """Like `run_on_cluster`, but pass the cluster's `Admin` to `work`."""
    return run_on_cluster(where, lambda session: work(session.admin), access, **overrides)


def announce(cluster: ClusterOptions, what: str, access: Access = Access.METADATA) -> Target:
    """Print what a command is about to change in which cluster, even with --force. Return the cluster's identity."""
    cluster.target()
    identity = administer(cluster, lambda admin: admin.cluster.identity(), access)
    if identity.exists:
        print_notice(f"target: {what} in {identity}")
    return Target(cluster, identity)


@contextlib.asynccontextmanager
async def open_session(
    runtime: Runtime, where: ClusterOptions | Target, access: Access = Access.METADATA, **overrides: Any
) -> AsyncIterator[Session]:
    """Connect a command to its cluster. Raises `StalePlanError` if the cluster the user confirmed was replaced."""
    cluster = where.cluster if isinstance(where, Target) else where
    uri, client = cluster.address(), None
    async with contextlib.AsyncExitStack() as stack:
        if access is Access.CLIENT:
            config = cluster.client_settings(**overrides)
            driver = open_driver(uri, runtime, config)
            client = await stack.enter_async_context(connect(uri, runtime, config, driver))
        elif access is Access.ADMIN:
            from ..autorecovery.daemon import connected

            _quiet_libraries()
            driver, client = await stack.enter_async_context(connected(runtime, cluster.settings(**overrides), uri))
        else:
            opening = driver_of(uri, runtime, cluster.settings(**overrides), create=access is Access.NEW_STORE)
            driver = await stack.enter_async_context(opening)
        session = Session(runtime, driver, uri, cluster.settings(**overrides), client)
        if isinstance(where, Target):
            if await session.admin.cluster.identity() != where.identity:
                raise StalePlanError(f"{where.identity} was replaced while this command ran; nothing was changed")
        elif access is Access.METADATA:
            from ..administration.context import require_cluster

            await require_cluster(driver, uri)
        yield session


def connect(
    uri: str, runtime: Runtime, config: ClientConfiguration | None = None, driver: MetadataDriver | None = None
) -> BookKeeper:
    """Create an unconnected client, by default with the settings from the environment."""
    _quiet_libraries()
    return bookkeeper.connect(
        uri, config=config or ClusterOptions(uri).client_settings(), runtime=runtime, driver=driver
    )


@contextlib.asynccontextmanager
async def driver_of(
    uri: str, runtime: Runtime, config: StoreSettings | None = None, *, create: bool = False
) -> AsyncIterator[MetadataDriver]:
    """Connect to the metadata store at `uri`. With `create`, a missing store is created."""
    _quiet_libraries()
    driver = open_driver(uri, runtime, config or ClusterOptions(uri).settings())
    try:
        await driver.open(create=create)
        yield driver
    finally:
        await driver.close()


def check_address(uri: str, runtime: Runtime, config: StoreSettings) -> None:
    """Raise `ConfigurationError` if `uri` is invalid or its store needs a missing extra. Connects to nothing."""
    open_driver(uri, runtime, config)


def _quiet_libraries() -> None:
    """Silence kazoo's log of connection attempts, because the command reports the outcome."""
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)


class Stop:
    """A request to stop, by Ctrl-C or SIGTERM. A second one stops the command at once."""

    def __init__(self) -> None:
        self.signal: signal.Signals | None = None
        self.requested = asyncio.Event()

    @property
    def exit_code(self) -> int:
        """The conventional exit code after a signal (128 + its number), or 0 if there was none."""
        return 0 if self.signal is None else 128 + self.signal

    def request(self, number: signal.Signals) -> None:
        self.signal = number
        self.requested.set()

    async def race(self, work: Awaitable[T]) -> asyncio.Future[T]:
        """Wait for `work`, and cancel it if a stop is requested first. Return its finished or cancelled future."""
        running, requested = asyncio.ensure_future(work), asyncio.ensure_future(self.requested.wait())
        try:
            await asyncio.wait([running, requested], return_when=asyncio.FIRST_COMPLETED)
        finally:
            requested.cancel()
            running.cancel()
        if not running.done():
            await asyncio.wait([running])
        return running


@contextlib.contextmanager
def stoppable(*more: signal.Signals) -> Iterator[Stop]:
    """Handle stop signals: the first sets the yielded `Stop`, and the second cancels the current task.

    Ignored signals stay ignored, as `nohup` and background jobs require.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    stop = Stop()

    def on_signal(number: signal.Signals) -> None:
        if stop.signal is not None:
            task.cancel()
        stop.request(number)

    wanted = (signal.SIGINT, signal.SIGTERM, *more)
    numbers = [number for number in wanted if signal.getsignal(number) is not signal.SIG_IGN]
    for number in numbers:
        loop.add_signal_handler(number, on_signal, number)
    try:
        yield stop
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
