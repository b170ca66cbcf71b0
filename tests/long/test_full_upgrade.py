"""Every process of a cluster is upgraded as in docs/upgrade/upgrading.md, under Kafka clients and an ingest.

The old release already enforces ACLs and compacts a topic, and both must work after every step.
"""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing

import pytest

import bookkeeper
from bookkeeper.administration import Severity
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime.ports import free_port
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.members import read_brokers
from tests.broker.kills import COMMAND
from tests.chaos.process import Process, until
from tests.releases.record import PREVIOUS, extract
from tests.support.zookeeper import ServerThread

from .kafka_load import COMPACTED, PASSWORD, READER, WRITER, Group, Producer, lasting, read_all, send, survivors
from .process import run

pytestmark = [pytest.mark.long, pytest.mark.zookeeper, pytest.mark.spark, pytest.mark.timeout(2400)]

BOOKIES, BROKERS = ("b1", "b2", "b3"), ("broker1", "broker2")
COMPACT = "cleanup.policy=compact", "max.compaction.lag.ms=1000", "min.cleanable.dirty.ratio=0"
COMPRESSION = {"events": "zstd", COMPACTED: "lz4"}
"""The topics under load, with the codec of each one's producer."""


def configure(directory, uri):
    settings = {
        "metadataServiceUri": uri,
        "bookieId": directory.name,
        "bookiePort": free_port(),
        "advertisedAddress": "127.0.0.1",
        "listeningInterface": "lo",
        "allowLoopback": "true",
        "journalDirectories": directory / "journal",
        "ledgerDirectories": directory / "ledgers",
    }
    conf = directory.with_suffix(".conf")
    conf.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    return conf


def partitions_of(topic):
    return [(topic, 0), (topic, 1)]


class Cluster:
    """The processes, each of which can run the "old" or the "new" release."""

    def __init__(self, stack, directory, zookeeper):
        self.topics = tuple(COMPRESSION)
        uri, namespace = f"zk+hierarchical://{zookeeper}/ledgers", f"distributedlog://{zookeeper}/streams"
        self.stack, self.directory, self.uri, self.running = stack, directory, uri, {}
        new = {"BOOKKEEPER_URI": uri, "BK_zkTimeout": "30000"}  # sessions must outlast the stalls of a busy machine
        self.environments = {"new": new, "old": new | {"PYTHONPATH": extract(PREVIOUS, directory)}}
        ports = {name: free_port() for name in BROKERS}
        self.servers = ",".join(f"127.0.0.1:{port}" for port in ports.values())
        broker = "broker", "-X", "log.retention.check.interval.ms=2000", "-X", "group.initial.rebalance.delay.ms=0"
        (directory / "users").write_text(f"{WRITER}={PASSWORD}\n{READER}={PASSWORD}\n")
        broker += "-X", f"sasl.users.file={directory / 'users'}"
        broker += "-X", "authorizer.class.name=StandardAuthorizer"
        listeners = {name: f"listeners=SASL_PLAINTEXT://127.0.0.1:{port}" for name, port in ports.items()}
        ingest = "spark", "ingest", directory / "input", "lines", "--checkpoint", directory / "checkpoint", "--follow"
        self.programs = {  # the text that shows readiness, and the arguments
            "autorecovery": ("runs as", "autorecovery", "--conf", configure(directory / "autorecovery", uri)),
            "ingest": ("following", *ingest, "--interval", 3, "-N", namespace, "--master", "local[1]"),
            **{name: (" serves\n", "bookie", "--conf", configure(directory / name, uri)) for name in BOOKIES},
            **{name: ("bootstrap.", *broker, "-X", listeners[name]) for name in BROKERS},
        }

    async def command(self, release, *words):
        return await asyncio.to_thread(run, *COMMAND, *words, **self.environments[release])

    async def create_topic(self, release, name, *configs):
        await self.command(release, "topic", "create", name, "--partitions=2", *(f"--config={c}" for c in configs))

    async def allow(self, release, user, operation, *resources):
        await self.command(release, "acl", "add", "--principal", f"User:{user}", "--operation", operation, *resources)

    async def start(self, name, release):
        ready, *arguments = self.programs[name]
        number = len(list(self.directory.glob(f"{name}-*.log")))
        self.running[name] = process = Process(self.directory / f"{name}-{number}-{release}.log")
        self.stack.push_async_callback(process.kill)
        process.spawn(*COMMAND, *arguments, **self.environments[release])
        await until(lambda: not process.running or ready in process.output(), f"{name} to start")
        self.check_running()

    async def stop(self, name):
        process = self.running.pop(name)
        await process.stop()
        assert await process.exit_code() == 0, process.output()[-4000:]

    def check_running(self):
        for process in self.running.values():
            assert process.running, f"{process.name} has exited:\n{process.output()[-4000:]}"


