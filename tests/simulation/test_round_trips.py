"""Counts the sequential round trips of operations on three nodes, in a simulation where only the network takes time.

Each node has a bookie, a broker and an etcd member. A count is the mean over the three choices of etcd's leader.
"""

import asyncio
from functools import partial
from itertools import product
from statistics import mean

import pytest

from bookkeeper import WritePolicy
from bookkeeper.metadata.cluster_state.format_level import mark_new_cluster
from bookkeeper.topics.upgrade import upgrade_namespace
from tests.simulation.on_etcd import MEMBERS, play
from tests.simulator.workloads.broker.brokers import SimulatedBrokers
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch
from tests.simulator.workloads.broker.transactional import TransactionalProducer
from tests.simulator.workloads.streams.base import namespace_on
from tests.simulator.world.options import NetworkOptions, WorkerOptions, WorldOptions

ROUND_TRIP = 0.02
OPTIONS = WorldOptions(NetworkOptions(ROUND_TRIP / 2, 0, 0, 0, 0), workers=WorkerOptions(1e-6, 0, 0, 0))
RECORDS = [KafkaRecord(b"x")]
BROKER = SimulatedBrokers.address("k1")
"""For administration. Its etcd member leads in one of the three counts."""


class Nodes:
    async def start(self, s):
        self.s, self.brokers = s, SimulatedBrokers(s, 3, {"tail.cache.bytes": 0})
        for number, (one, other) in product("123", ("bk", "kb")):
            s.world.link(one + number, other + number).latency = 1e-6
        self.namespace, self.client = await namespace_on(s, "app"), self.brokers.client("app")
        await mark_new_cluster(self.namespace.client.context.driver.unwrapped)
        await upgrade_namespace(self.namespace)
        await self.brokers.start()
        await self.client.call(
            None, "CreateTopics", topics=[{"name": "t", "num_partitions": 3, "replication_factor": -1}]
        )
        await self.produce()

    async def produce(self, records=RECORDS):
        assert not (await self.client.retry(lambda: self.client.produce("t", 0, encode_batch(records))))["error_code"]

    async def count(self, work):
        began = self.s.world.loop.time()
        await work
        return (self.s.world.loop.time() - began) / ROUND_TRIP


async def transaction(nodes):
    async def transact():
        assert not await producer.add("t", 0, 1, 2)
        assert not any(await asyncio.gather(*(producer.produce("t", n, RECORDS) for n in range(3))))
        assert not await producer.end(True)

    producer = TransactionalProducer(nodes.client, "x")
    assert not await producer.initialise()
    await transact()
    return mean([await nodes.count(transact()) for _ in range(3)])


async def takeover(nodes):
    await (await nodes.namespace.open_writer("t/0")).close()
    return await nodes.count(nodes.produce())


async def roll(nodes):
    async with nodes.namespace.open_writer(f"roll-{nodes.s.etcd.leader}", create=True) as writer:
        await writer.append(b"x")
        return await nodes.count(writer.roll()) + await nodes.count(writer.append(b"x"))


async def slowest_append_during_a_roll(nodes):
    policy = WritePolicy(roll_age=20 * ROUND_TRIP)
    async with nodes.namespace.open_writer(f"busy-{nodes.s.etcd.leader}", create=True, policy=policy) as writer:
        await writer.append(b"x")
        counts = []
        while writer.core.open_segment.metadata.number == 1:
            counts.append(await nodes.count(writer.append(b"x")))
        return max(counts)


async def seek(nodes):
    async def fetch(offset):
        assert offset in (await nodes.client.fetch("t", 0, offset, size=1000))["records"]

    rng = nodes.s.world.rng_for("seek")
    await asyncio.gather(*(nodes.produce(RECORDS * rng.randint(5, 15)) for _ in range(300)))
    end = (await nodes.client.list_offset("t", 0))["offset"]
    await fetch(0)
    return mean([await nodes.count(fetch(rng.randrange(end))) for _ in range(10)])


async def create_topic(nodes):
    topic = {"name": f"new-{nodes.s.etcd.leader}", "num_partitions": 3, "replication_factor": -1}
    count = await nodes.count(nodes.client.call(BROKER, "CreateTopics", topics=[topic]))
    assert (await nodes.namespace.topics.get(topic["name"])).partitions == 3
    return count


async def delete_topic(nodes):
    await create_topic(nodes)
    name, client = f"new-{nodes.s.etcd.leader}", nodes.client
    for index in range(3):
        assert not (await client.retry(partial(client.produce, name, index, encode_batch(RECORDS))))["error_code"]
    count = await nodes.count(client.call(BROKER, "DeleteTopics", topic_names=[name]))
    assert not await nodes.namespace.exists(f"{name}/0")
    return count


async def create_on_first_use(nodes):
    async def create():
        response = await nodes.client.call(BROKER, "Metadata", topics=topics, allow_auto_topic_creation=True)
        assert [each["partitions"][0]["error_code"] for each in response["topics"]] == [0] * 24

    topics = [{"name": f"used-{nodes.s.etcd.leader}-{number}"} for number in range(24)]
    return await nodes.count(create())


async def failover(nodes, moved=48):
    """Kill a broker, and store a record in each of its partitions once the other one leads them."""

    async def led_by_victim():
        topic = await nodes.namespace.topics.get("large")
        return [index for index, leader in enumerate(topic.leaders) if leader == victim]

    async def store(name):
        data = [{"index": index, "records": [encode_batch(RECORDS)]} for index in moving]
        body = {"acks": -1, "topic_data": [{"name": "large", "partition_data": data}]}
        [topic] = (await nodes.client.call(nodes.brokers.address(name), "Produce", **body))["responses"]
        assert not any(each["error_code"] for each in topic["partition_responses"])

    await nodes.brokers.stop("k3")
    large = {"name": "large", "num_partitions": 2 * moved, "replication_factor": -1}
    await nodes.client.call(nodes.brokers.address("k2"), "CreateTopics", topics=[large])
    victim = nodes.brokers.running["k2"].cluster.node_id
    moving = await led_by_victim()
    await store("k2")
    nodes.brokers.kill("k2")
    while await led_by_victim():
        await asyncio.sleep(1)
    await asyncio.sleep(10 * ROUND_TRIP)  # until the survivor knows it too
    assert len(moving) == moved
    return await nodes.count(store("k1"))


def round_trips(operation, seed=1, leaders=MEMBERS):
    async def scenario(s):
        nodes, counts = Nodes(), []
        await nodes.start(s)
        for leader in leaders:
            s.etcd.elect(leader)
            counts.append(await operation(nodes))
        return mean(counts)

    return play(lambda s: s.on("app", scenario(s)), seed=seed, bookies=3, options=OPTIONS)


@pytest.mark.parametrize(
    ("operation", "limit"),
    [
        (transaction, 12),
        (takeover, 27),
        (roll, 24),
        (slowest_append_during_a_roll, 11),
        (seek, 5),
        (create_topic, 15),
        (delete_topic, 30),
        (create_on_first_use, 40),
    ],
)
def test_an_operation_stays_within_its_round_trips(operation, limit):
    assert round_trips(operation) <= limit


@pytest.mark.long
def test_a_takeover_of_48_partitions_stays_within_its_round_trips():
    assert round_trips(failover, leaders=MEMBERS[:1]) <= 60
