"""The jobs against an S3-compatible server. Only the Spark session knows its endpoint and credentials."""

import pyarrow.parquet as pq
import pytest
from pyarrow import fs

import bookkeeper.spark
from bookkeeper.errors import BookKeeperError
from tests.support.s3 import ACCESS_KEY, BUCKET, SECRET_KEY, TEAM, TEAM_PREFIX, s3_server

from .test_streams import Streams, numbers

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def s3(spark, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setitem(spark.sparkContext.environment, "AWS_EC2_METADATA_DISABLED", "true")
        with s3_server(tmp_path_factory.mktemp("s3")) as (endpoint, files):
            settings = {"endpoint": endpoint, "access.key": ACCESS_KEY, "secret.key": SECRET_KEY}
            for key, value in settings.items():
                spark.conf.set(f"spark.hadoop.fs.s3a.{key}", value)
            yield files
            for key in settings:
                spark.conf.unset(f"spark.hadoop.fs.s3a.{key}")


@pytest.fixture(scope="module")
def streams(cluster):
    return Streams(cluster, "/on-s3")


@pytest.mark.long
def test_offload_and_export(spark, cluster, streams, s3, monkeypatch):
    streams.append("eu/orders", numbers(0, 3))
    streams.append("eu/orders", numbers(3, 6))
    options = {"stream": "eu/orders", "delete": True, "apply": True, "at_once": 1}
    report = bookkeeper.spark.offload(spark, streams.where, f"s3a://{BUCKET}/old", **options)
    assert (report.rows, len(report.deleted)) == (6, 1)
    assert ACCESS_KEY not in str(report)

    ledger = report.offloaded[-1]["ledger_id"]
    exported = bookkeeper.spark.export(spark, cluster.uri, ledger, f"s3://{BUCKET}/ledgers/", passwords="metadata")
    assert pq.read_table(f"{BUCKET}/ledgers", filesystem=s3).num_rows == exported.rows >= 3

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    assert streams.payloads("eu/orders") == numbers(0, 6)
    streams.do(lambda namespace: namespace.delete("eu/orders", offloaded_files="delete"))
    assert not [each for each in s3.get_file_info(fs.FileSelector(f"{BUCKET}/old", recursive=True)) if each.is_file]


@pytest.mark.long
def test_ingest_offload_read_and_export_a_stream(spark, streams, s3):
    def ingest():
        source, checkpoint = f"s3a://{BUCKET}/in/day ?.txt", f"s3a://{BUCKET}/state"
        return bookkeeper.spark.ingest(
            spark, streams.where, "s", source, checkpoint=checkpoint, reading={"fileKind": "logs"}
        )

    for day in (1, 2):
        with s3.open_output_stream(f"{BUCKET}/in/day {day}.txt") as stream:
            stream.write(b"%d\n" % day)
        report = ingest()
        assert (report.rows, report.notices) == (1, [])
    assert bookkeeper.spark.offload(spark, streams.where, f"s3://{BUCKET}", stream="s", delete=True, apply=True).deleted
    rows = spark.read.format("bookkeeper").load(uri=streams.where, stream="s").collect()
    assert [row.payload for row in rows] == [b"1", b"2"]
    bookkeeper.spark.export_stream(spark, streams.where, "s", f"s3a://{BUCKET}/copy")
    assert pq.read_table(f"{BUCKET}/copy", filesystem=s3)["payload"].to_pylist() == [b"1", b"2"]


@pytest.mark.long
def test_a_read_starts_and_ends_at_times_in_the_archive(spark, streams, s3):
    async def write(namespace):
        for first in 10, 20, 30:
            async with namespace.open_writer("timed", create=True) as writer:
                for txid in range(first, first + 3):
                    await writer.append(b"x", txid=txid)

    streams.do(write)
    bookkeeper.spark.offload(spark, streams.where, f"s3a://{BUCKET}/t", stream="timed", delete=True, apply=True)
    reader = spark.read.format("bookkeeper").options(uri=streams.where, stream="timed")
    for first, stop, expected in (11, 22, [11, 12, 20, 21]), (15, 21, [20]):
        assert [row.txid for row in reader.load(startingTimestamp=first, endingTimestamp=stop).collect()] == expected


@pytest.mark.long
def test_credentials_limited_to_a_prefix_work_for_every_job(spark, cluster, streams, s3):
    root, keys = f"s3a://{TEAM_PREFIX}", [f"fs.s3a.bucket.{BUCKET}.{key}.key" for key in ("access", "secret")]
    for key in keys:
        spark.conf.set(f"spark.hadoop.{key}", TEAM)
    try:
        for day, clean in enumerate(
            ({"cleanSource": "archive", "sourceArchiveDir": f"{root}/done"}, {"cleanSource": "delete"})
        ):
            with s3.open_output_stream(f"{TEAM_PREFIX}/in/day.txt") as stream:
                stream.write(b"%d\n" % day)
            options = {"checkpoint": f"{root}/state", "reading": clean}
            assert bookkeeper.spark.ingest(spark, streams.where, "team", f"{root}/in", **options).rows == 1
        offloaded = bookkeeper.spark.offload(spark, streams.where, f"{root}/old", stream="team", apply=True)
        assert offloaded.rows == bookkeeper.spark.export_stream(spark, streams.where, "team", f"{root}/copy").rows == 2
        ledger = offloaded.offloaded[0]["ledger_id"]
        assert bookkeeper.spark.export(spark, cluster.uri, ledger, f"{root}/ledgers", passwords="metadata").rows
        assert bookkeeper.spark.scrub(spark, cluster.uri, ledger, state=f"{root}/scrubs").clean
        with pytest.raises((BookKeeperError, OSError), match="ACCESS_DENIED"):
            bookkeeper.spark.export_stream(spark, streams.where, "team", f"s3a://{BUCKET}/teams/b")
    finally:
        for key in keys:
            spark.conf.unset(f"spark.hadoop.{key}")


def test_wrong_credentials_are_refused_during_planning(spark, streams, s3):
    streams.append("kept", [b"1"])
    key = f"fs.s3a.bucket.{BUCKET}.secret.key"
    spark.conf.set(key, "wrong")
    try:
        with pytest.raises(BookKeeperError, match=r"cannot access s3://archive/x.*credentials"):
            bookkeeper.spark.offload(spark, streams.where, f"s3a://{BUCKET}/x", stream="kept")
    finally:
        spark.conf.unset(key)
