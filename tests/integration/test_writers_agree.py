"""All writers apply a topic's rules alike, and Python treats each mistake as the commands do.

Spark's sink is called as Spark calls it, without a JVM.
"""

import asyncio
import os
import time
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count

import pytest

pytest.importorskip("pyspark")
pytest.importorskip("confluent_kafka")

import pyarrow as pa
from confluent_kafka import KafkaException, Producer
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper import (
    BookKeeperError,
    Codec,
    CompactionPolicy,
    KeyedRecord,
    NotOwnerError,
    RetentionMode,
    RetentionPolicy,
    StreamPolicy,
)
from bookkeeper.cli.app import app
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics import admission
from bookkeeper.topics.config_table import Effect, names_for
from tests.support import sink

pytestmark = pytest.mark.slow

NUMBERS, HOUR = count(), 3_600_000
STORED, REFUSED, RESTAMPED = "stored", "refused", "stored with the current time"


@pytest.fixture(scope="module")
def cluster():
    with EmbeddedCluster(3, brokers=1) as started:
        yield started


class Site:
    def __init__(self, cluster, directory):
        self.directory = directory
        self.cluster, self.uri = cluster, f"distributedlog-{cluster.uri}?namespace=/streams"
        self.ns = bookkeeper.sync.open_namespace(self.uri, create=True)

    def new_topic(self, configs=None):
        return self.ns.topics.create(f"topic-{next(NUMBERS)}", 1, configs).name

    def run(self, line):
        result = CliRunner().invoke(app, [*line.split(), "--uri", self.cluster.uri])
        if result.exit_code:
            raise BookKeeperError(result.stderr)

    def broker(self, topic, record):
        producer, errors = Producer({"bootstrap.servers": self.cluster.bootstrap_servers}), []
        for _ in range(2):
            producer.produce(
                topic,
                record.value,
                record.key,
                timestamp=record.event_ms or 0,
                on_delivery=lambda e, _: errors.append(e),
            )
            assert not producer.flush(120)
        if any(errors):
            raise KafkaException(errors[0])
        self.ns.recover(f"{topic}/0", lock_timeout=120)  # makes them visible

    def producer(self, topic, record):
        with self.ns.topics.open_producer(topic) as producer:
            first = producer.send(record.value, key=record.key, timestamp=record.event_ms)
            assert [first, *producer.send_batch([record])] == [(0, 0), (0, 1)]

    def command(self, topic, record):
        (file := self.directory / topic).write_bytes((record.value + b"\n") * 2)
        self.run(f"topic produce {topic} {file}" + (f" --key {record.key.decode()}" if record.key else ""))

    def stream(self, topic, record):
        for _ in range(2):
            with self.ns.open_writer(f"{topic}/0") as writer:
                writer.append(record.value, key=record.key, timestamp=record.event_ms)

    def sink(self, topic, record, option="topic", **options):
        async def write():
            async with bookkeeper.open_namespace(self.uri) as namespace:
                await sink.write(namespace, rows, rows, **{option: topic}, **options)

        rows = {"key": pa.array([record.key], pa.binary()), "value": [record.value]}
        rows |= {"timestamp": [datetime.fromtimestamp(record.event_ms / 1000, UTC)]} if record.event_ms else {}
        asyncio.run(write())

    def appending_sink(self, topic, record):
        self.sink(f"{topic}/0", record, "stream", delivery="at-least-once")

    def outcome(self, writer, configs, record):
        topic = self.new_topic(configs)
        try:
            getattr(self, writer)(topic, record)
        except (BookKeeperError, KafkaException):
            assert not list(self.ns.topics.read(topic))
            return REFUSED
        found = list(self.ns.topics.read(topic))
        assert [(each.key, each.value) for each in found] == [(record.key, record.value)] * 2
        if record.event_ms not in (None, found[0].timestamp):
            return RESTAMPED
        return STORED

    def compare(self, configs, record, producers, stream_writers):
        """`topic produce` takes no timestamps."""
        expected = dict.fromkeys(["broker", "producer", *["command"] * (record.event_ms is None)], producers)
        expected |= dict.fromkeys(["stream", "sink", "appending_sink"], stream_writers)
        assert {writer: self.outcome(writer, configs, record) for writer in expected} == expected


@pytest.fixture
def site(cluster, tmp_path):
    with (made := Site(cluster, tmp_path)).ns:
        yield made


CASES = [
    ("max.message.bytes", 1000, KeyedRecord(b"x" * 900, b"k"), STORED, STORED),
    ("max.message.bytes", 1000, KeyedRecord(b"x" * 1001, b"k"), REFUSED, REFUSED),
    ("message.timestamp.after.max.ms", 3 * HOUR, KeyedRecord(b"x", event_ms=2 * HOUR), STORED, STORED),
    ("message.timestamp.after.max.ms", HOUR, KeyedRecord(b"x", event_ms=2 * HOUR), REFUSED, REFUSED),
    ("message.timestamp.before.max.ms", HOUR, KeyedRecord(b"x", event_ms=-2 * HOUR), REFUSED, REFUSED),
    ("message.timestamp.type", "LogAppendTime", KeyedRecord(b"x"), STORED, STORED),
    ("message.timestamp.type", "LogAppendTime", KeyedRecord(b"x", event_ms=2 * HOUR), RESTAMPED, REFUSED),
    ("cleanup.policy", "compact", KeyedRecord(b"x", b"k"), STORED, STORED),
    ("cleanup.policy", "compact", KeyedRecord(b"x"), REFUSED, REFUSED),
]


