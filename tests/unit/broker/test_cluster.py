"""Several brokers (spec broker §6), and a restore of their metadata (spec broker §3.3)."""

import asyncio
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.cluster.assignment import assign
from bookkeeper.broker.errors import Code
from bookkeeper.errors import ConfigurationError
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.groups import read_groups
from bookkeeper.topics.members import read_brokers
from bookkeeper.topics.offsets import group_lag, group_progress
from bookkeeper.topics.topic import Topic
from tests.simulator.workloads.broker.client import produce_request, produce_result
from tests.simulator.workloads.streams.base import namespace_on
from tests.simulator.world.cluster import STORE

from .rig import CLIENT, batch_of, simulated


def spread(leaders, brokers):
    counts = Counter(leaders)
    assert counts.keys() <= brokers
    return max(counts[each] for each in brokers) - min(counts[each] for each in brokers)


@given(st.lists(st.integers(1, 9), min_size=1), st.lists(st.sets(st.integers(1, 6), min_size=1), max_size=4))
def test_partitions_are_spread_evenly_and_stay_once_they_are(sizes, memberships):
    topics = {f"t{n}": Topic(f"t{n}", "", size, (-1,) * size) for n, size in enumerate(sizes)}
    for brokers in memberships:
        topics = assign(topics, brokers)
        assert all(spread(topic.leaders, brokers) <= 1 for topic in topics.values())
        assert spread([leader for topic in topics.values() for leader in topic.leaders], brokers) <= 1
        assert assign(topics, brokers) == topics


def test_only_the_partitions_of_a_dead_or_new_broker_move():
    before = assign({"t": Topic("t", "", 1000, (-1,) * 1000)}, {1, 2, 3})
    for brokers in ({1, 3}, {1, 2, 3, 4}):
        moves = zip(before["t"].leaders, assign(before, brokers)["t"].leaders, strict=True)
        assert all(old == new or old not in brokers or new == 4 for old, new in moves)


@simulated(brokers=3)
async def test_a_clean_stop_hands_over_at_once_and_a_returning_broker_gets_its_share(k):
    async def leaders():
        return sorted(Counter(each["leader_id"] for each in (await k.metadata())["partitions"]).values())

    await k.create(partitions=6)
    for partition in range(6):
        await k.send(b"a", partition=partition)
    assert await leaders() == [2, 2, 2]
    started = k.sim.world.loop.time()
    await k.brokers.stop("k1")  # the controller
    assert [await k.send(b"b", partition=partition) for partition in range(6)] == [1] * 6
    assert k.sim.world.loop.time() - started < 2, "sessions last three virtual seconds"
    assert await leaders() == [3, 3]
    await k.brokers.start()
    await asyncio.sleep(0.5)
    assert (await leaders(), list(await read_brokers(k.ns))) == ([2, 2, 2], [2, 3, 1])
    assert [await k.values(partition=partition) for partition in range(6)] == [[b"a", b"b"]] * 6


@pytest.mark.parametrize("fault", ["paused", "cut off"])
@simulated(brokers=2)
async def test_a_deposed_broker_acknowledges_nothing_and_resets_no_consumer(k, fault):
    await k.create()
    await k.send(b"a")
    old = await k.leader()
    producing, fetching = [await k.client.new_connection(k.brokers.address(old)) for _ in range(2)]
    if fault == "paused":
        k.sim.cluster.machine(old).pause(10)
    else:
        k.sim.cut(old, STORE)
    await asyncio.sleep(4)
    k.client = k.brokers.client("client", timeout=1)
    assert await k.send(b"b", b"c") == 1
    if fault == "cut off":  # it resets the connections that it had
        await producing.closed.wait()
        producing, fetching = [await k.client.new_connection(k.brokers.address(old)) for _ in range(2)]
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "fetch_offset": 3, "partition_max_bytes": 99}]}]
    fetched = fetching.send("Fetch", topics=wanted)
    produced = produce_result(await producing.send("Produce", **produce_request("t", 0, batch_of(b"stale"))))
    assert produced["error_code"] in (Code.NOT_LEADER_OR_FOLLOWER, Code.REQUEST_TIMED_OUT)
    assert (await fetched)["responses"][0]["partitions"][0]["error_code"] != Code.OFFSET_OUT_OF_RANGE
    k.sim.world.heal()
    await k.sim.until(lambda: k.brokers.running[old].cluster.active)
    assert await k.values() == [b"a", b"b", b"c"]


@pytest.mark.parametrize("api", ["OffsetForLeaderEpoch", "ListOffsets", "DeleteRecords"])
@simulated(brokers=2)
async def test_a_broker_without_its_registration_refuses_without_waiting_for_the_store(k, api):
    await k.create(), await k.send(b"a")
    old = await k.leader()
    first = await k.client.new_connection(k.brokers.address(old))
    k.sim.cut(old, STORE)
    await first.closed.wait()
    connection = await k.client.new_connection(k.brokers.address(old))
    async with asyncio.timeout(0.2):  # simulated time
        response = await connection.send(api, topics=[{"topic": "t", "name": "t", "partitions": [{}]}])
    assert response["topics"][0]["partitions"][0]["error_code"] == Code.NOT_LEADER_OR_FOLLOWER


