"""Repair replaces only the names of a tiered ledger's bookies, and gives up nothing that the bucket has (TI-5)."""

import asyncio

import pytest

from bookkeeper.autorecovery.fragments import fragments_of
from bookkeeper.autorecovery.moves import SupersededError
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.autorecovery.space import Space
from bookkeeper.autorecovery.tiering.switching import begin_disabling
from bookkeeper.autorecovery.unrecoverable import Unrecoverable
from bookkeeper.bookie.file_names import TIER_BAR
from bookkeeper.bookie.host import identity
from bookkeeper.bookie.repair import salvage
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.errors import IncorrectParameterError
from bookkeeper.metadata.cluster_state.lost_entries import with_lost_entries
from bookkeeper.metadata.cluster_state.tier_record import tier_record
from bookkeeper.metadata.ledger_metadata import TIER_RECORD
from bookkeeper.protocol.messages import Status
from bookkeeper.restoring.ledgers import HeldLedgers
from tests.support.bookie import read

from .healing import until
from .tiered import CONTENTS, KEEPING, Tiered


def repair_of(s):
    return repair_with(s.bk.context.runtime, ServerConfiguration(), s.driver, s.bk)


async def losses(s):
    async def find():
        return [loss async for loss in Unrecoverable(s.driver, s.bk, repair_of(s)).find()]

    return await s.do(find())


async def replaced(s, ledger_id, gone):
    async def is_done():
        is_marked = await s.do(s.driver.underreplication.info(ledger_id))
        return set(await s.members(ledger_id)).isdisjoint(gone) and not is_marked

    await s.eventually(is_done)


async def held(s, name, ledger_id):
    return list(await s.on(name, s.cluster.bookies[name].storage.held_entries(ledger_id)))


def test_a_lost_write_set_is_replaced_without_a_copy_or_a_loss():
    async def script(s):
        ledger_id = await s.evicted(quorums=(2, 2, 2))
        gone = await s.members(ledger_id)
        await s.do(s.driver.underreplication.disable())
        for name in gone:
            s.cluster.machine(name).power_off()
        await s.eventually(lambda: s.do(has_writable(s, 2)))
        assert await losses(s) == []
        found = (await s.do(inspect_cluster(s.bk))).ledgers
        assert (found.unreadable.count, found.last_copy.count, found.under_replicated.count) == (0, 0, 1)
        assert not any(found.stored.values())

        await s.do(s.driver.underreplication.enable())
        await replaced(s, ledger_id, gone)
        assert s.holders(ledger_id) == []
        assert not any(s.cluster.bookies[name].stats.tier.reads.succeeded for name in await s.members(ledger_id))
        assert await s.read_all(ledger_id) == CONTENTS

    async def has_writable(s, count):
        return len(await s.bk.writable_bookies()) == count

    Tiered(4).play(script)


def test_a_bookie_that_cannot_read_the_bucket_is_no_target(monkeypatch):
    async def script(s):
        ledger_id = await s.evicted(quorums=(1, 1, 1))
        (member,) = await s.members(ledger_id)
        older, newer = (name for name in s.cluster.names if name != member)
        await s.cluster.stop_bookie(older)
        monkeypatch.setattr(identity, "TIERING", "other")
        await s.cluster.start_bookie(older)
        s.cluster.machine(member).power_off()
        await replaced(s, ledger_id, [member])
        assert await s.members(ledger_id) == [newer]

    Tiered().play(script)


def test_a_move_without_a_copy_is_superseded_by_a_pin():
    async def script(s):
        ledger_id = await s.evicted(quorums=(2, 2, 2))
        record = await s.record(ledger_id)
        (fragment,) = fragments_of(record, record.last_entry_id)
        (spare,) = {*map(s.cluster.bookie_id, s.cluster.names)} - {*fragment.ensemble}
        await s.retain(ledger_id, pinned=True)
        with pytest.raises(SupersededError):
            await s.do(repair_of(s).locked(ledger_id, lambda mover: mover.move(record, {fragment: {0: spare}})))

    Tiered().play(script)


def test_a_pinned_ledger_is_found_incomplete_and_copied_back():
    async def script(s):
        ledger_id = await s.evicted()
        await s.retain(ledger_id, pinned=True)
        record = await s.record(ledger_id)
        (damage,) = await s.do(repair_of(s).damages(record, record.last_entry_id, 0))
        assert damage.bad == {0, 1, 2}

        await s.do(s.driver.underreplication.mark(ledger_id, damage.bookies))
        await replaced(s, ledger_id, [])
        await asyncio.sleep(5)
        assert [await held(s, name, ledger_id) for name in s.cluster.names] == [list(range(100))] * 3

    Tiered().play(script)


