"""Advice about lost entries, failed disks and damaged or restored metadata."""

import json
import re
import shutil

import pytest

import bookkeeper
from bookkeeper.bookie.repair import former_disks
from bookkeeper.bookie.repair.salvage import Salvage
from bookkeeper.bookie.storage.gc import store_guard
from bookkeeper.doctor.checks import ledgers as ledger_checks

from .operator import ENTRIES, follows


async def without_a_disk(op):
    """A bookie runs without the disk that has the only copy of a closed and an open ledger."""
    node = await op.add(disks=2, diskFailureTimeoutSec=1)
    for closed in (True, True, False, False):
        await op.write(closed=closed)
    await node.stop()
    node.disks[1].rename(op.root / "away")
    await op.run("disks remove", node.disks[1], "--conf", node.conf)
    await node.start()
    return node, node.disks[1]


@follows("entries-lost")
async def test_a_failed_disk_is_read_before_anything_is_given_up(op):
    node, disk = await without_a_disk(op)
    advice = await op.advice("entries-lost")
    assert not re.search("--apply|delete|disks remove|new", advice.text + (await op.advice("disk-failed")).text)
    assert "skipped 2" in (await op.run("losses --all --apply", code=1)).output
    await node.stop()
    (op.root / "away").rename(disk)
    await advice.run("disks restore", "--conf", node.conf, DIRECTORY=disk)
    await node.start()
    advice = await op.advice("entries-lost")  # nothing proves that the open ledger's last entries are back
    assert "plan: close it at entry 5" in (await advice.run("losses", code=1)).output
    await advice.run("losses --all --apply")
    await op.cured("disk-failed", "bookie-refilling", "marked")


@follows("old-files")
async def test_old_files_that_the_bookie_cannot_place_are_read_by_a_command(op, monkeypatch):
    monkeypatch.setattr(former_disks, "CHECK_SECONDS", 0.1)
    node, disk = await without_a_disk(op)
    await node.stop()
    (op.root / "away").rename(disk)
    shutil.rmtree(disk / "current/locations")
    with monkeypatch.context() as patch:
        patch.setattr(Salvage, "drain", interrupted)
        await op.run("disks restore", disk, "--conf", node.conf, code=1)
    await node.start()
    await op.advice("entries-lost")
    advice = await op.advice("old-files")
    assert f"the disk {disk} of {node.id} may hold entries" in " ".join((await op.run("losses", code=1)).output.split())
    await node.stop()
    await advice.run("disks restore", "--conf", node.conf, DIRECTORY=disk)
    await node.start()
    await op.gone("old-files")
    await op.advice("entries-lost")
    await op.run("losses --all --apply")
    await op.cured("bookie-refilling", "marked")


async def interrupted(*_, **__):
    raise OSError("interrupted")


@follows("disk-failed")
async def test_a_disk_that_was_declared_gone_still_returns_its_entries(op):
    node, disk = await without_a_disk(op)
    await op.advice("entries-lost")
    assert "is running" in (await op.run("losses --gone", node.id, code=1)).output
    await op.run("losses --apply", code=2)
    closed, emptied = json.loads((await op.run(f"losses --all --apply --json --gone {node.id}:{disk}")).stdout)
    assert (closed["lost"], emptied["last_entry"]) == ([[0, 5]], -1)
    await op.gone("entries-lost", "bookie-refilling")
    assert "has accepted" in (await op.run("ledger why", closed["ledger"], 0, code=1)).output
    advice = await op.advice("disk-failed")
    await node.stop()
    (op.root / "away").rename(disk)
    said = (await advice.run("disks restore", "--conf", node.conf, DIRECTORY=disk)).output
    assert f"ledgers {emptied['ledger']} were closed without some of them" in said
    await node.start()
    op.ledgers.remove(emptied["ledger"])
    await op.cured()
    await op.run("losses", closed["ledger"])


