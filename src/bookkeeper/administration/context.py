"""The connections that all operations of an `Admin` share, and the timeout that applies to them.

A metadata driver retries for as long as its store is unreachable, and an operation may rightly take hours. So an
operation has no deadline of its own. It fails once the store has not responded for `metadataTimeoutSec`.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from ..client.arguments import check_integer, wrong_type
from ..config import ServerConfiguration
from ..errors import (
    BookieNotFoundError,
    ClientClosedError,
    IllegalOpError,
    IncorrectParameterError,
    NotInitialized,
    StoreTimeout,
)
from ..metadata.api import MetadataDriver
from ..runtime import Runtime
from ..types import BookieId, parse_bookie_id

if TYPE_CHECKING:
    from ..autorecovery.repair import Repair
    from ..client.client import BookKeeper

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

    def repair(self, **overrides: Any) -> Repair:
        """Create the component that re-replicates ledgers, with `overrides` applied to the settings."""
        from ..autorecovery.repair import repair_with

        return repair_with(self.runtime, self.settings.model_copy(update=overrides), self.driver, self.client)

    async def require_cluster(self) -> None:
        """Raise `NotInitialized` if the metadata store has no cluster."""
        await require_cluster(self.driver, self.uri)

    async def require_known(self, bookie: BookieId, remedy: str = "") -> None:
        """Raise `BookieNotFoundError` unless the bookie has a cookie or is registered."""
        known = (await self.driver.discovery.list_all()).value
        if bookie not in known and not await self.driver.registration.is_registered(bookie):
            raise BookieNotFoundError(f"{bookie} is not a bookie of {self.uri}: see `bookkeeper bookies list`{remedy}")

    async def require_known_or_used(self, bookie: BookieId) -> None:
        """Like `require_known`, but also accept a bookie that has lost its cookie while ledgers still need it."""
        from ..autorecovery.manual import dependent_ledgers

        try:
            await self.require_known(bookie)
        except BookieNotFoundError:
            if not await dependent_ledgers(self.driver, bookie):
                raise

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


async def require_cluster(driver: MetadataDriver, address: str) -> None:
    """Raise `NotInitialized` if the metadata store has no cluster."""
    if not await driver.admin.exists():
        raise NotInitialized(
            f"there is no cluster in the metadata store {address}: check the URI, or create one with "
            "`bookkeeper metadata init`"
        )


class Operations:
    """Base class of `Admin` and of its groups of operations."""

    def __init__(self, context: AdminContext) -> None:
        self._context = context
        self._driver = context.driver


def operation(
    method: Callable[Concatenate[G, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[G, P], Coroutine[Any, Any, T]]:
    """Make a public method check its callbacks and flags, and fail instead of waiting forever for the store."""
    parameters = [*inspect.signature(method).parameters.values()][1:]
    flags = {each.name for each in parameters if each.annotation == "bool"}

    @functools.wraps(method)
    async def guarded(self: G, /, *args: P.args, **kwargs: P.kwargs) -> T:
        for name, value in (*zip((each.name for each in parameters), args, strict=False), *kwargs.items()):
            if name in flags:
                check_type(name, value, bool)  # "no" would be true
            if (name == "progress" or name.startswith("on_")) and not callable(value):
                wrong_type(name, "a function", value)
        async with self._context.store_timeout():
            return await method(self, *args, **kwargs)

    return guarded


def bookie_id(text: str) -> BookieId:
    """Validate a bookie id. Raises `InvalidArgumentError`."""
    if not isinstance(text, str):
        wrong_type("a bookie id", "a str such as 'bookie1:3181'", text)
    return parse_bookie_id(text)


def bookie_ids(texts: Collection[str]) -> list[BookieId]:
    """Validate a collection of bookie ids, and drop duplicates. Raises `InvalidArgumentError`."""
    return [*dict.fromkeys(map(bookie_id, listed("the bookies", texts)))]


def listed(name: str, values: Collection[T]) -> list[T]:
    """Copy a collection argument. Raises `WrongTypeError` for a single value, such as one string."""
    if isinstance(values, str | bytes) or not isinstance(values, Collection):
        wrong_type(name, "a list", values)
    return [*values]


def check_range(name: str, value: int, low: int = 0, high: int = 2**63 - 1) -> None:
    """Raise `IncorrectParameterError` unless an argument is an integer from `low` to `high`."""
    check_integer(name, value)
    if not low <= value <= high:
        raise IncorrectParameterError(f"{name} must be from {low} to {high}, not {value}")


def check_type(name: str, value: object, kind: type) -> None:
    """Raise `WrongTypeError` unless an argument is an instance of `kind`."""
    if not isinstance(value, kind):
        wrong_type(name, f"a {kind.__name__}", value)
