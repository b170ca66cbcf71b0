"""Java's and librdkafka's clients obey a quota's throttle time, and report no error (spec broker §7.4)."""

import re
import subprocess

import confluent_kafka as ck
import pytest

import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster

from . import java
from .test_python_clients import confluent_consumer, poll

RATE = 200_000
RECORDS, SIZE = 500, 1000
"""Together they take the quota of two and a half seconds."""


@pytest.fixture(scope="module")
def servers():
    with EmbeddedCluster(1, brokers=1) as cluster:
        with (
            bookkeeper.sync.connect(cluster.uri) as client,
            bookkeeper.sync.open_namespace("/streams", client=client) as namespace,
        ):
            namespace.quotas.set(client_id="*", producer_byte_rate=RATE, consumer_byte_rate=RATE)
        yield cluster.bootstrap_servers


def test_librdkafka_is_throttled_and_keeps_its_records_in_order(servers):
    throttles, errors, offsets = [], [], []
    callbacks = {"throttle_cb": lambda event: throttles.append(event.throttle_time), "error_cb": errors.append}
    values = [b"%d" % number + bytes(SIZE) for number in range(RECORDS)]
    settings = {"bootstrap.servers": servers, "enable.idempotence": True, "batch.size": 50_000}
    producer = ck.Producer(settings | callbacks)
    for value in values:
        producer.produce("rdkafka", value, on_delivery=lambda error, message: offsets.append(error or message.offset()))
    assert producer.flush(60) == 0
    assert offsets == [*range(RECORDS)]
    assert any(throttles)

    throttles.clear()
    consumer = confluent_consumer(servers, "rdkafka", **callbacks)
    consumer.subscribe(["rdkafka"])
    assert [message.value() for message in poll(consumer, RECORDS)] == values
    consumer.close()
    assert any(throttles)
    assert errors == []


def run_tool(*words):
    done = subprocess.run(java.command(*words, "--print-metrics"), capture_output=True, text=True, timeout=120)
    assert (done.returncode, "Exception" in done.stderr) == (0, False), done.stderr
    return done.stdout


def metric(output, name):
    return float(re.search(rf":{name}:\{{client-id=[^,}}]*\}}\s*: (\S+)", output)[1])


@pytest.mark.interop
@pytest.mark.long
def test_javas_clients_are_throttled_without_an_error(servers):
    load = "--num-records", RECORDS, "--record-size", SIZE, "--throughput", -1
    produced = run_tool(
        "ProducerPerformance", "--topic", "java", *load, "--producer-props", f"bootstrap.servers={servers}"
    )
    assert metric(produced, "produce-throttle-time-max") > 0
    assert (metric(produced, "record-send-total"), metric(produced, "record-error-total")) == (RECORDS, 0)

    consumed = run_tool("ConsumerPerformance", "--topic", "java", "--messages", RECORDS, "--bootstrap-server", servers)
    assert metric(consumed, "fetch-throttle-time-max") > 0
    assert metric(consumed, "records-consumed-total") == RECORDS
