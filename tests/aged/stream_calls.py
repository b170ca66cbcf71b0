"""The rows for the calls of `Namespace`, and for Spark's planner."""

import asyncio
import json
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from bookkeeper import LATEST, RetentionMode, RetentionPolicy, StreamPolicy, Visibility, WritePolicy
from bookkeeper.protocol.messages import AddRequest, WriteLacRequest
from bookkeeper.spark.streaming.offsets import Offset
from bookkeeper.spark.streaming.progress import KafkaOffsets
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import SchemaError
from bookkeeper.streams.formats.keyed import KeyedRecord
from bookkeeper.streams.reading.starts import SequenceId, TxId
from bookkeeper.streams.stream import Stream
from tests.support.fake_bookie import SILENT

from .cluster import SPARK_URI
from .history import IN_LEDGERS, PARTITIONS, SINKS, STREAMS, publish_batch
from .rows import CLUSTER, Grows, Row

RECORD = KeyedRecord(b"value", b"key").encode()
DECADE = RetentionPolicy(RetentionMode.AUTO, max_age=3650 * 86_400)

LISTS = Grows("its result lists every segment")
VERIFIES = Grows("it reads every ledger", 6, reads_records=True)
DELETES = Grows("it deletes every segment with its ledger", 8)
RENAMES = Grows("each segment's record has the stream's name in its path", 6)
SCANS = Grows(
    "timestamps of keyed records are unordered, so it reads all earlier records", 9, PARTITIONS, reads_records=True
)
MERGES = Grows("it looks for runs to merge among all merged segments", of="spark")
COMPACTED = Grows("a compacted stream's few merged segments are read whole, several times", 6, ("table/0",))
BACKLOG = Grows("it lists the unread segments, to share the limit and report the lag")


class Ends(NamedTuple):
    """The first and the last record of a stream."""

    first: object
    last: object

    @property
    def time(self):
        return datetime.fromtimestamp(self.last.txid / 1000, UTC)


async def ends(cluster, name):
    ns = await cluster.open_namespace()
    return Ends(await ns.first(name), await ns.last(name))


def call(method, run, case="", **options):
    """Return the row of a method. `run` takes the namespace, the stream's name and its `Ends`."""
    if options.get("streams") != CLUSTER:
        options.setdefault("prepare", ends)
    return Row(f"Namespace.{method}", lambda cluster, *rest: run(cluster.ns, *rest), case, **options)


def by_name(method, *arguments, **options):
    return call(method, lambda ns, name, _: getattr(ns, method)(name, *arguments), **options)


async def every(items):
    return [item async for item in items]


async def first_of(items):
    async with aclosing(items):
        return await anext(items)


async def for_seconds(seconds, work):
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await work


async def read_one(ns, name, start=None, **options):
    async with ns.open_reader(name, start, tail=False, **options) as reader:
        [record] = await reader.read(1)
        if "subscriber" in options:
            await reader.ack(record)


async def write(ns, name, _=None):
    async with ns.open_writer(name) as writer:
        await writer.append(RECORD)
        await writer.roll()
        await writer.append(RECORD)


async def follow(ns, name, _):
    async with ns.open_reader(name, LATEST) as reader:
        await write(ns, name)
        assert await reader.read(1)


async def subscribed(cluster, name):
    found = await ends(cluster, name)
    await cluster.ns.subscriptions(name).commit("recent", found.last.position)
    return found


async def abandoned(cluster, name):
    """Leave an acknowledged record that no reader can see, as a writer that dies does."""
    stream = await Stream.load((await cluster.open_namespace()).context, name)
    lock = await stream.lock(0)
    writer = await stream.open_writer(lock, lambda _: WritePolicy(visibility=Visibility.MANUAL))
    await writer.append(RECORD)

    def is_from_writer(request):
        return isinstance(request, WriteLacRequest) or (isinstance(request, AddRequest) and not request.flags)

    for bookie in cluster.bookies:
        bookie.on_request = lambda request: SILENT if is_from_writer(request) else None
    await lock.release()


async def recover_abandoned(ns, name, _):
    assert await ns.recover_abandoned(name)


async def verify(ns, name, _):
    assert not [finding async for checked in ns.verify(name) for finding in checked.findings]


async def add_columns(ns, name, _):
    with suppress(SchemaError):
        await ns.add_columns(name, "note string")
        raise AssertionError("a stream with untyped records was given columns")


async def stage(cluster, _):
    return (await cluster.ns.stage("other", 1)).path


async def unsubscribed(cluster, name):
    await cluster.ns.subscriptions(name).delete("old")
    return (cluster.runtime.wall_ms() - (await cluster.ns.first(name)).txid) / 1000


async def expire_oldest(ns, name, age):
    assert (await ns.purge(name, RetentionPolicy(RetentionMode.AUTO, max_age=age - 5 * 3600))).deleted


