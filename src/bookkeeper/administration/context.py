"""The connections that all operations of an `Admin` share, and the timeout that applies to them.

A metadata driver retries for as long as its store is unreachable, and an operation may rightly take hours. So an
operation has no deadline of its own. It fails once the store has not responded for `metadataTimeoutSec`.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Concatenate, ParamSpec, TypeVar

from ..client.client import BookKeeper
from ..config import ServerConfiguration
from ..errors import ClientClosedError, IllegalOpError, StoreTimeout
from ..metadata.api import MetadataDriver
from ..runtime import Runtime

P = ParamSpec("P")
T = TypeVar("T")
G = TypeVar("G", bound="Operations")

PROBES_PER_TIMEOUT = 4
"""How often the store is probed within one `metadataTimeoutSec` while an operation runs."""


@dataclass(frozen=True)
class AdminContext:
    """A cluster's open metadata driver, with the client that uses it and the settings for repairs."""

    runtime: Runtime
    settings: ServerConfiguration
    uri: str
    driver: MetadataDriver
    timeout_seconds: float
    """How long the store may be unresponsive before an operation fails; 0 is unlimited."""
    connected_client: BookKeeper | None = None
    """None if only the metadata store is connected, which may not hold a cluster yet."""

    @property
    def client(self) -> BookKeeper:
        if self.connected_client is None:
            raise IllegalOpError("this operation contacts bookies: connect without metadata_only")
        return self.connected_client

    @asynccontextmanager
    async def store_timeout(self) -> AsyncIterator[None]:
        """Interrupt the block with `StoreTimeout` if the store stops responding. Raises `ClientClosedError`."""
        if self.connected_client is not None:
            self.connected_client.context.owner_loop.check()
            if self.connected_client.context.closed:
                raise ClientClosedError
        deadline = asyncio.timeout(self.timeout_seconds if self.timeout_seconds > 0 else None)
        try:
            async with deadline:
                probe = self.runtime.spawn(self._extend_while_available(deadline), name="metadata store probe")
                try:
                    yield
                finally:
                    probe.cancel()
        except TimeoutError:
            if not deadline.expired():
                raise
            raise StoreTimeout(
                f"the metadata store {self.uri} did not respond within {self.timeout_seconds:g} s "
                "(metadataTimeoutSec); check that it is running and reachable from here, then try again"
            ) from None

    async def _extend_while_available(self, deadline: asyncio.Timeout) -> None:
        while self.timeout_seconds > 0:
            await asyncio.sleep(self.timeout_seconds / PROBES_PER_TIMEOUT)
            with suppress(TimeoutError):
                async with asyncio.timeout(self.timeout_seconds / PROBES_PER_TIMEOUT):
                    if await self.driver.is_available() and not deadline.expired():
                        deadline.reschedule(asyncio.get_running_loop().time() + self.timeout_seconds)


class Operations:
    """Base class of `Admin` and of its groups of operations."""

    def __init__(self, context: AdminContext) -> None:
        self._context = context
        self._driver = context.driver


def operation(
    method: Callable[Concatenate[G, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[G, P], Coroutine[Any, Any, T]]:
    """Make a public method fail, instead of waiting forever, while the metadata store is unreachable."""

    @functools.wraps(method)
    async def guarded(self: G, /, *args: P.args, **kwargs: P.kwargs) -> T:
        async with self._context.store_timeout():
            return await method(self, *args, **kwargs)

    return guarded
