"""No caller of the etcd driver sees the stale data of a member that lags (spec metadata §12.5)."""

import asyncio
from contextlib import suppress

import pytest

from bookkeeper.errors import NoSuchRecord, RecordChanged, RecordExists, RecordNotEmpty, ServiceUnavailable
from bookkeeper.metadata.stores.etcd.store import EtcdStore
from bookkeeper.metadata.stores.identity import ClusterMismatch
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.metadata.tree import Check, Create, Delete, Write
from tests.simulation.on_etcd import MEMBERS, play
from tests.simulator.world.etcd import STALE_READ
from tests.support.metadata_stores import ledger


async def lagging_and_current(s):
    s.etcd.lagging.add("k2")
    return await s.driver("a", "k2"), await s.driver("b", "k1")


def test_stale_data_neither_refuses_nor_skips_a_write():
    async def scenario(s):
        behind, other = await lagging_and_current(s)
        await behind.tree.write("/a", b"1", await other.tree.create("/a"))
        await behind.tree.write("/a", b"3", await other.tree.write("/a", b"2"))
        await other.tree.delete("/a")
        await behind.tree.create("/a")
        await other.ledgers.create(1, ledger(1))
        await behind.ledgers.remove(1)
        await other.ledgers.create(1, ledger(1))

    play(scenario)


def test_a_stale_refusal_does_not_commit_with_its_group():
    async def scenario(s):
        behind, other = await lagging_and_current(s)
        await behind.ledgers.create(1, ledger(1))
        await other.ledgers.remove(1)
        await asyncio.gather(*(behind.ledgers.create(n, ledger(n)) for n in (1, 2)))

    play(scenario)


@pytest.mark.parametrize("size", [0, 1, 140])
@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda other: other.tree.write("/checked", b"x"), RecordChanged),
        (lambda other: other.tree.delete("/checked"), NoSuchRecord),
        (lambda other: other.close(), NoSuchRecord),
        (lambda other: other.admin.nuke(), ClusterMismatch),
    ],
)
def test_a_condition_that_holds_only_at_a_lagging_member_fails(size, change, error):
    async def scenario(s):
        behind, other = await lagging_and_current(s)
        await other.tree.create("/locks")
        lock = await other.tree.create_ephemeral("/locks", lambda _: "lock")
        checks = Check(lock.path), Check("/checked", await behind.tree.create("/checked"))
        await change(other)
        with pytest.raises(error):
            await behind.tree.commit([*checks, *(Create(f"/{n}") for n in range(size))])

    play(scenario)


def test_a_child_that_a_member_lacks_prevents_a_deletion_and_a_second_creation():
    async def scenario(s):
        behind, other = await lagging_and_current(s)
        await behind.tree.create("/a")
        await other.tree.create("/a/1")
        with pytest.raises(RecordNotEmpty):
            await behind.tree.commit([Delete("/a"), Create("/b")])
        await other.tree.create("/a/2")
        with pytest.raises(RecordExists):
            await behind.tree.create("/a/2")

    play(scenario)


def test_two_lock_nodes_of_a_client_differ_after_a_move_to_a_lagging_member():
    async def scenario(s):
        s.etcd.down = {"k3"}
        driver = await s.driver("a", "k2", "k3")
        s.etcd.down = set()
        await driver.tree.create("/locks")
        await asyncio.sleep(0.2)
        s.etcd.lagging = {"k3"}
        first = await driver.tree.create_ephemeral("/locks", lambda _: "lock")
        s.etcd.down, s.etcd.isolated = {"k2"}, {"k3"}
        s.world.loop.call_later(1, s.etcd.isolated.clear)
        assert (await driver.tree.create_ephemeral("/locks", lambda _: "lock")).path != first.path

    play(scenario)


def test_a_write_that_cannot_be_repeated_survives_a_member_that_is_cut_off():
    async def scenario(s):
        s.etcd.down = {"k3"}
        driver = await s.driver("a", "k2", "k3")
        await driver.tree.create("/a")
        s.etcd.down, s.etcd.isolated = set(), {"k2"}
        await driver.tree.delete("/a")

    play(scenario)


