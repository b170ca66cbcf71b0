"""Compacted topics on real servers: beside Kafka, on the bookies' disks, and under Kafka Streams and Kafka Connect."""

import asyncio
import json
import random
import re
import urllib.error
import urllib.request
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

import confluent_kafka as ck
import pytest

import bookkeeper
from bookkeeper.runtime.ports import free_port
from bookkeeper.streams.catalog.compaction_ledgers import unreferenced
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.members import read_brokers
from tests.chaos.process import PATIENCE, Stuck, until
from tests.releases.operated import command
from tests.releases.test_operated_clusters import FREQUENT_COLLECTION
from tests.support.scale import scaled
from tests.support.waiting import wait_until

from . import java
from .differential.compaction import CLEANER, History
from .differential.compare import KAFKA_SETTINGS, OUR_SETTINGS, Comparison, differences
from .differential.merging import merge_eagerly, opened_namespace
from .java.server import kafka_server
from .kills import COMMAND, Program

EAGER = {"max.compaction.lag.ms": "1000", "min.cleanable.dirty.ratio": "0"}


def produce(servers, topic, records):
    producer = ck.Producer({"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 0})
    for key, value in records:
        producer.produce(topic, value, key)
    assert producer.flush(PATIENCE) == 0


def consume(servers, topic):
    settings = {"bootstrap.servers": servers, "group.id": "-", "enable.auto.commit": False, "log_level": 0}
    with closing(ck.Consumer(settings | {"enable.partition.eof": True})) as consumer:
        consumer.assign([ck.TopicPartition(topic, 0, 0)])
        records = []
        while not (message := consumer.poll(PATIENCE)).error():
            records.append((message.key(), message.value()))
        assert message.error().code() == ck.KafkaError._PARTITION_EOF
        return records


@pytest.mark.interop
def test_compaction_leaves_the_same_records_as_in_kafka(tmp_path):
    async def compare(comparison):
        await comparison.prepare()
        for seed in range(scaled(4, 16)):
            if seed == scaled(2, 8):
                async with opened_namespace(ours.uri) as namespace:
                    await merge_eagerly(namespace)
            sessions = comparison.sessions()
            async with asyncio.timeout(PATIENCE):
                results = await asyncio.gather(*(History(session, seed).run() for session in sessions))
            await asyncio.gather(*(session.close() for session in sessions))
            assert not list(differences(*results)), f"seed {seed}"

    with (
        kafka_server(tmp_path, KAFKA_SETTINGS | CLEANER) as kafka,
        EmbeddedCluster(1, brokers=1, broker_settings=OUR_SETTINGS | CLEANER) as ours,
    ):
        asyncio.run(compare(Comparison(ours.bootstrap_servers, kafka)))


@pytest.mark.long
def test_removed_values_leave_the_disks_after_the_grace_period():
    def entry_logs():
        while True:
            with suppress(FileNotFoundError):
                return b"".join(map(Path.read_bytes, directory.glob("b1/ledgers/current/*.log")))

    rng, settings = random.Random(1), FREQUENT_COLLECTION | {"logSizeLimit": 200_000}
    updates = [(b"%d" % (number % 20), rng.randbytes(1000).hex().encode()) for number in range(2000)]
    with EmbeddedCluster(1, settings=settings, brokers=1, broker_settings=CLEANER) as cluster:
        uri, servers = cluster.uri, cluster.bootstrap_servers
        directory = Path(uri.removeprefix("sqlite://")).parent
        configs = EAGER | {"cleanup.policy": "compact", "delete.retention.ms": "0"}
        command("topic", "create", "t", "-u", uri, *(f"--config={name}={value}" for name, value in configs.items()))
        produce(servers, "t", [(b"erased", b"confidential"), (b"erased", None), *updates])
        wait_until(lambda: consume(servers, "t") == updates[-20:], "only the last values are left")
        assert command("stream", "read", "t/0", "-u", uri).split() == [value.decode() for _, value in updates[-20:]]
        wait_until(lambda: len(entry_logs()) > 4_000_000, "all records are flushed")
        assert b"confidential" in entry_logs()

        command("topic", "alter", "t", "-u", uri, "--config", "file.delete.delay.ms=1000")
        wait_until(lambda: len(left := entry_logs()) < 1_000_000 and b"confidential" not in left, "the space is free")
        assert consume(servers, "t") == updates[-20:]


class Brokers:
    """Two broker processes that can be killed in the middle of a compaction."""

    def __init__(self, directory, uri, namespace, stack):
        self.directory, self.uri, self.namespace, self.stack = directory, uri, namespace, stack
        self.brokers = dict.fromkeys(f"127.0.0.1:{free_port()}" for _ in range(2))
        self.servers = ",".join(self.brokers)

    async def start(self, *settings):
        settings += "log.cleaner.backoff.ms=200", "group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=1"
        for number, address in enumerate(self.brokers):
            options = (f"-X{each}" for each in (*settings, f"listeners=PLAINTEXT://{address}"))
            words = *COMMAND, "broker", "-u", self.uri, *options
            self.brokers[address] = self.program(f"broker{number}", *words, ready="bootstrap.")
        await asyncio.gather(*(broker.start() for broker in self.brokers.values()))

    def program(self, name, *words, **options):
        self.stack.push_async_callback((program := Program(self.directory / f"{name}.log", *words, **options)).kill)
        return program

    async def compact_with_kills(self, *topics):
        """Kill both brokers in turn while they write a compacted ledger of the first topic, and let new ones finish."""
        context, catalog, drafts = self.namespace.context, Topics(self.namespace), set()
        unused_ledgers = partial(unreferenced, context.tree, context.logs.paths(f"{topics[0]}/0"))

        async def new_drafts():
            return await unused_ledgers() - drafts

        async def next_drafts():
            """On a busy machine, a compaction can finish before its broker is killed. Then cause another one."""
            for _ in range(4):
                with suppress(Stuck):
                    return await until(new_drafts, "a compaction to write a ledger", seconds=45)
                records = await asyncio.to_thread(consume, self.servers, topics[0])
                if len(records) == len(dict(records)):
                    await asyncio.to_thread(produce, self.servers, topics[0], records * 3)
            return await until(new_drafts, "a compaction to write a ledger")

        async def finished():
            contents = [await asyncio.to_thread(consume, self.servers, topic) for topic in topics]
            return all(len(records) == len(dict(records)) for records in contents) and not await unused_ledgers()

        for topic in reversed(topics):
            await catalog.configure(topic, lambda _: EAGER | {"file.delete.delay.ms": "0"})
        for _ in self.brokers:
            drafts |= await next_drafts()
            leader = (await read_brokers(self.namespace))[(await catalog.get(topics[0])).leaders[0]]
            await self.brokers[leader.address].kill()
            drafts |= await unused_ledgers()  # it may have begun another meanwhile
        await self.start()
        await until(finished, "compaction to finish and leave no ledger behind", interval=1)


@asynccontextmanager
async def two_brokers(directory):
    async with AsyncExitStack() as stack:
        uri = stack.enter_context(EmbeddedCluster(3)).uri
        client = await stack.enter_async_context(bookkeeper.connect(uri))
        namespace = await stack.enter_async_context(bookkeeper.open_namespace("/streams", client=client, create=True))
        cluster = Brokers(directory, uri, namespace, stack)
        await cluster.start("log.cleaner.io.max.bytes.per.second=50000")  # copying then takes at least 8 s
        yield cluster
        assert not [broker.log for broker in cluster.brokers.values() if "Traceback" in broker.output()]


@pytest.mark.interop
async def test_kafka_streams_restores_its_exact_state(tmp_path):
    async def run_job(name, records):
        await asyncio.to_thread(produce, cluster.servers, "input", [*records, ("print", "")])
        job = cluster.program(name, *java.command("Table.java", cluster.servers, "input", tmp_path))
        await job.start()
        assert await job.exit_code() == 0, job.output()
        return dict(re.findall(r"^row (\S+) (\S+)$", job.output(), re.MULTILINE))

    rng = random.Random(1)
    updates = [(f"constant{number}", "v" * 100) for number in range(1000)]  # these fill the new ledger's first entry
    updates += [(f"key{rng.randrange(500)}", f"{number:060}" if number % 5 else None) for number in range(5000)]
    expected = {key: value for key, value in dict(updates).items() if value}
    async with two_brokers(tmp_path) as cluster:
        assert await run_job("first", updates) == expected
        await Topics(cluster.namespace).delete("input")  # so that the state can come only from the changelog
        await cluster.compact_with_kills("job-table-changelog")
        assert await run_job("second", []) == expected


class Worker:
    """A distributed Kafka Connect worker. Its connectors are stopped, so that only the test changes their offsets."""

    def __init__(self, cluster):
        self.url, self.servers = f"http://127.0.0.1:{free_port()}", cluster.servers
        settings = {"bootstrap.servers": self.servers, "group.id": "connect", "listeners": self.url}
        settings |= {f"{each}.converter": "org.apache.kafka.connect.json.JsonConverter" for each in ("key", "value")}
        settings |= {f"{each}.storage.topic": each for each in ("config", "offset", "status")}
        settings |= {"offset.storage.partitions": 1, "status.storage.partitions": 1, "plugin.discovery": "service_load"}
        (file := cluster.directory / "worker.properties").write_text("".join(f"{k}={v}\n" for k, v in settings.items()))
        self.process = cluster.program("worker", *java.command("org.apache.kafka.connect.cli.ConnectDistributed", file))

    async def call(self, method, path, body=None):
        """Repeat a request while the worker starts or rebalances."""

        def attempt():
            assert self.process.running, self.process.output()
            data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
            request = urllib.request.Request(self.url + path, data, headers, method=method)
            with suppress(OSError):
                try:
                    with urllib.request.urlopen(request, timeout=PATIENCE) as response:
                        return [json.loads(response.read() or "null")]
                except urllib.error.HTTPError as error:  # an earlier attempt may have taken effect
                    if (method, error.code) == ("DELETE", 404) or b"already exists" in error.read():
                        return [None]

        return (await until(lambda: asyncio.to_thread(attempt), f"{method} {path}"))[0]

    async def start(self):
        await self.process.start()
        await self.call("GET", "/health")

    def config(self, name, topics):
        config = {"name": name, "connector.class": "MirrorSourceConnector", "topics": topics}
        for side in ("source", "target"):
            config |= {f"{side}.cluster.alias": side, f"{side}.cluster.bootstrap.servers": self.servers}
        return config


@pytest.mark.interop
async def test_kafka_connect_restores_its_exact_state(tmp_path):
    rng, expected = random.Random(1), {}
    async with two_brokers(tmp_path) as cluster:
        await (worker := Worker(cluster)).start()
        for name in ("kept", "deleted"):
            connector = {"name": name, "config": worker.config(name, "first"), "initial_state": "STOPPED"}
            await worker.call("POST", "/connectors", connector)
        await worker.call("PUT", "/connectors/kept/config", worker.config("kept", "second"))
        await worker.call("DELETE", "/connectors/deleted")
        for number in range(10):
            changes = {at: {"offset": number} if rng.random() < 0.8 else None for at in rng.sample(range(600), 400)}
            changes |= {} if number else {at: {"offset": at} for at in range(600, 2000)}  # never changed again
            source = {"cluster": "source", "topic": "t"}
            offsets = [{"partition": source | {"partition": at}, "offset": each} for at, each in changes.items()]
            await worker.call("PATCH", "/connectors/kept/offsets", {"offsets": offsets})
            expected |= changes
        await worker.process.stop()
        await cluster.compact_with_kills("offset", "config", "status")

        await worker.start()
        assert await worker.call("GET", "/connectors") == ["kept"]
        assert await worker.call("GET", "/connectors/kept/config") == worker.config("kept", "second")
        offsets = (await worker.call("GET", "/connectors/kept/offsets"))["offsets"]
        restored = {each["partition"]["partition"]: each["offset"] for each in offsets}
        assert restored == {at: each for at, each in expected.items() if each}
