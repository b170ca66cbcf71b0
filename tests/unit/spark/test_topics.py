"""Topics in the sink and in the source's planner, without a JVM."""

import json
import random

import pyarrow as pa
import pytest
from kafka.partitioner.default import murmur2 as reference_hash

from bookkeeper.errors import StreamNotFoundError
from bookkeeper.spark.errors import JobError, OptionError, StreamLossError
from bookkeeper.spark.streaming.stream_options import KAFKA_COLUMNS, StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.spark.writing import writers
from bookkeeper.spark.writing.partitioning import murmur2
from bookkeeper.streams.errors import SchemaError
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.errors import InvalidTopicError, TopicNotFoundError
from tests.support.sink import records, write

from .test_writing import namespace as namespace

KEYS = [f"key-{number}" for number in range(20)]


def planner(namespace, streaming=True, **given):
    given = {"uri": "distributedlog-memory://x/ledgers?namespace=/ns", "minPollInterval": "0.000001", **given}
    if not streaming:
        del given["minPollInterval"]
    return StreamPlanner(namespace, StreamOptions.parse(given, streaming=streaming))


def firsts(partitions):
    """The first slot that is read of each stream."""
    return {part.stream: part.first[1] for partition in partitions for part in partition.slices.values()}


async def contents(namespace, name="t"):
    topic = await Topics(namespace).get(name)
    return [[(each.key, each.value) for each in await records(namespace, stream)] for stream in topic.streams]


async def test_a_leading_slash_belongs_to_stream_names_only(namespace):
    await Topics(namespace).create("t")
    await write(namespace, {"value": ["x", "y", "z"], "stream": ["t", "/t", "t"]})
    assert await contents(namespace) == [[(None, b"x"), (None, b"y"), (None, b"z")]]
    with pytest.raises(InvalidTopicError):
        await write(namespace, {"id": [1], "to": ["/u"]}, topic="u", streamColumn="to")


def test_the_hash_is_kafkas():
    rng = random.Random(1)
    keys = [rng.randbytes(length) for length in [*range(40), 1000, *range(9)]]
    for start in (0, 7, len(keys) - 9, len(keys)):
        hashed = murmur2(pa.array(keys, pa.binary())[start:]).tolist()
        assert hashed == [reference_hash(key) & 0xFFFFFFFF for key in keys[start:]]


@pytest.mark.parametrize("target", [{"topic": "t"}, {"stream": "t"}, {"stream": "t", "delivery": "at-least-once"}])
async def test_keys_choose_partitions_and_keep_their_order(namespace, target):
    await Topics(namespace).create("t", 3)
    await write(namespace, *({"key": KEYS, "value": [v] * len(KEYS)} for v in "12"), maxLedgersPerTask=1, **target)
    partition = {key.encode(): (reference_hash(key.encode()) & 0x7FFFFFFF) % 3 for key in KEYS}
    expected = [[(key, v) for v in (b"1", b"2") for key in partition if partition[key] == n] for n in range(3)]
    assert await contents(namespace) == expected
    assert not await namespace.exists("t")


async def test_rows_without_keys_are_spread_and_their_replay_is_recognised(namespace):
    await Topics(namespace).create("t", 3)
    await write(namespace, {"value": [*KEYS, None]}, topic="t", sinkId="s", epoch=1)
    await write(namespace, {"value": [None, *KEYS[9:]]}, {"value": KEYS[:9]}, topic="t", sinkId="s", epoch=1)
    sizes = list(map(len, await contents(namespace)))
    assert (sum(sizes), min(sizes) > 0) == (len(KEYS) + 1, True)


async def test_only_a_computed_partition_counts(namespace):
    await Topics(namespace).create("t", 2)
    await write(namespace, {"key": ["a", "a"], "value": ["1", "2"], "partition": [1, None]}, topic="t")
    await write(namespace, {"key": ["a"], "value": ["3"], "partition": [7], "offset": [0]}, topic="t")
    assert await contents(namespace) == [[(b"a", b"2"), (b"a", b"3")], [(b"a", b"1")]]
    with pytest.raises(OptionError, match="partitions 0 to 1, but a row names -1"):
        await write(namespace, {"value": ["x"], "partition": [-1]}, topic="t")


async def test_a_topic_is_created_on_request_and_never_overwritten(namespace):
    with pytest.raises(TopicNotFoundError, match="bookkeeper topic create t"):
        await write(namespace, {"value": ["x"]}, topic="t", createStreams=False)
    await write(namespace, {"value": ["x"], "topic": ["ignored"]}, topic="t")
    for target in ("topic", "stream"):
        with pytest.raises((OptionError, JobError), match="cannot be overwritten"):
            await write(namespace, {"value": ["y"]}, overwrite=True, **{target: "t"})
    assert await contents(namespace) == [[(None, b"x")]]


async def test_a_commit_does_not_bring_a_deleted_topic_back(namespace, monkeypatch):
    async def delete_and_commit(*arguments):
        await Topics(namespace).delete("t")
        await commit(*arguments)

    commit = writers._commit
    monkeypatch.setattr(writers, "_commit", delete_and_commit)
    with pytest.raises(StreamNotFoundError):
        await write(namespace, {"key": ["k"], "value": ["x"]}, topic="t")
    assert await Topics(namespace).list() == []


async def test_all_partitions_of_a_topic_are_typed_or_none(namespace):
    for name in "tu":
        await Topics(namespace).create(name, 3)
    await write(namespace, {"id": [1]}, stream="t")
    assert [(await namespace.schema(f"t/{n}")).columns for n in range(3)] == [{"id": "bigint"}] * 3
    assert not await namespace.exists("t")
    await write(namespace, {"value": ["x"], "partition": [1]}, topic="u")
    with pytest.raises(SchemaError, match="u/1"):
        await write(namespace, {"id": ["a"]}, topic="u", keyColumn="id")
    assert await namespace.schema("u/0") is None


