"""Derives blocking methods from asyncio ones, so that their signatures and docstrings cannot drift.

    class TopicAdmin(Operations):
        create = blocking(aio.TopicAdmin.create)

A `ParamSpec` cannot be extended by a keyword, so these types check the arguments only of calls without `timeout`. A
generated stub beside the module gives the exact signatures: see `derived.py`.
"""

from __future__ import annotations

import functools
import inspect
import re
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, overload

from ..runtime.loop_thread import LoopThread
from .blocking import Blocking
from .iterator import BlockingIterator, Items

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", covariant=True)

Start = Callable[[], Coroutine[Any, Any, T]]

UNWIND_SECONDS = 5.0
"""How long a caller that gave up waits for the cancelled operation to release its locks."""


class Call(Protocol[P, R]):
    """A bound method that also accepts `timeout`, in seconds."""

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    def __call__(self, *args: Any, timeout: float | None, **kwargs: Any) -> R: ...


class Wrapper(Blocking):
    """Base class of objects with derived methods, which call those of `target`."""

    def __init__(self, target: Any, thread: LoopThread) -> None:
        super().__init__(thread)
        self._target = target

    def _run(self, start: Start[T], timeout: float | None) -> T:
        return self._call(start(), timeout)


class Operations(Wrapper):
    """A wrapper of administrative operations, which may hold locks in the metadata store."""

    def _run(self, start: Start[T], timeout: float | None) -> T:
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


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], via: str = "_run", doc: str | None = None
) -> Call[P, T]:
    """Return a method of a `Wrapper` that runs a coroutine. A timeout or Ctrl-C cancels it.

    `via` names the wrapper's method that runs the coroutine, and that wraps the result if it is a handle. `doc`
    replaces a docstring whose summary does not suit the blocking method.
    """

    def call(self: Wrapper, /, *args: Any, timeout: float | None = None, **kwargs: Any) -> Any:
        return getattr(self, via)(_bound(self, method, args, kwargs), timeout)

    return cast("Call[P, T]", _like(method, call, doc))


def iterating(
    method: Callable[Concatenate[Any, P], AsyncGenerator[T, None]],
    in_bulk: Callable[Concatenate[Any, P], AsyncGenerator[Items[T], None]] | None = None,
) -> Call[P, BlockingIterator[T]]:
    """Return a method of a `Wrapper` that iterates over a generator. `timeout` applies to each item.

    `in_bulk` replaces the method with a function of the target that yields the same items, many at a time.
    """

    def call(self: Wrapper, /, *args: Any, timeout: float | None = None, **kwargs: Any) -> BlockingIterator[T]:
        if in_bulk is None:
            return BlockingIterator(self._thread, _bound(self, method, args, kwargs), timeout)
        return BlockingIterator(self._thread, functools.partial(in_bulk, self._target, *args, **kwargs), timeout)

    return cast("Call[P, BlockingIterator[T]]", _like(method, call))


def _bound(wrapper: Wrapper, method: Callable[..., T], args: Any, kwargs: Any) -> Callable[[], T]:
    """Find the method by its name, because the target's class may override it."""
    return functools.partial(getattr(wrapper._target, method.__name__), *args, **kwargs)


def _like(method: Callable[..., Any], call: Any, doc: str | None = None) -> Any:
    """Give `call` the name, docstring and signature of `method`, with the keyword `timeout` added."""
    signature = inspect.signature(method)
    timeout = inspect.Parameter("timeout", inspect.Parameter.KEYWORD_ONLY, default=None, annotation="float | None")
    functools.update_wrapper(call, method)
    call.__doc__ = doc or method.__doc__
    result = re.sub(r"^Opening\[(.*)]$", r"\1", str(signature.return_annotation))
    result = re.sub(r"^AsyncGenerator\[(.*), None]$", r"BlockingIterator[\1]", result)
    parameters = sorted([*signature.parameters.values(), timeout], key=lambda each: each.kind)  # `**kwargs` come last
    call.__signature__ = inspect.Signature(parameters, return_annotation=result)
    return call
