"""Runs a heavy client beside a light one, so that bookies must divide their time between competing clients.

The heavy client pipelines large appends and many single-entry reads for a fraction of a second. During that time the
light client, on another machine, sends a trickle of small appends. Both ledgers are checked like any other.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BKError

from ...checkers.history import LedgerHistory
from .programs import Programs, complete_all, read_singly, time_limit

BURSTS = 10
BURST_BYTES = 96 << 10
"""The size of each of the heavy client's bursts of appends. It exceeds a client's fair share of the journal queue."""
BURST_INTERVAL = 0.02

CLIENT_SETTINGS = {"maxPendingAddEntries": 50_000}
"""Settings that let the heavy and the light client keep many appends in flight, so that their requests overlap."""


class Contention:
    """Two simulated clients, one with heavy and one with light load, that compete for the bookies. They compete only
    once per simulation run, because doing so writes a megabyte to each bookie."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs
        self._light_ready = False
        self._start = math.inf
        """Virtual time of the first burst."""

    async def heavy(self, bk: BookKeeper, rng: random.Random) -> None:
        """Append large bursts without waiting for them, then read many of the entries concurrently."""
        await asyncio.sleep(rng.random() * self._programs.configuration.seconds / 8)
        if self._start != math.inf or not self._light_ready:
            return
        async with self._ledger(bk) as (writer, ledger):
            self._start = asyncio.get_running_loop().time() + 0.1
            await asyncio.sleep(0.1)
            asyncio.get_running_loop().call_later(BURSTS * BURST_INTERVAL / 2, self._programs.spared.clear)
            count = rng.choice((2, 4))
            await self._pipeline(writer, ledger, BURSTS, BURST_INTERVAL, count, BURST_BYTES // count)
            async with time_limit("reading single entries"):
                await read_singly(writer, self._programs, ledger, rng, 20)

    async def light(self, bk: BookKeeper, rng: random.Random) -> None:
        """Append a steady trickle of small entries while another client loads the bookies with bursts of appends."""
        now = asyncio.get_running_loop().time
        if now() > self._start:
            await asyncio.sleep(1.0)
            return
        async with self._ledger(bk) as (writer, ledger):
            self._light_ready = True
            while self._start == math.inf:
                if self._programs.stopped:
                    return
                await asyncio.sleep(0.1)
            await asyncio.sleep(self._start - now())
            await self._pipeline(writer, ledger, 3 * BURSTS, BURST_INTERVAL / 2.5, 1, rng.choice((0, 100)))

    async def _pipeline(
        self, writer: LedgerWriter, ledger: LedgerHistory, bursts: int, interval: float, count: int, size: int
    ) -> None:
        """Send `bursts` bursts of `count` entries of about `size` bytes, `interval` seconds apart, then await all."""
        appends: list[asyncio.Future[None]] = []
        for _ in range(bursts):
            appends += [asyncio.ensure_future(self._programs.append(writer, ledger, size)) for _ in range(count)]
            await asyncio.sleep(interval)
        await complete_all(appends)

    @asynccontextmanager
    async def _ledger(self, bk: BookKeeper) -> AsyncIterator[tuple[LedgerWriter, LedgerHistory]]:
        configuration, cluster = self._programs.configuration, self._programs.cluster
        for bookie in cluster.names:  # with much jitter, the two clients' requests would rarely meet
            cluster.world.link(bk.context.runtime.hostname(), bookie).spread = 0.001
        async with time_limit("creating a ledger"):
            writer = await self._programs.create_ledger(bk)
        ledger = self._programs.track(writer.id)
        self._programs.spared.add(writer.id)  # if it were fenced before the bursts, the clients would never compete
        try:
            await self._pipeline(writer, ledger, 1, 0.0, configuration.quorums[0], 0)  # connects to the whole ensemble
            await asyncio.sleep(0.3)
            yield writer, ledger
        finally:
            async with time_limit("closing a ledger"):
                with suppress(BKError):
                    await writer.close()
