"""Disks that change their mount points, or go back to a snapshot, lose nothing (BI-20, BI-24)."""

import asyncio
from functools import partial

import pytest

from bookkeeper.bookie import bookie as bookie_module
from bookkeeper.bookie.host import generations
from bookkeeper.bookie.host.exit_code import ExitCode
from bookkeeper.errors import InvalidCookieError
from bookkeeper.metadata.stores.records.store import Table
from tests.simulator.checkers.history import Violation

from .scenario import play, refused
from .test_limbo import NEVER, in_limbo, restart, until_restored

DB = {"ledgerStorageClass": "DbLedgerStorage"}
SORTED = {"ledgerStorageClass": "SortedLedgerStorage"}
TWO_DISKS = {"ledgerDirectories": "/a,/b"}
FIVE_DISKS = {**TWO_DISKS, "indexDirectories": "/i,/j"}

SWAPS = {
    "ledger disks": (DB | TWO_DISKS, "/a", "/b"),
    "entry log disks": (DB | FIVE_DISKS, "/a", "/b"),
    "index disks": (DB | FIVE_DISKS, "/i", "/j"),
    "entry logs and index": (DB | FIVE_DISKS, "/a", "/i"),
    "journal disks": (DB | {"journalDirectories": "/j1,/j2"}, "/j1", "/j2"),
    "journal and ledgers": (DB, "/journal", "/ledgers"),
    "journal and ledgers, sorted": (SORTED, "/journal", "/ledgers"),
    "entry logs and index, sorted": (SORTED | {"indexDirectories": "/i"}, "/ledgers", "/i"),
}


def remove_labels(s, name):
    """Make the directories look as Java and earlier releases leave them."""
    for table in s.cluster.machine(name).disk._tables():
        for path in [path for path in table if path.endswith("/LABEL")]:
            del table[path]

    def remove_record(tx):
        for key in [key for key in tx.keys(Table.TREE) if f"generation-{name}" in key]:
            tx.delete(Table.TREE, key)

    s.cluster.store.transact(remove_record)


async def written(s, count=4):
    bk = await s.connect("w")
    writers = [await s.create(bk, 2, 2, 2) for _ in range(count)]
    for writer in writers:
        await s.append(writer, 3)
    return writers


@pytest.mark.parametrize("labelled", [True, False])
@pytest.mark.parametrize("swap", SWAPS)
def test_a_bookie_refuses_swapped_disks_and_names_them(swap, labelled):
    settings, one, other = SWAPS[swap]

    async def scenario(s):
        writers = await written(s)
        await s.cluster.stop_bookie("b1")
        if not labelled:
            remove_labels(s, "b1")
        disk = s.cluster.machine("b1").disk
        disk.swap(one, other)
        before = {path: bytes(inode.seen) for path, inode in disk.names.items()}
        runtime = s.cluster.machine("b1").start()
        with pytest.raises(InvalidCookieError, match="mount points") as refusal:
            bookie_module.check_mounts(runtime, s.cluster.bookies["b1"]._config)
        assert one in str(refusal.value) or other in str(refusal.value)
        s.cluster.machine("b1").kill()
        assert not await s.cluster.start_bookie("b1")
        assert s.cluster.exit_codes["b1"] is not ExitCode.OK
        assert before == {path: bytes(inode.seen) for path, inode in disk.names.items()}
        await asyncio.sleep(1)
        disk.swap(one, other)
        await s.start("b1")
        assert not in_limbo(s, "b1")
        for writer in writers:
            await s.append(writer)

    play(scenario, bookies=2, settings=settings)


def test_without_the_check_swapped_disks_deny_entries(monkeypatch):
    async def scenario(s):
        await written(s)
        await s.cluster.stop_bookie("b1")
        s.cluster.machine("b1").disk.swap("/a", "/b")
        await s.start("b1")

    monkeypatch.setattr(bookie_module, "check_mounts", lambda *_: [])
    with pytest.raises(Violation):
        play(scenario, bookies=2, settings=DB | TWO_DISKS)


def test_the_order_of_ledger_disks_does_not_matter_to_index_files():
    async def scenario(s):
        await written(s)
        await s.cluster.stop_bookie("b1")
        s.cluster.machine("b1").disk.swap("/a", "/b")
        await s.start("b1")
        assert not in_limbo(s, "b1")

    play(scenario, bookies=2, settings=SORTED | TWO_DISKS)


def test_ledgers_that_an_earlier_release_mixed_up_are_copied_back(monkeypatch):
    async def scenario(s):
        old = await written(s)
        await s.cluster.stop_bookie("b1")
        s.cluster.machine("b1").disk.swap("/a", "/b")
        with monkeypatch.context() as earlier:
            earlier.setattr(bookie_module, "check_mounts", lambda *_: [])
            await restart(s, "b1")
            await asyncio.sleep(1)
            new = await written(s)
            await s.cluster.stop_bookie("b1")
        remove_labels(s, "b1")
        await restart(s, "b1")
        await until_restored(s, "b1")
        for writer in (*old, *new):
            await s.recover(await s.connect("r"), writer.id)
            assert s.stored(writer).last_entry_id == 2

    play(scenario, bookies=2, settings=DB | TWO_DISKS)


