"""What a query looks up for a batch: what is new, once."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

import pytest

from bookkeeper.client.client import BookKeeper
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.streaming.offsets import Offset
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.spark.writing.committing import commit
from bookkeeper.spark.writing.sink_options import MergePolicy
from bookkeeper.spark.writing.tasks import Batch, TaskWriter
from bookkeeper.streams.segments.listing import SegmentList
from tests.simulation.scenario import play
from tests.simulation.test_stream_handover import hide_last_record
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.fake_bookie import FakeCluster

BATCH = Batch("sink", 0, "0", None, counted=True)
OPTIONS = {"uri": "distributedlog-memory://x/ledgers?namespace=/ns", "stream": "a", "startingOffsets": "earliest"}


class Lookups:
    """Records of segments and of ledgers that were read."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.segments: list[str] = []
        self.ledgers: list[int] = []
        read, metadata = SegmentList._read, BookKeeper.get_ledger_metadata

        async def read_segments(own: Any, names: list[str]) -> Any:
            self.segments += names
            return await read(own, names)

        async def read_ledger(own: BookKeeper, ledger_id: int) -> Any:
            self.ledgers.append(ledger_id)
            return await metadata(own, ledger_id)

        patch.setattr(SegmentList, "_read", read_segments)
        patch.setattr(BookKeeper, "get_ledger_metadata", read_ledger)

    def take(self) -> tuple[int, int]:
        """How many of each since the last time."""
        counts = len(self.segments), len(self.ledgers)
        self.segments.clear()
        self.ledgers.clear()
        return counts


@pytest.fixture
async def namespace(cluster: FakeCluster) -> Namespace:
    client = await cluster.connect()
    await client.context.driver.tree.make("/ns")
    return Namespace(client, client.context.driver.tree, "/ns", None, "me", AsyncExitStack())


async def publish(namespace: Namespace, epoch: int, tasks: int) -> None:
    """A segment of each task."""
    batch = replace(BATCH, epoch=epoch, run=f"0{epoch}")
    messages = []
    for number in range(tasks):
        task = TaskWriter(namespace, batch)
        await task.begin()
        await task.add([("a", [b"x" * 100] * 10)])
        messages.append(await task.finish(number))
    await commit(namespace, epoch, messages, merge=MergePolicy(target=0))


async def test_a_batch_reads_only_new_metadata(namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> None:
    options = StreamOptions.parse({**OPTIONS, "minPollInterval": "1ms"}, streaming=True)
    await publish(namespace, 0, 5)
    planner = StreamPlanner(namespace, options)
    lookups = Lookups(monkeypatch)
    reached: Offset = await planner.initial_offset()
    assert lookups.take() == (5, 5)
    for epoch, tasks in ((1, 1), (2, 3)):
        end = await planner.latest_offset(reached, limited=False)
        partitions = await planner.partitions(reached, end)
        assert sum(piece.entries for partition in partitions for piece in partition.ranges) > 0
        assert lookups.take() == ((0, 0) if epoch == 1 else (1, 1))
        reached = end
        await asyncio.sleep(0.002)  # what is there is looked at again
        assert await planner.latest_offset(reached, limited=False) is reached
        assert lookups.take() == (0, 0)
        await publish(namespace, epoch, tasks)
        lookups.take()


async def test_a_batch_that_is_planned_again_by_another_process_is_the_same(namespace: Namespace) -> None:
    """Which has seen nothing, or more."""
    options = StreamOptions.parse(OPTIONS, streaming=True)
    await publish(namespace, 0, 2)
    first = StreamPlanner(namespace, options)
    start = await first.initial_offset()
    end = await first.latest_offset(start, limited=False)
    planned = await first.partitions(start, end)
    await publish(namespace, 1, 2)
    second = StreamPlanner(namespace, options)
    assert await second.partitions(start, end) == planned
    await second.latest_offset(start, limited=False)
    assert await second.partitions(start, end) == planned


def test_a_query_reads_the_last_record_of_a_dead_writer() -> None:
    async def story(s: Any) -> None:
        await hide_last_record(s)
        namespace = await namespace_on(s, "r")
        options = StreamOptions.parse(OPTIONS, streaming=True)
        planner = StreamPlanner(namespace, options)
        reached = await s.on("r", planner.latest_offset(await s.on("r", planner.initial_offset()), limited=False))
        assert reached.positions["a"] == (1, 2, 0)
        s.cluster.machine("w").kill()
        await asyncio.sleep(6)
        assert (await s.on("r", planner.latest_offset(reached, limited=False))).positions["a"] == (2, 0, 0)

    play(story)
