"""The pipeline from a Spark Connect session, against a real server. The imported tests also run in a classic one."""

from contextlib import closing

import pytest

import bookkeeper.spark
from bookkeeper.spark.compat import HAS_ADMISSION_CONTROL
from bookkeeper.spark.jobs.running import parallelism
from bookkeeper.spark.session import close_idle
from bookkeeper.testing import EmbeddedCluster
from tests.broker.test_operations import command
from tests.broker.test_python_clients import confluent_consumer, poll
from tests.support.waiting import wait_until

from .support import connect_session
from .test_ingest_exact import folder as folder
from .test_ingest_exact import (  # noqa: F401
    test_a_refused_file_stores_nothing_of_its_batch,
    test_a_topic_takes_every_run_while_it_grows_and_widens,
    test_sparks_readers_serve_other_options_and_formats,
    test_tasks_keep_the_file_order_after_an_empty_batch,
    test_typed_rows_from_csv_to_parquet,
)
from .test_page import blocks
from .test_to_table import pipeline as pipeline
from .test_to_table import test_tasks_fetch_schemas_and_report_bad_records  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.skipif(not HAS_ADMISSION_CONTROL, reason="readStream needs Spark 4.2")]


@pytest.fixture(scope="module")
def spark(shared_spark, tmp_path_factory):
    shared_spark.close()
    with connect_session(tmp_path_factory.mktemp("connect")) as session:
        yield session


def test_the_number_of_cores_is_known(spark):
    assert parallelism(spark) == 2


def test_a_query_copies_a_stream(spark, folder):
    folder.append("s", [b"1", b"2"])
    rows = spark.readStream.format("bookkeeper").load(uri=folder.where, stream="s", startingOffsets="earliest")
    sink = rows.select("payload").writeStream.format("bookkeeper").trigger(availableNow=True)
    sink.start(uri=folder.where, stream="copy", checkpointLocation=str(folder.checkpoint)).awaitTermination()
    assert folder.payloads("copy") == [b"1", b"2"]


def test_the_manuals_pipeline_serves_a_kafka_consumer_across_a_replay(spark, tmp_path):
    (code,) = (each for each in blocks("python", {'"/data/': f'"{tmp_path}/'}) if "takings" in each)

    def run(file, rows, total):
        (tmp_path / "input" / file).write_text("id,shop,price\n" + rows)
        names = {"spark": spark, "uri": f"distributedlog-{cluster.uri}?namespace=/streams", "bookkeeper": bookkeeper}
        exec(code, names)
        with names["arriving"]:
            wait_until(lambda: names["query"].awaitTermination(1) or stored() >= total, "the sums are written", 600)
            names["query"].processAllAvailable()
            names["query"].stop()
        assert stored() == total

    def stored():
        return command(cluster.uri, "topic", "info", "takings", "--json")["records"]

    (tmp_path / "input").mkdir()
    with EmbeddedCluster(3, brokers=1) as cluster:
        for topic in "baskets", "takings":
            command(cluster.uri, "topic", "create", topic, "--partitions", 2)
        run("1.csv", "1,Lyon,9.50\n2,Oslo,1.00\n2,Oslo,2.00\n", 2)
        commits = tmp_path / "state/takings/commits"
        for commit in list(commits.glob(f"*{max(int(each.name) for each in commits.glob('[0-9]*'))}*")):
            commit.unlink()
        run("2.csv", "3,Lyon,0.25\n", 3)
        with closing(confluent_consumer(cluster.bootstrap_servers, "shops")) as consumer:
            consumer.subscribe(["takings"])
            found = sorted((each.key(), each.value()) for each in poll(consumer, 3))
        close_idle()
    assert found == [(b"Lyon", b"9.50"), (b"Lyon", b"9.75"), (b"Oslo", b"3.00")]
