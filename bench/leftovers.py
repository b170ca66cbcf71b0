"""What deletions leave behind: the sizes of punched entry logs, and the cost of a listing. No server is started."""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import bookkeeper
from bookkeeper.bookie.storage.gc.collector import GarbageCollector
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.format_level import create_cluster
from bookkeeper.metadata.tree import Create
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.catalog import Topics
from tests.support.storage import KEY, configuration, opened

from .results import Figures
from .run import Run

LOGS = "Sizes of the logs after a major compaction"
OF_BOUND = "against six times the live bytes plus two logs"
LISTING = "A listing after 20,000 deleted topics and maintenance, against none"

LOG_BYTES, ENTRY_BYTES, ROUNDS = 16 << 20, 20_000, 8
LASTING_PERCENT = (2, 21)
"""The second is the worst case, in which the logs are just too full to be merged."""


def logs_row(percent: int) -> str:
    return f"{LOGS}, {percent}% of the bytes last"


async def _write_and_delete(root: Path, percent: int, per_round: int) -> Figures:
    """Ledger 0 lasts. Each round also writes a ledger of its own, deletes it, and runs a major compaction."""
    settings = {"logSizeLimit": LOG_BYTES, "compactionPunchHoles": True, "compactionRate": 0}
    runtime, counts = RealRuntime(), [0] * (ROUNDS + 1)
    async with opened(root, 1, runtime, **settings) as storage:
        collector = GarbageCollector(runtime, configuration(root, 1, **settings), storage.directories, None)
        for turn in range(1, ROUNDS + 1):
            for number in range(per_round):
                ledger_id = 0 if number % 100 < percent else turn
                data = struct.pack(">qq", ledger_id, counts[ledger_id]).ljust(ENTRY_BYTES, b"\1")
                storage.set_master_key(ledger_id, KEY)
                await storage.wait_for_capacity(ledger_id, ENTRY_BYTES, 1, 60)
                storage.add_entry(ledger_id, counts[ledger_id], data)
                counts[ledger_id] += 1
            await storage.flush()
            storage.delete_ledger(turn)
            collector.force()
            await collector.collect()
        await collector.close()
    return _log_figures(root, counts[0] * ENTRY_BYTES)


def _log_figures(root: Path, live: int) -> Figures:
    sizes = [path.stat().st_size for path in root.rglob("current/*.log")]
    share = sum(sizes) / (6 * live + 2 * LOG_BYTES)
    return {"logs": len(sizes), "MB": sum(sizes) / 1e6, "live MB": live / 1e6, OF_BOUND: share}


def logs(run: Run) -> None:
    for percent in LASTING_PERCENT:
        run.record(logs_row(percent), asyncio.run(_write_and_delete(run.directory(), percent, run.scaled(2500, 100))))


@asynccontextmanager
async def _namespace(uri: str) -> AsyncIterator[bookkeeper.Namespace]:
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as streams:
        yield streams


async def _prepare(uri: str, deleted: int) -> None:
    """Create and delete one topic in a hundred, and insert the others' names as release 0.5.0 leaves them."""
    driver = open_driver(uri, RealRuntime(), bookkeeper.ClientConfiguration())
    await driver.open(create=True)
    await create_cluster(driver)
    await driver.close()
    async with _namespace(uri) as namespace:
        await namespace.topics.create("orders")
        for start in range(0, deleted, 100):
            await namespace.topics.create(f"old-{start}")
            await namespace.topics.delete(f"old-{start}")
            await namespace.context.tree.commit([Create(f"/streams/old-{start + each}") for each in range(1, 100)])
        await namespace.maintain()


async def _list(uri: str, times: int) -> Figures:
    async with _namespace(uri) as namespace:
        topics = Topics(namespace)
        await topics.list()
        began = time.process_time()
        for _ in range(times):
            await topics.list()
        return {"CPU ms": (time.process_time() - began) * 1000 / times}


def listing(run: Run) -> None:
    def measure(uri: str) -> Figures:
        return asyncio.run(_list(uri, run.scaled(500)))

    sides = {}
    for side, deleted in ("after deletions", run.scaled(20_000)), ("none", 0):
        asyncio.run(_prepare(uri := f"sqlite://{run.directory().absolute()}/store.db", deleted))
        sides[side] = partial(measure, uri)
    run.compare(LISTING, sides)


PARTS = {"punched logs": logs, "deleted topics": listing}
