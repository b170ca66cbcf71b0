"""On Spark itself: exports keep deletions, and a query on a topic reports Kafka's offsets."""

import json

import pyarrow.parquet as pq
import pytest

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.ingest.schema_change import SchemaChange
from bookkeeper.spark.compat import HAS_ADMISSION_CONTROL

from .test_streams import Streams

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def uri(cluster):
    return Streams(cluster, "/copies").where


def test_an_export_marks_or_skips_deletions_and_notes_what_its_filter_has_seen(spark, uri, tmp_path):
    def write(*rows):
        frame = spark.createDataFrame(rows, "id long, name string, _deleted boolean").coalesce(1)
        frame.write.format("bookkeeper").mode("append").save(uri=uri, stream="customers", keyColumn="id")

    def export(folder, **options):
        report = bookkeeper.spark.export_stream(spark, uri, "customers", str(tmp_path / folder), append=True, **options)
        assert report.lost_entries == 0
        return pq.read_table(tmp_path / folder, columns=["name", "_deleted"]).to_pydict()

    write((1, "Ann", False), (1, None, True), (2, "Bob", False))
    assert export("all") == {"name": ["Ann", None, "Bob"], "_deleted": [False, True, False]}
    assert export("live", tombstones="skip")["name"] == ["Ann", "Bob"]
    assert export("some", where="id = 1")["name"] == ["Ann", None]
    write((3, "Cy", False))
    assert export("some", where="id = 1")["name"] == ["Ann", None]
    assert json.loads((tmp_path / "some/_manifest/00000001.json").read_text())["seen_sequence_id"] == 4


def test_ingest_checks_a_conversion_in_a_grown_topic_with_tombstones(spark, uri):
    stored = spark.createDataFrame([(1, 5, False), (1, None, True)], "id long, n long, _deleted boolean").coalesce(1)
    stored.write.format("bookkeeper").mode("append").save(uri=uri, stream="grown", keyColumn="id")
    with bookkeeper.sync.open_namespace(uri) as namespace:
        namespace.topics.alter("grown", partitions=2)
        schema = namespace.schema("grown")
    rows = spark.createDataFrame([(2, 0.5)], "id long, n double").coalesce(1)
    change = SchemaChange.of("grown", schema, rows)
    assert change.converted is not None
    change.check_conversion(spark, {"uri": uri}, rows, ["grown"])


@pytest.mark.skipif(not HAS_ADMISSION_CONTROL, reason="readStream needs Spark 4.2")
def test_the_progress_shows_offsets_and_lag_across_a_restart(spark, uri, tmp_path):
    def run():
        rows = spark.readStream.format("bookkeeper").load(
            uri=uri, subscribe="t", startingOffsets="earliest", maxOffsetsPerTrigger=2
        )
        query = rows.writeStream.format("noop").trigger(availableNow=True).start(checkpointLocation=str(tmp_path))
        query.awaitTermination()
        sources = [json.loads(each.json)["sources"][0] for each in query.recentProgress if each.numInputRows]
        return [(each["endOffset"]["offsets"], each["latestOffset"]["lag"]) for each in sources]

    values = spark.range(3).selectExpr("string(id) as value").coalesce(1)
    values.write.format("bookkeeper").mode("append").save(uri=uri, topic="t")
    assert run() == [({"t": {"0": 2}}, {"t": {"0": 1}}), ({"t": {"0": 3}}, {"t": {"0": 0}})]
    assert run() == []
    assert len(list((tmp_path / "offsets").glob("[0-9]*"))) == 2
