"""The procedures of the manual that stop one bookie, as the simulated operator carries them out."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from bookkeeper.autorecovery.renames import Renaming
from bookkeeper.bookie.file_names import VERSION_FILE, current
from bookkeeper.bookie.host import substitutes
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError
from bookkeeper.runtime.waiting.rate_limit import RateLimit

from ...checkers.history import Violation
from ...faults.lasting import DEAD
from ...faults.nemesis import Nemesis
from ...faults.plan import Fault
from ...world.disk import Volume
from ..simulation import Simulation
from . import commands
from .configuration import DISK_BYTES, MOVE, MOVE_PARTLY, REMOVE, RENAME
from .timeline import Timeline

OPERATOR = "operator"

RESTORE_DISK, REMOVE_DISK, REPAIR_COOKIE, RENAMING = "restore-disk", "remove-disk", "repair-cookie", "renaming"

NO_SPACE_WORDS = ("free", "space", "fit")
"""A refusal with one of these words is explained if a disk is too small."""


class Maintenance:
    """Changes the address, directories and disks of bookies."""

    def __init__(self, sim: Simulation, nemesis: Nemesis, timeline: Timeline, bk: BookKeeper) -> None:
        self._sim, self._cluster, self._nemesis, self._timeline, self._bk = sim, sim.cluster, nemesis, timeline, bk
        self._driver, self._rng = sim.cluster.driver(OPERATOR), sim.world.rng_for("maintenance")
        self.terminal = commands.Terminal(sim)
        self.originals: dict[str, tuple[str, str]] = {}
        """For each bookie with an incomplete copy of a directory, the paths of the original and of the copy."""
        self.former_ids: list[str] = []

    async def perform(self, planned: Fault) -> bool:
        """Carry out a planned procedure. Returns False if the bookie is in no state for it."""
        name, cluster = planned.target, self._cluster
        disk, roots = cluster.machine(name).disk, cluster.config(name).ledgerDirectories
        if not cluster.is_serving(name) or disk.failed or disk.sync_errors or cluster.bookies[name].substitutes:
            return False
        root = roots[planned.amount % len(roots)]
        if planned.kind == REMOVE and len(roots) < 2:
            return False
        if planned.kind in (MOVE, MOVE_PARTLY) and (name in self.originals or self._has_bad_sector(name)):
            return False
        procedures: dict[str, Callable[[], Awaitable[object]]] = {
            RENAME: lambda: self._rename(name),
            MOVE: lambda: self._move(name, root, partly=False),
            MOVE_PARTLY: lambda: self._move(name, root, partly=True),
            REMOVE: lambda: self.run(name, REMOVE_DISK, commands.remove_disk(root), root),
        }
        async with self.stopped(name):
            await procedures[planned.kind]()
        return True

    @asynccontextmanager
    async def stopped(self, name: str) -> AsyncIterator[None]:
        """Pause repair and stop a bookie, while the application goes on. Afterwards let it start, and resume repair."""
        cluster, marks = self._cluster, self._driver.underreplication
        await self._sim.on(OPERATOR, marks.disable())
        self._nemesis.held.add(name)
        if cluster.is_serving(name):
            await cluster.stop_bookie(name)
        cluster.machine(name).kill()
        await self._timeline.stay_awake(cluster.session_timeout_ms / 1000)  # commands wait for the session to end
        yield
        self._nemesis.held.discard(name)
        await self._timeline.stay_awake(4)
        await self._sim.on(OPERATOR, marks.enable())

    async def run(self, name: str, what: str, command: commands.Command, root: str) -> bool:
        """Run a command about the directory `root`, and return whether it succeeded. Raises `Violation` if neither a
        fault nor a lack of space explains its failure."""
        error = await self.terminal.run(name, what, command)
        if error is not None and not self._is_explained(name, root, error):
            raise Violation(f"{what} fails on {name}, although nothing is wrong with its disks: {error!r}") from error
        return error is None

    def mount_new_disk(self, name: str, root: str) -> None:
        disk = self._cluster.machine(name).disk
        self._sim.world.note(name, f"gets a new disk at {root}")
        disk.failed.pop(root, None)
        disk.erase(root)
        disk.volumes[root].foreign = 0

    def dead_disks(self, name: str) -> list[str]:
        return [root for root, code in self._cluster.machine(name).disk.failed.items() if code == DEAD]

    def configure(self, name: str, **settings: Any) -> None:
        self._cluster.overrides[name] = {**self._cluster.overrides.get(name, {}), **settings}

    async def drop_from_settings(self, name: str) -> None:
        """Put the lines that `disks remove` prints into a bookie's configuration."""
        config, bookie_id = self._cluster.config(name), self._cluster.bookie_id(name)
        stored = await self._sim.on(OPERATOR, substitutes.stored_cookie(self._driver, bookie_id))
        assert stored is not None
        roots = substitutes.applied(config, substitutes.named_in(stored.value, config)).ledgerDirectories
        self.configure(name, ledgerDirectories=",".join(roots), allowMultipleDirsUnderSameDiskPartition=True)

    async def copy_again(self, name: str) -> None:
        """Complete the copy of a directory that was refused."""
        original, copy = self.originals.pop(name)
        self._cluster.machine(name).disk.copy(original, copy)
        await self._adopt(name, original)

    def _has_bad_sector(self, name: str) -> bool:
        return any(inode.bad for inode in self._cluster.machine(name).disk.names.values())

    def _is_explained(self, name: str, root: str, error: Exception) -> bool:
        disk, code = self._cluster.machine(name).disk, getattr(error.__cause__ or error, "errno", None)
        if disk.failed or (code == errno.EIO and self._has_bad_sector(name)):
            return True
        used = sum(
            volume.size - volume.foreign - disk.free_bytes(each)
            for each, volume in disk.volumes.items()
            if "ledgers" in each
        )
        tight = any(disk.free_bytes(each) < used for each in disk.volumes)
        return tight and any(word in str(error) for word in NO_SPACE_WORDS)

    async def _rename(self, name: str) -> None:
        """Follow docs/deployments/change-address.md."""
        cluster, driver, old = self._cluster, self._driver, self._cluster.bookie_id(name)
        self.former_ids.append(old)
        self.configure(name, bookiePort=cluster.config(name).bookiePort + 1)
        new, files, cookie = cluster.bookie_id(name), cluster.client_runtime(name).files, b""
        for path in (f"{current(root)}/{VERSION_FILE}" for root in cluster.directories(name)):
            files.write_atomically(path, cookie := files.read_bytes(path).replace(old.encode(), new.encode()))
        cluster.machine(name).kill()

        async def update_ledgers() -> None:
            pace = RateLimit(self._bk.context.runtime, self._rng.choice((5, 1000)))
            report = await Renaming(driver, old, new, pace=pace, at_once=25, dry_run=False).run(None, lambda _: None)
            if report.refused:
                raise Violation(f"renaming {old} to the unused id {new} skips ledgers {report.refused}")

        async def rename() -> None:
            await self.terminal.repeat(RENAMING, update_ledgers)
            await driver.cookies.create(new, cookie)
            await driver.cookies.remove(old, (await driver.cookies.read(old)).version)

        await self._sim.on(OPERATOR, rename())

    async def _move(self, name: str, root: str, *, partly: bool) -> None:
        """Copy a ledger directory to a new disk, perhaps without some entry logs, and run `disks repair-cookie`."""
        cluster, disk = self._cluster, self._cluster.machine(name).disk
        target = f"/ledgers{len(disk.volumes)}"
        disk.volumes[target] = Volume(max(DISK_BYTES, disk.volumes[root].size), disk.volumes[root].foreign)
        disk.copy(root, target)
        roots = [target if each == root else each for each in cluster.config(name).ledgerDirectories]
        self.configure(name, ledgerDirectories=",".join(roots))
        logs = sorted(path for path in disk.names if path.startswith(target + "/") and path.endswith(".log"))
        if not partly or not logs:
            await self._adopt(name, root)
            return
        self._nemesis.on_loss(name)
        self._nemesis.damaged[name] = None
        for path in self._rng.sample(logs, self._rng.choice((1, -(-len(logs) // 2)))):
            disk.lose_file(path)
        self.originals[name] = root, target
        if isinstance(await self.terminal.run(name, REPAIR_COOKIE, commands.repair_cookie), BookKeeperError):
            await self.copy_again(name)

    async def _adopt(self, name: str, original: str) -> None:
        if error := await self.terminal.run(name, REPAIR_COOKIE, commands.repair_cookie):
            raise Violation(f"{REPAIR_COOKIE} refuses a complete copy of {original} on {name}: {error!r}") from error
        self._cluster.machine(name).disk.erase(original)
