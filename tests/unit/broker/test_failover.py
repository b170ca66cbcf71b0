"""Leader epochs, and how clients learn of a new leader (spec broker §3.3, §6.1)."""

import asyncio
import json
from dataclasses import replace

import pytest
from kafka.protocol.consumer import FetchResponse
from kafka.protocol.producer import ProduceResponse

from bookkeeper.broker.errors import Code
from tests.simulator.workloads.broker.client import produce_request, produce_result

from .rig import batch_of, simulated
from .test_restored_transactions import back_up, lose_store


async def epoch(k):
    await asyncio.sleep(1)
    return (await k.metadata())["partitions"][0]["leader_epoch"]


async def move_leader(k):
    await k.brokers.stop(name := await k.leader())
    await asyncio.sleep(1)
    await k.brokers.start(name)


async def end_of_epoch(k, number):
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "leader_epoch": number}]}]
    response = await k.client.call(k.brokers.address(await k.leader()), "OffsetForLeaderEpoch", topics=wanted)
    return response["topics"][0]["partitions"][0]["end_offset"]


async def leaders(k):
    """Return each partition's leader and epoch, on which all brokers must agree."""
    await asyncio.sleep(15)
    views = []
    for name in k.brokers.running:
        [topic] = (await k.client.call(k.brokers.address(name), "Metadata", topics=[{"name": "t"}]))["topics"]
        views.append([(each["leader_id"], each["leader_epoch"]) for each in topic["partitions"]])
    assert all(view == views[0] for view in views)
    return views[0]


def renumbered(before, after):
    """Check that no epoch has fallen or got a second leader. Return how many rose although their leader stayed."""
    pairs = [*zip(before, after, strict=False)]
    assert all(new == old or new[1] > old[1] for old, new in pairs), (before, after)
    return sum(new != old and new[0] == old[0] for old, new in pairs)


@simulated(brokers=3)
async def test_a_partition_keeps_its_epoch_while_it_keeps_its_leader(k):
    async def kill():
        k.brokers.kill("k1")

    await k.create(partitions=12)
    before = first = await leaders(k)
    for step in (
        lambda: k.create("other"),
        lambda: k.topics.add_partitions("t", 15),
        lambda: k.configure(retention_ms=10**9),
        lambda: k.topics.delete("other"),
        kill,
        k.brokers.start,
    ):
        await step()
        assert renumbered(before, before := await leaders(k)) == 0
    assert 0 < sum(old == new for old, new in zip(first, before, strict=False)) < 12


@simulated(brokers=2)
async def test_no_epoch_falls_when_the_record_of_release_0_6_0_gets_its_floor(k):
    """That release announced the assignment epoch for every partition."""
    await k.create(partitions=6)
    for name in list(k.brokers.running):
        k.brokers.kill(name)
        k.sim.cluster.expire_session(name)
    path = f"{k.ns.path}/.kafka/epoch"
    await k.ns.context.tree.write(path, b'{"v": 2, "rows": {"epoch": 0, "assignment": 40}}')
    await k.restart()
    assert min(epoch for _, epoch in await leaders(k)) >= 40
    assert json.loads((await k.ns.context.tree.get(path)).data)["rows"]["floor"] == 40


@simulated(brokers=2)
async def test_no_epoch_falls_when_a_tool_of_release_0_6_0_drops_the_stored_ones(k):
    await k.create(partitions=4), await k.create("other")
    before = await leaders(k)
    await k.topics.update(lambda topics: {"t": replace(topics["t"], leader_epochs=())})
    renumbered(before, before := await leaders(k))
    await k.create("third")
    assert await leaders(k) == before


@simulated(brokers=2)
async def test_a_restore_raises_the_epoch_of_every_partition(k):
    await k.create(partitions=4), await k.send(b"a")
    backup = await back_up(k)
    await move_leader(k)
    before = await leaders(k)
    await lose_store(k, backup)
    after = await leaders(k)
    assert min(epoch for _, epoch in after) > max(epoch for _, epoch in before)
    for (_, number), code in (before[0], Code.FENCED_LEADER_EPOCH), (after[0], Code.NONE):
        wanted = [{"name": "t", "partitions": [{"timestamp": -1, "current_leader_epoch": number}]}]
        response = await k.client.call(k.brokers.address(await k.leader()), "ListOffsets", topics=wanted)
        assert response["topics"][0]["partitions"][0]["error_code"] == code
    await k.create("other")
    assert await leaders(k) == after