ROLLBACKS = {
    "all disks": (DB, ["/journal", "/ledgers"]),
    "all disks, sorted": (SORTED, ["/journal", "/ledgers"]),
    "journal": (DB | {"flushInterval": NEVER}, ["/journal"]),
    "ledgers": (DB, ["/ledgers"]),
    "one of two ledger disks": (DB | TWO_DISKS, ["/b"]),
    "one of two ledger disks, sorted": (SORTED | TWO_DISKS, ["/b"]),
    "entry logs": (DB | FIVE_DISKS, ["/a", "/b"]),
    "entry logs, sorted": (SORTED | FIVE_DISKS, ["/a", "/b"]),
    "index": (DB | FIVE_DISKS, ["/i"]),
    "index, sorted": (SORTED | FIVE_DISKS, ["/i", "/j"]),
}


async def rolled_back(s, roots, *, crash=True, calls=None):
    """Add entries and a fence after a snapshot of `roots`, then roll back. The next start crashes after `calls` disk
    calls, if given."""
    fenced, *others = await written(s)
    await asyncio.sleep(2)
    disk = s.cluster.machine("b1").disk
    snapshot = disk.snapshot(roots)
    for writer in (fenced, *others):
        await s.append(writer, 3)
    await s.recover(await s.connect("r"), fenced.id)
    if crash:
        await asyncio.sleep(generations.ADVANCE_SECONDS + 1)
        s.cluster.machine("b1").kill()
    else:
        await s.cluster.stop_bookie("b1")
    disk.roll_back(snapshot)
    disk.faults.crash_after_calls = calls
    crashed = not await s.cluster.start_bookie("b1")
    disk.faults.crash_after_calls = None
    if crashed:
        assert calls is not None
        await restart(s, "b1")
    await until_restored(s, "b1")
    await refused(s, fenced)
    await s.cluster.stop_bookie("b1")
    await s.start("b1")
    assert not in_limbo(s, "b1")
    return crashed


@pytest.mark.parametrize("crash", [True, False])
@pytest.mark.parametrize("case", ROLLBACKS)
def test_a_disk_that_was_rolled_back_is_refilled(case, crash):
    settings, roots = ROLLBACKS[case]
    play(partial(rolled_back, roots=roots, crash=crash), bookies=2, settings=settings)


@pytest.mark.parametrize("case", ["all disks", "entry logs, sorted"])
def test_a_crash_during_the_next_start_does_not_hide_a_rollback(case):
    settings, roots = ROLLBACKS[case]
    calls = 5
    while play(partial(rolled_back, roots=roots, calls=calls), bookies=2, settings=settings):
        calls += 23
    assert calls > 50


def test_without_the_check_a_rollback_loses_entries(monkeypatch):
    real = generations.Generations.rolled_back

    async def nothing(self):
        await real(self)
        return []

    monkeypatch.setattr(generations.Generations, "rolled_back", nothing)
    with pytest.raises(Violation):
        play(partial(rolled_back, roots=["/journal", "/ledgers"]), bookies=2)


def test_neither_a_crash_nor_a_restored_store_nor_an_added_disk_is_taken_for_a_rollback():
    async def scenario(s):
        (writer,) = await written(s, 1)
        disk = s.cluster.machine("b1").disk
        for calls in range(1, 40, 3):  # some of these fall between the labels of two directories
            await s.append(writer)
            await asyncio.sleep(generations.ADVANCE_SECONDS - 1.2)
            disk.faults.crash_after_calls = calls
            await asyncio.sleep(2)
            s.cluster.machine("b1").power_off()
            await s.start("b1")
            assert not s.cluster.bookies["b1"]._rolled_back
            await asyncio.sleep(0.5)
        backup = s.cluster.snapshot_metadata()
        await s.cluster.stop_bookie("b1")
        s.cluster.restore_metadata(backup)
        s.metadata.restored(s.cluster.store)
        s.cluster.overrides["b1"] = {"ledgerDirectories": "/a,/c,/b", "allowStorageExpansion": True}
        await s.start("b1")
        assert not s.cluster.bookies["b1"]._rolled_back

    play(scenario, bookies=2, settings=SORTED | TWO_DISKS | {"flushInterval": NEVER})


def test_an_idle_bookie_writes_nothing_to_the_store():
    async def scenario(s):
        await written(s)
        await asyncio.sleep(30)
        before = s.cluster.store.records(Table.TREE).copy()
        await asyncio.sleep(60)
        assert s.cluster.store.records(Table.TREE) == before

    play(scenario, bookies=2)
