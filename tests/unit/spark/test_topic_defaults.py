"""Tasks per read, large records, and topics in place of streams, on real bookies but without a JVM."""

import json
import os
import random
from itertools import count

import pytest

import bookkeeper.spark
from bookkeeper import RecordTooLargeError
from bookkeeper.spark import planning
from bookkeeper.spark.errors import ExportError, SourceChangedError
from bookkeeper.spark.jobs.export_stream import StreamExport, plan_exports
from bookkeeper.spark.session import namespace_session
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.topics.catalog import Topics
from tests.support import sink

from .test_compacted import cluster as cluster
from .test_compacted import plan, rows

MIB = 1 << 20
NUMBERS = count()


class Site:
    """A new namespace, used through the connector's own connection."""

    def __init__(self, uri, here):
        self.uri, self.run, self.namespace, self.topics = uri, here.run, here.client, Topics(here.client)

    def write(self, *partitions, **options):
        self.run(sink.write(self.namespace, *partitions, **options))

    def options(self, streaming=False, **given):
        return StreamOptions.parse({"uri": self.uri, "startingOffsets": "earliest", **given}, streaming=streaming)

    def read(self, **given):
        options = self.options(**given)
        return rows(options, plan(options))


@pytest.fixture
def site(cluster):
    uri = f"distributedlog-{cluster.uri}?namespace=/site-{next(NUMBERS)}"
    bookkeeper.sync.open_namespace(uri, create=True).close()
    reads = StreamOptions.parse({"uri": uri, "stream": "a"}, streaming=False).reads
    with namespace_session(uri, reads.configuration(), reads.metadata_timeout) as here:
        yield Site(uri, here)


@pytest.mark.parametrize(
    ("size", "streams", "tasks"),
    [(7, 6, 1), (12, 1, 3), (64, 1, 4), (64, 6, 6), (2048, 1, 64), (1 << 20, 1, 256), (1 << 20, 300, 300)],
)
def test_the_default_number_of_tasks_grows_with_the_read(monkeypatch, size, streams, tasks):
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    assert planning.default_tasks(size * MIB, streams) == tasks


@pytest.mark.parametrize("compacted", [False, True])
def test_a_sizeable_read_has_a_task_per_core(site, monkeypatch, compacted):
    monkeypatch.setattr(os, "cpu_count", lambda: 3)
    monkeypatch.setattr(planning, "MIN_TASK_BYTES", 400_000)
    site.run(site.topics.create("t", 1, {"cleanup.policy": "compact"}))
    site.write({"key": [str(n % 299) for n in range(300)], "value": [os.urandom(10_000)] * 300}, topic="t")
    if compacted:
        assert site.run(site.namespace.compact("t/0", force=True)).removed == 1
    options = site.options(subscribe="t", columns="offset")
    assert 3 <= len(tasks := plan(options)) <= 4
    assert rows(options, tasks) == [(n,) for n in range(compacted, 300)]
    for explicit in {"minPartitions": "1"}, {"targetPartitionBytes": "128m"}, {"maxBytesPerSecond": "1m"}:
        assert len(plan(site.options(subscribe="t", **explicit))) == 1


@pytest.mark.parametrize("options", [{}, {"compression": "lz4"}, {"delivery": "at-least-once"}])
@pytest.mark.parametrize("with_txids", [False, True])
def test_the_sink_takes_the_large_records_that_a_topic_allows(site, options, with_txids, caplog):
    site.run(site.topics.create("t", 1, {"max.message.bytes": str(3 * MIB)}))
    values = [random.Random(1).randbytes(2 * MIB), b"small", bytes(4 * MIB), b"last"]
    tasks = [{"value": values[n : n + 2]} | ({"txid": [n, n + 1]} if with_txids else {}) for n in (0, 2)]
    site.write(*tasks, topic="t", **options)
    assert site.read(subscribe="t", columns="offset,value") == list(enumerate(values))
    stored = site.run(sink.records(site.namespace, "t/0"))
    assert [each.value for each in stored] == values
    assert not with_txids or [each.txid for each in stored] == [0, 1, 2, 3]
    assert "not merged" not in caplog.text


@pytest.mark.parametrize(
    ("value", "target", "message"),
    [
        pytest.param(random.Random(1).randbytes(2 * MIB), "topic", "exceeds max.message.bytes=1048588", id="topic"),
        pytest.param(bytes(5_000_001), "topic", "limit is 5000000", id="broker"),
        pytest.param(bytes(2 * MIB), "stream", "exceed the record size limit", id="stream"),
    ],
)
def test_the_sink_refuses_what_its_target_does_not_allow(site, value, target, message):
    with pytest.raises(RecordTooLargeError, match=message):
        site.write({"value": [value]}, **{target: "t"})


