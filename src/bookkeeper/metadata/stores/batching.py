"""Combines the calls of one loop iteration into batches.

A batch accepts no call once it has started, so everything that it reads is newer than each of its calls. That allows
callers to share a `sync` or an identity check. No call waits for a timer.

Batchers that share a lock run one batch at a time. A batch then accepts any number of calls until the earlier ones have
ended, as in a group commit. Its callers resume in the same iteration, so their next requests are batched too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from copy import copy
from functools import partial
from typing import Any, Generic, TypeVar

from ...errors import MetadataError, StoreTimeout
from ...runtime.tasks import TaskScope

T = TypeVar("T")

Batch = dict["asyncio.Future[Any]", T]
"""Each call's future and item, in calling order. The future of a cancelled caller is done."""

MAX_CALLS = 128


class Batcher(Generic[T]):
    """Collects concurrent calls and passes each batch to `run`, whose result or error goes to every unresolved call."""

    def __init__(
        self,
        tasks: TaskScope,
        run: Callable[[Batch[T]], Awaitable[object]],
        closed: Callable[[], Exception],
        max_bytes: int = 0,
        *,
        lock: asyncio.Lock | None = None,
        max_calls: int = MAX_CALLS,
    ) -> None:
        """Create a batcher. `closed` builds the error for calls that the end of `tasks` interrupts, and a running batch
        holds `lock`."""
        self._lock = lock
        self._tasks = tasks
        self._run = run
        self._closed = closed
        self._max_bytes = max_bytes
        self._max_calls = max_calls
        self._open: Batch[T] | None = None
        self._bytes = 0

    def submit(self, item: T, size: int = 0) -> asyncio.Future[Any]:
        """Add an item to the next batch, and return its future. An item above `max_bytes` is batched alone."""
        if self._tasks.closed:
            raise self._closed()
        batch = self._open
        if batch is None or (len(batch) >= self._max_calls and not self._lock) or self._bytes + size > self._max_bytes:
            batch = self._open = {}
            self._bytes = 0
            self._start(batch)
        self._bytes += size
        future = asyncio.get_running_loop().create_future()
        batch[future] = item
        return future

    def _start(self, batch: Batch[T]) -> asyncio.Task[None]:
        task = self._tasks.spawn(self._execute(batch), name="batch")
        task.add_done_callback(partial(self._ended, batch))
        return task

    async def _execute(self, batch: Batch[T]) -> None:
        if not batch:  # an eager task factory starts the task before its first call is added
            await asyncio.sleep(0)
        try:
            async with self._lock or nullcontext():
                if self._open is batch:
                    self._open = None
                result = await self._run(batch)
        except Exception as error:
            fail(batch, error)
        else:
            for future in waiting(batch):
                future.set_result(result)

    def _ended(self, batch: Batch[T], task: asyncio.Task[None]) -> None:
        if self._open is batch:
            self._open = None
        if task.cancelled():
            for future in waiting(batch):
                future.set_exception(self._closed())


class CancellingBatcher(Batcher[T]):
    """A batcher for work with retries, which it cancels once all callers of a batch have given up.

    A caller gives up by cancelling its future, or by failing it with `StoreTimeout`. `abandoned` is called before that
    caller resumes.
    """

    def __init__(
        self,
        tasks: TaskScope,
        run: Callable[[Batch[T]], Awaitable[object]],
        closed: Callable[[], Exception],
        max_bytes: int = 0,
        *,
        max_calls: int = MAX_CALLS,
        abandoned: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(tasks, run, closed, max_bytes, max_calls=max_calls)
        self._abandoned = abandoned
        self._on_done: Callable[[asyncio.Future[Any]], None] | None = None  # for the calls of the open batch

    def submit(self, item: T, size: int = 0) -> asyncio.Future[Any]:
        future = super().submit(item, size)
        assert self._on_done is not None
        future.add_done_callback(self._on_done)
        return future

    def _start(self, batch: Batch[T]) -> asyncio.Task[None]:
        task = super()._start(batch)
        self._on_done = partial(self._call_ended, batch, task)
        return task

    def _ended(self, batch: Batch[T], task: asyncio.Task[None]) -> None:
        super()._ended(batch, task)
        if self._open is None:
            self._on_done = None  # frees the batch

    def _call_ended(self, batch: Batch[T], task: asyncio.Task[None], call: asyncio.Future[Any]) -> None:
        if task.done() or not (call.cancelled() or isinstance(call.exception(), StoreTimeout)):
            return
        self._abandoned()
        if all(future.done() for future in batch):
            if self._open is batch:
                self._open = None
            task.cancel()


def fail(batch: Batch[T], error: Exception) -> None:
    """Fail the calls that still wait. Each gets its own copy of a driver's error, whose `maybe_applied` it may set."""
    calls = waiting(batch)
    for future in calls:
        future.set_exception(copy(error) if len(calls) > 1 and isinstance(error, MetadataError) else error)


def waiting(batch: Batch[T]) -> Batch[T]:
    """Return the calls of a batch that still wait for a result."""
    return {future: item for future, item in batch.items() if not future.done()}
