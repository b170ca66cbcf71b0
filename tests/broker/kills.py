"""Kafka's verifiable producer and consumer on three brokers, while brokers, bookies and the metadata leader fail.

`python -m tests.broker.kills --minutes 10 --store zookeeper` runs it. Every acknowledged record must then be in the
log at its offset, no record twice or out of its producer's order, and the group must have consumed them all.

With `--application`, Kafka Streams or Flink processes the records instead, and is killed too. Its committed output
must have each record's result exactly once.
"""

import argparse
import asyncio
import contextlib
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from itertools import cycle
from pathlib import Path

import confluent_kafka as ck
from confluent_kafka.admin import AdminClient, OffsetSpec

import bookkeeper
from bookkeeper.runtime.ports import free_port
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.groups import read_groups
from bookkeeper.topics.members import read_brokers
from bookkeeper.topics.offsets import group_lag
from tests.chaos.ensemble import Ensemble
from tests.chaos.etcd import EtcdEnsemble
from tests.chaos.process import Process, until

from . import java

TOPIC, OUTPUT, PARTITIONS = "verified", "ranked", 6
APPLICATIONS = "streams", "flink-incrementing", "flink-pooling"
STORES = {"zookeeper": Ensemble, "etcd": EtcdEnsemble, "sqlite": None}
COMMAND = sys.executable, "-m", "bookkeeper"


class Program(Process):
    def __init__(self, log, *argv, ready=""):
        super().__init__(log)
        self._argv, self._ready = argv, ready
        log.touch()

    async def start(self):
        """Start it until it comes up, as a supervisor would."""
        while not self.running:
            before = self.output().count(self._ready)
            self.spawn(*self._argv)
            if self._ready:
                await until(lambda n=before: not self.running or self.output().count(self._ready) > n, self.name)

    def events(self, name):
        lines = (line for line in self.output().splitlines() if line.endswith("}") and f'"name":"{name}"' in line)
        return list(map(json.loads, lines))


