"""Runs a workload on a bookie, and records its files as a clean stop or a kill would leave them."""

import os
import shutil
import tempfile
from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

from bookkeeper.bookie.journal.last_synced import read_synced_end
from bookkeeper.bookie.storage.gc.policy import Pressure
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.messages import Status
from tests.support.bookie import METADATA_URI, PASSWORD, RawClient, add, entry, fence, init_cluster
from tests.support.waiting import until

from .machine import BLOCK, Ledger, Machine, content

ENGINES = ("Db", "Sorted", "Interleaved")
STOPS = STOPPED, KILLED, KILLED_EARLY, KILLED_WRITING = "stopped", "killed", "killed-early", "killed-writing"
"""A clean stop; a kill after checkpoints; a kill before the run's first checkpoint; a kill right after an add."""
PUNCHED = "punched"
"""A later clean stop. The last log has a hole, and a deleted ledger that the next collection punches out."""


@dataclass(frozen=True)
class Image:
    home: Path
    engine: str
    stop: str
    files: dict[str, bytes]
    history: list[dict[str, bytes]]
    """The files at earlier moments, oldest first."""
    metadata: list
    ledgers: dict[int, Ledger]
    recent: frozenset[int] = frozenset()
    """The ledgers that were written after the journal last recorded its synced position."""

    def restore(self):
        """Write the files back to the directory that their cookies name, and return a machine to run on them."""
        shutil.rmtree(self.home)
        write_files(self.home, self.files)
        return Machine(self.home, self.engine, dict(self.ledgers), self.metadata)


def scratch_directory():
    """Return a temporary directory, in memory if there is room. No case cuts the power, so none needs a real sync."""
    in_memory = os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").free > 4 << 30
    return tempfile.TemporaryDirectory(prefix="damage-", dir="/dev/shm" if in_memory else None)


def write_files(home, files):
    for directory in {name.rpartition("/")[0] for name in files}:
        (home / directory).mkdir(parents=True, exist_ok=True)
    for name, data in files.items():
        (home / name).write_bytes(data)


def read_files(home):
    """Read all files until two passes agree, because background threads may be writing."""
    before = None
    while True:
        with suppress(FileNotFoundError):
            files = {str(path.relative_to(home)): path.read_bytes() for path in home.rglob("*") if path.is_file()}
            if files == before and not any(name.endswith("tmp") for name in files):
                return files
            before = files


