"""Ledgers whose copies no bookie can take cost nothing until the cluster changes, and are then repaired."""

import asyncio

import pytest

from bookkeeper.autorecovery import waiting
from bookkeeper.autorecovery.repair import Repair

from .healing import bad_copies, closed_ledgers, healers, names_in, until
from .scenario import play, power_off
from .test_repair_space import SETTINGS, ledgers_on
from .test_repair_space import disks as disks

COUNT = 8


@pytest.fixture
def examined(monkeypatch):
    """The ids of the ledgers whose copies were checked, in order."""
    found = []
    fill_gaps = Repair.fill_gaps

    def recording(repair, record, *arguments):
        found.append(record.ledger_id)
        return fill_gaps(repair, record, *arguments)

    monkeypatch.setattr(Repair, "fill_gaps", recording)
    monkeypatch.setattr(waiting, "SWEEP_LEDGERS", 3)
    return found


async def lose_b1(s, ledgers):
    workers = [healer.daemon.worker for healer in await healers(s, "h", "i")]
    await power_off(s, "b1")
    await until(lambda: all(len(worker.waiting.ids) == len(ledgers) for worker in workers))
    await asyncio.sleep(1)
    return workers


async def marked(s):
    async def read():
        return [mark.ledger_id async for mark in s.cluster.driver("h").underreplication.list()]

    return await s.on("h", read())


async def until_unmarked(s):
    while await marked(s):
        await asyncio.sleep(1)


def test_repair_without_a_spare_is_idle_until_the_bookie_returns(examined):
    async def scenario(s):
        messages = []
        s.on_log = lambda record: messages.append(record.getMessage())
        ledgers = await closed_ledgers(s, COUNT)
        workers = await lose_b1(s, ledgers)
        locks = [worker.lock_changes for worker in workers]
        await asyncio.sleep(300)
        assert len(examined) == COUNT * len(workers)
        assert [(worker.lock_changes, worker.kept) for worker in workers] == [(count, 0) for count in locks]
        assert sum("cannot be repaired now" in message for message in messages) == len(workers)
        assert any(message.startswith(f"{COUNT} under-replicated ledgers wait") for message in messages)

        await s.start("b1")
        await until_unmarked(s)
        assert not any(worker.waiting.ids for worker in workers)

    play(scenario, bookies=3)


def test_a_new_bookie_takes_the_copies_of_waiting_ledgers(examined):
    async def scenario(s):
        await s.cluster.stop_bookie("b4")
        ledgers = await closed_ledgers(s, COUNT)
        await lose_b1(s, ledgers)
        await s.start("b4")
        await until_unmarked(s)
        reader = await s.connect("r")
        for ledger in ledgers:
            assert names_in(s, ledger) == {"b2", "b3", "b4"}
            assert not await bad_copies(s, reader, ledger.id)

    play(scenario, bookies=4)


def test_freed_space_ends_the_wait(examined, disks):
    async def scenario(s):
        ledgers = await ledgers_on(s, ("b1", "b2", "b3"), COUNT)
        await disks.fill(s, {"b4": 0.93})
        await lose_b1(s, ledgers)
        await disks.fill(s, {"b4": 0.1})
        await until_unmarked(s)
        assert all("b4" in names_in(s, ledger) for ledger in ledgers)

    play(scenario, bookies=4, settings=SETTINGS)


def test_only_a_report_about_a_running_bookie_has_a_waiting_ledger_examined_again(examined):
    async def scenario(s):
        ledgers = await closed_ledgers(s, COUNT)
        workers = await lose_b1(s, ledgers)
        marks = s.cluster.driver("h").underreplication
        lost, running, _ = sorted(s.stored(ledgers[0]).ensembles[0])
        examined.clear()
        await s.on("h", marks.mark(ledgers[0].id, [lost]))
        await s.on("h", marks.mark(ledgers[1].id, [running]))
        await asyncio.sleep(120)
        assert examined == [ledgers[1].id] * len(workers)

    play(scenario, bookies=3)


def test_the_mark_of_a_waiting_ledger_is_cleared_after_its_deletion(examined):
    async def scenario(s):
        ledgers = await closed_ledgers(s, COUNT)
        await lose_b1(s, ledgers)
        client = await s.connect("d")
        s.ledger(ledgers[0]).delete_started = True
        await s.on("d", client.delete_ledger(ledgers[0].id))
        await asyncio.sleep(60)
        assert await marked(s) == [ledger.id for ledger in ledgers[1:]]

    play(scenario, bookies=3)
