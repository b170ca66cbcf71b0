"""Every reader returns the same records from every kind of segment, and omits aborted ones.

Spark's data source is called as Spark calls it, without a JVM.
"""

import asyncio
import json
from contextlib import ExitStack, closing
from datetime import UTC, datetime

import pytest

pytest.importorskip("pyspark")
pytest.importorskip("confluent_kafka")

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from pyspark.sql.datasource import CaseInsensitiveDict

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper import (
    Codec,
    CompactionPolicy,
    Compression,
    KeyedRecord,
    MergingPolicy,
    SequenceId,
    StreamPolicy,
    WritePolicy,
)
from bookkeeper.broker.memory import TailCache
from bookkeeper.console.records import page
from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.jobs.export_stream import StreamExport
from bookkeeper.spark.session import close_idle
from bookkeeper.spark.source import BookKeeperDataSource
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.streams.formats.visibility import ALL_VISIBLE, Visibility
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.streams.stream import Stream
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.transactions.restoring import complete_notices
from bookkeeper.topics.transactions.stable import StableOffset
from tests.support import sink, tables
from tests.unit.spark.test_compacted import plan, rows

pytestmark = pytest.mark.slow

START = 1_700_000_000_000
SECONDS = (0, 20, 5, 30, 40, 35, 50, 60, 45, 70, 65, 80)
"""Some records arrive late."""
KEYS = "abacdbefcgha"
PARTS = (range(4), range(4, 8), range(8, 12))
MALFORMED = 6
"""The offset at which native writers store a value that only starts like a keyed record."""
HIDDEN = Visibility((0, 1, 3, 6, 9, 10, 11, 12))
"""The first record, a range across two segments, a record within an entry, and the last."""
KINDS = (
    "open",
    "completed",
    "truncated",
    "compacted",
    "merged",
    "offloaded",
    "published",
    "compressed",
    "cached",
    "produced",
    "whole",
)


