"""A streaming query against compaction and changes of its source, and its progress, without a JVM."""

import json
from types import SimpleNamespace

import pytest
from pyspark.sql.streaming.datasource import ReadMaxRows

from bookkeeper import Codec, CompactionPolicy, MergingPolicy, StreamPolicy
from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.stores.records.store import RoleRefused
from bookkeeper.spark.errors import OptionError, SourceChangedError, StreamLossError
from bookkeeper.spark.source import BookKeeperDataSource
from bookkeeper.spark.streaming.offsets import Offset

from .test_compacted import cluster as cluster
from .test_topic_defaults import site as site


class Query:
    """Calls a reader as Spark does, and keeps its offsets as text."""

    def __init__(self, site, **given):
        self._given = {"uri": site.uri, "startingOffsets": "earliest", "minPollInterval": "1ms", **given}
        self.restart()
        self.reached = json.dumps(self.reader.initialOffset())
        self._planned = None

    def restart(self, **given):
        source = BookKeeperDataSource(self._given | given)
        self.reader = source.streamReader(source.schema())

    def batch(self):
        """Run the next batch, or repeat the one that failed, and return its rows."""
        start = json.loads(self.reached)
        self._planned = self._planned or json.dumps(self.reader.latestOffset(start, ReadMaxRows(1)))
        tasks = self.reader.partitions(start, json.loads(self._planned))
        rows = [tuple(row.values()) for task in tasks for some in self.reader.read(task) for row in some.to_pylist()]
        self.reached = self._planned
        self._planned = None
        return rows


def test_a_query_stops_once_at_a_new_column_and_loses_no_value(site):
    site.write({"id": [1]})
    query = Query(site, stream="a")
    assert query.batch() == [(1,)]
    site.write({"id": [2], "refund": [50]})
    with pytest.raises(SourceChangedError, match="the column refund"):
        query.batch()
    query.restart()
    assert query.batch() == [(2, 50)]


def test_a_query_stops_once_when_an_empty_stream_becomes_typed(site):
    site.run(site.namespace.create("a"))
    query = Query(site, stream="a")
    native = Query(site, stream="a", rowMode="native")
    site.write({"id": [1]})
    assert len(native.batch()) == 1
    with pytest.raises(SourceChangedError, match="it has got a schema"):
        query.batch()
    query.restart()
    assert query.batch() == [(1,)]


def test_a_query_stops_if_a_new_partition_has_lost_its_first_records(site):
    site.write({"value": ["old"]}, topic="t")
    query = Query(site, subscribe="t", columns="value")
    query.batch()
    site.run(site.topics.add_partitions("t", 2))
    for value in "lost", "kept":
        site.write({"value": [value], "partition": [1]}, topic="t")
    site.run(site.namespace.truncate("t/1", "2/0/0"))
    with pytest.raises(StreamLossError, match="t/1: its first records were deleted"):
        query.batch()
    query.restart(failOnDataLoss="false")
    assert query.batch() == [(b"kept",)]


def compacted_topic(site, retention_ms):
    site.run(site.topics.create("t", 1, {"cleanup.policy": "compact", "delete.retention.ms": str(retention_ms)}))
    site.write({"key": ["a", "b"], "value": ["1", "1"]}, topic="t")


def delete_and_compact(site, key):
    site.write({"key": [key, "c"], "value": [None, "1"]}, topic="t")
    for _ in range(2):  # the second removes the tombstones that have expired
        site.run(site.namespace.compact("t/0", force=True))


@pytest.mark.parametrize("error", [None, RoleRefused, ServiceUnavailable])
def test_a_query_without_a_subscriber_stops_if_it_has_missed_a_deletion(site, error, monkeypatch):
    async def refuse(*_):
        raise error("the position is not stored")

    compacted_topic(site, 0)
    given = {}
    if error is not None:
        monkeypatch.setattr(type(site.namespace.subscriptions("t/0")), "commit", refuse)
        given = {"sourceId": "s"}
    query = Query(site, subscribe="t", columns="key,value", **given)
    assert query.batch() == [(b"a", b"1"), (b"b", b"1")]
    assert query.batch() == []
    delete_and_compact(site, "a")
    for _ in range(2):
        with pytest.raises(StreamLossError, match=r"deleted keys|deletions"):
            query.batch()
        query.restart()
    query.restart(failOnDataLoss="false")
    assert query.batch() == [(b"c", b"1")]


@pytest.mark.parametrize(("retention_ms", "given"), [(86_400_000, {}), (0, {"sourceId": "s"})])
def test_a_query_continues_while_its_tombstones_are_kept(site, retention_ms, given):
    compacted_topic(site, retention_ms)
    query = Query(site, subscribe="t", columns="key,value", **given)
    query.batch()
    site.write({"key": ["c"], "value": ["0"]}, topic="t")
    delete_and_compact(site, "a")
    assert query.batch()[-2:] == [(b"a", None), (b"c", b"1")]


def test_a_new_query_reads_a_history_whose_tombstones_have_expired(site):
    compacted_topic(site, 0)
    site.write({"key": ["d"], "value": ["1"]}, topic="t")
    delete_and_compact(site, "a")
    query = Query(site, subscribe="t", columns="key", maxOffsetsPerTrigger="1")
    found = []
    for _ in range(3):
        found += query.batch()
        query.restart()
    assert found == [(b"b",), (b"d",), (b"c",)]
    assert "k" not in json.loads(query.reached)


