"""Drains a read-only bookie beside stream writers (spec autorecovery-admin §7.7).

Under faults, a drain must only lose nothing. On the healed cluster, no stream's open segment may block it, whether its
writer is idle, busy or dead, and no writer may fail.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress

from bookkeeper import StreamWriter
from bookkeeper.administration.draining import OpenSegments
from bookkeeper.autorecovery.rebalancing.plan import OPEN, Plan
from bookkeeper.autorecovery.rebalancing.rebalancer import Goal, Rebalancer
from bookkeeper.client.client import BookKeeper
from bookkeeper.config import ServerConfiguration

from ...checkers.history import Violation
from ...checkers.records import RecordChecker
from ...world.cluster import SESSION_TIMEOUT_MS, SimulatedCluster
from ..simulation import Simulation
from ..streams.base import namespace_of

DRAINED = "a drain beside stream writers"


@contextmanager
def read_only(cluster: SimulatedCluster, name: str) -> Iterator[None]:
    """Keep a serving bookie read-only during a block, as `bookkeeper bookies readonly` does, or until it restarts."""
    mode, process = cluster.bookies[name].parts.state, cluster.serving[name]
    process.context.copy().run(mode.to_read_only, "a drain", manual=True)
    try:
        yield
    finally:
        if process.alive and cluster.is_serving(name):
            mode = cluster.bookies[name].parts.state  # the mode survives a restart in place after a disk error
            process.context.copy().run(mode.to_writable, "the drain has ended", manual=True)
        if process.alive and mode.manual:  # it has a failed disk, and refuses
            cluster.machine(name).kill()


class Drains:
    """The operator's drains of one run."""

    def __init__(self, sim: Simulation, checker: RecordChecker) -> None:
        self._sim, self._cluster, self._checker = sim, sim.cluster, checker
        self.read_only = ExitStack()
        """Makes the bookie writable again, also if the operator's machine was killed."""

    async def operate(self, bk: BookKeeper, rng: random.Random) -> None:
        """Drain a bookie for some seconds, whatever else is happening."""
        self.read_only.close()
        await asyncio.sleep(1 + rng.random() * 3)
        if self._cluster.is_serving(name := rng.choice(self._cluster.names)):
            self.read_only.enter_context(read_only(self._cluster, name))
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.choice((6.0, 20.0))):
                    await asyncio.sleep(rng.choice((0.1, 5.0)))
                    await self._drain(bk, name)
            self.read_only.close()

    async def _drain(self, bk: BookKeeper, name: str) -> Plan:
        config = ServerConfiguration.from_mapping({"flushInterval": 300, "zkTimeout": SESSION_TIMEOUT_MS})
        goal = Goal(drain=[self._cluster.bookie_id(name)], rate=0)
        segments = OpenSegments(bk, goal.drain, lambda text: self._sim.world.note("drain", text))
        return await Rebalancer(config, bk.context.driver.unwrapped, bk, goal, segments.release).run()

    async def verify(self, bk: BookKeeper) -> None:
        """Drain a bookie of an idle writer on a healthy cluster that has a spare machine. Raises `Violation`."""
        namespace, rng = namespace_of(self._sim, bk), self._sim.world.rng_for("drain")
        async with AsyncExitStack() as opened:
            idle, busy = [
                await opened.enter_async_context(namespace.open_writer(each, create=True)) for each in ("idle", "busy")
            ]
            await self._append(idle)
            if rng.random() < 0.5:
                await idle.roll()
            name = rng.choice(idle.core.open_segment.ledger.metadata.last_ensemble[1]).partition(":")[0]
            await self._append(busy)
            opened.enter_context(read_only(self._cluster, name))
            draining = asyncio.ensure_future(self._drain(bk, name))
            while not draining.done():
                await self._append(busy)
                await asyncio.wait([draining], timeout=1.0)
            streams = (stream for stream in self._checker.streams.values() if not stream.doomed)
            segments = {each.ledger_id for stream in streams for each in stream.segments}
            if left := [
                each for each in draining.result().blocked if each.reason == OPEN and each.ledger_id in segments
            ]:
                raise Violation(f"open segments block the drain of {name}: {left}")
            await self._append(idle)
        self._sim.world.feature(DRAINED)

    async def _append(self, writer: StreamWriter) -> None:
        await writer.append_batch(payloads := self._checker.offer(1))
        self._checker.acknowledged(payloads)