@follows("unreadable", "unrecoverable")
async def test_absent_bookies_are_started_or_else_declared_gone(op):
    first = await op.add()
    await op.write()
    second = await op.add()
    await op.write(2, closed=False)
    for node in (first, second):
        await node.stop()
    for name in ("unreadable", "unrecoverable"):
        advice = await op.advice(name)
        assert advice.text.startswith("start ")
        assert f"--gone {first.id}" in (await advice.run("losses", code=1)).output
    await op.run("losses --all --apply", code=1)
    await first.start()
    await second.start()
    await op.cured()
    await first.stop()
    await op.run("losses --all --apply --gone", first.id)
    del op.ledgers[0]
    await op.cured()


@follows("corrupt-metadata")
async def test_unreadable_records_stop_no_other_repair_and_are_restored_or_deleted(op):
    old = await op.add()
    saved, unsaved, intact = [await op.write() for _ in range(3)]
    await op.run("shell ledgermetadata -l", saved, "-dumptofile", op.root / "dump")
    async with op.store() as store:
        for ledger_id in (saved, unsaved):
            await store.restores.import_ledger(ledger_id, b"\xff")
    await op.add()
    assert f"Recovered ledger {intact}" in (await op.run("shell recover -d", old.id, code=1)).output
    advice = await op.advice("corrupt-metadata")
    await advice.run("shell ledgermetadata", LEDGER=saved, FILE=op.root / "dump")
    await advice.run("ledger delete", LEDGER=unsaved)
    op.ledgers.remove(unsaved)
    await op.cured("no-cookie")


@follows("not-initialised", "metadata-restored")
@pytest.mark.parametrize("newer", [False, True])
async def test_a_lost_store_is_restored(op, newer):
    departed = await op.add()
    await departed.stop()
    node = await op.add()
    await op.write(closed=False)
    await op.run("metadata backup", op.root / "backup")
    if newer:
        op.ledgers.remove(await op.write())
    await node.stop()
    await op.run("shell nukeexistingcluster --force")
    await (await op.advice("not-initialised")).run("metadata restore", FILE=op.root / "backup")
    await node.start()
    await (await op.advice("metadata-restored")).run("shell cookie_delete", BOOKIE=departed.id)
    advice = await op.advice("metadata-restored")
    assert ("--force" in advice.text) == newer
    await advice.run("metadata resume-gc")
    await op.cured()


@follows("restore-suspected")
async def test_a_false_alarm_is_dismissed(op, monkeypatch):
    monkeypatch.setattr(store_guard, "CHECK_SECONDS", 3600)
    node = await op.add(gcWaitTime=3_600_000)
    await op.write(closed=False)
    async with bookkeeper.connect(op.uri) as client:
        async with client.create_ledger_adv(ledger_id=50, ensemble_size=1, write_quorum=1, ack_quorum=1) as writer:
            await writer.write(0, b"x")
        await client.delete_ledger(50)
    await node.stop()
    await node.start()
    await (await op.advice("restore-suspected")).run("metadata resume-gc")
    await node.stop()
    await node.start()
    await op.cured("metadata-restored")


@follows("open-ledgers")
async def test_an_abandoned_ledger_is_closed(op, monkeypatch):
    monkeypatch.setattr(ledger_checks, "OLD_LEDGER_SECONDS", 0)
    await op.add()
    ledger_id = await op.write(closed=False)
    await (await op.advice("open-ledgers")).run("ledger read", LEDGER=ledger_id)
    await op.cured()


async def test_entries_outside_the_ensemble_are_copied_back_and_only_a_damaged_one_is_given_up(op):
    holder = await op.add()
    ledger_id = await op.write()
    await holder.stop()
    for log in holder.disks[0].glob("current/*.log"):
        log.write_bytes(log.read_bytes().replace(ENTRIES[2], b"x" * len(ENTRIES[2])))
    await holder.start()
    named = await op.add()
    async with op.store() as store:
        found = await store.ledgers.read(ledger_id)
        await store.ledgers.write(ledger_id, found.value.with_ensemble(0, [named.id]), found.version)
    (result,) = json.loads((await op.run("losses --apply --json", ledger_id)).stdout)
    assert (result["lost"], result["copied_from"]) == ([[2, 2]], [holder.id])
    assert list(await named.bookie.storage.list_entries(ledger_id)) == [0, 1, 3, 4, 5]
    await op.gone("marked")
