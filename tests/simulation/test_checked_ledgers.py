"""A clean restart does not repeat the check for gaps, and anything that may have lost entries does."""

import asyncio

import pytest

from bookkeeper.bookie.checked_ledgers import RECHECK_HOURS, CheckedLedgers
from bookkeeper.bookie.repair import unnoticed
from bookkeeper.bookie.repair.unnoticed import UnnoticedGaps

from .healing import close
from .scenario import play, power_off

PASS_SECONDS = 2 * unnoticed.POLL_SECONDS


@pytest.fixture
def compared(monkeypatch):
    """The ids of the ledgers whose entries b1 has compared with their metadata."""
    found = []

    def counted(self, record, share, real=UnnoticedGaps._has_gap):
        if self._own.startswith("b1"):
            found.append(record.ledger_id)
        return real(self, record, share)

    monkeypatch.setattr(UnnoticedGaps, "_has_gap", counted)
    return found


async def closed_ledgers(s, count):
    client, writers = await s.connect("w"), []
    for _ in range(count):
        writers.append(writer := await s.create(client))
        await s.append(writer, 3)
        await close(s, writer)
    return writers


async def restart(s):
    await s.cluster.stop_bookie("b1")
    await s.start("b1")


async def next_pass(compared, seconds=PASS_SECONDS):
    compared.clear()
    await asyncio.sleep(seconds)
    return sorted(compared)


def test_only_new_and_open_ledgers_are_compared_after_a_clean_restart(compared):
    async def scenario(s):
        [old], still_open = await closed_ledgers(s, 1), await s.create(await s.connect("x"))
        await s.append(still_open)
        assert await next_pass(compared) == [old.id, still_open.id]
        [new] = await closed_ledgers(s, 1)
        await restart(s)
        await restart(s)  # before a pass has confirmed anything
        assert await next_pass(compared) == [still_open.id, new.id]
        await restart(s)
        assert await next_pass(compared) == [still_open.id]

    play(scenario, bookies=3)


def test_an_interrupted_pass_resumes(compared, monkeypatch):
    async def scenario(s):
        ids = [each.id for each in await closed_ledgers(s, 6)]
        while len(compared) < 3:
            await asyncio.sleep(1)
        await restart(s)
        assert await next_pass(compared, 3 * PASS_SECONDS) == ids[:4]

    monkeypatch.setattr(unnoticed, "ENTRIES_PER_SECOND", 0.1)
    play(scenario, bookies=3)


def test_a_crash_repeats_the_check(compared):
    async def scenario(s):
        [ledger] = await closed_ledgers(s, 1)
        await next_pass(compared)
        await restart(s)
        await power_off(s, "b1")
        await s.start("b1")
        assert await next_pass(compared) == [ledger.id]

    play(scenario, bookies=3)


def test_a_change_of_the_metadata_repeats_it(compared):
    async def scenario(s):
        _, changed = await closed_ledgers(s, 2)
        await next_pass(compared)
        store = (await s.connect("o")).context.driver.ledgers
        found = await s.on("o", store.read(changed.id))
        await s.on("o", store.write(changed.id, found.value, found.version))
        await restart(s)
        assert await next_pass(compared) == [changed.id]

    play(scenario, bookies=3)


def test_every_ledger_is_compared_again_in_time(compared, monkeypatch):
    async def scenario(s):
        [ledger] = await closed_ledgers(s, 1)
        await next_pass(compared)
        await restart(s)
        assert await next_pass(compared) == []
        monkeypatch.setattr(CheckedLedgers, "_hour", lambda self, now=CheckedLedgers._hour: now(self) + RECHECK_HOURS)
        assert await next_pass(compared, 2 * PASS_SECONDS) == [ledger.id]

    monkeypatch.setattr(unnoticed, "INTERVAL_SECONDS", PASS_SECONDS)
    play(scenario, bookies=3)
