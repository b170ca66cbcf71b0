"""Runs coroutines on the event loop's thread, and blocks the calling thread for their results."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import time
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Iterator
from types import TracebackType
from typing import Any, Self, TypeVar

from ..errors import ClientClosedError, WrongLoopError
from ..runtime.loop_thread import LoopEnded, LoopThread

T = TypeVar("T")


class Deadline:
    """The end of a `timeout` that covers several waits. None: no end."""

    __slots__ = ("_end", "_seconds")

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds
        self._end = None if seconds is None else time.monotonic() + seconds

    def left(self) -> float | None:
        """Return the remaining seconds, or None if there is no limit."""
        return None if self._end is None else max(0.0, self._end - time.monotonic())

    def passed(self, what: str) -> TimeoutError:
        """Return the error to raise once the deadline has passed."""
        return TimeoutError(f"timed out after {self._seconds:g} s: {what}")


@contextlib.contextmanager
def until_closed() -> Iterator[None]:
    """Report a stopped event loop as `ClientClosedError`."""
    try:
        yield
    except LoopEnded:
        raise ClientClosedError from None


class ClosedAtExit(ABC):
    """A context manager that closes itself at the end."""

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Blocking:
    """Base class of blocking wrappers around objects that live on the event loop's thread."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread

    def _may_wait(self) -> None:
        """Raise `WrongLoopError` where waiting for the loop would deadlock."""
        self._thread.check_process()
        if self._thread.inside:
            raise WrongLoopError("a blocking call from the event loop's own thread would deadlock")

    def _submit(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop's thread and return its future."""
        try:
            self._may_wait()
        except BaseException:
            work.close()
            raise
        with until_closed():
            return self._thread.submit(work)

    def _call(self, work: Coroutine[Any, Any, T], timeout: float | None) -> T:
        """Run a coroutine on the loop and return its result. A timeout or Ctrl-C cancels it."""
        future = self._submit(work)
        try:
            return self._wait(future, Deadline(timeout), "it was cancelled")
        except BaseException:
            future.cancel()
            raise

    def _call_started(self, work: Coroutine[Any, Any, T], timeout: float | None) -> T:
        """Like `_call`, but never cancel the coroutine before its first step, so that a `close` always begins."""
        future = self._submit(work)
        try:
            return self._wait(future, Deadline(timeout), "it was cancelled")
        except BaseException:
            with contextlib.suppress(LoopEnded):  # one loop iteration creates the task, the next starts it
                self._thread.call_soon(lambda: asyncio.get_running_loop().call_soon(future.cancel))
            raise

    def _wait(self, future: concurrent.futures.Future[T], deadline: Deadline, what: str) -> T:
        """Wait for a future's result. On timeout, raise `TimeoutError` with `what` as the operation's state."""
        try:
            return future.result(deadline.left())
        except TimeoutError:
            if future.done():
                return future.result()  # or an error of its own, that is a TimeoutError too
            raise deadline.passed(what) from None
        except concurrent.futures.CancelledError:
            if self._thread.ended:
                raise ClientClosedError from None
            raise