def test_a_write_to_a_dead_leader_is_repeated_right_after_the_election():
    async def scenario(s):
        driver = await s.driver("a", "k2", "k3")
        await asyncio.sleep(0.5)
        s.etcd.down = {"k1"}
        s.world.loop.call_later(1, s.etcd.elect, "k2")
        await asyncio.wait_for(driver.tree.create("/a"), 2)

    play(scenario)


def test_a_read_overtakes_a_slow_one_whose_outdated_list_gets_no_newer_version():
    def listed(tx):
        return tx.revision(Table.COOKIES), tx.keys(Table.COOKIES)

    async def scenario(s):
        link, other = (await s.driver("a", "k1"))._link, await s.driver("b", "k1")
        empty = await link.read("list", listed)
        version = await other.cookies.create("b:1", b"")
        s.world.link("k1", "a").latency = 2
        slow = asyncio.ensure_future(link.read("list", listed))
        await asyncio.sleep(0.5)
        s.world.link("k1", "a").latency = 0
        await other.cookies.remove("b:1", version)
        assert (await link.read("list", listed), slow.done()) == (empty, False)
        assert await slow == empty

    play(scenario)


async def contend(s):
    """Clients extend one record by compare-and-set, with versions that other clients have read, under faults."""
    rng, etcd = s.world.rng_for("test"), s.etcd
    trees = [(await s.driver(name)).tree for name in (*MEMBERS, "remote")]
    newest, acknowledged = await trees[0].create("/a"), set()

    async def read():
        nonlocal newest
        least, node = newest, await rng.choice(trees).get("/a")
        assert node.version >= least, "a read went back in time"
        newest = max(newest, node.version)
        return node

    async def extend(tokens):
        nonlocal newest
        for token in tokens:
            await asyncio.sleep(rng.random() * 0.1)
            with suppress(ServiceUnavailable):
                node = await read()
                changes = Write("/a", b"%s %d" % (node.data, token), node.version), Create(f"/a/{token}")
                try:
                    written = await rng.choice(trees).commit(changes)
                except RecordChanged:
                    assert (await read()).version != node.version, "a valid write was refused"
                else:
                    newest = max(newest, written["/a"])
                    acknowledged.add(str(token))

    clients = asyncio.gather(*(extend(range(first, 60, 3)) for first in range(3)))
    while not clients.done():
        etcd.lagging, etcd.lost_response_chance = set(rng.sample(MEMBERS, 2)), rng.choice([0, 0, 0.1])
        etcd.isolated, etcd.down = set(), set()
        rng.choice([etcd.isolated, etcd.down, set()]).add(victim := rng.choice(MEMBERS))
        await asyncio.sleep(rng.random() * 0.3)
        if victim == etcd.leader:
            etcd.elect(rng.choice([each for each in MEMBERS if each != victim]))
        await asyncio.sleep(rng.choice([0.1, 0.1, 0.3, 6]))
    await clients
    etcd.isolated, etcd.down, etcd.lost_response_chance = set(), set(), 0
    await asyncio.sleep(1)
    stored, children = (await read()).data.decode().split(), await trees[0].children("/a")
    assert set() < acknowledged <= set(stored), "an update was lost"
    assert (sorted(stored), len(stored)) == ([*children.names], children.changes), "an update was lost"
    return STALE_READ in s.world.seen


@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 100), marks=pytest.mark.long)], ids=["few", "many"])
def test_contending_clients_see_one_history(seeds):
    with_stale_reads = 0
    for seed in seeds:
        print("seed", seed)
        with_stale_reads += play(contend, seed=seed)
    assert with_stale_reads > len(seeds) / 2


def test_trusting_a_stale_snapshot_is_detected(monkeypatch):
    def trusting(self, batch, snapshot, plan=EtcdStore._plan):
        snapshot.quorum = True
        return plan(self, batch, snapshot)

    monkeypatch.setattr(EtcdStore, "_plan", trusting)
    with pytest.raises((AssertionError, NoSuchRecord), match=r"a valid write was refused|no record /a"):
        test_contending_clients_see_one_history(range(5))
