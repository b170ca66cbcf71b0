"""A setting of a topic or broker has its effect, or is refused (spec broker §2.3)."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from bookkeeper import ConfigurationError, Namespace, Replication, StreamPolicy, StreamStateError
from bookkeeper.broker import BrokerConfiguration
from bookkeeper.broker.errors import Code
from bookkeeper.topics.errors import InvalidTopicConfigError
from bookkeeper.topics.producer import REFRESH_SECONDS
from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import batch_of, simulated
from .test_restored_transactions import back_up, lose_store
from .test_topics import alter, configs_of


async def create(k, factor=-1, name="t", **configs):
    given = [{"name": key.replace("_", "."), "value": str(value)} for key, value in configs.items()]
    topic = {"name": name, "num_partitions": 1, "replication_factor": factor, "configs": given}
    return Code((await k.call("CreateTopics", topics=[topic]))["topics"][0]["error_code"])


async def reassign(k, factor):
    wanted = [{"name": "t", "partitions": [{"replicas": [*range(factor)]}]}]
    response = await k.call("AlterPartitionReassignments", topics=wanted)
    return Code(response["responses"][0]["partitions"][0]["error_code"])


async def quorums(k, stream="t/0"):
    """The ensemble size and quorums of the newest segment's ledger."""
    ledger = await k.ns.client.get_ledger_metadata((await k.ns.info(stream)).segments[-1].ledger_id)
    return tuple(ledger.quorums)


async def quorums_of_next_record(k, topic="t", partition=0):
    await asyncio.sleep(0.5)  # for the leader to notice a change
    assert isinstance(await k.send(b"x", topic=topic, partition=partition), int)
    return await quorums(k, f"{topic}/{partition}")


async def shown_factor(k, name="t"):
    return len((await k.metadata(name))["partitions"][0]["replica_nodes"])


@pytest.mark.parametrize("factor", [1, 3])
@simulated()
async def test_usual_values_keep_the_default_quorums_with_a_bookie_down(k, factor):
    await k.sim.cluster.stop_bookie("b1")
    assert await create(k, factor, min_insync_replicas=2) is Code.NONE
    assert await quorums_of_next_record(k) == (3, 3, 2)


@pytest.mark.parametrize(
    ("factor", "minimum", "expected"),
    [(-1, 3, (3, 3, 3)), (4, 1, (4, 4, 2)), (5, 1, (5, 5, 3)), (5, 4, (5, 5, 4)), (3, 4, (4, 4, 4))],
)
@simulated(bookies=5)
async def test_higher_values_get_their_copies(k, factor, minimum, expected):
    assert await create(k, factor, min_insync_replicas=minimum) is Code.NONE
    assert await quorums_of_next_record(k) == expected
    await k.topics.add_partitions("t", 2)
    await k.restart()
    assert await quorums_of_next_record(k) == await quorums_of_next_record(k, partition=1) == expected
    assert not [name for name in await configs_of(k) if "enforced" in name]


@simulated(bookies=5)
async def test_five_copies_outlast_two_bookies_and_the_leader(k):
    await create(k, 5)
    await k.send(b"a")
    for name in "b1", "b2":
        await k.sim.cluster.stop_bookie(name)
    await k.restart()
    assert await k.send(b"b") == 1
    assert await k.values() == [b"a", b"b"]


@simulated()
async def test_no_record_is_acknowledged_with_fewer_copies_than_the_minimum(k):
    await create(k, 3, min_insync_replicas=3)
    await k.send(b"a")
    await k.sim.cluster.stop_bookie("b1")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(40):
            await k.send(b"b")
    assert await alter(k, 0, "min.insync.replicas", "2") is Code.NONE
    assert await quorums_of_next_record(k) == (3, 3, 2)


@simulated()
async def test_values_for_which_the_bookies_are_too_few_are_refused(k):
    assert await create(k, 4) is Code.INVALID_REPLICATION_FACTOR
    assert await create(k, min_insync_replicas=4) is await create(k, min_insync_replicas=99) is Code.INVALID_CONFIG
    assert await k.ns.topics.list() == []
    before = await k.ns.topics.create("t", replication_factor=3)
    assert await reassign(k, 5) is Code.INVALID_REPLICA_ASSIGNMENT
    assert await alter(k, 0, "min.insync.replicas", "4") is Code.INVALID_CONFIG
    with pytest.raises(InvalidTopicConfigError, match="factor 5 needs 5 writable bookies"):
        await k.ns.topics.alter("t", partitions=2, configs={"retention.ms": "1"}, replication_factor=5)
    after = await k.ns.topics.get("t")
    assert (after.partitions, after.configs, await shown_factor(k)) == (before.partitions, before.configs, 3)


