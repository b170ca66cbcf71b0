"""Seeded sequences of transactional requests, and what a client can observe after each.

Offsets are not compared, because only Kafka's end markers take some.
"""

import asyncio
import random

from bookkeeper.broker.errors import Code
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.simulation.workloads.broker.client import KafkaClient, KafkaRecord
from bookkeeper.simulation.workloads.broker.transactional import TransactionalProducer

APIS = {
    "AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn", "ListTransactions", "DescribeTransactions",
    "DescribeProducers",
}  # fmt: skip

SINGLE_KAFKA = {f"transaction.state.log.{key}": 1 for key in ("replication.factor", "min.isr", "num.partitions")}
ACTIONS = [
    "add",
    "write",
    "write",
    "write",
    "produce",
    "offset",
    "commit",
    "commit",
    "abort",
    "replace",
    "bump",
    "unknown",
]


async def observe(address, seed, length=25):
    rng, topic, results = random.Random(seed), f"transactions{seed}", []
    host, _, port = address.rpartition(":")
    client = KafkaClient(RealRuntime(), [(host, int(port))], 300)
    await client.call(
        None, "CreateTopics", topics=[{"name": topic, "num_partitions": 2, "replication_factor": 1}], timeout_ms=300_000
    )
    for partition in range(2):
        while (await client.retry(lambda at=partition: client.list_offset(topic, at)))["error_code"]:
            await asyncio.sleep(0.1)
    producers = [TransactionalProducer(client, f"{topic}-{each}", 1000) for each in "aab"]
    await client.retry(lambda: client.call(None, "FindCoordinator", key=topic, key_type=1))
    for each in producers:
        assert await each.initialise(600_000) is Code.NONE
    for number in range(length):
        index, action = rng.choice([0, 1, 1, 2, 2]), rng.choice(ACTIONS)
        code = await act(producers[index], action, topic, rng.randrange(2), number)
        results.append((index, action, code.name, *await state(client, topic, producers[1:])))
    client.reset()
    return results


async def act(producer, action, topic, partition, number):
    if action in ("add", "write", "unknown"):
        code = await producer.add(topic, partition, *[7] * (action == "unknown"))
        if code or action != "write":
            return code
    if action in ("write", "produce"):
        return await producer.produce(topic, partition, [KafkaRecord(b"%d" % number)])
    if action == "offset":
        return await producer.send_offset(topic, topic, number)
    if action in ("commit", "abort"):
        return await producer.end(action == "commit")
    if action == "replace":
        producer.producer_id = producer.epoch = -1
    return await producer.initialise(600_000)


async def state(client, topic, producers):
    names, ids = [each.name for each in producers], [each.producer_id for each in producers]
    while True:
        described = (await client.call(None, "DescribeTransactions", transactional_ids=names))["transaction_states"]
        if "Prepare" not in str(described):
            break
        await asyncio.sleep(0.01)
    states = [
        (
            e["transaction_state"],
            e["producer_epoch"],
            [sorted(t["partitions"]) for t in e["topics"] if t["topic"] == topic],
        )
        for e in described
    ]
    listed = await client.call(None, "ListTransactions", state_filters=["Ongoing", "?"], producer_id_filters=ids)
    found = await client.call(None, "DescribeProducers", topics=[{"name": topic, "partition_indexes": [0]}])
    active = [
        each
        for each in found["topics"][0]["partitions"][0]["active_producers"]
        if each["current_txn_start_offset"] >= 0
    ]
    ends, offsets = [], []
    for client.read_committed in (False, True):
        ends.append((await client.list_offset(topic, 0))["offset"])
        offset = await client.retry(lambda: client.committed(topic, topic, 0))
        offsets.append((offset["error_code"], offset["committed_offset"]))
    ongoing = sorted(each["transactional_id"] for each in listed["transaction_states"])
    sequences = sorted((ids.index(each["producer_id"]), each["last_sequence"]) for each in active)
    return states, ongoing, listed["unknown_state_filters"], sequences, ends[0] == ends[1], offsets
