"""Typed rows in the sink, the source's planner and the Python API, without a JVM."""

import asyncio
import pickle
from datetime import date

import pyarrow as pa
import pytest

from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.streaming.stream_options import RECORD_COLUMNS, TypedRead
from bookkeeper.spark.streaming.typed_rows import default_schema, read_options, typed_batches
from bookkeeper.spark.typed import spark_type
from bookkeeper.streams.errors import SchemaError
from bookkeeper.streams.retention.policies import StreamPolicy
from bookkeeper.streams.rows.schema import StreamSchema
from tests.support.sink import records, write
from tests.support.typed_rows import row_type

from .test_writing import namespace as namespace

SCHEMA = StreamSchema((row_type(id="bigint", timestamp="date"),))
OPTIONS = {"uri": "distributedlog-memory://x/ledgers?namespace=/ns", "stream": "a"}


@pytest.mark.parametrize("delivery", ["exactly-once", "at-least-once"])
async def test_a_tailing_reader_sees_added_columns(namespace, delivery):
    await write(namespace, {"id": [1]}, delivery=delivery)
    async with namespace.open_reader("a", subscriber="s") as reader:
        assert [record.row for record in await reader.read(1)] == [{"id": 1}]
        await write(namespace, {"note": ["x"], "id": [2]}, delivery=delivery)
        (record,) = await reader.read(1)
        await reader.ack(record)
    assert pickle.loads(pickle.dumps(record)).row == record.row == {"id": 2, "note": "x"}
    await write(namespace, {"id": [3]}, delivery=delivery)
    assert (await namespace.last("a")).row == {"id": 3, "note": None}


async def test_the_schema_stays_with_its_stream(namespace):
    await write(namespace, {"id": pa.array([], pa.int64())})
    await namespace.set_policy(StreamPolicy(), "a")
    await namespace.rename("a", "b")
    assert (await namespace.schema("b")).columns == {"id": "bigint"}
    await namespace.delete("b")
    assert await namespace.schema("a") is await namespace.schema("b") is None


async def test_one_of_two_conflicting_first_writers_is_refused(namespace):
    results = await asyncio.gather(*(write(namespace, {"id": [n]}) for n in (1, "x")), return_exceptions=True)
    assert {type(each) for each in results} == {type(None), SchemaError}
    assert [record.row for record in await records(namespace)] == [{"id": 1 if results[0] is None else "x"}]


async def test_typed_and_untyped_records_do_not_mix(namespace):
    await write(namespace, {"id": [1]})
    await write(namespace, {"value": ["x"]}, stream="raw")
    with pytest.raises(SchemaError, match="stream raw has untyped records"):
        await write(namespace, {"id": [1]}, stream="raw")
    with pytest.raises(SchemaError, match="stream a has typed rows"):
        await write(namespace, {"value": ["x"]})
    async with namespace.open_writer("a") as writer:
        for call in (
            writer.append(b"x"),
            writer.append_soon(b"x"),
            writer.append_batch([b"x"]),
            writer.append_many([b"x"]),
        ):
            with pytest.raises(SchemaError, match="typed rows"):
                await call
        await writer.append((await namespace.schema("a")).encode({"id": 2}))
    assert [record.row for record in await records(namespace)] == [{"id": 1}, {"id": 2}]


async def test_columns_supply_the_fields_of_records(namespace):
    columns = {
        "id": [5, 6, None],
        "day": [date(1970, 1, 2), None, None],
        "to": [None, "b", "bad"],
        "raw": [None, None, "?"],
    }
    options = {"keyColumn": "id", "txidColumn": "id", "timestampColumn": "day", "omitColumns": "day"}
    await write(namespace, columns, streamColumn="to", rawColumn="raw", **options)
    found = [
        (each.row, each.key, each.txid, each.timestamp) for name in "ab" for each in await records(namespace, name)
    ]
    assert found == [({"id": 5}, b"5", 5, 86_400_000), ({"id": 6}, b"6", 6, None)]
    assert [each.payload for each in await records(namespace, "bad")] == [b"?"]


@pytest.mark.parametrize(
    ("options", "schemas", "names"),
    [
        ({}, {"a": SCHEMA}, ["id", "timestamp"]),
        ({"columns": "timestamp"}, {"a": SCHEMA}, ["timestamp"]),
        ({"columns": "_timestamp, *"}, {"a": SCHEMA}, ["_timestamp", "id", "timestamp"]),
        ({}, {"a": SCHEMA, "b": StreamSchema((row_type(n="int"),))}, ["id", "timestamp", "n"]),
        ({}, {"a": SCHEMA, "b": None}, None),
        ({}, {"a": None}, None),
        ({}, {}, None),
    ],
)
def test_the_columns_of_a_read(options, schemas, names):
    schema = default_schema(OPTIONS | options, schemas)
    assert schema.names == (names or list(RECORD_COLUMNS))
    assert (read_options(OPTIONS | options, schema, schemas, streaming=False).typed is None) == (names is None)


@pytest.mark.parametrize(
    ("declared", "message"),
    [({"id": "int"}, "stored as bigint"), ({"di": "bigint"}, "no column 'di'"), ({"_txid": "int"}, "as bigint")],
)
def test_a_declared_schema_must_match(declared, message):
    with pytest.raises((OptionError, SchemaError), match=message):
        read_options(OPTIONS, spark_type(row_type(**declared)), {"a": SCHEMA}, streaming=False)


def test_a_malformed_row_is_named_or_null():
    good, typed = SCHEMA.encode({"id": 1}), TypedRead(row_type(id="bigint"), ("id",))
    place = {"stream": ["a"] * 3, "segment": [4] * 3, "entry_id": [0] * 3, "slot": [0, 1, 2]}
    batch = pa.record_batch({"payload": [good, b"text", good], **place})
    with pytest.raises(SchemaError, match=r"stream a, record 4/0/1: .*malformedRows=null"):
        list(typed_batches([batch], typed, SCHEMA, strict=True))
    assert next(typed_batches([batch], typed, SCHEMA, strict=False)).to_pydict() == {"id": [1, None, 1]}
