"""Runs the examples of the manual's pages on Spark, with their addresses and paths replaced."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

import bookkeeper
import bookkeeper.spark
import bookkeeper.sync
from tests.support.pages import ROOT, page
from tests.support.waiting import wait_until

from .support import LiveCluster
from .test_streams import Streams

PAGES = (
    "pipelines/spark.md",
    "pipelines/streaming.md",
    "reference/spark.md",
    "reference/spark-jobs.md",
    "pipelines/ingest.md",
    "pipelines/offload.md",
    "pipelines/export.md",
    "operate/scrub.md",
    "recover/ledger-metadata.md",
)
BLOCK = re.compile(r"(?ms)^```(\w*)\n(.*?)^```$")
LEFT_OUT = ("-f jdbc", "--apply", "localbookie")
"""Commands that other tests run: they need a database, change what others read, or go on."""
LEDGERS = 21
CLICKS = 3000


def blocks(language: str, places: dict[str, str]) -> list[str]:
    """The page's blocks of one language, with the places of the tests. Raises `AssertionError` if one is not named."""
    text = "".join(map(page, PAGES))
    for name, place in places.items():
        assert name in text, f"the page does not speak of {name} any more"
        text = text.replace(name, place)
    return [body for found, body in BLOCK.findall(text) if found == language]


class Orders:
    """What the page takes for granted: ledgers 5 and 10 to 20, a stream `clicks`, and files."""

    def __init__(self, cluster: LiveCluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        with bookkeeper.sync.connect(cluster.uri) as bk:
            for ledger_id in range(LEDGERS):
                with bk.create_ledger(password=b"s", ensemble_size=3, write_quorum=3, ack_quorum=2) as ledger:
                    assert ledger.id == ledger_id
                    ledger.append_many(b"%d: ERROR %d" % (ledger_id, n) for n in range(300))
        self.streams = Streams(cluster, "/orders")
        self.streams.append("clicks", [b'{"user": %d, "at": %d}' % (n % 7, n) for n in range(CLICKS)], roll=1000)
        (directory / "data/input").mkdir(parents=True)
        (directory / "data/input/1.csv").write_text("id,shop,price\n1,Lyon,9.50\n")
        (directory / "data/orders").mkdir(parents=True)
        (directory / "data/orders/1.csv").write_text("id,price,at\n1,9.50,2024-05-01T12:00:00Z\n")
        for name in ("clicks", "logs"):
            (directory / "data" / name).mkdir(parents=True)
            (directory / "data" / name / "1.txt").write_text("".join(f"line {n}\n" for n in range(500)))

    @property
    def places(self) -> dict[str, str]:
        return {
            "distributedlog-sqlite:///tmp/tour/meta.db?namespace=/streams": self.streams.where,
            "zk://zk1:2181/ledgers": self.cluster.uri,
            "sqlite:///tmp/tour/meta.db": self.cluster.uri,
            "distributedlog://zk1:2181/orders": self.streams.where,
            '"/data/': f'"{self.directory}/data/',
        }


@pytest.fixture(scope="module")
def orders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Orders]:
    """On a cluster of its own, whose first ledgers have the numbers that the page names."""
    directory = tmp_path_factory.mktemp("orders")
    cluster = LiveCluster(directory / "cluster", 3)
    yield Orders(cluster, directory)
    cluster.close()


def run_block(code: str, names: dict[str, Any], spark: SparkSession) -> None:
    """Run a Python block. Its queries are stopped after their first batch."""
    exec(compile(code, "a block of the page", "exec"), names)
    for query in spark.streams.active:
        wait_until(lambda query=query: not query.isActive or query.lastProgress is not None, "a batch is read")
        assert query.exception() is None, str(query.exception())
        query.stop()


@pytest.mark.timeout(600)
@pytest.mark.long
def test_the_example_pipeline_exits_cleanly_on_ctrl_c(orders: Orders) -> None:
    program = [sys.executable, ROOT / "examples/spark_pipeline.py", orders.streams.where, "data/input", "data/state"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(program, cwd=orders.directory, process_group=0, **pipes) as pipeline:
        try:
            first = pipeline.stdout.readline()
        finally:
            os.killpg(pipeline.pid, signal.SIGINT)
        errors = pipeline.communicate()[1]
    assert (first, pipeline.returncode) == ("Lyon 9.50\n", 0), errors
    assert errors.endswith('Setting Spark log level to "ERROR".\n'), "only the JVM's start may print"


@pytest.mark.timeout(600)
@pytest.mark.long
def test_the_python_of_the_page(spark: SparkSession, orders: Orders) -> None:
    names: dict[str, Any] = {}
    for code in blocks("python", orders.places):
        run_block(code, names, spark)
    assert names["arriving"].stop().rows == names["cheap"].count() == 1
    assert names["report"].clean
    assert names["df"].count() == 12 * 300
    assert names["records"].count() >= CLICKS


@pytest.mark.timeout(1800)
@pytest.mark.long
def test_the_commands_of_the_page(orders: Orders) -> None:
    (orders.directory / "passwords.txt").write_text("s\n")
    places = {**orders.places, " /data/": f" {orders.directory}/data/", " /archive": f" {orders.directory}/archive"}
    lost = orders.cluster.bookies[0].id
    stands = {
        "b7:3181,b9:3181": lost,
        "0-99999": "0-99",
        "--bookies 12": f"--bookies {len(orders.cluster.bookies)}",
        "passwords.txt": str(orders.directory / "passwords.txt"),
    }
    script = "".join(
        line + "\n"
        for body in blocks("", {**places, **stands})
        for line in body.replace("\\\n", "").splitlines()
        if line.startswith(("bookkeeper ", "export ")) and not any(word in line for word in LEFT_OUT)
    )
    assert script.count("bookkeeper spark") > 8
    environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", "-exc", script],
        env=environ,
        cwd=orders.directory,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
