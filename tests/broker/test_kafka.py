"""The broker beside Apache Kafka: the differential test, and the manual's recipe for MirrorMaker 2."""

import asyncio
import re
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import confluent_kafka as ck
import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from bookkeeper.runtime.ports import free_port
from bookkeeper.testing import EmbeddedCluster
from tests.support.waiting import wait_until

from . import java
from .differential.compare import KAFKA_SETTINGS, OUR_SETTINGS, Comparison
from .differential.consumer_groups import send_heartbeats
from .differential.fetch_sessions import fetch_in_sessions
from .differential.leader_epochs import watch_epochs
from .differential.merging import opened_namespace
from .differential.permitted import PERMITTED
from .differential.steps import Step, generate
from .java.server import kafka_server

DOCS = Path(__file__).parents[2] / "docs"


def test_the_manual_lists_every_permitted_difference():
    section = (DOCS / "reference/kafka-differences.md").read_text()
    assert {row for row, *_ in PERMITTED} <= set(re.findall(r"^\| (.+?) \|", section, re.MULTILINE))


@pytest.mark.interop
@pytest.mark.parametrize(("version", "sequences"), [(java.NEWEST, 40), ("3.9.1", 20)])
def test_the_broker_responds_as_kafka_does(tmp_path, version, sequences):
    async def compare(comparison):
        await comparison.prepare()
        async with opened_namespace(ours.uri) as namespace:
            await comparison.merge_in(namespace)
            for seed in range(sequences):
                assert not (report := await comparison.check(seed)), report
        for seed in range(0 if comparison.kafka_3 else 10):
            await comparison.check_histories(fetch_in_sessions, seed)
        for seed in range(0 if comparison.kafka_3 else 20):
            await comparison.check_histories(send_heartbeats, seed)
        assert comparison.counts["merged segments"]
        assert comparison.counts["ended early"] < sequences / 2

    with (
        kafka_server(tmp_path, KAFKA_SETTINGS, version) as kafka,
        EmbeddedCluster(1, brokers=1, broker_settings=OUR_SETTINGS) as ours,
    ):
        asyncio.run(compare(Comparison(ours.bootstrap_servers, kafka)))


@pytest.mark.interop
@pytest.mark.long
def test_the_same_changes_raise_a_leader_epoch_as_in_kafka(tmp_path):
    with EmbeddedCluster(1, brokers=2, broker_settings=OUR_SETTINGS) as cluster:
        first = cluster.bootstrap_servers.partition(",")[0]
        ours = asyncio.run(watch_epochs(first, 2, lambda: cluster.stop_broker(1)))
    settings = KAFKA_SETTINGS | {"broker.session.timeout.ms": 15_000}
    options = {"settings": settings, "version": java.NEWEST, "controller": f"127.0.0.1:{free_port()}"}
    (tmp_path / "second").mkdir()
    with kafka_server(tmp_path, **options) as first, ExitStack() as second:
        second.enter_context(kafka_server(tmp_path / "second", node_id=2, **options))
        kafkas = asyncio.run(watch_epochs(first, 2, second.close))
    assert ours == kafkas == [{(False, 0)}] * 3 + [{(False, 0), (True, 1)}]


async def test_a_sequence_is_shrunk_to_the_steps_that_cause_its_difference():
    """A broker with a lower limit stands in for Kafka."""
    stricter = OUR_SETTINGS | {"offset.metadata.max.bytes": 3}
    topics = [{"name": "@t", "partitions": [{"committed_metadata": "note"}]}]
    commit = Step("OffsetCommit", 8, {"group_id": "@h", "topics": topics})
    with (
        EmbeddedCluster(1, brokers=1, broker_settings=OUR_SETTINGS) as ours,
        EmbeddedCluster(1, brokers=1, broker_settings=stricter) as other,
    ):
        comparison = Comparison(ours.bootstrap_servers, other.bootstrap_servers)
        await comparison.prepare()
        comparison.kafka_3 = False
        [create], harmless = generate(0, comparison.versions, 0), Step("ListGroups", 4, {})
        steps = [harmless, create, harmless, harmless, commit, harmless]
        found = await comparison.run(steps)
        assert found.kind == ("OffsetCommit", "request", "error_code", 0, 12)
        assert await comparison.shrink(steps, found) == ([create, commit], found)


