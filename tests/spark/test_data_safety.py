"""Destructive steps of the jobs, and reads of offloaded segments. Most run the task code in this process."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.cli.settings import SparkClusterOptions
from bookkeeper.cli.spark.common import JobOptions
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import NoSuchLedgerOnMetadataError, StreamConflictError
from bookkeeper.spark.errors import ArchiveError, ExportError, OptionError, StreamLossError
from bookkeeper.spark.files import join, open_files
from bookkeeper.spark.jobs import offloading
from bookkeeper.spark.jobs.export import plan_export
from bookkeeper.spark.jobs.export_file import write_part
from bookkeeper.spark.jobs.export_manifest import Manifest
from bookkeeper.spark.jobs.running import connected
from bookkeeper.spark.options import ReadOptions
from bookkeeper.spark.reading import RangeReader
from bookkeeper.spark.streaming.queries import RecordReader
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.streams.archive import find_txid, parquet, read_entries
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.keyed import Codec, KeyedRecord
from bookkeeper.streams.reading.reader import RecordBatch
from bookkeeper.streams.retention.choice import RetentionMode, RetentionPolicy
from bookkeeper.streams.retention.policies import StreamPolicy
from bookkeeper.types import LedgerState
from tests.support.archives import expire_like_0_7

from .support import LiveCluster, spark_command
from .test_streams import Streams, numbers


class Stream:
    """A stream "s" of four segments, each with three entries of two records."""

    def __init__(self, cluster, directory):
        streams = Streams(cluster, f"/{directory.name}")
        self.do, self.uri, self.archive = streams.do, streams.where, directory / "new" / "archive"
        self.do(self.fill)

    async def fill(self, namespace):
        for segment in range(4):
            async with namespace.open_writer("s", create=True) as writer:
                for first in range(6 * segment, 6 * segment + 6, 2):
                    await writer.append_batch(numbers(first, first + 2))

    def offload(self, archive=None, spark=None, **options):
        options = {"stream": "s", "apply": True, **options}
        return bookkeeper.spark.offload(spark, self.uri, archive or str(self.archive), **options)

    def live(self):
        return [segment.number for segment in self.do(lambda namespace: namespace.info("s")).segments]

    def planned(self, column="payload", **options):
        """Plans a read now; its tasks run as the result is consumed."""
        reader = RecordReader(StreamOptions.parse({"uri": self.uri, "stream": "s", **options}, streaming=False))
        tasks = reader.partitions()
        return (value for task in tasks for batch in reader.read(task) for value in batch[column].to_pylist())

    def read(self, column="payload", **options):
        return list(self.planned(column, **options))


@pytest.fixture
def stream(cluster, tmp_path):
    return Stream(cluster, tmp_path)


@pytest.fixture
def synced(monkeypatch):
    """What has been synced: inodes of files with their sizes, and directory entries."""
    done, fsync = set(), os.fsync

    def record(descriptor):
        fsync(descriptor)
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        done.update(path.iterdir() if path.is_dir() else [(path.stat().st_ino, path.stat().st_size)])

    monkeypatch.setattr(os, "fsync", record)
    return done


def assert_durable(directory, synced, files):
    paths = list(directory.rglob("*"))
    assert set(paths) <= synced
    assert [(p.stat().st_ino, p.stat().st_size) in synced for p in paths if p.is_file()] == [True] * files


def test_offloaded_files_are_durable(stream, synced, tmp_path):
    stream.offload(keep=1)
    assert_durable(tmp_path, synced, 3)
    synced.clear()  # as if a release without syncs had written them
    stream.offload(keep=1, delete=True)
    assert_durable(tmp_path, synced, 3)


def test_exported_files_are_durable(cluster, synced, tmp_path):
    options = ReadOptions.parse({"uri": cluster.uri, "ledgers": str(cluster.write([b"x"]))})
    files, root = open_files(str(tmp_path / "new" / "out"))
    with connected(options) as here:
        write_part(here, options, files, root, plan_export(options).partitions[0], "zstd", resume=False)
    assert_durable(tmp_path, synced, 1)
    Manifest(files, root).add({}, [{"ledger_id": 1, "custom_metadata": [("k", b"v")]}], [])
    assert_durable(tmp_path, synced, 4)


@pytest.mark.parametrize("copied", [False, True])
def test_dry_run_and_real_run_follow_one_plan(stream, copied):
    if copied:
        stream.offload()
    for options, deleted in (({"keep": 5}, []), ({"older_than": 86400}, []), ({"keep": 3}, [1]), ({}, [2, 3])):
        dry, real = (stream.offload(delete=True, apply=apply, **options) for apply in (False, True))
        assert (dry.planned, dry.deleted, dry.kept) == (real.planned, real.deleted, real.kept)
        assert [each["segment"] for each in real.deleted] == deleted
        assert real.kept[0]["segment"] == stream.live()[0]
    assert stream.read() == numbers(0, 24)
    assert stream.read(readFrom="ledger") == numbers(18, 24)


def test_a_truncated_first_segment_does_not_block_deletion(stream):
    stream.do(lambda namespace: namespace.truncate("s", DLSN(3, 0, 1)))
    stream.offload(delete=True, keep=3)
    assert stream.live() == [2, 3, 4]
    stream.offload(delete=True)
    assert stream.live() == [4]
    assert stream.read() == numbers(13, 24)


@pytest.mark.parametrize("on_spark", [False, True])
def test_a_damaged_file_blocks_deletion_until_repaired(stream, spark, on_spark):
    file = Path(stream.offload().offloaded[1]["uri"])
    column = pq.read_metadata(file).row_group(0).column(parquet.COLUMNS.index("payload"))
    data = bytearray(file.read_bytes())
    data[column.data_page_offset - 2] ^= 1
    file.write_bytes(data)
    with pytest.raises(ArchiveError, match=f"{file.name}.*no ledger was deleted"):
        stream.offload(spark=spark if on_spark else None, delete=True, at_once=1)
    assert stream.live() == [1, 2, 3, 4]
    stream.offload(delete=True, repair=True)
    assert stream.live() == [4]
    assert stream.read() == numbers(0, 24)


def before_step(monkeypatch, name, action):
    step = getattr(offloading, name)

    def disturbed(*arguments):
        action()
        return step(*arguments)

    monkeypatch.setattr(offloading, name, disturbed)


def test_a_subscriber_that_appears_during_the_job_is_protected(stream, monkeypatch):
    before_step(monkeypatch, "_refuse", lambda: stream.do(lambda n: n.subscriptions("s").commit("a", DLSN(2, 0, 0))))
    assert "subscriber" in stream.offload(delete=True).kept[0]["reason"]
    assert stream.live() == [2, 3, 4]


def test_a_stream_recreated_during_the_job_keeps_its_ledgers(stream, monkeypatch):
    before_step(
        monkeypatch,
        "_refuse",
        lambda: (stream.do(lambda n: n.delete("s", offloaded_files="keep")), stream.do(stream.fill)),
    )
    with pytest.raises(StreamConflictError):
        stream.offload(delete=True)
    assert stream.read(readFrom="ledger") == numbers(0, 24)


def test_stale_ledger_metadata_does_not_shorten_a_file(stream, monkeypatch):
    read = BookKeeper.get_ledger_metadata

    async def lagging(client, ledger_id, *, fresh=False):
        found = await read(client, ledger_id)
        return found if fresh else replace(found, state=LedgerState.OPEN, last_entry_id=-1, length=0)

    stream.do(lambda namespace: namespace.truncate("s", DLSN(1, 0, 1)))
    monkeypatch.setattr(BookKeeper, "get_ledger_metadata", lagging)
    stream.offload(delete=True)
    assert stream.read() == numbers(1, 24)


def test_archive_addresses(stream):
    stream.offload(f"file://{stream.archive}/?use_mmap=false", keep=2, delete=True)
    stream.offload(f"file:{stream.archive}", delete=True)
    assert len(list(stream.archive.glob("s/*.parquet"))) == 4
    assert stream.read() == numbers(0, 24)
    assert join("/a?b", "c") == "/a?b/c"
    for address in ("dbfs:/mnt/x", "unknown:///x"):
        with pytest.raises(OptionError, match="location"):
            stream.offload(address, apply=False)


def test_truncation_applies_to_offloaded_segments(stream):
    positions = stream.read("dlsn")
    stream.offload(delete=True)
    for first in (3, 6, 13, 21):
        stream.do(lambda namespace, first=first: namespace.truncate("s", positions[first]))
        assert stream.read() == stream.read(readFrom="archive") == stream.read(startingTxid="0") == numbers(first, 24)
        with pytest.raises(StreamLossError, match="truncated"):
            stream.read(startingOffsets=positions[first - 1])


def test_retention_keeps_files_readable_and_a_gap_is_reported(stream):
    stream.offload(keep=2)
    stream.do(lambda namespace: namespace.purge("s", RetentionPolicy(RetentionMode.AUTO, max_bytes=0)))
    assert (stream.live(), stream.read()) == ([3, 4], numbers(0, 24))
    stream.do(lambda namespace: expire_like_0_7(namespace, "s", 4))
    with pytest.raises(StreamLossError, match="segment 3 is missing"):
        stream.read()
    assert stream.read(failOnDataLoss="false") == numbers(0, 12) + numbers(18, 24)


def test_reads_in_progress_fall_back_to_the_archive(stream):
    positions = stream.read("dlsn")
    strict, lenient = stream.planned(), stream.planned(failOnDataLoss="false")
    part = stream.planned(startingOffsets=positions[3], endingOffsets=positions[15], minPartitions="5")
    running = stream.planned(maxBatchRows="1", maxBatchBytes="1", readConcurrency="1", targetPartitionBytes="1")
    first = next(running)
    late, late_lenient = stream.planned(), stream.planned(failOnDataLoss="false")
    stream.offload(delete=True)
    assert list(strict) == list(lenient) == [first, *running] == numbers(0, 24)
    assert list(part) == numbers(3, 15)
    stream.do(lambda namespace: namespace.truncate("s", positions[9]))
    with pytest.raises(StreamLossError, match="segment 1"):
        list(late)
    assert list(late_lenient) == numbers(9, 24)


def test_a_read_switches_to_the_file_within_a_ledger(stream, monkeypatch):
    stream.offload()
    read = RangeReader._patiently

    async def deleted_after_one_entry(reader, chunk):
        if chunk.first:
            raise NoSuchLedgerOnMetadataError("deleted", ledger_id=chunk.ledger_id)
        return await read(reader, chunk._replace(last=0))

    monkeypatch.setattr(RangeReader, "_patiently", deleted_after_one_entry)
    assert stream.read(startingOffsets="1/0/1") == numbers(1, 24)
    with pytest.raises(StreamLossError, match="deleted"):
        stream.read(readFrom="ledger")


def test_a_sealed_stream_is_offloaded(stream):
    stream.do(lambda namespace: namespace.seal("s"))
    assert stream.offload(delete=True).rows == 24
    assert stream.read(readFrom="archive") == numbers(0, 24)


def test_every_printed_position_is_accepted(stream):
    texts = ["2/0/1", str(DLSN(2, 0, 1)), repr(DLSN(2, 0, 1))]
    ledger_id = stream.do(lambda namespace: namespace.info("s")).segments[1].ledger_id
    offset = {"a": ledger_id, "e": 0, "l": 2, "o": 1}
    with pytest.raises(StreamLossError, match="not from this stream's history"):
        stream.read(startingOffsets=json.dumps({"s": offset | {"a": ledger_id + 1000}}))
    named = [json.dumps({"s": form}) for form in (*texts, [2, 0, 1], offset)]
    for form in (*texts, *named, json.dumps({"s": {"s": offset}, "v": 1})):
        assert stream.read(startingOffsets=form) == numbers(7, 24)
        assert stream.read(endingOffsets=form) == numbers(0, 7)
    assert stream.read(startingOffsets="0/0/0") == stream.read(startingOffsets="1/0/-1") == numbers(0, 24)
    with pytest.raises(OptionError, match="several streams"):
        StreamOptions.parse({"uri": stream.uri, "streams": "a,b", "startingOffsets": "1/0/0"}, streaming=False)


@pytest.mark.parametrize("codec", list(Codec))
def test_a_file_restores_the_appended_bytes(stream, codec, monkeypatch):
    keyed = [
        KeyedRecord(b"v"),
        KeyedRecord(None, b"k"),
        KeyedRecord(b"", b"", [("h", None), ("h", b"1")], 1700000000123),
        KeyedRecord(b"before 1970", event_ms=-5),
    ]

    async def write(namespace):
        async with namespace.open_writer("k", create=True) as writer:
            for _ in range(2):
                await writer.append_batch([b"unframed", b"", *(record.encode() for record in keyed)])
        await namespace.set_policy(StreamPolicy(codec=codec), "k", encoded=True)
        async with namespace.open_reader("k", tail=False) as reader:
            return [(r.payload, r.txid, r.sequence_id, r.position) async for r in reader]

    async def read(namespace):
        copy, runtime = (await namespace.context.offloads("k").load())[1], namespace.client.context.runtime
        assert await find_txid(runtime, copy, 0) == DLSN(1, 0, 0)
        entries = [each async for each in read_entries(runtime, copy, DLSN(1, 0, 1), keyed=codec is Codec.RAW)]
        assert [len(stored) for _, stored in entries] == [5, 6]
        records = [record for entry in entries for record in RecordBatch(copy.segment, *entry).records()]
        return [(r.payload, r.txid, r.sequence_id, r.position) for r in records]

    written = stream.do(write)
    stream.offload(stream="k")
    monkeypatch.setattr(parquet, "CHUNK_ROWS", 4)
    assert stream.do(read) == written[1:]
    monkeypatch.delitem(sys.modules, parquet.__name__)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(ArchiveError, match=r"pip install '\.\[arrow\]'"):
        stream.do(read)


def test_a_dry_run_fences_no_writer(cluster, tmp_path):
    with bookkeeper.sync.connect(cluster.uri) as bk, bk.create_ledger() as writer:
        for job in (["export", str(tmp_path)], ["scrub"], ["usage"]):
            code, _, err = spark_command(*job, "-l", str(writer.id), "--open-ledgers", "recover", "-n", uri=cluster.uri)
            assert code == 0, err
            assert not cluster.metadata(writer.id).closed


def test_a_dry_export_refuses_a_used_output(cluster, tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(ExportError, match="not empty"):
        plan_export(ReadOptions.parse({"uri": cluster.uri, "ledgers": str(cluster.write([b"x"]))}), str(tmp_path))


def test_jobs_refuse_another_cluster(spark, cluster, stream, tmp_path):
    out = str(tmp_path / "out")
    bookkeeper.spark.export(spark, cluster.uri, cluster.write([b"x"]), out)
    other = LiveCluster(tmp_path / "other", 1)
    try:
        with pytest.raises(ExportError, match="another cluster"):
            bookkeeper.spark.export(spark, other.uri, "all", out, append=True)
        offload = ("offload", str(stream.archive), "s", "-N", stream.uri, "--delete")
        code, _, err = spark_command(*offload, "--apply", "--uri", other.uri)
    finally:
        other.close()
    assert code == 2
    assert f"not to {other.uri}" in err
    assert f"3 ledgers would be deleted from {stream.uri}" in spark_command(*offload, "--uri", cluster.uri)[1]


def test_jobs_use_the_settings_file(tmp_path, monkeypatch):
    conf = tmp_path / "bk_server.conf"
    conf.write_text("metadataServiceUri=memory://file\nreadEntryTimeoutSec=7\naddEntryTimeoutSec=8\n")
    monkeypatch.setenv("BOOKKEEPER_URI", "memory://variable")
    options = JobOptions(SparkClusterOptions(bookie_conf=conf), option=["readTimeout=9s"]).reading()
    config = options.configuration()
    assert (options.uri, config.addEntryTimeoutSec, config.readEntryTimeoutSec) == ("memory://file", 8, 9)


def test_a_filter_does_not_carry_over_to_the_next_query(spark, cluster):
    bookkeeper.spark.enable(spark)
    frame = bookkeeper.spark.read_ledgers(spark, cluster.uri, cluster.write([b"a", b"b"]))
    assert (frame.where("entry_id = 0").count(), frame.count()) == (1, 2)
