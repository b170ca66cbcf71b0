"""Index files that were damaged under Java, and the fences of a bookie that starts empty."""

import os
import shutil

import pytest

from bookkeeper.bookie.integrity import takeover
from bookkeeper.bookie.integrity.protection import protect
from bookkeeper.bookie.storage.index.ledger_data import LedgerData
from bookkeeper.bookie.storage.index_files import format as fmt
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.types import BookieId
from tests.support.bookie import KEY, PASSWORD, entry, running_bookie
from tests.support.storage import batch_of

ME, OTHER = BookieId("bookie-under-test"), BookieId("other")
ENTRIES = list(range(0, 60, 2))


def zero_slot(path):
    with path.open("r+b") as file:
        file.seek(1024 + 8 * 20)
        file.write(bytes(8))


def drop_last_page(path):
    os.truncate(path, 1024 + 3 * 128)


@pytest.fixture
def start(tmp_path):
    runtime = RealRuntime()
    return lambda: running_bookie(tmp_path, runtime, ledgerStorageClass="SortedLedgerStorage", pageSize=128)


@pytest.fixture
def current(tmp_path):
    return tmp_path / "ledgers/current"


async def create(bookie, ledger_id, members, closed=True):
    metadata = LedgerMetadata(ledger_id, len(members), 1, 1, {0: members}, password=PASSWORD)
    await bookie.metadata.ledgers.create(ledger_id, metadata.close(59, 0) if closed else metadata)


async def left_by_java(start, current, closed=True):
    """Ledger 7 is live. Garbage collection has removed 8, which was deleted, and 9, which was moved."""
    async with start() as bookie:
        await create(bookie, 7, (ME, OTHER), closed)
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
    monkeypatch.setattr(takeover, "SCAN_BYTES", 0)
    async with start() as bookie:
        await assert_whole(bookie.storage)


@pytest.mark.parametrize("closed", [False, True])
async def test_only_suspects_need_a_scan_and_skipped_ones_are_named(start, current, monkeypatch, caplog, closed):
    await left_by_java(start, current, closed)
    monkeypatch.setattr(takeover, "SCAN_BYTES", 0)
    async with start():
        assert ("index-file -l 7`" in caplog.text) != closed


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
