"""Index files that were damaged under Java, and the fences of a bookie that starts empty."""

import asyncio
import errno
import os
import shutil
from dataclasses import replace

import pytest

from bookkeeper.bookie.offline.conversion import check_java_files, convert
from bookkeeper.bookie.repair import takeover
from bookkeeper.bookie.repair.protection import protect
from bookkeeper.bookie.storage.engines import DB
from bookkeeper.bookie.storage.index.ledger_data import LedgerData
from bookkeeper.bookie.storage.index_files import format as fmt
from bookkeeper.bookie.storage.reserve import Reserve
from bookkeeper.errors import BookieError
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.api import Versioned
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.ledgers import Ledgers
from bookkeeper.protocol import v3
from bookkeeper.protocol.messages import Status
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.types import BookieId
from tests.support.bookie import KEY, METADATA_URI, PASSWORD, RawClient, add, bookie_config, entry, read, running_bookie
from tests.support.storage import batch_of
from tests.support.waiting import until

ME, OTHER = BookieId("bookie-under-test"), BookieId("other")
ENTRIES = list(range(0, 60, 2))


def zero_slot(path):
    with path.open("r+b") as file:
        file.seek(1024 + 8 * 20)
        file.write(bytes(8))


def drop_last_page(path):
    os.truncate(path, 1024 + 3 * 128)


@pytest.fixture
def runtime():
    return RealRuntime()


@pytest.fixture
def start(tmp_path, runtime):
    return lambda: running_bookie(tmp_path, runtime, ledgerStorageClass="SortedLedgerStorage", pageSize=128)


@pytest.fixture
def current(tmp_path):
    return tmp_path / "ledgers/current"


async def create(bookie, ledger_id, members, closed=True, replaced_at=None):
    ensembles = {0: members} | ({replaced_at: (BookieId("spare"), OTHER)} if replaced_at else {})
    metadata = LedgerMetadata(ledger_id, len(members), 1, 1, ensembles, password=PASSWORD)
    await bookie.metadata.ledgers.create(ledger_id, metadata.close(59, 0) if closed else metadata)


async def left_by_java(start, current, closed=True, replaced_at=None):
    """Ledger 7 is live. Garbage collection has removed 8, which was deleted, and 9, which was moved."""
    async with start() as bookie:
        await create(bookie, 7, (ME, OTHER), closed, replaced_at)
        await create(bookie, 9, (OTHER,))
        for ledger_id in (7, 8, 9):
            bookie.storage.set_master_key(ledger_id, KEY)
            bookie.storage.add_batch(batch_of([entry(ledger_id, each) for each in ENTRIES]))
    for name in ("index-catalog", "0/8", "0/9"):
        shutil.rmtree(current / name)
    os.truncate(current / "lastMark", 16)
    return current / "0/7/7.idx"


async def assert_whole(storage):
    assert storage.ledgers() == [7]
    assert [await storage.read_entry(7, each) for each in ENTRIES] == [entry(7, each) for each in ENTRIES]


@pytest.mark.parametrize("closed", [False, True])
@pytest.mark.parametrize("damage", [os.unlink, drop_last_page, zero_slot])
async def test_lost_slots_are_restored_before_serving(start, current, damage, closed):
    damage(await left_by_java(start, current, closed))
    async with start() as bookie:
        await assert_whole(bookie.storage)
        assert (bookie.storage.master_key(7), bookie.storage.is_fenced(7)) == (KEY, closed)
    assert not (current / takeover.MARKER).exists()


