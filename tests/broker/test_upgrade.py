"""Brokers of earlier releases are upgraded one at a time under a running producer and consumer."""

import asyncio
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager

import confluent_kafka as ck
import pytest

import bookkeeper
from bookkeeper.broker.errors import Code
from bookkeeper.metadata.cluster_state.format_level import raise_format_level
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.errors import OldBrokerError
from bookkeeper.topics.members import LEVEL, read_brokers
from tests.chaos.process import until
from tests.long.process import ROOT
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord, encode_batch
from tests.simulator.workloads.broker.members import Member
from tests.support.formats import forget_format_level

from .kills import COMMAND, Program

PARTITIONS = 4
GROUPS = "abcdefgh"
"""One for each coordinator."""


class Upgrade:
    def __init__(self, stack, directory, uri, namespace):
        self.stack, self.directory, self.uri, self.namespace = stack, directory, uri, namespace
        self.addresses = [("127.0.0.1", free_port()) for _ in range(2)]
        self.brokers, self.rounds = {}, 0
        self.client = KafkaClient(RealRuntime(), self.addresses)
        servers = {"bootstrap.servers": ",".join(f"{host}:{port}" for host, port in self.addresses), "log_level": 0}
        servers["reconnect.backoff.max.ms"] = 500
        self.producer = ck.Producer(servers | {"enable.idempotence": True})
        self.consumer = ck.Consumer(servers | {"group.id": "reader", "enable.auto.commit": False})
        stack.callback(self.consumer.close)
        stack.callback(self.client.reset)

    async def start(self, index, release):
        if index in self.brokers:
            await self.brokers[index].stop()
        source = ["env", f"PYTHONPATH={self.directory / 'src'}"] * (release == "old")
        command = *source, *COMMAND, "broker", "-u", self.uri, "--port", self.addresses[index][1]
        command += "-X", "log.retention.check.interval.ms=1000"
        self.brokers[index] = broker = Program(self.directory / f"{release}{index}.log", *command, ready="bootstrap.")
        self.stack.push_async_callback(broker.kill)
        await broker.start()

    async def run_old(self, *words):
        source = f"PYTHONPATH={self.directory / 'src'}"
        program = Program(self.directory / f"{words[0]}.log", "env", source, *COMMAND, *words, "-u", self.uri)
        self.stack.push_async_callback(program.kill)
        await program.start()
        return await program.exit_code(), program.output()

    async def create(self, index, name, configs):
        topic = {"name": name, "num_partitions": PARTITIONS, "replication_factor": 3, "configs": listed(configs)}
        [result] = (await self.client.call(self.addresses[index], "CreateTopics", topics=[topic]))["topics"]
        assert not result["error_code"], result

    async def configure(self, index, name, configs):
        resources = [{"resource_type": 2, "resource_name": name, "configs": listed(configs)}]
        [result] = (await self.client.call(self.addresses[index], "AlterConfigs", resources=resources))["responses"]
        assert not result["error_code"], result

    async def send_large(self, partition):
        batch = encode_batch([KafkaRecord(bytes(2_000_000))])
        return (await self.client.retry(lambda: self.client.produce("new", partition, batch)))["error_code"]

    async def check(self, levels):
        """Each address has its node id, both brokers lead, and records and commits continue."""

        async def balanced():
            return set((await Topics(self.namespace).get("old")).leaders) == {1, 2}

        nodes, client, number = await read_brokers(self.namespace), self.client, self.rounds
        assert [(nodes[each].endpoints["PLAINTEXT"], nodes[each].level) for each in (1, 2)] == [
            *zip(self.addresses, levels, strict=True)
        ]
        await until(balanced, "both brokers to lead")
        for partition in range(PARTITIONS):
            self.producer.produce("old", b"%d" % number, partition=partition)
        assert await asyncio.to_thread(self.producer.flush, 300) == 0
        messages = await asyncio.to_thread(self.consumer.consume, PARTITIONS, 300)
        assert [(each.offset(), each.value()) for each in messages] == [(number, b"%d" % number)] * PARTITIONS
        for group in GROUPS:
            found = await client.retry(lambda group=group: client.committed(group, "old", 0))
            assert found["committed_offset"] == number - 1
            assert not (await client.retry(lambda group=group: client.commit(group, "old", 0, number)))["error_code"]
        self.rounds += 1


def listed(configs):
    return [{"name": name, "value": str(value)} for name, value in configs.items()]


@asynccontextmanager
async def old_brokers(tmp_path, commit, format_level=0):
    await asyncio.to_thread(
        subprocess.run, f"git archive {commit} src | tar x -C '{tmp_path}'", shell=True, cwd=ROOT, check=True
    )
    async with AsyncExitStack() as stack:
        uri = stack.enter_context(EmbeddedCluster(3)).uri
        client = await stack.enter_async_context(bookkeeper.connect(uri))
        await forget_format_level(client)
        if format_level:
            store = client.context.driver
            await raise_format_level(store.tree, await store.cluster_directory(), format_level)
        namespace = await stack.enter_async_context(bookkeeper.open_namespace("/streams", client=client, create=True))
        upgrade = Upgrade(stack, tmp_path, uri, namespace)
        await upgrade.start(0, "old"), await upgrade.start(1, "old")
        await upgrade.create(0, "old", {"retention.bytes": 10**6})
        upgrade.consumer.assign([ck.TopicPartition("old", partition, 0) for partition in range(PARTITIONS)])
        yield upgrade
    assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]


