"""A hold after a restore covers only what is at risk, and ends by itself (MF-9)."""

import asyncio

import pytest

from bookkeeper.bookie.storage.gc import store_guard
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.api import ANY
from bookkeeper.metadata.cluster_state.bookie_records import cluster_directory
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.metadata.stores.records.store import Table

from .healing import closed_ledgers, healers
from .scenario import BOOKIES, play
from .test_empty_bookie import storage

SETTINGS = {"gcWaitTime": 5000, "flushInterval": 10_000}


@pytest.fixture(autouse=True)
def frequent_reviews(monkeypatch):
    monkeypatch.setattr(store_guard, "REVIEW_SECONDS", 5)


async def records_of(s):
    await s.connect("o")
    driver = s.cluster.driver("o")
    return RestoreRecords(driver, await s.on("o", driver.admin.instance_id()))


async def restore(s, snapshot):
    s.cluster.restore_metadata(snapshot)
    s.metadata.restored(s.cluster.store)
    await asyncio.sleep(25)


def test_a_false_alarm_keeps_only_its_ledger_and_a_real_restore_still_waits_for_an_absent_bookie():
    async def short_lived(bk):
        async with bk.create_ledger_adv(ledger_id=5000, ensemble_size=3, write_quorum=3, ack_quorum=3) as writer:
            await writer.write(0, b"x")
        await bk.delete_ledger(5000)

    async def scenario(s):
        await s.cluster.stop_bookie("b4")
        bk, records = await s.connect("w"), await records_of(s)
        first, second = await s.create(bk), await s.create(bk)
        await s.append(first, 2)
        await s.on("w", short_lived(bk))
        for _ in range(2):
            await s.cluster.stop_bookie("b1")
            await s.start("b1")
        await asyncio.sleep(11)
        assert (await s.on("o", records.status())).suspected
        await s.recover(await s.connect("r"), first.id)
        snapshot = s.cluster.snapshot_metadata()
        s.ledger(first).delete_started = True
        await s.on("w", bk.delete_ledger(first.id))
        await s.until(lambda: all([*storage(s, name).ledgers()] == [5000] for name in BOOKIES))
        await restore(s, snapshot)
        with pytest.raises(BookKeeperError, match=r"not reported \(b4"):
            await s.recover(await s.connect("r"), second.id)

    play(scenario, bookies=4, settings=SETTINGS)


def test_a_hold_ends_when_the_last_bookie_has_reported_and_the_last_ledger_has_metadata():
    async def scenario(s):
        await s.cluster.stop_bookie("b2")
        snapshot = s.cluster.snapshot_metadata()
        (newer,) = await closed_ledgers(s, 1, ensemble=1, write=1, ack=1)
        saved = s.stored(newer)
        await asyncio.sleep(11)
        await restore(s, snapshot)
        records = await records_of(s)
        assert len((await s.on("o", records.status())).risks()) == 2
        s.cluster.store.on_change = None
        await s.on("o", s.cluster.driver("o").ledgers.create(newer.id, saved))
        await asyncio.sleep(25)
        assert len((await s.on("o", records.status())).risks()) == 1
        await s.start("b2")
        await asyncio.sleep(25)
        assert await s.on("o", records.status()) is None
        await s.check("b1")

    play(scenario, bookies=2, settings=SETTINGS)


def test_a_hold_ends_although_a_late_bookie_finds_its_ledger_re_replicated():
    async def scenario(s):
        await s.cluster.stop_bookie("b3")
        (ledger,) = await closed_ledgers(s, 1, ensemble=2, write=2, ack=2)
        await s.cluster.stop_bookie("b1")
        records = await records_of(s)
        await s.on("o", records.suspend_gc(Hold("restored", 1)))
        await s.start("b3")
        await healers(s, "h")
        await s.until(lambda: "b1:3181" not in s.stored(ledger).ensemble_at(0))
        await s.start("b1")
        assert (await s.on("o", records.status())).reports["b1:3181"].unlisted == [ledger.id]
        await asyncio.sleep(35)
        assert await s.on("o", records.status()) is None

    play(scenario, bookies=3, settings=SETTINGS)


def test_a_hold_does_not_end_under_a_bookie_without_a_cookie_that_has_just_noticed_the_restore():
    async def scenario(s):
        records = await records_of(s)
        await s.on("o", records.suspend_gc(Hold("restored", 1)))
        status = records.status

        async def outdated_status():
            found = await status()
            await records.announce_survey("newcomer:3181", None)
            return found

        for records.status in (outdated_status, status):
            assert not await s.on("o", records.end_if_safe(Hold("restored", 1)))

    play(scenario, bookies=0)


def test_a_hold_lasts_while_a_ledger_that_an_unknown_bookie_may_have_continued_is_open():
    async def scenario(s):
        bk, records = await s.connect("w"), await records_of(s)
        older = await s.create(bk, 1, 1, 1)
        await s.on("o", records.suspend_gc(Hold("restored", 1)))
        await asyncio.sleep(11)
        await s.create(bk, 1, 1, 1)
        await asyncio.sleep(25)
        assert await s.on("o", records.hold())
        await s.recover(await s.connect("r"), older.id)
        await asyncio.sleep(15)
        assert await s.on("o", records.hold()) is None

    play(scenario, bookies=1, settings=SETTINGS)


@pytest.mark.parametrize("reported", [False, True])
def test_entries_past_the_end_of_a_ledger_that_was_closed_too_early_stay_at_risk(reported):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 1, 1, 1)
        await s.append(writer, 3)
        records, driver = await records_of(s), s.cluster.driver("o")
        outdated, s.cluster.store.on_change = s.stored(writer).with_ensemble(int(reported), ["other:3181"]), None
        await s.on("o", driver.ledgers.write(writer.id, outdated, ANY))
        await s.on("o", records.suspend_gc(Hold("restored", 1)))
        await asyncio.sleep(11 * reported)
        await s.cluster.stop_bookie("b1")
        await s.on("o", driver.ledgers.write(writer.id, outdated.close(0, 0), ANY))
        await s.start("b1")
        s.cluster.store.transact(lambda tx: tx.clear(Table.MARKS))
        await asyncio.sleep(25)
        assert (await s.on("o", records.status())).risks()

    play(scenario, bookies=1, settings=SETTINGS)


@pytest.mark.parametrize("name", ["hold", "bookie-b1:3181"])
def test_an_unreadable_record_is_replaced(name):
    async def scenario(s):
        records, driver = await records_of(s), s.cluster.driver("o")
        path = f"{await s.on('o', cluster_directory(driver))}/{name}"
        await s.cluster.stop_bookie("b1")
        await s.on("o", driver.tree.make(path))
        await s.on("o", driver.tree.write(path, b"\xff"))
        await s.start("b1")
        await asyncio.sleep(15)
        assert await s.on("o", records.status()) is None
        assert (await s.on("o", records.bookies.witness("b1:3181"))).value.sequence > 0

    play(scenario, bookies=1, settings=SETTINGS)
