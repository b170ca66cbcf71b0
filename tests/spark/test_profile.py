"""One profile connects Spark's driver, executors and jobs to a secure cluster, and its key stays in the file."""

import asyncio
import os
from contextlib import closing
from pathlib import Path

import pytest

import bookkeeper.spark
from bookkeeper.cli.settings import SparkClusterOptions
from bookkeeper.cli.spark.common import namespace_uri, with_settings
from bookkeeper.spark.launch import spark_session
from bookkeeper.spark.session import close_idle
from tests.integration.test_roles import ALONE
from tests.support.joined import joined_cluster

from .support import SparkCluster


def run_jobs(spark, profile, outputs):
    bookkeeper.spark.enable(spark)
    assert spark.sparkContext.parallelize(["app.profile"], 1).map(os.path.isfile).collect() == [True]
    rows = spark.sql("select cast(cast(id as string) as binary) as payload from range(0, 10, 1, 1)")
    rows.write.format("bookkeeper").mode("append").save(profile=profile, stream="first")
    records = spark.readStream.format("bookkeeper").load(profile=profile, stream="first", startingOffsets="earliest")
    sink = records.select("payload").writeStream.format("bookkeeper").trigger(availableNow=True)
    query = sink.start(profile=profile, stream="second", checkpointLocation=str(outputs / "checkpoint"))
    query.awaitTermination()
    assert bookkeeper.spark.lag("/streams", query.lastProgress, profile=profile) == {"first": 0}
    command = SparkClusterOptions(bookie_conf=Path(profile))
    options = with_settings(command, "-o", [])
    copied = spark.read.format("bookkeeper").load(
        uri=namespace_uri(command, "/streams", options), stream="second", **options
    )
    (outputs / "plan").write_text(copied._jdf.queryExecution().toString())
    assert sorted(int(row.payload) for row in copied.collect()) == list(range(10))


@pytest.mark.long
@pytest.mark.timeout(1500)
def test_a_profile_connects_spark_and_stays_out_of_its_records(tmp_path, shared_spark):
    profile, outputs = tmp_path / "app.profile", tmp_path / "outputs"
    (events := outputs / "events").mkdir(parents=True)  # the UI is built from these
    settings = {"spark.driver.host": "127.0.0.1", "spark.executor.memory": "512m", "spark.files": str(profile)}
    settings |= {"spark.eventLog.enabled": "true", "spark.eventLog.compress": "false", "spark.cores.max": "1"}
    settings |= {"spark.eventLog.dir": str(events)}
    shared_spark.close()

    async def main():
        async with joined_cluster(tmp_path, 3) as cluster:
            await cluster.run("profile", "create", "app", "--role", "full", "--join", cluster.machines[0].join)
            with (
                closing(SparkCluster(tmp_path / "spark")) as nodes,
                spark_session("tests", nodes.url, settings) as spark,
            ):
                run_jobs(spark, str(profile), outputs)
            close_idle()

    asyncio.run(main())
    files = [*outputs.rglob("*"), *(tmp_path / "spark").rglob("std*")]
    recorded = b"".join(path.read_bytes() for path in files if path.is_file())
    assert b"app.profile" in recorded
    assert profile.read_bytes().partition(b"PRIVATE KEY-----")[2].split()[1] not in recorded


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_queries_and_the_table_job_run_with_the_role_read(tmp_path, spark, caplog):
    profile = str(tmp_path / "team.profile")

    def read(count):
        options = {"profile": profile, "subscribe": "orders"}
        assert spark.read.format("bookkeeper").load(**options).count() == count
        records = spark.readStream.format("bookkeeper").load(**options, startingOffsets="earliest", sourceId="query")
        records.writeStream.format("memory").queryName("as_reader").trigger(
            availableNow=True
        ).start().awaitTermination()
        assert spark.table("as_reader").count() == count

    async with joined_cluster(tmp_path, 1, *ALONE) as cluster:
        for name, role in ("app", "full"), ("team", "read"):
            await cluster.run("profile", "create", name, "--role", role, "--join", cluster.machines[0].join)
        async with bookkeeper.open_namespace("/streams", profile=tmp_path / "app.profile") as namespace:
            await namespace.topics.create("orders", 1)
            for runs in 1, 2:
                async with namespace.topics.open_producer("orders") as producer:
                    await producer.send(b'{"id": 1}')
                job = spark, "/streams", "orders", str(tmp_path / "table")
                report = await asyncio.to_thread(bookkeeper.spark.to_table, *job, profile=profile)
                assert (report.records, report.holds_retention) == (1, False)
                assert caplog.text.count("cannot hold retention back") == runs
            await asyncio.to_thread(read, 2)
            assert await namespace.subscriptions("orders/0").list() == {}
        close_idle()
