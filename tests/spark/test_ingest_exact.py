"""Ingest through Spark: values, refusals, typed rows and checkpoints. File variants are in tests/unit/spark."""

import json
import random
import zlib
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import orc

import bookkeeper.spark
from bookkeeper.spark.errors import ExportError, JobError, OptionError
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.topics.catalog import Topics
from tests.support import file_writers
from tests.support.file_events import BY_CONTENT, Source
from tests.support.scale import scaled
from tests.support.waiting import wait_until

from .support import spark_command
from .test_streams import Streams

pytestmark = pytest.mark.timeout(400)

AT = datetime(2024, 3, 4, 5, 6, 7, 123456, UTC)
CSV = {"format": "csv", "reading": {"header": "true"}}


class Folder(Streams):
    """An input directory, a checkpoint and a namespace."""

    def __init__(self, spark, cluster, directory):
        super().__init__(cluster, f"/{directory.name}")
        self.spark, self.source, self.checkpoint = spark, directory / "in [1]", directory / "state"
        self.source.mkdir()

    def ingest(self, files=(), **options):
        for name, content in dict(files).items():
            (self.source / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return bookkeeper.spark.ingest(self.spark, self.where, "s", self.source, checkpoint=self.checkpoint, **options)

    def records(self, name="s"):
        async def read(namespace):
            async with namespace.open_reader(name, tail=False) as reader:
                return [record async for record in reader]

        return self.do(read)

    def json(self, name="s"):
        return [json.loads(record.value, parse_float=Decimal) for record in self.records(name)]


@pytest.fixture
def folder(spark, cluster, tmp_path):
    return Folder(spark, cluster, tmp_path)


@pytest.mark.long
def test_a_refused_file_stores_nothing_of_its_batch(folder):
    files = {"9.csv": 'debit,credit.eur\n100,"a ""b""\r\nc"\n', "10.csv": "Credit.EUR;debit\n7,5;0\n1;2;3\n"}
    with pytest.raises(JobError, match=r"^/.*/10\.csv, line 3: expected 2 fields .*skipRows$"):
        folder.ingest(files, **CSV)
    assert not folder.do(lambda namespace: namespace.exists("s"))
    with ThreadPoolExecutor(1) as pool:
        files = {"10.csv": "Report\n\nCredit.EUR;debit\n7,5;0\n", "_notes": "x", "empty.csv": ""}
        report = pool.submit(folder.ingest, files, **CSV).result()
    assert folder.json() == [{"debit": "100", "credit.eur": 'a "b"\r\nc'}, {"debit": "0", "credit.eur": "7,5"}]
    assert (report.rows, report.files, len(report.skipped)) == (2, 2, 2)
    assert "10.csv: skipped the title" in report.warnings[0]
    with pytest.raises(JobError, match=r"9\.csv has changed since it was stored"):
        folder.ingest({"9.csv": "more"}, **CSV)
    again = folder.ingest(format="csv", reading={"changedFiles": "skip"})
    assert (again.rows, again.known_files, again.changed) == (0, 2, [str(folder.source / "9.csv")])


@pytest.mark.long
def test_typed_rows_from_csv_to_parquet(folder, spark, tmp_path):
    good = f"7,12345678901234567.89,31/01/2024,{AT.isoformat()}"
    report = folder.ingest(
        {"a.csv": f'id,value,day,at\n{good}\n8,"12,50",,\n9,1,31/02/2024,\n'},
        format="csv",
        reading={"header": "true", "dateFormat": "dd/MM/yyyy"},
        typed=True,
        schema="id int, value decimal(20,2), day date, at timestamp",
        key="id",
        event_time="at",
        dead_letters="bad",
    )
    assert (report.rows, report.dead_letters) == (1, 2)
    row = {"id": 7, "value": Decimal("12345678901234567.89"), "day": date(2024, 1, 31), "at": AT}
    assert [(each.row, each.key, each.timestamp) for each in folder.records()] == [(row, b"7", 1709528767123)]
    assert [(each["line"], each["text"]) for each in folder.json("bad")] == [(3, '8,"12,50",,'), (4, "9,1,31/02/2024,")]

    offloaded = bookkeeper.spark.offload(None, folder.where, str(tmp_path / "archive"), stream="s", apply=True)
    assert pq.read_table(offloaded.offloaded[0]["uri"])["row"].to_pylist() == [row]
    bookkeeper.spark.export_stream(spark, folder.where, "s", str(tmp_path / "out"))
    assert pq.read_table(tmp_path / "out", columns=[*row, "_key"]).to_pylist() == [{**row, "_key": b"7"}]


@pytest.mark.long
def test_typed_json_evolves_and_exports_incrementally(folder, spark, tmp_path):
    def export(**options):
        return bookkeeper.spark.export_stream(spark, folder.where, "s", str(tmp_path / "out"), **options)

    folder.ingest({"1": '{"n":1.5,"o":{"a":[1]},"gone":true,"later":null}'}, format="json", typed=True)
    code, out, _ = spark_command("export-stream", str(tmp_path / "out"), "s", "-N", folder.where)
    assert (code, out.split()[:2]) == (0, ["1", "record"])
    with pytest.raises(JobError, match="2, line 1: n: 'n/a' is not a number"):
        folder.ingest({"2": '{"n":"n/a"}'}, format="json")
    folder.ingest({"2": '{"n":2,"o":{"b":"x"},"later":3}'}, format="json")
    with pytest.raises(ExportError, match="--append"):
        export()
    assert [export(append=True).rows, export(append=True).rows] == [1, 0]
    expected = [(1.5, ([1], None), True, None), (2.0, (None, "x"), None, 3)]
    rows = spark.read.parquet(str(tmp_path / "out"), mergeSchema=True).orderBy("_sequence_id")
    assert rows.select("n", "o", "gone", "later").collect() == expected
    bookkeeper.spark.offload(spark, folder.where, str(tmp_path / "archive"), stream="s", delete=True, apply=True)
    assert spark.read.parquet(str(tmp_path / "archive/s")).select("row.*").orderBy("n").collect() == expected
    assert [each.row["n"] for each in folder.records()] == [1.5, 2.0]


@pytest.mark.long
def test_an_appended_export_reports_truncated_records(folder, spark, tmp_path):
    def export(**options):
        return bookkeeper.spark.export_stream(spark, folder.where, "s", str(tmp_path / "out"), append=True, **options)

    folder.append("s", [b"1"])
    export()
    folder.append("s", [b"2"])
    folder.append("s", [b"3"])
    folder.do(lambda namespace: namespace.truncate("s", DLSN(3, 0, 0), delete=True))
    with pytest.raises(ExportError, match="truncated"):
        export()
    assert export(resume=True, failOnDataLoss=False).lost_entries == 1
    assert pq.read_table(tmp_path / "out")["payload"].to_pylist() == [b"1", b"3"]


@pytest.mark.long
def test_json_keeps_its_text_beside_an_event_time(folder):
    line = '{"at": "2024-03-04T05:06:07.123Z", "n": 1.10, "z": null}'
    files = {"a": f'{line}\n{{"at": "45355"}}\n{{"z": "{"x" * 1_100_000}"}}\n'.encode() + b"\xff\n"}
    with pytest.raises(OptionError, match="timestamp_millis"):
        folder.ingest(files, format="json", event_time="n")
    assert folder.ingest(format="json", event_time="at", dead_letters="bad").dead_letters == 3
    assert [(each.value, each.timestamp) for each in folder.records()] == [(line.encode(), 1709528767123)]
    time, large, binary = folder.json("bad")
    assert ("event time" in time["cause"], large["truncated"], binary["base64"]) == (True, True, "/w==")
    folder.ingest({"b": '{"n": 2}'}, format="json", payload="concat('(*)', to_json(struct(*)))", key="at")
    assert folder.records()[-1].value == b'(*){"n":2}'


@pytest.mark.long
def test_parquet_keeps_precision_and_all_columns(folder, spark):
    spark.sql("select timestamp'9999-01-01 00:00:00.000001Z' at, 1 n").write.parquet(str(folder.source / "day=1"))
    columns = {"at": pa.array([AT], pa.timestamp("ns", "UTC")), "n": [2**60], "price": [Decimal("1.10")]}
    pq.write_table(pa.table(columns), folder.source / "more.parquet")
    assert folder.ingest(format="parquet").notices == []
    assert [{**row, "at": datetime.fromisoformat(row["at"])} for row in folder.json()] == [
        {"at": datetime(9999, 1, 1, 0, 0, 0, 1, UTC), "n": 1, "day": 1},
        {"at": AT, "n": 2**60, "price": Decimal("1.10")},
    ]


@pytest.mark.long
def test_sparks_readers_serve_other_options_and_formats(folder, spark):
    files = {"1.csv": "a;b\n1;2\n", "2.csv": "b,a\n4,3\n0,0,0\n6,5\n", "3.csv": "a\n7\n"}
    reading = {"header": "true", "mode": "DROPMALFORMED"}
    with pytest.raises(OptionError, match=r"mode needs Spark's own reader.*allowSparkReader=true"):
        folder.ingest(files, format="csv", reading=reading)
    folder.ingest(format="csv", reading=reading | {"allowSparkReader": "true"})
    folder.ingest({"4.deflate": zlib.compress(b"8\n")}, payload="struct(value as a, _metadata.file_name as file)")
    spark.sql("select '9' a").write.orc(str(folder.source / "day=1"))
    folder.ingest(format="orc")
    assert [row["a"] for row in folder.json()] == list("135789")
    assert folder.json()[-2:] == [{"a": "8", "file": "4.deflate"}, {"a": "9", "day": 1}]


@pytest.mark.long
def test_a_streaming_checkpoint_is_continued(folder, spark):
    folder.source = folder.source.rename(folder.source.with_name("in 100% é"))
    (folder.source / "a b").write_text("a\n")
    writer = spark.readStream.text(str(folder.source)).writeStream.format("bookkeeper").trigger(availableNow=True)
    writer.start(uri=folder.where, stream="s", checkpointLocation=str(folder.checkpoint)).awaitTermination()
    (folder.checkpoint / "commits/0").unlink()  # the driver died just after publishing
    assert folder.ingest({"b": "b\n"}).notices == []
    folder.ingest({"c": b"c\xff\n"})
    assert folder.payloads("s") == [b"a", b"b", b"c\xff"]


@pytest.mark.long
def test_tasks_keep_the_file_order_after_an_empty_batch(folder, monkeypatch):
    monkeypatch.setattr("bookkeeper.ingest.frames.MAX_TASK_FILES", 1)
    assert folder.ingest({"0": "n\n"}, **CSV).rows == 0
    files = {"1": "n\n1\n", "2": "n\n" + "2\n" * 5000, "10": "n\n2.5\n"}
    folder.ingest(files, format="csv", reading={"header": True, "inferSchema": True})
    assert [row["n"] for row in folder.json()] == [1, *[2] * 5000, 2.5]


@pytest.mark.long
def test_orc_nanoseconds_are_refused_or_kept_as_text(folder):
    nanos = pa.timestamp("ns")
    nested = pa.array([[{"n": 1, "at": 123456000}]], pa.list_(pa.struct({"n": pa.int32(), "at": nanos})))
    orc.write_table(pa.table({"nested": nested, "at": pa.array([123456789], nanos)}), folder.source / "a.orc")
    with pytest.raises(JobError, match=r"a\.orc: the column at has nanoseconds"):
        folder.ingest(format="orc")
    folder.ingest(format="orc", schema="at string")
    assert json.loads(folder.records()[0].payload)["at"].endswith(":00.123456789")


INFER = {"format": "csv", "typed": True, "reading": {"header": "true", "inferSchema": "true"}}


def refusable(source):
    """Return a file that must be refused, and its cause."""
    header, tail = ",".join(source.columns), "," * (len(source.columns) - 2)
    return source.rng.choice([
        ("README", "Exports of the shop\nAsk the data team\n", "README: it has none of the columns"),
        ("renamed", f"{header.replace('note', 'remark')}\n0,x{tail}\n", "renamed: .*'remark' and lacks .*'note'"),
        ("code", f"{header}\n01067,x{tail}\n", "code, line 2: id: '01067' would lose its prefix"),
    ])  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("seed", range(scaled(3, 12)))
def test_random_file_events_and_schema_changes(folder, tmp_path, seed):
    source = Source(tmp_path / "start", seed)
    rng, stored = source.rng, set()

    def ingest():
        folder.source, folder.checkpoint = source.directory, source.checkpoint
        reading = INFER["reading"] | BY_CONTENT
        return folder.ingest(**INFER | {"reading": reading})

    for run in range(7):
        if run and rng.random() < 0.5:
            source.columns[f"n{run}"] = lambda: rng.choice(["", "1", "-7", str(2**53)])
        elif len(source.columns) > 2:
            source.columns[rng.choice(list(source.columns)[2:])] = lambda: rng.choice(["2", "0.5"])
        for _ in range(rng.randint(1, 4)):
            source.step()
        report = ingest()
        source.ingested()
        found = sorted((record.row for record in folder.records()), key=lambda row: row["id"])
        assert len(found) == len(source.rows), source.history
        for row, given in zip(found, source.rows, strict=True):
            assert row.pop("note") == given["note"]
            exact = {name: Decimal(value) for name, value in given.items() if value and name != "note"}
            assert {name: Decimal(value) for name, value in row.items() if value is not None} == exact
        for name in found[0].keys() - stored if stored else ():
            assert any(f"column {name} (" in each for each in report.schema_changes)
        stored = set(found[0])
        if rng.random() < 0.4 and set(source.columns) == {*stored, "note"}:
            name, text, cause = refusable(source)
            (source.directory / name).write_text(text)
            with pytest.raises(JobError, match=cause):
                ingest()
            (source.directory / name).unlink()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(scaled(3, 20)))
