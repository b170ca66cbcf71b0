"""Tombstones in typed reads and writes, without a JVM."""

import pyarrow as pa
import pytest

from bookkeeper import UnsafeOperationError
from bookkeeper.spark.errors import OptionError, TombstoneError
from bookkeeper.spark.streaming.typed_rows import default_schema, read_options, typed_batches
from bookkeeper.streams.errors import SchemaError
from bookkeeper.topics.catalog import Topics
from tests.support.sink import records, write

from .test_writing import namespace as namespace

DELIVERIES = ["exactly-once", "at-least-once"]
CHANGES = {"id": [1, 2, 1, 3], "state": ["open", None, "ignored", "open"], "gone": [False, None, True, False]}


async def read(namespace, stream, columns, **options):
    """Decode a stream's records as a typed read's task does."""
    given = {"uri": "distributedlog-memory://x/ledgers?namespace=/ns", "stream": stream, "columns": columns, **options}
    schemas = {stream: await namespace.schema(stream)}
    typed = read_options(given, default_schema(given, schemas), schemas, streaming=False).typed
    stored = await records(namespace, stream)
    values = pa.array([each.value for each in stored], pa.binary())
    batch = pa.record_batch({"payload": values, "key": [each.key for each in stored], "stream": [stream] * len(stored)})
    return pa.Table.from_batches(typed_batches([batch, batch[:0]], typed, schemas, strict=True)).combine_chunks()


@pytest.mark.parametrize("delivery", DELIVERIES)
@pytest.mark.parametrize("named", [{}, {"deletedColumn": "_deleted"}])
async def test_a_tombstone_survives_a_typed_copy(namespace, delivery, named, caplog):
    await write(namespace, CHANGES, keyColumn="id", deletedColumn="gone", delivery=delivery)
    rows = await read(namespace, "a", "*,_key,_deleted")
    assert rows.to_pydict() == {
        "id": [1, 2, None, 3],
        "state": ["open", None, None, "open"],
        "_key": [b"1", b"2", b"1", b"3"],
        "_deleted": [False, False, True, False],
    }
    marked = {"keyColumn": "_key", "omitColumns": "_key", **named}
    await write(namespace, rows.to_batches()[0], stream="b", delivery=delivery, **marked)
    source, copy = [[(each.key, each.value) for each in await records(namespace, name)] for name in "ab"]
    assert copy == source
    assert copy[2] == (b"1", None)
    assert not caplog.records


async def test_a_tombstone_goes_to_the_partition_of_its_key(namespace):
    topic = await Topics(namespace).create("t", 3, {"cleanup.policy": "compact"})
    rows = {"id": list(range(9)), "tags": [["x"]] * 9}
    for gone in (False, True, True):  # the last write is a replay
        options = {"topic": "t", "keyColumn": "id", "deletedColumn": "gone", "sinkId": "s", "epoch": int(gone)}
        await write(namespace, rows | {"gone": [gone] * 9}, **options)
    found = [{}, {}, {}]
    for values, stream in zip(found, topic.streams, strict=True):
        for each in await records(namespace, stream):
            values.setdefault(each.key, []).append(each.row)
    merged = [item for values in found for item in values.items()]
    assert sorted(merged) == [(b"%d" % n, [{"id": n, "tags": ["x"]}, None]) for n in range(9)]


@pytest.mark.parametrize("delivery", DELIVERIES)
async def test_a_typed_topic_takes_keys_with_null_values(namespace, delivery):
    await write(namespace, {"id": [1], "state": ["open"]}, topic="t", keyColumn="id")
    await write(namespace, {"key": ["1"], "value": pa.nulls(1, pa.string())}, topic="t", delivery=delivery)
    with pytest.raises(SchemaError, match="has typed rows"):
        await write(namespace, {"key": ["1", "2"], "value": [None, "x"]}, topic="t", delivery=delivery)
    assert (await read(namespace, "t/0", "_deleted")).to_pydict() == {"_deleted": [False, True]}