class Case:
    """A stream of one kind, and the records that readers must get from it."""

    def __init__(self, cluster, namespace, name, directory, resources):
        self.cluster, self.namespace, self.name, self.directory = cluster, namespace, name, directory
        self.uri, self.resources = uri_of(cluster), resources
        self.shows = (HIDDEN if name.endswith("hidden") else ALL_VISIBLE).shows
        self.stored = {at: self.record(at) for at in range(len(KEYS))}
        namespace.create(name)
        self.set_policy()
        if name.endswith("hidden"):
            self.run(self.hide)

    async def hide(self, namespace):
        await complete_notices(namespace)
        await (await Stream.load(namespace.context, self.name)).history.decisions.index.add(HIDDEN.hidden(0, len(KEYS)))

    def record(self, at, padding=0):
        value = json.dumps({"at": at, "text": "x" * padding}).encode()
        return KeyedRecord(value, KEYS[at].encode(), (), START + 1000 * SECONDS[at])

    def expected(self, start=0):
        return [(at, each.key, each.value) for at, each in self.stored.items() if at >= start and self.shows(at)]

    def offsets(self):
        return [at for at, *_ in self.expected()]

    def searches(self):
        """Times, each with the offset of the first record that is late enough."""
        for ms in (START + 1000 * seconds for seconds in (0, 10, 33, 46, 61)):
            yield ms, next(at for at in self.offsets() if self.stored[at].event_ms >= ms)

    def set_policy(self, **policies):
        self.namespace.set_policy(StreamPolicy(codec=Codec.KV1, **policies), self.name, replace=True)

    def run(self, call):
        async def connected():
            async with bookkeeper.open_namespace(self.uri) as namespace:
                return await call(namespace)

        return asyncio.run(connected())

    def append(self, part, **policy):
        writer = self.resources.enter_context(self.namespace.open_writer(self.name, policy=WritePolicy(**policy)))
        txid = START + 1000 * SECONDS[part.start]  # so most records are dated after their append
        if MALFORMED in part:
            self.stored[MALFORMED] = KeyedRecord(b"KV\x01\xff", event_ms=txid)
        for entry in (part[:3], part[3:]):
            writer.append_batch(
                [self.stored[at].value if at == MALFORMED else self.stored[at].encode() for at in entry], txid=txid
            )
        return writer

    def open(self):
        for part in PARTS[:-1]:
            self.append(part).close()
        self.append(PARTS[-1]).flush()

    def completed(self, **policy):
        for part in PARTS:
            self.append(part, **policy).close()

    def truncated(self):
        self.completed()
        self.namespace.truncate(self.name, bookkeeper.Position(1, 0, 2))
        del self.stored[0], self.stored[1]

    def compacted(self):
        self.completed()
        self.compact()

    def compact(self):
        self.set_policy(compaction=CompactionPolicy(grace=0))
        self.namespace.compact(self.name, force=True)
        newest = {key: at for at, key, _ in self.expected() if key}
        self.stored = {
            at: each for at, each in self.stored.items() if at >= newest.get(each.key, at) and self.shows(at)
        }

    def merged(self):
        self.completed()
        self.set_policy(merging=MergingPolicy(min_segments=2, grace=0))
        assert self.namespace.compact(self.name).merged

    def offloaded(self):
        self.completed()
        for delete in (False, True):  # the second run compares the files with the ledgers
            bookkeeper.spark.offload(None, self.uri, str(self.directory), stream=self.name, delete=delete, apply=True)
        assert self.namespace.info(self.name).segments[0].number > 1

    def published(self):
        tasks = [
            {name: [getattr(self.stored[at], name) for at in part] for name in ("key", "value")}
            | {"timestamp": [moment(self.stored[at].event_ms) for at in part]}
            for part in PARTS
        ]
        self.run(lambda namespace: sink.write(namespace, *tasks, stream=self.name))

    def compressed(self):
        self.stored |= {at: self.record(at, 900_000) for at in (3, 7)}
        self.completed(compression=Compression.LZ4)

    def cached(self, **settings):
        """A broker's open segment, whose batches are in its tail cache."""
        producer = Producer(
            {"bootstrap.servers": self.cluster.bootstrap_servers, "enable.idempotence": True, **settings}
        )
        producer.list_topics(self.name, 60)
        for at, each in self.stored.items():
            producer.produce(self.name, each.value, each.key, 0, timestamp=each.event_ms)
            assert at % 2 == 0 or not producer.flush(60)
        with closing(self.consumer()) as consumer:  # this makes the broker flush
            consumer.offsets_for_times([TopicPartition(self.name, 0, START)], 60)

    def produced(self):
        """A broker's completed segment, with a compressed record that is too large for native writers."""
        self.stored[7] = self.record(7, 2_000_000)
        self.cached(**{"compression.type": "zstd", "message.max.bytes": 4 << 20})
        self.namespace.recover(self.name, lock_timeout=60)

    def whole(self):
        """A broker's completed segment, whose batches are large enough to be stored as they came."""
        self.stored = {at: self.record(at, 1000) for at in self.stored}
        self.cached(**{"compression.type": "snappy"})
        self.namespace.recover(self.name, lock_timeout=60)
        assert self.namespace.info(self.name).segments[0].holds_batches

    def consumer(self):
        settings = {"group.id": "g", "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 10}
        return Consumer({"bootstrap.servers": self.cluster.bootstrap_servers, "check.crcs": True, **settings})

    def read(self, *start):
        with self.namespace.open_reader(self.name, *start, tail=False) as reader:
            return [(each.sequence_id, each.key, each.value) for each in reader]

    def spark_options(self, **more):
        return {"uri": self.uri, "subscribe": self.name, "columns": "offset,key,value", **more}


def moment(ms):
    return datetime.fromtimestamp(ms / 1000, UTC)


def uri_of(cluster):
    return f"distributedlog-{cluster.uri}?namespace=/streams"


def spark_read(options, columns=("offset", "key", "value")):
    source = BookKeeperDataSource(CaseInsensitiveDict(options))
    reader = source.reader(source.schema())
    batches = (batch for part in reader.partitions() for batch in reader.read(part))
    return sorted(tuple(row[name] for name in columns) for batch in batches for row in batch.to_pylist())


@pytest.fixture(scope="module")
def cluster():
    """Streams that hide records get the version for transactions, and an index, whichever writer they have."""

    def load(self, real=NamedSegments.load):
        self.transactional = self._name.endswith("hidden")
        return real(self)

    def enable(self, real=StableOffset.enable, **given):
        real(self, **given)
        self.committed_from = HIDDEN.bounds[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NamedSegments, "load", load)
        patch.setattr(StableOffset, "enable", enable)
        with EmbeddedCluster(3, brokers=1, broker_settings={"auto.create.topics.enable": False}) as started:
            yield started
            close_idle()


@pytest.fixture(scope="module", params=[kind + suffix for kind in KINDS for suffix in ("", "-hidden")])
def case(request, cluster, tmp_path_factory):
    with bookkeeper.sync.open_namespace(uri_of(cluster), create=True) as namespace, ExitStack() as resources:
        made = Case(cluster, namespace, request.param, tmp_path_factory.mktemp("archive"), resources)
        getattr(made, request.param.removesuffix("-hidden"))()
        yield made


def test_python_reader(case):
    assert case.read() == case.expected()
    for start in (2, 4, 9, 11, len(KEYS)):
        assert case.read(SequenceId(start)) == case.expected(start)
    for ms, start in case.searches():
        assert case.read(moment(ms)) == case.expected(start)


def test_topic_reader(case):
    async def read(namespace):
        topics, starts = namespace.topics, ("earliest", -5, moment(ms))
        return [[(each.offset, each.key, each.value) async for each in topics.read(case.name, at)] for at in starts]

    ms, start = [*case.searches()][1]
    assert case.run(read) == [case.expected(), case.expected()[-5:], case.expected(start)]


def test_first_last_and_count(case):
    namespace, name, offsets = case.namespace, case.name, case.offsets()
    assert (namespace.first(name).sequence_id, namespace.last(name).sequence_id) == (offsets[0], offsets[-1])
    with namespace.open_reader(name, tail=False) as reader:
        counts = [(namespace.count(name, until=each.position), namespace.count(name, each.position)) for each in reader]
    assert counts == [(before, len(offsets) - before) for before in range(len(offsets))]


def test_verify(case):
    checked = list(case.namespace.verify(case.name))
    assert checked
    assert not [finding for each in checked for finding in each.findings]


def test_fetch(case, monkeypatch):
    def fetch(start):
        consumer.assign([TopicPartition(case.name, 0, start)])
        while not (message := consumer.poll(60)).error():
            yield message.offset(), message.key(), message.value()
        assert (message.error().code(), message.offset()) == (KafkaError._PARTITION_EOF, len(KEYS))

    def looked_up(*arguments, get=TailCache.get):
        hits.append(get(*arguments))
        return hits[-1] if case.name.startswith("cached") else None

    hits = []
    monkeypatch.setattr(TailCache, "get", looked_up)
    with closing(case.consumer()) as consumer:
        for start in (OFFSET_BEGINNING, 2, 4, 8, 11):
            assert list(fetch(start)) == case.expected(start)
    assert any(hits) or not case.name.startswith("cached")


def test_list_offsets(case):
    with closing(case.consumer()) as consumer:
        first = 2 if case.name.startswith("truncated") else 0
        assert consumer.get_watermark_offsets(TopicPartition(case.name, 0), 60) == (first, len(KEYS))
        for ms, start in case.searches():
            assert consumer.offsets_for_times([TopicPartition(case.name, 0, ms)], 60)[0].offset == start


def test_spark_batch(case):
    assert spark_read(case.spark_options()) == case.expected()
    for ms, start in [*case.searches()][1::2]:
        before, after = (
            spark_read(case.spark_options(timestampMode="kafka", **{bound: str(ms)}))
            for bound in ("endingTimestamp", "startingTimestamp")
        )
        assert (before + after, after) == (case.expected(), case.expected(start))


def test_spark_batch_filters_by_time_on_request(case):
    ms = START + 46_000
    later = [each for each in case.expected() if case.stored[each[0]].event_ms >= ms]
    assert spark_read(case.spark_options(startingTimestamp=str(ms), timestampMode="filter")) == later
    with pytest.raises(OptionError, match="needs the option timestampMode"):
        spark_read(case.spark_options(startingTimestamp=str(ms)))


def test_spark_streaming(case):
    ms, late = [*case.searches()][2]
    for given, start in ({"startingOffsets": "earliest"}, 0), ({"startingTimestamp": str(ms)}, late):
        options = StreamOptions.parse(case.spark_options(maxRecordsPerTrigger="3", **given), streaming=True)
        reached, found = plan(options, StreamPlanner.initial_offset), []
        while (end := plan(options, StreamPlanner.latest_offset, reached, limited=True)) != reached:
            found += rows(options, plan(options, StreamPlanner.partitions, reached, end))
            reached = end
        assert found == case.expected(start)


def test_export(case, tmp_path):
    export, offsets = StreamExport({"uri": case.uri, "stream": case.name}, str(tmp_path)), case.offsets()
    assert spark_read(export.options, ("sequence_id", "key", "payload")) == case.expected()
    assert export.lost(offsets[-1] + 1 - offsets[0] - len(offsets), offsets[0], offsets[0]) == 0


def test_table_job(case, tmp_path):
    bookkeeper.spark.to_table(
        None, case.uri, case.name, f"{tmp_path}/good", dead_letters=f"{tmp_path}/bad", retry_timeout=30
    )
    for table, is_json in ("good", True), ("bad", False):
        if expected := [(at,) for at, _, value in case.expected() if value.startswith(b"{") == is_json]:
            assert tables.rows(tmp_path / table, "_offset", "order by 1") == expected


def test_console(case):
    async def shown(namespace):
        starts = ("earliest", "last:2", "last:5")
        pages = [await page(namespace.context.runtime, namespace, case.name, start, "") for start in starts]
        return [[int(record["sequence"]) for record in each["records"] if "error" not in record] for each in pages]

    assert case.run(shown) == [case.offsets(), case.offsets()[-2:], case.offsets()[-5:]]


def test_compaction(case, tmp_path):
    """It changes the stream, so it gets one of its own."""
    with ExitStack() as resources:
        own = Case(case.cluster, case.namespace, f"own-{case.name}", tmp_path, resources)
        getattr(own, case.name.removesuffix("-hidden"))()
    own.namespace.recover(own.name, lock_timeout=60)
    if "offloaded" in own.name:
        with pytest.raises(bookkeeper.errors.Unsupported, match="offloaded"):
            own.compact()
    else:
        own.compact()
    assert own.read() == own.expected()
