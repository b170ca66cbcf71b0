"""Rotating backups on a simulated machine, from which the operator of `restores` recovers the store."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from io import BytesIO

from bookkeeper.administration.backup.directory import choose_backup
from bookkeeper.administration.backup.keeper import BackupKeeper
from bookkeeper.administration.backup.rotation import Entry, newest_first
from bookkeeper.administration.backup.schedule import DEFAULT_INTERVAL_SECONDS
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.cluster_state.backup_file import BackupError
from bookkeeper.metadata.stores.memory import MemoryDriver

from ...checkers.history import Violation
from ...world.cluster import URI
from ..simulation import Simulation

DIRECTORY = "/backups"


class RotatingBackups:
    """Each method runs on `machine`, and starts a new `BackupKeeper`, as a restart of its process does."""

    def __init__(self, sim: Simulation, machine: str, namespaces: list[str]) -> None:
        self._sim, self._machine, self._namespaces = sim, machine, namespaces
        self._runtime = sim.cluster.client_runtime(machine)
        self._files = self._runtime.files

    async def take(self) -> None:
        """Add a backup to the directory. Raises `BookKeeperError`."""
        self._files.makedirs(DIRECTORY)
        before = [each.number for each in self._entries()]
        async with aclosing(self._keeper(0)) as keeper:
            await keeper.poll()
            while [each.number for each in self._entries()] == before:
                await asyncio.sleep(0.05)
                await keeper.poll()

    async def choose(self) -> BytesIO:
        """Return the backup that `metadata restore` would load, or the newest if it leaves the choice open."""
        newest = f"{DIRECTORY}/{self._entries()[0].name}"
        if not self._entries()[0].suspect and (chosen := str(choose_backup(self._files, DIRECTORY).path)) != newest:
            raise Violation(f"a restore would load {chosen} instead of {newest}")
        return BytesIO(self._files.read_bytes(newest))

    async def check_empty_store(self) -> None:
        before = self._entries()
        async with aclosing(self._keeper(0)) as keeper:
            with suppress(BookKeeperError):
                await keeper.poll()
        if self._entries() != before:
            raise Violation("an empty store has changed the rotating backups")

    async def check_restored_store(self) -> None:
        """Back up the restored store, which must not pass for a successor of the earlier backups."""
        trusted = [each.number for each in self._entries() if not each.suspect]
        await self.take()
        if not trusted:
            return
        if trusted[0] not in [each.number for each in self._entries() if each.protected]:
            raise Violation(f"backup {trusted[0]}, the last before the restore, is not protected")
        with suppress(BackupError):
            raise Violation(f"a restore would load {choose_backup(self._files, DIRECTORY).path} without asking")
        self._sim.world.sometimes("restore: a rotating backup was protected")

    async def run(self) -> None:
        await self._keeper(DEFAULT_INTERVAL_SECONDS).run()

    def _entries(self) -> list[Entry]:
        return newest_first(self._files.listdir(DIRECTORY))

    def _keeper(self, interval: float) -> BackupKeeper:
        settings = ServerConfiguration.from_mapping({})
        return BackupKeeper(self._runtime, settings, URI, DIRECTORY, interval, self._namespaces, self._new_driver)

    def _new_driver(self) -> MemoryDriver:
        cluster = self._sim.cluster
        driver = MemoryDriver(cluster.store, self._runtime, name=self._machine)
        cluster.faults.disturb_scans(self._machine, driver.ledgers)
        return driver
