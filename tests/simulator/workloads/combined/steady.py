"""A writer at a fixed rate with a tailing reader, one of whose bookies has a narrow link (spec safety LV-12, PI-22)."""

from __future__ import annotations

import asyncio
import math
import random
from contextlib import aclosing, suppress

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BookKeeperError

from ...checkers.history import HandleChecker, LedgerHistory, Violation
from ..ledgers.programs import Programs, check_writer, open_unfenced
from ..simulation import Simulation

SKIPPED, KEPT_PACE = "a slow bookie skipped", "pace kept beside a slow bookie"

SETTINGS = {"slowBookieLagSec": 0.6, "clientWriteBufferHighWaterMark": 8192, "clientWriteBufferLowWaterMark": 4096}
RATE, SIZE, LINK_SHARE = 12, 1500, 0.25
PENDING_ENTRIES = 20
"""The writer's window. One that waited for the slow bookie would fall behind after two seconds."""

SECONDS, ALLOWED_DELAY = 7.0, 2.0


class SteadyWriters:
    """Checks that no bookie is skipped without a mark, and in a run without other trouble, that the pace is kept."""

    def __init__(self, sim: Simulation, programs: Programs) -> None:
        self._sim, self._world, self._programs = sim, sim.world, programs
        run = programs.configuration
        operators = {"replacers", "recoverers", "drainers", "hostiles"} & run.programs.keys()
        self._undisturbed = not (run.fault_count or run.world.buggify or run.restores or operators)

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        """Write one ledger through a client of its own, and tail it through `bk`."""
        runtime, programs = self._sim.cluster.client_runtime(bk.context.runtime.hostname()), self._programs
        settings = SETTINGS | {"maxPendingAddEntries": PENDING_ENTRIES, "delayEnsembleChange": rng.random() < 0.3}
        async with self._sim.cluster.client(runtime, **settings) as writing:
            writer = await programs.create_ledger(writing)
            self._sim.allow_unclosed(writer)
            ledger = programs.track(writer.id)
            if self._undisturbed:
                programs.spared.add(writer.id)
            link = runtime.hostname(), rng.choice(writer.metadata.ensemble_at(0)).partition(":")[0]
            share = LINK_SHARE * writer.metadata.write_quorum / writer.metadata.ensemble_size
            self._world.set_bandwidth(*link, share * RATE * SIZE)
            tailing = asyncio.ensure_future(self._tail(bk, ledger))
            try:
                await self._write(writer, ledger)
                await writer.close()
            finally:
                self._world.set_bandwidth(*link, math.inf)
                programs.spared.discard(writer.id)
                tailing.cancel()

    async def _tail(self, bk: BookKeeper, ledger: LedgerHistory) -> None:
        checker = HandleChecker(self._sim.history, ledger)
        checker.start_sequence(0)
        try:
            with suppress(BookKeeperError):
                async with await open_unfenced(bk, ledger.ledger_id) as reader, aclosing(reader.tail()) as entries:
                    async for entry in entries:
                        checker.delivered(entry.entry_id, entry.data, reader.last_add_confirmed)
        except Exception as error:
            self._sim.fail(error)

    async def _write(self, writer: LedgerWriter, ledger: LedgerHistory) -> None:
        now = self._world.loop.time
        started = now()
        for number in range(int(SECONDS * RATE)):
            if self._programs.stopped:
                return
            await asyncio.sleep(started + number / RATE - now())
            await self._programs.append(writer, ledger, SIZE)
            self._check_marks(writer)
            if now() > started + SECONDS + ALLOWED_DELAY:
                break
        if self._undisturbed and writer.metadata.write_quorum > writer.metadata.ack_quorum:
            if now() > started + SECONDS + ALLOWED_DELAY:
                raise Violation(f"ledger {writer.id}: one slow bookie has held its writer to {ledger.sent} entries")
            self._world.feature(KEPT_PACE)

    def _check_marks(self, writer: LedgerWriter) -> None:
        check_writer(writer)
        keeper = writer._keeper
        for index, bookie in enumerate(keeper.ensemble):
            if keeper.optional >> index & 1 and self._sim.checked:
                self._world.feature(SKIPPED)
                if (writer.id, bookie) not in self._sim.metadata.ever_marked:
                    raise Violation(f"ledger {writer.id}: the slow bookie {bookie} is skipped without a mark")