def test_a_merged_segment_does_not_hide_when_its_first_members_were_compacted(site, monkeypatch):
    def set_time(ms):
        async def bounds(_):
            return SimpleNamespace(earliest=ms, latest=ms)

        monkeypatch.setattr(type(site.namespace.context.ledgers.clock), "bounds", bounds)

    def write_and_compact(key):
        site.write({"key": [key], "value": ["1"]})
        site.run(site.namespace.compact("a", force=True))

    compaction = CompactionPolicy(delete_retention=1000, grace=0)
    policy = StreamPolicy(codec=Codec.KV1, compaction=compaction, merging=MergingPolicy(min_segments=2, grace=0))
    site.run(site.namespace.create("a"))
    site.run(site.namespace.set_policy(policy, "a"))
    write_and_compact("a")
    query = Query(site, stream="a", columns="key")
    assert query.batch() == [(b"a",)]
    for key in "bbcde":
        write_and_compact(key)
    merged = site.run(site.namespace.info("a")).segments[0]
    assert merged.last_number > 1
    expiry = max(json.loads(query.reached)["t"], merged.merged.first_completed_ms) + 1_000_000
    assert expiry < merged.cleaned.time_ms + 1_000_000
    set_time(expiry)
    with pytest.raises(StreamLossError, match="fallen behind compaction"):
        query.batch()
    set_time(expiry - 1)
    assert query.batch() == [(b"b",), (b"c",), (b"d",), (b"e",)]


def test_the_offset_format_is_stable():
    text = '{"k": {"t/0": 7}, "s": {"t/0": {"a": 4, "e": 2, "l": 3}}, "t": 1700000000000, "v": 1}'
    offset = Offset.from_json(json.loads(text))
    assert (offset.compacted, offset.ahead_ms) == ({"t/0": 7}, 1_700_000_000_000)
    assert json.dumps(offset.to_json()) == text


def test_the_progress_has_kafkas_offsets_and_the_lag(site):
    site.run(site.topics.create("t", 3))
    for _ in range(2):
        site.write({"value": ["x"] * 6, "partition": [0, 0, 0, 0, 1, 1]}, topic="t")
    query = Query(site, subscribe="t", columns="partition,offset", maxOffsetsPerTrigger="3")
    ends = {"0": 8, "1": 4, "2": 0}
    read = dict.fromkeys(ends, 0)
    while rows := query.batch():
        assert len(rows) == 3
        read |= {str(partition): offset + 1 for partition, offset in rows}
        latest = query.reader.reportLatestOffset()
        assert json.loads(query.reached)["offsets"] == {"t": read}
        assert query.reached == json.dumps(json.loads(query.reached), sort_keys=True)
        assert latest["offsets"] == {"t": ends}
        assert latest["lag"] == {"t": {partition: ends[partition] - read[partition] for partition in ends}}
    assert read == ends


def test_an_offset_without_kafkas_offsets_causes_no_empty_batch(site):
    site.write({"value": ["x"]}, topic="t")
    query = Query(site, subscribe="t")
    query.batch()
    stored = Offset.from_json(json.loads(query.reached)).to_json()
    query.restart()
    assert query.reader.latestOffset(stored, ReadMaxRows(1)) == stored
    assert query.reader.reportLatestOffset()["lag"] == {"t": {"0": 0}}


def test_a_minimum_batch_counts_records(site):
    site.write({"value": ["x"]}, topic="t")
    query = Query(site, subscribe="t", minOffsetsPerTrigger="5")
    assert len(query.batch()) == 1
    site.write({"value": ["x"] * 4}, topic="t")
    assert query.batch() == []
    site.write({"value": ["x"]}, topic="t")
    assert len(query.batch()) == 5


def test_assign_reads_some_partitions(site):
    site.run(site.topics.create("t", 3))
    site.write({"value": ["a", "b", "c"], "partition": [0, 1, 2]}, topic="t")
    query = Query(site, assign='{"t": [0, 2]}', columns="partition,value", startingOffsets='{"t": {"0": -2, "2": 0}}')
    assert sorted(query.batch()) == [(0, b"a"), (2, b"c")]
    with pytest.raises(OptionError, match="topic t has no partition 3"):
        site.read(assign='{"t": [3]}')


@pytest.mark.parametrize(
    ("given", "message"),
    [
        *(({"assign": text}, "must be JSON") for text in ("t", "[0]", "{}", '{"t": 0}', '{"t": ["0"]}', '{"t": [-1]}')),
        ({"subscribe": "t", "kafka.group.id": "g"}, "equivalent of this Kafka option is sourceId"),
        ({"subscribe": "t", "kafka.sasl.mechanism": "PLAIN"}, "no Kafka client is involved"),
        ({"subscribe": "t", "maxOffsetsPerTrigger": "1", "maxRecordsPerTrigger": "2"}, "only one of them"),
        ({"subscribe": "t", "maxOffsetsPerTrigger": "1", "minOffsetsPerTrigger": "2"}, "is more than"),
    ],
)
def test_kafkas_options_are_checked(site, given, message):
    with pytest.raises(OptionError, match=message):
        site.options(True, **given)