def eventually(condition, what):
    """librdkafka does not retry every call while a coordinator is loading."""

    def holds():
        with suppress(ck.KafkaException):
            return condition()

    wait_until(holds, what, 300)


def mirror_maker(directory, kafka, servers):
    """Start it with the manual's file, and shorter intervals."""
    recipe = re.search(r"```properties\n(clusters=.*?)```", (DOCS / "operate/from-kafka.md").read_text(), re.DOTALL)[1]
    recipe = recipe.replace("kafka1:9092", kafka).replace("broker1:9092", servers)
    for task in ("sync.topic.configs", "sync.group.offsets", "emit.checkpoints", "refresh.groups", "refresh.topics"):
        recipe += f"kafka->bookkeeper.{task}.interval.seconds=2\n"
    (directory / "mm2.properties").write_text(recipe + "offset-syncs.topic.replication.factor=1\n")
    return subprocess.Popen(java.command("org.apache.kafka.connect.mirror.MirrorMaker", directory / "mm2.properties"))


@pytest.mark.interop
def test_mirror_maker_copies_topics_configurations_and_offsets(tmp_path, servers):
    def retention():
        [described] = target.describe_configs([ConfigResource("topic", "orders")]).values()
        return described.result()["retention.ms"].value

    def offset():
        [listed] = target.list_consumer_group_offsets([ck.ConsumerGroupTopicPartitions("billing")]).values()
        return sum(each.offset for each in listed.result().topic_partitions)

    values = [bytes(1_045_000), *(b"%d" % number for number in range(299))]
    single = {f"transaction.state.log.{key}": 1 for key in ("replication.factor", "min.isr", "num.partitions")}
    with kafka_server(tmp_path, single) as kafka:
        source, target = (AdminClient({"bootstrap.servers": each}) for each in (kafka, servers))
        source.create_topics([NewTopic("orders", 3, config={"retention.ms": "86400000"})])["orders"].result()
        producer = ck.Producer({"bootstrap.servers": kafka, "message.max.bytes": 1_048_000, "enable.idempotence": True})
        aborting = ck.Producer({"bootstrap.servers": kafka, "transactional.id": "aborting"})
        aborting.init_transactions(300)
        aborting.begin_transaction()
        aborting.produce("orders", b"aborted", partition=0)
        assert aborting.flush(300) == 0
        aborting.abort_transaction(300)
        for value in values:
            producer.produce("orders", value, partition=0)
        assert producer.flush(300) == 0
        billing = ck.Consumer({"bootstrap.servers": kafka, "group.id": "billing"})
        end = [ck.TopicPartition("orders", 0, 300)]
        eventually(lambda: billing.commit(offsets=end, asynchronous=False), "the commit")
        billing.close()
        with mirror_maker(tmp_path, kafka, servers) as process:
            try:
                eventually(lambda: "orders" in target.list_topics().topics, "the topic")
                reader = ck.Consumer({"bootstrap.servers": servers, "group.id": "check"})
                reader.assign([ck.TopicPartition("orders", 0, 0)])
                assert [message.value() for message in reader.consume(len(values), 300)] == values
                reader.close()
                assert (len(target.list_topics().topics["orders"].partitions), retention()) == (3, "86400000")
                longer = [ConfigEntry("retention.ms", "2592000000", incremental_operation=AlterConfigOpType.SET)]
                source.incremental_alter_configs([ConfigResource("topic", "orders", incremental_configs=longer)])
                eventually(lambda: retention() == "2592000000", "the new retention")
                eventually(lambda: 0 < offset() <= 300, "the group's offset")
            finally:
                process.kill()