@pytest.mark.parametrize("stopped", [True, False])
@simulated(brokers=2)
async def test_the_epoch_rises_with_each_leader_and_across_a_restore(k, stopped):
    await k.create(), await k.send(b"a")
    epochs, snapshot = [await epoch(k)], k.sim.cluster.snapshot_metadata()
    for _ in range(5):
        await move_leader(k), await k.send(b"b")
        epochs.append(await epoch(k))
    for name in k.brokers.names * stopped:
        k.brokers.kill(name)
    k.sim.cluster.restore_metadata(snapshot)
    await asyncio.sleep(15)
    await k.brokers.start()
    epochs.append(await epoch(k))
    assert epochs == sorted(set(epochs))


@simulated(brokers=2)
async def test_a_change_of_leader_rewinds_no_group_or_consumer(k):
    await k.create(), await k.send(b"a", b"b")
    for committed in (-1, 0, await epoch(k)):
        partitions = [{"committed_offset": 2, "committed_leader_epoch": committed}]
        await k.commit(0)
        await k.client.to_group("OffsetCommit", "g", topics=[{"name": "t", "partitions": partitions}])
        await move_leader(k)
        end = await k.send(b"c") + 1
        assert (await k.committed(), await end_of_epoch(k, max(committed, 0))) == (2, end)


@simulated()
async def test_the_end_of_an_epoch_includes_records_that_another_leader_may_have_seen(k):
    await k.create()
    async with k.ns.open_writer("t/0") as writer:
        await writer.append(b"a")
        await asyncio.sleep(1)
        for name in k.sim.cluster.names[1:]:
            k.sim.cut("client", name)
        writer.append_nowait(b"b")
        await asyncio.sleep(0.1)
        assert (await k.offset(), await end_of_epoch(k, 0)) == (1, 2)
        k.sim.world.heal()


@simulated(brokers=2)
async def test_errors_name_the_current_leader(k):
    await k.create()
    current, leader = await epoch(k), await k.leader()
    [other] = set(k.brokers.names) - {leader}
    connection, frames = await k.client.new_connection(k.brokers.address(other)), []
    connection.data_received = frames.append
    topics = [{"topic_id": (await k.metadata())["topic_id"], "partitions": [{"partition": 0}]}]
    for name, version, kind, body in (
        ("Produce", 10, ProduceResponse, produce_request("t", 0, batch_of(b"a"))),
        ("Fetch", 16, FetchResponse, {"topics": topics}),
    ):
        frames.clear()
        connection.send(name, version, **body)
        await asyncio.sleep(1)
        response = kind.decode(b"".join(frames)[9:], version=version)
        [result] = response.responses[0].partitions if name == "Fetch" else response.responses[0].partition_responses
        [node] = response.node_endpoints
        assert (result.error_code, result.current_leader.leader_epoch) == (Code.NOT_LEADER_OR_FOLLOWER, current)
        assert (node.node_id, node.host, node.port) == (result.current_leader.leader_id, leader, 9092)


@pytest.mark.parametrize("clean", [True, False])
@simulated(brokers=2)
async def test_producers_are_sent_for_new_metadata_only_after_a_failure(k, clean):
    await k.create()
    leader = await k.leader()
    [other] = set(k.brokers.names) - {leader}
    producer, unacknowledged, java = links = [await k.client.new_connection(k.brokers.address(leader)) for _ in "abc"]
    for link, name in zip(links, ("librdkafka", "librdkafka", "apache-kafka-java"), strict=True):
        await link.send("ApiVersions", client_software_name=name)
    await unacknowledged.send("Produce", **produce_request("t", 0, batch_of(b"a"), acks=0))
    await k.brokers.stop(other) if clean else k.brokers.kill(other, power_off=True)
    responses = []
    for _ in range(100):
        responses.append(producer.send("Produce", **produce_request("t", 0, batch_of(b"b"))))
        await asyncio.sleep(0.2)
    for link in (unacknowledged, java):
        assert not produce_result(await link.send("Produce", **produce_request("t", 0, batch_of(b"c"))))["error_code"]
    codes = [produce_result(each.result())["error_code"] for each in responses if not each.exception()]
    assert (codes, codes[-1]) == (sorted(codes), Code.NONE if clean else Code.NOT_LEADER_OR_FOLLOWER)
    assert (producer.closed.is_set(), await k.offset()) == (not clean, 3 + codes.count(Code.NONE))