@pytest.mark.parametrize("naming", [{"subscribe": "t"}, {"subscribePattern": "t|_.*"}])
async def test_a_query_reads_new_partitions_from_their_start_and_reports_a_deletion(namespace, naming):
    await Topics(namespace).create("t", 1)
    await Topics(namespace).create_offsets_topic(1)
    await write(namespace, {"value": ["old"]}, topic="t")
    query = planner(namespace, **naming)
    start = await query.latest_offset(await query.initial_offset(), limited=False)
    await Topics(namespace).add_partitions("t", 2)
    await write(namespace, {"value": ["new"], "partition": [1]}, topic="t")
    end = await planner(namespace, **naming).latest_offset(start, limited=False)
    assert (firsts(await query.partitions(start, end)), list(end.positions)) == ({"t/1": 0}, ["t/0", "t/1"])
    assert list((await planner(namespace, streamPattern=".*").initial_offset()).positions) == ["t/0", "t/1"]
    await Topics(namespace).delete("t")
    with pytest.raises(StreamLossError):
        await query.latest_offset(end, limited=False)


async def test_a_new_partition_inherits_every_version_of_the_schema(namespace):
    await write(namespace, {"id": [1]}, topic="t")
    await write(namespace, {"id": [2], "note": ["x"]}, topic="t")
    await Topics(namespace).add_partitions("t", 2)
    assert await namespace.schema("t/1") == await namespace.schema("t/0")


@pytest.mark.parametrize("deleted", [False, True])
async def test_a_query_retires_a_topic(namespace, deleted):
    for name in "tu":
        await write(namespace, {"value": ["old"]}, topic=name)
    both = planner(namespace, subscribe="t,u")
    start = await both.latest_offset(await both.initial_offset(), limited=False)
    if deleted:
        await Topics(namespace).delete("u")
    with pytest.raises(OptionError, match="failOnDataLoss=false to retire"):
        await planner(namespace, subscribe="t").latest_offset(start, limited=False)
    with pytest.raises(OptionError, match="use a new checkpoint"):
        await planner(namespace, subscribe="other", failOnDataLoss="false").latest_offset(start, limited=False)
    query = planner(namespace, subscribe="t", failOnDataLoss="false")
    end = await query.latest_offset(start, limited=False)
    assert (list(end.positions), await query.partitions(start, end)) == (["t/0"], [])
    await write(namespace, {"value": ["new"]}, topic="t")
    query = planner(namespace, subscribe="t")
    assert firsts(await query.partitions(end, await query.latest_offset(end, limited=False))) == {"t/0": 0}


async def test_extra_columns_are_ignored_on_request_and_otherwise_refused(namespace):
    rows = {"key": ["k"], "value": ["v"], "id": [5], "stream": ["ignored"]}
    await write(namespace, rows, topic="t", rowMode="kafka")
    await write(namespace, rows, topic="u", rowMode="typed")
    await write(namespace, rows, stream="plain")
    with pytest.raises(OptionError, match=r"would ignore: id, stream\. Set rowMode=kafka"):
        await write(namespace, rows, topic="t")
    assert await contents(namespace) == [[(b"k", b"v")]]
    await write(namespace, rows, stream="u")
    assert [each.row["id"] for each in await records(namespace, "u/0")] == [5, 5]
    with pytest.raises(OptionError, match="needs a column value"):
        await write(namespace, {"id": [1]}, topic="t", rowMode="kafka")


@pytest.mark.parametrize(
    ("columns", "target"),
    [
        ({"offset": [7]}, {"stream": "a"}),
        ({"offset": [7]}, {"topic": "t"}),
        ({"partition": [7]}, {"stream": "a"}),
        ({"partition": ["north"]}, {"stream": "a"}),
        ({"stream": ["Rhine"]}, {"topic": "t"}),
    ],
)
async def test_the_sink_refuses_a_column_that_it_would_drop(namespace, columns, target):
    rows = {"value": ["v"], **columns}
    with pytest.raises(OptionError, match=f"the column {min(columns)} .*rowMode=typed"):
        await write(namespace, rows, **target)
    await write(namespace, rows, rowMode="typed", **target)
    (stored,) = await records(namespace, "a" if "stream" in target else "t/0")
    assert stored.row == {name: values[0] for name, values in rows.items()}


async def test_offsets_have_kafkas_form(namespace):
    async def read(offsets):
        query = planner(namespace, False, subscribe="t,a", startingOffsets=json.dumps(offsets))
        assert query._options.columns == KAFKA_COLUMNS
        return firsts(await query.batch_partitions())

    await Topics(namespace).create("t", 2)
    with pytest.raises(TopicNotFoundError, match="no topic a"):
        await read({"t": -2})
    await write(namespace, {"value": list("abcdef"), "partition": [0, 1] * 3}, topic="t")
    await write(namespace, {"value": list("abc")})
    assert await read({"t": {"0": 2, "1": -2}, "a": {"0": 1}}) == {"t/0": 2, "t/1": 0, "a": 1}
    assert await read({"t": -2, "a": -1}) == {"t/0": 0, "t/1": 0}
    for offsets, problem in ({"t": {"0": 0}, "a": 0}, "omit the partition t/1"), ({"t": 0, "a": {"1": 0}}, "name a/1"):
        with pytest.raises(OptionError, match=problem):
            await read(offsets)
    with pytest.raises(StreamNotFoundError, match="use subscribe=t"):
        await planner(namespace, stream="t").initial_offset()
