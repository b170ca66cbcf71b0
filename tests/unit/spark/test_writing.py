"""The tasks and the commit of the exactly-once sink (spec streams §17.6)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pyarrow as pa
import pytest

from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.spark.writing.committing import check, commit, end_runs
from bookkeeper.spark.writing.fingerprint import fingerprint_of
from bookkeeper.spark.writing.record_encoder import RecordEncoder, keyed_payloads
from bookkeeper.spark.writing.record_fields import Column, Fields, rows_of
from bookkeeper.spark.writing.sink_options import Layout, SinkOptions, layout
from bookkeeper.spark.writing.tasks import Batch, TaskResult, TaskWriter
from bookkeeper.streams.catalog.staging import encode_run, load_run
from bookkeeper.streams.errors import EpochConflictError, StagingLostError, TxidOrderError
from bookkeeper.streams.formats.codec import Compression
from bookkeeper.streams.formats.columns import HEADERS
from bookkeeper.streams.formats.keyed import Codec, KeyedRecord
from tests.support import sink
from tests.support.fake_bookie import FakeCluster
from tests.support.long_streams import data_ledgers
from tests.support.sink_fields import fields

BATCH = Batch("sink", 7, "0a", "query", counted=True)


@pytest.fixture
async def namespace(cluster: FakeCluster) -> Namespace:
    client = await cluster.connect()
    await client.context.driver.tree.make("/ns")
    return Namespace(client, client.context.driver.tree, "/ns", None, "me", AsyncExitStack())


async def written(namespace: Namespace, batch: Batch, partition: int, *streams: str) -> TaskResult:
    task = TaskWriter(namespace, batch, compression=Compression.LZ4)
    await task.begin()
    await task.add([(name, [f"{partition} {n}".encode() for n in range(3)]) for name in streams])
    return await task.finish(partition)


async def contents(namespace: Namespace, name: str) -> list[bytes]:
    async with namespace.open_reader(name, tail=False) as reader:
        return [record.payload async for record in reader]


async def test_a_batch_for_several_streams_is_published_once(namespace: Namespace) -> None:
    for run in ("0a", "0b"):
        batch = replace(BATCH, run=run)
        messages = [await written(namespace, batch, n, "a", "b") for n in (1, 0)]
        await commit(namespace, 7, messages)
        for name in ("a", "b"):
            assert await contents(namespace, name) == [f"{part} {n}".encode() for part in range(2) for n in range(3)]
        assert [message.skipped for message in messages] == [run == "0b"] * 2


async def test_a_batch_is_rewritten_after_a_driver_crash_without_leaking_ledgers(namespace: Namespace) -> None:
    await written(namespace, replace(BATCH, run="0a"), 0, "a")  # nobody commits it
    await commit(namespace, 7, [await written(namespace, replace(BATCH, run="0b"), 0, "a")])
    assert await contents(namespace, "a") == [b"0 0", b"0 1", b"0 2"]
    segments = (await namespace.info("a")).segments
    assert await data_ledgers(namespace.client) == [segments[0].ledger_id]


async def test_abort_deletes_only_unpublished_ledgers(namespace: Namespace) -> None:
    message = await written(namespace, BATCH, 0, "a")
    await end_runs(namespace, [None], BATCH)
    assert await data_ledgers(namespace.client) == []
    message = await written(namespace, replace(BATCH, run="0b"), 0, "a")
    await commit(namespace, 7, [message])
    await end_runs(namespace, [message, None])
    assert len(await contents(namespace, "a")) == 3


async def test_an_older_epoch_and_other_data_are_refused(namespace: Namespace) -> None:
    await commit(namespace, 7, [await written(namespace, BATCH, 0, "a")], fingerprint="x")
    for batch, fingerprint in ((replace(BATCH, epoch=6), "x"), (replace(BATCH, run="0c"), "y")):
        with pytest.raises(EpochConflictError):
            await commit(namespace, batch.epoch, [await written(namespace, batch, 0, "a")], fingerprint=fingerprint)
    assert len(await contents(namespace, "a")) == 3


async def test_an_empty_batch_is_recorded(namespace: Namespace) -> None:
    """Otherwise a restored checkpoint could reuse its epoch, and write rows twice."""
    first, other, following = replace(BATCH, run="0a"), replace(BATCH, run="0b"), replace(BATCH, epoch=8, run="0c")
    await commit(namespace, 7, [await written(namespace, first, 0)], fingerprint="no rows")
    with pytest.raises(EpochConflictError):
        await commit(namespace, 7, [await written(namespace, other, 0, "a")], fingerprint="some")
    await commit(namespace, 8, [await written(namespace, following, 0, "a")], fingerprint="what follows")
    await commit(namespace, 8, [await written(namespace, replace(following, run="0d"), 0)], fingerprint="what follows")
    assert len(await contents(namespace, "a")) == 3


@pytest.mark.parametrize("rows", [0, 1])
async def test_a_task_sends_heartbeats_while_it_waits_for_rows(namespace: Namespace, rows: int) -> None:
    """Even before its first rows, a task keeps the staging run of the other tasks alive."""
    path = (await namespace.stage("sink", 7, query="query", run="0a")).path
    tree = namespace.client.context.driver.tree
    task = TaskWriter(namespace, BATCH, beat_seconds=0.02)
    await task.begin()
    await task.add([("a", [b"x"] * rows)])
    for _ in range(2):
        silent = replace(await load_run(tree, path), time=5)
        await tree.write(path, encode_run(silent))  # any version: a heartbeat may come in between
        while (await load_run(tree, path)).time == 5:
            await asyncio.sleep(0.01)
    await task.finish(0)
    silent = await load_run(tree, path)
    await asyncio.sleep(0.05)
    assert await load_run(tree, path) == silent, "a task that is over says no more"


async def test_even_a_short_task_sends_a_heartbeat(namespace: Namespace) -> None:
    tree = namespace.client.context.driver.tree
    path = (await namespace.stage("sink", 7, query="query", run="0a")).path
    run = replace(await load_run(tree, path), time=5)
    await tree.write(path, encode_run(run), run.version)
    task = TaskWriter(namespace, BATCH)
    await task.begin()
    while (await load_run(tree, path)).time == 5:
        await asyncio.sleep(0.01)
    await task.abort()


async def test_a_task_of_an_abandoned_run_fails_at_its_next_rows(namespace: Namespace) -> None:
    task = TaskWriter(namespace, BATCH, beat_seconds=0.02)
    await task.begin()
    await task.add([("a", [b"x"])])

    async def wait_for_rows() -> None:
        while True:
            await namespace.collect_staged(lost_after=-1)  # a heartbeat during the collection keeps the run
            await task.add([])
            await asyncio.sleep(0.01)

    with pytest.raises(StagingLostError):
        await wait_for_rows()
    await task.abort()
    assert [ledger async for ledger in namespace.client.list_ledgers()] == []


async def test_a_batch_of_an_abandoned_run_is_not_published(namespace: Namespace) -> None:
    message = await written(namespace, BATCH, 0, "a")
    await namespace.collect_staged(lost_after=-1)
    with pytest.raises(StagingLostError):
        await commit(namespace, 7, [message])
    assert await namespace.last_published("sink") is None


async def test_the_streams_per_task_are_limited(namespace: Namespace) -> None:
    task = TaskWriter(namespace, BATCH, max_ledgers=1)
    await task.begin()
    with pytest.raises(OptionError, match="maxLedgersPerTask"):
        await task.add([("a", [b"x"]), ("b", [b"y"])])
    await task.abort()
    assert [ledger async for ledger in namespace.client.list_ledgers()] == []


async def write(namespace: Namespace, epoch: int, *rows: tuple[str, Fields]) -> None:
    """A batch of one task."""
    task = TaskWriter(namespace, replace(BATCH, epoch=epoch, run=f"{epoch:02x}"))
    await task.begin()
    try:
        await task.add(rows)
        await commit(namespace, epoch, [await task.finish(0)])
    except (OptionError, TxidOrderError):
        await task.abort()
        raise


async def test_supplied_transaction_ids_are_stored(namespace: Namespace) -> None:
    """They also survive the merging of several partitions."""
    messages = []
    for part in range(3):
        task = TaskWriter(namespace, BATCH)
        await task.begin()
        await task.add([("a", fields([b"x", b"y"], txids=[10 * part, 10 * part + 1]))])
        messages.append(await task.finish(part))
    await commit(namespace, 7, messages)
    async with namespace.open_reader("a", tail=False) as reader:
        assert [record.txid async for record in reader] == [0, 1, 10, 11, 20, 21]
    assert len((await namespace.info("a")).segments) == 1


@pytest.mark.parametrize(
    ("txids", "why"),
    [
        ([5, 4], "row 2 of the task: transaction id 4 comes after 5"),
        ([5, None], "row 2 of the task: None is not a valid transaction id"),
        ([-1, 0], "row 1 of the task: -1 is not a valid transaction id"),
        ([2, 3], "row 1 of the task: transaction id 2 comes after 3"),
    ],
)
async def test_decreasing_transaction_ids_are_refused_with_their_row(
    namespace: Namespace, txids: list[int], why: str
) -> None:
    """Both within a task and relative to the stream's last record."""
    await write(namespace, 0, ("a", fields([b"x"], txids=[3])))
    with pytest.raises(TxidOrderError, match=f"stream a, {why}"):
        await write(namespace, 1, ("a", fields([b"x", b"y"], txids=txids)))
    assert await contents(namespace, "a") == [b"x"]