@simulated(brokers=2)
async def test_a_broker_that_receives_nothing_sends_its_clients_away(k):
    await k.create()
    await k.send(b"a")
    deaf = await k.leader()
    [other] = set(k.brokers.running) - {deaf}
    waiting, unaffected = [await k.client.new_connection(k.brokers.address(name)) for name in (deaf, other)]
    for source in (STORE, CLIENT):
        k.sim.mute(source, deaf)
    with pytest.raises(ConnectionError):
        await asyncio.wait_for(waiting.send("Produce", **produce_request("t", 0, batch_of(b"b"))), 10)
    assert not unaffected.closed.is_set()
    k.sim.mute(CLIENT, deaf, False)
    later = await k.client.new_connection(k.brokers.address(deaf))
    await asyncio.sleep(5)
    refused = produce_result(await later.send("Produce", **produce_request("t", 0, batch_of(b"c"))))
    assert refused["error_code"] == Code.NOT_LEADER_OR_FOLLOWER


@simulated(node_id=5)
async def test_node_ids_are_unique_and_a_restart_keeps_its_own(k):
    other = Broker(await namespace_on(k.sim, "other"), BrokerConfiguration.from_mapping({"node.id": 5}))
    with pytest.raises(ConfigurationError, match="belongs to the broker at k1:9092"):
        await k.sim.on("other", other.start())
    await k.create()
    await k.send(b"a")
    k.brokers.kill("k1", power_off=True)
    await k.brokers.start()
    assert (list(await read_brokers(k.ns)), await k.values()) == ([5], [b"a"])


@simulated()
async def test_after_a_restore_consumers_resume_at_the_first_reused_offset(k, monkeypatch):
    await k.create(segment_bytes=1024)
    await k.send(bytes(600), bytes(600))
    await k.commit(1)
    await asyncio.sleep(0.5)
    snapshot = k.sim.cluster.snapshot_metadata()
    await k.send(bytes(1200))  # into the segment that the backup knows
    await k.send(b"lost", b"lost")
    await k.commit(5)
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_SEGMENTS", 0)
    await asyncio.sleep(65)  # the group log is compacted after the backup
    assert len((await k.ns.info("__consumer_offsets/0")).segments) > 1
    k.brokers.kill("k1")
    k.sim.cluster.restore_metadata(snapshot)
    await asyncio.sleep(5)
    await k.restart()
    epoch = (await k.metadata())["partitions"][0]["leader_epoch"]
    assert (epoch > 0, await k.offset(), await k.committed()) == (True, 3, 3)
    assert await k.send(b"new", b"new", b"new") == 3
    await asyncio.sleep(0.2)
    assert await k.committed() == 3
    assert (await group_lag(k.ns, (await read_groups(k.ns))["g"]))["t", 0].lag == 3
    rows = await group_progress(k.ns, (await read_groups(k.ns))["g"])
    assert [row.partition for row in rows] == list(range((await Topics(k.ns).stored())["t"].partitions))

    wanted = {"partition": 0, "current_leader_epoch": 0, "fetch_offset": 5, "partition_max_bytes": 99}
    fetched = await k.call("Fetch", topics=[{"topic": "t", "partitions": [wanted]}])
    assert fetched["responses"][0]["partitions"][0]["error_code"] == Code.FENCED_LEADER_EPOCH
    partitions = [{"partition": 0, "current_leader_epoch": epoch, "leader_epoch": each} for each in (0, epoch)]
    ends = await k.call("OffsetForLeaderEpoch", topics=[{"topic": "t", "partitions": partitions}])
    assert [each["end_offset"] for each in ends["topics"][0]["partitions"]] == [3, 6]


@simulated(brokers=3)
async def test_an_address_keeps_its_node_id_and_a_new_one_gets_another(k):
    for name in ("k1", "k2", "k3"):
        await k.brokers.stop(name)
    await k.brokers.start("k4", "k3", "k1", "k2")
    assert {node.id: node.address for node in (await read_brokers(k.ns)).values()} == {
        number: f"k{number}:9092" for number in (1, 2, 3, 4)
    }


async def move_id_counter(k):
    """As a bookie does that starts late after a restore."""
    await k.ns.client._driver.unwrapped.restores.skip_ids(0)


@simulated(brokers=2)
async def test_all_brokers_follow_a_moved_id_counter_and_no_group_is_set_back(k):
    await k.create(partitions=2), await k.commit(0)
    await move_id_counter(k)
    await k.send(b"a", b"b")
    await asyncio.sleep(0.5)
    await k.commit(2)
    [epoch] = {broker.cluster.epoch for broker in k.brokers.running.values()}
    await k.restart()
    assert (await k.metadata())["partitions"][0]["leader_epoch"] >= epoch > 1
    assert await k.committed() == 2


@simulated()
async def test_a_broker_at_a_new_address_leads_the_partitions_once_it_has_started(k):
    await k.create()
    await k.brokers.stop("k1")
    await k.brokers.start("k2")
    assert k.brokers.running["k2"].cluster.topics["t"].leaders == (2,)


@simulated(brokers=2)
async def test_a_commit_without_an_epoch_is_not_set_back_if_its_coordinator_has_missed_a_rise(k):
    await k.create(), await k.commit(0)
    await move_id_counter(k)
    async with k.ns.open_writer("t/0") as writer:  # no broker has opened the partition
        await writer.append_batch([b"a", b"b"])
    assert {broker.cluster.epoch for broker in k.brokers.running.values()} == {0}
    await k.commit(2)
    await k.restart()
    assert await k.committed() == 2


@simulated()
async def test_a_commit_without_an_epoch_succeeds_during_a_short_outage_of_the_metadata_store(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.cluster.epochs.CATCH_UP_SECONDS", 0.2)
    await k.create(), await k.commit(0)
    k.sim.cut("k1", STORE)
    assert not (await k.client.commit("g", "t", 0, 1))["error_code"]
