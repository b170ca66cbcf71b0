"""The return type of calls that open a handle, usable with both `await` and `async with`."""

from __future__ import annotations

from collections.abc import Coroutine, Generator
from types import TracebackType
from typing import Any, Generic, Protocol, TypeVar


class Handle(Protocol):
    """What an `Opening` returns: an async context manager, such as a ledger reader or writer."""

    async def __aenter__(self) -> Any: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> Any: ...


H = TypeVar("H", bound=Handle)


class Opening(Coroutine[Any, Any, H], Generic[H]):
    """A coroutine that opens a handle. Await it, or use `async with` to close the handle on exit.

    It can be passed to `asyncio.create_task`, `gather` and `wait_for`, and awaited only once.
    """

    __slots__ = ("_handle", "_name", "_work")

    def __init__(self, work: Coroutine[Any, Any, H], name: str) -> None:
        """`name` identifies the call in warnings."""
        self._work = work
        self._handle: H | None = None
        self._name = name
        work.__qualname__ = name  # type: ignore[attr-defined] # what Python's own warning says

    def __repr__(self) -> str:
        return f"<Opening {self._name}>"

    @property
    def __name__(self) -> str:
        """The name that asyncio shows for a task that runs this coroutine."""
        return self._name

    def send(self, value: Any) -> Any:
        """Resume the coroutine."""
        return self._work.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception inside the coroutine."""
        return self._work.throw(*error)

    def close(self) -> None:
        """Discard the coroutine without opening the handle."""
        self._work.close()

    def __await__(self) -> Generator[Any, None, H]:
        return self._work.__await__()

    async def __aenter__(self) -> H:
        self._handle = await self._work
        await self._handle.__aenter__()
        return self._handle

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._handle is not None
        await self._handle.__aexit__(kind, error, trace)
