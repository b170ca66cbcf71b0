"""MirrorMaker 2 keeps a standby of a secure cluster, and a group fails over, all by docs/operate/standby.md."""

import asyncio
import json
import shlex
from contextlib import closing

import confluent_kafka as ck
import pytest

from tests.broker import java
from tests.chaos.process import PATIENCE
from tests.integration.test_ways_in import ALONE
from tests.support.joined import joined_cluster
from tests.support.pages import BLOCK, page, steps, terminal
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(3000)]

PAGE = page("operate/standby.md")
GRANT_ON_PRIMARY, GRANT_ON_STANDBY, START, CHECK_LAG, CHECK_GROUP = (script for script, _ in steps(PAGE))
INTERVALS = "refresh.topics", "refresh.groups", "sync.topic.configs", "emit.checkpoints", "sync.group.offsets"
PARTITIONS = range(3)
ABORTED, CONSUMED, TOTAL = 150, 300, 600
"""Records in each partition of `orders`. The aborted ones come first, so an untranslated offset would skip as many."""

LARGE = "x" * 2_000_000


class Site:
    """A cluster, as its operator and the application `shop` see it."""

    def __init__(self, cluster, shell, directory):
        self.machine, self._shell, self._directory = cluster.machines[0], shell, directory

    def run(self, script):
        return self._shell.run(f"export BOOKKEEPER_JOIN={self.machine.join} BOOKIE_CONF={self.machine.conf}\n{script}")

    def json(self, command):
        self.run(f"bookkeeper {command} --json > printed.json")
        return json.loads((self._directory / "printed.json").read_text())

    def admit_shop(self):
        rights = "--read '*' --write '*' --group '*' --transactional-id shop"
        self.run(f"bookkeeper profile create shop --kafka {rights} --out {self.machine.directory.parent}")
        self.settings = json.loads((self.machine.directory.parent / "shop.librdkafka.json").read_text())

    def consumer(self, group, **settings):
        return closing(ck.Consumer(self.settings | {"group.id": group, "enable.auto.commit": False} | settings))

    def partitions(self, topic):
        """List all topics, because asking for one could create it."""
        with self.consumer("audit") as consumer:
            found = consumer.list_topics(timeout=PATIENCE).topics.get(topic)
        return len(found.partitions) if found else 0

    def configs(self, topic):
        return next(each["configs"] for each in self.json("topic list") if each["topic"] == topic)

    def values(self, topic):
        """Return each partition's values, including those of aborted transactions."""
        count = self.partitions(topic)
        with self.consumer("audit", **{"isolation.level": "read_uncommitted", "enable.partition.eof": True}) as reader:
            reader.assign([ck.TopicPartition(topic, each, ck.OFFSET_BEGINNING) for each in range(count)])
            return read_to_end(reader, count)

    def offsets(self):
        with self.consumer("billing") as consumer:
            committed = consumer.committed([ck.TopicPartition("orders", each) for each in PARTITIONS], PATIENCE)
        return [each.offset for each in committed]

    def last_records(self):
        records = [json.loads(line) for line in self.run(CHECK_LAG).splitlines() if line.startswith("{")]
        return {each["partition"]: (each["timestamp"], each["value"]) for each in records}


def read_to_end(consumer, partitions):
    found, ended = [[] for _ in range(partitions)], set()
    while len(ended) < partitions:
        message = consumer.poll(PATIENCE)
        if message.error():
            assert message.error().code() == ck.KafkaError._PARTITION_EOF, message.error()
            ended.add(message.partition())
        else:
            found[message.partition()].append(message.value().decode())
    return found


def orders(start, end):
    return [[f"order {partition}-{number}" for number in range(start, end)] for partition in PARTITIONS]


def send(producer, topic, values, **fields):
    errors = []
    for partition, own in enumerate(values):
        for value in own:
            producer.produce(topic, value, partition=partition, on_delivery=lambda it, _: errors.append(it), **fields)
    assert producer.flush(PATIENCE) == 0
    assert not any(errors)


def transact(site, values, *, commit=True):
    producer = ck.Producer(site.settings | {"transactional.id": "shop"})
    producer.init_transactions(PATIENCE)
    producer.begin_transaction()
    send(producer, "orders", values)
    (producer.commit_transaction if commit else producer.abort_transaction)(PATIENCE)


def fill(primary):
    primary.run("bookkeeper topic create orders --partitions 3 --config retention.ms=86400000")
    transact(primary, [["aborted"] * ABORTED for _ in PARTITIONS], commit=False)
    transact(primary, orders(0, CONSUMED))
    with primary.consumer("billing", **{"auto.offset.reset": "earliest", "enable.partition.eof": True}) as consumer:
        consumer.subscribe(["orders"])
        assert read_to_end(consumer, len(PARTITIONS)) == orders(0, CONSUMED)
        consumer.commit(asynchronous=False)
    assert min(primary.offsets()) >= ABORTED + CONSUMED
    transact(primary, orders(CONSUMED, TOTAL))

    # MirrorMaker's defaults would stop the copy at this record, for its size and for its age.
    primary.run("bookkeeper topic create scans --config max.message.bytes=3000000")
    send(ck.Producer(primary.settings | {"message.max.bytes": 3_000_000}), "scans", [[LARGE]], timestamp=1000)
    primary.run("bookkeeper topic alter scans --config message.timestamp.before.max.ms=3600000")

    primary.run("bookkeeper stream create clicks && seq 3 | bookkeeper stream append clicks")


