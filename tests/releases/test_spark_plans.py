"""On random streams, Spark's plans give the rows of a model and of each release, also from its checkpoints.

The streams are appended to, truncated, offloaded, restored and recreated. A query's offsets come from the release, and
this version continues from each of them. Without a release, a second driver of this version takes its place.
"""

import json
import os
import random
import re
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from types import SimpleNamespace
from typing import NamedTuple

import pytest

import bookkeeper.spark
from bookkeeper import Position, Visibility, WritePolicy, sync
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.api import Mode
from bookkeeper.runtime.loop_thread import LoopThread
from bookkeeper.spark.session import close_idle
from bookkeeper.spark.streaming import queries
from bookkeeper.streams.formats.keyed import Codec
from bookkeeper.streams.retention.policies import StreamPolicy
from tests.support.fake_bookie import FakeCluster
from tests.support.scale import scaled

from .record import HERE, RELEASES, extract
from .spark_source import Source

WITHOUT_STREAMS, FIRST_WITH_STREAMS = "a71b183", "920782e"
OTHER_BATCH_SIZES = (FIRST_WITH_STREAMS, "4cca877c")
BEFORE_SHARED_CHECKS = (*OTHER_BATCH_SIZES, "f29ce39a")
LOSS = "StreamLossError"
WRITER = bookkeeper.ClientConfiguration(explicitLacInterval=0)
"""An explicit LAC would move the end of an open ledger between the calls that are compared."""
STEPS = 30
LIMITS = [{}, {"maxEntriesPerTrigger": "2"}, {"maxBytesPerTrigger": "300"}, {"maxRecordsPerTrigger": "4"}]


