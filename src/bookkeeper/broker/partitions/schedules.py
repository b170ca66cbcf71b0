"""Tracks when each partition needs background work, so that an idle partition costs no metadata request."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress

from ...errors import BookKeeperError
from ...runtime import Runtime, TaskScope
from ...runtime.steps import one_by_one
from ...topics.topic import State as TopicState
from ...topics.topic import Topic
from ..cluster.view import Cluster


class Schedule:
    """Reruns a partition's background job when it has failed, its requested delay has passed, or its inputs change."""

    def __init__(self, runtime: Runtime, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._tasks = tasks
        self._due = -math.inf
        self._inputs: object = None
        self._watches: dict[str, asyncio.Task[None]] = {}
        """The metadata watches by name. Each task ends at the next change, or when its watch fails."""

    async def run_if_due(self, inputs: object, job: Callable[[], Awaitable[float]]) -> None:
        """Run `job` if it is due, or if `inputs` or any watched metadata has changed since the job last ran.

        `job` returns the seconds until it is due again. `inputs` holds any other values that the job depends on.
        """
        unchanged = {name: watch for name, watch in self._watches.items() if not watch.done()}
        if (inputs, unchanged) != (self._inputs, self._watches) or self._runtime.now() >= self._due:
            self._due, self._inputs, self._watches = -math.inf, inputs, unchanged
            self._due = self._runtime.now() + await job()

    async def watch(self, name: str, states: AsyncGenerator[object, None]) -> None:
        """Start a metadata watch that reruns the scheduled job on a change, and wait until the watch is active. Does
        nothing if a watch called `name` already exists."""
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
    """Tracks when a background job, such as retention, is next due for each partition that this broker leads."""

    def __init__(self, runtime: Runtime, cluster: Cluster, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._cluster = cluster
        self._tasks = tasks
        self._schedules: dict[tuple[str, int], Schedule] = {}

    async def select(self, topics: Iterable[Topic]) -> list[tuple[Topic, int, Schedule]]:
        """Return (topic, index, schedule) for each partition of `topics` led by this broker; cancel other schedules."""
        old, new, selected = self._schedules, {}, []
        async for topic, index in one_by_one((each, index) for each in topics for index in range(each.partitions)):
            if self._cluster.leads(topic, index) and topic.state is TopicState.READY:
                new[topic.id, index] = schedule = old.pop((topic.id, index), None) or Schedule(
                    self._runtime, self._tasks
                )
                selected.append((topic, index, schedule))
        self._schedules = new
        for schedule in old.values():
            schedule.cancel()
        return selected