async def test_transaction_ids_must_not_decrease_across_partitions(namespace: Namespace) -> None:
    messages = []
    for part, txid in enumerate((9, 5)):
        task = TaskWriter(namespace, BATCH)
        await task.begin()
        await task.add([("a", fields([b"x"], txids=[txid]))])
        messages.append(await task.finish(part))
    with pytest.raises(TxidOrderError, match="begins with transaction id 5, and one before it ends with 9"):
        await commit(namespace, 7, messages)
    assert not await namespace.exists("a")


async def test_a_new_stream_has_keys_if_its_first_rows_do(namespace: Namespace) -> None:
    keyed = fields([b"v", None], [b"k", b"gone"], [[("h", b"1")], ()], [5, None])
    await namespace.create("empty")
    for epoch, name in enumerate(("a", "empty")):
        await write(namespace, epoch, (name, keyed), ("nothing", fields([], [])))
        assert await namespace.codec(name) is Codec.KV1
        assert [KeyedRecord.decode(payload) for payload in await contents(namespace, name)] == [
            KeyedRecord(b"v", b"k", (("h", b"1"),), 5),
            KeyedRecord(None, b"gone"),
        ]
    await write(namespace, 2, ("a", fields([b"KV\x01 a value that looks like one with a key"])))
    last = (await contents(namespace, "a"))[-1]
    assert KeyedRecord.decode(last).value == b"KV\x01 a value that looks like one with a key"
    assert not await namespace.exists("nothing")


