"""The cost of compacting a keyed stream, and of reading it afterwards.

There is one bookie. Each measurement has a client process of its own, whose CPU time and peak resident
memory are reported. Keys are updated in random order, and the default policy is applied after each segment.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ProcessPoolExecutor

import bookkeeper
from bookkeeper import Codec, CompactionPolicy, Namespace, Replication, StreamPolicy
from bookkeeper.streams.formats.keyed import encode_keyed

from . import meter
from .results import Figures
from .run import Run
from .servers import OURS, SMALL_CACHES, Cluster

POLICY = StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy(grace=0))
READS = 15


async def write_segment(namespace: Namespace, name: str, keys: Sequence[int], value: bytes) -> None:
    async with namespace.open_writer(name, encoded=True) as writer:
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
    return {"CPU ms": statistics.median(times) * 1000, "keys": len(table), "records": await namespace.count(name)}


async def fill(namespace: Namespace, name: str, keys: int) -> Figures:
    """Write distinct keys in ten segments, then update every hundredth, so that all ten must be rewritten."""
    await namespace.create(name)
    for part in range(10):
        await write_segment(namespace, name, range(keys * part // 10, keys * (part + 1) // 10), bytes(8))
    await write_segment(namespace, name, range(0, keys, 100), bytes(8))
    await namespace.set_policy(POLICY, name, encoded=True)
    return {}


async def compact(namespace: Namespace, name: str) -> Figures:
    started = time.process_time()
    done = await namespace.compact(name)
    cost = {"CPU s": time.process_time() - started, "peak MB": meter.megabytes(os.getpid(), "VmHWM")}
    return cost | {"passes": done.passes, "records": await namespace.count(name)}


def client(uri: str, work: Callable[..., Awaitable[Figures]], *arguments: object) -> Figures:
    async def run() -> Figures:
        async with (
            bookkeeper.connect(uri) as bk,
            bookkeeper.open_namespace("/bench", client=bk, create=True, replication=Replication(1, 1, 1)) as namespace,
        ):
            return await work(namespace, *arguments)

    return asyncio.run(run())


def new_clients(run: Run) -> Callable[..., Figures]:
    """Start a bookie, and return a function that runs its arguments in a new client process."""
    cluster = run.hold(Cluster(OURS, run.directory() / "cluster", 1, "sqlite", **SMALL_CACHES))

    def in_new_process(*work: object) -> Figures:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return pool.submit(client, cluster.uri, *work).result()

    return in_new_process


def updates(run: Run) -> None:
    perform, keys, segments = new_clients(run), run.scaled(10_000), run.scaled(50) * 10
    perform(update, "short", keys, 5)
    written = perform(update, "long", keys, segments)
    for name, count in (("short", 5), ("long", segments)):
        run.record(f"Reading after {keys * count:,} updates", perform(read, name))
    for count in (segments // 10, segments):
        run.record(f"During {keys * count:,} updates", {"rewritten MB": written[str(count)] / 1e6})


def distinct_keys(run: Run) -> None:
    perform, keys = new_clients(run), run.scaled(10**7, 100)
    perform(fill, "distinct", keys)
    figures = perform(compact, "distinct")
    assert figures["records"] == keys
    run.record(f"Compacting {keys:,} distinct keys", figures)


PARTS = {"updates": updates, "distinct keys": distinct_keys}