@pytest.mark.parametrize(("columns", "options"), [("*", {}), ("_key", {}), ("*", {"where": "id > 1"})])
async def test_a_read_without_the_marker_fails_at_a_tombstone(namespace, columns, options):
    await write(namespace, CHANGES, keyColumn="id", deletedColumn="gone")
    with pytest.raises(TombstoneError, match=r"stream a has a tombstone.*_deleted.*tombstones=skip"):
        await read(namespace, "a", columns, **options)


@pytest.mark.parametrize("columns", ["*", "*,_deleted"])
async def test_a_read_skips_tombstones_on_request(namespace, columns):
    await write(namespace, CHANGES, keyColumn="id", deletedColumn="gone")
    assert (await read(namespace, "a", columns, tombstones="skip"))["id"].to_pylist() == [1, 2, 3]


async def test_a_stored_marker_is_true_for_a_tombstone(namespace):
    rows = {"id": [1, 2, 3, 4], "_deleted": [False, True, None, False], "gone": [False, False, False, True]}
    await write(namespace, rows, keyColumn="id", deletedColumn="gone")
    assert (await read(namespace, "a", "*"))["_deleted"].to_pylist() == [False, True, None, True]
    await write(namespace, rows | {"_deleted": ["no"] * 4}, stream="b", keyColumn="id", deletedColumn="gone")
    with pytest.raises(TombstoneError):
        await read(namespace, "b", "*")


@pytest.mark.parametrize(
    ("rows", "key", "message"),
    [
        ({"id": [1, None], "state": ["open", None], "_key": ["1", "2"]}, "_key", "has only nulls besides its _key"),
        ({"id": [1, 2], "state": ["open", "shut"], "_deleted": [False, True]}, "id", "has a value in state"),
    ],
)
async def test_a_row_that_may_or_may_not_be_a_deletion_is_refused(namespace, rows, key, message):
    with pytest.raises(OptionError, match=message):
        await write(namespace, rows, keyColumn=key)
    assert not await namespace.exists("a")
    await write(namespace, rows, keyColumn=key, deletedColumn="")
    assert [each.row for each in await records(namespace)] == pa.table(rows).to_pylist()


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        ({"id": [1, 2], "state": ["open", None]}, {"keyColumn": "id"}),
        ({"id": [1, None], "_deleted": [False, True]}, {}),
        ({"id": [1, 2], "_deleted": ["no", "yes"]}, {"keyColumn": "id"}),
    ],
)
async def test_other_rows_are_stored_as_they_are(namespace, rows, options):
    await write(namespace, rows, **options)
    assert [each.row for each in await records(namespace)] == pa.table(rows).to_pylist()


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        (CHANGES, {}, "set keyColumn too"),
        ({"id": [1], "gone": [1]}, {"keyColumn": "id"}, "cast it to boolean"),
        ({"id": [1, None], "gone": [False, True]}, {"keyColumn": "id"}, "read the column _key"),
    ],
)
async def test_a_deletion_needs_a_key_and_a_boolean(namespace, rows, options, message):
    with pytest.raises(OptionError, match=message):
        await write(namespace, rows, deletedColumn="gone", **options)
    assert not await namespace.exists("a")


async def test_a_condition_keeps_marked_tombstones(namespace):
    await write(namespace, CHANGES, keyColumn="id", deletedColumn="gone")
    rows = await read(namespace, "a", "_key,_deleted", where="state = 'open'")
    assert rows.to_pydict() == {"_key": [b"1", b"1", b"3"], "_deleted": [False, True, False]}


@pytest.mark.parametrize("ids", [[2], []])
async def test_an_overwrite_is_refused_until_the_subscribers_have_read_the_stream(namespace, ids):
    async def overwrite(epoch, ids, **options):
        rows = {"id": pa.array(ids, pa.int64())}
        await write(namespace, rows, overwrite=True, query="q", sinkId="q", epoch=epoch, **options)
        return [each.row["id"] for each in await records(namespace)]

    await overwrite(0, [1])
    last = (await namespace.last("a")).position
    await namespace.subscriptions("a").commit("slow", last)
    await namespace.subscriptions("a").commit("done", last.next())
    with pytest.raises(UnsafeOperationError, match=r"have not read: slow\. .*overwriteUnread=true"):
        await overwrite(1, ids)
    assert [each.row["id"] for each in await records(namespace)] == [1]
    assert await overwrite(1, ids, overwriteUnread="true") == ids