@pytest.mark.long
async def test_epochs_and_members_survive_brokers_of_release_0_6_0_that_come_and_go(tmp_path):
    async def leaders(index=0):
        response = await upgrade.client.call(upgrade.addresses[index], "Metadata", topics=[{"name": "old"}])
        return [(each["leader_id"], each["leader_epoch"]) for each in response["topics"][0]["partitions"]]

    async def agree():
        return await leaders(0) == await leaders(1)

    async with old_brokers(tmp_path, "163ea8e2", format_level=2) as upgrade:
        await upgrade.check(levels := [4, 4])
        members = [Member(upgrade.client, f"new-{each}", "m", subscribed_topic_names=["old"]) for each in GROUPS]
        before = await leaders()
        for step, (index, release) in enumerate(
            [(0, "new"), (1, "new"), (0, "old"), (1, "old"), (1, "new"), (0, "new")]
        ):
            await upgrade.start(index, release)
            levels[index] = LEVEL if release == "new" else 4
            await upgrade.check(levels)
            await until(agree, "the brokers to agree")
            pairs = zip(before, before := await leaders(), strict=True)
            assert all(new == old or new[1] > old[1] for old, new in pairs)
            for member in members:  # each release loads what the other has stored
                member.fields["rack_id"], member.owned = f"rack-{step}", member.assigned
                response = await upgrade.client.retry(member.heartbeat)
                assert (response["error_code"], len(member.assigned)) == (Code.NONE, PARTITIONS)
            if levels == [LEVEL, LEVEL]:
                await upgrade.create(0, f"other-{step}", {})
                assert await leaders() == before


@pytest.mark.long
async def test_epochs_rise_once_the_last_broker_of_release_0_4_0_is_upgraded(tmp_path):
    async with old_brokers(tmp_path, "54a07ed4") as upgrade:
        await upgrade.check(levels := [2, 2])
        epochs = []
        for index, release in ((0, "new"), (1, "old"), (1, "new"), (0, "new"), (1, "new")):
            await upgrade.start(index, release)
            levels[index] = LEVEL if release == "new" else 2
            await upgrade.check(levels)
            [topic] = (await upgrade.client.call(None, "Metadata", topics=[{"name": "old"}]))["topics"]
            epochs.append(topic["partitions"][0]["leader_epoch"])
        assert epochs[0] == epochs[1] <= epochs[2] < epochs[3] < epochs[4]
        assert (await upgrade.run_old("topic", "info", "old"))[0] == 0
        code, output = await upgrade.run_old("broker", "--port", free_port())
        assert (code, "upgrade if a newer release" in output) == (1, True), output
        await upgrade.check(levels)


@pytest.mark.long
async def test_brokers_of_both_releases_share_topics_and_groups(tmp_path):
    async with old_brokers(tmp_path, "f29ce39a") as upgrade:
        namespace = upgrade.namespace
        await upgrade.check([0, 0])

        await upgrade.start(0, "new")  # the controller is old
        await upgrade.check([LEVEL, 0])
        await upgrade.create(0, "new", {"retention.bytes": 10**9, "remote.log.copy.disable": "false"})
        await upgrade.configure(1, "new", {"max.message.bytes": 3_000_000})
        await upgrade.create(0, "table", {"cleanup.policy": "compact"})
        with pytest.raises(OldBrokerError):
            await Topics(namespace).enable_compaction([table := await Topics(namespace).get("table")])
        await upgrade.start(1, "old")  # the controller is new
        await upgrade.check([LEVEL, 0])
        assert {await upgrade.send_large(partition) for partition in range(PARTITIONS)} == {Code.MESSAGE_TOO_LARGE}

        await upgrade.start(1, "new")
        await upgrade.check([LEVEL, LEVEL])
        assert {await upgrade.send_large(partition) for partition in range(PARTITIONS)} == {Code.NONE}
        [topic] = (await upgrade.client.call(None, "Metadata", topics=[{"name": "new"}]))["topics"]
        assert len(topic["partitions"][0]["replica_nodes"]) == 3

        async def converted():
            policies = [await namespace.policy(f"old/{partition}") for partition in range(PARTITIONS)]
            return {policy.retention.keep_bytes for policy in policies} == {10**6}

        await until(converted, "the stored size limit to follow Kafka's rule")

        await Topics(namespace).enable_compaction([table])
        code, output = await upgrade.run_old("broker", "--port", free_port())
        assert (code, "needs-a-release-after-0.2.0" in output) == (1, True)
        await upgrade.check([LEVEL, LEVEL])
