"""Typed rows through Spark. These tests run on every supported version."""

import json
import random
import shutil
from decimal import Decimal

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import functions as F  # noqa: N812
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.spark.compat import HAS_ADMISSION_CONTROL
from bookkeeper.spark.typed import spark_type
from bookkeeper.streams.errors import SchemaError
from bookkeeper.streams.rows.ddl import parse_columns
from bookkeeper.streams.rows.schema import StreamSchema
from bookkeeper.streams.rows.types import SCALARS, DataType, struct_of
from tests.support.typed_rows import exact, random_struct, random_value, row_type, to_batch

from .test_streams import Streams

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def streams(cluster):
    return Streams(cluster, "/typed")


@pytest.fixture
def utc(spark):
    zone = spark.conf.get("spark.sql.session.timeZone")
    spark.conf.set("spark.sql.session.timeZone", "UTC")
    yield
    spark.conf.set("spark.sql.session.timeZone", zone)


def write(frame, streams, name, **options):
    frame.write.format("bookkeeper").options(uri=streams.where, stream=name, **options).mode("append").save()


def load(reader, streams, name, **options):
    return reader.format("bookkeeper").options(uri=streams.where, stream=name, **options).load()


def run(writer, checkpoint, **options):
    writer.trigger(availableNow=True).start(checkpointLocation=str(checkpoint), **options).awaitTermination()


def stored_rows(streams, name):
    async def read(namespace):
        async with namespace.open_reader(name, tail=False) as reader:
            return [record.row async for record in reader]

    return streams.do(read)


def java_decoder(spark, schema):
    """Avro's Java library, which Spark bundles."""
    avro = spark._jvm.org.apache.avro
    versions = [avro.Schema.Parser().parse(json.dumps(each)) for each in schema.avro]
    decoder = avro.message.BinaryMessageDecoder(avro.generic.GenericData.get(), versions[-1])
    for version in versions:
        decoder.addSchema(version)
    return decoder, avro.message.BinaryMessageEncoder(avro.generic.GenericData.get(), versions[-1])


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 5))])
def test_random_rows_are_exact_in_spark_python_and_java(spark, streams, seed, utc):
    rng, name = random.Random(seed), f"random{seed}"
    nested = [(f"s{n}", random_struct(rng)) for n in range(3)]
    kind = struct_of([*((f"a {each}", DataType(each)) for each in SCALARS), *nested, *random_struct(rng).fields])
    rows = [random_value(rng, kind) for _ in range(200)]
    table = pa.Table.from_batches([to_batch(kind, rows)])
    # createDataFrame and toArrow would cast the table, which Arrow gets wrong for nested void columns
    write(spark.range(0, 1, 1, 1).mapInArrow(lambda _: iter(table.to_batches()), spark_type(kind)), streams, name)
    assert exact(stored_rows(streams, name)) == exact(rows)
    frame = load(spark.read, streams, name)
    assert frame.schema == spark_type(kind)

    def as_text(batches):
        return (pa.record_batch({"text": list(map(repr, batch.column(0).to_pylist()))}) for batch in batches)

    texts = frame.selectExpr("struct(*) as whole").mapInArrow(as_text, "text string")
    assert [row.text for row in texts.collect()] == exact(table)

    schema = streams.do(lambda namespace: namespace.schema(name))
    decoder, encoder = java_decoder(spark, schema)
    for payload in streams.payloads(name)[:10]:
        again = bytes(encoder.encode(decoder.decode(payload)).array())
        assert sorted(again) == sorted(payload)  # Java reorders the entries of maps


def test_a_column_is_added_and_a_type_change_is_refused(spark, streams):
    first = "7L as id, 12345678901234567.89 as amount, timestamp '2024-03-04 05:06:07.123456Z' as timestamp"
    write(spark.sql(f"select {first}"), streams, "orders", keyColumn="id", timestampColumn="timestamp")
    write(spark.sql(f"select 1.5 as rate, {first}"), streams, "orders")
    with pytest.raises(PySparkException, match="stream orders: the column id is stored as bigint, not string"):
        write(spark.sql("select 'x' as id"), streams, "orders")
    frame = load(spark.read, streams, "orders", columns="rate,_key,_sequence_id")
    assert frame.collect() == [(None, b"7", 0), (Decimal("1.5"), None, 1)]

    printed = CliRunner().invoke(app, ["stream", "read", "orders", "--json", "-n", "1", "--namespace", streams.where])
    line = json.loads(printed.stdout)
    assert (line["key"], line["timestamp"]) == ("7", 1709528767123)
    at = "2024-03-04T05:06:07.123456+00:00"
    assert line["row"] == {"id": 7, "amount": "12345678901234567.89", "timestamp": at, "rate": None}

    decoder, _ = java_decoder(spark, streams.do(lambda namespace: namespace.schema("orders")))
    old = decoder.decode(streams.do(lambda namespace: namespace.first("orders")).value)
    assert (old.get("id"), old.get("timestamp"), old.get("rate")) == (7, 1709528767123456, None)
    amount = old.get("amount")
    conversion = spark._jvm.org.apache.avro.Conversions.DecimalConversion()
    assert conversion.fromFixed(amount, None, amount.getSchema().getLogicalType()) == Decimal("12345678901234567.89")