async def test_an_unkeyed_stream_refuses_keys(namespace: Namespace) -> None:
    await write(namespace, 0, ("a", fields([b"x"])))
    await write(namespace, 1, ("a", fields([b"y"], [None], [()], [None])))
    assert await contents(namespace, "a") == [b"x", b"y"]
    assert await namespace.codec("a") is Codec.RAW
    for given, why in (
        (fields([b"x"], [b"k"]), "rows have a key"),
        (fields([b"x"], None, [[("h", None)]]), "rows have a key"),
        (fields([b"x"], None, None, [7]), "cannot store the column timestamp"),
        (fields([b"x", None]), "1 rows have null for value"),
    ):
        with pytest.raises(OptionError, match=why):
            await write(namespace, 2, ("a", given))
    assert len(await contents(namespace, "a")) == 2


@pytest.mark.parametrize(
    "messages",
    [
        [None],
        [TaskResult(BATCH, 0), TaskResult(BATCH, 0)],
        [TaskResult(BATCH, 0), TaskResult(replace(BATCH, run="0b"), 1)],
        [TaskResult(replace(BATCH, epoch=8), 0)],
    ],
)
def test_inconsistent_commit_messages_are_refused(messages: list[TaskResult | None]) -> None:
    with pytest.raises(JobError):
        check(messages, 7)


def test_a_fingerprint_covers_the_offsets_but_not_the_time() -> None:
    one = fingerprint_of(b'v1\n{"batchTimestampMs":1}\n{"s":1}')
    assert one == fingerprint_of(b'v1\n{"batchTimestampMs":2}\n{"s":1}')
    assert one != fingerprint_of(b'v1\n{"batchTimestampMs":1}\n{"s":2}')
    assert fingerprint_of(b"") is None


