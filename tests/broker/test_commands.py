"""`bookkeeper broker`, its metrics, and the manual's page."""

import os
import re
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from bookkeeper.broker import BrokerConfiguration
from tests.support.pages import run

from .test_python_clients import RECORDS, confluent_consumer, poll, send

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/metrics.md").read_text()


def command(cluster, *arguments):
    return [sys.executable, "-m", "bookkeeper", "broker", "--uri", cluster.uri, "-N", "/own", *map(str, arguments)]


@pytest.mark.long
def test_the_example_consumes_what_it_produced(tmp_path):
    script = f"""
        bookkeeper localbookie 3 --dir {tmp_path}/cluster --broker > cluster.out &
        until grep -q bootstrap.servers cluster.out; do sleep 0.2; done
        python3 examples/kafka_group.py $(sed -n 's/^bootstrap.servers=//p' cluster.out) 2> errors.txt
    """
    assert "0 b'order-1' b'placed'\n1 b'order-1' b'paid'\n" in run(script, tmp_path)
    assert (tmp_path / "errors.txt").read_text() == ""


def test_the_manual_lists_every_setting():
    page = (DOCS / "settings.md").read_text()
    keys = [f"`broker.{field.alias}`" for field in BrokerConfiguration.model_fields.values()]
    assert [key for key in keys if key not in page] == []


def test_a_broker_reads_its_settings_serves_metrics_and_stops_cleanly(cluster, tmp_path):
    (tmp_path / "broker").write_text("num.partitions=${env:PARTITIONS}\nmetrics.address=127.0.0.1:0\nlog.dirs=/x\n")
    words = command(
        cluster, "--port", 0, "--properties", tmp_path / "broker", "-X", "group.initial.rebalance.delay.ms=0"
    )
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(words, env=os.environ | {"PARTITIONS": "3"}, **pipes) as broker:
        try:
            url, servers = (broker.stdout.readline().strip().partition("=")[2] for _ in range(2))
            assert send(servers, "t", RECORDS[:2]) == [0, 1]
            consumer = confluent_consumer(servers, "g")
            consumer.subscribe(["t"])
            poll(consumer, 2)
            consumer.close()
            with urllib.request.urlopen(url) as page, urllib.request.urlopen(url.replace("metrics", "ready")) as ready:
                families, status = list(text_string_to_metric_families(page.read().decode())), ready.status
            taken = subprocess.run(command(cluster, "--port", servers.rpartition(":")[2]), **pipes)
        finally:
            broker.terminate()
        log = broker.stderr.read()
    assert (broker.returncode, status, "unknown broker setting log.dirs" in log) == (0, 200, True)
    assert (taken.returncode, "choose another address or port" in taken.stderr) == (2, True)
    values = {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}
    assert values["broker_led_partitions",] == 3 + 8
    assert values["broker_records_in_total", "t"] == values["broker_log_end_offset", "t", "0"] == 2
    assert values["broker_group_committed_offset", "g", "t", "0"] == 2
    names = {re.sub("_(count|sum)$", "", name) for name, *_ in values if name.startswith("broker_")}
    assert [name for name in names if f"`{name}`" not in PAGE] == []


@pytest.mark.parametrize(
    ("setting", "code"),
    [("listeners=PLAINTEXT://127.0.0.1:{port}", 1), ("metrics.address=127.0.0.1:{port}", 1), ("num.partitions=x", 2)],
)
def test_a_service_manager_can_tell_a_busy_port_from_invalid_settings(cluster, tmp_path, setting, code):
    with socket.create_server(("127.0.0.1", 0)) as holder:
        setting = setting.format(port=holder.getsockname()[1])
        words = command(cluster, "-X", "listeners=PLAINTEXT://127.0.0.1:0", "-X", setting)
        ended = subprocess.run(words, env=os.environ | {"NOTIFY_SOCKET": str(tmp_path / "manager")}, timeout=120)
    assert ended.returncode == code
