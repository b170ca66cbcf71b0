"""A bookie on a full disk starts, serves reads, frees garbage and becomes writable again."""

import asyncio
import errno
import itertools
import os
import threading
from contextlib import suppress

import pytest

from bookkeeper.bookie.host import disks
from bookkeeper.bookie.storage import engines, log_reader
from bookkeeper.bookie.storage.entry_log import format as fmt
from bookkeeper.bookie.storage.gc import collector as garbage
from bookkeeper.bookie.storage.gc import stepwise
from bookkeeper.bookie.storage.gc.ledgers import LedgerCollector
from bookkeeper.bookie.storage.gc.policy import Pressure
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.checks.disks import disk_full
from bookkeeper.doctor.snapshot import Snapshot
from bookkeeper.errors import FatalBookieError
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords
from bookkeeper.protocol.messages import Status
from bookkeeper.runtime import rocks
from bookkeeper.runtime.real import RealRuntime
from tests.support import storage as stores
from tests.support.bookie import RawClient, add, entry, fence, read, running_bookie
from tests.support.small_disks import MB, runtime_with_disks
from tests.support.waiting import until

PAYLOAD = bytes(range(256)) * 800
ENGINES = ["DbLedgerStorage", "SortedLedgerStorage", pytest.param("InterleavedLedgerStorage", marks=pytest.mark.long)]
DEFAULTS = {"diskUsageThreshold": 0.95, "diskUsageWarnThreshold": 0.9, "journalPreAllocSizeMB": 16}
FIRST = 1_000_000  # ledger ids far from the store's counter, which would suggest a restored store


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    """The tests delete ledgers from the storage directly: they have no metadata."""
    monkeypatch.setattr(LedgerCollector, "collect", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(disks, "FULL_CHECK_SECONDS", 0.05)
    monkeypatch.setattr(garbage, "URGENT_SECONDS", 0.05)
    monkeypatch.setattr(garbage, "URGENT_PAUSE_FACTOR", 0)


async def write(bookie, numbers):
    """Add to ten ledgers in turn until the bookie is read-only. Returns what it acknowledged."""
    written = []
    async with RawClient.to(bookie) as client:
        for number in numbers:
            ids = FIRST + number % 10, number // 10
            status = (await client.v2(add(*ids, PAYLOAD))).status
            if status == Status.EREADONLY:
                break
            assert status == Status.EOK
            written.append(ids)
    return written


async def check(bookie, written):
    assert written
    async with RawClient.to(bookie) as client:
        for ids in written:
            intact = (await client.v2(read(*ids))).entry == entry(*ids, PAYLOAD)
            assert intact, ids


def delete(bookie, written, count):
    for ledger_id in range(FIRST, FIRST + count):
        bookie.storage.delete_ledger(ledger_id)
    return [ids for ids in written if ids[0] >= FIRST + count]


async def writable(bookie):
    await until(lambda: not bookie.state.read_only, "the bookie is writable", pause=0.02)


def size_of(directory, pattern):
    total = 0
    for path in directory.rglob(pattern):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


async def delete_old_journals(bookie):
    """Otherwise the bookie does it in the background, which frees space on a disk that a test has just filled."""
    for journal in bookie.parts.journals:
        await journal.roll_if_larger(0, usable=16 * MB)
        await bookie.parts.checkpointer.flush()
        await journal.drop_backups()


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("mount", ["ledgers", ""], ids=["ledger-disk", "shared-disk"])
@pytest.mark.long
async def test_a_disk_with_one_mostly_live_log_is_compacted(tmp_path, engine, mount):
    runtime = runtime_with_disks({tmp_path / mount: 48 * MB})
    settings = {**DEFAULTS, "ledgerStorageClass": engine}
    async with running_bookie(tmp_path, runtime, **settings) as bookie:
        written = []
        while len(written) < 100:
            await writable(bookie)
            written += await write(bookie, range(len(written), 100))
        await delete_old_journals(bookie)
        assert len([*tmp_path.rglob("*.txn")]) == 1
        runtime.files.fill(tmp_path / mount)
        await bookie.parts.disks.check()
        assert bookie.state.read_only
        kept = delete(bookie, written, 4)
        await until(lambda: size_of(tmp_path, "current/*.log") < 100 * len(PAYLOAD), "the log has shrunk", pause=0.02)
        await writable(bookie)
        await check(bookie, kept)
    async with running_bookie(tmp_path, runtime, **settings) as bookie:
        await check(bookie, kept)


@pytest.mark.parametrize("engine", ENGINES)
async def test_replay_needs_no_space_and_deletions_unblock_the_flush(tmp_path, engine):
    runtime = runtime_with_disks({tmp_path / "ledgers": 48 * MB})
    settings = {**DEFAULTS, "ledgerStorageClass": engine, "flushInterval": 10**7}
    async with running_bookie(tmp_path, runtime, **settings) as bookie:
        bookie.parts.checkpointer.request = lambda: None
        written = await write(bookie, range(60))
        await bookie.storage.flush()  # in the logs, but after the log mark
        written += await write(bookie, range(60, 80))
        runtime.files.fill(tmp_path / "ledgers")
    async with running_bookie(tmp_path, runtime, dbStorage_writeCacheMaxSizeMb=1, **settings) as bookie:
        assert bookie.state.read_only
        assert bookie.storage.directories[0].unflushed_bytes() < 21 * len(PAYLOAD)
        await check(bookie, written)
        kept = delete(bookie, written, 6)
        await writable(bookie)
    async with running_bookie(tmp_path, runtime, **settings) as bookie:
        await check(bookie, kept)


async def test_a_bookie_accepts_no_more_than_it_can_flush(tmp_path):
    runtime = runtime_with_disks({tmp_path: 48 * MB})
    async with running_bookie(tmp_path, runtime, dbStorage_writeCacheMaxSizeMb=512, **DEFAULTS) as bookie:
        bookie.parts.checkpointer.request = lambda: None
        for number in itertools.count():
            await bookie.parts.disks.check()
            if not await write(bookie, [number]):
                break
        await bookie.parts.checkpointer.flush()


async def test_a_journal_disk_smaller_than_one_journal_file_keeps_working(tmp_path):
    async with running_bookie(tmp_path, runtime_with_disks({tmp_path / "journal": 8 * MB}), **DEFAULTS) as bookie:
        written = []
        while len(written) < 100:
            await bookie.parts.disks.check()
            await writable(bookie)
            written += await write(bookie, [len(written)])
        await check(bookie, written)


async def test_a_full_journal_disk_allows_restarts_and_fences_and_doctor_names_it(tmp_path):
    runtime = runtime_with_disks({tmp_path / "journal": 64 * MB})
    async with running_bookie(tmp_path, runtime) as bookie:
        written = await write(bookie, range(2))
    for ledger_id, _ in written:
        runtime.files.fill(tmp_path / "journal")
        async with running_bookie(tmp_path, runtime) as bookie, RawClient.to(bookie) as client:
            assert bookie.state.read_only
            assert (await client.v2(fence(ledger_id))).status == Status.EOK
            await check(bookie, written)
    async with running_bookie(tmp_path, runtime) as bookie:

        async def finding():
            return disk_full(
                Snapshot(disks=await BookieRecords(bookie.metadata).disks([bookie.bookie_id], runtime.wall_ms()))
            )

        async def cleared():
            return await finding() is None

        found = await until(finding)
        assert f"the journal disk of {bookie.bookie_id} ({tmp_path}/journal) is full" in found.what
        assert "other files 6" in found.what
        runtime.files.foreign[tmp_path / "journal"] = 0
        await writable(bookie)
        await until(cleared)


async def test_read_only_set_manually_on_a_full_disk_survives_a_restart(tmp_path):
    runtime = runtime_with_disks({tmp_path / "ledgers": 100 * MB})
    runtime.files.foreign[tmp_path / "ledgers"] = 96 * MB
    async with running_bookie(tmp_path, runtime, persistBookieStatusEnabled=True, **DEFAULTS) as bookie:
        assert bookie.state.read_only
        await bookie.state.settled()
        bookie.state.to_read_only("draining", manual=True)
        await bookie.state.settled()
    runtime.files.foreign[tmp_path / "ledgers"] = 0
    async with running_bookie(tmp_path, runtime, persistBookieStatusEnabled=True, **DEFAULTS) as bookie:
        await bookie.parts.disks.check()
        assert bookie.state.read_only


def test_an_index_without_space_to_open_serves_reads_and_recovers(tmp_path, monkeypatch):
    def put(store, key):
        batch = store.batch()
        batch.put(key, b"value")
        store.write(batch, sync=True)

    def no_space(path, **options):
        if path == str(tmp_path):
            raise Exception("IO error: No space left on device")
        return open_database(path, **options)

    open_database = rocks.Rdict
    store = RealRuntime().open_key_value(str(tmp_path))
    put(store, b"old")
    store.close()
    with monkeypatch.context() as patch:
        patch.setattr(rocks, "Rdict", no_space)
        store = RealRuntime().open_key_value(str(tmp_path))
        store.write(store.batch(), sync=True)
        with pytest.raises(OSError, match="No space"):
            put(store, b"new")
        assert store.get(b"old") == b"value"
    put(store, b"new")
    assert store.get_many([b"old", b"new"]) == [b"value"] * 2
    store.close()


# --- stepwise compaction ---


async def half_dead_log(storage):
    for first in range(0, 20, 5):
        for ledger_id in (1, 2):
            await stores.add(storage, ledger_id, range(first, first + 5), size=100)
        await storage.flush()
    storage.delete_ledger(2)
    await storage.flush()


async def compact(storage):
    collector = garbage.GarbageCollector(storage._runtime, ServerConfiguration(), storage.directories, None)
    collector.set_pressure(Pressure.READ_ONLY)
    await collector.collect()
    await collector.close()


async def check_survivor(storage):
    assert [await storage.read_entry(1, i) for i in range(20)] == [stores.entry(1, i, 100) for i in range(20)]


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("operation", ["remove_log", "truncate_log"])
async def test_a_failed_sync_after_shrinking_a_log_is_fatal_unless_the_disk_is_full(
    tmp_path, monkeypatch, operation, code
):
    """BI-17."""

    def fail(*_):
        raise OSError(code, "no sync")

    async with stores.opened(tmp_path, logSizeLimit=2000) as storage:
        await half_dead_log(storage)
        (directory,) = storage.directories
        log_id, size = min((await directory.closed_logs()).items())
        arguments = (None,) if operation == "remove_log" else (size, directory.index_generation)
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail)
            with pytest.raises(OSError if code == errno.ENOSPC else FatalBookieError, match="no sync"):
                await getattr(directory, operation)(log_id, *arguments)