@simulated(bookies=5)
async def test_a_leader_follows_each_change(k):
    await create(k)
    assert await quorums_of_next_record(k) == (3, 3, 2)
    assert await reassign(k, 4) is Code.NONE
    assert (await quorums_of_next_record(k), await shown_factor(k)) == ((4, 4, 2), 4)
    assert await alter(k, 0, "min.insync.replicas", "4") is Code.NONE
    assert await quorums_of_next_record(k) == (4, 4, 4)
    assert await alter(k, 1, "min.insync.replicas") is await reassign(k, 2) is Code.NONE
    assert (await quorums_of_next_record(k), await shown_factor(k)) == ((3, 3, 2), 2)
    assert await k.values() == [b"x"] * 4


@simulated(bookies=4)
async def test_writers_without_a_broker_get_the_copies_whatever_their_policy(k):
    await k.ns.topics.create("t")
    async with k.ns.topics.open_producer("t") as producer:
        await producer.send(b"a")
        await k.ns.topics.alter("t", replication_factor=4)
        await asyncio.sleep(REFRESH_SECONDS)
        await producer.send(b"b")
    assert await quorums(k) == (4, 4, 2)
    await k.ns.set_policy(replace(await k.ns.policy("t/0"), replication=Replication(2, 2, 1)), "t/0")
    assert await quorums_of_next_record(k) == (4, 4, 2)
    namespace = Namespace(k.ns.client, k.ns.context.tree, k.ns.path, Replication(1, 1, 1), "app", AsyncExitStack())
    async with namespace.open_writer("t/0") as writer:
        await writer.append(b"c")
    assert await quorums(k) == (4, 4, 2)


@simulated(bookies=4)
async def test_compacted_and_staged_records_get_the_copies(k):
    await create(k, 4, cleanup_policy="compact")
    await k.send(KafkaRecord(b"old", b"key"), KafkaRecord(b"new", b"key"))
    await k.restart()
    await k.ns.recover("t/0")
    while (survivors := (await k.ns.info("t/0")).segments[0].survivors) is None:
        await asyncio.sleep(5)  # for the leader to compact it
    assert (await k.ns.client.get_ledger_metadata(survivors.ledger_id)).write_quorum == 4
    assert (await k.ns.context.ledgers_of("t/0")).replication.write_quorum == 4


@simulated(bookies=5)
async def test_a_higher_policy_is_not_lowered(k):
    await k.ns.set_policy(StreamPolicy(replication=Replication(5, 5, 2)))
    await create(k, min_insync_replicas=3)
    assert await quorums_of_next_record(k) == (5, 5, 3)


@simulated(bookies=4, default_replication_factor=4)
async def test_the_brokers_default_factor_applies_to_the_topics_that_it_creates(k):
    await create(k)
    await k.metadata("used", create=True)
    await k.ns.topics.create("other")
    await asyncio.sleep(0.5)
    found = [(await quorums_of_next_record(k, name), await shown_factor(k, name)) for name in ("t", "used", "other")]
    assert found == [((4, 4, 2), 4), ((4, 4, 2), 4), ((3, 3, 2), 3)]


@pytest.mark.slow
@simulated(bookies=4)
async def test_a_restore_keeps_the_values_that_were_set_after_the_backup(k):
    await create(k)
    await k.send(b"a")
    backup = await back_up(k)
    await reassign(k, 4)
    await create(k, name="new", min_insync_replicas=3)
    await lose_store(k, backup)
    assert (await quorums_of_next_record(k), await shown_factor(k)) == ((4, 4, 2), 4)
    assert await quorums_of_next_record(k, "new") == (3, 3, 3)


