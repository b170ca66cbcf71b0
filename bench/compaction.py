"""The cost of compacting a keyed stream, and of reading it afterwards.

    python -m bench.compaction [--scale 1]

One bookie runs in this process. Each measurement has a client process of its own, whose CPU time and peak resident
memory are reported. Keys are updated in random order, and the default policy is applied after each segment.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import bookkeeper
from bookkeeper import Codec, CompactionPolicy, Namespace, Replication, StreamPolicy
from bookkeeper.streams.formats.keyed import encode_keyed
from bookkeeper.testing import EmbeddedCluster

POLICY = StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy(grace=0))
READS = 15

Figures = dict[str, float]


async def write_segment(namespace: Namespace, name: str, keys: Sequence[int], value: bytes) -> None:
    async with namespace.open_writer(name) as writer:
        await writer.append_many(encode_keyed(value, b"key-%012d" % key) for key in keys)


async def update(namespace: Namespace, name: str, keys: int, segments: int) -> Figures:
    """Write segments of `keys` random updates, and return the bytes that compaction had rewritten after each."""
    await namespace.create(name)
    await namespace.set_policy(POLICY, name)
    rng, written, figures = random.Random(1), 0, {}
    for number in range(1, segments + 1):
        await write_segment(namespace, name, rng.choices(range(keys), k=keys), bytes(100))
        written += (await namespace.compact(name)).bytes_written
        figures[str(number)] = written
    return figures


async def read(namespace: Namespace, name: str) -> Figures:
    """Rebuild the stream's table with a new reader, and return the median CPU time."""
    times = []
    for _ in range(READS):
        started = time.process_time()
        async with namespace.open_reader(name, tail=False) as reader:
            table = {record.key: record.payload async for record in reader}
        times.append(time.process_time() - started)
    return {"seconds": statistics.median(times), "keys": len(table), "records": await namespace.count(name)}


async def fill(namespace: Namespace, name: str, keys: int) -> Figures:
    """Write distinct keys in ten segments, then update every hundredth, so that all ten must be rewritten."""
    await namespace.create(name)
    for part in range(10):
        await write_segment(namespace, name, range(keys * part // 10, keys * (part + 1) // 10), bytes(8))
    await write_segment(namespace, name, range(0, keys, 100), bytes(8))
    await namespace.set_policy(POLICY, name)
    return {}


def peak_mib() -> float:
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


async def compact(namespace: Namespace, name: str) -> Figures:
    started = time.process_time()
    done = await namespace.compact(name)
    seconds = time.process_time() - started
    return {"seconds": seconds, "peak": peak_mib(), "passes": done.passes, "records": await namespace.count(name)}


def client(uri: str, work: Callable[..., Awaitable[Figures]], *arguments: object) -> Figures:
    async def run() -> Figures:
        async with (
            bookkeeper.connect(uri) as bk,
            bookkeeper.open_namespace("/bench", client=bk, create=True, replication=Replication(1, 1, 1)) as namespace,
        ):
            return await work(namespace, *arguments)

    return asyncio.run(run())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the numbers of keys and segments")
    scale = parser.parse_args().scale
    keys, distinct, segments = max(int(10_000 * scale), 1), max(int(10**7 * scale), 100), max(int(50 * scale), 1) * 10
    spawn = multiprocessing.get_context("spawn")
    with EmbeddedCluster(1) as cluster, ProcessPoolExecutor(1, spawn, max_tasks_per_child=1) as pool:

        def run(work: Callable[..., Awaitable[Figures]], *arguments: object) -> Figures:
            return pool.submit(client, cluster.uri, work, *arguments).result()

        run(update, "short", keys, 5)
        written = run(update, "long", keys, segments)
        for name, count in (("short", 5), ("long", segments)):
            found = run(read, name)
            print(
                f"read after {keys * count:,} updates: {found['records']:,} records of {found['keys']:,} keys, "
                f"{found['seconds'] * 1000:.1f} ms of CPU"
            )
        for count in (segments // 10, segments):
            print(f"rewritten during {keys * count:,} updates: {written[str(count)]:,} bytes", flush=True)
        run(fill, "distinct", distinct)
        done = run(compact, "distinct")
        assert done["records"] == distinct
        print(
            f"compacting {distinct:,} distinct keys: {done['peak']:.0f} MiB at peak, {done['passes']} passes, "
            f"{done['seconds']:.1f} s of CPU"
        )


if __name__ == "__main__":
    main()
