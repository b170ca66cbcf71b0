"""Quotas with real clients and tools. A throttled client slows down, and sees no error."""

import json
import re
import subprocess

import confluent_kafka as ck
import pytest
from typer.testing import CliRunner

from bookkeeper.cli.app import app
from tests.support.waiting import wait_until

from . import java

RATE = 100_000
RECORDS = 500
SIZE = 1000


@pytest.fixture
def quota(cluster):
    def run(*words, code=0):
        result = CliRunner().invoke(app, ["quota", *words], env={"BOOKKEEPER_URI": cluster.uri})
        assert result.exit_code == code, result.output
        return result.output

    return run


def limits_of(quota, client_id):
    listed = json.loads(quota("list", "--json"))
    return {each["kind"]: each["limit"] for each in listed if each["client_id"] == client_id}


def test_the_commands_set_list_and_delete_quotas(quota, name):
    quota("set", "--client-id", name, "--producer-byte-rate", "2MB", "--request-percentage", "12.5")
    assert limits_of(quota, name) == {"producer_byte_rate": 2_000_000, "request_percentage": 12.5}
    assert re.search(rf"{name}\s+request_percentage\s+12.5", quota("list"))
    assert "needs a user, a client id or both" in quota("set", "--producer-byte-rate", "1", code=2)
    assert "above 0" in quota("set", "--client-id", name, "--consumer-byte-rate", "0", code=2)
    quota("delete", "--client-id", name, "--kind", "request_percentage")
    assert limits_of(quota, name) == {"producer_byte_rate": 2_000_000}
    quota("delete", "--client-id", name)
    assert "no such quota" in quota("delete", "--client-id", name, code=1)


def test_librdkafka_obeys_a_throttle_without_an_error(quota, servers, name):
    quota("set", "--client-id", name, "--producer-byte-rate", str(RATE), "--consumer-byte-rate", str(RATE))
    throttles, errors = [], []
    settings = {"bootstrap.servers": servers, "client.id": name, "error_cb": errors.append}
    settings["throttle_cb"] = lambda event: throttles.append(event.throttle_time)
    values = [b"%0*d" % (SIZE, number) for number in range(RECORDS)]

    producer = ck.Producer(settings | {"enable.idempotence": True, "batch.size": 20_000})
    for value in values:
        producer.produce(name, value, partition=0, on_delivery=lambda error, _: error and errors.append(error))
    assert (producer.flush(120), errors) == (0, [])
    assert any(throttles)

    throttles.clear()
    consumer = ck.Consumer(settings | {"group.id": name, "max.partition.fetch.bytes": 40_000})
    consumer.assign([ck.TopicPartition(name, 0, 0)])
    received = []
    wait_until(lambda: received.extend(consumer.consume(RECORDS, 0.2)) or len(received) >= RECORDS, "all records")
    consumer.close()
    assert ([message.value() for message in received], errors) == (values, [])
    assert any(throttles)


@pytest.mark.interop
def test_kafkas_tool_manages_quotas_that_javas_clients_obey(quota, servers, name):
    def tool(main, *words):
        done = subprocess.run(java.command(main, *words), capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Exception" not in done.stdout + done.stderr
        return done.stdout

    def longest_throttle(output, kind):
        return max(map(float, re.findall(rf"{kind}-throttle-time-max:\S*\s*: ([\d.]+)", output)))

    configs = "kafka.admin.ConfigCommand", "--bootstrap-server", servers, "--entity-type", "clients"
    configs += "--entity-name", name
    tool(*configs, "--alter", "--add-config", f"producer_byte_rate={RATE},consumer_byte_rate={RATE}")
    assert f"producer_byte_rate={RATE}" in tool(*configs, "--describe")
    assert limits_of(quota, name) == {"producer_byte_rate": RATE, "consumer_byte_rate": RATE}

    load = "--topic", name, "--num-records", RECORDS, "--record-size", SIZE, "--throughput", -1, "--print-metrics"
    produced = tool(
        "ProducerPerformance", *load, "--producer-props", f"bootstrap.servers={servers}", f"client.id={name}"
    )
    assert f"{RECORDS} records sent" in produced
    assert longest_throttle(produced, "produce") > 0

    read = "--bootstrap-server", servers, "--topic", name, "--from-beginning", "--max-messages", RECORDS
    own = "--consumer-property", f"client.id={name}", "--consumer-property", "max.partition.fetch.bytes=40000"
    assert len(tool("consumer.ConsoleConsumer", *read, *own).split()) == RECORDS

    tool(*configs, "--alter", "--delete-config", "producer_byte_rate,consumer_byte_rate")
    assert limits_of(quota, name) == {}