async def use_subscriptions(ns, name, at):
    subscriptions = ns.subscriptions(name)
    await subscriptions.commit("new", at.last.position)
    assert (await subscriptions.list())["new"] == await subscriptions.get("new")
    await subscriptions.delete("new")


async def remove_archive(ns, *_):
    await ns.remove_archive((await ns.archives())[0])


NAMESPACE_ROWS = [
    call("close", lambda ns, *_: ns.close(), streams=CLUSTER),
    call("create", lambda ns, *_: ns.create("new"), streams=CLUSTER),
    call("list", lambda ns, *_: every(ns.list(recursive=True)), streams=CLUSTER),
    call("watch", lambda ns, *_: first_of(ns.watch()), streams=CLUSTER),
    call("unbind", lambda ns, *_: ns.unbind(force=True), streams=CLUSTER),
    *(by_name(method) for method in ("exists", "policy", "codec", "schema", "first", "last", "seal")),
    call(
        "set_policy",
        lambda ns, name, _: ns.set_policy(StreamPolicy(retention=DECADE), name, replace=True),
        streams=SINKS,
    ),
    call("update_policy", lambda ns, name, _: ns.update_policy(name, retention=DECADE), streams=SINKS),
    call("archives", lambda ns, *_: ns.archives(), streams=CLUSTER),
    call("add_archive", lambda ns, *_: ns.add_archive("/other"), streams=CLUSTER),
    call("remove_archive", remove_archive, streams=CLUSTER),
    call("add_columns", add_columns),
    by_name("info", grows=LISTS),
    call(
        "watch_segments", lambda ns, name, _: first_of(ns.watch_segments(name)), grows=Grows(LISTS.why, 1, IN_LEDGERS)
    ),
    call("verify", verify, grows=VERIFIES),
    call("delete", lambda ns, name, _: ns.delete(name, ignore_topic=True), grows=DELETES),
    call(
        "rename", lambda ns, name, _: ns.rename(name, "renamed", ignore_topic=True), streams=IN_LEDGERS, grows=RENAMES
    ),
    by_name("count", case="all"),
    call("count", lambda ns, name, at: ns.count(name, at.last.position), "the newest"),
    by_name("lag", "recent", prepare=subscribed),
    by_name("lag", "old", case="far behind", streams=SINKS),
    call("subscriptions", use_subscriptions),
    call("position_for", lambda ns, name, at: ns.position_for(name, txid=at.last.txid), "txid"),
    call("position_for", lambda ns, name, at: ns.position_for(name, time=at.time), "time", grows=SCANS),
    call("open_reader", lambda ns, name, _: read_one(ns, name), "earliest"),
    call("open_reader", lambda ns, name, at: read_one(ns, name, at.first.position), "an old position"),
    call("open_reader", lambda ns, name, at: read_one(ns, name, at.last.position), "a recent position"),
    call("open_reader", lambda ns, name, at: read_one(ns, name, SequenceId(at.last.sequence_id)), "sequence id"),
    call("open_reader", lambda ns, name, at: read_one(ns, name, TxId(at.last.txid)), "txid"),
    call("open_reader", lambda ns, name, _: read_one(ns, name, subscriber="recent"), "subscriber", prepare=subscribed),
    call("open_reader", follow, "tailing"),
    call("open_writer", write),
    by_name("recover", prepare=abandoned),
    call("recover_abandoned", recover_abandoned, prepare=abandoned),
    call("truncate", lambda ns, name, at: ns.truncate(name, DLSN(at.first.segment + 1, 0, 0), delete=True)),
    by_name("purge", case="no policy"),
    by_name("purge", DECADE, case="nothing expires"),
    call("purge", expire_oldest, "a few expire", prepare=unsubscribed, streams=("plain/0", "unmerged")),
    call("enable_merging", lambda ns, *_: ns.enable_merging(), streams=CLUSTER),
    by_name("compact", case="nothing changed", grows=replace(MERGES, only=("spark",))),
    call("maintain", lambda ns, *_: ns.maintain(), streams=CLUSTER, grows=MERGES),
    call(
        "run_maintenance",
        lambda ns, *_: for_seconds(90, ns.run_maintenance()),
        streams=CLUSTER,
        grows=replace(MERGES, per_segment=2),
    ),
    call("stage", lambda ns, *_: ns.stage("other", 1), streams=CLUSTER),
    call("join_staging", lambda ns, _, path: ns.join_staging(path), prepare=stage, streams=CLUSTER),
    call("give_up_staging", lambda ns, _, path: ns.give_up_staging("other", path), prepare=stage, streams=CLUSTER),
    call("collect_staged", lambda ns, *_: ns.collect_staged(), prepare=stage, streams=CLUSTER),
    call("publish_segments", lambda ns, name, _: publish_batch(ns, name, 10**9)),
    call("last_published", lambda ns, *_: ns.last_published("spark"), streams=CLUSTER),
    call("delete_sink", lambda ns, *_: ns.delete_sink("other"), prepare=stage, streams=CLUSTER),
    call("sinks", lambda ns, *_: every(ns.sinks()), streams=CLUSTER),
]


