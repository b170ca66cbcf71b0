"""With default settings, a bookie replaces the entries of a bad sector, and those of a lost or truncated entry log."""

import asyncio
import errno
import struct

import pytest

from bookkeeper.bookie.repair.log_checks import LogChecks
from bookkeeper.bookie.repair.validation import ids_only
from bookkeeper.bookie.storage.entry_log.format import HEADER_SIZE
from bookkeeper.bookie.storage.index_files.catalog import CATALOG
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.errors import NoEntryError
from tests.simulator.world import disk as disk_module
from tests.support.scale import first_in_gate

from .healing import close
from .scenario import play

ENGINES = ["ldb.DbLedgerStorage", "SortedLedgerStorage"]
LEDGERS, ENTRIES = 6, 20


def settings(engine, **more):
    package = "org.apache.bookkeeper.bookie." + ("storage." if engine.startswith("ldb") else "")
    return {"ledgerStorageClass": package + engine, **more}


@pytest.fixture
def bad_sectors(monkeypatch):
    """Maps a file's inode, by `id`, to the bytes of it that cannot be read."""
    bad, pread = {}, disk_module.SimulatedFile.pread

    def failing(self, size, offset):
        if (sector := bad.get(id(self._inode))) and offset < sector.stop and offset + size > sector.start:
            raise OSError(errno.EIO, "Input/output error", self.path)
        return pread(self, size, offset)

    monkeypatch.setattr(disk_module.SimulatedFile, "pread", failing)
    return bad


@pytest.fixture
def searches(monkeypatch):
    """The sets of entry logs for which a bookie has searched its index."""
    found, check = [], LogChecks._check
    monkeypatch.setattr(LogChecks, "_check", lambda self, *args: found.append(args[0]) or check(self, *args))
    return found


def logs(s):
    names = s.cluster.machine("b1").disk.names
    return {path: names[path] for path in sorted(names) if path.endswith(".log")}


async def fill(s, *, restarts=False):
    """Write closed ledgers, and leave b1 stopped. With `restarts`, each ledger has an entry log of its own."""
    bk = await s.connect("w")
    for _ in range(LEDGERS):
        writer = await s.create(bk, 3, 3, 3)
        await s.append(writer, ENTRIES)
        await close(s, writer)
        if restarts:
            await restart(s)
    await s.cluster.stop_bookie("b1")
    return bk


async def restart(s):
    await s.cluster.stop_bookie("b1")
    assert await s.cluster.start_bookie("b1")
    await asyncio.sleep(5)


async def unreadable(s):
    """The entries that b1 cannot read. Checking them triggers no repair."""
    storage = s.cluster.bookies["b1"].storage
    found = {i: await s.on("b1", storage.examine(i, 0, ENTRIES, ids_only)) for i in storage.ledgers()}
    return [(i, damage.entry_id) for i, part in found.items() for damage in part.damage]


async def read(s, key):
    return await s.on("b1", s.cluster.bookies["b1"].storage.read_entry(*key))


async def findings(s, bk):
    snapshot = await s.on("w", inspect_cluster(bk))
    return {finding.name for finding in run_checks(snapshot)}


async def with_bad_sector(s, bad_sectors):
    bk = await fill(s)
    (inode,) = logs(s).values()
    boundary = inode.seen.index(struct.pack(">qq", 2, 0), HEADER_SIZE)  # of ledgers 1 and 2
    bad_sectors[id(inode)] = range(boundary - 256, boundary + 256)
    assert await s.cluster.start_bookie("b1")
    damaged = await unreadable(s)
    assert len({ledger_id for ledger_id, _ in damaged}) > 1
    assert (0, 0) not in damaged, "a bad sector spares the entries before it"
    return bk, damaged


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
@pytest.mark.parametrize("trigger", ["read", "read-ahead"])
def test_one_read_error_repairs_every_entry_in_the_sector(bad_sectors, engine, trigger):
    async def scenario(s):
        _, damaged = await with_bad_sector(s, bad_sectors)
        if trigger == "read":
            with pytest.raises(OSError, match="Input/output"):
                await read(s, damaged[0])
        else:
            assert await read(s, (0, 0))
        await asyncio.sleep(10)
        assert await unreadable(s) == []
        assert s.cluster.bookies["b1"].stats.scrubber.entriesRepaired == len(damaged)
        for ledger_id in range(LEDGERS):
            for entry_id in range(ENTRIES):
                assert await read(s, (ledger_id, entry_id))

    play(scenario, settings=settings(engine))


def test_damage_is_reported_while_no_copy_is_reachable_and_repaired_within_a_minute_after(bad_sectors):
    async def scenario(s):
        bk, _ = await with_bad_sector(s, bad_sectors)
        for peer in ("b2", "b3"):
            s.cut("b1", peer)
        await read(s, (0, 0))
        await asyncio.sleep(400)
        assert "entries-damaged" in await findings(s, bk)
        for peer in ("b2", "b3"):
            s.cut("b1", peer, False)
        await asyncio.sleep(75)
        assert await unreadable(s) == []
        assert "entries-damaged" not in await findings(s, bk)

    play(scenario)