class _Workload:
    def __init__(self, home, engine):
        self.machine = Machine(home, engine, {})
        self._engine = engine
        self._history = []

    @asynccontextmanager
    async def running(self):
        self.bookie = await self.machine.start()
        try:
            async with RawClient.to(self.bookie) as self._client:
                yield
        finally:
            await self.bookie.stop()

    async def create(self, entries):
        driver = self.bookie.metadata
        ledger_id = await driver.ids.allocate()
        ensembles = {0: (self.bookie.bookie_id, "second:3181", "third:3181")}
        await driver.ledgers.create(ledger_id, LedgerMetadata(ledger_id, 3, 3, 2, ensembles, password=PASSWORD))
        self.machine.ledgers[ledger_id] = Ledger()
        await self.append(ledger_id, entries)
        return ledger_id

    async def create_foreign(self, count):
        """Add closed ledgers of other bookies, whose fences the bookie packs at its first start."""
        driver = open_driver(METADATA_URI, self.machine)
        await driver.open()
        for ledger_id in range(1_000_000, 1_000_000 + count):
            metadata = LedgerMetadata(ledger_id, 2, 2, 2, {0: ("second:3181", "third:3181")}, password=PASSWORD)
            await driver.ledgers.create(ledger_id, metadata.close(-1, 0))
            self.machine.ledgers[ledger_id] = Ledger(fenced=True)
        await driver.close()

    async def append(self, ledger_id, count):
        ledger = self.machine.ledgers[ledger_id]
        for entry_id in range(ledger.entries, ledger.entries + count):
            response = await self._client.v3(add(ledger_id, entry_id, entry=content(ledger_id, entry_id)))
            assert response.status == Status.EOK
        ledger.entries += count

    async def fence(self, ledger_id, *, close):
        store, ledger = self.bookie.metadata.ledgers, self.machine.ledgers[ledger_id]
        found = await store.read(ledger_id)
        changed = found.value.close(ledger.entries - 1, 0) if close else found.value.in_recovery()
        await store.write(ledger_id, changed, found.version)
        assert (await self._client.v3(fence(ledger_id))).status in (Status.EOK, Status.ENOENTRY)
        ledger.fenced = True

    async def round(self, long_lived):
        """Extend an open ledger, and add a closed, a deleted and an empty fenced one."""
        await self.fence(await self.create(3), close=True)
        deleted = await self.create(4)  # enough garbage for a major compaction
        await self.bookie.metadata.ledgers.remove(deleted)
        del self.machine.ledgers[deleted]
        await self.append(long_lived, 4)
        await self.fence(await self.create(0), close=False)
        files, mark = self.machine.files, self.bookie.journals.of(0).mark()
        await until(lambda: read_synced_end(files, f"{self.machine.home}/journal/current")[:2] == mark, pause=0.02)

    async def punch(self):
        """Fill the current log with live and dead ledgers in turn, and collect the first dead one, which is fenced."""
        storage, dead = self.bookie.storage, []
        for _ in range(2):
            await self.create(3)
            dead.append(ledger_id := await self.create(0))
            for entry_id in range(10):
                await self._client.v3(add(ledger_id, entry_id, entry=entry(ledger_id, entry_id, b"x" * BLOCK)))
        await self.create(3)
        await self.fence(dead[0], close=False)
        await self.bookie.parts.checkpointer.flush()
        await storage.directories[0].close_log()
        await self.bookie.metadata.ledgers.remove(dead[0])
        storage.garbage_collector.set_pressure(Pressure.FILLING)
        with patch.object(storage.garbage_collector, "set_pressure"):
            await storage.garbage_collector.collect()
        with self.machine.files.open(f"{storage.directories[0].path}/VERSION") as file:
            assert storage.garbage_collector.compacted_bytes or not file.hole_unit(), "no hole was punched"
        await self.bookie.metadata.ledgers.remove(dead[1])
        del self.machine.ledgers[dead[1]]

    def image(self, stop=""):
        machine, history = self.machine, list(self._history)
        self._history.append(files := read_files(machine.home))
        return Image(machine.home, self._engine, stop, files, history, machine.metadata(), deepcopy(machine.ledgers))


async def build_images(home, engine):
    """Return an image for each of `STOPS` and `PUNCHED`. They share `home`, so only one can be in use at a time."""
    work = _Workload(home, engine)
    await init_cluster(work.machine)
    await work.create_foreign(3)
    async with work.running():
        assert sum(map(len, work.bookie.storage.packed_fences())) == 3
        await work.round(long_lived := await work.create(0))
        await work.bookie.storage.garbage_collector.collect()
        await work.round(long_lived)
    work.image()
    async with work.running():
        await work.round(long_lived)
        work.image()
        await work.append(long_lived, 2)
        await work.round(long_lived)
        early = work.image(KILLED_EARLY)
        await work.fence(recent := await work.create(12), close=False)
        writing = work.image(KILLED_WRITING)
        for flush in (work.bookie.parts.checkpointer.flush,) * 2 + (work.bookie.storage.flush,):
            await flush()
            work.image()
            await work.round(long_lived)
        killed = work.image(KILLED)
        await work.bookie.storage.garbage_collector.collect()  # earlier copies then have files that are obsolete
    # The kill must come before the journal's timer, however slowly this process runs.
    not_updated = {name: data for name, data in early.files.items() if name.endswith("/lastSynced")}
    writing = replace(writing, files=writing.files | not_updated, recent=frozenset({recent}))
    stopped = work.image(STOPPED)
    async with work.running():
        await work.punch()
    return {image.stop: image for image in (stopped, killed, early, writing, work.image(PUNCHED))}