# --- Spark ---


def planner(ns, name, streaming=True, **options):
    given = {"uri": SPARK_URI, "stream": name, **options}
    return StreamPlanner(ns, StreamOptions.parse(given, streaming=streaming))


class Query(NamedTuple):
    """A streaming query whose stream has new records after `start`."""

    driver: StreamPlanner
    start: object


def query(*, restarted=False, **options):
    async def prepare(cluster, name):
        driver = planner(cluster.ns, name, **options)
        start = await driver.initial_offset()
        await write(cluster.ns, name)
        start = await micro_batch(Query(driver, start))
        await write(cluster.ns, name)
        await asyncio.sleep(10)
        return Query(planner(cluster.ns, name, **options) if restarted else driver, start)

    return prepare


async def subscribed(cluster, name):
    of = await query(sourceId="query", **NEW)(cluster, name)
    await of.driver.commit(of.start)
    return of


async def micro_batch(of):
    end = await of.driver.latest_offset(of.start, limited=True)
    assert await of.driver.partitions(of.start, end)
    return end


async def checked_batch(of):
    await of.driver.check_deletions(of.start, await micro_batch(of))


async def progress(of):
    """Look up Kafka's offsets, as a query on the stream's topic does."""
    end = await of.driver.query_offset(of.start, limited=True)
    _, latest = await of.driver.reported(end)
    reached, _ = await KafkaOffsets().reported(of.driver._streams, end, Offset.from_json(latest))
    assert reached["offsets"]


async def idle_poll(of):
    end = await of.driver.latest_offset(of.start, limited=True)
    assert of.driver.idle_seconds(end) > 0


def plan(method, run, case="", **options):
    return Row(f"StreamPlanner.{method}", run, case, **options)


async def batch_read(cluster, name, **options):
    assert await planner(cluster.ns, name, streaming=False, **options).batch_partitions()


def from_txid(cluster, name, at):
    return planner(cluster.ns, name, startingTxid=str(at.last.txid)).initial_offset()


def until_15(cluster, name, _):
    return batch_read(cluster, name, endingOffsets=json.dumps({name: 15}))


def from_last(cluster, name, at):
    return batch_read(cluster, name, startingOffsets=json.dumps({name: at.last.sequence_id}))


NEW, CATCHING_UP = {"startingOffsets": "latest"}, {"startingOffsets": "earliest", "maxRecordsPerTrigger": "2"}

SPARK_ROWS = [
    plan("initial_offset", lambda cluster, name, _: planner(cluster.ns, name, **NEW).initial_offset(), "latest"),
    plan("initial_offset", lambda c, name, _: planner(c.ns, name, **CATCHING_UP).initial_offset(), "earliest"),
    plan("positions", lambda c, name, _: (p := planner(c.ns, name, **NEW)).positions(p._options.starting)),
    plan("initial_offset", from_txid, "txid", prepare=ends),
    plan("fix_target", lambda cluster, name, _: planner(cluster.ns, name).fix_target()),
    plan("available_offset", lambda cluster, name, _: planner(cluster.ns, name).available_offset()),
    plan("latest_offset", lambda _, __, of: of.driver.latest_offset(of.start, limited=True), prepare=query(**NEW)),
    plan("query_offset", lambda _, __, of: of.driver.query_offset(of.start, limited=True), prepare=query(**NEW)),
    plan("reported", lambda _, __, of: progress(of), prepare=query(**NEW)),
    plan("check_deletions", lambda _, __, of: checked_batch(of), prepare=query(**NEW)),
    plan("idle_seconds", lambda _, __, of: idle_poll(of), prepare=query(**NEW)),
    plan("partitions", lambda _, __, of: micro_batch(of), "running", prepare=query(**NEW)),
    plan("partitions", lambda _, __, of: micro_batch(of), "restarted", prepare=query(restarted=True, **NEW)),
    plan("partitions", lambda _, __, of: micro_batch(of), "catching up", prepare=query(**CATCHING_UP), grows=BACKLOG),
    plan("commit", lambda _, __, of: of.driver.commit(of.start), prepare=query(sourceId="query", **NEW)),
    plan("check_subscriber", lambda _, __, of: of.driver.check_subscriber(of.start), prepare=subscribed),
    plan(
        "compacted_unread",
        lambda _, __, of: of.driver.compacted_unread(of.start, only_deletions=True),
        prepare=query(sourceId="missing", **NEW),
        grows=Grows("a job that has lost its subscriber looks for compacted segments"),
    ),
    plan("batch_partitions", until_15, "the oldest"),
    plan("batch_partitions", from_last, "the newest", prepare=ends, streams=STREAMS),
    plan("batch_partitions", lambda c, name, _: batch_read(c, name), "all", grows=Grows("it plans to read it all", 2)),
]