def test_disabling_copies_everything_back_and_lifts_the_bar():
    async def script(s):
        ledger_id = await s.evicted(quorums=(3, 2, 2))
        assert s.has_file("b1", f"/ledgers/current/{TIER_BAR}")
        await s.do(begin_disabling(s.driver, s.bk, Space(ServerConfiguration(), s.bk)))
        await until(lambda: not s.has_file("b1", f"/ledgers/current/{TIER_BAR}"))
        s.bucket.objects.clear()
        assert tier_record(await s.record(ledger_id)) is None
        assert await s.read_all(ledger_id) == CONTENTS

    Tiered().play(script)


def test_a_damaged_upload_is_replaced_from_local_copies():
    async def script(s):
        ledger_id = await s.uploaded()
        damaged = tier_record(await s.record(ledger_id))
        del s.bucket.objects[s.keys_of(ledger_id)[0]]
        await s.retain(ledger_id, evict_ms=0)
        await until(lambda: not s.holders(ledger_id))
        assert tier_record(await s.record(ledger_id)).token != damaged.token
        assert await s.read_all(ledger_id) == CONTENTS

    Tiered(tuning=KEEPING).play(script)


def test_only_the_entries_of_a_damaged_block_are_given_up():
    async def script(s):
        ledger_id = await s.evicted()
        s.corrupt(s.keys_of(ledger_id)[0])
        assert await s.status("b1", read(ledger_id, 0)) is Status.EIO
        (loss,) = await losses(s)
        assert 0 < len(loss.entries) < 50
        assert "its upload is damaged" in loss.causes

        accepted = await s.do(Unrecoverable(s.driver, s.bk, repair_of(s)).accept(ledger_id, loss))
        assert not accepted.obstacles
        await s.eventually(lambda: s.is_tiered(ledger_id))
        responses = await s.ask("b2", *(read(ledger_id, each) for each in range(100)))
        assert [each.entry_id for each in responses if each.status != Status.EOK] == list(loss.entries)

    Tiered().play(script)


def test_an_upload_that_lacks_an_entry_which_is_no_longer_lost_still_serves_the_others():
    async def script(s):
        ledger_id = await s.write()
        await s.change(ledger_id, lambda old: with_lost_entries(old, [5]))
        await s.enable()
        await until(lambda: not s.holders(ledger_id))
        found = await s.do(s.driver.ledgers.read(ledger_id))
        await s.do(salvage._revoke_loss(s.driver, "b1:3181", found, [5]))
        assert not await s.is_tiered(ledger_id)
        assert [await s.status("b2", read(ledger_id, each)) for each in (4, 5)] == [Status.EOK, Status.EIO]

    Tiered(tuning=None).play(script)


def test_no_loss_is_accepted_while_the_bucket_is_down():
    async def script(s):
        ledger_id = await s.evicted()
        await s.retain(ledger_id, pinned=True)
        s.bucket.faults.is_down = True
        gone = [*map(s.cluster.bookie_id, s.cluster.names)]  # so that only the bucket can be an obstacle
        loss = await s.do(Unrecoverable(s.driver, s.bk, repair_of(s), gone).accept(ledger_id))
        assert any("the bucket may hold entries" in each for each in loss.obstacles)

    Tiered().play(script)


def test_rolling_forward_finds_every_entry_of_an_evicted_ledger_that_is_not_tiered():
    """Otherwise it would take a pinned ledger for a collected one, and drop its segment."""

    async def script(s):
        ledger_id = await s.evicted()
        s.cluster.machine("h").kill()
        await s.retain(ledger_id, pinned=True)
        bookies = [f"{name}:3181" for name in s.cluster.names]
        ledger = await s.do(HeldLedgers(s.bk, bookies, [], None).get(ledger_id))
        assert (ledger.has_all(99), await s.do(ledger.was_collected())) == (True, False)
        assert (await s.do(ledger.read(99))).payload == CONTENTS[99]

    Tiered().play(script)


def test_an_application_cannot_set_a_tier_record():
    async def script(s):
        with pytest.raises(IncorrectParameterError):
            await s.do(s.bk.create_ledger(custom_metadata={TIER_RECORD: b"{}"}))

    Tiered(tuning=None).play(script)
