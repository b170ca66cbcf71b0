"""The base of the presets that add stream clients of their own to the combined workload.

The combined workload provides the cluster, the plan of faults, the recovery afterwards, and the checks of bookies,
replicas and leaks. A preset chooses the faults, runs its clients, and checks what they saw and stored.
"""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.tree import Operation, RecordTree, TransactionLimits, Written
from bookkeeper.namespace.namespace import Namespace

from ...world.options import WorldOptions
from ..combined.workload import CombinedWorkload
from ..ledgers.configuration import Configuration, draw_basic
from ..simulation import SHORT_TIMEOUTS, Died, Simulation
from ..streams.base import PATH, namespace_of

CRASH = "power off client"
CLUSTER_FAULTS = ("power off bookie", "expire session", "cut off from store", "cut off client")

BUSY = "a client has a request in flight"
"""The trigger of half of the planned faults, because requests are too brief to be hit by chance."""

TIME_LIMIT = 600.0
"""Virtual seconds after the faults at which a run counts as hung."""

MAX_CRASHES = 8
"""The most times that one client crashes at a commit or an acknowledgement, so that the run ends."""

SMALL_TRANSACTIONS = TransactionLimits(operations=8)
"""A metadata transaction size limit that fits one new stream segment, but not three. It forces larger batches to be
published in several transactions."""


class Preset(CombinedWorkload):
    """With `Options.calm` nothing fails. With a `fault_count` of 0, only clients crash."""

    bookies = 4
    seconds = 12.0
    kinds: tuple[str, ...] = (CRASH, CRASH, CRASH, *CLUSTER_FAULTS)
    fault_count = 24
    client_settings: Mapping[str, Any] = SHORT_TIMEOUTS

    def __init__(self, sim: Simulation) -> None:
        sim.options = replace(sim.options, corrupt_network=False)  # it would turn the checkers off
        self.calm = bool(sim.options.calm)
        self.cluster_faults = not self.calm and sim.options.fault_count != 0
        super().__init__(sim)
        sim.time_limit = TIME_LIMIT + self.configuration.seconds
        self.rng, self.counts = sim.world.rng_for("preset"), sim.report.counts
        self.limits = TransactionLimits()
        self.crashes_left: dict[str, int] = {}
        self.clients: dict[str, asyncio.Task[None]] = {}

    def configure(self, rng: random.Random) -> Configuration:
        options = self.sim.options
        kinds = (options.faults or self.kinds) if self.cluster_faults else [k for k in self.kinds if k == CRASH]
        return replace(
            draw_basic(rng, options),
            quorums=(3, 3, 2),
            spares=self.bookies - 3,
            engines=(options.engine or rng.choice(list(ENGINES)),) * self.bookies,
            settings=dict(options.settings),
            world=WorldOptions(),
            programs={},
            seconds=options.seconds or (0.0 if self.calm else self.seconds),
            kinds=tuple(kinds),
            fault_count=0 if self.calm else options.fault_count or self.fault_count * len(kinds) // len(self.kinds),
            triggers=(BUSY,),
            longest_restart=2.0,
            stale_reads=False,
        )

    async def check(self, namespace: Namespace) -> None:
        """Check what the clients have stored."""

    async def check_preset(self, bk: BookKeeper) -> None:
        await self.check(namespace_of(self.sim, bk))

    # --- clients ---

    async def namespace(self, machine: str) -> Namespace:
        """Open the namespace on a client machine, retrying while the store is unreachable. Raises `Died`."""
        while True:
            try:
                client = await self.sim.connect(machine, **self.client_settings)
                break
            except BookKeeperError:
                assert not self.calm, "a client cannot connect in a calm run"
                await asyncio.sleep(0.1)
        tree = client.context.driver.tree
        tree.limits = self.limits
        return namespace_of(self.sim, client, self._crash_at_commits(tree, machine))

    async def create_namespace(self, machine: str) -> Namespace:
        namespace = await self.namespace(machine)
        await self.sim.on(machine, namespace.context.tree.make(PATH))
        return namespace

    def launch(self, machine: str, work: Callable[[Namespace], Awaitable[None]], *, crashes: int = 0) -> None:
        """Run `work` until it finishes, and restart it whenever its machine dies. Any exception fails the run.

        The machine may lose power just before or after a metadata commit, up to `crashes` times.
        """

        async def supervise() -> None:
            while True:
                with suppress(Died):
                    return await self.sim.on(machine, work(await self.namespace(machine)))
                await asyncio.sleep(self.rng.choice((0.0, 0.1, 2.0)) * self.rng.random())

        self.crashes_left[machine] = 0 if self.calm else crashes
        self.clients[machine] = self.watch(asyncio.ensure_future(supervise()))

    def watch(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """Fail the run if `task` raises an exception."""

        def ended(_: object) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.sim.fail(error)

        task.add_done_callback(ended)
        return task

    async def join(self, *machines: str) -> None:
        """Wait until the work on these machines has finished."""
        await asyncio.gather(*(self.clients[name] for name in machines))

    def stop(self, *machines: str) -> None:
        """Kill these clients, and do not restart them."""
        for name in machines:
            self.clients[name].cancel()
            self.cluster.machine(name).kill()

    # --- faults ---

    def busy(self) -> None:
        """Trigger the planned faults that wait for a request in flight."""
        self.faults.nemesis.trigger(BUSY)

    def lose_store_messages(self, chance: float) -> None:
        """Lose this share of the metadata store's requests and responses. The end of the planned faults resets it."""
        if self.cluster_faults:
            self.cluster.faults.lost_response_chance = self.cluster.faults.lost_request_chance = chance

    def crash(self, machine: str) -> bool:
        """Power off a client now. Returns False if it has no crash left, or `Options.skip` omits this one."""
        if not self.crashes_left.get(machine) or not self.sim.allow_fault(CRASH, machine):
            return False
        self.crashes_left[machine] -= 1
        self.cluster.machine(machine).power_off()
        return True

    def _crash_at_commits(self, tree: RecordTree, machine: str) -> RecordTree:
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