@simulated()
async def test_a_topic_with_values_that_release_0_7_0_ignored_keeps_working(k):
    stored = {"min.insync.replicas": "5", "remote.storage.enable": "true"}
    topic = await k.topics.create("t")
    await k.topics.update(lambda topics: {"t": replace(topics["t"], configs=stored)})
    await k.topics.factors.update(AsyncMock(return_value={topic.id: 7}))
    assert await alter(k, 0, "segment.ms", "60000") is Code.NONE
    repeated = [{"name": name, "value": value} for name, value in (stored | {"retention.ms": "99999999"}).items()]
    resources = [{"resource_type": 2, "resource_name": "t", "configs": repeated}]
    assert (await k.call("AlterConfigs", resources=resources))["responses"][0]["error_code"] == Code.NONE
    await k.topics.add_partitions("t", 2)
    assert await quorums_of_next_record(k) == await quorums_of_next_record(k, partition=1) == (3, 3, 2)
    assert await alter(k, 0, "local.retention.ms", "1000") is Code.INVALID_CONFIG
    assert await alter(k, 1, "remote.storage.enable") is Code.NONE


@pytest.mark.parametrize(
    ("name", "refused", "accepted"),
    [
        ("remote.storage.enable", "TRUE", "false"),
        ("message.timestamp.difference.max.ms", "1000", str(2**63 - 1)),
        ("max.decompressed.message.bytes", "1000", "9000000"),
    ],
)
@simulated()
async def test_a_configuration_without_its_effect_is_refused(k, name, refused, accepted):
    assert await create(k, **{name: refused}) is Code.INVALID_CONFIG
    with pytest.raises(InvalidTopicConfigError, match=f"{name}=.* is not supported"):
        await k.ns.topics.create("t", configs={name: refused})
    assert await create(k, **{name: accepted}) is Code.NONE
    assert await alter(k, 0, name, refused) is Code.INVALID_CONFIG


@simulated()
async def test_compaction_is_refused_for_a_stream_that_cannot_be_compacted(k):
    async with k.ns.open_writer("t", create=True) as writer:
        await writer.append(b"without a key")
    assert await alter(k, 0, "cleanup.policy", "compact") is Code.INVALID_CONFIG
    assert (await configs_of(k))["cleanup.policy"] == "delete"


@simulated()
async def test_no_partition_is_added_while_the_end_of_another_is_unknown(k):
    await create(k)
    await k.produce(batch_of(b"a"))
    for name in "b1", "b2", "b3":
        await k.sim.cluster.stop_bookie(name)
    with pytest.raises(StreamStateError, match="the end of t/0 cannot be read"):
        await k.topics.add_partitions("t", 2)
    assert len((await k.topics.get("t")).leaders) == 1


@pytest.mark.parametrize(
    ("key", "refused", "ignored"),
    [
        ("log.retention.hours", "168", "-1"),
        ("log.retention.bytes", "1000", "-1"),
        ("log.cleanup.policy", "compact", "delete"),
        ("log.roll.hours", "1", "168"),
        ("log.cleaner.min.compaction.lag.ms", "60000", "0"),
        ("log.cleaner.delete.retention.ms", "604800000", "86400000"),
        ("log.message.timestamp.type", "LogAppendTime", "CreateTime"),
        ("min.insync.replicas", "3", "2"),
        ("offsets.topic.replication.factor", 5, 3),
        ("remote.log.storage.system.enable", "true", "false"),
        ("delete.topic.enabled", "false", ""),
        ("offsets.retention.minute", "99999", ""),
    ],
)
def test_a_broker_refuses_a_setting_whose_absence_could_lose_or_keep_data(key, refused, ignored):
    with pytest.raises(ConfigurationError, match=key):
        BrokerConfiguration.from_mapping({key: refused})
    assert BrokerConfiguration.from_mapping({key: ignored}) == BrokerConfiguration.from_mapping({})


def test_a_misspelled_setting_gets_the_remedy_of_the_intended_one():
    with pytest.raises(ConfigurationError, match=r"set retention\.ms or retention\.bytes on each topic"):
        BrokerConfiguration.from_mapping({"log.retention.hour": "1"})


def test_a_broker_ignores_kafkas_other_settings():
    keys = (
        "num.io.threads", "log.dirs", "log.segment.bytes", "log.roll.jitter.ms", "log.cleaner.threads",
        "log.local.retention.ms", "share.coordinator.state.topic.replication.factor", "auto.leader.rebalance.enable",
        "producer.id.expiration.check.interval.ms", "transaction.state.log.num.partitions", "log.roll.jitter.hours",
    )  # fmt: skip
    assert BrokerConfiguration.from_mapping(dict.fromkeys(keys, "5")) == BrokerConfiguration.from_mapping({})
