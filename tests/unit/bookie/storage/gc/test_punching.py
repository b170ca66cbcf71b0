"""Holes free deleted ledgers in place, and never cost a live record (BI-27)."""

import asyncio
import errno
import itertools
from pathlib import Path

import pytest

from bookkeeper.bookie.host import copying
from bookkeeper.bookie.host.copying import copy_file, size_of
from bookkeeper.bookie.host.old_files import incoming
from bookkeeper.bookie.storage import reader
from bookkeeper.bookie.storage.db_storage import DbLedgerStorage
from bookkeeper.bookie.storage.entry_log import format as fmt
from bookkeeper.bookie.storage.entry_log import holes
from bookkeeper.bookie.storage.entry_log.reader import LogScan
from bookkeeper.bookie.storage.gc.policy import Pressure
from bookkeeper.bookie.storage.interleaved import InterleavedLedgerStorage, SortedLedgerStorage
from bookkeeper.errors import FatalBookieError
from bookkeeper.runtime.disk.files import RealFiles
from tests.damage.images import scratch_directory
from tests.simulator.checkers.entry_logs import check_sealed_log
from tests.simulator.world.disk import SimulatedFile, Volume
from tests.support import storage as support
from tests.support.programs import unavailable
from tests.support.storage import KEY, StorageMachine, add, check, entry, opened

from .test_collector import collector

ROOT, LOG = Path("/storage"), "/storage/d0/current/0.log"
COUNT, SIZE = 60, 216
RECORD = SIZE + 40
"""A power of two, so that a flipped bit in a size can lead to another record's start."""
RUN = COUNT * RECORD


@pytest.fixture(params=[DbLedgerStorage, SortedLedgerStorage, InterleavedLedgerStorage])
def engine(request, monkeypatch):
    monkeypatch.setattr(support, "ENGINE", request.param)


async def write(storage):
    for ledger_id in range(6):
        await add(storage, ledger_id, range(COUNT), SIZE)


@pytest.fixture
def machine():
    with StorageMachine() as machine:
        machine.run(write)
        yield machine


async def delete(storage, *ledger_ids, pressure=None, **settings):
    """Delete ledgers and run a major compaction, or an ordinary pass under `pressure`. Returns the logs' usage."""
    for ledger_id in ledger_ids:
        storage.delete_ledger(ledger_id)
    garbage = collector(storage, ROOT, **{"compactionPunchHoles": True, **settings})
    garbage.force() if pressure is None else garbage.set_pressure(pressure)
    await garbage.collect()
    await garbage.close()
    return garbage.usage()


def verify(machine, *ledger_ids):
    async def read(storage):
        for ledger_id in ledger_ids:
            await check(storage, ledger_id, COUNT, SIZE)
        return True

    assert machine.run(read)


def fillers(machine):
    return check_sealed_log(LOG, bytes(machine.disk.names[LOG].seen))


async def scan(storage):
    """Return the ledger of each record that a scan finds, and whether it reports damage."""
    found = LogScan(storage._runtime.files.open(LOG), 0)
    return [record.ledger_id for record in found.records()], found.damaged


@pytest.mark.usefixtures("engine")
def test_a_log_is_punched_repeatedly_without_copying_and_then_deleted(machine):
    for dead, live in [((1, 3), (0, 2, 4, 5)), ((2, 5), (0, 4))]:
        before = machine.disk.written
        usage = _, total, used = machine.run(lambda storage, dead=dead: delete(storage, *dead))
        assert machine.disk.written - before < RUN / 10
        assert len(live) * RUN == used <= total <= machine.disk.names[LOG].stored < used + 4096
        assert fillers(machine) == 2
        assert machine.run(delete) == usage, "a restart does not take the holes for garbage"
        assert machine.run(scan) == (sorted(live * COUNT), False)
        verify(machine, *live)
    machine.run(lambda storage: delete(storage, 0, 4))
    assert LOG not in machine.disk.names


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("crash", ["power_off", "kill", "failed sync"])
def test_two_crashes_at_any_steps_leave_a_valid_log(crash, monkeypatch):
    """After a kill or a failed sync, the second attempt sees writes that are not durable."""
    mark_header, sync, plan = holes.mark_header, SimulatedFile.fdatasync, {}

    def arm(file, extent):
        machine.disk.faults.crash_after_calls = plan.pop("calls", None)
        mark_header(file, extent)

    def failing_sync(file):
        if file.path == LOG and plan.get("syncs"):
            plan["syncs"] -= 1
            machine.disk.faults.fail_next_sync = not plan["syncs"]
        sync(file)

    async def attempt(storage):
        await delete(storage, 1, 3, majorCompactionThreshold=0.9)

    monkeypatch.setattr(holes, "mark_header", arm)
    monkeypatch.setattr(SimulatedFile, "fdatasync", failing_sync)
    for seed, (first, second) in enumerate(itertools.product((1, 2) if " " in crash else (2, 5, 7), (5, 8, None))):
        with StorageMachine(seed) as machine:
            machine.run(write)
            if crash == "failed sync":
                plan["syncs"] = first
                with pytest.raises(FatalBookieError):
                    machine.run(attempt)
                machine.machine.kill()
            else:
                plan["calls"], machine.disk.crash = first, getattr(machine.machine, crash)
                machine.run(attempt)
            plan["calls"], machine.disk.crash = second, machine.machine.power_off
            machine.run(attempt)
            plan.clear()
            machine.disk.power_loss()
            fillers(machine)
            machine.run(attempt)
            assert machine.run(scan) == (sorted((0, 2, 4, 5) * COUNT), False)
            verify(machine, 0, 2, 4, 5)


