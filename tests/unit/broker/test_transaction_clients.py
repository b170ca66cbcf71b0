"""What Kafka's clients and Flink need of transactions, beyond their outcomes."""

import asyncio

import pytest

from bookkeeper.broker.cluster.controller import Controller
from bookkeeper.broker.errors import Code
from bookkeeper.topics.partition_writer import GroupLogWriter
from tests.simulator.workloads.broker.client import KafkaRecord
from tests.simulator.workloads.broker.transactional import TransactionalProducer

from .rig import CLIENT, simulated


async def with_open_transaction(k, name="p"):
    producer = TransactionalProducer(k.brokers.client(CLIENT), name)
    assert not await producer.initialise()
    assert not await producer.add("t", 0)
    assert not await producer.produce("t", 0, [KafkaRecord(name.encode())])
    return producer


@pytest.mark.parametrize(("version", "code"), [(3, Code.INVALID_TXN_STATE), (4, Code.TRANSACTION_ABORTABLE)])
@simulated()
async def test_offsets_of_a_group_that_was_not_added_let_a_newer_client_abort(k, version, code):
    await k.create()
    producer, topics = await with_open_transaction(k), [{"name": "t", "partitions": [{"committed_offset": 1}]}]
    response = await k.call("TxnOffsetCommit", version, group_id="g", topics=topics, **producer.identity)
    assert response["topics"][0]["partitions"][0]["error_code"] == code


@simulated()
async def test_a_commit_is_readable_after_the_last_broker_has_stopped(k, monkeypatch):
    async def slow_commit(writer, operation, commit=GroupLogWriter.commit):
        await asyncio.sleep(0.3)
        return await commit(writer, operation)

    await k.create()
    producer = await with_open_transaction(k)
    monkeypatch.setattr(GroupLogWriter, "commit", slow_commit)
    assert not await producer.end(True)
    await k.brokers.stop(*k.brokers.running)
    assert await k.ns.count("t/0") == 1


@simulated(brokers=2, offsets_topic_num_partitions=2)
async def test_listing_transactions_fails_while_a_log_has_no_coordinator(k, monkeypatch):
    """Flink aborts the transactions in this list, so one that is missing blocks consumers until its timeout."""
    assigning = asyncio.Event()

    async def delayed(cluster, assign=Controller.assign_leaders):
        await assigning.wait()
        await assign(cluster)

    await k.create()
    names = [(await with_open_transaction(k, f"flink-{number}")).name for number in range(10, 30)]
    assert 0 < len((await k.call("ListTransactions"))["transaction_states"]) < len(names)
    monkeypatch.setattr(Controller, "assign_leaders", delayed)
    await k.restart()
    await k.brokers.stop(max(k.brokers.running))
    assert (await k.call("ListTransactions"))["error_code"] == Code.COORDINATOR_LOAD_IN_PROGRESS
    assigning.set()
    listed = await k.client.retry(lambda: k.call("ListTransactions"))
    assert sorted(each["transactional_id"] for each in listed["transaction_states"]) == names