class Load:
    """Producers, consumer groups and arriving files, each in a thread."""

    def __init__(self, stack, cluster, namespace):
        self.cluster, self.namespace, self.lines = cluster, namespace, []
        self.producers = [Producer(cluster.servers, partitions_of(name), COMPRESSION[name]) for name in cluster.topics]
        # A member that stays would overwrite a lost commit unnoticed, so `returning` joins again after every step.
        self.staying, self.returning = self.group("staying"), self.group("returning")
        self.threads = stack.enter_context(ThreadPoolExecutor(8))
        self.stop_writing, self.stop_reading = threading.Event(), threading.Event()
        stack.callback(self.stop_writing.set)
        stack.callback(self.stop_reading.set)
        writers = self._add_files, *(producer.run for producer in self.producers)
        self.writers = [self.threads.submit(writer, self.stop_writing) for writer in writers]
        self.readers = [self.threads.submit(self.staying.run, self.stop_reading.is_set)]

    def group(self, name):
        return Group(self.cluster.servers, name, self.cluster.topics)

    def _add_files(self, stop):
        upload, source = self.cluster.directory / "upload", self.cluster.directory / "input"
        source.mkdir()
        while not stop.wait(3):
            lines = [b"line %06d" % (len(self.lines) + number) for number in range(3)]
            upload.write_bytes(b"\n".join(lines) + b"\n")
            upload.rename(source / f"{len(self.lines):06}.txt")
            self.lines += lines

    async def until(self, condition, what):
        """Wait for a condition, and fail at once if a process or a thread does."""

        def checked():
            self.cluster.check_running()
            for thread in (*self.writers, *self.readers):
                if thread.done():
                    thread.result()
            return condition()

        await until(checked, what, interval=0.5)

    def sent(self):
        return {partition: producer.sent for producer in self.producers for partition in producer.partitions}

    async def consume(self, group, offsets):
        member = self.threads.submit(group.run, lambda: group.has_committed(offsets) or self.stop_reading.is_set())
        self.readers.append(member)
        await self.until(member.done, f"{group.name} to commit {offsets}")
        member.result()

    async def progress(self, more=1):
        """Wait until both groups and the ingest are `more` records past everything that has been sent so far."""

        async def ingested():
            exists = await self.namespace.exists("lines")
            return exists and await self.namespace.count("lines") >= lines

        offsets, lines = {partition: count + more for partition, count in self.sent().items()}, len(self.lines) + more
        await self.consume(self.returning, offsets)
        await self.until(lambda: self.staying.has_committed(offsets), f"staying to commit {offsets}")
        if "ingest" in self.cluster.running:
            await self.until(ingested, f"{lines} ingested lines")

    async def balanced(self, *topics):
        async def all_lead():
            brokers = set(await read_brokers(self.namespace))
            leaders = [set((await Topics(self.namespace).get(topic)).leaders) for topic in topics]
            return leaders == [brokers] * len(topics)

        await self.until(all_lead, f"every broker to lead a partition of {topics}")

    async def compacted(self):
        """Wait until compaction has removed every superseded record that has been sent so far, and no other."""

        async def has_caught_up():
            found = await asyncio.to_thread(read_all, self.cluster.servers, partitions)
            for partition in partitions:
                lost = set(lasting(COMPACTED, range(superseded))) - found[partition].keys()
                assert not lost, f"{partition} has lost {sorted(lost)}"
            return not any(offset % 3 for each in found.values() for offset in each if offset < superseded)

        partitions = partitions_of(COMPACTED)
        superseded = self.sent()[partitions[0]] - 3
        await self.until(has_caught_up, f"compaction up to offset {superseded}")

    async def check_service(self):
        """Every broker leads, enforces the ACLs and compacts, and all clients advance."""
        await self.balanced(*self.cluster.topics)
        await self.progress()
        for partition in partitions_of("events"):
            refusal = await asyncio.to_thread(send, self.cluster.servers, READER, partition, None, b"forbidden")
            assert refusal == "TOPIC_AUTHORIZATION_FAILED"
        await self.compacted()

    async def replace(self, name, while_down=None):
        await self.cluster.stop(name)
        if while_down:
            await while_down()
        await self.cluster.start(name, "new")
        await self.check_service()

    async def finish(self):
        self.stop_writing.set()
        await asyncio.gather(*map(asyncio.wrap_future, self.writers))
        await self.progress(more=0)
        self.stop_reading.set()
        await asyncio.gather(*map(asyncio.wrap_future, self.readers))


