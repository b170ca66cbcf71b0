"""One simulated site: a cluster with its autorecovery processes and brokers, and the programs that it runs."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import Any, TypeVar

from bookkeeper.administration.backup.files import verify
from bookkeeper.administration.backup.restore import restore
from bookkeeper.autorecovery.daemon import AutoRecovery
from bookkeeper.autorecovery.tiering import checking
from bookkeeper.autorecovery.tiering.status import TierStatus, read_status
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.client.client import BookKeeper
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.restoring.roll_forward import roll_forward
from bookkeeper.sites import takeover
from bookkeeper.sites.keeper import RecoveryPoints
from bookkeeper.sites.splicing import write_spliced
from bookkeeper.types import BookieId

from ...faults.nemesis import Nemesis
from ...faults.plan import draw_plan
from ...world.cluster import URI, SimulatedCluster
from ..broker.brokers import PORT, SETTINGS
from ..broker.client import KafkaClient
from ..broker.requests import RequestFailed
from ..combined.tiering import WORKER_SETTINGS
from ..ledgers.programs import eventually
from ..simulation import SHORT_TIMEOUTS, Simulation
from ..streams.base import namespace_of

T = TypeVar("T")

Program = Callable[[BookKeeper, random.Random], Awaitable[None]]

URL = "s3://simulated/cluster"
REQUEST_SECONDS = 4.0
FAULTS = (
    "kill bookie", "power off bookie", "stop bookie cleanly", "pause bookie", "isolate bookie", "kill client",
    "pause client", "cut link both ways", "cut link one way", "slow link", "slow link", "reset connections",
    "cut off from store", "expire session", "store loses answers", "slow disk",
)  # fmt: skip


class Site:
    """The machines whose names start with `prefix`. The first site's cluster is the simulation's own."""

    def __init__(self, sim: Simulation, prefix: str, bookies: int, workers: int = 1, brokers: int = 1) -> None:
        self.sim, self.prefix = sim, prefix
        if prefix:
            self.cluster = SimulatedCluster(sim.world, bookies, client_settings=SHORT_TIMEOUTS, site=prefix)
        else:
            sim.create_cluster(bookies, checked=False)
            self.cluster = sim.cluster
        self.workers = [f"{prefix}worker{number + 1}" for number in range(workers)]
        self.brokers = [f"{prefix}k{number + 1}" for number in range(brokers)]
        self.operator = f"{prefix}operator"
        self.running: set[str] = set()
        """The machines of programs and servers, other than bookies."""
        self._nemesis: Nemesis | None = None

    @property
    def machines(self) -> list[str]:
        return [*self.cluster.names, *sorted(self.running)]

    def share_one_machine(self) -> None:
        """Set the bookies up as those of a lone node."""
        for name in self.cluster.names:
            self.cluster.overrides[name] = {"machineId": self.prefix, "allowTooFewMachines": True}

    # --- programs ---

    def run(self, machine: str, program: Program) -> None:
        """Run a program again and again with a new client, also after its machine has died."""
        self.running.add(machine)
        self._launch(machine, program, self.sim.world.rng_for(machine))

    def _launch(self, machine: str, program: Program, rng: random.Random) -> None:
        if machine in self.running:
            self.sim.begin(machine, self._repeat(machine, program, rng)).add_done_callback(self._raise_failure)
            restart = partial(self.sim.world.loop.call_later, 1.0, self._launch, machine, program, rng)
            self.cluster.machine(machine).death().add_done_callback(lambda _: restart())

    async def _repeat(self, machine: str, program: Program, rng: random.Random) -> None:
        while True:
            with suppress(BookKeeperError, RequestFailed, OSError):
                async with self.cluster.client(self.cluster.client_runtime(machine)) as bk:
                    await program(bk, rng)
            await asyncio.sleep(0.3)

    def _raise_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self.sim.fail(error)

    def stop(self, *machines: str) -> None:
        for name in machines:
            self.running.discard(name)
            self.cluster.machine(name).kill()

    def start_workers(self) -> None:
        for name in self.workers:
            self.run(name, self._run_autorecovery)

    def start_brokers(self) -> None:
        for name in self.brokers:
            self.run(name, self._run_broker)

    async def _run_autorecovery(self, bk: BookKeeper, _: random.Random) -> None:
        runtime, config = bk.context.runtime, ServerConfiguration.from_mapping(WORKER_SETTINGS)
        own, points = BookieId(f"{runtime.hostname()}:0"), partial(RecoveryPoints, uri=URI)
        await AutoRecovery(runtime, config, own, self.driver_of(bk), bk, points).run_until_restore()

    async def _run_broker(self, bk: BookKeeper, _: random.Random) -> None:
        settings = {
            **SETTINGS,
            "listeners": f"PLAINTEXT://{bk.context.runtime.hostname()}:{PORT}",
            "allowUnauthenticatedAccess": True,
            "log.retention.check.interval.ms": 2000,
            "log.cleaner.backoff.ms": 1000,
        }
        await Broker(namespace_of(self.sim, bk), BrokerConfiguration.from_mapping(settings)).start()
        await asyncio.Event().wait()

    def kafka_client(self, bk: BookKeeper) -> KafkaClient:
        return KafkaClient(bk.context.runtime, [(name, PORT) for name in self.brokers], REQUEST_SECONDS)

    # --- the operator ---

    async def operate(self, work: Callable[[BookKeeper], Awaitable[T]]) -> T:
        async def run() -> T:
            async with self.cluster.client(self.cluster.client_runtime(self.operator)) as bk:
                return await work(bk)

        return await self.sim.on(self.operator, run())

    def driver_of(self, bk: BookKeeper) -> MemoryDriver:
        return self.cluster.driver(bk.context.runtime.hostname())

    async def insist(self, failure: str, work: Callable[[BookKeeper], Awaitable[T]]) -> T:
        return await eventually(failure, partial(self.operate, work))

    async def status(self) -> TierStatus:
        return await self.operate(lambda bk: read_status(self.driver_of(bk), bk.context.runtime.wall_ms()))

    async def flush(self) -> None:
        """Do what `tier flush` does."""

        async def flush(bk: BookKeeper) -> None:
            await checking.flush(self.driver_of(bk), bk, lambda *_: None)
            await checking.await_point(self.driver_of(bk), bk.context.runtime)

        await self.insist("a flush fails", flush)

    async def take_over(self, **options: bool) -> takeover.Site:
        runtime, request = self.cluster.client_runtime(self.operator), takeover.SiteRequest(URL, **options)
        machines = 1 if self.cluster.overrides else len(self.cluster.names)
        say = partial(self.sim.world.note, self.operator)
        return await self.sim.on(self.operator, takeover.take_over(runtime, request, machines, say))

    async def start_from(self, source: takeover.Site) -> None:
        """Fill the store, and start the servers."""

        async def load() -> None:
            runtime = self.cluster.client_runtime(self.operator)
            write_spliced(source.point, source.bucket, backup := BytesIO())
            driver = MemoryDriver(self.cluster.store, runtime, name=self.operator)
            await driver.open()
            await restore(runtime, driver, URI, backup, verify(backup), access=source.access)
            await driver.close()

        await self.sim.on(self.operator, load())
        for name in self.cluster.names:
            assert await self.cluster.start_bookie(name)
        self.start_workers()
        self.start_brokers()

    async def roll_forward(self) -> None:
        await self.insist("the site cannot roll forward", roll_forward)

    async def resume_gc(self) -> None:
        async def resume(bk: BookKeeper) -> None:
            records = RestoreRecords(self.driver_of(bk), await self.driver_of(bk).admin.instance_id())
            if status := await records.status():
                await records.resume_gc(status.hold.version)

        await self.insist("garbage collection cannot resume", resume)

    # --- faults ---

    def disturb(self, rng: random.Random, seconds: float, count: int) -> None:
        """Inject faults until `heal` or `destroy`."""

        async def on_restart(_: str) -> Any:
            return None

        nemesis = self._nemesis = Nemesis(self.cluster, on_restart, lambda _: None, lambda _: False)
        nemesis.clients = [*sorted(self.running), *self.workers]
        nemesis.longest_restart = 2.0
        plan = draw_plan(rng, self.cluster.names, nemesis.clients, seconds, FAULTS, count, ("",))
        report = self.sim.report
        skipped = {number - len(report.plan) for number in self.sim.options.skip}
        report.plan += plan
        nemesis.injected = report.injected
        nemesis.spawn(nemesis.execute(plan, skipped), "plan")

    async def heal(self) -> None:
        if self._nemesis is not None:
            await self._nemesis.stop()
            self._nemesis = None
        for name in self.cluster.names:
            if not self.cluster.is_up(name):
                assert await self.cluster.start_bookie(name)

    def destroy(self) -> None:
        if self._nemesis is not None:
            self._nemesis.stopped = True
        self.stop(*self.machines, self.operator)
