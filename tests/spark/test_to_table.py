"""The job `to_table` with real Spark tasks, and the manual's examples. tests/tables has the rest, without Spark."""

import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
from decimal import Decimal

import pyarrow.parquet as pq
import pytest
from pyarrow import fs
from typer.testing import CliRunner

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables import runner
from tests.support import pages
from tests.support.s3 import BUCKET
from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import Pipeline, encoded, rows
from tests.tables.outside.postgres import assert_same_rows
from tests.tables.outside.shop import captured, replay
from tests.tables.outside.spark_sql import spark_sql

from .support import spark_command
from .test_s3 import s3 as s3

PAGE = pages.page("pipelines/tables.md")


@pytest.fixture
def pipeline(spark, cluster, tmp_path):
    uri = f"distributedlog-{cluster.uri}?namespace=/{tmp_path.name}-{tmp_path.stat().st_ino}"
    with bookkeeper.sync.open_namespace(uri, create=True) as namespace:
        yield Pipeline(namespace, uri, "orders", tmp_path / "table", spark=spark)


def test_the_manuals_examples(spark, cluster, pipeline, tmp_path):
    page = re.sub(r"distributedlog-[^\"]+|/tmp/", lambda at: f"{tmp_path}/" if at[0] == "/tmp/" else pipeline.uri, PAGE)
    text, append = re.search(r"printf '(.*)' \| bookkeeper (.*)", page).groups()
    job = re.search(r"bookkeeper (spark to-table menu .*)", page)[1]
    env = {"BOOKKEEPER_URI": cluster.uri, "BOOKKEEPER_NAMESPACE": pipeline.uri}
    lines = text.encode().decode("unicode_escape").encode()
    subprocess.run([sys.executable, "-m", "bookkeeper", *append.split()], input=lines, env=os.environ | env, check=True)
    result = CliRunner().invoke(app, shlex.split(job), env=env)
    assert result.stdout.startswith("3 records stored, 0 behind; 1 batch"), result.output
    assert "the column price (double) was added" in result.stderr
    assert rows(tmp_path / "menu", "_key, price, organic") == [(b"cake", 5, None), (b"tea", 4.5, True)]
    reading = textwrap.dedent(re.search(r"<<'END'\n(.*?) +END\n", page, re.DOTALL)[1])
    printed = subprocess.run([sys.executable, "-"], input=reading, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(r"tea.* 4\.5 +True", printed), printed

    (code,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    exec(code, {})
    assert rows(tmp_path / "prices", "price") == [(Decimal(price),) for price in ("3.00", "5.00", "4.50")]


@pytest.mark.long
def test_only_a_large_batch_starts_spark_jobs(spark, pipeline, tmp_path):
    def jobs(count):
        with pipeline.namespace.open_writer("orders/0", keyed=True) as writer:  # an open segment's size is estimated
            for n in range(count):
                writer.append(encoded(str(n), {"text": "x" * (runner.DRIVER_BYTES // 20)}))
            context.setLocalProperty("spark.jobGroup.id", group := f"{tmp_path} {count}")
            try:
                names = pipeline.uri, "ord.*", tmp_path / "{topic}"
                assert bookkeeper.spark.to_table(spark, *names, pattern=True, mode="latest").records == count
            finally:
                context.setLocalProperty("spark.jobGroup.id", None)
        context._jsc.sc().listenerBus().waitUntilEmpty()
        return len(context.statusTracker().getJobIdsForGroup(group))

    context = spark.sparkContext
    assert (jobs(2), jobs(3), jobs(30) >= 3) == (0, 0, True)
    assert rows(tmp_path / "orders", "count(*)", "") == [(30,)]


@pytest.mark.long
def test_tasks_fetch_schemas_and_report_bad_records(pipeline):
    with SchemaRegistry(login="ann:secret") as registry:
        registry.schemas.append({"schema": '"long"'})
        pipeline.send(("a", b"\0\0\0\0\1\2"), ("b", b"?"))
        pipeline.send(("c", {"value": 2}), partition=1)
        options = {"registry": {"url": registry.url, "basic.auth.user.info": "ann:secret"}, "minPartitions": 2}
        with pytest.raises(JobError, match=r"^stream orders/0, offset 1: "):
            pipeline.run(**options)
        with pytest.raises(OptionError, match="status 401"):
            pipeline.run(registry=registry.url)
        assert pipeline.run(dead_letters=pipeline.letters, **options).dead_letters == 1
    assert pipeline.rows("value") == [(1,), (2,)]
    with pytest.raises(OptionError, match="the declared schema does not fit the table"):
        pipeline.run(schema="value date")


@pytest.mark.long
def test_the_command_logs_in_to_the_registry_and_prints_json(cluster, pipeline):
    with SchemaRegistry(login="ann:secret") as registry:
        registry.schemas.append({"schema": '"long"'})
        pipeline.send_values(b"\0\0\0\0\1\2")
        words = ["to-table", "orders", str(pipeline.table), "--namespace", pipeline.uri, "-f", "iceberg", "--json"]
        words += ["--registry", registry.url, "--registry-login", "ann:secret", "--registry-option", "timeout=60"]
        status, output, errors = spark_command(*words, uri=cluster.uri)
    assert (status, json.loads(output)["records"], pipeline.rows("value")) == (0, 1, [(1,)]), errors


@pytest.mark.long
def test_a_delta_table_on_s3_with_the_sessions_settings(pipeline, s3, tmp_path):
    pipeline.table = f"s3a://{BUCKET}/table"
    for records in [("a", {"n": 1}), ("b", {"n": 2})], [("a", None), ("b", {"n": 2.5}), ("c", b"?")]:
        pipeline.send(*records)
        report = pipeline.run(mode="latest", history=0, dead_letters=f"s3://{BUCKET}/letters")
    assert (report.records, report.files) == (3, 1)
    assert pq.read_table(f"{BUCKET}/table/data", filesystem=s3)["n"].to_pylist() == [2.5]
    assert pq.read_table(f"{BUCKET}/letters/data", filesystem=s3)["value"].to_pylist() == [b"?"]
    pipeline.send(*((f"k{n}", {"n": n}) for n in range(10)), ("k0", None))
    pipeline.run(mode="latest", history=0, updates="merge-on-read", maxRecordsPerTrigger=10)
    for file in s3.get_file_info(fs.FileSelector(f"{BUCKET}/table", recursive=True)):
        if file.is_file:
            (tmp_path / file.path).parent.mkdir(parents=True, exist_ok=True)
            fs.copy_files(file.path, str(tmp_path / file.path), source_filesystem=s3)
    assert rows(tmp_path / BUCKET / "table", "n") == [(n,) for n in (2.5, *range(1, 10))]
    assert len(list(tmp_path.rglob("deletion_vector_*"))) == 1


@pytest.mark.long
def test_the_manuals_database_becomes_tables_that_spark_sql_reads(cluster, pipeline, tmp_path):
    page = pages.page("pipelines/postgres.md").replace("/tmp/", f"{tmp_path}/").replace("\\\n", "")
    job = shlex.split(re.search(r"bookkeeper (spark to-table .*--pattern.*)", page)[1])
    orders = Pipeline(pipeline.namespace, pipeline.uri, "shop.public.orders", tmp_path / "lake" / "shop" / "orders")
    for each in captured("json")["rounds"]:
        replay(orders, each)
        result = CliRunner().invoke(app, job, env={"BOOKKEEPER_URI": cluster.uri, "BOOKKEEPER_NAMESPACE": pipeline.uri})
        assert f"{orders.table} has" in result.stdout, result.output
    reading = textwrap.dedent(re.search(r"<<'END'\n(.*?) +END\n", page, re.DOTALL)[1])
    exec(reading, names := {})
    assert_same_rows(names["orders"], each["rows"])
    with spark_sql(tmp_path) as sql:
        for setting in re.findall(r"--conf (spark.sql.catalog\S+)", page):
            sql(f"set {setting}")
        assert_same_rows(sql(re.search(r"-e '(select .*)'", page)[1]), each["rows"])
        assert len(sql("select * from lake.shop.orders.partitions")) > 1


@pytest.mark.long
def test_the_manuals_examples_omit_and_mask_a_field(spark, cluster, pipeline, tmp_path):
    page = pages.page("pipelines/table-privacy.md").replace("/data/", f"{tmp_path}/")
    customers, masked = (
        Pipeline(pipeline.namespace, pipeline.uri, name, tmp_path / name) for name in ("customers", "masked")
    )
    ann = {"name": "Ann", "email": "ann@example.org", "addresses": [{"street": "Main", "city": "Oslo"}]}
    customers.send(("1", ann), ("2", ann), ("2", None))
    job = shlex.split(re.search(r"bookkeeper (spark to-table .*)", page)[1])
    for more in [], ["--erase-after", "never"]:
        env = {"BOOKKEEPER_URI": cluster.uri, "BOOKKEEPER_NAMESPACE": pipeline.uri}
        result = CliRunner().invoke(app, [*job, *more, "--json"], env=env)
        assert (result.exit_code, json.loads(result.stdout)["erasure_delays"]) == (0, []), result.output
    assert customers.rows("columns('^[a-z]')") == [("Ann", [{"city": "Oslo"}])]
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names := {"spark": spark, "uri": pipeline.uri})
    try:
        names["query"].processAllAvailable()
    finally:
        names["query"].stop()
    masked.run(mode="latest")
    assert masked.rows("_key, name, domain") == [(b"1", "Ann", "example.org")]
