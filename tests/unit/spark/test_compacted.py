"""Spark's planner and tasks return the same records from a compacted stream as a reader."""

import asyncio

import pytest
from pyspark.sql.streaming.datasource import ReadAllAvailable

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper import Codec, CompactionPolicy, KeyedRecord, StreamPolicy, WritePolicy
from bookkeeper.errors import NoSuchLedgerOnMetadataError, Unsupported
from bookkeeper.spark.errors import OptionError, StreamLossError
from bookkeeper.spark.jobs.export_stream import StreamExport
from bookkeeper.spark.reading import RangeReader
from bookkeeper.spark.session import close_idle, namespace_session
from bookkeeper.spark.streaming.queries import QueryReader
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.spark.streaming.tasks import read_streams
from bookkeeper.spark.writing.record_encoder import RecordEncoder
from bookkeeper.streams.compaction import writing
from bookkeeper.testing import EmbeddedCluster
from tests.support.sink_fields import fields


@pytest.fixture(scope="module")
def cluster():
    with EmbeddedCluster(3) as started:
        yield started
        close_idle()  # or a cached session logs the loss of its store during a later test


@pytest.fixture
def uri(cluster):
    return f"distributedlog-{cluster.uri}?namespace=/ns"


@pytest.fixture
def namespace(uri, monkeypatch):
    """A stream whose segments will lose some records, none, all, and some."""
    monkeypatch.setattr(writing, "BLOCK_BYTES", 100)
    with bookkeeper.sync.open_namespace(uri, create=True) as opened:
        opened.create("a")
        opened.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy(grace=0)), "a")
        write(opened, "abacadeafgha", "ij", "aaa", "akal")
        yield opened
        opened.delete("a")


def write(namespace, *segments):
    for keys in segments:
        with namespace.open_writer("a", policy=WritePolicy(buffer_bytes=70)) as writer:
            writer.append_batch([KeyedRecord(b"v", key.encode()).encode() for key in keys])


def stored(namespace):
    with namespace.open_reader("a", tail=False) as reader:
        return [(each.sequence_id, str(each.position), each.key) for each in reader]


def parse(uri, streaming=False, **more):
    given = {"uri": uri, "stream": "a", "startingOffsets": "earliest", "columns": "sequence_id,dlsn,key", **more}
    return StreamOptions.parse(given, streaming=streaming)


def plan(options, step=StreamPlanner.batch_partitions, *arguments, **keywords):
    """Run a step on a new planner, as after a restart."""
    reads = options.reads
    with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as here:
        return here.run(step(StreamPlanner(here.client, options), *arguments, **keywords))


def rows(options, partitions):
    return [
        tuple(row.values()) for each in partitions for some in read_streams(options, each) for row in some.to_pylist()
    ]


@pytest.mark.parametrize("target", ["100", "1000000"])
def test_a_plan_outlives_compactions(namespace, uri, target):
    options, plans = parse(uri, targetPartitionBytes=target), []
    for keys in "cg":
        plans.append(plan(options))
        write(namespace, keys)
        assert namespace.compact("a", force=True).deleted
    kept = stored(namespace)
    assert [rows(options, each) for each in (*plans, plan(options))] == [kept[:-2], kept[:-1], kept]


def test_a_plan_keeps_its_rows_during_the_grace_period(namespace, uri):
    namespace.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy()), "a")
    namespace.compact("a")
    partitions, before = plan(parse(uri)), stored(namespace)
    write(namespace, "ci")
    assert namespace.compact("a", force=True).removed == 2
    assert rows(parse(uri), partitions) == before


def test_a_task_continues_when_its_ledger_is_replaced_halfway(namespace, uri, monkeypatch):
    namespace.compact("a")
    write(namespace, "h")
    old, read = namespace.info("a").segments[0].stored_ledger_id, RangeReader._read

    async def overtaken(self, chunk):
        if (chunk.ledger_id, chunk.first) == (old, 2):
            await asyncio.to_thread(namespace.compact, "a", force=True)
            raise NoSuchLedgerOnMetadataError("deleted")
        return await read(self, chunk)

    monkeypatch.setattr(RangeReader, "_read", overtaken)
    options = parse(uri, maxBatchRows="1", readConcurrency="1")
    assert rows(options, plan(options)) == stored(namespace)
    assert namespace.info("a").segments[0].stored_ledger_id != old


def test_a_checkpoint_inside_compacted_history_continues_in_full_batches(namespace, uri):
    options, batches = parse(uri, streaming=True, maxRecordsPerTrigger="4"), []
    reached = plan(options, StreamPlanner.latest_offset, plan(options, StreamPlanner.initial_offset), limited=True)
    namespace.compact("a")
    for _ in range(3):
        start, reached = reached, plan(options, StreamPlanner.latest_offset, reached, limited=True)
        batches.append(rows(options, plan(options, StreamPlanner.partitions, start, reached)))
    kept = stored(namespace)
    assert batches == [kept[2:6], kept[6:10], kept[10:]]


def test_truncation_is_still_a_loss(namespace, uri, tmp_path):
    namespace.compact("a")
    options, export = parse(uri), StreamExport({"uri": uri, "stream": "a"}, str(tmp_path / "export"))
    partitions = plan(options)
    assert export.lost(8, 2, 3) == 0
    namespace.truncate("a", bookkeeper.Position(2, 0, 0), delete=True)
    assert export.lost(14, 2, 12) == 10
    with pytest.raises(StreamLossError, match="segment 1 was deleted"):
        rows(options, partitions)


def test_offload_and_rows_without_keys_are_refused(namespace, uri, tmp_path):
    with pytest.raises(Unsupported, match="it is compacted"):
        bookkeeper.spark.offload(None, uri, str(tmp_path), stream="a", apply=True)
    assert not bookkeeper.spark.offload(None, uri, str(tmp_path), pattern=".*", apply=True).offloaded
    reads = parse(uri).reads
    with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as here:
        encoder = RecordEncoder(here.client)
        assert here.run(encoder.payloads("a", fields([b"v"], [b"k"])))
        with pytest.raises(OptionError, match="needs a key"):
            here.run(encoder.payloads("a", fields([b"v", b"w"], [b"k", None])))


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize("subscribed", [False, True])
def test_a_query_that_has_lost_its_subscriber_stops_if_compaction_has_passed_it(namespace, uri, replay, subscribed):
    def query(**more):
        return QueryReader(parse(uri, True, sourceId="s", maxRecordsPerTrigger="1", **more))

    def resume(reader):
        return reader.partitions(start, end) if replay else reader.latestOffset(start, None)

    start = query().latestOffset(query().initialOffset(), None)
    end = query().latestOffset(start, ReadAllAvailable())
    if not subscribed:
        namespace.subscriptions("a").delete("s")
    namespace.compact("a", force=True)
    if not subscribed:
        for reader in [query()] * 2:
            with pytest.raises(StreamLossError, match="subscriber was missing"):
                resume(reader)
        assert resume(query(failOnDataLoss="false"))
    assert resume(query())