@pytest.mark.parametrize(("setting", "value", "record", "producers", "stream_writers"), CASES)
def test_every_writer_under_every_setting(site, setting, value, record, producers, stream_writers):
    assert {each[0] for each in CASES} >= set(names_for(Effect.ADMISSION))
    record = replace(record, event_ms=record.event_ms and record.event_ms + 1000 * int(time.time()))
    site.compare({setting: value}, record, producers, stream_writers)


def test_one_new_rule_reaches_every_writer(site, monkeypatch):
    rule = admission.Rule(lambda _to, batch, _now: "too short" if batch.largest < 50 else None, admission.Fault.RECORD)
    monkeypatch.setattr(admission, "RULES", (*admission.RULES, rule))
    site.compare({}, KeyedRecord(b"x"), REFUSED, REFUSED)


def policy(**fields):
    return lambda ns, t, **more: ns.set_policy(StreamPolicy(**fields), f"{t}/0", **more)


MISTAKES = {
    "stream create {}": (lambda ns, t, **more: ns.create(t, **more), "is a topic"),
    "stream create {}/1": (lambda ns, t, **more: ns.create(f"{t}/1", **more), "the last partition"),
    f"stream append {{}} {__file__} --create": (
        lambda ns, t, **more: ns.open_writer(t, create=True, **more).close(),
        "is a topic",
    ),
    "stream rename {0}-other {0}": (lambda ns, t, **more: ns.rename(f"{t}-other", t, **more), "is a topic"),
    "stream rename {0}/0 {0}-new": (lambda ns, t, **more: ns.rename(f"{t}/0", f"{t}-new", **more), "is a partition"),
    "stream delete {}/0 --force": (lambda ns, t, **more: ns.delete(f"{t}/0", **more), "is a partition"),
    "stream policy {}/0 --compact": (policy(codec=Codec.KV1, compaction=CompactionPolicy()), "cleanup.policy"),
    "stream policy {}/0 --codec raw": (policy(codec=Codec.RAW), "need the codec kv1"),
}


@pytest.mark.parametrize("line", MISTAKES, ids=lambda line: line.split()[1])
def test_python_and_the_command_refuse_a_mistake_alike_unless_it_is_confirmed(site, line):
    def command(_, topic, ignore_topic=False):
        site.run(line.format(topic) + " --ignore-topic" * ignore_topic)

    def state(topic):
        return {
            end: site.ns.exists(topic + end) and site.ns.policy(topic + end)
            for end in ("", "/0", "/1", "-other", "-new")
        }

    (python, cause), outcomes = MISTAKES[line], []
    for call in (python, command):
        site.ns.create(f"{(topic := site.new_topic())}-other")
        before = state(topic)
        with pytest.raises(BookKeeperError, match=f"{cause}.*ignore_topic=True or --ignore-topic"):
            call(site.ns, topic)
        assert state(topic) == before
        call(site.ns, topic, ignore_topic=True)
        outcomes.append(state(topic))
    assert outcomes[0] == outcomes[1] != before


@pytest.mark.parametrize(
    ("line", "python", "warning"),
    [
        (
            "stream policy {}/0 --max-age 0 --retention auto",
            policy(retention=RetentionPolicy(RetentionMode.AUTO, 0)),
            "expire at once",
        ),
        (
            "topic alter {} --config max.message.bytes=9000000",
            lambda ns, t: ns.topics.alter(t, configs={"max.message.bytes": 9000000}),
            "is refused",
        ),
    ],
)
def test_python_and_the_command_warn_alike(site, caplog, line, python, warning):
    for call in (python, lambda _, topic: site.run(line.format(topic))):
        call(site.ns, topic := site.new_topic())
        assert (caplog.text.count(warning), site.ns.codec(f"{topic}/0")) == (1, Codec.KV1)
        caplog.clear()


def test_a_limit_needs_a_mode_in_a_policy_but_not_in_the_command(site):
    topic = site.new_topic()
    with pytest.raises(BookKeeperError, match="needs a mode"):
        policy(retention=RetentionPolicy(max_age=60))(site.ns, topic)
    assert site.ns.policy(f"{topic}/0").retention is None
    site.run(f"stream policy {topic}/0 --max-age 60")
    assert site.ns.policy(f"{topic}/0").retention.mode is RetentionMode.AUTO


def test_an_existing_shadow_keeps_working_and_doctor_names_it(cluster):
    with bookkeeper.sync.open_namespace(f"distributedlog-{cluster.uri}?namespace=/shadowed", create=True) as ns:
        ns.topics.create("orders")
        for opening in (ns.open_writer, ns.open_reader):
            with pytest.raises(bookkeeper.StreamNotFoundError, match="orders is a topic"):
                opening("orders")
        ns.create("orders", ignore_topic=True), ns.create("orders/5", ignore_topic=True)
        with ns.open_writer("orders", create=True) as writer:
            writer.append(b"x")
    with bookkeeper.sync.connect_admin(cluster.uri) as admin:
        found = [each.what for each in admin.diagnose().findings if each.name == "topics-shadowed"]
    assert any("/shadowed" in each and "orders, orders/5" in each for each in found)


def test_a_held_lock_names_its_process_and_the_remedy(site):
    topic, text = site.new_topic(), rf"\(process {os.getpid()}\).*Kafka client"
    with site.ns.topics.open_producer(topic, lock_timeout=0) as producer:
        with site.ns.open_writer(f"{topic}/0"):
            with pytest.raises(NotOwnerError, match=text) as caught:
                site.ns.open_writer(f"{topic}/0", lock_timeout=0)
            assert "process" not in caught.value.owner
            with pytest.raises(NotOwnerError, match=text):
                producer.send(b"x")
        assert producer.send(b"y") == (0, 0)
