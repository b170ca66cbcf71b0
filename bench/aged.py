"""The CPU time of operations on year-old streams, against the same records in new streams.

The states come from the generator in `tests/aged`. Each measurement starts a cluster from one of them, in virtual time
and in this process, so it includes the in-memory store and the fake bookies, but no process start.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from bookkeeper.streams.formats.keyed import encode_keyed
from tests.aged import broker_apis as kafka
from tests.aged import direct, stream_calls, tools
from tests.aged.cluster import BROKER, Cluster, State, frozen_heap
from tests.aged.history import BATCH_MS, DAY_MS, Age, build, create_streams
from tests.aged.rows import Row, perform

from .results import Figures
from .run import Run

FETCH_BYTES = 1 << 20
BATCHES = 100_000
BATCHES_PER_MERGE = 66
"""Maintenance runs every six batches, and first finds the 64 that start a merge after this many."""


async def load_table(cluster: Cluster, stream: str, end: int) -> None:
    """Fetch a partition from its start. Only the batches' headers are decoded."""
    offset = 0
    while offset < end:
        body = kafka.partition(kafka.topic_of(stream), fetch_offset=offset, partition_max_bytes=FETCH_BYTES)
        data, at = (await cluster.kafka.call(BROKER, "Fetch", **body))["responses"][0]["partitions"][0]["records"], 0
        assert data
        while at < len(data):
            base, size, last = struct.unpack_from(">qi11xi", data, at)
            offset, at = base + last + 1, at + 12 + size


async def update_table(cluster: Cluster, stream: str) -> None:
    async with cluster.ns.open_writer(stream, encoded=True) as writer:
        await writer.append_many(encode_keyed(b"new", key) for key in (b"customer-0", b"counter-1", b"counter-2"))


async def compact(cluster: Cluster, stream: str, _: None) -> None:
    assert (await cluster.ns.compact(stream, force=True)).removed


async def written_and_sized(cluster: Cluster, stream: str) -> None:
    await kafka.opened(cluster, stream)
    await kafka.request(cluster, "Produce", kafka.produce(kafka.topic_of(stream), None))
    await asyncio.sleep(1)
    await kafka.request(cluster, "DescribeLogDirs", kafka.log_dirs(kafka.topic_of(stream), None))


def log_dirs(prepare: Any) -> Row:
    return kafka.api("DescribeLogDirs", kafka.log_dirs, prepare=prepare)


PLAN = Row("plan", lambda _, __, of: stream_calls.micro_batch(of), prepare=stream_calls.query(**stream_calls.NEW))
TAKEOVER = kafka.api("Produce", kafka.produce, prepare=kafka.started)
INFO, BACKUP = tools.command("stream info", "{stream}"), tools.command("metadata backup", "{file}")

CASES = [
    ("Loading a compacted topic", Row("load", load_table, prepare=kafka.opened), "table/0"),
    ("Compacting it", Row("compact", compact, prepare=update_table), "table/0"),
    ("DescribeLogDirs, repeated", log_dirs(written_and_sized), "plain/0"),
    ("DescribeLogDirs, repeated, without a producer", log_dirs(kafka.sized), "plain/0"),
    ("DescribeLogDirs, first", log_dirs(kafka.opened), "plain/0"),
    ("DescribeLogDirs, first", log_dirs(kafka.opened), "table/0"),
    *(("Takeover and first produce", TAKEOVER, name) for name in ("plain/0", "table/0", "archive/0")),
    *(("Planning a Spark batch", PLAN, name) for name in ("spark", "unmerged")),
    *(("`stream info`", INFO, name) for name in ("table/0", "spark", "plain/0")),
    ("Backup of all five streams", BACKUP, ""),
]


def measure(row: Row, stream: str, state: State) -> Figures:
    with Cluster(state) as cluster:
        prepared = perform(cluster, row.prepare, stream)
        started = time.process_time()
        perform(cluster, row.run, stream, prepared)
        return {"CPU ms": (time.process_time() - started) * 1000}


def compare(run: Run, title: str, row: Row, stream: str, states: Sequence[State]) -> None:
    new, old = (partial(measure, row, stream, state) for state in states)
    with frozen_heap():
        new()  # loads the modules
        run.compare(f"{title}: `{stream}`" if stream else title, {"new": new, "old": old})


def only_merged(state: State) -> State:
    """Return the state without the streams that do not merge."""
    with Cluster(state) as cluster:
        for topic in ("plain", "archive"):
            cluster.command("topic", "delete", topic, "--force")
        cluster.run(cluster.ns.delete("unmerged"))
        return cluster.save()


def merge_batches(run: Run) -> None:
    """Append batches of one row to a stream with the default merging policy."""
    batches = run.scaled(BATCHES)

    async def append(count: int) -> tuple[int, int]:
        await asyncio.sleep(count * BATCH_MS / 1000)
        now_ms = cluster.runtime.wall_ms()
        await direct.publish(cluster, "spark", range(now_ms - count * BATCH_MS, now_ms, BATCH_MS))
        segments = len((await cluster.ns.info("spark")).segments)
        return segments, (await cluster.ns.compact("spark")).bytes_merged

    with Cluster(State()) as cluster:
        cluster.run(create_streams(cluster.ns))
        rounds = []
        for start in range(0, batches, BATCHES_PER_MERGE):
            rounds.append(cluster.run(append(min(BATCHES_PER_MERGE, batches - start))))
            cluster.collect_garbage()
        info = cluster.run(cluster.ns.info("spark"))
        appended = batches * cluster.run(cluster.ns.context.ledgers.size_of(info.segments[-1]))
    assert info.records == batches
    segments = {"segments at the end": len(info.segments), "segments at most": max(rounds)[0]}
    rewritten = {"bytes rewritten per byte": sum(size for _, size in rounds) / appended}
    run.record(f"After {batches:,} batches", segments | rewritten)


def compare_states(run: Run) -> None:
    age = Age(run.options.days, run.options.days * DAY_MS // BATCH_MS)
    states = [build(each, run.directory() / "state") for each in (replace(age, rolled=False), age)]
    for case in CASES:
        compare(run, *case, states)
    compare(run, "Backup of the two merged streams", BACKUP, "", [*map(only_merged, states)])


PARTS = {"operations": compare_states, "merging": merge_batches}