def test_histories_of_the_programs_that_write_files(folder, seed):
    disk = file_writers.Disk(folder.source, random.Random(seed))
    programs, options = file_writers.draw(disk)
    file_writers.play(disk, programs, partial(folder.ingest, reading=options))
    file_writers.check(disk, map(bytes.decode, folder.payloads("s")))


@pytest.mark.long
@pytest.mark.parametrize("key", ["day", "upper(day)"], ids=["direct", "sql"])
def test_an_accepted_correction_stores_only_new_and_corrected_rows(folder, key):
    reading = {"header": "true", "fileKind": "cumulative", "changedFiles": "accept"}
    for rows in 'mon,1\ntue,"2\n2"\n', 'sun,0\nmon,1\ntue,"2\n2"\n', 'sun,0\nmon,9\ntue,"2\n2"\nwed,3\n':
        folder.ingest({"prices.csv": f"day,price\n{rows}"}, format="csv", reading=reading, typed=True, key=key)
    stored = [tuple(record.row.values()) for record in folder.records()]
    assert stored == [("mon", "1"), ("tue", "2\n2"), ("sun", "0"), ("mon", "9"), ("wed", "3")]


@pytest.mark.long
def test_a_log_is_followed_from_before_its_first_line_into_a_compressed_rotation(folder):
    assert folder.ingest({"app.log": ""}, reading={"fileKind": "logs", "pathGlobFilter": "*.log"}).rows == 0
    folder.ingest({"app.log": "one\n"}, reading={"pathGlobFilter": "*.log"})
    files = {"app.log.1.zst": pa.compress(b"one\ntwo\n", "zstd", asbytes=True), "app.log": bytes(8) + b"three\n"}
    folder.ingest(files, reading={"pathGlobFilter": "*.log"})
    assert folder.payloads("s") == [b"one", b"two", b"three"]