@pytest.mark.parametrize(
    ("options", "why"),
    [({}, "uri is missing"), ({"uri": "x", "epoch": "3"}, "set together"), ({"uri": "x", "strem": "y"}, "mean stream")],
)
def test_wrong_options(options: dict[str, str], why: str) -> None:
    with pytest.raises(OptionError, match=why):
        SinkOptions.parse(options, streaming=False)


def test_columns() -> None:
    options = SinkOptions.parse({"uri": "x", "stream": "s"}, streaming=True)
    assert layout([("value", "string"), ("topic", "string")], options).stream == "topic"
    kafka = [
        ("key", "string"),
        ("value", "binary"),
        ("partition", "int"),
        ("offset", "bigint"),
        ("timestamp", "timestamp"),
    ]
    assert layout(kafka, options) == Layout("value", None, "key", None, "timestamp", partition="partition")
    for wrong in (
        [("key", "int"), ("value", "binary")],
        [("payload", "binary"), ("offset", "bigint")],
        [("payload", "binary"), ("headers", "map<string,string>")],
        [("payload", "int")],
        [("stream", "string")],
        [("payload", "binary"), ("txid", "int")],
    ):
        with pytest.raises(OptionError):
            layout(wrong, options)


async def test_bulk_encoding_matches_encoding_by_record(namespace: Namespace) -> None:
    """Large columns are encoded in bulk; small ones record by record."""
    large = [bytes([n % 251]) * (n % 700) for n in range(1000)]
    task = TaskWriter(namespace, BATCH)
    await task.begin()
    for values in ([b"first"], large, [b"small", b"ones"], large[:500]):
        rows = pa.record_batch([pa.array(values, pa.binary())], names=["payload"])
        await task.add(rows_of(rows, Layout("payload", None), "a"))
    await commit(namespace, BATCH.epoch, [await task.finish(0)])
    assert await contents(namespace, "a") == [b"first", *large, b"small", b"ones", *large[:500]]
    (segment,) = (await namespace.info("a")).segments
    assert segment.records == 1503
    missing = pa.record_batch([pa.array([b"x" * 100_000, None])], names=["payload"])
    with pytest.raises(OptionError, match="1 rows have null for payload"):
        await RecordEncoder(namespace).payloads("a", rows_of(missing, Layout("payload", None), "a")[0][1])


def test_null_headers_are_dropped_and_a_header_needs_a_key() -> None:
    def payloads(*headers):
        rows = pa.record_batch({"value": [b"v"] * len(headers), "headers": pa.array(headers, HEADERS)})
        ((_, found),) = rows_of(rows[1:], Layout("value", None, headers="headers"), "a")
        return [KeyedRecord.decode(each).headers for each in keyed_payloads(found)]

    one, gone = ("one", b"1"), ("gone", None)
    assert payloads([(None, b"")], [None, one], None, [None], [], [gone, None, one]) == [
        (one,),
        (),
        (),
        (),
        (gone, one),
    ]
    with pytest.raises(OptionError, match="a header of a row has no key"):
        payloads([], [one, (None, b"")])


def test_a_column_is_a_sequence() -> None:
    column = Column(pa.array([b"a", None, b"c"], pa.binary()))
    assert (len(column), list(column), column[0], column[1:]) == (3, [b"a", None, b"c"], b"a", [None, b"c"])


@pytest.mark.parametrize("options", [{}, {"timestampColumn": "timestamp"}, {"delivery": "at-least-once"}])
async def test_event_times_that_spark_cannot_read_back_are_refused(namespace, options):
    def rows(*times):
        return {"timestamp": pa.array(times, pa.timestamp("ms", "UTC")), "value": ["x"] * len(times)}

    year_10000 = 253_402_300_800_000
    await sink.write(namespace, rows(0, None, year_10000 - 1), **options)
    for time in -1, year_10000:
        with pytest.raises(OptionError, match="event time is outside the years 1970 to 9999"):
            await sink.write(namespace, rows(5, time, None), **options)
    assert len(await sink.records(namespace)) == 3