def test_no_head_crosses_a_sector_and_no_filler_is_too_long(monkeypatch):
    monkeypatch.setattr(holes, "MAX_FILLER", 2000)

    async def plan(storage):
        for ledger_id in range(100):
            await add(storage, ledger_id, range(15), 200 + ledger_id)
        await storage.flush()
        await storage.directories[0].close_log()
        return holes.find_holes(storage._runtime.files, LOG, 0, frozenset(range(0, 100, 2)), lambda: None).holes

    with StorageMachine() as machine:
        planned = machine.run(plan)
    assert len(planned) > 100
    assert all(hole.offset % 512 + len(hole.head) <= 512 for hole in planned)
    assert all(fmt.RECORD.unpack(hole.head)[0] < 2000 for hole in planned)


@pytest.mark.parametrize(
    ("offset", "bit"),
    [(11, 1), (2 * RUN - RECORD + 2, 1), (6 * RUN + 24 + 7, 8)],
    ids=["a live record gets a dead id", "a dead record covers a live one", "the map"],
)
def test_a_damaged_log_is_not_punched(machine, offset, bit):
    inode = machine.disk.names[LOG]
    inode.seen[fmt.HEADER_SIZE + offset] ^= bit
    before = bytes(inode.seen)
    machine.run(lambda storage: delete(storage, 1, 3))
    assert inode.seen == before
    verify(machine, 2, 4, 5)


@pytest.mark.parametrize("kept", range(1, 20))
def test_a_head_that_is_torn_within_its_sector_hides_no_record_silently(machine, kept):
    start = fmt.HEADER_SIZE + RUN
    machine.disk.names[LOG].seen[start : start + kept] = fmt.filler_head(RUN, COUNT)[:kept]
    found, damaged = machine.run(scan)
    assert damaged or found.count(2) == COUNT
    machine.run(lambda storage: delete(storage, 1, 3))
    verify(machine, 0, 2, 4, 5)


def test_a_filler_that_has_grown_over_live_records_counts_as_damage(machine):
    machine.run(lambda storage: delete(storage, 1, 3))
    machine.disk.names[LOG].seen[fmt.HEADER_SIZE + RUN + 2] ^= 4
    found, damaged = machine.run(scan)
    assert (found.count(2), damaged) == (COUNT - 4, True)
    machine.run(lambda storage: delete(storage, 0, 4, 5))
    verify(machine, 2)


