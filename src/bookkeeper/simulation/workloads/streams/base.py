"""Client setup and fault injection for the workloads that use streams."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from ....client.client import BookKeeper
from ....client.writer import LedgerAdvWriter, LedgerWriter
from ....errors import BookKeeperError
from ....metadata.tree import Operation, RecordTree, TransactionLimits, Written
from ....streams.ledgers import Replication, StreamLedgers
from ....streams.namespace import Namespace
from ...world.cluster import STORE
from ..simulation import Died, Simulation

PATH = "/namespace"

MAX_CRASHES = 6
"""The most times that one client crashes by default. After that it stays up, so that the run ends."""

SMALL_TRANSACTIONS = TransactionLimits(operations=8)
"""A metadata transaction size limit that fits one new stream segment, but not three. It forces larger batches to be
published in several transactions."""


class CrashableLedgers(StreamLedgers):
    """Creates a stream's ledgers, and suppresses the `ResourceWarning` of writers left open by a simulated crash."""

    def __init__(self, sim: Simulation, client: BookKeeper) -> None:
        super().__init__(client, Replication())
        self._sim = sim

    async def create_marked(self, ledger_id: int) -> LedgerWriter:
        self._sim.allow_unclosed(writer := await super().create_marked(ledger_id))
        return writer

    async def create_as(self, ledger_id: int) -> LedgerAdvWriter:
        self._sim.allow_unclosed(writer := await super().create_as(ledger_id))
        return writer


def namespace_of(sim: Simulation, client: BookKeeper, tree: RecordTree | None = None, path: str = PATH) -> Namespace:
    """Build a stream namespace for a simulated client. If `tree` is given, it replaces the client's metadata store."""
    machine = client.context.runtime.hostname()
    namespace = Namespace(client, tree or client.context.driver.tree, path, None, machine, AsyncExitStack())
    namespace.context.ledgers = CrashableLedgers(sim, client)
    return namespace


async def namespace_on(sim: Simulation, machine: str, **settings: Any) -> Namespace:
    """Connect a client on `machine` and open the stream namespace `/ns`, creating it if necessary."""
    client = await sim.connect(machine, metadataTimeoutSec=2, **settings)
    await sim.on(machine, client.context.driver.tree.make("/ns"))
    return namespace_of(sim, client, path="/ns")


def machine_of(namespace: Namespace) -> str:
    return namespace.client.context.runtime.hostname()


class CrashingClients:
    """Base class of stream workloads in which clients crash, while the metadata store and the bookies fail too.

    With `Options.calm` nothing fails. With a `fault_count` of 0, only clients crash.
    """

    def __init__(self, sim: Simulation) -> None:
        sim.create_cluster(4)
        self.sim = sim
        self.calm = bool(sim.options.calm)
        self.cluster_faults = not self.calm and sim.options.fault_count != 0
        self.rng = sim.world.rng_for("stream clients")
        self.limits = SMALL_TRANSACTIONS
        self.max_crashes = MAX_CRASHES
        """Per client. After the first `MAX_CRASHES`, it crashes only at commits or acknowledgements, not on a timer."""
        self.loss_chance = 0.01
        """Probability that a request to the metadata store, or its response, is lost."""
        self.machines: list[str] = []
        self.crashable: set[str] = set()

    async def namespace(self, machine: str, *, crashable: bool = False) -> Namespace:
        """Open the stream namespace from a new simulated client machine. A `crashable` machine may lose power just
        before or after any metadata commit."""
        client = await self._connect(machine)
        self.machines.append(machine)
        tree = client.context.driver.tree
        tree.limits = self.limits
        if crashable:
            tree = self._crash_around_commits(tree, machine)
            self.crashable.add(machine)
        return namespace_of(self.sim, client, tree)

    async def run_with_crashes(self, name: str, work: Callable[[Namespace], Awaitable[None]]) -> None:
        """Run `work` until it finishes, restarting it after each crash on a new machine (`name.0`, `name.1`, ...)."""
        crashes = 0
        while True:
            machine, crashable = f"{name}.{crashes}", not self.calm and crashes < self.max_crashes
            task = self.sim.begin(machine, work(await self.namespace(machine, crashable=crashable)))
            if crashable and crashes < MAX_CRASHES:
                self.sim.world.loop.call_later(self.rng.uniform(0.02, 2.0), self.crash, machine)
            try:
                return await self.sim.wait(task)
            except Died:
                crashes += 1

    def crash(self, machine: str) -> bool:
        """Power off a client's machine. Returns False if it is already down, or `Options.skip` omits this crash."""
        if not self.sim.cluster.is_up(machine) or not self.sim.allow_fault("power off client", machine):
            return False
        self.sim.cluster.machine(machine).power_off()
        return True

    @asynccontextmanager
    async def failing_cluster(self) -> AsyncIterator[None]:
        """Inject metadata store and bookie faults during the block, if `cluster_faults` is set. Afterwards, restore the
        network and restart the bookies."""
        if not self.cluster_faults:
            yield
            return
        cluster, injecting = self.sim.cluster, asyncio.ensure_future(self._inject_faults())
        yield
        injecting.cancel()
        await asyncio.wait([injecting])
        if not injecting.cancelled():
            injecting.result()
        cluster.faults.lost_response_chance = cluster.faults.lost_request_chance = 0.0
        for machine in self.machines:
            self.sim.cut(machine, STORE, False)
        for bookie in cluster.names:
            if not cluster.is_up(bookie):
                await self.sim.start(bookie)
        await asyncio.sleep(30.0)  # every client notices a lost session, and opens a new one

    async def _connect(self, machine: str) -> BookKeeper:
        """Connect a BookKeeper client on `machine`, retrying while the metadata store is unreachable."""
        while True:
            try:
                return await self.sim.connect(machine)
            except BookKeeperError:
                assert not self.calm, "a client cannot connect in a calm run"
                await asyncio.sleep(0.1)

    def _crash_around_commits(self, tree: RecordTree, machine: str) -> RecordTree:
        after_chance = 0.1 if machine.startswith("p") else 0.03  # publishers commit least often

        async def commit(operations: Sequence[Operation]) -> Written:
            drawn = self.rng.random()
            if drawn < 0.01 and self.crash(machine):
                await asyncio.Event().wait()
            written = await tree.commit(operations)
            if drawn > 1 - after_chance and self.crash(machine):
                await asyncio.Event().wait()
            return written

        crashing = copy.copy(tree)
        crashing.commit = commit  # type: ignore[method-assign]
        return crashing

    async def _inject_faults(self) -> None:
        """Inject faults until cancelled, one at a time so that enough bookies stay up for an ensemble of three."""
        sim, cluster, rng = self.sim, self.sim.cluster, self.rng
        cluster.faults.lost_response_chance = cluster.faults.lost_request_chance = self.loss_chance
        while True:
            await asyncio.sleep(rng.uniform(0.2, 1.0))
            drawn = rng.random()
            if drawn < 0.4:
                session = rng.randrange(1, cluster.store._last_session + 1)
                if sim.allow_fault("expire session", str(session)):
                    cluster.store.expire(session)
            elif drawn < 0.7:
                machine = rng.choice(self.machines)
                sim.cut(machine, STORE, sim.allow_fault("cut off from store", machine))
                await asyncio.sleep(rng.uniform(0.1, 4.0))
                sim.cut(machine, STORE, False)
            elif sim.allow_fault("power off bookie", bookie := rng.choice(cluster.names)):
                cluster.machine(bookie).power_off()
                await asyncio.sleep(rng.uniform(0.1, 2.0))
                while not await cluster.start_bookie(bookie):
                    continue  # lost requests can make its registration time out
