"""Placement and repair follow the cluster as it is now, not as it once was."""

import asyncio

import pytest

from bookkeeper.autorecovery import daemon
from bookkeeper.client.placement import bookie_watcher
from bookkeeper.client.placement.resolver import DNSToSwitchMapping
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.metadata.stores.records.store import PERMANENT, Table
from bookkeeper.types import BookieId

from .healing import QUICK, closed_ledgers, healers, names_in
from .scenario import play, power_off
from .test_placement import Halves, adheres, in_the_west
from .test_placement import healers as rack_aware_healers

HALVES = {"reppDnsResolverClass": f"{Halves.__module__}:Halves"}


class ByAddress(DNSToSwitchMapping):
    async def resolve(self, names):
        return [f"/rack-of-{name}" for name in names]


@pytest.mark.parametrize("restart_is_seen", [True, False])
def test_a_bookie_that_moves_is_located_again(restart_is_seen):
    async def scenario(s):
        placement = (await s.connect("w", reppDnsResolverClass=f"{__name__}:ByAddress")).context.placement
        assert placement.location("b1:3181") == "/rack-of-b1"
        s.world.addresses["b1"] = "elsewhere"
        if restart_is_seen:
            await s.cluster.stop_bookie("b1")
            await s.start("b1")
        await asyncio.sleep(1 if restart_is_seen else bookie_watcher.PREPARE_AGAIN_SECONDS + 1)
        assert placement.location("b1:3181") == "/rack-of-elsewhere"

    play(scenario)


def test_repair_keeps_the_racks_of_a_bookie_that_it_never_saw():
    async def scenario(s):
        bk = await s.connect("w", **HALVES)
        ledgers = [await s.create(bk, 4, 2, 2) for _ in range(16)]
        for writer in ledgers:
            await s.append(writer, 4)
            await s.on("w", writer.close())
        assert sum("b1" in names_in(s, each) for each in ledgers) > 4
        await s.cluster.stop_bookie("b1")
        await rack_aware_healers(s, "h")
        await s.until(lambda: not any("b1" in names_in(s, each) for each in ledgers))
        assert all(adheres(s, each) for each in ledgers)

    play(scenario, bookies=8)


def test_doctor_counts_the_ledgers_that_could_be_placed_better():
    async def scenario(s):
        ledgers = await in_the_west(s, 1)
        ledgers += await closed_ledgers(s, 1, ensemble=3, write=2, ack=2)  # two racks cannot satisfy this shape
        for settings, expected in ((HALVES, [each.id for each in ledgers[:3]]), ({}, [])):
            bk = await s.connect("d", **settings)
            snapshot = await s.on("d", inspect_cluster(bk))
            assert snapshot.ledgers.misplaced.examples == expected

    play(scenario, bookies=8)


async def replace_machines(s, *names):
    """Stop bookies that store no entries, as when their machines are retired. Their cookies remain."""
    for name in names:
        await s.cluster.stop_bookie(name)


def test_departed_bookies_do_not_look_like_a_partition():
    async def scenario(s):
        await replace_machines(s, "b5", "b6", "b7")
        ledgers = await closed_ledgers(s, 6)
        await healers(s, "h")
        await asyncio.sleep(5)
        await power_off(s, "b1")
        await s.until(lambda: not any("b1" in names_in(s, each) for each in ledgers))

    play(scenario, bookies=7)


@pytest.mark.parametrize("when", ["before the auditor", "under the auditor"])
def test_a_departed_bookie_does_not_cut_the_recovery_delay_short(when):
    async def scenario(s):
        await s.cluster.stop_bookie("b5")
        ledgers = await closed_ledgers(s, 6)
        if when == "under the auditor":
            await s.start("b5")
            await healers(s, "h", lostBookieRecoveryDelay=60)
            await asyncio.sleep(5)
            await replace_machines(s, "b5", "b1")
        else:
            await replace_machines(s, "b1")
            await healers(s, "h", lostBookieRecoveryDelay=60)
        await asyncio.sleep(50)
        assert any("b1" in names_in(s, each) for each in ledgers)
        assert not s.cluster.store.records(Table.MARKS)
        await s.until(lambda: not any("b1" in names_in(s, each) for each in ledgers))

    play(scenario, bookies=5)


def snapshot_with_sessions(s):
    return {topic: list(s.cluster.store.records(topic).values()) for topic in Table}


def restore_with_sessions(s, snapshot):
    """Restore a snapshot as the tools of ZooKeeper and etcd do, so that running processes keep their sessions."""

    def restore(tx):
        for topic, records in snapshot.items():
            tx.clear(topic)
            for record in records:
                if record.session == PERMANENT or store.is_live(record.session):
                    tx.put(topic, record.key, record.data, session=record.session)

    store = s.cluster.store
    listener, store.on_change = store.on_change, None
    store.transact(restore)
    store.on_change = listener
    s.metadata.restored(s.cluster.store)


def test_a_restored_store_gets_the_present_mode_of_a_bookie():
    async def scenario(s):
        async def set_mode(change):
            change("a test", manual=True)

        state, records = s.cluster.bookies["b1"].state, s.cluster.store.records
        await s.on("b1", set_mode(state.to_read_only))
        await asyncio.sleep(3)
        snapshot = snapshot_with_sessions(s)
        await s.on("b1", set_mode(state.to_writable))
        await asyncio.sleep(3)
        restore_with_sessions(s, snapshot)
        assert "b1:3181" in records(Table.READ_ONLY)
        await s.until(lambda: "b1:3181" in records(Table.AVAILABLE) and "b1:3181" not in records(Table.READ_ONLY))

    play(scenario)


def test_locks_that_return_with_a_restored_store_do_not_stop_repair():
    async def scenario(s):
        await s.cluster.stop_bookie("b4")
        ledgers = await closed_ledgers(s, 3)
        sessions = []

        async def autorecovery():
            runtime, config = s.cluster.client_runtime("h"), ServerConfiguration.from_mapping(QUICK)
            while True:
                async with s.cluster.client(runtime) as client:
                    sessions.append(driver := s.cluster.driver("h"))
                    await daemon.AutoRecovery(runtime, config, BookieId("h:0"), driver, client).run_until_restore()

        s.begin("h", autorecovery())
        await s.cluster.stop_bookie("b1")
        await s.until(lambda: len(s.cluster.store.records(Table.MARKS)) == 3)
        await s.start("b4")
        s.cluster.machine("b4").stall(2)  # so that the copies to it wait, with their locks
        await s.until(lambda: len(s.cluster.store.records(Table.LOCKS)) == 3)
        snapshot = snapshot_with_sessions(s)
        await s.until(lambda: not s.cluster.store.records(Table.MARKS))
        await asyncio.sleep(30)
        assert len(sessions) == 1
        restore_with_sessions(s, snapshot)
        assert all("b1" in names_in(s, each) for each in ledgers)
        await s.until(lambda: not any("b1" in names_in(s, each) for each in ledgers))
        assert len(sessions) == 2

    play(scenario, bookies=4)
