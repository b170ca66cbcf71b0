"""The CPU time of operations on year-old streams, against the same records in new streams.

    python -m bench.aged [--days 365] [--pairs 5] [--batches 100000]

The states come from the generator in `tests/aged`. Each measurement starts a cluster from one of them, in virtual time
and in this process, so it includes the in-memory store and the fake bookies, but no process start. Old and new
alternate, and a ratio is the median of the pairs'. The last rows append small batches to a stream that merges.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import statistics
import struct
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bookkeeper.streams.formats.keyed import encode_keyed
from tests.aged import broker_apis as kafka
from tests.aged import direct, stream_calls, tools
from tests.aged.cluster import BROKER, Cluster, State, frozen_heap
from tests.aged.history import BATCH_MS, DAY_MS, Age, build, create_streams
from tests.aged.rows import Row, perform

FETCH_BYTES = 1 << 20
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
    async with cluster.ns.open_writer(stream) as writer:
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


def cpu_seconds(row: Row, stream: str, state: State) -> float:
    with Cluster(state) as cluster:
        prepared = perform(cluster, row.prepare, stream)
        started = time.process_time()
        perform(cluster, row.run, stream, prepared)
        return time.process_time() - started


def compare(title: str, row: Row, stream: str, states: Sequence[State], pairs: int) -> None:
    with frozen_heap():
        cpu_seconds(row, stream, states[0])  # loads the modules
        times = [[cpu_seconds(row, stream, state) for state in states] for _ in range(pairs)]
    ratios = [old / new for new, old in times]
    medians = " | ".join(f"{statistics.median(each) * 1000:,.1f}" for each in zip(*times, strict=True))
    ratio = f"{statistics.median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"
    print(f"| {title} | {stream} | {medians} | {ratio} |", flush=True)


def only_merged(state: State) -> State:
    """Return the state without the streams that do not merge."""
    with Cluster(state) as cluster:
        for topic in ("plain", "archive"):
            cluster.command("topic", "delete", topic, "--force")
        cluster.run(cluster.ns.delete("unmerged"))
        return cluster.save()


def merge_batches(batches: int) -> None:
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
    print(f"segments after {batches:,} batches: {len(info.segments)}, at most {max(rounds)[0]}")
    print(f"bytes rewritten per byte appended: {sum(size for _, size in rounds) / appended:.2f}")


def compare_states(days: int, pairs: int) -> None:
    age = Age(days, days * DAY_MS // BATCH_MS)
    with TemporaryDirectory() as directory:
        states = []
        for name, each in (("new", replace(age, rolled=False)), ("old", age)):
            started = time.process_time()
            states.append(build(each, Path(directory, name)))
            print(f"built the {name} state in {time.process_time() - started:.0f} s of CPU time", flush=True)
        print("| Operation | Stream | New, ms | Old, ms | Ratio |\n|---|---|--:|--:|---|")
        for case in CASES:
            compare(*case, states, pairs)
        compare("Backup of the two merged streams", BACKUP, "", [*map(only_merged, states)], pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--days", type=int, default=365, help="the age of the old streams; 0 skips the comparison")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--batches", type=int, default=100_000, help="for the stream that merges; 0 skips it")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    if options.days:
        compare_states(options.days, options.pairs)
    if options.batches:
        merge_batches(options.batches)


if __name__ == "__main__":
    main()