@pytest.mark.long
def test_a_topic_takes_every_run_while_it_grows_and_widens(folder, spark):
    folder.do(lambda namespace: Topics(namespace).create("s", 2))
    folder.ingest({"0": "id,price\n"}, **CSV)
    folder.ingest({"1": "id,price\n1,1\n2,2\n"}, key="id", **INFER)
    folder.do(lambda namespace: Topics(namespace).add_partitions("s", 3))
    report = folder.ingest({"2": "id,price\n3,0.5\n4,1,1\n"}, key="id", dead_letters="bad", **INFER)
    assert (report.schema_changes, report.dead_letters) == (
        ["stream s: the column price changed from bigint to double"],
        1,
    )
    folder.ingest({"3": "id,price\n5,5\n"}, **CSV)
    rows = spark.read.format("bookkeeper").load(uri=folder.where, subscribe="s").collect()
    assert sorted(rows) == [(1, 1), (2, 2), (3, 0.5), (5, 5)]
    assert not folder.do(lambda namespace: namespace.exists("s"))


@pytest.mark.long
def test_a_column_is_converted_only_without_loss(folder, spark, tmp_path):
    folder.ingest({"1": f"zip,price,big,qty\n10115,10,{2**53 + 1},1\n"}, schema="qty int", **INFER)
    bookkeeper.spark.offload(None, folder.where, str(tmp_path / "archive"), stream="s", apply=True)
    export = partial(bookkeeper.spark.export_stream, spark, folder.where, "s", str(tmp_path / "out"), append=True)
    export()
    with pytest.raises(JobError, match="integers that a double would round"):
        folder.ingest({"2": "zip,price,big,qty\n1,10.5,0.5,1\n"}, **INFER)
    with pytest.raises(JobError, match=r"qty: '1\.5' is not an integer .*widen the column"):
        folder.ingest({"2": "zip,price,big,qty\n1,10.5,1,1.5\n"}, **INFER)
    assert folder.do(lambda namespace: namespace.schema("s")).columns["price"] == "bigint"
    schema = "zip string, big decimal(21,2), qty double"
    report = folder.ingest({"2": "zip,price,big,qty\n01067,10.5,0.5,1.5\n"}, schema=schema, **INFER)
    assert "stream s: the column price changed from bigint to double" in report.notices
    folder.ingest({"3": "007,3,4,5\n"}, format="csv", reading={"header": False})
    expected = [("10115", 10, 2**53 + 1, 1), ("01067", 10.5, Decimal("0.5"), 1.5), ("007", 3, 4, 5)]
    assert [tuple(record.row.values()) for record in folder.records()] == expected
    rows = spark.read.format("bookkeeper").load(uri=folder.where, stream="s", readFrom="archive")
    assert rows.collect() == expected
    with pytest.raises(ExportError, match="zip as bigint, but it is now string"):
        export()


