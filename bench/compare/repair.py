"""Unthrottled re-replication after one of five bookies is killed, while a writer appends every few milliseconds.

The time runs from the end of the bookie's session until no ledger names it. The repair of a sixth bookie comes first,
as a warm-up.
"""

from __future__ import annotations

import asyncio
import signal
import time
from functools import partial

from kazoo.client import KazooClient

import bookkeeper
from bookkeeper.autorecovery.manual import ledgers_of
from bookkeeper.histogram import Histogram

from .. import meter
from ..clients import fill
from ..results import Figures
from ..run import Run
from ..servers import Bookie, Cluster, System, connected
from .clusters import new_cluster, systems

SETTINGS = {
    "autoRecoveryDaemonEnabled": "true",
    "lostBookieRecoveryDelay": 0,
    "replicationRateByBytes": -1,
    "zkTimeout": 10_000,
    "gcWaitTime": 600_000,
}
LIMIT_SECONDS = 1800.0
MARKS = "/ledgers/underreplication/ledgers/0000/0000/0000"
MOST_LEDGERS = 0xF000
"""With ids of 16 bits, all marks are children of `MARKS`."""


async def _append_until_cancelled(uri: str, latency: Histogram) -> None:
    async with bookkeeper.connect(uri) as client, client.create_ledger(write_quorum=3, ack_quorum=2) as writer:
        while True:
            began = time.perf_counter()
            await writer.append(bytes(1024))
            latency.record(time.perf_counter() - began)
            await asyncio.sleep(0.005)


async def _repair(cluster: Cluster, lost: Bookie, zk: KazooClient) -> Figures:
    """Only the number of marks is polled until it is 0, because a scan would delay the writer in this process."""

    async def marks() -> int:
        await asyncio.sleep(0.2)
        stat = await asyncio.to_thread(zk.exists, MARKS)
        return stat.children_count if stat else 0

    latency = Histogram()
    async with connected(cluster.uri) as driver, asyncio.timeout(LIMIT_SECONDS), asyncio.TaskGroup() as tasks:
        writing = tasks.create_task(_append_until_cancelled(cluster.uri, latency))
        await asyncio.to_thread(lost.stop, signal.SIGKILL)
        await asyncio.to_thread(lost.wait_registered, False)
        began, before = time.monotonic(), latency.copy()
        while not await marks():
            pass
        while True:
            if not await marks():
                seconds, during = time.monotonic() - began, latency.since(before)
                if not [record async for record in ledgers_of(driver, (lost.id,))]:
                    writing.cancel()
                    return {"repair s": seconds, "writer's p99 ms": during.quantile(0.99) * 1000}


def _measure(run: Run, system: System, entries: int, size: int) -> Figures:
    with new_cluster(run, system, 6, **SETTINGS) as cluster:
        asyncio.run(fill(cluster.uri, run.options.ledgers, entries, size))
        meter.wait_idle()
        zk = KazooClient(cluster.store.server.address, timeout=60)
        zk.start()
        try:
            asyncio.run(_repair(cluster, cluster.bookies[0], zk))
            meter.wait_idle()
            return asyncio.run(_repair(cluster, cluster.bookies[1], zk))
        finally:
            zk.stop()
            zk.close()


def repair(entries: int, size: int, run: Run) -> None:
    if run.options.ledgers > MOST_LEDGERS:
        raise ValueError(f"--ledgers must be at most {MOST_LEDGERS:,}")
    row = f"Loss of a bookie among {run.options.ledgers:,} ledgers of {entries} entries of {size} B"
    run.compare(row, {system.name: partial(_measure, run, system, entries, size) for system in systems(run)})


PARTS = {"100 B": partial(repair, 400, 100), "4 KB": partial(repair, 97, 4096)}