def test_the_stream_option_wins_over_the_name_of_the_source(spark, streams):
    streams.append("raw", [b"a"])
    rows = load(spark.read, streams, "raw", rowMode="kafka")
    write(rows.select("value", "topic"), streams, "clean")
    write(rows.withColumn("topic", F.lit("routed")), streams, "unused")
    assert [streams.payloads(name) for name in ("raw", "clean")] == [[b"a"], [b"a"]]
    assert streams.do(lambda namespace: namespace.first("routed")).value == b"a"


def test_a_record_time_without_a_zone_is_in_the_session_zone(spark, streams, utc):
    spark.conf.set("spark.sql.session.timeZone", "Asia/Tokyo")
    write(spark.sql("select timestamp_ntz'1970-01-02 09:00:00' as seen"), streams, "local", timestampColumn="seen")
    assert streams.do(lambda namespace: namespace.first("local")).timestamp == 86_400_000


def test_java_reads_every_version_of_a_widened_column(spark):
    schema, payloads = None, []
    steps = ("int", "7"), ("decimal(12,2)", "1.25"), ("decimal(14,2)", "2.50"), ("decimal(30,4)", "0.0625")
    for (kind, text), other in zip(steps, ("int", "bigint", "bigint", "bigint"), strict=True):
        row = parse_columns(f"price {kind}, n {other}")
        schema = StreamSchema.of(row) if schema is None else schema.with_columns(row)
        payloads.append(schema.encode({"price": 7 if kind == "int" else Decimal(text), "n": 3}))
    decoder, _ = java_decoder(spark, schema)
    conversion = spark._jvm.org.apache.avro.Conversions.DecimalConversion()
    for payload, (kind, text) in zip(payloads, steps, strict=True):
        row = decoder.decode(payload)
        price = row.get("price")
        found = price if kind == "int" else conversion.fromFixed(price, None, price.getSchema().getLogicalType())
        assert (found, row.get("n")) == (Decimal(text), 3)


@pytest.mark.long
def test_the_streaming_sink_skips_a_replay_and_refuses_other_files(spark, streams, tmp_path):
    source, state, backup = tmp_path / "in", tmp_path / "state", tmp_path / "backup"
    source.mkdir()

    def ingest(checkpoint, *names):
        for name in names:
            (source / name).write_text(name)
        rows = spark.readStream.text(str(source)).selectExpr("value as name", "uuid() as random")
        run(rows.writeStream.format("bookkeeper"), checkpoint, uri=streams.where, stream="files")

    ingest(state, "a")
    shutil.copytree(state, backup)
    ingest(state, "b")
    for commit in (state / "commits").glob("*1*"):
        commit.unlink()
    ingest(state)
    with pytest.raises(PySparkException, match="with other data: its input was different"):
        ingest(backup, "c")
    assert [row["name"] for row in stored_rows(streams, "files")] == ["a", "b"]


@pytest.mark.long
def test_the_streaming_source_reads_rows_or_names_the_version(spark, streams, tmp_path):
    write(spark.range(250), streams, "ids")
    batches = []

    def follow():
        frame = load(spark.readStream, streams, "ids", startingOffsets="20", maxRecordsPerTrigger=100, sourceId="q")
        run(frame.writeStream.foreachBatch(lambda batch, _: batches.append(batch.collect())), tmp_path)

    if not HAS_ADMISSION_CONTROL:
        with pytest.raises(PySparkException, match=r"readStream needs Spark 4\.2 or newer"):
            follow()
        return
    follow()
    assert batches == [[(n,) for n in range(start, min(start + 100, 250))] for start in (20, 120, 220)]
    assert streams.do(lambda namespace: namespace.lag("ids", "q")) == 0
    write(spark.sql("select 250L as id, 'new' as note"), streams, "ids")
    follow()
    assert batches[3:] == [[(250, "new")]]
    assert load(spark.read.schema("id long"), streams, "ids", where="sequence_id = 5").collect() == [(5,)]


@pytest.mark.long
def test_sql_inserts_into_a_view(spark, streams):
    write(spark.range(0), streams, "inserted")
    spark.sql(f"create temporary view inserted using bookkeeper options (uri '{streams.where}', stream 'inserted')")
    spark.sql("insert into inserted values (5)")
    assert stored_rows(streams, "inserted") == [{"id": 5}]


def test_the_blocking_api_and_the_cli_keep_a_stream_typed(streams, tmp_path):
    streams.do(lambda namespace: namespace.create("sync"))
    streams.do(lambda namespace: namespace.context.settings("sync").evolve_schema(row_type(id="int")))
    with bookkeeper.sync.open_namespace(streams.where) as namespace, namespace.open_writer("sync") as writer:
        for name in "append", "append_nowait", "append_soon", "append_batch", "append_many":
            with pytest.raises(SchemaError):
                getattr(writer, name)([b"x"] if name in ("append_batch", "append_many") else b"x")
        writer.append(namespace.schema("sync").encode({"id": 1}))

    def command(verb, *words):
        return CliRunner().invoke(app, ["stream", verb, "sync", *words, "--namespace", streams.where])

    (tmp_path / "lines").write_text("text\n")
    assert "typed rows" in command("append", str(tmp_path / "lines")).output
    assert command("read").stdout == '{"id": 1}\n'
    assert json.loads(command("info", "--json").stdout)["columns"] == {"id": "int"}