@pytest.mark.parametrize("engine", ENGINES)
def test_power_loss_at_every_step_of_compaction_loses_nothing(monkeypatch, engine):
    monkeypatch.setattr(stores, "ENGINE", engines.ENGINES[engine])
    monkeypatch.setattr(stepwise, "MAX_STEP_BYTES", 1500)

    async def crash(storage):
        assert storage.name == engine
        await half_dead_log(storage)
        machine.machine.disk.faults.crash_after_calls = calls
        await compact(storage)
        return True

    async def resume(storage):
        await check_survivor(storage)
        await compact(storage)
        assert 0 not in await storage.directories[0].closed_logs()

    for calls in itertools.count(1):
        with stores.StorageMachine(calls, ledgerStorageClass=engine, dbStorage_reservedSpaceMb=0) as machine:
            finished = machine.run(crash, close=False)
            machine.machine.power_off()
            machine.run(resume)
            machine.run(check_survivor)
        if finished:
            break
    assert calls > 30


async def test_a_log_with_unreadable_records_is_not_truncated(tmp_path):
    async with stores.opened(tmp_path) as storage:
        await half_dead_log(storage)
        await storage.directories[0].close_log()
        path = tmp_path / "d0/current/0.log"
        damaged = bytearray(path.read_bytes())
        damaged[fmt.offset_of(storage.directories[0].locations.get(1, 10)) - fmt.SIZE_WORD] = 0x7F
        path.write_bytes(damaged)
        await compact(storage)
        assert path.read_bytes() == damaged


async def test_truncation_waits_for_a_read_of_the_old_location(tmp_path, monkeypatch):
    looked_up, proceed, read_records = threading.Event(), threading.Event(), log_reader.read_records

    def slow(*args):
        looked_up.set()
        assert proceed.wait(90)
        return read_records(*args)

    async with stores.opened(tmp_path) as storage:
        await half_dead_log(storage)
        monkeypatch.setattr(log_reader, "read_records", slow)
        reading = asyncio.ensure_future(storage.read_run(1, 19, 1, MB))
        await until(looked_up.is_set)
        compaction = asyncio.ensure_future(compact(storage))
        await asyncio.wait([compaction], timeout=0.2)
        proceed.set()
        assert (await reading)[fmt.SIZE_WORD :] == stores.entry(1, 19, 100)
        await compaction