@pytest.mark.parametrize("why", ["hard link", "setting", "file system", "short runs"])
def test_a_log_that_is_not_punched_is_copied(machine, why, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    inode = machine.disk.names[LOG]
    before = bytes(inode.seen)
    if why == "hard link":
        machine.disk.names["/storage/backup"] = inode
    elif why == "file system":
        monkeypatch.setattr(SimulatedFile, "punch", unsupported)
    elif why == "short runs":
        monkeypatch.setattr(SimulatedFile, "hole_unit", lambda _: 8192)
    machine.run(lambda storage: delete(storage, 1, 3, compactionPunchHoles=why != "setting"))
    assert LOG not in machine.disk.names
    assert why == "file system" or inode.seen == before
    verify(machine, 0, 2, 4, 5)


@pytest.mark.parametrize("pressure", [None, Pressure.READ_ONLY], ids=["at once", "stepwise"])
def test_a_punched_log_can_be_copied(machine, pressure):
    machine.run(lambda storage: delete(storage, 1, 5))
    machine.run(lambda storage: delete(storage, 3, pressure=pressure, compactionPunchHoles=False))
    assert LOG not in machine.disk.names
    verify(machine, 0, 2, 4)


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("when", ["during the scan", "afterwards"])
def test_a_ledger_that_returns_keeps_its_entries(machine, when):
    async def program(storage):
        async def come_back(*_):
            await add(storage, 1, range(COUNT), SIZE)
            await storage.flush()

        if when == "during the scan":
            storage.directories[0].reads.wait_for_readers = come_back
        await delete(storage, 1, 3, pressure=Pressure.FILLING)
        await come_back()

    machine.run(program)
    assert fillers(machine) == (2 if when == "afterwards" else 0)
    machine.run(lambda storage: delete(storage, 0, 4, 5))
    verify(machine, 1, 2)


def test_holes_wait_for_pinned_responses_of_their_own_ledgers_only():
    async def program(storage):
        for ledger_id in range(3):
            storage.set_master_key(ledger_id, KEY)
            for entry_id in range(12):
                storage.add_entry(ledger_id, entry_id, entry(ledger_id, entry_id) + bytes(40_000))
        await storage.flush()
        await storage.directories[0].close_log()
        for first in (0, 6):
            await storage.read_run(1, first, 6, 1 << 20)
        waits, began = [], storage._runtime.now()
        for ledger_id in (0, 1):
            await delete(storage, ledger_id)
            waits.append(storage._runtime.now() - began)
        return waits

    with StorageMachine() as machine:
        other, own = machine.run(program)
        assert other < reader.PINNED_SECONDS - 1 < own
        assert fillers(machine)


def test_holes_wait_for_a_read_in_flight(machine):
    async def program(storage):
        pool, held = storage.directories[0]._readers._pool, []
        post, pool.post = pool.post, lambda *job: held.append(job)
        reading = asyncio.ensure_future(storage.read_entry(1, 30))
        await asyncio.sleep(1)
        punching = asyncio.ensure_future(delete(storage, 1, 3))
        await asyncio.sleep(10)
        assert not fillers(machine)
        pool.post = post
        post(*held.pop())
        await asyncio.gather(reading, punching, return_exceptions=True)

    machine.run(program)
    assert fillers(machine) == 2


@pytest.mark.usefixtures("engine")
def test_a_disk_without_a_free_block_or_a_reserve_is_freed():
    async def program(storage):
        await write(storage)
        storage.set_master_key(9, KEY)
        storage.add_entry(9, 0, entry(9, 0) + bytes(1 << 20))
        await storage.flush()
        await storage.directories[0].close_log()
        volume.foreign = machine.disk.free_bytes("/storage")
        await delete(storage, 9, pressure=Pressure.READ_ONLY)
        assert not storage.directories[0].has_deleted

    with StorageMachine(dbStorage_reservedSpaceMb=0) as machine:
        volume = machine.disk.volumes["/storage"] = Volume(16 << 20)
        machine.run(program)
        assert machine.disk.free_bytes("/storage") > 10**6
        verify(machine, *range(6))


@pytest.mark.parametrize(
    ("pressure", "dead", "punched"),
    [
        (Pressure.NONE, (1, 3), 0),
        (Pressure.FILLING, (1, 3), 2),
        (Pressure.FILLING, (1,), 0),
        (Pressure.URGENT, (1,), 1),
    ],
)
def test_a_fuller_disk_is_punched_sooner(machine, pressure, dead, punched):
    machine.run(lambda storage: delete(storage, *dead, pressure=pressure))
    assert fillers(machine) == punched


def test_nothing_is_punched_while_compaction_is_disabled(machine):
    off = {"minorCompactionThreshold": 0, "majorCompactionThreshold": 0}
    machine.run(lambda storage: delete(storage, 1, 3, pressure=Pressure.READ_ONLY, **off))
    assert not fillers(machine)


@pytest.mark.parametrize("pressure", [Pressure.URGENT, Pressure.READ_ONLY])
async def test_an_urgent_pass_frees_a_tenth_of_the_current_log_and_a_copy_keeps_the_hole(pressure):
    files = RealFiles()
    with scratch_directory() as root:
        with files.open(copy := f"{root}/copy.log", "w+") as probe:
            if not probe.hole_unit():
                unavailable(f"{root} is not on ext4, XFS or tmpfs")
        async with opened(Path(root), dbStorage_writeCacheMaxSizeMb=64) as storage:
            for ledger_id in range(10):
                storage.set_master_key(ledger_id, KEY)
                storage.add_entry(ledger_id, 0, entry(ledger_id, 0) + b"x" * (1 << 20))
            await storage.flush()
            await delete(storage, 1, pressure=pressure)
        copy_file(files, path := f"{root}/d0/current/0.log", copy)
        assert 9 << 20 < size_of(files, copy) == size_of(files, path) < 9.1 * 2**20
        files.link(path, f"{root}/link")
        with files.open(path) as linked:
            assert not linked.hole_unit()
        assert size_of(files, path) < 9.1 * 2**20


def test_a_log_that_is_punched_during_its_copy_is_copied_again(machine, monkeypatch):
    def punch_and_compare(files, first, second, compare=copying.compare_files):
        plan = holes.find_holes(files, LOG, 0, frozenset({0, 2, 4, 5}), lambda: None)
        with files.open(LOG, "r+") as file:
            holes.mark_header(file, plan.extent)
            holes.write_fillers(file, plan.holes)
        compare(files, first, second)

    async def copy(storage):
        files = storage._runtime.files
        files.makedirs(target := incoming("/other", "/storage/d0"))
        copying.copy_ahead(files, "/storage/d0", "/other", "0.log")
        return files.read_bytes(f"{target}/0.log")

    monkeypatch.setattr(copying, "compare_files", punch_and_compare)
    assert check_sealed_log(LOG, machine.run(copy)) == 2
