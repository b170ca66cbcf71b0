"""A client that appends and reads on one bookie, alone and beside misbehaving connections of each kind.

A part fails if a request of that client does, or if the bookie takes more memory than its settings allow.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

import bookkeeper
from bookkeeper.bookie.memory_budget import MIB
from bookkeeper.histogram import Histogram
from bookkeeper.runtime.real import run as run_on_loop

from . import meter
from .programs.hostile_clients import DIGEST, KINDS, ROWS, SCATTERED, add_frame
from .results import Figures
from .run import Run
from .servers import OURS, Cluster, Process

SETTINGS = {
    "dbStorage_writeCacheMaxSizeMb": 128,
    "dbStorage_readAheadCacheMaxSizeMb": 64,
    "dbStorage_rocksDB_blockCacheSize": 16 * MIB,
    "dbStorage_rocksDB_writeBufferSizeMB": 8,
    "journalMaxMemorySizeMb": 64,
    "requestMemoryMaxSizeMb": 128,
    "flushInterval": 500,
}

OBJECTS = 1.5
"""What is cached and queued takes more than its bytes: objects, and what the allocator keeps of what was freed."""
SPARE = 100 * MIB

PAUSE = 0.005
"""Seconds between two requests of the measured client."""
ROUND_SECONDS = 20.0
"""`--seconds` is split into pairs of about this length."""
SINGLE = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}


def stated_memory(at_start: int) -> int:
    """What the bookie may have resident by its settings, given what it had when it had done nothing."""
    caches = (
        SETTINGS["dbStorage_writeCacheMaxSizeMb"]
        + SETTINGS["dbStorage_readAheadCacheMaxSizeMb"]
        + 4 * SETTINGS["dbStorage_rocksDB_writeBufferSizeMB"]
        + SETTINGS["journalMaxMemorySizeMb"]
        + SETTINGS["requestMemoryMaxSizeMb"]
    ) * MIB + SETTINGS["dbStorage_rocksDB_blockCacheSize"]
    return int(at_start + OBJECTS * caches + SPARE)


async def prepare(cluster: Cluster) -> int:
    """Write what the clients read, and return the ledger of the measured one."""
    async with bookkeeper.connect(cluster.uri) as client, client.create_ledger(**SINGLE) as writer:
        await writer.append_many([bytes(1000)] * 1000)
    reader, sender = await asyncio.open_connection("127.0.0.1", cluster.bookies[0].port)
    for number in range(200):
        sender.write(add_frame(DIGEST.package(ROWS, number, number - 1, 0, bytes(60_000))))
        await reader.readexactly(28)
    for number in range(30):  # one in each flush, with others behind it
        for ledger_id in (SCATTERED, SCATTERED + 1, SCATTERED + 2):
            size = 20 if ledger_id == SCATTERED else 30_000
            sender.write(add_frame(DIGEST.package(ledger_id, number, number - 1, 0, bytes(size))))
            await reader.readexactly(28)
        await asyncio.sleep(0.1)
    sender.close()
    return writer.id


async def append_and_read(uri: str, ledger_id: int, seconds: float) -> Figures:
    """Keep one append and one read in flight. The first twentieth of the time does not count."""

    async def p99_ms(request: Callable[[], Awaitable[object]]) -> float:
        latency, start = Histogram(), time.monotonic()
        while (began := time.monotonic()) < start + seconds or not latency.count:
            await request()
            if began >= start + seconds / 20:
                latency.record(time.monotonic() - began)
            await asyncio.sleep(PAUSE)
        return latency.quantile(0.99) * 1000

    async with bookkeeper.connect(uri) as client, client.create_ledger(**SINGLE) as writer:
        reader, rng = await client.open_ledger(ledger_id), random.Random(1)
        requests = (lambda: writer.append(bytes(1000)), lambda: reader.read_entry(rng.randrange(1000)))
        return dict(zip(("add p99 ms", "read p99 ms"), await asyncio.gather(*map(p99_ms, requests)), strict=True))


def start(run: Run) -> tuple[Cluster, int, float]:
    """Return the cluster, the ledger to read, and the megabytes that the bookie may take."""
    cluster = run.hold(Cluster(OURS, run.directory() / "cluster", 1, "sqlite", **SETTINGS))
    allowed = stated_memory(round(meter.megabytes(*cluster.pids) * 1e6)) / 1e6
    run.results.notes.append(f"The settings allow the bookie {allowed:.0f} MB.")
    return cluster, asyncio.run(prepare(cluster)), allowed


def compare(kind: str, run: Run) -> None:
    cluster, ledger_id, allowed = run.shared(start)
    [bookie], pairs = cluster.bookies, max(1, round(run.options.seconds / ROUND_SECONDS))
    seconds = run.options.seconds / pairs

    def measure(seconds: float) -> Figures:
        figures = run_on_loop(lambda _: append_and_read(cluster.uri, ledger_id, seconds))
        if (peak := meter.megabytes(bookie.pid, "VmHWM")) > allowed:
            raise RuntimeError(f"the bookie took {peak:.0f} MB, but its settings allow {allowed:.0f}")
        meter.reset_peak(bookie.pid)
        return figures | {"bookie's peak MB": peak}

    def beside() -> Figures:
        argv = [sys.executable, "-m", "bench.programs.hostile_clients", kind, bookie.port, run.options.connections]
        with Process(argv, OURS.environment(), cluster.directory / "hostile.txt") as hostile:
            hostile.wait_for_line("^started")
            time.sleep(min(2.0, seconds / 4))
            return measure(seconds)

    run.compare(kind, {"alone": partial(measure, seconds / 2), "beside them": beside}, pairs)


PARTS = {kind: partial(compare, kind) for kind in KINDS}