def test_a_read_error_that_has_passed_replaces_nothing():
    async def scenario(s):
        await fill(s)
        assert await s.cluster.start_bookie("b1")
        faults = s.cluster.machine("b1").disk.faults
        faults.fail_reads_of = "0.log"
        s.cluster.bookies["b1"].storage.directories[0].reads.on_suspect_log = lambda _: None
        with pytest.raises(OSError, match="Input/output"):
            await read(s, (0, 0))
        faults.fail_reads_of = None
        await asyncio.sleep(10)
        bookie = s.cluster.bookies["b1"]
        assert (bookie.stats.scrubber.entriesRepaired, bookie.health().damaged) == (0, [])

    play(scenario)


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
def test_compaction_reports_a_bad_sector_and_then_frees_the_log(bad_sectors, engine):
    async def scenario(s):
        bk, damaged = await with_bad_sector(s, bad_sectors)
        (path,) = logs(s)
        for ledger_id in set(range(1, LEDGERS)) - {damaged[-1][0]}:
            s.history.forget(ledger_id)
            await s.on("w", bk.delete_ledger(ledger_id))
        for _ in range(3):
            s.cluster.bookies["b1"].storage.garbage_collector.force()
            await asyncio.sleep(60)
        assert path not in logs(s)
        assert await unreadable(s) == []

    play(scenario, settings=settings(engine))


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
@pytest.mark.parametrize("damage", ["first", "last", "truncated"])
def test_a_lost_entry_log_is_refilled_without_a_read(engine, damage, searches):
    async def scenario(s):
        bk = await fill(s, restarts=True)
        path, inode = list(logs(s).items())[-1 if damage == "last" else 0]
        if damage == "truncated":
            del inode.seen[HEADER_SIZE + 100 :], inode.durable[HEADER_SIZE + 100 :]
        else:
            del s.cluster.machine("b1").disk.names[path]
        for peer in ("b2", "b3"):
            s.cut("b1", peer)
        assert await s.cluster.start_bookie("b1")
        await restart(s)  # must not forget the loss
        assert await unreadable(s)
        assert "entries-damaged" in await findings(s, bk)
        for peer in ("b2", "b3"):
            s.cut("b1", peer, False)
        await asyncio.sleep(90)
        assert await unreadable(s) == []
        await restart(s)
        searches.clear()
        await restart(s)
        assert len(searches) == (damage == "truncated")

    play(scenario, settings=settings(engine))


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
@pytest.mark.parametrize("record", ["current", "absent", "garbage"])
def test_logs_that_were_deleted_on_purpose_are_no_loss(engine, record, searches):
    """Java and earlier releases delete logs without recording that. It costs one search of the index."""

    async def scenario(s):
        bk = await fill(s, restarts=True)
        assert await s.cluster.start_bookie("b1")
        for ledger_id in (0, 2):
            s.history.forget(ledger_id)
            await s.on("w", bk.delete_ledger(ledger_id))
        s.cluster.bookies["b1"].storage.garbage_collector.force()
        await s.until(lambda: len(logs(s)) == LEDGERS - 2, 120)
        await s.cluster.stop_bookie("b1")
        names = s.cluster.machine("b1").disk.names
        (path,) = (path for path in names if path.endswith("/REMOVED_LOGS"))
        if record == "absent":
            del names[path]
        elif record == "garbage":
            names[path].write(b"\xff", 0)
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(5)
        await restart(s)
        assert len(searches) == (record != "current")
        assert "entries-damaged" not in await findings(s, bk)

    play(scenario, settings=settings(engine))


@pytest.mark.parametrize(
    ("engine", "lost"), [(ENGINES[0], ["ledgers", "locations"]), (ENGINES[1], [CATALOG, "0"]), (ENGINES[1], ["0"])]
)
@pytest.mark.parametrize("place", ["header", "records", "end"])
def test_a_lost_index_is_rebuilt_despite_a_bad_sector(bad_sectors, engine, lost, place):
    async def scenario(s):
        await fill(s, restarts=True)
        inode = list(logs(s).values())[2]
        offset = {"header": 0, "records": HEADER_SIZE + 300, "end": len(inode.seen) - 10}[place]
        bad_sectors[id(inode)] = range(offset, offset + 10)
        files = s.cluster.client_runtime("b1").files
        for name in lost:
            files.remove_tree(f"/ledgers/current/{name}")
        files.fsync_dir("/ledgers/current")
        s.cluster.machine("b1").kill()
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(180)
        for ledger_id in range(LEDGERS):
            for entry_id in range(ENTRIES):
                assert await read(s, (ledger_id, entry_id))
            with pytest.raises(NoEntryError):
                await read(s, (ledger_id, ENTRIES))

    play(scenario, settings=settings(engine))


@pytest.mark.parametrize(("engine", "lost"), [(ENGINES[0], ["ledgers", "locations"]), (ENGINES[1], [CATALOG, "0"])])
def test_entries_that_a_rebuild_has_skipped_are_kept_until_peers_supply_them(bad_sectors, engine, lost):
    async def collect(s):
        for _ in range(4):
            s.cluster.bookies["b1"].storage.garbage_collector.force()
            await asyncio.sleep(60)

    async def scenario(s):
        bk = await fill(s)
        ((path, inode),) = logs(s).items()
        bad_sectors[id(inode)] = range(HEADER_SIZE + 300, HEADER_SIZE + 310)
        for ledger_id in range(LEDGERS - 1):  # so that the log is due for compaction
            s.history.forget(ledger_id)
            await s.on("w", bk.delete_ledger(ledger_id))
        files = s.cluster.client_runtime("b1").files
        for name in lost:
            files.remove_tree(f"/ledgers/current/{name}")
        files.fsync_dir("/ledgers/current")
        s.cluster.machine("b1").kill()
        for peer in ("b2", "b3"):
            s.cut("b1", peer)
        assert await s.cluster.start_bookie("b1")
        await collect(s)
        assert path in logs(s)
        for peer in ("b2", "b3"):
            s.cut("b1", peer, False)
        await collect(s)
        assert await read(s, (LEDGERS - 1, ENTRIES - 1))
        assert path not in logs(s)

    play(scenario, settings=settings(engine))
