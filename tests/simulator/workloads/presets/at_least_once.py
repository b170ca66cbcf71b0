"""The `appends` workload: the Spark sink with `delivery=at-least-once`, while executors crash (spec streams §17.6).

Three Spark tasks write each micro-batch, and their attempts may fail, crash or race. All tasks append to the same two
streams in random order. A stream has one writer at a time, so they constantly compete for the streams' locks. In the
end every row must be stored at least once, in the order of its task, and nothing else may be stored.
"""

from __future__ import annotations

import asyncio

from bookkeeper.errors import BookKeeperError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.writing.appending import TaskAppender
from bookkeeper.spark.writing.tasks import Batch, TaskResult

from .exactly_once import STREAMS, QueryEndedError, Records, SinkWorkload, rows

BATCHES = 5
ROWS = 16
"""The number of input rows in each micro-batch of the simulated Spark query."""
LOCK_TIMEOUT = 60.0
"""Seconds that a Spark task waits for a stream's writer lock: long enough for a crashed holder's session to expire."""


class AppendWorkload(SinkWorkload):
    """One run of the `appends` workload."""

    async def attempt(self, machine: Namespace, batch: Batch, partition: int, records: Records) -> TaskResult:
        """Run one attempt of a simulated Spark task, which appends `records` to their streams as the real Spark sink
        does."""
        task = TaskAppender(machine, batch, timeout=LOCK_TIMEOUT)
        await task.begin()
        try:
            for stream, payload in self.interleaved(records):
                await asyncio.sleep(self.rng.choice((0.0, 0.05, 1.0)) * self.rng.random())
                if not self.calm and self.rng.random() < 0.02:
                    raise QueryEndedError("the task fails")
                self.busy()
                await task.add([(stream, [payload])])
            return await task.finish(partition)
        except Exception:
            try:
                await task.abort()
            except BookKeeperError as error:
                self.tolerate(error)
            raise

    def interleaved(self, records: Records) -> list[tuple[str, bytes]]:
        """Flatten `records` into (stream, payload) pairs in a random order that keeps the order within each stream."""
        left = {stream: list(payloads) for stream, payloads in records.items()}
        found = []
        while left:
            stream = self.rng.choice(sorted(left))
            found.append((stream, left[stream].pop(0)))
            if not left[stream]:
                del left[stream]
        return found

    async def drive(self, namespace: Namespace) -> None:
        for number in range(BATCHES):
            batch = Batch("sink", number, self.new_run(), "q", counted=True)
            while None in await self.run_tasks(batch, rows("q", number * ROWS, (number + 1) * ROWS)):
                continue  # the query failed, and is restarted

    async def start_preset(self) -> list[str]:
        await self.start_executors()
        executors = list(self.clients)
        self.launch("p1", self.drive)
        return executors

    async def check(self, namespace: Namespace) -> None:
        for stream in STREAMS:
            found = await self.contents(namespace, stream)
            first = {row: found.index(row) for row in set(found)}
            tasks = [part.get(stream, []) for n in range(BATCHES) for part in rows("q", n * ROWS, (n + 1) * ROWS)]
            assert set(first) == {row for task in tasks for row in task}, f"{stream} has {found}"
            for task in tasks:
                offsets = [first[row] for row in task]
                assert offsets == sorted(offsets), f"{stream}: {task} are out of order"
