"""Ledgers that are created while a bookie is away, its catch-up, and the grace period for a restart."""

import asyncio

import pytest

from bookkeeper.autorecovery import manual
from bookkeeper.client.placement import mapping
from bookkeeper.client.placement.groups import BookieGroups
from bookkeeper.client.store import StoreMarks
from bookkeeper.errors import BKError, IncorrectParameterError, NotEnoughBookiesError, ServiceUnavailable
from bookkeeper.types import WriteFlag
from tests.support.scrub import bad_copies
from tests.unit.broker.rig import simulated

from .healing import QUICK, close, closed_ledgers, healers, names_in, until
from .scenario import BOOKIES, play
from .test_repair_policy import Operator


def test_each_bookie_is_lost_in_turn_and_catches_up_without_autorecovery():
    async def scenario(s):
        op, bk, writers = await Operator.of(s), await s.connect("w"), []
        for name in BOOKIES:
            await op.lose(name)
            writer, recovered = [await s.create(bk, allow_degraded=True) for _ in range(2)]
            await s.append(recovered)
            assert await op.marked() == [recovered.id]
            await s.recover(op.bk, recovered.id)
            writers.append(writer)
            for each in writers * 2:
                await s.append(each, 3)
                await asyncio.sleep(2)
            await s.start(name)
            await op.until_unmarked()
        for writer in writers:
            await close(s, writer)
        assert not await op.do(bad_copies(op.bk))

    play(scenario)


@pytest.mark.parametrize("ending", ["replaced", "closed", "recovered"])
def test_a_bookie_fetches_the_entries_that_no_writer_has_marked(ending):
    async def scenario(s):
        op, bk = await Operator.of(s), await s.connect("w")
        writer = await s.create(bk)
        await s.append(writer, 2)
        lost = min(names_in(s, writer))
        s.cluster.machine(lost).power_off()
        await s.append(writer, 4)
        if ending == "replaced":
            await asyncio.sleep(20)
            await s.append(writer)
            assert len(names_in(s, writer)) == 4
        if ending == "recovered":
            s.cluster.machine("w").kill()
            await s.recover(op.bk, writer.id)
        else:
            await close(s, writer)
        await s.start(lost)
        await asyncio.sleep(120)
        assert (await op.do(bad_copies(op.bk)), await op.marked()) == ([], [])

    play(scenario, bookies=4)


def test_catching_up_keeps_the_mark_that_names_an_outsider_of_an_open_ledger():
    async def scenario(s):
        op, writer = await Operator.of(s), await s.create(await s.connect("w"))
        await s.append(writer, 3)
        await s.cluster.stop_bookie("b1")
        await op.do(op.driver.underreplication.mark(writer.id, ["b1:3181", "outsider:3181"]))
        await s.start("b1")
        await asyncio.sleep(40)
        assert await op.marked() == [writer.id]

    play(scenario)


def test_creation_needs_the_argument_a_member_and_quorums_that_work_without_it():
    async def scenario(s):
        await s.cluster.stop_bookie("b1")
        bk = await s.connect("w")
        for write, ack, allowed in (3, 2, False), (2, 2, True), (3, 3, True), (3, 1, True):
            with pytest.raises(NotEnoughBookiesError):
                await s.create(bk, 3, write, ack, allow_degraded=allowed)
        with pytest.raises(IncorrectParameterError):
            await s.create(bk, allow_degraded=True, write_flags=WriteFlag.DEFERRED_SYNC)
        s.cluster.format_bookie("b1")
        with pytest.raises(NotEnoughBookiesError):
            await s.create(bk, allow_degraded=True)

    play(scenario)


def test_nothing_is_acknowledged_without_a_mark(monkeypatch):
    async def refuse(*_):
        raise ServiceUnavailable("injected")

    async def scenario(s):
        await s.cluster.stop_bookie("b1")
        writer = await s.create(await s.connect("w"), allow_degraded=True)
        with pytest.raises(BKError):
            await s.append(writer)

    monkeypatch.setattr(StoreMarks, "mark", refuse)
    play(scenario)


def test_a_bookie_in_use_is_preferred_within_groups_and_racks():
    async def scenario(s):
        op = await Operator.of(s)
        for name in s.cluster.names:
            group, rack = "x" if name == "b2" else "g", "/r1" if name == "b1" else "/r2"
            await op.do(mapping.assign(op.driver.tree, s.cluster.bookie_id(name), [group], rack))
        await s.cluster.stop_bookie("b1")
        await closed_ledgers(s, 1)
        await s.cluster.stop_bookie("b2")
        bk = await s.connect("plain")
        assert "b2" in names_in(s, await s.create(bk, allow_degraded=True))
        confined = await s.create(bk, allow_degraded=True, custom_metadata=BookieGroups(["g"]).metadata())
        assert "b1" in names_in(s, confined)
        racks = {"reppDnsResolverClass": "BookieRackAffinityMapping", "enforceMinNumRacksPerWriteQuorum": True}
        assert "b1" in names_in(s, await s.create(await s.connect("racks", **racks), allow_degraded=True))
        with pytest.raises(NotEnoughBookiesError):
            await s.create(
                await s.connect("acks", enforceMinNumFaultDomainsForWrite=True, **racks), allow_degraded=True
            )

    play(scenario, bookies=4)


@simulated()
async def test_topics_and_groups_outlive_each_bookie_and_the_broker(k):
    for offset, name in enumerate(BOOKIES):
        await k.sim.cluster.stop_bookie(name)
        await k.restart()
        await k.create()
        assert await k.send(name.encode()) == offset
        assert not await k.commit(offset)
        assert (await k.committed(), len(await k.values())) == (offset, offset + 1)
        await k.sim.cluster.start_bookie(name)


@pytest.mark.parametrize("event", ["returns", "stays away", "audit", "second loss", "explicit delay"])
def test_repair_waits_for_a_clean_restart(event, monkeypatch):
    async def scenario(s):
        op = await Operator.of(s)
        await s.cluster.stop_bookie("b4")
        await s.cluster.stop_bookie("b5")
        (closed,) = await closed_ledgers(s, 1)
        idle = await s.create(await s.connect("idle"))
        await s.append(idle)
        await s.start("b4")
        await s.start("b5")
        await healers(s, "h", **({"lostBookieRecoveryDelay": 0} if event == "explicit delay" else {}))
        await asyncio.sleep(1)
        await s.cluster.stop_bookie("b1")
        await asyncio.sleep(5)
        if event == "audit":
            await op.do(manual.trigger_audit(op.driver))
        elif event == "second loss":
            await s.cluster.stop_bookie("b2")
        await asyncio.sleep(20)
        assert ("b1" in names_in(s, closed)) == (event in ("returns", "stays away"))
        if event == "returns":
            await s.start("b1")
            await asyncio.sleep(45)
            await s.append(idle)
            assert (names_in(s, closed), await op.marked()) == (set(BOOKIES), [])
        elif event != "second loss":
            await until(lambda: "b1" not in names_in(s, closed) | names_in(s, idle))

    monkeypatch.delitem(QUICK, "bookieRestartGracePeriodSec")  # use the default
    play(scenario, bookies=5)
