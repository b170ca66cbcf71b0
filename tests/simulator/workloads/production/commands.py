"""Runs the code of the commands for a stopped bookie on its simulated machine, and interrupts it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from bookkeeper.bookie.offline import relocation
from bookkeeper.bookie.offline.cookie_repair import plan_repair
from bookkeeper.bookie.offline.salvage import salvage
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.api import MetadataDriver
from bookkeeper.runtime import Runtime
from bookkeeper.types import BookieId

from ...world.disk import MachineCrashed
from ..simulation import Died, Simulation

Command = Callable[[Runtime, ServerConfiguration, MetadataDriver, BookieId], Awaitable[None]]

INTERRUPTION_CHANCE = 0.4


def _quiet(_: str) -> None:
    """Discard a command's progress."""


def restore_disk(root: str) -> Command:
    async def run(runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, bookie: BookieId) -> None:
        await relocation.restore_disk(runtime, config, driver, bookie, root, _quiet)
        await salvage(runtime, config, driver, bookie, root, _quiet)

    return run


def remove_disk(root: str) -> Command:
    async def run(runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, bookie: BookieId) -> None:
        await relocation.remove_disk(runtime, config, driver, bookie, root, _quiet)

    return run


async def repair_cookie(
    runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, bookie: BookieId
) -> None:
    await (await plan_repair(runtime, config, driver, bookie)).apply(runtime.files, driver)


class Terminal:
    """The place where the operator types commands."""

    def __init__(self, sim: Simulation) -> None:
        self._sim, self._cluster, self._rng = sim, sim.cluster, sim.world.rng_for("terminal")

    async def run(self, name: str, what: str, command: Command) -> Exception | None:
        """Run a command on the machine of the stopped bookie `name`, and repeat it after each interruption by a signal
        or a power cut. Returns the error with which it ended, if any."""
        world, machine, rng = self._sim.world, self._cluster.machine(name), self._rng
        while True:
            world.note(name, f"runs {what}")
            task = self._sim.begin(name, self._execute(name, command))
            if rng.random() < INTERRUPTION_CHANCE:
                if rng.random() < 0.7:
                    machine.disk.faults.crash_after_calls = int(400 ** rng.random())
                else:
                    await asyncio.wait([task], timeout=0.002 * 100 ** rng.random())
                    machine.kill()
            try:
                await self._sim.wait(task)
            except (Died, MachineCrashed):
                world.sometimes(f"{what} was interrupted")
                continue
            except (BookKeeperError, OSError) as error:
                world.note(name, f"{what} fails: {error!r}")
                world.sometimes(f"{what} failed: {type(error).__name__}")
                return error
            finally:
                machine.disk.faults.crash_after_calls = None
                machine.kill()
            world.feature(what)
            return None

    async def repeat(self, what: str, command: Callable[[], Awaitable[object]]) -> None:
        """Run a command that acts on the cluster, after attempts that are cancelled midway."""
        while self._rng.random() < INTERRUPTION_CHANCE:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.003 * 200 ** self._rng.random()):
                    await command()
                    break
            self._sim.world.sometimes(f"{what} was interrupted")
        else:
            await command()
        self._sim.world.feature(what)

    async def _execute(self, name: str, command: Command) -> None:
        cluster = self._cluster
        driver = cluster.tool_driver(runtime := cluster.client_runtime(name))
        await driver.open()
        await command(runtime, cluster.config(name), driver, cluster.bookie_id(name))
        await driver.close()
