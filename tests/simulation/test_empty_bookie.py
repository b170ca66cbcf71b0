"""By default an empty bookie keeps old writers fenced, denies no entry and gets its ledgers back (BI-24)."""

import asyncio
from functools import partial

import pytest

from bookkeeper.bookie import bookie as bookie_module
from bookkeeper.client.wire.identity import Target
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.stores.records.store import Table
from tests.simulator.checkers.history import Violation

from .scenario import play, refused
from .test_limbo import NEW_DISKS, flagged, in_limbo, no_protection, restart, until_restored

THREE_DISKS = {"indexDirectories": "/index"}


def erase(s, name, *paths, keep_cookies=True):
    """Kill a bookie and delete these paths. Keeping the cookies equals putting generated ones on a new disk."""
    s.cluster.machine(name).kill()
    for table in s.cluster.machine(name).disk._tables():
        for path in list(table):
            kept = path.count("/") < 3 or (keep_cookies and path.endswith("/VERSION"))
            if path.startswith(paths) and not kept:
                del table[path]


def formatted(s, name):
    s.cluster.format_bookie(name)


def losing(*paths, **keywords):
    return lambda s, name: erase(s, name, *paths, **keywords)


LOSSES = {
    "bookieformat": (formatted, {}),
    "generated cookies": (losing("/"), {}),
    "ledger and index disk": (losing("/ledgers"), {}),
    "one of two ledger disks": (losing("/a"), {"ledgerDirectories": "/a,/b"}),
    "entry log disk": (losing("/ledgers"), THREE_DISKS),
    "index disk": (losing("/index"), THREE_DISKS),
    "journal disk, stamped": (losing("/journal", keep_cookies=False), NEW_DISKS),
    "journal disk, skipped": (losing("/journal"), {"skipReplayJournalInvalidRecord": True}),
}


def storage(s, name):
    return s.cluster.bookies[name].storage


def members(s, writer):
    return [bookie.partition(":")[0] for bookie in s.stored(writer).last_ensemble[1]]


async def rewrite(s, bk, writer, change):
    ledgers = bk.context.driver.ledgers
    s.metadata.on_moved = None
    stored = await s.on(s.home(bk), ledgers.read(writer.id))
    await s.on(s.home(bk), ledgers.write(writer.id, change(stored.value), stored.version))


async def move_to_spares(s, bk, writer):
    """Close the ledger and take all of its bookies out of the record. Returns them."""
    old = members(s, writer)
    await s.recover(bk, writer.id)
    spares = tuple(s.cluster.bookie_id(name) for name in s.cluster.names if name not in old)
    await rewrite(s, bk, writer, lambda record: record.with_ensemble(0, spares))
    return old


async def replaced_in_turn(s, lose=formatted):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer, 3)
    await asyncio.sleep(2)
    await s.cluster.stop_bookie("b1")  # two restarts delete the journal that has the entries
    await restart(s, "b1")
    await s.cluster.stop_bookie("b1")
    await restart(s, "b1")
    await s.recover(await s.connect("r"), writer.id)
    for name in ("b1", "b2"):
        lose(s, name)
        await restart(s, name)
        await until_restored(s, name)
    await refused(s, writer)


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("engine", ["DbLedgerStorage", "SortedLedgerStorage"])
def test_fences_and_entries_come_back(loss, engine):
    lose, settings = LOSSES[loss]
    settings = {"ledgerStorageClass": engine, **settings}
    play(partial(replaced_in_turn, lose=lose), bookies=2, settings={"journalMaxBackups": 0, **settings})


async def journal_cut_before_its_mark(s):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer, 3)
    await s.cluster.stop_bookie("b1")
    names = s.cluster.machine("b1").disk.names
    journal = names[max(path for path in names if path.endswith(".txn"))]
    del journal.seen[512:], journal.durable[512:]
    assert not await s.cluster.start_bookie("b1")
    s.cluster.overrides["b1"] = {"skipReplayJournalInvalidRecord": True}
    await restart(s, "b1")
    await until_restored(s, "b1")
    await s.cluster.stop_bookie("b1")
    del s.cluster.overrides["b1"]
    await restart(s, "b1")
    await s.check("b1")


def test_one_start_that_skips_damage_gets_past_a_truncated_journal():
    play(journal_cut_before_its_mark, bookies=2)


async def decommissioned(s):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer)
    for name in await move_to_spares(s, await s.connect("r"), writer):
        formatted(s, name)
        await restart(s, name)
    await asyncio.sleep(1)
    await refused(s, writer)


