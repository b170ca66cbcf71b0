"""Accepting a loss keeps every surviving entry, and lets refill and repair finish."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.autorecovery.unrecoverable import Unrecoverable
from bookkeeper.client.reads.replicas import Replicas, Reply
from bookkeeper.client.wire.results import READ
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Severity
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.cluster_state.lost_entries import lost_entries
from bookkeeper.metadata.stores.records.store import Table
from tests.simulator.checkers.history import payload
from tests.simulator.world.disk import SECTOR

from .healing import close, closed_ledgers, healers, names_in
from .scenario import BOOKIES, play, refused


async def operator(s, *gone):
    bk, driver = await s.connect("o"), s.cluster.driver("o")
    return Unrecoverable(driver, bk, repair_with(bk.context.runtime, ServerConfiguration(), driver, bk), gone)


async def listed(s, ledgers):
    async def find():
        return [loss async for loss in ledgers.find()]

    return await s.on("o", find())


async def problems(s):
    bk = await s.connect("d")
    snapshot = await s.on("d", inspect_cluster(bk))
    return {each.name for each in run_checks(snapshot) if each.severity > Severity.NOTE}


async def readable(s, writer):
    reader, found = await s.open(await s.connect("r"), writer.id), []

    async def read(entry_id):
        return [entry.data async for entry in reader.entries(entry_id, entry_id)]

    for entry_id in range(s.stored(writer).last_entry_id + 1):
        try:
            assert await s.on("r", read(entry_id)) == [payload(writer.id, entry_id)]
        except BookKeeperError:
            continue
        found.append(entry_id)
    return found


@pytest.mark.parametrize("behind", [BOOKIES, BOOKIES[:2]])
def test_bookies_that_went_back_together_keep_what_any_of_them_has(behind):
    async def scenario(s):
        bk = await s.connect("w")
        left_open, closed = writers = [await s.create(bk, ack=2) for _ in range(2)]
        for writer in writers:
            await s.append(writer, 3)
        await asyncio.sleep(2)
        snapshots = {name: s.cluster.machine(name).disk.snapshot(["/journal", "/ledgers"]) for name in behind}
        for writer in writers:
            await s.append(writer, 3)
        await close(s, closed)
        await asyncio.sleep(7)
        for name, snapshot in snapshots.items():
            s.cluster.machine(name).power_off()
            s.cluster.machine(name).disk.roll_back(snapshot)
        for name in behind:
            assert await s.cluster.start_bookie(name)
        await asyncio.sleep(15)
        assert "entries-lost" in await problems(s)
        ledgers, kept = await operator(s), 3 if behind == BOOKIES else 6
        plan = [(each.ledger_id, each.last_entry_id, [*each.entries]) for each in await listed(s, ledgers)]
        assert plan == [(left_open.id, kept - 1, [])] + [(closed.id, 5, [3, 4, 5])] * (kept == 3)
        assert not s.stored(left_open).closed
        s.ledger(left_open).acked = kept - 1
        for ledger_id, *_ in plan:
            assert not (await s.on("o", ledgers.accept(ledger_id))).obstacles
        await s.until(lambda: not any(map(s.cluster.in_limbo, BOOKIES)))
        await asyncio.sleep(3)
        assert (await problems(s), await listed(s, ledgers)) == (set(), [])
        assert [await readable(s, writer) for writer in writers] == [[*range(kept)]] * 2
        await refused(s, left_open)

    play(scenario)


def test_a_ledger_with_holes_waits_for_its_bookies_and_is_repaired_ever_after():
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 3, 2, 2)
        await s.append(writer, 9)
        *lost, survivor = (bookie.partition(":")[0] for bookie in s.stored(writer).ensembles[0])
        for name in lost:
            await s.cluster.stop_bookie(name)
        before, gone = s.stored(writer), [*map(s.cluster.bookie_id, lost)]
        (obstacle,) = (await s.on("o", (await operator(s, gone[0])).accept(writer.id))).obstacles
        assert (f"--gone {gone[1]}" in obstacle, s.stored(writer)) == (True, before)
        ledgers = await operator(s, *gone)
        assert not (await s.on("o", ledgers.accept(writer.id))).obstacles
        assert [*lost_entries(s.stored(writer))] == [0, 3, 6]
        assert await s.on("o", ledgers.accept(writer.id)) is None
        s.ledger(writer).given_up = frozenset((0, 3, 6))
        await healers(s, "h")
        await s.until(lambda: names_in(s, writer).isdisjoint(lost) and not s.cluster.store.records(Table.MARKS))
        await s.cluster.stop_bookie(survivor)
        await s.until(lambda: survivor not in names_in(s, writer) and not s.cluster.store.records(Table.MARKS))
        s.cluster.format_bookie(emptied := min(names_in(s, writer)))
        assert await s.cluster.start_bookie(emptied)
        await s.until(lambda: not s.cluster.in_limbo(emptied))
        assert await readable(s, writer) == [1, 2, 4, 5, 7, 8]

    play(scenario, bookies=6)


def test_read_errors_are_given_up_only_for_all_disks_and_never_while_one_hangs(monkeypatch):
    async def failing(*_, **__):
        yield 0, Reply(READ)

    async def scenario(s):
        async def obstacles(*roots):
            ledgers = await operator(s, *(f"b1:3181:{root}" for root in roots))
            await s.on("o", ledgers.check_gone())
            return "".join((await s.on("o", ledgers.examine(writer.id))).obstacles)

        (writer,) = await closed_ledgers(s, 1, entries=1, ensemble=1, write=1, ack=1)
        monkeypatch.setattr(Replicas, "each", failing)
        with pytest.raises(BookKeeperError, match="there is no disk"):
            await obstacles("/typo")
        assert "fails to read" in await obstacles("/d1")
        assert not await obstacles("/d0", "/d1")
        bookie = s.cluster.bookies["b1"]
        hanging = replace(bookie.health(), stalled=["/d0"])
        bookie.health = lambda: hanging
        await asyncio.sleep(2)
        assert "hangs" in await obstacles("/d0", "/d1")

    play(scenario, bookies=1, settings={"ledgerDirectories": "/d0,/d1"})


def test_a_bookie_stops_reporting_damaged_entries_once_they_are_given_up():
    async def scenario(s):
        (writer,) = await closed_ledgers(s, 1, entries=40, ensemble=1, write=1, ack=1)
        await s.cluster.stop_bookie("b1")
        (log,) = (inode for path, inode in s.cluster.machine("b1").disk.names.items() if path.endswith(".log"))
        log.bad.add(log.seen.index(payload(writer.id, 20)) // SECTOR)
        assert await s.cluster.start_bookie("b1")
        survivors = await readable(s, writer)
        assert 0 < len(survivors) < 40
        await asyncio.sleep(120)
        assert "entries-damaged" in await problems(s)

        loss = await s.on("o", (await operator(s, "b1:3181:/d0")).accept(writer.id))
        assert (loss.obstacles, sorted([*loss.entries, *survivors])) == ((), [*range(40)])
        for _ in range(2):  # each failed read reports the entries again
            await asyncio.sleep(120)
            assert "entries-damaged" not in await problems(s)
            assert await readable(s, writer) == survivors

    play(scenario, bookies=1, settings={"ledgerDirectories": "/d0"})


def test_a_ledger_whose_bookies_returned_since_the_plan_keeps_its_writer():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 3)
        for name in BOOKIES[:2]:
            await s.cluster.stop_bookie(name)
        ledgers = await operator(s, *map(s.cluster.bookie_id, BOOKIES[:2]))
        assert [each.obstacles for each in await listed(s, ledgers)] == [()]
        await s.start(*BOOKIES[:2])
        await asyncio.sleep(2)
        assert await s.on("o", ledgers.accept(writer.id)) is None
        await s.append(writer)

    play(scenario)
