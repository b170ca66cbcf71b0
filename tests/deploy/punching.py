"""Punches entry logs on a host's disk: `python -m tests.deploy.punching STEP ENGINE [NUMBER...]`.

Each run first verifies what earlier runs have left. Ledgers with ids that are multiples of 4 are never deleted.
"""

import asyncio
import itertools
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.bookie.storage.entry_log import holes
from bookkeeper.bookie.storage.gc.collector import GarbageCollector
from bookkeeper.bookie.storage.gc.policy import Pressure
from bookkeeper.runtime.disk.files import RealFile
from bookkeeper.runtime.real import RealRuntime
from tests.simulator.checkers.entry_logs import check_sealed_log
from tests.support.storage import KEY, configuration, entry

from .hosts import MOUNT_POINT

HOME = Path(MOUNT_POINT, "punching")
LEDGERS, FLUSHES, RUN = 12, 20, 20
DOOMED = (1, 3, 2, 5, 6, 7, 11, 10, 9)
"""In this order, holes appear alone and between, after and before older ones."""
MOMENTS = "header", "fillers", "half of the holes", "holes"
CUTTING = "cutting the power"


def content(ledger_id, entry_id):
    return entry(ledger_id, entry_id) * (60 + entry_id % 7)


def logs():
    return sorted(HOME.glob("d0/current/*.log"))


async def write(storage):
    for flush in range(FLUSHES):
        for ledger_id, entry_id in itertools.product(range(LEDGERS), range(flush * RUN, (flush + 1) * RUN)):
            storage.set_master_key(ledger_id, KEY)
            storage.add_entry(ledger_id, entry_id, content(ledger_id, entry_id))
        await storage.flush()


async def verify(storage):
    for path in logs():
        check_sealed_log(str(path), path.read_bytes())
    for key in itertools.product({*storage.ledgers(), *range(0, LEDGERS, 4)}, range(FLUSHES * RUN)):
        assert await storage.read_entry(*key) == content(*key), key


async def delete(storage, count, pressure=Pressure.URGENT):
    for ledger_id in DOOMED[:count]:
        storage.delete_ledger(ledger_id)
    config = configuration(HOME, compactionPunchHoles=True, majorCompactionThreshold=0.5)
    collector = GarbageCollector(RealRuntime(), config, storage.directories, None)
    collector.set_pressure(pressure)
    await collector.collect()
    await collector.close()


async def cut(storage, number, disk_pid):
    """Delete one more ledger, and tell the disk to fail at the sync that follows one of the `MOMENTS`."""
    sync, punch, syncs, punches = RealFile.fsync, RealFile.punch, itertools.count(), itertools.count(1)

    def reach(moment):
        if moment == MOMENTS[number % len(MOMENTS)]:
            os.kill(disk_pid, signal.SIGUSR1)
            print(CUTTING, flush=True)

    def sync_and_cut(file, sync_data=RealFile.fdatasync):
        if file.path.endswith("/0.log") and (count := next(syncs)) < 2:
            reach(MOMENTS[count])
        sync_data(file)

    def punch_and_cut(file, offset, size):
        punch(file, offset, size)
        if (count := next(punches)) == FLUSHES // 2:
            with RealFile(f"{HOME}/journal{number}", "w+") as journal:
                sync(journal)  # commits the holes so far, as a bookie's journal on this disk would
                reach("half of the holes")
        elif count == FLUSHES:
            reach("holes")

    RealFile.fdatasync, RealFile.punch = sync_and_cut, punch_and_cut
    await delete(storage, number + 1)


async def cut_without_sync(storage, number, disk_pid):
    holes.write_fillers = lambda file, planned: [file.pwrite(hole.head, hole.offset) for hole in planned]
    await cut(storage, number, disk_pid)


async def finish(storage):
    await delete(storage, len(DOOMED))
    await verify(storage)
    (path,) = logs()
    assert path.stat().st_blocks * 512 < 0.3 * path.stat().st_size


async def fill(storage):
    """Take every free block, then delete ledgers."""
    with RealFile(f"{HOME}/ballast", "w+") as ballast:
        for size in (1 << 24, 1 << 18, 1 << 12, 1 << 10):
            with suppress(OSError):
                while True:
                    ballast.allocate(ballast.size(), size)
        with suppress(OSError):
            while True:
                ballast.pwrite(b"x" * 1024, ballast.size())
        ballast.fsync()
    before = os.statvfs(HOME)
    assert before.f_bavail * before.f_frsize < 64 << 10, before
    await delete(storage, len(DOOMED), Pressure.READ_ONLY)
    await verify(storage)
    assert (os.statvfs(HOME).f_bfree - before.f_bfree) * before.f_frsize > 10 << 20


async def main(step, engine, *numbers):
    reserve = int(numbers[0]) if step == "fill" else 1
    storage = ENGINES[engine](RealRuntime(), configuration(HOME, dbStorage_reservedSpaceMb=reserve))
    await storage.open()
    if step != "write":
        await verify(storage)
    await globals()[step](storage, *map(int, () if step == "fill" else numbers))
    await storage.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
