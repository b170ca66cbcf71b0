"""Tracks when each partition needs background work, so that an idle partition costs no metadata request."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress

from ..errors import BookKeeperError
from ..runtime import Runtime, TaskScope
from ..streams.topics import Topic
from ..streams.topics.topic import State
from .cluster import Cluster


class Schedule:
    """Repeats a job for one partition after a failure, at a time that the job names, or when its inputs change."""

    def __init__(self, runtime: Runtime, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._tasks = tasks
        self._due = -math.inf
        self._inputs: object = None
        self._watches: dict[str, asyncio.Task[None]] = {}
        """The metadata watches by name. Each task ends at the next change, or when its watch fails."""

    async def run_if_due(self, inputs: object, job: Callable[[], Awaitable[float]]) -> None:
        """Run `job`, which returns the seconds until it is due again, unless nothing has changed since its last run.

        - `inputs`: what the job depends on, apart from time and the records that it watches.
        """
        unchanged = {name: watch for name, watch in self._watches.items() if not watch.done()}
        if (inputs, unchanged) != (self._inputs, self._watches) or self._runtime.now() >= self._due:
            self._due, self._inputs, self._watches = -math.inf, inputs, unchanged
            self._due = self._runtime.now() + await job()

    async def watch(self, name: str, states: AsyncGenerator[object, None]) -> None:
        """Start a watch that triggers the next run, unless it exists, and wait until it is active."""
        started = asyncio.Event()

        async def watch() -> None:
            with suppress(BookKeeperError):
                async with aclosing(states):
                    await anext(states, None)
                    started.set()
                    await anext(states, None)

        if name not in self._watches:
            self._watches[name] = task = self._tasks.spawn(watch(), name=name)
            task.add_done_callback(lambda _: started.set())
            await started.wait()

    def cancel(self) -> None:
        for watch in self._watches.values():
            watch.cancel()


class Schedules:
    """One job's schedules for the partitions that this broker leads. Their watches run in `tasks`."""

    def __init__(self, runtime: Runtime, cluster: Cluster, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._cluster = cluster
        self._tasks = tasks
        self._schedules: dict[tuple[str, int], Schedule] = {}

    def select(self, topics: Iterable[Topic]) -> list[tuple[Topic, int, Schedule]]:
        """Return each led partition of these topics with its schedule, and drop all other schedules."""
        old = self._schedules
        selected = [
            (topic, index, old.get((topic.id, index)) or Schedule(self._runtime, self._tasks))
            for topic in topics
            for index in range(topic.partitions)
            if self._cluster.leads(topic, index) and topic.state is State.READY
        ]
        self._schedules = {(topic.id, index): schedule for topic, index, schedule in selected}
        for key, schedule in old.items():
            if key not in self._schedules:
                schedule.cancel()
        return selected