class Campaign:
    topics, rate = (TOPIC,), 200

    def __init__(self, root, store, seed):
        self.root, self.rng, self.counts = root, random.Random(seed), Counter()
        self.store = STORES[store] and STORES[store](root)
        self.uri = self.store.uri if self.store else f"sqlite://{root}/meta.db"
        self.bookies = [self._bookie(f"bookie{number}") for number in range(4)]
        ports = [free_port() for _ in range(3)]
        self.brokers = [
            Program(root / f"broker{port}.log", *COMMAND, "broker", "-u", self.uri, "--port", port, ready="bootstrap.")
            for port in ports
        ]
        self.servers = ",".join(f"127.0.0.1:{port}" for port in ports)
        common = "--bootstrap-server", self.servers, "--topic", TOPIC
        # The tool turns retries off, and with them the client's default of idempotence.
        (root / "producer.properties").write_text(f"enable.idempotence=true\nretries={2**31 - 1}\n")
        produce = (
            "VerifiableProducer",
            *common,
            "--throughput",
            self.rate,
            "--producer.config",
            root / "producer.properties",
        )
        self.producers = [
            Program(root / f"producer{n}.log", *java.command(*produce, "--value-prefix", n, "--repeating-keys", 50))
            for n in range(2)
        ]
        consume = java.command("VerifiableConsumer", *common, "--group-id", "g", "--verbose")
        self.consumers = [Program(root / f"consumer{n}.log", *consume) for n in range(2)]

    def _bookie(self, name):
        settings = {
            "metadataServiceUri": self.uri,
            "bookiePort": free_port(),
            "advertisedAddress": "127.0.0.1",
            "allowLoopback": "true",
            "journalDirectories": self.root / name / "journal",
            "ledgerDirectories": self.root / name / "ledgers",
            "diskUsageThreshold": 0.999,
            "diskUsageWarnThreshold": 0.998,
        }
        (conf := self.root / f"{name}.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return Program(self.root / f"{name}.log", *COMMAND, "bookie", "--conf", conf, ready=" serves\n")

    async def run(self, minutes):
        async with contextlib.AsyncExitStack() as stack:
            if self.store:
                stack.push_async_callback(self.store.stop)
                await self.store.start()
            for process in (*self.bookies, *self.brokers, *self.producers, *self.consumers):
                stack.push_async_callback(process.kill)
            (init := Process(self.root / "init.log")).spawn(*COMMAND, "shell", "initnewcluster", "-u", self.uri)
            assert await init.exit_code() == 0, init.output()
            await asyncio.gather(*(bookie.start() for bookie in self.bookies))
            async with self._namespace() as namespace:
                for topic in self.topics:
                    await Topics(namespace).create(topic, PARTITIONS, {"segment.bytes": "200000"})
            for processes in (self.brokers, self.producers + self.consumers):
                await asyncio.gather(*(process.start() for process in processes))
            await self._progress()
            deadline = time.monotonic() + 60 * minutes
            while time.monotonic() < deadline or not self._has_covered_all():
                await self._inject_fault()
            await self._progress()
            async with self._namespace() as namespace:
                await self._check(namespace)
        return self.counts

    @contextlib.asynccontextmanager
    async def _namespace(self):
        async with (
            bookkeeper.connect(self.uri) as bk,
            bookkeeper.open_namespace("/streams", client=bk, create=True) as ns,
        ):
            yield ns

    def _has_covered_all(self):
        """Return whether the faults that every run needs have happened."""
        return True

    async def _progress(self):
        """Wait until each producer has had a new record acknowledged."""
        for producer in self.producers:
            before = producer.output().count("send_success")
            await until(
                lambda p=producer, n=before: p.output().count("send_success") > n, "an acknowledgement", interval=1
            )

    async def _inject_fault(self):
        rng = self.rng
        kind = rng.choice(["broker", "broker", "bookie", *["metadata leader"] * bool(self.store)])
        action = rng.choice(["kill", "pause", *["stop", "restart all"] * (kind == "broker")])
        if action == "restart all":
            await self._restart_brokers()
            return
        if kind == "metadata leader":
            [target, *_] = await self.store.with_role("leader")
        else:
            target = rng.choice(self.brokers if kind == "broker" else self.bookies)
        seconds = rng.choice([1, 5, 16])  # the last is longer than a session
        print(time.strftime("%H:%M:%S"), action, target.name, f"for {seconds} s", flush=True)
        self.counts[f"{action} {kind}"] += 1
        with target.paused() if action == "pause" else contextlib.nullcontext():
            if action != "pause":
                await (target.kill if action == "kill" else target.stop)()
            await asyncio.sleep(seconds)
        assert all(broker.running for broker in self.brokers if broker is not target), "a broker has exited"
        await asyncio.gather(*(each.start() for each in (*self.bookies, *self.brokers, *filter(None, [self.store]))))
        await asyncio.sleep(rng.uniform(0, 4))

    async def _restart_brokers(self):
        """Stop all brokers, and start them in a random order. Each address must keep its node id."""
        print(time.strftime("%H:%M:%S"), "restart all brokers", flush=True)
        self.counts["restart all brokers"] += 1
        async with self._namespace() as namespace:
            before = await read_brokers(namespace)
            await asyncio.gather(*(broker.stop() for broker in self.brokers))
            for broker in self.rng.sample(self.brokers, len(self.brokers)):
                await broker.start()
            for node in (await read_brokers(namespace)).values():
                assert node.address == before.get(node.id, node).address, f"node id {node.id} has another address"

    async def _check(self, namespace):
        await asyncio.gather(*(producer.stop() for producer in self.producers))

        async def caught_up():
            lags = await group_lag(namespace, (await read_groups(namespace))["g"])
            return len(lags) == PARTITIONS and not any(each.lag for each in lags.values())

        await until(caught_up, "the group to catch up", interval=2)
        assert len(await read_brokers(namespace)) == len(self.brokers)
        for processes in (self.consumers, self.brokers):
            await asyncio.gather(*(process.stop() for process in processes))
        stored = await _values(namespace, TOPIC)
        for partition in range(PARTITIONS):
            values = [value for (index, _), value in stored.items() if index == partition]
            for prefix in range(len(self.producers)):
                numbers = [int(value[2:]) for value in values if value.startswith(f"{prefix}.")]
                assert numbers == sorted(numbers), f"partition {partition} has reordered records"
        assert len(set(stored.values())) == len(stored), "a record is stored twice"
        acknowledged = [event for producer in self.producers for event in producer.events("producer_send_success")]
        consumed = [event for consumer in self.consumers for event in consumer.events("record_data")]
        # With requests in flight to two leaders, a retry can be older than five batches. Its response has no offset.
        found = {(partition, at, value) for (partition, offset), value in stored.items() for at in (offset, -1)}
        for event in acknowledged + consumed:
            assert (event["partition"], event["offset"], event["value"]) in found, f"not in the log: {event}"
        self.counts["without an offset"] = sum(event["offset"] < 0 for event in acknowledged)
        assert self.counts["without an offset"] < len(acknowledged) / 10
        assert {event["value"] for event in consumed} == set(stored.values()), "the group has skipped records"
        assert not [broker.log for broker in self.brokers if "Traceback" in broker.output()]
        self.counts.update(acknowledged=len(acknowledged), stored=len(stored), consumed=len(consumed))
        self.counts["failed sends"] = sum(len(producer.events("producer_send_error")) for producer in self.producers)


class ExactlyOnce(Campaign):
    """An application ranks the values that end in the same digit. librdkafka follows its committed output throughout.

    Each fault hits an application that has caught up, so a stall cannot hide behind the next restart.
    """

    topics, rate = (TOPIC, OUTPUT), 50

    def __init__(self, root, store, seed, application):
        super().__init__(root, store, seed)
        self._checkpoints = root / "checkpoints" if application.startswith("flink") else None
        self.consumers = self._applications(application)
        self.producers = self.producers[:1]
        self._faults = cycle([["broker"], ["application"], ["bookie"], ["application", "broker", "bookie"]])
        self._output = {}
        """The committed lines by partition and offset."""

    def _applications(self, application):
        name, _, naming = application.partition("-")
        if self._checkpoints:
            words = self.servers, TOPIC, OUTPUT, self._checkpoints, naming.upper()
            commands = [java.flink_command(self.root, "FlinkRanks", *words)]
        else:
            # A fenced instance of 4.1 sends no LeaveGroup. The 45 s of that rebalance then get the other one fenced.
            words = "StreamsRanks.java", self.servers, TOPIC, OUTPUT
            commands = [java.command(*words, self.root / each, version=java.NEWEST) for each in "ab"]
        return [Program(self.root / f"{name}{n}.log", *words) for n, words in enumerate(commands)]

    async def run(self, minutes):
        settings = {"bootstrap.servers": self.servers, "log_level": 0}
        self._admin = AdminClient(settings)
        self._follower = ck.Consumer(settings | {"group.id": "follower", "enable.auto.commit": False})
        with contextlib.closing(self._follower):
            self._follower.assign([ck.TopicPartition(OUTPUT, each, 0) for each in range(PARTITIONS)])
            return await super().run(minutes)

    def _has_covered_all(self):
        """Records must also have been aborted, and Flink must have committed a transaction of a killed process."""
        ends = {partition: offset + 1 for partition, offset in self._output}
        self.counts["aborted"] = sum(ends.values()) - len(self._output)
        covered = self.counts["aborted"] and (self.counts["resumed"] or not self._checkpoints)
        assert covered or self.counts["kill application"] < 10, self.counts
        return covered and self.counts["kill bookie"] >= 2

    async def _progress(self):
        await super()._progress()
        await self._catch_up()

    async def _catch_up(self):
        """Wait until every record that was acknowledged so far has a committed result."""
        missing = {event["value"] for event in self.producers[0].events("producer_send_success")}
        missing -= {line.split()[1] for line in self._output.values()}

        def has_all():
            assert all(each.running for each in (*self.consumers, *self.brokers)), "a process has exited"
            for message in self._follower.consume(100_000, 0):
                assert not message.error(), message.error()
                position = message.partition(), message.offset()
                assert position not in self._output
                self._output[position] = message.value().decode()
                missing.discard(self._output[position].split()[1])
            return not missing

        await until(has_all, "the application to catch up")

    async def _inject_fault(self):
        processes = {"application": self.consumers, "broker": self.brokers, "bookie": self.bookies}
        targets = {kind: self.rng.choice(processes[kind]) for kind in next(self._faults)}
        undecided, seconds = [], self.rng.choice([1, 5, 16])
        if "application" in targets and self._checkpoints and self.counts["kill application"] % 2:
            undecided = await self._kill_after_checkpoint()
        elif "application" in targets:
            await until(self._undecided, "an open transaction")
        await asyncio.gather(*(each.kill() for each in targets.values()))
        print(time.strftime("%H:%M:%S"), "kill", *(e.name for e in targets.values()), f"for {seconds} s", flush=True)
        self.counts.update(f"kill {kind}" for kind in targets)
        await asyncio.sleep(seconds)
        await asyncio.gather(*(each.start() for each in targets.values()))
        await self._progress()
        print(time.strftime("%H:%M:%S"), "caught up", flush=True)
        self.counts["resumed"] += any(position in self._output for position in undecided)

    async def _kill_after_checkpoint(self):
        """Kill Flink between a checkpoint and its commit, if possible. Return what is left undecided."""

        def checkpoints():
            with contextlib.suppress(FileNotFoundError):
                return set(self._checkpoints.glob("*/chk-*/_metadata"))
            return set()

        before = await until(checkpoints, "a checkpoint")
        await until(lambda: checkpoints() - before, "the next checkpoint", interval=0.001)
        await self.consumers[0].kill()
        return await self._undecided()

    async def _undecided(self):
        """Return the positions from the last stable offsets on."""
        levels = ck.IsolationLevel.READ_COMMITTED, ck.IsolationLevel.READ_UNCOMMITTED
        ends = [await self._ends(level) for level in levels]
        return [(partition, at) for partition in range(PARTITIONS) for at in range(*(each[partition] for each in ends))]

    async def _ends(self, level):
        wanted = {ck.TopicPartition(OUTPUT, each): OffsetSpec.latest() for each in range(PARTITIONS)}

        async def listed():
            with contextlib.suppress(ck.KafkaException):  # it does not retry while a partition moves
                found = self._admin.list_offsets(wanted, isolation_level=level)
                return {key.partition: (await asyncio.to_thread(each.result)).offset for key, each in found.items()}

        return await until(listed, "the ends of the output")

    async def _check(self, namespace):
        await self.producers[0].stop()
        await self._catch_up()
        for processes in (self.consumers, self.brokers):
            await asyncio.gather(*(process.kill() for process in processes))
        inputs, output = await _values(namespace, TOPIC), await _values(namespace, OUTPUT)
        assert output == self._output, "librdkafka and the stream reader disagree"
        await self._check_results(namespace, map(str.split, output.values()))
        assert sorted(line.split()[1] for line in output.values()) == sorted(set(inputs.values()))
        assert len(output) == len(inputs)
        assert not [broker.log for broker in self.brokers if "Traceback" in broker.output()]
        self.counts["results"] = len(output)

    async def _check_results(self, _namespace, results):
        ranks = Counter()
        for rank, value in results:
            ranks[value[-1]] += 1
            assert int(rank) == ranks[value[-1]], f"{value} has rank {rank} instead of {ranks[value[-1]]}"


async def _values(namespace, topic):
    """Return a topic's committed values by partition and offset, in order."""
    found = {}
    for partition in range(PARTITIONS):
        async with namespace.open_reader(f"{topic}/{partition}", tail=False) as reader:
            found |= {(partition, record.sequence_id): record.value.decode() async for record in reader}
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--store", choices=STORES, default="zookeeper")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--application", choices=APPLICATIONS, help="Flink's is followed by how it names transactions")
    arguments = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="broker-kills-"))
    print(f"the logs are in {root}, which is kept after a failure", flush=True)
    common = root, arguments.store, arguments.seed
    campaign = ExactlyOnce(*common, arguments.application) if arguments.application else Campaign(*common)
    print(dict(asyncio.run(campaign.run(arguments.minutes))))
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
