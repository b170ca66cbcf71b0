"""A real Spark cluster (master, two workers, executors as processes of their own), and kill -9 of its executors and of
bookies while they read. `make test-spark` does it 20 times on more data."""

from __future__ import annotations

import os
import random
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from pyspark import cloudpickle
from pyspark.sql import SparkSession

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.spark import read_ledgers
from bookkeeper.spark.launch import spark_session
from bookkeeper.tables import runner, source
from bookkeeper.tables.storage import layout
from bookkeeper.tables.upsert import latest
from tests.support.tables import Pipeline, rows
from tests.support.waiting import wait_until

from .support import CHECKSUM_SQL, FULL, Killer, LiveCluster, SparkCluster, checksum, kill_one

ROUNDS = 20 if FULL else 3
ENTRIES = 1_000_000 if FULL else 200_000


@pytest.fixture(scope="module")
def executors(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SparkCluster]:
    running = SparkCluster(tmp_path_factory.mktemp("standalone") / "spark")
    yield running
    running.close()


@pytest.fixture(scope="module")
def remote(executors: SparkCluster, shared_spark: ExitStack) -> Iterator[SparkSession]:
    """A session on that cluster."""
    shared_spark.close()
    settings = {
        "spark.driver.host": "127.0.0.1",
        "spark.executor.memory": "512m",
        "spark.task.maxFailures": "20",
    }
    with spark_session("tests", executors.url, settings) as session:
        yield session


@pytest.mark.long
def test_reading_and_jobs_on_a_standalone_cluster(
    remote: SparkSession, executors: SparkCluster, cluster: LiveCluster, tmp_path: Path
) -> None:
    data = [b"%d of many" % n for n in range(50_000)]
    ledger_id = cluster.write(data, password=b"p")
    frame = read_ledgers(remote, cluster.uri, ledger_id, password="p", minPartitions=6)
    assert frame.selectExpr(CHECKSUM_SQL).collect()[0][0] == checksum(data)
    assert len(executors.executors()) == 2
    report = bookkeeper.spark.export(remote, cluster.uri, ledger_id, str(tmp_path / "out"), password="p")
    assert report.rows == len(data)
    assert bookkeeper.spark.scrub(remote, cluster.uri, ledger_id).clean
    assert bookkeeper.spark.usage(remote, cluster.uri, ledger_id).entries == len(data)


@pytest.mark.timeout(1800)
@pytest.mark.long
def test_executors_and_a_bookie_killed_while_they_read(
    remote: SparkSession, executors: SparkCluster, cluster: LiveCluster
) -> None:
    dice = random.Random(7)
    ledger_id = cluster.write(b"%d " % n + bytes(100) for n in range(ENTRIES))
    expected = checksum(b"%d " % n + bytes(100) for n in range(ENTRIES))
    members = [cluster.bookie(name) for name in cluster.metadata(ledger_id).last_ensemble[1]]
    struck = 0
    for _ in range(ROUNDS):
        wait_until(lambda: len(executors.executors()) == 2, "two executors")
        victim = dice.choice(members)
        strikes = [lambda: kill_one(executors.executors(), dice), lambda victim=victim: cluster.kill(victim)]
        dice.shuffle(strikes)
        frame = read_ledgers(remote, cluster.uri, ledger_id, minPartitions=12)
        with Killer(strikes, dice, within=2.0) as killer:
            row = frame.selectExpr("count(*)", "sum(length(payload))", CHECKSUM_SQL).collect()[0]
        struck += killer.done
        assert tuple(row) == (ENTRIES, sum(len(b"%d " % n) + 100 for n in range(ENTRIES)), expected)
        if not victim.running:
            cluster.restart(victim)
    assert struck >= ROUNDS, "the kills came too late: the reads were over"


def _on_executor(work, mark, unit):
    """Run a task, and return the process id of its executor with the result. The first that finds `mark` kills that."""
    executor = int(Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1])
    result = work(unit)
    try:
        mark.unlink()
    except FileNotFoundError:
        return executor, result
    os.kill(executor, signal.SIGKILL)
    os._exit(1)


@pytest.mark.long
def test_both_executors_write_a_table_which_is_exact_after_one_is_killed(
    remote: SparkSession, executors: SparkCluster, cluster: LiveCluster, tmp_path: Path, monkeypatch
) -> None:
    run, stages, kills, dice, last = runner.TaskRunner.__call__, [], [], random.Random(1), {}

    def observed(self, units, work, size):
        name = getattr(getattr(work, "func", work), "__name__", type(work).__name__)
        if not units or name in ("_mark", "merge_notes"):
            return run(self, units, work, size)
        wait_until(lambda: remote.sparkContext.defaultParallelism == len(executors.executors()) == 2, "two executors")
        if name in kills:
            kills.remove(name)
            (tmp_path / "kill").touch()
        found = run(self, units, partial(_on_executor, work, tmp_path / "kill"), size)
        stages.append((name, len({executor for executor, _ in found})))
        return [result for _, result in found]

    def store():
        for partition in 0, 1:
            records = [(f"{partition}-{dice.randrange(30_000)}", {"n": n, "text": "x" * 50}) for n in range(20_000)]
            for start in range(0, len(records), 2000):
                pipeline.send(*records[start : start + 2000], partition=partition)
            last.update((key, row["n"]) for key, row in records)
        pipeline.run(mode="latest", retry_timeout=600, targetPartitionBytes="1m")
        assert dict(found := rows(pipeline.table, "decode(_key), n")) == last
        assert len(found) == len(last)

    cloudpickle.register_pickle_by_value(sys.modules[__name__])  # the executors cannot import the tests
    monkeypatch.setattr(runner.TaskRunner, "__call__", observed)
    monkeypatch.setattr(source, "SHARD_BYTES", 1 << 20)
    monkeypatch.setattr(latest, "SEARCHED_KEYS", 20_000)
    monkeypatch.setattr(layout.packed, "__defaults__", (2 << 20,))
    uri = f"distributedlog-{cluster.uri}?namespace=/standalone"
    with bookkeeper.sync.open_namespace(uri, create=True) as namespace:
        pipeline = Pipeline(namespace, uri, "orders", tmp_path / "table", spark=remote)
        store()
        stages.clear()
        store()
        assert stages == [("Staging", 2), ("find", 2), ("resolve", 2), ("Writing", 2)]
        kills += "resolve", "Writing"
        store()
    assert not kills
    assert not (tmp_path / "kill").exists()
