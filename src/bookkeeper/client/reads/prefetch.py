"""Runs reads ahead of their consumer and returns the results in order. Used by ledger readers and Spark tasks."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Generic, Self, TypeVar

C = TypeVar("C")
R = TypeVar("R")


class Prefetcher(Generic[C, R]):
    """An async iterator that runs reads ahead of their consumer. It yields `(chunk, task)` pairs in order, where the
    chunk says what to read, such as a range of entry ids, and the task reads it.

    Await each task before taking the next pair, and call `aclose` at the end.

    - `plan`: given the number of chunks in flight, returns the next chunk, or None to start no more for now. The
      iteration ends when no chunk is in flight.
    - `start`: starts the read of a chunk.
    """

    def __init__(self, plan: Callable[[int], C | None], start: Callable[[C], asyncio.Task[R]]) -> None:
        self._plan = plan
        self._start = start
        self._in_flight: deque[tuple[C, asyncio.Task[R]]] = deque()

    def __len__(self) -> int:
        return len(self._in_flight)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[C, asyncio.Task[R]]:
        before = len(self)
        while (chunk := self._plan(len(self))) is not None:
            self._in_flight.append((chunk, self._start(chunk)))
        if not self._in_flight:
            raise StopAsyncIteration
        if len(self) > before:  # send before the consumer gets busy: one loop iteration starts tasks, the next writes
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        return self._in_flight.popleft()

    def resume(self, rest: C) -> None:
        """Start reading `rest`, the part of a chunk that a short read left out, and yield it next."""
        self._in_flight.appendleft((rest, self._start(rest)))

    async def aclose(self) -> None:
        tasks = [task for _, task in self._in_flight]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