async def recovered_without_the_last_copy(s, settings=None):
    """b1 and b3 have the entry, b1 loses it, and recovery cannot reach b3."""
    writer = await s.create(await s.connect("w"))
    s.cut("w", "b2")
    await s.append(writer)
    s.cluster.machine("w").kill()
    s.cut("r", "b3")
    s.cut("b1", "b3")
    formatted(s, "b1")
    s.cluster.overrides["b1"] = settings or {}
    await asyncio.sleep(5)
    await restart(s, "b1")
    r = await s.connect("r", bookieAddressResolverEnabled=False)
    with pytest.raises(BookKeeperError):
        await s.recover(r, writer.id)
    s.cut("r", "b3", False)
    await asyncio.sleep(5)
    await s.recover(r, writer.id)
    assert s.stored(writer).last_entry_id == 0


async def new_id_at_the_old_address(s):
    await recovered_without_the_last_copy(s, {"bookieId": "successor"})


@pytest.mark.parametrize(
    ("scenario", "bookies"), [(decommissioned, 4), (recovered_without_the_last_copy, 3), (new_id_at_the_old_address, 3)]
)
def test_protection_prevents_a_loss(scenario, bookies, monkeypatch):
    monkeypatch.setattr(Target, "verify", lambda *_: False)  # as Java's clients, which trust the address
    play(scenario, bookies=bookies)
    monkeypatch.setattr(bookie_module, "protect", no_protection)
    with pytest.raises(Violation):
        play(scenario, bookies=bookies)


def test_a_crash_at_any_point_of_the_first_start_does_not_skip_protection():
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 2, 2, 2)
        await s.append(writer, 2)
        await s.recover(await s.connect("r"), writer.id)
        disk = s.cluster.machine("b1").disk
        for calls in range(1, 500):
            formatted(s, "b1")
            s.cluster.expire_session("b1")
            disk.faults.crash_after_calls = calls
            if await s.cluster.start_bookie("b1"):
                return calls
            disk.faults.crash_after_calls = None
            s.cluster.expire_session("b1")
            await restart(s, "b1")
            await until_restored(s, "b1")
        pytest.fail("the bookie never started")

    assert play(scenario, bookies=2) > 20


def test_a_ledger_in_recovery_is_protected_on_a_bookie_that_it_does_not_name():
    async def scenario(s):
        bk = await s.connect("w")
        writer = await s.create(bk, 2, 2, 2)
        await s.append(writer)
        await rewrite(s, bk, writer, lambda record: record.in_recovery())
        (spare,) = set(s.cluster.names) - set(members(s, writer))
        formatted(s, spare)
        await restart(s, spare)
        assert storage(s, spare).is_fenced(writer.id)
        assert in_limbo(s, spare) == [writer.id]
        await until_restored(s, spare)
        assert s.stored(writer).last_entry_id == 0

    play(scenario)


def test_a_writer_that_moved_on_is_not_disturbed_and_can_use_the_bookie_again():
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 2, 2, 2)
        await s.append(writer, 3)
        first, second = members(s, writer)
        formatted(s, first)
        await s.append(writer, 3)
        await restart(s, first)
        await until_restored(s, first)
        await s.cluster.stop_bookie(second)
        await asyncio.sleep(1)
        await s.append(writer, 3)
        assert first in members(s, writer)

    play(scenario)


@pytest.mark.parametrize("path", ["/index", "/index/current/locations", "/index/current/ledgers"])
def test_a_lost_index_is_rebuilt_so_that_the_only_copy_survives(path):
    async def scenario(s):
        bk = await s.connect("w")
        writer = await s.create(bk, 1, 1, 1)
        await s.append(writer, 5)
        await s.on("w", writer.close())
        await s.cluster.stop_bookie("b1")
        erase(s, "b1", path)
        await restart(s, "b1")
        await until_restored(s, "b1")
        await s.recover(bk, writer.id)

    play(scenario, bookies=1, settings=THREE_DISKS)


def test_limbo_lasts_when_no_copy_is_left():
    async def scenario(s):
        bk = await s.connect("w")
        ledgers = [await s.create(bk, 1, 1, 1) for _ in range(2)]
        formatted(s, "b1")
        await restart(s, "b1")
        await asyncio.sleep(10)
        assert in_limbo(s, "b1") == [each.id for each in ledgers]
        assert await flagged(s, "b1")

    play(scenario, bookies=1)


def test_an_unreadable_record_does_not_prevent_a_start():
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 1, 1, 1)
        store = s.cluster.store
        store.on_change = None
        (key,) = store.records(Table.LEDGERS)
        store.transact(lambda tx: tx.put(Table.LEDGERS, key, b"damaged"))
        formatted(s, "b1")
        await restart(s, "b1")
        assert in_limbo(s, "b1") == [writer.id]
        assert storage(s, "b1").is_fenced(writer.id)

    play(scenario, bookies=1)