@contextmanager
def released(commit, directory):
    """Yield a `Source` that runs the code of a commit."""
    command, environment = [sys.executable, HERE / "spark_source.py"], {"PYTHONPATH": extract(commit, directory)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=os.environ | environment, text=True, **pipes) as process:

        def call(*request):
            print(json.dumps(request), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        assert call("path").startswith(str(directory))
        yield call


@pytest.fixture(
    scope="module",
    params=[
        None,
        *(pytest.param(each.name, marks=pytest.mark.long) for each in RELEASES if each.name != WITHOUT_STREAMS),
    ],
)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def old(release, tmp_path_factory):
    if release is None:
        yield Source()
    else:
        with released(release, tmp_path_factory.mktemp(release)) as source:
            yield source


@pytest.fixture
def cluster(old, tmp_path, monkeypatch):
    monkeypatch.setenv("SPARK_HIDE_TRACEBACK", "1")  # the source sets it after an error
    loop, cluster = LoopThread("bookies"), FakeCluster(3, f"sqlite://{tmp_path}/meta.db")
    cluster.run = lambda work: loop.submit(work).result()
    cluster.run(cluster.start())
    yield cluster
    old("restart")
    Source().restart()
    cluster.run(cluster.close())
    loop.stop()


async def reconnect(cluster):
    cluster.driver = open_driver(cluster.uri, cluster.runtime)
    await cluster.driver.open()
    for bookie in cluster.bookies:
        await cluster.register(bookie, Mode.WRITABLE)


def latest_offset(source, options, start):
    time.sleep(0.001)  # minPollInterval
    return source("latest_offset", options, start)


def as_written_by(release, offset):
    """Return an offset's text, without the key `c` if the release predates it."""
    text = json.dumps(offset)
    return re.sub(r'"c": \d+, ', "", text) if release in BEFORE_SHARED_CHECKS else text


class Record(NamedTuple):
    value: str
    txid: int
    sequence_id: int
    time: int
    position: Position


def rows(records):
    return [[*record[:3], *record.position] for record in records]


class Stream:
    """A real stream, and a model of it: the records of its history, of which those before `first` are truncated."""

    def __init__(self, cluster, directory, dice, restart_readers):
        self.cluster, self.directory, self.dice, self.restart_readers = cluster, directory, dice, restart_readers
        self.uri = f"distributedlog-{cluster.uri}?namespace=/ns"
        self.namespace = sync.open_namespace(self.uri, config=WRITER, create=True)
        self.keyed, self.numbers, self.writer = dice.random() < 0.5, count(1), None
        self.create()

    def create(self):
        self.records, self.first, self.offloaded, self.truncated_files = [], 0, False, False
        self.namespace.create("s")
        self.use_new_archive()
        self.namespace.set_policy(StreamPolicy(codec=Codec.KV1 if self.keyed else Codec.RAW), "s")
        self.append()
        self.back_up()

    def use_new_archive(self):
        """The job refuses a directory with the files of an earlier history."""
        self.archive = Path(mkdtemp(dir=self.directory))

    def append(self, least=1):
        self.writer = self.writer or self.namespace.open_writer("s", policy=WritePolicy(visibility=Visibility.MANUAL))
        for _ in range(self.dice.randint(1, 3)):
            numbers = [next(self.numbers) for _ in range(self.dice.randint(least, 4))]
            txid = 10 * numbers[0]
            times = {f"{number:05}": txid + self.keyed * self.dice.randrange(100) for number in numbers}
            encoded = [bookkeeper.KeyedRecord(value.encode(), event_ms=ms).encode() for value, ms in times.items()]
            positions = self.writer.append_batch(encoded if self.keyed else list(map(str.encode, times)), txid=txid)
            for (value, ms), position in zip(times.items(), positions, strict=True):
                self.records.append(Record(value, txid, len(self.records), ms, position))
        self.writer.flush()
        if self.dice.random() < 0.6:
            self.close_writer()

    def close_writer(self):
        if self.writer is not None:
            self.writer.close()
            self.writer = None

    def truncate(self):
        self.close_writer()
        self.first, self.truncated_files = self.dice.randrange(self.first, len(self.records)), self.offloaded
        self.namespace.truncate("s", self.records[self.first].position, delete=self.dice.random() < 0.5)

    def offload(self):
        options = {"keep": self.dice.randrange(2), "delete": self.dice.random() < 0.7}
        bookkeeper.spark.offload(None, self.uri, str(self.archive), stream="s", apply=True, **options)
        self.offloaded = True

    def recreate(self):
        self.close_writer()
        self.namespace.delete("s", offloaded_files="keep")
        self.create()

    def copy_store(self, *names):
        self.close_writer()
        self.namespace.close()
        self.restart_readers()
        self.cluster.run(self.cluster.driver.close())
        source, target = (sqlite3.connect(self.directory / name) for name in names)
        with closing(source), closing(target):
            source.backup(target)
        self.cluster.run(reconnect(self.cluster))

    def back_up(self):
        self.copy_store("meta.db", "backup.db")
        self.saved = len(self.records), self.first
        self.namespace = sync.open_namespace(self.uri, config=WRITER)

    def restore(self):
        self.copy_store("backup.db", "meta.db")
        self.use_new_archive()
        self.records, self.first = self.records[: self.saved[0]], self.saved[1]
        self.cluster.run(
            self.cluster.driver.restores.skip_ids(
                max(each for bookie in self.cluster.bookies for each in bookie.ledgers)
            )
        )
        self.namespace = sync.open_namespace(self.uri, config=WRITER)

    def change(self):
        steps = {
            self.append: 10,
            self.truncate: 3,
            self.offload: 3,
            self.back_up: 2,
            self.restore: 2,
            self.recreate: 0.5,
        }
        (step,) = self.dice.choices(list(steps), steps.values())
        step()
        print(step.__name__, "from", repr(self.records[self.first].position), "to", repr(self.records[-1].position))

    def options(self):
        return {
            "uri": self.uri,
            "stream": "s",
            "rowMode": "native",
            "columns": "payload,txid,sequence_id,segment,entry_id,slot",
            "readFrom": self.dice.choice(["auto", "archive"]),
            "targetPartitionBytes": self.dice.choice(["200", "1m"]),
        }


class Query:
    """A streaming query. `passed` has the records before its offset, in the history that it last read."""

    def __init__(self, stream, limit, old, new, release):
        self.stream, self.old, self.new, self.release = stream, old, new, release
        self.strict = stream.options() | {"startingOffsets": "earliest", "minPollInterval": "1ms"}
        self.options = self.strict | limit | {"failOnDataLoss": "false"}
        self.start()

    def start(self):
        self.offset, self.passed = self.old("initial_offset", self.options), self.stream.records[: self.stream.first]
        assert as_written_by(self.release, self.new("initial_offset", self.options)) == json.dumps(self.offset)
        self.run_batch()

    def expected(self):
        """Return the index of the next record, and whether a restore or recreation has undone passed ones."""
        common = sum(ours == theirs for ours, theirs in zip(self.passed, self.stream.records, strict=False))
        return common, common < len(self.passed)

    def run_batch(self):
        stream, old, new, options, start = self.stream, self.old, self.new, self.options, self.offset
        index, undone = self.expected()
        print("batch from", start, "undone" * undone)
        if self.release in BEFORE_SHARED_CHECKS and undone and start["s"]["s"]["e"] == 0 and "o" in start["s"]["s"]:
            self.start()  # these releases neither write nor check such an offset's own ledger (spec streams §17.4)
            return
        loses, index = undone or index < stream.first, max(index, stream.first)
        unread = rows(stream.records[index:])
        end = latest_offset(new, self.strict, start)
        assert end == LOSS if loses else new("batch", self.strict, start, end) == unread
        end = latest_offset(new, options, start)
        read = new("batch", options, start, end)
        assert read == unread[: len(read)]
        assert end != start or not unread, "the query advances"
        if not has_known_defect(self.release, stream, undone):
            ours, end = end, latest_offset(old, options, start)
            assert json.dumps(end) == as_written_by(self.release, ours) or self.release in OTHER_BATCH_SIZES
            if self.release not in OTHER_BATCH_SIZES:
                assert old("batch", options, start, ours) == read
                assert latest_offset(old, self.strict, ours) != LOSS, "the release continues from our checkpoint"
            read = old("batch", options, start, end)
            assert new("batch", options, start, end) == read == unread[: len(read)]
        self.offset, self.passed = end, stream.records[: index + len(read)]


def has_known_defect(release, stream, undone=False):
    """Return whether a release is known to give wrong rows here. This version is still compared with the model."""
    if release == FIRST_WITH_STREAMS and stream.truncated_files:
        return True  # it returns truncated records from offloaded files
    if release in BEFORE_SHARED_CHECKS and undone and stream.records[stream.first].position[1:] > (0, 0):
        return True  # after a restore they can return the truncated part of a segment
    return undone and release in OTHER_BATCH_SIZES  # after a restore they start again at the oldest record


def check_batch_read(stream, old, new, release):
    first, stop = sorted(stream.dice.choices(stream.records, k=2))
    kind, kept = stream.dice.choice(["position", "sequence_id", "txid", "time"]), stream.records[stream.first :]
    option = {"txid": "Txid", "time": "Timestamp"}.get(kind, "Offsets")
    bounds = sorted([getattr(first, kind), getattr(stop, kind)])
    texts = [json.dumps({"s": bound}) if option == "Offsets" else str(bound) for bound in bounds]
    options = stream.options() | {"startingOffsetsByTimestampStrategy": "latest"}
    options |= {f"starting{option}": texts[0], f"ending{option}": texts[1]}
    expected = rows(each for each in kept if bounds[0] <= getattr(each, kind) < bounds[1])
    if option == "Offsets" and first not in kept:
        assert new("read", options) == LOSS
        options["failOnDataLoss"] = "false"
    assert new("read", options) == expected, options
    if kind == "position" and release == FIRST_WITH_STREAMS:
        options["startingOffsets"], options["endingOffsets"] = (json.dumps({"s": str(Position(*at))}) for at in bounds)
    lacks_option = release in OTHER_BATCH_SIZES and (kind == "sequence_id" or (kind == "time" and stream.keyed))
    if release is not None and not lacks_option and not has_known_defect(release, stream):
        assert old("read", options) == expected, options


@pytest.mark.parametrize("seed", range(scaled(2, 10)))
def test_random_streams(cluster, old, release, seed, tmp_path):
    dice, new = random.Random(f"{release} {seed}"), Source()
    stream = Stream(cluster, tmp_path, dice, lambda: (old("restart"), new("restart")))
    try:
        queries = [Query(stream, limit, old, new, release) for limit in LIMITS]
        for _ in range(STEPS):
            stream.change()
            dice.choice(queries).run_batch()
            check_batch_read(stream, old, new, release)
    finally:
        stream.close_writer()
        stream.namespace.close()


def test_a_restore_undoes_the_first_entry_in_which_a_query_stopped(cluster, old, tmp_path):
    new = Source()
    stream = Stream(cluster, tmp_path, random.Random(0), lambda: (old("restart"), new("restart")))
    try:
        query = Query(stream, {"maxRecordsPerTrigger": "1"}, new, new, None)
        stream.append(least=2)
        while len(query.passed) <= stream.saved[0]:
            query.run_batch()
        assert query.passed[-1].position == (2, 0, 0)
        rest = old("batch", query.strict, query.offset, latest_offset(old, query.strict, query.offset))
        assert rest == rows(stream.records[len(query.passed) :])
        stream.restore()
        stream.append(least=2)
        query.run_batch()
        assert query.passed[-1].position == (2, 0, 0)
    finally:
        stream.close_writer()
        stream.namespace.close()


@pytest.mark.parametrize("limit", LIMITS, ids=str)
def test_raw_ledgers(cluster, old, limit):
    new, written, read = Source(), [], []
    with sync.connect(cluster.uri, config=WRITER) as client:
        closed, growing = client.create_ledger(), client.create_ledger()
        options = {"uri": cluster.uri, "ledgers": f"{closed.id},{growing.id}", "columns": "payload,ledger_id,entry_id"}
        options |= limit | {"startingOffsets": "earliest", "minPollInterval": "1ms"}
        start = old("initial_offset", options)
        assert new("initial_offset", options) == start
        for appended, finished in [([closed] * 7 + [growing] * 3, closed), ([growing] * 5, growing)]:
            for ledger in appended:
                value = f"{len(written):070}"
                written.append([value, ledger.id, ledger.append(value.encode())])
            finished.close()
            while (end := latest_offset(old, options, start)) != start:
                assert json.dumps(latest_offset(new, options, start)) == json.dumps(end)
                batch = new("batch", options, start, end)
                assert batch == old("batch", options, start, end)
                read, start = read + batch, end
        assert sorted(read) == written
        beyond = {"r": start["r"] | {str(growing.id): {"e": 99, "l": 0}}, "v": 1}
        assert latest_offset(new, options, beyond) == new("batch", options, start, beyond) == LOSS
        client.delete_ledger(closed.id)
        assert latest_offset(new, options, start) == LOSS
        assert latest_offset(new, options | {"failOnDataLoss": "false"}, start) == start


@pytest.mark.parametrize("release", [None], scope="module")
def test_an_idle_query_answers_without_its_connection_until_the_next_poll(cluster, monkeypatch):
    uri, now = f"distributedlog-{cluster.uri}?namespace=/ns", [0.0]
    monkeypatch.setattr(queries, "time", SimpleNamespace(monotonic=lambda: now[0]))
    with sync.open_namespace(uri, config=WRITER, create=True) as namespace:
        namespace.create("s")
        source, options = Source(), {"uri": uri, "stream": "s", "columns": "payload", "minPollInterval": "1h"}
        query = source.query(options)
        idle = source.latest_offset(options, source.latest_offset(options, query.initialOffset()))
        available = query.reportLatestOffset()
        with namespace.open_writer("s") as writer:
            writer.append(b"late")
        with monkeypatch.context() as patch:
            patch.setattr(queries, "_connected", None)
            assert (source.latest_offset(options, idle), query.reportLatestOffset()) == (idle, available)
        now[0] += 3600
        close_idle()  # the new planner polls at once
        assert source.batch(options, idle, source.latest_offset(options, idle)) == [["late"]]
        assert query.reportLatestOffset() != available
