"""Creating, changing and deleting topics (spec broker §2)."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper import Codec, RetentionMode, RetentionPolicy, StreamPolicy
from bookkeeper.broker.errors import Code
from bookkeeper.errors import StreamConflictError
from bookkeeper.streams.ledgers import StreamLedgers
from bookkeeper.topics import catalog, topic_list
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.changes import TopicChanges
from bookkeeper.topics.errors import TopicExistsError
from bookkeeper.topics.offsets import partition_offsets
from bookkeeper.topics.topic import State, Topic
from tests.simulator.workloads.simulation import Died
from tests.simulator.workloads.streams.base import namespace_on

from .rig import simulated


async def configs_of(k, name="t", kind=2):
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": None}
    [result] = (await k.call("DescribeConfigs", resources=[resource]))["results"]
    return {each["name"]: each["value"] for each in result["configs"]}


async def alter(k, operation, name, value=None, topic="t"):
    configs = [{"name": name, "config_operation": operation, "value": value}]
    resources = [{"resource_type": 2, "resource_name": topic, "configs": configs}]
    return Code((await k.call("IncrementalAlterConfigs", resources=resources))["responses"][0]["error_code"])


@simulated()
async def test_invalid_topics_are_refused(k, monkeypatch):
    await k.ns.create("stream")
    await k.create()
    refusals = [
        *((Code.INVALID_TOPIC_EXCEPTION, k.create(name)) for name in ("", ".x", "a/b", "\u00fc", "x" * 250, "a\n")),
        (Code.INVALID_TOPIC_EXCEPTION, k.create("__consumer_offsets")),
        *((Code.TOPIC_ALREADY_EXISTS, k.create(name)) for name in ("t", "stream")),
        *((Code.INVALID_PARTITIONS, k.create("x", count)) for count in (0, -2, 2**31 - 1)),
        (Code.POLICY_VIOLATION, k.create("x", catalog.MAX_PARTITIONS)),
        *((Code.INVALID_CONFIG, k.create("x", retention_ms=value)) for value in ("", "-2", "1h", 2**63)),
        (Code.INVALID_CONFIG, k.create("x", retention_hours=1)),
        (Code.INVALID_CONFIG, k.create("x", cleanup_policy="none")),
    ]
    for code, creating in refusals:
        result = await creating
        assert (Code(result["error_code"]), bool(result["error_message"])) == (code, True)
    topic = {"name": "checked", "num_partitions": 1, "replication_factor": 3}
    assert not (await k.call("CreateTopics", topics=[topic], validate_only=True))["topics"][0]["error_code"]
    monkeypatch.setattr(topic_list, "MAX_RECORD_BYTES", 100)
    assert (await k.metadata("x", create=True))["error_code"] == Code.POLICY_VIOLATION
    assert [topic.name for topic in await k.topics.list()] == ["stream", "t"]
    assert not (await k.call("DeleteTopics", topic_names=["t"]))["responses"][0]["error_code"]


@simulated(brokers=2, num_partitions=3)
async def test_topics_are_created_on_first_use_once_and_can_grow(k):
    assert (await k.metadata())["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION
    calls = (k.client.call(k.brokers.address(name), "Metadata", topics=[{"name": "t"}]) for name in ("k1", "k2"))
    first, second = (response["topics"][0] for response in await asyncio.gather(*calls))
    assert (first, len(first["partitions"])) == (second, 3)
    by_id = await k.call(
        "Metadata", topics=[{"name": None, "topic_id": each} for each in (first["topic_id"], b"x" * 16)]
    )
    assert [(each["name"], each["error_code"]) for each in by_id["topics"]] == [("t", 0), (None, Code.UNKNOWN_TOPIC_ID)]
    await alter(k, 0, "retention.ms", "5000000")
    for count, code in ((3, Code.INVALID_PARTITIONS), (5, Code.NONE)):
        grown = await k.call("CreatePartitions", topics=[{"name": "t", "count": count, "assignments": None}])
        assert grown["results"][0]["error_code"] == code
    assert await k.send(b"new", partition=4) == 0
    policy = await k.ns.policy("t/4")
    assert (policy.codec, policy.retention.max_age) == (Codec.KV1, 5000)
    await asyncio.sleep(0.2)
    assert await partition_offsets(k.ns, await k.topics.get("t")) == [(0, 0)] * 4 + [(0, 1)]


@simulated()
async def test_configurations_change_only_the_policy_groups_that_they_name(k):
    retention = RetentionPolicy(RetentionMode.AUTO, max_age=60)
    await k.ns.create("t")
    await k.ns.set_policy(StreamPolicy(retention), "t")
    assert (await configs_of(k))["retention.ms"] == "60000"
    assert await alter(k, 0, "segment.ms", "5000") is await alter(k, 0, "min.insync.replicas", "2") is Code.NONE
    policy = await k.ns.policy("t")
    assert (policy.retention, policy.write.roll_age, policy.codec) == (retention, 5, None)
    await k.ns.set_policy(replace(policy, codec=Codec.KV1), "t")
    assert await alter(k, 2, "cleanup.policy", "compact") is await alter(k, 3, "cleanup.policy", "delete") is Code.NONE
    assert ((await k.topics.get("t")).compacted, (await k.ns.policy("t")).retention) == (True, RetentionPolicy())
    assert await alter(k, 2, "cleanup.policy", "none") is await alter(k, 2, "retention.ms", "1") is Code.INVALID_CONFIG
    resource = {"resource_type": 2, "resource_name": "t", "configs": [{"name": "max.message.bytes", "value": "100"}]}
    await k.call("AlterConfigs", resources=[resource])
    configs = await configs_of(k)
    assert [configs[name] for name in ("cleanup.policy", "segment.ms", "retention.ms")] == ["delete", "604800000", "-1"]
    assert await k.send(bytes(100)) == "MESSAGE_TOO_LARGE"
    assert await alter(k, 0, "retention.ms", "1", topic="missing") is Code.UNKNOWN_TOPIC_OR_PARTITION
    assert (await configs_of(k, "1", kind=4))["listeners"] == "PLAINTEXT://k1:9092"


@pytest.mark.parametrize("natively", [False, True])
@simulated(brokers=2)
async def test_a_topic_that_is_created_again_has_a_new_id_and_no_offsets(k, natively):
    ids = []
    for value in (b"old", b"new"):
        await (k.ns.create("t") if natively else k.create())
        ids.append((await k.metadata())["topic_id"])
        assert (await k.committed(), await k.send(value), await k.values()) == (-1, 0, [value])
        await k.commit(1)
        await (k.ns.delete("t") if natively else k.call("DeleteTopics", topic_names=["t"]))
        assert [name async for name in k.ns.list(recursive=True)] == ["__consumer_offsets/0"]
    assert ids[0] != ids[1]
    assert (await k.metadata())["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION


@simulated()
async def test_the_controller_finishes_an_interrupted_creation_and_deletion(k):
    async def interrupt(operation, state):
        task = k.sim.begin("tool", operation(Topics(await namespace_on(k.sim, "tool"))))
        while (topic := (await k.topics.stored()).get("t")) is None or topic.state != state:
            pass
        k.sim.cluster.machine("tool").kill()
        with pytest.raises(Died):
            await k.sim.wait(task)

    await interrupt(lambda topics: topics.create("t", 3), "changing")
    assert (await k.metadata())["error_code"] == Code.LEADER_NOT_AVAILABLE
    assert await k.send(b"a", partition=2) == 0
    await interrupt(lambda topics: topics.delete("t"), "deleting")
    assert "being deleted" in (await k.create())["error_message"]
    await asyncio.sleep(25)  # the controller must see the state at both ends of a round of 10 s
    assert (await k.topics.stored(), [name async for name in k.ns.list(recursive=True)]) == ({}, [])


@pytest.mark.parametrize("operation", ["delete", "configure"])
@simulated()
async def test_a_paused_operation_does_not_touch_a_later_topic(k, operation):
    await k.create()
    tool = Topics(await namespace_on(k.sim, "tool"))
    work = tool.delete("t") if operation == "delete" else tool.configure("t", lambda _: {"retention.ms": "1"})
    owner, step = (tool._deletions, "_delete_chunk") if operation == "delete" else (tool._changes, "_prepare_rest")
    original, paused = getattr(owner, step), asyncio.Event()

    async def late(*arguments):
        await paused.wait()
        return await original(*arguments)

    setattr(owner, step, late)
    task = k.sim.begin("tool", work)
    await asyncio.sleep(1)
    await k.call("DeleteTopics", topic_names=["t"])
    await k.create()
    await k.send(b"survives")
    paused.set()
    await k.sim.wait(task)
    assert (await k.values(), (await k.ns.policy("t/0")).retention) == ([b"survives"], None)


@simulated()
async def test_a_topic_with_a_native_subscriber_is_deleted_once_it_has_left(k):
    await k.create()
    async with k.ns.open_reader("t/0", subscriber="s"):
        assert not (await k.call("DeleteTopics", topic_names=["t"]))["responses"][0]["error_code"]
        assert (await k.metadata())["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION
        assert await k.ns.exists("t/0")
    await asyncio.sleep(25)
    assert not await k.ns.exists("t/0")


@simulated()
async def test_a_listing_adopts_a_limited_number_of_streams(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.apis.topics.MAX_LISTED_STREAMS", 2)
    for name in "abcd":
        await k.ns.create(name)
    for expected in ("ab", "abd"):
        assert [topic["name"] for topic in (await k.call("Metadata", topics=None))["topics"]] == list(expected)
        await k.metadata("d")


@simulated(delete_topic_enable=False, auto_create_topics_enable=False)
async def test_creation_on_first_use_and_deletion_can_be_disabled(k):
    assert (await k.metadata(create=True))["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION
    await k.create()
    assert (await k.call("DeleteTopics", topic_names=["t"]))["responses"][0][
        "error_code"
    ] == Code.TOPIC_DELETION_DISABLED


async def write_natively(k, stream):
    async with k.ns.open_writer(stream, create=True) as writer:
        await writer.append(b"native")


@simulated()
async def test_a_topic_takes_over_no_stream_that_has_records(k):
    await write_natively(k, "t/2")
    refused = await k.create(partitions=3, retention_ms=1)
    assert (refused["error_code"], "t/2" in refused["error_message"]) == (Code.TOPIC_ALREADY_EXISTS, True)
    assert not (await k.create(partitions=2, retention_ms=1))["error_code"]
    with pytest.raises(TopicExistsError, match="t/2"):
        await k.topics.add_partitions("t", 4)
    await k.topics.delete("t")
    assert ([name async for name in k.ns.list("t")], await k.ns.policy("t/2")) == (["t/2"], StreamPolicy())


@pytest.mark.parametrize("growing", [False, True])
@pytest.mark.parametrize("deleting", [False, True])
@simulated()
async def test_an_interrupted_operation_spares_a_stream_that_got_records_meanwhile(k, growing, deleting):
    """Releases up to 0.6.0 list the change first, and create the streams afterwards."""
    topic = Topic("t", "1" * 32, 0, (), {"retention.ms": "1"})
    if growing:
        await k.create(retention_ms=1)
        topic = await k.topics.get("t")
    leaders = (*topic.leaders, -1, -1, -1)[:3]
    await k.topics.update(lambda _: {"t": replace(topic, leaders=leaders, state=State.CHANGING)})
    await write_natively(k, "t/2")
    await (k.topics.delete("t") if deleting else asyncio.sleep(25))
    left = [(len(topic.leaders), topic.state) for topic in (await k.topics.stored()).values()]
    assert left == [(1, "ready")] * (growing and not deleting)
    assert (await k.ns.count("t/2"), await k.ns.policy("t/2")) == (1, StreamPolicy())


@simulated()
async def test_a_growth_records_the_end_of_all_acknowledged_records(k):
    await k.create()
    for total in 2, 3:
        await k.send(b"a")
        topic = await k.topics.add_partitions("t", total)
    assert await k.topics.growths.of(topic) == [[1], [2, 0]]
    assert (await k.topics.growths.read()).growths == [(topic.id, [1]), (topic.id, [2, 0])]


@simulated()
async def test_a_delayed_deletion_spares_a_new_stream_of_the_same_name(k):
    await write_natively(k, "t")
    tool = Topics(k.ns)
    tool._finish_deletion = lambda topic: k.ns.delete(topic.name)
    await tool.delete("t")
    await write_natively(k, "t")
    await k.topics.finish("t")
    assert await k.values() == [b"native"]


@simulated(brokers=2)
async def test_topics_show_the_replicas_that_were_declared(k):
    async def replicas(name):
        [partition] = (await k.metadata(name))["partitions"]
        assert partition["isr_nodes"] == partition["replica_nodes"]
        assert partition["leader_id"] == partition["replica_nodes"][0]
        return len(partition["replica_nodes"])

    await k.call("CreateTopics", topics=[{"name": "t", "num_partitions": 1, "replication_factor": 3}])
    await k.create("undeclared", min_insync_replicas=2)
    await k.restart()
    assert (await replicas("t"), await replicas("undeclared")) == (3, 2)
    await k.call("AlterPartitionReassignments", topics=[{"name": "t", "partitions": [{"replicas": [2]}]}])
    assert (await replicas("t"), (await k.ns.policy("t/0")).replication) == (1, None)
    await k.send(bytes(5000))
    described = await k.client.call(await k.client.leader("t", 0), "DescribeLogDirs", topics=None)
    assert 5000 < described["results"][0]["topics"][0]["partitions"][0]["partition_size"] < 5200


@simulated()
async def test_log_dirs_cover_every_entry_of_a_repeated_topic(k):
    await k.call("CreateTopics", topics=[{"name": "twice", "num_partitions": 3, "replication_factor": 1}])
    wanted = [{"topic": "twice", "partitions": [0, 1]}, {"topic": "twice", "partitions": [1, 2]}]
    described = await k.call("DescribeLogDirs", topics=wanted)
    [topic] = described["results"][0]["topics"]
    assert [partition["partition_index"] for partition in topic["partitions"]] == [0, 1, 2]


@simulated()
async def test_the_size_of_a_completed_segment_is_read_once(k, monkeypatch):
    async def size():
        described = await k.call("DescribeLogDirs", topics=None)
        return described["results"][0]["topics"][0]["partitions"][0]["partition_size"] // 10_000

    async def counted(ledgers, ledger_id, read=StreamLedgers.size):
        reads.append(ledger_id)
        return await read(ledgers, ledger_id)

    await k.create(segment_ms=1000)
    for _ in range(5):
        await k.send(bytes(10_000))
        await asyncio.sleep(3)
    reads = []
    monkeypatch.setattr(StreamLedgers, "size", counted)
    assert ([await size(), await size()], len(reads)) == ([5, 5], 5)
    await k.send(bytes(10_000))
    await asyncio.sleep(3)
    assert (await size(), len(reads)) == (6, 6)
    await k.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"offset": 4}]}])
    await asyncio.sleep(1)
    assert (await size(), len(reads)) == (2, 6)


@simulated()
async def test_changing_a_topic_needs_no_new_segment(k):
    await k.create()
    await k.send(b"a")
    await k.sim.cluster.stop_bookie("b1")
    k.sim.cluster.format_bookie("b1")  # without its cookie, not even a degraded segment can be created
    assert await alter(k, 0, "segment.ms", "1000") is await alter(k, 1, "of.a.newer.kafka") is Code.NONE
    await k.topics.add_partitions("t", 2)
    await asyncio.sleep(3)
    assert await k.send(b"b") == 1
    assert len((await k.ns.info("t/0")).segments) == 1


@simulated()
async def test_an_interrupted_creation_keeps_the_replication_factor(k, monkeypatch):
    async def fail(*_):
        raise StreamConflictError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(TopicChanges, "_make_ready", fail)
        await k.call("CreateTopics", topics=[{"name": "t", "num_partitions": 1, "replication_factor": 3}])
    await asyncio.sleep(30)
    assert len((await k.metadata())["partitions"][0]["replica_nodes"]) == 3


@simulated()
async def test_concurrent_creations_keep_all_replication_factors(k):
    topics = await asyncio.gather(*(Topics(k.ns).create(f"t{n}", replication_factor=3) for n in range(16)))
    assert await k.topics.factors.read() == {topic.id: 3 for topic in topics}


@pytest.mark.parametrize(
    ("name", "default", "other", "invalid"),
    [
        ("max.decompressed.message.bytes", "2147483639", "9000000", "0"),
        ("remote.copy.lag.ms", "0", "-1", "-2"),
        ("remote.copy.lag.bytes", "-1", "0", "-2"),
        ("errors.deadletterqueue.group.enable", "false", "true", "1"),
    ],
)
@simulated()
async def test_configurations_of_kafka_4_4_are_stored_and_reset(k, name, default, other, invalid):
    await k.create(**{name: default})
    assert [await alter(k, 0, name, value) for value in (other, invalid)] == [Code.NONE, Code.INVALID_CONFIG]
    assert (await configs_of(k))[name] == other
    await alter(k, 1, name)
    assert name not in await configs_of(k)
