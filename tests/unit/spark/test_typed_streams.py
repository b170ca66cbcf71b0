"""Typed rows in the sink, the source's planner and the Python API, without a JVM."""

import asyncio
import pickle
from contextlib import nullcontext
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

from bookkeeper.spark.errors import OptionError, SourceChangedError
from bookkeeper.spark.streaming.changes import SourceChanges
from bookkeeper.spark.streaming.stream_options import RECORD_COLUMNS, TypedRead
from bookkeeper.spark.streaming.typed_rows import default_schema, read_options, typed_batches
from bookkeeper.spark.typed import spark_type
from bookkeeper.spark.zones import instants, zone_named
from bookkeeper.streams.errors import SchemaError
from bookkeeper.streams.retention.policies import StreamPolicy
from bookkeeper.streams.rows.ddl import parse_columns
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


@pytest.mark.parametrize("delivery", ["exactly-once", "at-least-once"])
@pytest.mark.parametrize("default", ["a", "/a"])
async def test_two_names_of_a_stream_keep_their_rows_in_order(namespace, delivery, default):
    partitions = (
        {"id": [1, 2, 3, 4], "to": ["a", "/a", None, "a"]},
        {"id": [5], "to": pa.array([None], pa.string())},
        {"id": [6], "to": ["/a"]},
    )
    await write(namespace, *partitions, stream=default, streamColumn="to", delivery=delivery)
    assert [record.row["id"] for record in await records(namespace)] == [1, 2, 3, 4, 5, 6]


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
        list(typed_batches([batch], typed, {"a": SCHEMA}, strict=True))
    assert next(typed_batches([batch], typed, {"a": SCHEMA}, strict=False)).to_pydict() == {"id": [1, None, 1]}


async def test_two_writers_each_add_a_column(namespace):
    await write(namespace, {"id": [1]})
    await asyncio.gather(write(namespace, {"id": [2], "x": ["a"]}), write(namespace, {"id": [3], "y": [0.5]}))
    await write(namespace, {"id": [4], "x": ["b"], "z": [True]})
    found = sorted((each.row["id"], *map(each.row.get, "xyz")) for each in await records(namespace))
    assert found == [(1, None, None, None), (2, "a", None, None), (3, None, 0.5, None), (4, "b", None, True)]


@pytest.mark.parametrize("delivery", ["exactly-once", "at-least-once"])
async def test_narrower_rows_are_accepted_and_wider_ones_widen(namespace, delivery):
    for number, price in (1, "1.25"), (1 << 40, "0.125"), (3, "7"):
        ids = pa.array([number], pa.int32() if number < 10 else pa.int64())
        await write(namespace, {"id": ids, "price": [Decimal(price)]}, delivery=delivery)
    schema = await namespace.schema("a")
    assert (schema.columns, len(schema.versions)) == ({"id": "bigint", "price": "decimal(4,3)"}, 2)
    found = [(each.row["id"], str(each.row["price"])) for each in await records(namespace)]
    assert found == [(1, "1.250"), (1 << 40, "0.125"), (3, "7.000")]


def test_streams_whose_decimals_share_a_header_are_read_together():
    schemas = {name: StreamSchema.of(parse_columns(f"n decimal(5,{scale})")) for name, scale in (("a", 1), ("b", 3))}
    payloads = [schemas[name].encode({"n": Decimal("1.5")}) for name in "aab"]
    typed = read_options(OPTIONS, default_schema(OPTIONS, schemas), schemas, streaming=False).typed
    found = typed_batches([pa.record_batch({"payload": payloads, "stream": list("aab")})], typed, schemas, strict=True)
    assert pa.Table.from_batches(found)["n"].to_pylist() == [Decimal("1.5")] * 3


async def test_a_new_stream_keeps_the_times_of_plain_records(namespace):
    rows = {"timestamp": pa.array([1_000], pa.timestamp("ms", "UTC")), "value": ["open"]}
    await write(namespace, rows)
    assert [(each.value, each.timestamp) for each in await records(namespace)] == [(b"open", 1_000)]
    await write(namespace, {"value": ["x"]}, stream="a;b")
    with pytest.raises(
        OptionError, match="column timestamp: drop it, or convert it with `bookkeeper stream policy 'a;b' "
    ):
        await write(namespace, rows, stream="a;b")
    assert len(await records(namespace, "a;b")) == 1


@pytest.mark.parametrize("name", ["America/New_York", "Australia/Lord_Howe", "America/Sao_Paulo", "+05:30"])
def test_local_times_take_the_offset_of_their_zone(name):
    zone = zone_named(name)
    starts = datetime(1883, 11, 17), datetime(2018, 1, 1), datetime(2090, 1, 1)
    times = [start + timedelta(minutes=97 * step) for start in starts for step in range(5500)]
    found, skipped = instants(pa.array([*times, None]), zone)
    expected = [each.replace(tzinfo=zone).astimezone(UTC) for each in times]
    assert found.to_pylist() == [*expected, None]
    back = [each.astimezone(zone).replace(tzinfo=None) for each in expected]
    assert skipped.tolist() == [*(one != other for one, other in zip(times, back, strict=True)), False]


@pytest.mark.parametrize(
    ("columns", "later", "change"),
    [
        ("*", "id int, coupon string", r"the column coupon \(string\) was added"),
        ("id", "id int, coupon string", None),
        ("id", "id bigint", "the column id changed from int to bigint"),
        ("*", "id smallint", None),
    ],
)
def test_a_running_query_notices_other_columns(columns, later, change, caplog):
    schemas = {"a": StreamSchema.of(parse_columns("id int"))}
    schema = schemas["a"].with_columns(parse_columns(later))
    for strict in False, True:
        given = OPTIONS | {"columns": columns} | ({} if strict else {"failOnSourceChange": "false"})
        changes = SourceChanges(read_options(given, default_schema(given, schemas), schemas, streaming=True))
        changes.check_columns("a", schemas["a"])
        with pytest.raises(SourceChangedError, match=change) if change and strict else nullcontext():
            changes.check_columns("a", schema)
            changes.check_columns("a", schema)
    assert len(caplog.records) == bool(change)


def test_a_query_that_declares_its_columns_ignores_new_ones():
    schemas = {"a": StreamSchema.of(parse_columns("id int"))}
    changes = SourceChanges(
        read_options(OPTIONS, default_schema(OPTIONS, schemas), schemas, streaming=True, declared=True)
    )
    changes.check_columns("a", schemas["a"].with_columns(parse_columns("coupon string")))
    with pytest.raises(SourceChangedError, match="from int to bigint"):
        changes.check_columns("a", schemas["a"].with_columns(parse_columns("id bigint")))