async def upgrade(cluster, load):
    async def diagnose():
        async with bookkeeper.connect_admin(cluster.uri, config=ServerConfiguration(zkTimeout=30_000)) as admin:
            diagnosis = await admin.diagnose()
        assert not [each for each in diagnosis.findings if each.severity is Severity.DANGER]
        return diagnosis

    async def is_repaired():
        return (await diagnose()).marked_ledgers == 0

    await diagnose()
    await cluster.command("new", "metadata", "backup", cluster.directory / "before")
    await load.replace("autorecovery")
    await load.replace("broker1")
    # One more restart makes the old broker serve what the new one has stored, to a group that reads from the start.
    await cluster.allow("new", READER, "Read", "--group=late")
    await load.replace("broker1", lambda: load.consume(load.group("late"), load.sent()))
    await load.replace("broker2")
    await load.replace("ingest")
    await cluster.command("new", "repair", "pause")
    for name in BOOKIES:
        await load.replace(name, load.progress)
    await cluster.command("new", "repair", "resume")
    await until(is_repaired, "the copies that the bookies missed", interval=5)
    await cluster.command("new", "metadata", "backup", cluster.directory / "after")


async def compact_a_new_topic(cluster, load):
    """Each broker's cleaner shrinks a partition twice, and so has completed a round over all its partitions."""

    async def has_shrunk():
        found = await asyncio.to_thread(read_all, cluster.servers, partitions)
        return all([*found[partition].values()] == [(b"key", last)] for partition in partitions)

    await cluster.allow("new", WRITER, "Write", "--topic=fresh")
    await cluster.allow("new", READER, "Read", "--topic=fresh")
    await cluster.create_topic("new", "fresh", *COMPACT)
    await load.balanced("fresh")
    partitions = partitions_of("fresh")
    for last in (b"first round", b"second round"):
        for partition in partitions:
            for value in (b"superseded", last):
                assert await asyncio.to_thread(send, cluster.servers, WRITER, partition, b"key", value) is None
        await load.until(has_shrunk, "the new topic to shrink")


async def start_old_release(cluster):
    await cluster.command("old", "shell", "initnewcluster")
    await asyncio.gather(*(cluster.start(name, "old") for name in (*BOOKIES, "autorecovery")))
    topics = [f"--topic={topic}" for topic in cluster.topics]
    await cluster.allow("old", WRITER, "Write", *topics)
    await cluster.allow("old", READER, "Read", *topics, "--group=staying", "--group=returning", "--group=-")
    for name in (*BROKERS, "ingest"):
        await cluster.start(name, "old")
    await cluster.create_topic("old", cluster.topics[0])
    await cluster.create_topic("old", cluster.topics[1], *COMPACT)


async def test_upgrade_under_load_keeps_records_and_commits(tmp_path):
    async with AsyncExitStack() as stack:
        zookeeper = stack.enter_context(closing(ServerThread(tmp_path / "zookeeper")))
        cluster = Cluster(stack, tmp_path, zookeeper.server.address)
        assert (await cluster.command("old", "version")).startswith("bookkeeper 0.7.0")
        await start_old_release(cluster)
        config = bookkeeper.ClientConfiguration(zkTimeout=30_000)
        client = await stack.enter_async_context(bookkeeper.connect(cluster.uri, config=config))
        namespace = await stack.enter_async_context(bookkeeper.open_namespace("/streams", client=client))
        async with AsyncExitStack() as threads:  # they end before the servers
            load = Load(threads, cluster, namespace)
            await load.check_service()
            await upgrade(cluster, load)
            await compact_a_new_topic(cluster, load)
            await load.progress()
            await load.finish()
        await cluster.stop("ingest")

        await load.compacted()
        expected = {(topic, index): survivors(topic, count) for (topic, index), count in load.sent().items()}
        assert await asyncio.to_thread(read_all, cluster.servers, list(expected)) == expected
        for name in BROKERS:
            await cluster.stop(name)
        for release in ("old", "new"):
            lines = await cluster.command(release, "stream", "read", "lines")
            assert sorted(re.findall(rb"(?m)^line .*", lines.encode())) == load.lines
            values = await cluster.command(release, "stream", "read", "events/0")
            assert re.findall(rb"(?m)^\d+$", values.encode()) == [
                value for _, value in expected["events", 0].values() if value
            ]
    assert not [log.name for log in tmp_path.glob("*-new.log") if "Traceback" in log.read_text()]
