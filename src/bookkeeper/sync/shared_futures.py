"""Futures for the items of a batch, which cost almost nothing until they are used.

A `concurrent.futures.Future` has a condition and several lists, which take longer to create than a record takes to
append. These futures only refer to their batch's outcome. One gets the state of its base class when something needs it,
such as a callback or `concurrent.futures.wait`.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, Generic, NamedTuple, TypeVar

T = TypeVar("T")


class Outcome(NamedTuple, Generic[T]):
    results: Sequence[T]
    """Those of the batch's first items."""
    error: BaseException | None
    """That of all other items."""


class ItemFuture(Future[T]):
    """The future of one item of a batch. It is running from the start, so it cannot be cancelled."""

    __slots__ = ("_batch", "_index")

    def __init__(self, batch: Future[Outcome[T]], index: int) -> None:
        self._batch = batch
        self._index = index

    def done(self) -> bool:
        return self._batch.done()

    def running(self) -> bool:
        return not self._batch.done()

    def result(self, timeout: float | None = None) -> T:
        if (error := self.exception(timeout)) is not None:
            raise error
        return self._batch.result().results[self._index]

    def exception(self, timeout: float | None = None) -> BaseException | None:
        results, error = self._batch.result(timeout)
        return None if self._index < len(results) else error

    def __getattr__(self, name: str) -> Any:
        """Add the attributes of the base class. Threads may race here: each attribute is set only once."""
        if name in self.__slots__:
            raise AttributeError(name)
        own = vars(self)
        mine: Future[T] = Future()
        mine.set_running_or_notify_cancel()
        winner = own.setdefault("_template", mine)
        for key, value in vars(winner).items():
            own.setdefault(key, value)
        if winner is mine:
            self._batch.add_done_callback(self._resolve)
        return object.__getattribute__(self, name)

    def _resolve(self, _: object) -> None:
        if (error := self.exception()) is None:
            self.set_result(self.result())
        else:
            self.set_exception(error)