def install_mirror_maker(directory):
    """Write the page's file with shorter intervals, and a stand-in for Kafka's script, which starts the same class."""
    [settings] = (block[2] for block in BLOCK.finditer(PAGE) if block[1] == "properties")
    (directory / "mm2.properties").write_text(settings + "".join(f"{it}.interval.seconds=3\n" for it in INTERVALS))
    script = directory / "bin" / "connect-mirror-maker.sh"
    command = shlex.join(java.command("org.apache.kafka.connect.mirror.MirrorMaker"))
    script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    script.chmod(0o755)


def await_copy(standby, topic, values):
    def is_copied():
        found = standby.values(topic)
        assert not any("aborted" in each for each in found)
        return found == values

    wait_until(lambda: standby.partitions(topic) == len(values), f"the partitions of {topic}", PATIENCE)
    wait_until(is_copied, f"the records of {topic}", PATIENCE)


def check_first_copy(primary, standby):
    await_copy(standby, "orders", orders(0, TOTAL))
    assert primary.values("orders")[0].count("aborted") == ABORTED
    assert standby.configs("orders") == {"retention.ms": "86400000"}
    assert len(last := primary.last_records()) == len(PARTITIONS)
    assert standby.last_records() == last

    await_copy(standby, "scans", [[LARGE]])
    assert standby.configs("scans") == {"max.message.bytes": "3000000"}
    await_copy(standby, "clicks", [["1", "2", "3"]])
    assert standby.run("bookkeeper stream read clicks/0").split() == ["1", "2", "3"]


def check_later_changes(primary, standby):
    primary.run("bookkeeper topic create prices --partitions 2 --config cleanup.policy=compact")
    send(ck.Producer(primary.settings), "prices", [["1"], ["2"]], key="tea")
    await_copy(standby, "prices", [["1"], ["2"]])
    assert standby.configs("prices") == {"cleanup.policy": "compact"}

    primary.run("bookkeeper topic alter prices --partitions 3 --config delete.retention.ms=172800000")
    send(ck.Producer(primary.settings), "prices", [[], [], ["3"]], key="tea")
    await_copy(standby, "prices", [["1"], ["2"], ["3"]])
    wait_until(lambda: standby.configs("prices") == primary.configs("prices"), "the new configuration", PATIENCE)


def check_rights(primary, standby):
    """The page's rights suffice, its passwords stay out of the standby, and nothing was written to the primary."""
    for site in primary, standby:
        assert " is denied " not in site.machine.output()
    [stored] = standby.values("mm2-configs.primary.internal")
    assert any("sasl.jaas.config" in each for each in stored)
    assert not any("password=" in each for each in stored)
    assert {each["topic"] for each in primary.json("topic list")} == {"orders", "scans", "clicks", "prices"}


def keep_standby(primary, standby, directory):
    for site, script in (primary, GRANT_ON_PRIMARY), (standby, GRANT_ON_STANDBY):
        site.run(script)
        site.admit_shop()
    fill(primary)
    install_mirror_maker(directory)
    standby.run(f"{START.strip()} &")
    check_first_copy(primary, standby)
    check_later_changes(primary, standby)
    # MirrorMaker drops offset syncs while ten are in flight, so it may never translate some partitions' offsets.
    wait_until(lambda: max(standby.offsets()) > 0, "the group's offsets", PATIENCE)
    check_rights(primary, standby)


def fail_over(standby):
    standby.run("kill $!; wait $! || true")
    assert "orders" in standby.run(CHECK_GROUP)
    resumed = [0 if each == ck.OFFSET_INVALID else each for each in standby.offsets()]
    assert 0 < max(resumed) <= CONSUMED, resumed
    transact(standby, orders(TOTAL, TOTAL + 10))
    with standby.consumer("billing", **{"auto.offset.reset": "earliest", "enable.partition.eof": True}) as consumer:
        consumer.subscribe(["orders"])
        received = read_to_end(consumer, len(PARTITIONS))
    assert received == [values[offset:] for values, offset in zip(orders(0, TOTAL + 10), resumed, strict=True)]


async def test_a_group_fails_over_to_a_standby_without_skipping_a_record(tmp_path):
    for name in "primary", "standby":
        (tmp_path / name).mkdir()
    async with (
        joined_cluster(tmp_path / "primary", 1, "--broker", *ALONE) as first,
        joined_cluster(tmp_path / "standby", 1, "--broker", *ALONE) as second,
    ):
        for cluster in first, second:
            await cluster.machines[0].logs("bootstrap.servers=")
        with terminal(tmp_path) as shell:
            primary, standby = Site(first, shell, tmp_path), Site(second, shell, tmp_path)
            await asyncio.to_thread(keep_standby, primary, standby, tmp_path)
            await first.stop()
            await asyncio.to_thread(fail_over, standby)
