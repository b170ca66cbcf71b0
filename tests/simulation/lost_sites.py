"""A scripted site with a bucket, and its successors."""

import asyncio
from dataclasses import replace
from itertools import count

from bookkeeper.autorecovery.tiering import switching
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from tests.simulator.checkers.cuts import CutChecker
from tests.simulator.workloads.simulation import Simulation
from tests.simulator.workloads.sites.applications import Applications
from tests.simulator.workloads.sites.site import URL, Site
from tests.simulator.workloads.streams.base import PATH, namespace_of
from tests.simulator.world.options import NetworkOptions, WorkerOptions, WorldOptions

TUNING = Tuning(head_seconds=2.0, round_seconds=0.5, backup_periods=1000, sweep_seconds=3600.0)
SWEEPING = replace(TUNING, backup_periods=1, pack_periods=2, sweep_seconds=5.0, local_seconds=0.0)
STEADY = WorldOptions(NetworkOptions(tail_chance=0.0), workers=WorkerOptions(stall_chance=0.0))
"""No random stalls, so that a script can tell the delays that a cut causes."""


class Sites(Simulation):
    """`site` is the newest site, and `bk` a client of it on the machine `app`. It has the workload's namespaces."""

    def __init__(self, seed=1, bookies=3, tuning=TUNING):
        super().__init__(seed)
        self.world.options = STEADY
        self.site = Site(self, "", bookies)
        self.bucket = self.world.bucket(URL)
        self.bucket.page_objects = 1000
        self.tuning = tuning
        self._numbers = count(2)

    def play(self, script):
        async def main():
            site = self.site
            site.start_workers()
            await site.operate(Applications(self, CutChecker(lambda: 0)).prepare)
            await site.insist("no bucket", lambda bk: switching.enable(site.driver_of(bk), bk, URL, self.tuning))
            await site.flush()
            await self._connect()
            await script(self)

        self.execute(main)

    async def _connect(self):
        self.app = f"{self.site.prefix}app"
        self.bk = await self.on(self.app, self.site.cluster.client(self.cluster.client_runtime(self.app)))

    async def do(self, call):
        """Run a call on the client's machine."""
        return await self.on(self.app, call)

    def namespace(self, path=PATH):
        return namespace_of(self, self.bk, path=path)

    async def create(self, ensemble=3, write=3, ack=2):
        writer = await self.do(self.bk.create_ledger(ensemble_size=ensemble, write_quorum=write, ack_quorum=ack))
        self.allow_unclosed(writer)
        return writer

    async def create_on(self, bookie):
        """Create a ledger whose only copy is on this bookie."""
        while True:
            writer = await self.create(1, 1, 1)
            if writer.metadata.last_ensemble[1] == (self.site.cluster.bookie_id(bookie),):
                return writer
            await self.do(writer.close())

    async def entries(self, ledger_id):
        async def read():
            async with self.bk.open_ledger(ledger_id) as reader:
                return [bytes(entry.data) async for entry in reader.entries()]

        return await self.do(read())

    async def payloads(self, name, start=None):
        async def read():
            async with self.namespace().open_reader(name, start, tail=False) as reader:
                return [each.payload if each.value is None else each.value async for each in reader]

        return await self.do(read())

    async def next_point(self):
        """Wait for a routine recovery point that is later than this call, and return the status."""
        now = self.cluster.client_runtime(self.app).wall_ms()
        while (status := await self.site.status()).recovery_point_ms <= now:
            await asyncio.sleep(0.1)
        return status

    def stop_points(self):
        self.site.stop(*self.site.workers)

    def successor(self):
        return Site(self, f"site{next(self._numbers)}-", 3)

    def destroy(self):
        self.site.destroy()
        self.cluster.machine(self.app).kill()

    async def recover(self, **options):
        """Start the next site, and return what it has started from."""
        self.site = self.successor()
        source = await self.site.take_over(**options)
        await self.site.start_from(source)
        await self.site.roll_forward()
        await self._connect()
        return source

    async def replace_site(self, **options):
        self.destroy()
        return await self.recover(**options)


def scripted(**settings):
    """Turn a script into a test. `settings` go to `Sites`."""

    def decorate(script):
        def test():
            Sites(**settings).play(script)

        test.__name__ = script.__name__
        return test

    return decorate
