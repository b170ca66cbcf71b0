"""A simulated operator who runs `repair recover` and replaces disks, whatever else is happening."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing

from bookkeeper.autorecovery.manual import Recovery, ledgers_of
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.client.client import BookKeeper
from bookkeeper.config import ServerConfiguration

from ...faults.data_loss import replace_disks
from ...faults.nemesis import Nemesis
from ..ledgers.clients import Program
from ..ledgers.programs import Programs


class BookieOperator:
    """The procedures that act on one bookie."""

    def __init__(self, programs: Programs, nemesis: Nemesis) -> None:
        self._programs, self._nemesis, self._cluster = programs, nemesis, programs.cluster
        self.table: dict[str, tuple[str, Program]] = {
            "recoverers": ("o", self.recover),
            "replacers": ("n", self.replace),
        }

    async def recover(self, bk: BookKeeper, rng: random.Random) -> None:
        """Move all replicas off a bookie, which may be running."""
        await asyncio.sleep(1 + rng.random() * 5)
        cluster, runtime = self._cluster, bk.context.runtime
        driver, sources = cluster.driver(runtime.hostname()), [cluster.bookie_id(rng.choice(cluster.names))]
        settings = {
            "replicationRateByBytes": rng.choice((-1, 500, 2000)),
            "rereplicationEntryBatchSize": rng.choice((1, 10)),
        }
        repair = repair_with(runtime, ServerConfiguration.from_mapping(settings), driver, bk)
        recovery = Recovery(bk, repair, sources, skip_open=rng.random() < 0.3, dry_run=False)
        ledger_ids = (metadata.ledger_id async for metadata in ledgers_of(driver, sources))
        try:
            async with (
                asyncio.timeout(rng.choice((2.0, 12.0, 12.0))),
                aclosing(recovery.recover_all(ledger_ids)) as outcomes,
            ):
                async for outcome in outcomes:
                    if any(move.new for move in outcome.moves):
                        cluster.world.feature("shell recover")
                    if self._programs.stopped:
                        return
        except TimeoutError:
            cluster.world.sometimes("shell recover was interrupted")

    async def replace(self, bk: BookKeeper, rng: random.Random) -> None:
        """Give a bookie new disks. Prefers one that has a failed disk or damaged files."""
        await asyncio.sleep(2)
        await self._programs.bad_moment(rng.random() * 8)
        cluster, nemesis = self._cluster, self._nemesis
        faulty = [name for name in cluster.names if name in nemesis.damaged or cluster.machine(name).disk.failed]
        if not nemesis.stopped and replace_disks(nemesis, rng.choice(faulty or cluster.names)):
            cluster.world.feature("replace disks")
