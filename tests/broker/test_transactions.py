"""Transactions with real clients, and beside Apache Kafka."""

import asyncio
import subprocess
import sys
import threading
from contextlib import closing

import aiokafka
import confluent_kafka as ck
import pytest
from typer.testing import CliRunner

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.testing import EmbeddedCluster
from tests.support import tables
from tests.support.references import ROOT
from tests.support.scale import scaled

from .differential.compare import KAFKA_SETTINGS, OUR_SETTINGS
from .differential.transactions import SINGLE_KAFKA, Comparison
from .java.server import kafka_server

pytestmark = pytest.mark.slow


def test_the_examples_table_has_exactly_the_committed_transfers(cluster, servers, tmp_path):
    def update_table():
        bookkeeper.spark.to_table(None, uri, "postings", str(tmp_path), retry_timeout=30)
        return tables.rows(tmp_path, "transfer, cents", "order by 1, 2")

    uri = f"distributedlog-{cluster.uri}?namespace=/streams"
    command = [sys.executable, ROOT / "examples/transfers.py", servers, "20"]
    expected = [(number, sign * (100 + number)) for number in range(20) if number % 5 != 4 for sign in (-1, 1)]
    for debits in (3, 3, 5):
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            for _ in range(debits):
                process.stdout.readline()
            process.kill()
        assert set(update_table()) <= set(expected)
    last = subprocess.run(command, stderr=subprocess.PIPE, text=True, timeout=300)
    assert (last.returncode, last.stderr) == (0, "")
    assert update_table() == expected


def test_commands_and_jobs_name_the_transaction_at_which_they_stop(
    cluster, servers, name, tmp_path, caplog, monkeypatch
):
    uri, producer = (
        f"distributedlog-{cluster.uri}?namespace=/streams",
        ck.Producer({"bootstrap.servers": servers, "transactional.id": name}),
    )
    producer.init_transactions(120)
    producer.begin_transaction()
    producer.produce(name, b"{}", partition=0)
    assert not producer.flush(120)
    with closing(ck.Consumer({"bootstrap.servers": servers, "group.id": name})) as consumer:
        producer.send_offsets_to_transaction([ck.TopicPartition(name, 0, 0)], consumer.consumer_group_metadata(), 120)
        consumer.commit(offsets=[ck.TopicPartition(name, 1, 0)], asynchronous=False)
    with bookkeeper.sync.open_namespace(uri) as ns, ns.open_writer(f"{name}/0", lock_timeout=120) as writer:
        writer.append_batch([b"{}"] * 30)
    for command in ("topic", "consume"), ("topic", "info"), ("group", "info"):
        done = CliRunner().invoke(app, [*command, name, "--uri", cluster.uri])
        assert f"wait for 1 unfinished transaction, the oldest of {name!r}" in " ".join(done.stderr.split())
        assert f"readers of {name} wait" in " ".join(done.stderr.split())
    report = bookkeeper.spark.to_table(None, uri, name, str(tmp_path / "table"))
    bookkeeper.spark.offload(None, uri, str(tmp_path / "files"), stream=f"{name}/0")
    blockage = f"the open transaction of {name!r} holds back 31 records of {name}/0, from offset 0 on"
    assert (report.open_transactions, report.blocked_records, report.lag) == ((blockage,), 31, 0)
    assert blockage in caplog.text
    stop, reports = threading.Event(), []

    def note(report):
        reports.append(report.blocked_records)
        if report.blocked_records:
            stop.set()

    monkeypatch.setattr("bookkeeper.tables.open_transactions.CHECK_SECONDS", 0)
    bookkeeper.spark.to_table(
        None, uri, name, str(tmp_path / "table"), follow=True, interval=0.1, on_progress=note, stop=stop
    )
    assert reports == [0, 31]
    assert "segment 1 has an open transaction" in caplog.text
    producer.abort_transaction(120)


async def test_python_clients_reach_the_end_behind_aborted_records(servers, name):
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=servers, transactional_id=name) as producer:
        for value in b"x", b"a", b"y":
            await producer.begin_transaction()
            await producer.send_and_wait(name, value, partition=0)
            await (producer.commit_transaction if value == b"a" else producer.abort_transaction)()
    for start, expected in (0, [b"a"]), (2, []):
        async with aiokafka.AIOKafkaConsumer(bootstrap_servers=servers, isolation_level="read_committed") as consumer:
            consumer.assign([partition := aiokafka.TopicPartition(name, 0)])
            consumer.seek(partition, start)
            values = []
            while await consumer.position(partition) < 3:
                values += [each.value for each in (await consumer.getmany(timeout_ms=100)).get(partition, ())]
        assert values == await asyncio.to_thread(read_with_librdkafka, servers, name, start) == expected


def read_with_librdkafka(servers, topic, start):
    consumer, values = ck.Consumer({"bootstrap.servers": servers, "group.id": "g", "enable.partition.eof": True}), []
    consumer.assign([ck.TopicPartition(topic, 0, start)])
    while not (message := consumer.poll(120)).error():
        values.append(message.value())
    consumer.close()
    assert (message.error().code(), message.offset()) == (ck.KafkaError._PARTITION_EOF, 3)
    return values


@pytest.mark.long
def test_the_broker_responds_as_kafka_does(tmp_path):
    with (
        kafka_server(tmp_path, KAFKA_SETTINGS | SINGLE_KAFKA) as theirs,
        EmbeddedCluster(1, brokers=1, broker_settings=OUR_SETTINGS) as ours,
    ):
        comparison = Comparison(ours.bootstrap_servers, theirs)
        for seed in range(scaled(12, 200)):
            assert not (report := asyncio.run(comparison.check(seed))), report
