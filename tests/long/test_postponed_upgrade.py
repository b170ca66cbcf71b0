"""Three nodes of release 0.7.0 that postponed `metadata upgrade` refuse this release, and keep serving until then."""

import asyncio
import hashlib
import json
import os
import subprocess
import threading
from contextlib import closing

import pytest
from confluent_kafka import TopicPartition

from tests.chaos.process import PATIENCE, until
from tests.releases.record import PREVIOUS, extract
from tests.support import kafka_workloads as kafka
from tests.support.joined import COMMAND, joined_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

COMMITS = {"0.6.0": "163ea8e2", "0.7.0": PREVIOUS}
"""Release 0.6.0 only creates the cluster, which gives it format level 2."""

REMEDY = "run `bookkeeper metadata upgrade`"


class Releases:
    """Runs the commands and the nodes of "0.6.0", "0.7.0" or "new"."""

    def __init__(self, root):
        self._root = root
        self.variables = {"new": {}}
        for name, commit in COMMITS.items():
            (root / name).mkdir()
            self.variables[name] = {"PYTHONPATH": extract(commit, root / name), "BOOKKEEPER_COMPILED": "0"}

    async def run(self, release, *words, code=0):
        options = {"cwd": self._root, "env": os.environ | self.variables[release], "timeout": PATIENCE}
        argv = [*COMMAND, *map(str, words)]
        done = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True, **options)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    async def start(self, release, machine):
        machine.start(**self.variables[release])
        await machine.ready()


class Load:
    """A producer and a consumer group. Each checks its offsets, and runs in a thread."""

    def __init__(self, settings):
        self.events = kafka.Events(settings)
        self._group = kafka.Follower(settings, "classic")
        self._stop = threading.Event()
        self._threads = [asyncio.create_task(asyncio.to_thread(self._run, each)) for each in (self.events, self._group)]

    def _run(self, workload):
        with closing(workload):
            while not self._stop.wait(0.2):
                workload.step()

    async def advance(self):
        """Wait until the group has committed a record of each partition that was sent after this call."""

        def has_advanced():
            for thread in self._threads:
                assert not thread.done(), thread.result()
            return min(self._group.committed) > sent

        sent = self.events.sent
        await until(has_advanced, "the group to advance", interval=0.5)

    async def stop(self):
        self._stop.set()
        await asyncio.gather(*self._threads)


def digests(directory):
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


def stored_ids(settings, partition, count):
    with closing(kafka.new_consumer(settings, "g-reader", **{"enable.partition.eof": True})) as consumer:
        consumer.assign([TopicPartition(kafka.EVENTS, partition, 0)])
        *records, end = consumer.consume(count + 1, PATIENCE)
    assert end.error().name() == "_PARTITION_EOF"
    return [json.loads(record.value())["id"] for record in records]


async def test_the_first_node_refuses_without_a_change_and_starts_after_the_upgrade(tmp_path):
    releases = Releases(tmp_path)
    async with joined_cluster(tmp_path, 3, "--broker", start=False) as cluster:
        first, second, _ = machines = cluster.machines
        where = "--dir", first.directory, "--etcd-port", cluster.etcd_port
        await releases.run("0.6.0", "cluster", "create", *(each.host for each in machines), *where)
        await asyncio.gather(*(releases.start("0.7.0", each) for each in machines))
        await cluster.await_voters(*machines)
        await releases.run("0.7.0", "profile", "create", "shop", "--kafka", *kafka.GRANTS, "--join", first.join)
        topic = kafka.EVENTS, "--partitions", kafka.PARTITIONS
        await releases.run("0.7.0", "topic", "create", *topic, "--conf", first.conf)
        settings = json.loads((tmp_path / "shop.librdkafka.json").read_text()) | {"log_level": 0}
        load = Load(settings)
        try:
            await load.advance()
            assert REMEDY in await releases.run("new", "config", "check", "--conf", first.conf, code=1)

            await first.stop()
            before = digests(first.directory)
            first.start()
            assert await first.process.exit_code() == 1
            assert REMEDY in first.output()
            assert digests(first.directory) == before
            await load.advance()

            await releases.start("0.7.0", first)
            assert REMEDY in await releases.run("new", "config", "check", "--conf", second.conf, code=1)
            await load.advance()

            await releases.run("0.7.0", "metadata", "upgrade", "--force", "--conf", first.conf)
            assert "metadata upgrade" not in await releases.run("new", "config", "check", "--conf", first.conf)
            await first.stop()
            await releases.start("new", first)
            await load.advance()
        finally:
            await load.stop()
        for partition in range(kafka.PARTITIONS):
            assert stored_ids(settings, partition, load.events.sent) == list(range(load.events.sent))