def test_a_checkpoint_and_a_sink_follow_a_stream_that_gains_partitions(site, caplog):
    keys = [str(n) for n in range(20)]
    site.write({"key": keys, "value": ["old"] * 20}, stream="t")
    strict = site.options(True, stream="t")
    start = plan(strict, StreamPlanner.latest_offset, plan(strict, StreamPlanner.initial_offset), limited=False)
    site.run(site.topics.add_partitions("t", 3))
    site.write({"key": keys, "value": ["new"] * 20}, stream="t")
    with pytest.raises(SourceChangedError, match="Use subscribe=t"):
        plan(strict, StreamPlanner.latest_offset, start, limited=False)
    with pytest.raises(SourceChangedError, match="Use subscribe=t"):
        site.read(stream="t")
    assert 20 < len(site.read(stream="t", failOnSourceChange="false")) < 40
    assert "partition 0 of a topic with 3 partitions" in caplog.text
    resumed = site.options(True, subscribe="t", rowMode="native", columns="stream,key,payload")
    end = plan(resumed, StreamPlanner.latest_offset, start, limited=False)
    found = rows(resumed, plan(resumed, StreamPlanner.partitions, start, end))
    assert sorted(row[1:] for row in found) == sorted((key.encode(), b"new") for key in keys)
    assert {row[0] for row in found} == {"t", "t/1", "t/2"}


@pytest.fixture(params=["t/0", "t"])
def streams(request, site):
    """The streams of a typed topic `t` that was created as one, or grown from a stream."""
    site.write({"id": [0]}, keyColumn="id", **{"stream" if request.param == "t" else "topic": "t"})
    site.run(site.topics.add_partitions("t", 2))
    site.write({"id": list(range(1, 9))}, keyColumn="id", topic="t")
    return [request.param, "t/1"]


@pytest.mark.parametrize("naming", ["stream", "subscribe"])
def test_offload_takes_a_topic(site, streams, naming, tmp_path):
    report = bookkeeper.spark.offload(None, site.uri, str(tmp_path), apply=True, **{naming: "t"})
    assert ({each["stream"] for each in report.offloaded}, report.rows) == (set(streams), 9)


def test_an_export_of_a_topic_has_a_directory_per_partition(site, streams, tmp_path):
    given = {"uri": site.uri, "stream": "t"}
    plans = plan_exports(given, str(tmp_path), append=False, resume=False)
    expected = [(stream, f"{tmp_path}/partition={n}") for n, stream in enumerate(streams)]
    assert [(each.stream, each.output.root) for each in plans] == expected
    assert all(each.options["columns"].endswith(",_deleted") for each in plans)
    (tmp_path / "_manifest").mkdir()
    (tmp_path / "_manifest/00000000.json").write_text(json.dumps({}))
    with pytest.raises(ExportError, match="no export of the topic t"):
        plan_exports(given, str(tmp_path), append=True, resume=False)


@pytest.mark.parametrize("given", [{}, {"columns": "*,_deleted"}])
def test_an_export_of_a_stream_has_the_deletion_marker(site, given, tmp_path):
    site.write({"id": [0]})
    (planned,) = plan_exports({"uri": site.uri, "stream": "a", **given}, str(tmp_path), append=False, resume=False)
    assert planned.options["columns"].endswith(",_deleted")


def finish(planned, **summary):
    planned.output.manifest.add({**planned.identity, "next_sequence_id": 1, **summary}, [], [])


def test_an_export_without_the_deletion_marker_gains_it_on_request_and_keeps_it(site, tmp_path):
    def planned(**given):
        return StreamExport({"uri": site.uri, "stream": "a", **given}, str(tmp_path), append=True)

    site.write({"id": [0]})
    finish(planned(), columns=None)
    assert "_deleted" not in planned().options["columns"]
    finish(planned(columns="*,_deleted"))
    assert "_deleted" in planned().options["columns"]


def test_an_export_notices_a_column_that_was_added_meanwhile(site, tmp_path):
    site.write({"id": [0]})
    planned = StreamExport({"uri": site.uri, "stream": "a"}, str(tmp_path))
    planned.check_schema_unchanged()
    site.write({"id": [1], "refund": [50]})
    with pytest.raises(ExportError, match="changed during the export"):
        planned.check_schema_unchanged()


def test_an_export_with_a_filter_stops_at_records_that_it_has_not_seen(site, tmp_path):
    def planned(**given):
        return StreamExport({"uri": site.uri, "stream": "a", "where": "id = 0", **given}, str(tmp_path), append=True)

    site.write({"id": [0, 1]})
    finish(planned(), seen_sequence_id=2)
    assert not planned().has_unseen_records
    site.write({"id": [0]})
    site.write({"id": [1]})
    site.run(site.namespace.truncate("a", "2/0/0"))
    assert planned().has_unseen_records
    site.run(site.namespace.truncate("a", "3/0/0"))
    with pytest.raises(ExportError, match="from sequence id 2 to 2 were truncated"):
        planned()
    assert planned(failOnDataLoss="false").start == 1
