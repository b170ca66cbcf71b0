"""The nemesis, which injects the faults of a plan into a cluster and restarts the bookies that die."""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable, Collection, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from ..world.cluster import SimulatedCluster
from ..world.disk import DiskFaults
from .plan import KINDS, Fault, Target


class Nemesis:
    """Executes one plan of faults, and undoes them all in `stop`."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        on_restart: Callable[[str], asyncio.Future[None]],
        on_loss: Callable[[str], None],
        is_deleted: Callable[[int], bool],
    ) -> None:
        """Create a fault injector for `cluster`. `on_restart` is awaited after each bookie restart; `on_loss` is called
        before a bookie loses data. `is_deleted` tells the ledgers that no bookie needs to restore."""
        self.cluster = cluster
        self.world = cluster.world
        self._on_loss, self.is_deleted = on_loss, is_deleted
        self._lost_data: dict[str, object] = {}
        """The bookies that may not have restored their lost data yet, each with the `Bookie` that ran before."""
        self.longest_restart = 5.0
        """The most seconds for which a bookie stays down."""
        self.protected = False
        """Whether no data may be destroyed, because a restore of the metadata has already cost replicas."""
        self.clients: list[str] = []
        """The client machines that faults may hit."""
        self.injected: Counter[str] = Counter()
        self.damaged: dict[str, None] = {}
        """Bookies whose disk was corrupted or wiped on purpose. They may refuse to start."""
        self.pending_undo: dict[str, Callable[[], None]] = {}
        """The callbacks that will undo the faults still in effect, each under a name that identifies its fault."""
        self.held: set[str] = set()
        """The bookies that a production run does not restart for now, such as one that an operator works on."""
        self.stopped = False
        self._on_restart = on_restart
        self.before_restart: Callable[[str], None] = lambda _: None
        self._rng = self.world.rng_for("nemesis")
        self._tasks: list[asyncio.Task[None]] = []
        self._waiting: dict[str, list[tuple[int, Fault]]] = {}
        """The faults that are due but wait for a protocol event (such as the start of a recovery), by event. Each is
        paired with its index in the fault plan."""

    async def execute(self, plan: list[Fault], skip: Collection[int] = ()) -> None:
        """Inject the plan's faults at their times, except those whose index is in `skip`."""
        started = self.world.loop.time()
        for name in self.cluster.names:
            self._restart_after_death(name)
        for number, fault in enumerate(plan):
            await asyncio.sleep(max(0.0, started + fault.at - self.world.loop.time()))
            if self.stopped:
                return
            if number in skip:
                continue
            if fault.trigger:
                self._waiting.setdefault(fault.trigger, []).append((number, fault))
            else:
                self._inject(number, fault)

    def trigger(self, event: str, bookie: str = "", client: str = "") -> None:
        """Schedule the faults that are waiting for `event`, such as the start of a recovery (see `plan.TRIGGERS`).

        If the event is `bookie`'s response to `client`, bookie faults hit that bookie. Most of them wait for the
        client's next request for ledger metadata and delay it, so that the client acts on an outdated response.
        """
        for number, fault in self._waiting.pop(event, []):
            if bookie and bookie != fault.other and KINDS[fault.kind].target is Target.BOOKIE:
                fault = replace(fault, target=bookie)
                if fault.amount % 3 and client in self.clients:
                    self.cluster.faults.interceptors.setdefault(client, []).append(
                        partial(self._intercept, number, fault)
                    )
                    continue
            self.later(fault.delay, self._inject, number, fault)

    def _intercept(self, number: int, fault: Fault) -> float:
        self.world.loop.call_soon(self._inject, number, fault, context=contextvars.Context())
        return 0.0 if self.stopped else 1.0 + fault.amount / 12

    async def stop(self) -> None:
        """Stop injecting faults, undo all reversible ones, and wait for the restarts in progress."""
        self.stopped = True
        self.world.heal()
        for name in [*self.cluster.names, *self.clients]:
            self.cluster.machine(name).resume()
        store = self.cluster.faults
        store.lost_response_chance = store.refusal_chance = store.lost_request_chance = store.stall_chance = 0.0
        store.slow_clients.clear()
        for key in list(self.pending_undo):
            self._undo(key)
        for name in self.cluster.names:
            self.cluster.machine(name).disk.faults = DiskFaults()
        for task in self._tasks:
            await asyncio.wait([task])
            task.result()

    def inject(self, number: int, fault: Fault) -> None:
        """Inject fault number `number` of a plan now, whatever data other bookies have lost."""
        if not self.stopped and KINDS[fault.kind].inject(self, fault):
            self.world.note("nemesis", f"{number}: {fault}")
            self.injected[fault.kind] += 1
            self.world.feature(fault.kind)

    def _inject(self, number: int, fault: Fault) -> None:
        if KINDS[fault.kind].target is Target.VICTIM and (self.protected or self.refilling() - {fault.target}):
            return
        self.inject(number, fault)

    # --- for the functions that inject faults ---

    def on_loss(self, name: str) -> None:
        """Announce that a bookie is about to lose data."""
        self._lost_data[name] = self.cluster.bookies[name]
        self._on_loss(name)

    def refilling(self) -> set[str]:
        """Return the bookies that have lost data and have not restored it yet."""
        for name, before in list(self._lost_data.items()):
            if self.cluster.bookies[name] is not before and self.is_intact(name):
                del self._lost_data[name]
        return set(self._lost_data)

    def is_intact(self, name: str) -> bool:
        """Whether a bookie is running, and knows of no entries that it must restore."""
        cluster = self.cluster
        return cluster.is_serving(name) and not (
            cluster.in_limbo(name, self.is_deleted)
            or cluster.uses_failed_disk(name)
            or f"disks of {name}" in self.pending_undo
        )

    def skew(self, names: Collection[str], ms: int) -> None:
        """Move the wall clocks of these hosts until `stop`."""

        def restore(name: str, offset_ms: int) -> None:
            self.cluster.machine(name).wall_offset_ms = offset_ms

        self.cluster.skewed.update(names)
        for name in names:
            machine = self.cluster.machine(name)
            self.pending_undo.setdefault(f"clock of {name}", partial(restore, name, machine.wall_offset_ms))
            machine.wall_offset_ms += ms

    def later(self, delay: float, call: Callable[..., object], *args: object) -> None:
        self.world.loop.call_later(delay, call, *args)

    def set_for(self, seconds: float, owner: object, attribute: str, value: object, normal: object) -> bool:
        """Inject a fault by setting an attribute to `value` for `seconds`, and then back to `normal`. Always returns
        True, for the fault's function to return as its own result."""
        setattr(owner, attribute, value)
        self.later(seconds, setattr, owner, attribute, normal)
        return True

    def undo_later(self, key: str, delay: float, undo: Callable[[], None]) -> None:
        """Schedule `undo` to end the fault named `key` after `delay` seconds, or in `stop` if that is earlier."""
        self.pending_undo[key] = undo
        self.later(delay, self._undo, key)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Start a task that `stop` waits for."""
        self._tasks.append(self.world.loop.create_task(work, name=f"nemesis/{name}"))

    def _undo(self, key: str) -> None:
        if key in self.pending_undo:
            self.pending_undo.pop(key)()

    # --- restarts ---

    def _restart_after_death(self, name: str) -> None:
        """Restart a bookie after a random delay each time it dies, whatever the cause."""

        def died(_: asyncio.Future[None]) -> None:
            if not self.stopped:
                self.spawn(self._restart(name, 0.2 + self._rng.random() * self.longest_restart), f"restart {name}")
                self.world.loop.call_soon(watch_again)

        def watch_again() -> None:
            if self.cluster.is_up(name):
                self.cluster.machine(name).death().add_done_callback(died)
            elif not self.stopped:
                self.later(0.1, watch_again)

        self.cluster.machine(name).death().add_done_callback(died)

    async def _restart(self, name: str, delay: float) -> None:
        await asyncio.sleep(delay)
        while (not self.stopped or self._is_awaited(name)) and not self.cluster.is_up(name):
            self.before_restart(name)
            if await self.cluster.start_bookie(name):
                await self._on_restart(name)
                return
            await asyncio.sleep(0.5 + self._rng.random())

    def _is_awaited(self, name: str) -> bool:
        """Whether another bookie is starting on a failed disk. It waits for its peers, and `stop` waits for it."""
        cluster = self.cluster
        starting = (each for each in cluster.names if cluster.is_up(each) and not cluster.is_serving(each))
        return name not in self.damaged and any(cluster.machine(each).disk.failed for each in starting)
