"""Derives blocking methods from asyncio ones, so that their signatures and docstrings cannot drift.

    class TopicAdmin(Operations):
        create = blocking(aio.TopicAdmin.create)

Type checkers know each result. They check the arguments unless `timeout` is passed, because a `ParamSpec` cannot be
extended by a keyword.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, overload

from ..runtime.loop_thread import LoopThread
from .blocking import Blocking
from .iterator import BlockingIterator

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", covariant=True)

UNWIND_SECONDS = 5.0
"""How long a caller that gave up waits for the cancelled operation to release its locks."""


class Call(Protocol[P, R]):
    """A bound method that also accepts `timeout`, in seconds."""

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    def __call__(self, *args: Any, timeout: float | None, **kwargs: Any) -> R: ...


class Operations(Blocking):
    """Base class of the blocking equivalents of objects whose coroutines take and return plain values."""

    def __init__(self, target: Any, thread: LoopThread) -> None:
        super().__init__(thread)
        self._target = target

    def _run(self, start: Callable[[], Coroutine[Any, Any, T]], timeout: float | None) -> T:
        """Like `_call`, but let a cancelled operation unwind first, since the caller may close the client next."""
        idle = threading.Event()
        idle.set()

        async def run() -> T:
            idle.clear()
            try:
                return await start()
            finally:
                idle.set()

        try:
            return self._call(run(), timeout)
        finally:
            idle.wait(UNWIND_SECONDS)


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Call[P, T]:
    """Return a method of an `Operations` class that runs a coroutine. A timeout or Ctrl-C cancels it."""

    def call(self: Operations, /, *args: Any, timeout: float | None = None, **kwargs: Any) -> T:
        return self._run(lambda: method(self._target, *args, **kwargs), timeout)

    return cast("Call[P, T]", _like(method, call))


def iterating(method: Callable[Concatenate[Any, P], AsyncGenerator[T, None]]) -> Call[P, BlockingIterator[T]]:
    """Return a method of an `Operations` class that iterates over a generator. `timeout` applies to each item."""

    def call(self: Operations, /, *args: Any, timeout: float | None = None, **kwargs: Any) -> BlockingIterator[T]:
        return BlockingIterator(self._thread, lambda: method(self._target, *args, **kwargs), timeout)

    return cast("Call[P, BlockingIterator[T]]", _like(method, call))


def _like(method: Callable[..., Any], call: Any) -> Any:
    """Give `call` the name, docstring and signature of `method`, with the keyword `timeout` added."""
    signature = inspect.signature(method)
    timeout = inspect.Parameter("timeout", inspect.Parameter.KEYWORD_ONLY, default=None, annotation="float | None")
    functools.update_wrapper(call, method)
    call.__signature__ = signature.replace(parameters=[*signature.parameters.values(), timeout])
    return call
