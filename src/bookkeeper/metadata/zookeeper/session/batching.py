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
from functools import partial
from typing import Any, Generic, TypeVar

from ....runtime.tasks import TaskScope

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
    ) -> None:
        """Create a batcher. `closed` builds the error for calls that the end of `tasks` interrupts, and a running batch
        holds `lock`."""
        self._lock = lock
        self._tasks = tasks
        self._run = run
        self._closed = closed
        self._max_bytes = max_bytes
        self._open: Batch[T] | None = None
        self._bytes = 0

    def submit(self, item: T, size: int = 0) -> asyncio.Future[Any]:
        """Add an item to the next batch, and return its future. An item above `max_bytes` is batched alone."""
        if self._tasks.closed:
            raise self._closed()
        batch = self._open
        if batch is None or (len(batch) >= MAX_CALLS and not self._lock) or self._bytes + size > self._max_bytes:
            batch = self._open = {}
            self._bytes = 0
            self._tasks.spawn(self._execute(batch), name="batch").add_done_callback(partial(self._ended, batch))
        self._bytes += size
        future = asyncio.get_running_loop().create_future()
        batch[future] = item
        return future

    async def _execute(self, batch: Batch[T]) -> None:
        if not batch:  # an eager task factory starts the task before its first call is added
            await asyncio.sleep(0)
        try:
            async with self._lock or nullcontext():
                if self._open is batch:
                    self._open = None
                result = await self._run(batch)
        except Exception as error:
            for future in waiting(batch):
                future.set_exception(error)
        else:
            for future in waiting(batch):
                future.set_result(result)

    def _ended(self, batch: Batch[T], task: asyncio.Task[None]) -> None:
        if self._open is batch:
            self._open = None
        if task.cancelled():
            for future in waiting(batch):
                future.set_exception(self._closed())


def waiting(batch: Batch[T]) -> Batch[T]:
    """Return the calls of a batch that still wait for a result."""
    return {future: item for future, item in batch.items() if not future.done()}