@pytest.mark.long
def test_sparks_reader_has_the_same_rules(folder):
    orc.write_table(pa.table({"zip": ["01067", "2"], "price": [1.005, 1.5]}), folder.source / "a.orc")
    report = folder.ingest(format="orc", typed=True, schema="price decimal(5,2)", dead_letters="bad")
    assert ([each.row for each in folder.records()], report.dead_letters) == (
        [{"zip": "2", "price": Decimal("1.5")}],
        1,
    )
    orc.write_table(pa.table({"zip": ["3"], "cost": [1.0]}), folder.source / "b.orc")
    with pytest.raises(JobError, match=r"b\.orc: it adds the column 'cost' and lacks the column 'price'"):
        folder.ingest(format="orc")
    assert folder.ingest(format="orc", reading={"checkColumns": False}).schema_changes


@pytest.mark.long
def test_ingest_keeps_running(folder, spark):
    def stored(*lines):
        wait_until(lambda: not running.is_active or running.report.rows == len(lines), "the lines are stored", 120)
        assert not running.wait(0)
        assert folder.payloads("s") == list(lines)

    log, options = folder.source / "app.log", {"checkpoint": str(folder.checkpoint), "interval": 0.2}
    options["reading"] = {"fileKind": "logs"}
    folder.source.rmdir()
    running = bookkeeper.spark.start_ingest(spark, folder.where, "s", str(folder.source), **options)
    folder.source.mkdir()
    log.write_text("one\n")
    stored(b"one")
    with pytest.raises(JobError, match="another ingest"):
        folder.ingest()
    with log.open("a") as writer:
        print("two\nthr", end="", file=writer, flush=True)
        stored(b"one", b"two")
        log.rename(log.with_name("app.log.1"))
        print("ee", file=writer)
    log.write_text("four\n")
    stored(b"one", b"two", b"three", b"four")
    assert running.stop().rows == 4
    (folder.source / "sheet").write_bytes(b"PK\x03\x04")
    with pytest.raises(JobError, match="sheet: this is a ZIP archive"):
        bookkeeper.spark.start_ingest(spark, folder.where, "s", str(folder.source), **options).wait(120)
