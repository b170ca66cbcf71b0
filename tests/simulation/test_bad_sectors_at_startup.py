"""A bookie starts although a file that it reads at startup has a bad sector. `tests/damage` tries each file alone."""

import asyncio
import errno
from contextlib import suppress

import pytest

from bookkeeper.bookie.storage.entry_log.format import HEADER_SIZE
from bookkeeper.bookie.storage.index import rebuild
from bookkeeper.errors import CorruptStorageError, NoEntryError
from tests.simulator.world.disk import SECTOR
from tests.simulator.world.world import SimulatedRuntime

from .scenario import play
from .test_unreadable_logs import ENTRIES, LEDGERS, fill, logs, read, settings

DB, SORTED, INTERLEAVED = "ldb.DbLedgerStorage", "SortedLedgerStorage", "InterleavedLedgerStorage"
TWO_DISKS = {"ledgerDirectories": "/d0,/d1", "diskFailurePolicy": "continue", "diskFailureTimeoutSec": 3}


def break_sector(inode, offset):
    inode.bad.add(offset // SECTOR)


async def assert_complete(s):
    await asyncio.sleep(180)
    for ledger_id in range(LEDGERS):
        with suppress(OSError):  # where the index is intact, only a read reveals the bad sector
            await read(s, (ledger_id, 0))
    await asyncio.sleep(60)
    for ledger_id in range(LEDGERS):
        for entry_id in range(ENTRIES):
            assert await read(s, (ledger_id, entry_id))
        with pytest.raises(NoEntryError):
            await read(s, (ledger_id, ENTRIES))


@pytest.mark.parametrize("engine", [DB, SORTED, INTERLEAVED])
@pytest.mark.parametrize(("failed", "remaining"), [("/d0", "/d1"), ("/d1", "/d0")])
def test_a_bookie_starts_with_a_failed_disk_and_bad_sectors_on_the_other(engine, failed, remaining):
    async def scenario(s):
        await fill(s, restarts=True)
        spoiled = [inode for path, inode in logs(s).items() if path.startswith(remaining)]
        assert spoiled
        for inode in spoiled:
            break_sector(inode, HEADER_SIZE)
        s.tap.promises["b1"].lose(s.tap.promises.values())
        s.cluster.machine("b1").disk.failed[failed] = errno.ENODEV
        assert await s.cluster.start_bookie("b1")
        await assert_complete(s)

    play(scenario, settings=settings(engine, **TWO_DISKS))


def test_a_damaged_location_index_is_rebuilt_despite_a_bad_sector(monkeypatch):
    open_store, install = SimulatedRuntime.open_key_value, rebuild.install_replacement
    damaged = set()

    def open_unless_damaged(runtime, path, options=None):
        if (runtime.hostname(), path) in damaged:
            raise CorruptStorageError(f"{path} is damaged")
        return open_store(runtime, path, options)

    def replace(*args, ready=False):
        install(*args, ready=ready)
        if ready:
            damaged.clear()

    monkeypatch.setattr(SimulatedRuntime, "open_key_value", open_unless_damaged)
    monkeypatch.setattr(rebuild, "install_replacement", replace)

    async def scenario(s):
        await fill(s, restarts=True)
        break_sector(list(logs(s).values())[2], HEADER_SIZE)
        damaged.add(("b1", "/ledgers/current/locations"))
        assert await s.cluster.start_bookie("b1")
        assert not damaged
        await assert_complete(s)

    play(scenario, settings=settings(DB))


@pytest.mark.parametrize("engine", [DB, SORTED])
@pytest.mark.parametrize("name", ["VERSION", "LABEL", "lastMark", "lastId", "lastSynced"])
def test_a_small_file_with_a_bad_sector_is_replaced(engine, name):
    async def scenario(s):
        await fill(s)
        names = s.cluster.machine("b1").disk.names
        path = next(path for path in sorted(names) if path.endswith(f"/current/{name}"))
        break_sector(names[path], 0)
        assert await s.cluster.start_bookie("b1")
        await assert_complete(s)
        assert path not in names or not names[path].bad

    play(scenario, settings=settings(engine, dataIntegrityChecking=True, dataIntegrityStampMissingCookies=True))


def test_a_bad_sector_in_a_label_is_no_failed_disk():
    async def scenario(s):
        await fill(s)
        break_sector(s.cluster.machine("b1").disk.names["/journal/current/LABEL"], 0)
        assert await s.cluster.start_bookie("b1")
        await assert_complete(s)

    play(scenario, settings=TWO_DISKS)


def test_an_unreadable_dirty_marker_counts_as_a_recorded_loss():
    async def scenario(s):
        await fill(s)
        s.cluster.client_runtime("b1").files.write_atomically("/ledgers/current/DIRTY", b"unknown")
        break_sector(s.cluster.machine("b1").disk.names["/ledgers/current/DIRTY"], 0)
        s.cluster.machine("b1").kill()
        for peer in ("b2", "b3"):
            s.cut("b1", peer)
        assert await s.cluster.start_bookie("b1")
        assert await s.on("b1", s.cluster.bookies["b1"].storage.needs_integrity_check())

    play(scenario)


def test_no_file_is_discarded_while_the_whole_disk_cannot_be_read():
    async def scenario(s):
        await fill(s)
        disk = s.cluster.machine("b1").disk
        before = set(disk.names)
        disk.faults.fail_reads_of = "/ledgers/"
        assert not await s.cluster.start_bookie("b1")
        assert before <= set(disk.names)
        disk.faults.fail_reads_of = None
        assert await s.cluster.start_bookie("b1")
        assert not await s.on("b1", s.cluster.bookies["b1"].storage.needs_integrity_check())

    play(scenario)
