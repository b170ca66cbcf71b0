"""Runs each simulated client on its own machine, and restarts the client whenever that machine is killed.

A `BookKeeperError` is an expected outcome under faults. Any other exception fails the run.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError

from ...checkers.history import Violation
from ...world.disk import MachineCrashed
from ...world.world import SimulatedRuntime
from ..simulation import Simulation
from .autorecovery import Healers, Rebalancers
from .cancellation import Cancellers
from .claims import Claimers
from .configuration import draw_client_settings
from .contention import CLIENT_SETTINGS, Contention
from .flaky_placement import draw_flaky_settings
from .groups import Groupers
from .hostile import HostilePeers
from .programs import OPERATION_SECONDS, Programs, unexpected

Program = Callable[[BookKeeper, random.Random], Coroutine[Any, Any, None]]
"""A coroutine function that does one unit of a simulated client's work, such as writing a ledger. It is called
repeatedly, sometimes with new client settings."""


class Clients:
    """The client machines of one run."""

    def __init__(self, sim: Simulation, programs: Programs) -> None:
        self._sim, self._cluster = sim, sim.cluster
        self._configuration = programs.configuration
        self._programs = programs
        self._suspended = False
        self._running: dict[str, asyncio.Task[None]] = {}

    def start(self, others: Mapping[str, tuple[str, Program]]) -> list[str]:
        """Start the configured simulated clients (writers, readers and so on), and return their machines' names.

        `others` has the machine prefix and the program of further kinds of clients.
        """
        programs, contention = self._programs, Contention(self._programs)
        table: dict[str, tuple[str, Program]] = {
            "writers": ("w", programs.write),
            "readers": ("r", programs.recover_and_read),
            "followers": ("f", programs.follow),
            "browsers": ("x", programs.browse),
            "samplers": ("s", programs.sample),
            "deleters": ("d", programs.delete),
            "expirers": ("ex", programs.expire),
            "heavy": ("y", contention.heavy),
            "light": ("l", contention.light),
            "cancellers": ("i", Cancellers(programs, self._sim.report.cancelled).run),
            "claimers": ("c", Claimers(programs).run),
            "groupers": ("grouper", Groupers(programs).run),
            "hostiles": ("h", HostilePeers(programs).run),
            "healers": ("a", Healers(programs).run),
            "rebalancers": ("m", Rebalancers(programs).run),
            **others,
        }
        for kind, count in self._configuration.programs.items():
            prefix, program = table[kind]
            for number in range(1, count + 1):
                self._launch(f"{prefix}{number}", kind, program)
                if kind in self._configuration.slow_programs:
                    self._cluster.faults.slow_clients.add(f"{prefix}{number}")
        return list(self._running)

    def suspend(self) -> None:
        """Kill all clients, and keep them down until `resume`."""
        self._suspended = True
        for name in self._running:
            self._cluster.machine(name).kill()

    def resume(self) -> None:
        self._suspended = False

    def freeze(self, seconds: float) -> None:
        """Pause all clients for at least `seconds`."""
        for name in self._running:
            self._cluster.machine(name).stall(seconds)

    def stop(self) -> None:
        """Make the simulated clients finish their current operations and start no new ones."""
        self._programs.stopped = True

    async def wait_stopped(self) -> None:
        """Wait for the clients to finish after `stop`. Raises `Violation` if one hangs although the faults have ended
        (spec safety LV-2)."""
        waiting = {name: task for name, task in self._running.items() if self._cluster.is_up(name) and not task.done()}
        if waiting:
            await asyncio.wait(waiting.values(), timeout=2 * OPERATION_SECONDS)
        for name, task in waiting.items():
            if not task.done():
                raise Violation(f"the program on {name} does not finish on a healthy cluster")

    def _launch(self, name: str, kind: str, program: Program) -> None:
        if self._programs.stopped:
            return
        if self._suspended:
            self._cluster.world.loop.call_later(0.5, self._launch, name, kind, program)
            return
        world, runtime = self._cluster.world, self._cluster.client_runtime(name)
        self._running[name] = world.spawn_on(runtime.incarnation, self._repeat(runtime, kind, program), "program")
        died = self._cluster.machine(name).death()
        died.add_done_callback(lambda _: world.loop.call_later(1.0, self._launch, name, kind, program))

    async def _repeat(self, runtime: SimulatedRuntime, kind: str, program: Program) -> None:
        rng = runtime.random("workload")
        while not self._programs.stopped:
            try:
                settings = {**draw_client_settings(rng), **self._configuration.client_settings}
                if kind in ("heavy", "light"):
                    settings |= CLIENT_SETTINGS
                if self._sim.options.hardening:
                    settings |= draw_flaky_settings(rng, kind)
                async with self._cluster.client(runtime, **settings) as bk:
                    for _ in range(rng.randint(1, 4)):
                        if not self._programs.stopped:
                            await program(bk, rng)
            except BookKeeperError as error:
                if self._programs.calm:
                    self._sim.fail(unexpected(runtime.hostname(), error))
                self._programs.sometimes(f"{kind}: {type(error).__name__}")
            except BaseException as error:
                if not isinstance(error, asyncio.CancelledError | GeneratorExit | MachineCrashed):
                    self._sim.fail(error)
                raise
            await asyncio.sleep(rng.random())
