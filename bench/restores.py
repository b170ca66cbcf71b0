"""Rolls open segments forward after a restore, and compares that with taking them over after their writer's crash.

The bookies run in this process on an SQLite store, so its CPU time covers all of the work.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from pathlib import Path

import bookkeeper
from bookkeeper.administration import Admin, connect_admin
from bookkeeper.restoring.roll_forward import STREAMS_AT_ONCE
from bookkeeper.runtime.concurrency import gather_bounded
from bookkeeper.testing import EmbeddedCluster
from tests.support.long_streams import add_segments
from tests.support.lost_store import restart

from .results import Figures
from .run import Run

SEGMENTS, OLD_SEGMENTS = 1000, 20_000
ROLLING = "Rolling 1,000 segments forward, against taking them over"
AGED = "Rolling them forward beside 20,000 old segments, against none"


async def _abandon_segments(uri: str, backup: Path, names: list[str], old: int) -> None:
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as ns:
        await gather_bounded(ns.create, [*names, "old"], STREAMS_AT_ONCE)
        async with await ns.open_writer("old") as first:  # without its oldest ledger, a stream counts as truncated
            await first.append(bytes(100))
        await add_segments(ns, "old", old)
        await Admin(bk).backup(backup)

        async def write(name: str) -> None:
            writer = await ns.open_writer(name)
            await writer.append_batch([bytes(100)] * 10)
            await writer.flush()
            opened = writer.core.open_segment.ledger.metadata
            await writer.abort()
            closed = await bk.get_versioned_metadata(opened.ledger_id)
            await bk.context.driver.ledgers.write(opened.ledger_id, opened, closed.version)  # as a crash leaves it

        await gather_bounded(write, names, STREAMS_AT_ONCE)


async def _time(uri: str, names: list[str], old: int, rolls: bool) -> Figures:
    async with connect_admin(uri) as admin:
        wall, cpu = time.perf_counter(), time.process_time()
        async with bookkeeper.open_namespace("/streams", client=admin.client) as ns:  # which rolls forward
            await gather_bounded(ns.recover, [] if rolls else names, STREAMS_AT_ONCE)
            figures = {"ms": (time.perf_counter() - wall) * 1000, "total CPU ms": (time.process_time() - cpu) * 1000}
            for info in await gather_bounded(ns.info, names[::10], STREAMS_AT_ONCE):
                assert [each.records for each in info.segments] == [10]
            assert len((await ns.info("old")).segments) == 1 + old
        return figures


def once(directory: Path, segments: int, old: int, rolls: bool) -> Figures:
    names, backup = [f"stream-{number}" for number in range(segments)], directory / "backup"
    with EmbeddedCluster(3) as cluster:
        asyncio.run(_abandon_segments(uri := cluster.uri, backup, names, old))
        restart(cluster, backup if rolls else None)
        return asyncio.run(_time(uri, names, old, rolls))


def measure(run: Run) -> None:
    def side(old: int, rolls: bool) -> Figures:
        return once(run.directory(), run.scaled(SEGMENTS), old, rolls)

    run.compare(ROLLING, {"rolling forward": partial(side, 0, True), "taking over": partial(side, 0, False)})
    run.compare(AGED, {"aged": partial(side, run.scaled(OLD_SEGMENTS), True), "new": partial(side, 0, True)})