async def test_an_interrupted_check_is_repeated(start, current, monkeypatch):
    os.unlink(await left_by_java(start, current))
    with monkeypatch.context() as patch:
        patch.setattr(takeover, "scan_log", lambda *args: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            async with start():
                pass
    async with start() as bookie:
        await assert_whole(bookie.storage)


async def test_surplus_entries_do_not_hide_a_lost_slot(start, current):
    """The writer replaced this bookie at entry 40, after it had stored later entries."""
    path = await left_by_java(start, current, replaced_at=40)
    zero_slot(path)
    async with start() as bookie:
        await assert_whole(bookie.storage)


@pytest.fixture
def held_scan(monkeypatch):
    """No log is scanned at startup, and the background scan waits for the returned event."""
    release = asyncio.Event()
    finish = takeover.IndexCheck.finish

    async def held(check):
        await release.wait()
        await finish(check)

    monkeypatch.setattr(takeover, "STARTUP_BYTES", 0)
    monkeypatch.setattr(takeover, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(takeover.IndexCheck, "finish", held)
    return release


async def check_has_finished(current):
    await until(lambda: not (current / takeover.MARKER).exists(), "the check finishes")


async def status_of_read(bookie, entry_id):
    async with RawClient.to(bookie) as client:
        return (await client.v3(read(7, entry_id))).status


async def test_a_complete_closed_ledger_needs_no_scan(start, current, held_scan):
    await left_by_java(start, current)
    async with start() as bookie:
        assert not (current / takeover.MARKER).exists()
        assert await status_of_read(bookie, 1) is Status.ENOENTRY


@pytest.mark.parametrize("closed", [False, True])
@pytest.mark.parametrize(("damage", "lost"), [(os.unlink, 0), (drop_last_page, 58), (zero_slot, 20)])
async def test_no_entry_is_denied_or_collected_before_its_logs_are_scanned(
    start, current, held_scan, damage, lost, closed
):
    damage(await left_by_java(start, current, closed))
    for last_run in (False, True):
        async with start() as bookie:
            assert await status_of_read(bookie, lost) is Status.EIO
            assert await status_of_read(bookie, 2) is (Status.EIO if damage is os.unlink else Status.EOK)
            collector = bookie.storage.garbage_collector
            collector.force()
            await until(lambda collector=collector: not collector.forced, "compaction ends")
            if last_run:
                held_scan.set()
                await check_has_finished(current)
                await assert_whole(bookie.storage)
                assert await status_of_read(bookie, 60) is Status.ENOENTRY
    async with start() as bookie:
        await assert_whole(bookie.storage)


async def test_the_check_waits_for_disk_space(start, current, held_scan, monkeypatch):
    os.unlink(await left_by_java(start, current))
    refusals = []

    def no_space(*args):
        refusals.append(args)
        raise OSError(errno.ENOSPC, "No space left")

    with monkeypatch.context() as full_disk:
        full_disk.setattr(Reserve, "require", no_space)
        async with start() as bookie:
            held_scan.set()
            before = len(refusals)
            await until(lambda: len(refusals) > before + 5, "the check is retried")
            assert await status_of_read(bookie, 0) is Status.EIO
            full_disk.undo()
            await check_has_finished(current)
            await assert_whole(bookie.storage)


def break_log(current):
    """Give the last record of ledger 7 an impossible size."""
    path = current / "0.log"
    data = path.read_bytes()
    with path.open("r+b") as file:
        file.seek(data.index(entry(7, 58)) - 4)
        file.write(b"\x7f")


async def test_an_unreadable_log_proves_nothing(start, current, caplog):
    drop_last_page(await left_by_java(start, current, closed=False))
    break_log(current)
    async with start() as bookie:
        assert [await status_of_read(bookie, each) for each in (56, 58)] == [Status.EOK, Status.EIO]
    assert f"remove {current / takeover.MARKER} to accept" in caplog.text
    os.unlink(current / takeover.MARKER)
    async with start() as bookie:
        assert await status_of_read(bookie, 58) is Status.ENOENTRY


@pytest.mark.parametrize("damage", [drop_last_page, zero_slot])
async def test_a_log_with_a_damaged_header_may_hold_any_ledger(start, current, caplog, damage):
    damage(await left_by_java(start, current))
    with (current / "0.log").open("r+b") as file:
        file.write(b"junk")
    async with start() as bookie:
        assert await status_of_read(bookie, 20 if damage is zero_slot else 58) is Status.EIO
    assert "ledgers 7 cannot be checked" in caplog.text


async def test_a_log_that_could_not_be_listed_is_still_scanned(start, current, monkeypatch):
    def fail(*args):
        raise OSError(errno.EMFILE, "Too many open files")

    zero_slot(await left_by_java(start, current))
    monkeypatch.setattr(takeover, "measure", fail)
    async with start() as bookie:
        await assert_whole(bookie.storage)


async def test_a_lagging_store_does_not_hide_an_ensemble_change(start, current, monkeypatch):
    zero_slot(await left_by_java(start, current))
    up_to_date = Ledgers.read

    async def lagging(store, ledger_id, *, fresh=False):
        record = await up_to_date(store, ledger_id)
        if fresh or ledger_id != 7:
            return record
        return Versioned(replace(record.value, ensembles={0: (BookieId("failed"), OTHER)}), 0)

    monkeypatch.setattr(Ledgers, "read", lagging)
    async with start() as bookie:
        await assert_whole(bookie.storage)


async def convert_to_db(runtime, directory):
    config = bookie_config(directory, ledgerStorageClass="DbLedgerStorage", pageSize=128)
    driver = open_driver(METADATA_URI, runtime)
    await driver.open()
    try:
        await check_java_files(runtime, config, driver.ledgers, ME, print)
    finally:
        await driver.close()
    return convert(runtime, config, DB, print)


@pytest.mark.parametrize("damage", [os.unlink, drop_last_page, zero_slot])
async def test_conversion_restores_lost_slots_first(runtime, start, current, tmp_path, monkeypatch, damage):
    damage(await left_by_java(start, current))
    (current / "0/5").mkdir()  # without any index file, there is nothing to convert
    (current / "0/5/5.idx").write_bytes(fmt.encode_header(LedgerData(False, KEY)))
    monkeypatch.setattr(takeover, "STARTUP_BYTES", 0)
    assert await convert_to_db(runtime, tmp_path) == (2, len(ENTRIES))
    async with running_bookie(tmp_path, runtime, ledgerStorageClass="DbLedgerStorage") as bookie:
        bookie.storage.delete_ledger(5)
        await assert_whole(bookie.storage)


async def test_conversion_is_refused_if_the_check_cannot_finish(runtime, start, current, tmp_path):
    path = await left_by_java(start, current, closed=False)
    break_log(current)
    with pytest.raises(BookieError, match="ledgers 7 cannot be checked"):
        await convert_to_db(runtime, tmp_path)
    assert path.exists()


async def test_an_entry_id_beyond_the_format_fails_alone(start):
    requests = [add(7, 0, txn_id=0), add(8, 1 << 40, txn_id=1), add(9, 0, txn_id=2)]
    async with start() as bookie, RawClient.to(bookie) as client:
        client.send(b"".join(map(v3.encode_request, requests)))
        responses = [v3.decode_response(await client.body()) for _ in requests]
        assert {each.txn_id: each.status for each in responses} == {0: Status.EOK, 1: Status.EIO, 2: Status.EOK}
        await bookie.storage.flush()


async def test_a_ledger_stored_elsewhere_is_fenced_without_a_file(start, current):
    async with start() as bookie:
        for ledger_id in (1, 2, 3, 4):
            await create(bookie, ledger_id, (OTHER,))
        await protect(bookie.metadata, bookie.storage, ME)
    async with start() as bookie:
        assert not list(current.rglob("*.idx"))
        bookie.storage.add_entry(1, 0, entry(1, 0))
        bookie.storage.delete_ledger(4)
    assert fmt.decode_header((current / "0/1/1.idx").read_bytes()).fenced
    (current / "0/2").mkdir()
    (current / "0/2/2.idx").write_bytes(fmt.encode_header(LedgerData(False, KEY)))  # Java re-replicates ledger 2
    os.truncate(current / "lastMark", 16)
    async with start() as bookie:
        assert [each for each in bookie.storage.ledgers() if bookie.storage.is_fenced(each)] == [1, 2, 3]
        assert await bookie.storage.read_entry(1, 0) == entry(1, 0)
    assert not (current / "0/3").exists()
