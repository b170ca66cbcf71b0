"""Three secure nodes of release 0.7.0 go to this release, back and forward again, one at a time under load.

They then get a bucket.
"""

import asyncio
import json
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing

import pytest
from confluent_kafka import Producer, TopicPartition

from tests.chaos.process import PATIENCE, Process, until
from tests.releases.record import PREVIOUS, extract
from tests.support import kafka_workloads as kafka
from tests.support import s3
from tests.support.joined import COMMAND, joined_cluster
from tests.support.kafka_workloads import COPIES, EVENTS, KEYS, PARTITIONS
from tests.support.secure_site import URL
from tests.support.tables import has_rows, job_command, rows

pytestmark = [pytest.mark.long, pytest.mark.timeout(3000)]

SPANNING = "t-spanning"
TABLES = {"all": {"format": "delta"}, "latest": {"format": "iceberg", "mode": "latest", "updates": "merge-on-read"}}


class Site:
    """The cluster and its applications. A release is `old` or `new`."""

    def __init__(self, cluster, stack):
        self.cluster, self._root, self._stack = cluster, cluster.root, stack
        (self._root / "store").mkdir()
        endpoint, _ = stack.enter_context(s3.s3_server(self._root / "store", volume_mb=64))
        self._variables = {"new": s3.client_environment(endpoint), "old": {"PYTHONPATH": extract(PREVIOUS, self._root)}}
        self._threads, self._running = stack.enter_context(ThreadPoolExecutor(5)), {}
        self._jobs = {name: Process(self._root / f"{name}.log") for name in TABLES}
        self._rounds, self._resting_at, self.failures = 0, [0] * PARTITIONS, []
        for job in self._jobs.values():
            stack.push_async_callback(job.kill)

    async def run(self, release, *words, check=True):
        options = {"cwd": self._root, "env": os.environ | self._variables[release], "timeout": PATIENCE}
        conf = () if words[0] in ("cluster", "profile") else ("--conf", "app.profile")
        argv = [*COMMAND, *map(str, words), *conf]
        done = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True, **options)
        assert not (check and done.returncode), f"{words} of the {release} release:\n{done.stdout}{done.stderr}"
        return done

    async def create(self):
        cluster, first = self.cluster, self.cluster.machines[0]
        where = "--dir", first.directory, "--etcd-port", cluster.etcd_port
        await self.run("old", "cluster", "create", *(each.host for each in cluster.machines), *where)
        await asyncio.gather(*(self.restart(each, "old") for each in cluster.machines))
        await cluster.await_voters(*cluster.machines)
        await self.run("old", "profile", "create", "app", "--join", first.join)
        await self.run("old", "profile", "create", "shop", "--kafka", *kafka.GRANTS, "--join", first.join)
        for topic in EVENTS, COPIES, SPANNING, "t-round-0":
            await self.run("old", "topic", "create", topic, "--partitions", PARTITIONS)
        self.settings = json.loads((self._root / "shop.librdkafka.json").read_text()) | {"log_level": 0}
        self._events = self.start(kafka.Events(self.settings))
        self.start(kafka.Follower(self.settings, "classic"))
        self.start(kafka.Copier(self.settings, self._observe))
        self.start(kafka.Follower(self.settings, "consumer"))
        await self.restart_jobs("old")

    def _observe(self, name, _seconds):
        if name.startswith("failed"):
            self.failures.append(name)

    def start(self, workload):
        def repeat():
            with closing(workload):
                while not stop.wait(0.5):
                    workload.step()

        self._stack.callback((stop := threading.Event()).set)
        self._running[workload] = stop, self._threads.submit(repeat)
        return workload

    async def restart(self, machine, release):
        await machine.stop()
        machine.start(**self._variables[release])
        await machine.ready()
        assert ("BookKeeper for Python 0.7.0" in machine.output()) == (release == "old")

    async def restart_nodes(self, release):
        async def is_healthy():
            doctor = await self.run(release, "doctor", check=False)
            print(doctor.stdout)
            return not doctor.returncode

        for machine in self.cluster.machines:
            if release == "new":
                await self.cluster.run("config", "check", "--conf", machine.conf)
            await self.restart(machine, release)
            await self.progress()
            await until(is_healthy, "doctor to exit with 0", interval=10)

    async def restart_jobs(self, release):
        uri = f"distributedlog-{self.cluster.machines[0].config().metadataServiceUri}?namespace=/streams"
        for name, job in self._jobs.items():
            await job.kill()
            options = {"profile": self._root / "app.profile", "follow": True, "interval": 8, **TABLES[name]}
            job.spawn(*job_command(uri, COPIES, self._root / name, **options), **self._variables[release])
        await self.progress()

    def _rows(self, name):
        return rows(self._root / name, "_partition, id", "order by all") if has_rows(self._root / name) else []

    async def progress(self, more=1):
        """Wait until all groups and tables have the records so far, and `more` further ones, of each partition."""

        def has_advanced():
            for _, thread in self._running.values():
                assert not thread.done(), thread.result()
            for job in self._jobs.values():
                assert job.running, job.output()[-5000:]
            return all(min(each.committed) >= wanted for each in self._running if each is not self._events) and all(
                sum(last + 1 >= wanted for last in dict(self._rows(name)).values()) == PARTITIONS for name in TABLES
            )

        wanted = self._events.sent + more
        await until(has_advanced, "the groups and tables to advance", interval=3)

    def begin(self, value):
        """Return a producer whose transaction stays open while the nodes change their release."""
        producer = Producer(self.settings | {"transactional.id": f"x-{value[:20]}", "transaction.timeout.ms": 900_000})
        producer.init_transactions(PATIENCE)
        producer.begin_transaction()
        producer.produce(SPANNING, value, partition=0)
        assert not producer.flush(PATIENCE)
        return producer

    async def operate(self, release):
        """Find what the previous release has stored, and make the changes of a working day."""
        with closing(kafka.new_consumer(self.settings, "g-resting")) as consumer:
            assert kafka.committed_offsets(consumer) == self._resting_at
            self._resting_at = [self._events.sent - 1] * PARTITIONS
            consumer.commit(offsets=kafka.as_offsets(self._resting_at), asynchronous=False)
        listed = json.loads((await self.run(release, "topic", "list", "--json")).stdout)
        assert [each["topic"] for each in listed if "round" in each["topic"]] == [f"t-round-{self._rounds}"]
        await self.run(release, "topic", "delete", f"t-round-{self._rounds}", "--force")
        self._rounds += 1
        await self.run(release, "topic", "create", f"t-round-{self._rounds}", "--config", "cleanup.policy=compact")
        await self.run(release, "metadata", "backup", f"{self._rounds}.backup")

    async def change_to(self, release, name):
        kept, aborted = self.begin(name), self.begin(f"aborted-{name}")
        steps = self.restart_nodes, self.restart_jobs
        for step in steps if release == "new" else reversed(steps):
            await step(release)
        aborted.abort_transaction(PATIENCE)
        kept.commit_transaction(PATIENCE)
        await self.operate(release)

    async def enable_bucket(self):
        spanning = self.begin("tiered")
        await self.run("new", "tier", "enable", URL)
        await self.run("new", "tier", "flush")
        spanning.commit_transaction(PATIENCE)
        await self.progress()
        await self.run("new", "tier", "verify")
        status = json.loads((await self.run("new", "tier", "status", "--json")).stdout)
        assert status["uploaded_ledgers"]
        assert not status["problems"]
        await self.operate("new")

    def read(self, topic, index, count):
        with closing(kafka.new_consumer(self.settings, "g-reader", **{"enable.partition.eof": True})) as consumer:
            consumer.assign([TopicPartition(topic, index, 0)])
            *records, end = consumer.consume(count + 1, PATIENCE)
        assert end.error().name() == "_PARTITION_EOF"
        return [each.value().decode() for each in records]

    async def verify(self):
        stop, thread = self._running.pop(self._events)
        stop.set()
        await asyncio.wrap_future(thread)
        await self.progress(0)
        ids = [*range(self._events.sent)]
        for topic in EVENTS, COPIES:
            for index in range(PARTITIONS):
                assert [json.loads(each)["id"] for each in self.read(topic, index, len(ids))] == ids
        for name, kept in {"all": ids, "latest": ids[-KEYS:]}.items():
            assert self._rows(name) == [(index, each) for index in range(PARTITIONS) for each in kept]


async def test_no_record_is_lost_or_repeated_and_no_group_is_rewound(tmp_path):
    changes = {"forward": "new", "back": "old", "again": "new"}
    async with joined_cluster(tmp_path, 3, "--broker", start=False) as cluster, AsyncExitStack() as stack:
        await (site := Site(cluster, stack)).create()
        await site.operate("old")
        for name, release in changes.items():
            await site.change_to(release, name)
        await site.enable_bucket()
        site.begin(large := "x" * 5000).commit_transaction(PATIENCE)  # a batch of this size is stored as it came
        await site.progress()
        await site.verify()
        assert site.read(SPANNING, 0, len(changes) + 2) == [*changes, "tiered", large]
        assert not site.failures
