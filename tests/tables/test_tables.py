"""The modes, schema evolution and file maintenance, in both table formats."""

import os
import threading
import time
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace
from urllib.request import urlopen

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake
from pyiceberg.catalog import load_catalog
from pyiceberg.table import StaticTable

import bookkeeper.spark
from bookkeeper import WritePolicy
from bookkeeper.errors import BookKeeperError
from bookkeeper.runtime.ports import free_port
from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables.formats.delta import table as delta_format
from bookkeeper.tables.storage import layout
from bookkeeper.tables.upsert import latest
from tests.support.tables import UPDATES, Pipeline, encoded, query, rows


def data_files(pipeline):
    return list((pipeline.table / "data").iterdir())


def test_each_record_is_appended_once(pipeline):
    assert pipeline.run().records == 0
    assert pipeline.rows() == []
    pipeline.send(("a", {"n": 1}), (None, {"n": 2}), ("a", None))
    pipeline.send(("b", {"n": 3}), partition=1)
    report = pipeline.run()
    assert (report.records, report.lag, report.schema_changes) == (4, 0, ("the column n (bigint) was added",))
    assert (pipeline.run().records, pipeline.run().batches) == (0, 0)
    assert pipeline.rows("_partition, _offset, _key, n, _deleted") == [
        (0, 0, b"a", 1, False), (0, 1, None, 2, False), (0, 2, b"a", None, True), (1, 0, b"b", 3, False),
    ]  # fmt: skip
    assert rows(pipeline.table, "n", "where n >= 3 and _timestamp > '2020-01-01'") == [(3,)]


def test_the_latest_row_of_each_key_is_kept(pipeline):
    pipeline.send(("a", {"n": 1}), ("b", {"n": 2}), ("a", {"n": 3}), ("c", {"n": 4}), ("c", None))
    pipeline.run(mode="latest")
    assert pipeline.rows("_key, n") == [(b"b", 2), (b"a", 3)]
    pipeline.send(("b", None), ("c", {"n": 5}), ("never", None))
    pipeline.run(mode="latest")
    assert pipeline.rows("_key, n") == [(b"a", 3), (b"c", 5)]
    pipeline.send(("a", None), ("c", None))
    assert pipeline.run(mode="latest").files == 0
    assert pipeline.rows() == []


@pytest.mark.parametrize("mode", ["append", "latest"])
def test_new_and_wider_columns_evolve_the_table(pipeline, mode):
    values = [
        {"n": 1, "later": None, "tags": [], "to": {"city": "Oslo"}, "items": [{"q": 1}]},
        {"n": 2, "later": "x", "tags": ["new"], "to": {"zip code": 150}, "items": [{"q": 2, "gift": True}]},
        {"n": 2.5, "items": [{"q": 0.5}], "last": 1},
    ]
    for number, value in enumerate(values):
        pipeline.send((f"key-{number}", value))
        report = pipeline.run(mode=mode)
    assert "the column n changed from bigint to double" in report.schema_changes
    assert pipeline.rows('n, later, tags, "to", items, last') == [
        (1.0, None, [], {"city": "Oslo", "zip code": None}, [{"q": 1.0, "gift": None}], None),
        (2.0, "x", ["new"], {"city": None, "zip code": 150}, [{"q": 2.0, "gift": True}], None),
        (2.5, None, None, None, [{"q": 0.5, "gift": None}], 1),
    ]


def test_typed_rows_keep_their_types(pipeline, namespace):
    values = {
        "small": ("tinyint", 3),
        "price": ("decimal(6,2)", Decimal("19.99")),
        "day": ("date", date(2024, 2, 29)),
        "sold": ("timestamp", datetime(2024, 1, 2, 3, 4, 5, 6, UTC)),
        "wall": ("timestamp_ntz", datetime(2024, 1, 2, 3)),
        "raw": ("binary", b"\xff"),
        "counts": ("map<string,array<int>>", [("a", [1, None])]),
    }
    pipeline.topic = stream = f"typed/{pipeline.topic}"
    namespace.create(stream, columns={name: kind for name, (kind, _) in values.items()})
    with namespace.open_writer(stream) as writer:
        row = {name: value for name, (_, value) in values.items()} | {"counts": {"a": [1, None]}}
        writer.append(namespace.schema(stream).encode(row))
    pipeline.run()
    namespace.add_columns(stream, "small bigint, price decimal(30,4)")
    with namespace.open_writer(stream) as writer:
        writer.append(namespace.schema(stream).encode({"small": 1 << 40, "price": Decimal("0.0001")}))
    pipeline.run()
    assert pipeline.rows(", ".join(values)) == [
        tuple(value for _, value in values.values()),
        (1 << 40, Decimal("0.0001"), *[None] * 5),
    ]


def test_small_files_and_history_stay_bounded(pipeline, monkeypatch):
    monkeypatch.setattr(layout, "MAX_SMALL_FILES", 4)
    pipeline.send_values(*({"n": n} for n in range(14)))
    reports = []
    pipeline.run(maxRecordsPerTrigger=1, on_progress=reports.append)
    assert max(report.files for report in reports) <= 4
    assert [report.lag for report in reports[1::2]] == list(reversed(range(14)))
    assert len(data_files(pipeline)) > 14
    pipeline.send_values({"n": 14})
    assert pipeline.run(history=0).files == len(data_files(pipeline))
    assert pipeline.rows("n") == [(n,) for n in range(15)]
    assert len(list((pipeline.table / "_bookkeeper").glob("*/*"))) == 1
    if pipeline.format == "iceberg":
        assert len(list((pipeline.table / "metadata").iterdir())) <= 18
        assert len(StaticTable.from_metadata(str(pipeline.table)).scan().to_arrow()) == 15
    else:
        logged = [path.read_text() for path in (pipeline.table / "_delta_log").glob("*.json")]
        assert {'"dataChange":true' in text for text in logged if '"remove"' in text} == {False}


@pytest.mark.parametrize("updates", UPDATES)
def test_the_delta_log_forgets_old_commits_and_replaced_files(delta, monkeypatch, updates):
    past, log = time.time() - 3 * 86_400, delta.table / "_delta_log"
    monkeypatch.setattr(delta_format, "time", SimpleNamespace(time=lambda: past))
    delta.send(*((f"k{n}", {"n": 0}) for n in range(100)))
    delta.run(mode="latest", updates=updates)
    DeltaTable(delta.table).alter.set_table_properties({"delta.checkpointInterval": "4"})
    delta.send(*((f"k{n}", {"n": 1}) for n in range(13)))

    def age(_):
        for path in log.iterdir():
            os.utime(path, (past, past))

    delta.run(mode="latest", maxRecordsPerTrigger=1, on_progress=age)
    assert len(list(log.glob("*.json"))) <= 8
    removed = pq.read_table(max(log.glob("*.checkpoint.parquet")), columns=["remove"])["remove"]
    assert not removed.drop_null()
    assert (delta.run(mode="latest").records, rows(delta.table, "count(n), sum(n)", "")) == (0, [(100, 13)])


def test_merging_rewrites_each_byte_a_few_times():
    files, written = [], 0
    for number in range(20_000):
        files.append(layout.TableFile(str(number), 10_000))
        for group in layout.small_file_groups(files):
            written += (size := sum(file.size for file in group))
            files = [file for file in files if file not in group] + [layout.TableFile(f"merged {number}", size)]
        assert sum(file.size < layout.SMALL_BYTES for file in files) <= layout.MAX_SMALL_FILES + 1
    assert written < 12 * 20_000 * 10_000


def test_copy_on_write_rewrites_only_files_with_a_changed_row(pipeline, monkeypatch, caplog):
    monkeypatch.setattr(latest, "COSTLY_BYTES", 0)
    pipeline.send(*((f"k{n}", {"n": n}) for n in range(30)))
    assert pipeline.run(mode="latest", maxRecordsPerTrigger=10).files == len(before := set(data_files(pipeline))) == 3
    assert "--updates merge-on-read" not in caplog.text
    pipeline.send(("k0", None), ("new", {"n": 30}))
    pipeline.run(mode="latest", history=0)
    assert len(before - set(data_files(pipeline))) == 1
    assert pipeline.rows("n") == [(n,) for n in range(1, 31)]
    assert "--updates merge-on-read" in caplog.text


def test_merge_on_read_keeps_a_file_until_it_has_lost_a_quarter(pipeline):
    pipeline.send(*((f"k{n}", {"n": n}) for n in range(100)))
    pipeline.run(mode="latest", updates="merge-on-read")
    (first,) = data_files(pipeline)
    for lost in 10, 20, 30:
        pipeline.send(*((f"k{n}", None) for n in range(lost - 10, lost)))
        pipeline.run(mode="latest", history=0)
        assert pipeline.rows("n") == [(n,) for n in range(lost, 100)]
        assert (first.exists(), len(data_files(pipeline))) == ((True, 2) if lost < 25 else (False, 1))


def test_a_damaged_deletion_vector_stops_the_job(delta):
    delta.send(*((f"k{n}", {"n": n}) for n in range(10)), ("k0", None))
    delta.run(mode="latest", updates="merge-on-read", maxRecordsPerTrigger=10)
    (vector,) = delta.table.glob("data/*.bin")
    vector.write_bytes(vector.read_bytes()[:-6] + b"\1" + vector.read_bytes()[-5:])
    delta.send(("k1", None))
    with pytest.raises(JobError, match="is damaged"):
        delta.run(mode="latest")


def test_rows_move_between_partitions_which_can_change(pipeline):
    def row(at, land):
        return {"sold": at and f"2026-03-01T{at}", "land": land}

    pipeline.send(("a", row("23:30:00-02:00", "a/b %")), ("b", row("10:00:00", "no")), ("c", row(None, None)))
    with pytest.raises(OptionError, match="there is no column lend"):
        pipeline.run(mode="latest", partition_by="lend")
    with pytest.raises(OptionError, match="declare it as date or timestamp"):
        pipeline.run(mode="latest", partition_by="day(sold)")
    assert pipeline.run(mode="latest", schema="sold timestamp", partition_by=["day(sold)", "land"]).files == 3
    pipeline.send(("b", row("23:00:00-02:00", "a/b %")))
    pipeline.run(mode="latest")
    pipeline.send(("d", row("05:00:00", "no")), ("e", row("06:00:00", "no")))
    pipeline.run(mode="latest", partition_by="hours(sold)")
    assert rows(pipeline.table, "_key", "where sold >= '2026-03-02' and land = 'a/b %' order by 1") == [
        (b"a",),
        (b"b",),
    ]
    if pipeline.format == "delta":
        hours = ["2026-03-02-01", None, "2026-03-02-01", "2026-03-01-05", "2026-03-01-06"]
        assert pipeline.rows("_sold_hour") == [(each,) for each in hours]
    else:
        found = {
            repr(task.file.partition) for task in StaticTable.from_metadata(str(pipeline.table)).scan().plan_files()
        }
        assert found == {"Record[20514, a/b %]", "Record[None, None]", "Record[492317]", "Record[492318]"}


def test_empty_text_does_not_become_a_null_partition(delta):
    delta.send_values({"land": "no"}, {"land": ""})
    delta.run(partition_by="land", dead_letters=delta.letters)
    assert (delta.rows("land"), list(dict(delta.causes()))) == ([("no",)], [1])


def test_headers_are_stored_from_the_run_that_asks_for_them(pipeline):
    for options in {}, {"headers": True}, {}:
        pipeline.send(("a", {"n": 1}, [("h", b"1"), ("h", None)]))
        pipeline.run(**options)
    headers = [{"key": "h", "value": b"1"}, {"key": "h", "value": None}]
    assert pipeline.rows("_headers") == [(None,), (headers,), (headers,)]


def test_portable_names_rename_the_columns_of_an_existing_table(pipeline, caplog):
    for options in {}, {"portable_names": True}, {}:
        caplog.clear()
        pipeline.send_values({"_file": "log", "to": {"zip code": 150}}, {"_file": 1})
        pipeline.run(dead_letters=pipeline.letters, **options)
        assert ("--portable-names" in caplog.text) == (pipeline.format == "iceberg" and len(pipeline.rows()) == 1)
    to = {"zip_x20code" if pipeline.format == "delta" else "zip code": 150}
    assert pipeline.rows('value_file, "to", _record_partition, _record_deleted') == [("log", to, 0, False)] * 3
    assert rows(pipeline.letters, "_record_partition") == [(0,)] * 3


def test_a_pattern_follows_new_topics_and_serves_their_metrics(namespace, uri, tmp_path):
    first, port, stop, scraped = Pipeline(namespace, uri, "many.a", tmp_path / "a"), free_port(), threading.Event(), []
    first.send_values({"sold": 86_400}, b"bad")

    def on_progress(report):
        if report.records == 2 and not namespace.exists("many.b/0"):
            Pipeline(namespace, uri, "many.b", tmp_path / "b").send_values({"n": 1})
        if report.records == 3:
            with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
                scraped.extend(response.read().decode().splitlines())
            stop.set()

    report = bookkeeper.spark.to_table(
        None, uri, r"many\.(.+)", tmp_path / "{topic}", pattern=True, dead_letters=tmp_path / "{topic}-letters",
        schema="sold timestamp", epoch_unit="s", partition_by="day(sold)", follow=True, interval=0.01, stop=stop,
        on_progress=on_progress, metrics=port,
    )  # fmt: skip
    assert {topic: each["records"] for topic, each in report.as_dict()["tables"].items()} == {"many.a": 2, "many.b": 1}
    assert first.rows("_sold_day") == [(date(1970, 1, 2),)]
    assert [name for name in query(tmp_path / "b").column_names if name[0] != "_"] == ["n"]
    for name, value in {"dead_letters_total": 1.0, "commits_total": 1.0, "lag_records": 0.0}.items():
        assert f'bookkeeper_table_{name}{{topic="many.a"}} {value}' in scraped
    for pattern, message in (r"(many)\..", "would share"), ("many", "no topic matches"), (r"many\..", "offset 1"):
        with pytest.raises(BookKeeperError, match=message):
            bookkeeper.spark.to_table(None, uri, pattern, tmp_path / "{topic}", pattern=True)
    assert rows(tmp_path / "many.b", "n") == [(1,)]


def test_a_single_run_waits_for_acknowledged_records(delta, namespace):
    with namespace.open_writer(f"{delta.topic}/0", keyed=True, policy=WritePolicy(linger=1.0)) as writer:
        writer.append(encoded("a", {"n": 1}))
        assert delta.run().records == 1


def test_an_iceberg_catalog_takes_the_commits(delta, tmp_path, monkeypatch):
    catalog = load_catalog("lake", uri=f"sqlite:///{tmp_path}/catalog.db", warehouse=f"file://{tmp_path}/lake")
    monkeypatch.setattr("bookkeeper.tables.formats.iceberg.catalog.load_catalog", {"lake": catalog}.get)
    delta.format, delta.table = "iceberg", "shop.orders"
    options = {"catalog": "lake", "mode": "latest", "dead_letters": "shop.letters", "history": 0}
    delta.send(("a", {"n": 1}), ("b", b"?"))
    delta.run(**options)
    table = catalog.load_table("shop.orders")
    table.manage_snapshots().create_tag(tagged := table.current_snapshot().snapshot_id, "first").commit()
    for value in 2, 2.5:
        delta.send(("a", {"n": value}))
        delta.run(**options)
    assert table.refresh().scan().to_arrow()["n"].to_pylist() == [2.5]
    assert table.scan(snapshot_id=tagged).to_arrow()["n"].to_pylist() == [1]
    assert catalog.load_table("shop.letters").scan().to_arrow()["value"].to_pylist() == [b"?"]
    catalog.close()


def test_a_following_job_takes_new_records_and_partitions_until_stopped(delta, namespace):
    stop, sent = threading.Event(), []

    def on_progress(report):
        if report.batches and not sent:
            namespace.topics.alter(delta.topic, partitions=4)
            sent.append(delta.send_values({"n": 1}, partition=2))
        if report.records:
            stop.set()

    assert delta.run(follow=True, interval=0.01, stop=stop, on_progress=on_progress).records == 1
    assert delta.rows("_partition, n") == [(2, 1)]


def test_a_single_run_ends_although_records_keep_arriving(delta):
    delta.send_values({"n": 1}, {"n": 2})
    report = delta.run(maxRecordsPerTrigger=1, on_progress=lambda _: delta.send_values({"n": 3}))
    assert (report.records, report.lag > 0) == (2, True)


def test_the_starting_offset_applies_only_to_a_new_table(delta):
    delta.send_values({"n": 1})
    delta.run(startingOffsets="latest")
    delta.send_values({"n": 2})
    delta.run(startingOffsets="latest")
    assert delta.rows("n") == [(2,)]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mode": "latest"}, "has mode=append, not latest"),
        ({"mode": "upsert"}, "must be append or latest"),
        ({"format": "hudi"}, "must be delta or iceberg"),
        ({"format": "iceberg"}, "holds a table of another format"),
        ({"updates": "eager"}, "must be copy-on-write or merge-on-read"),
        ({"updates": "merge-on-read"}, "needs the mode latest"),
        ({"partition_by": "week(at)"}, "cannot partition by 'week"),
        ({"partition_by": "day(at), hour(at)"}, "a column twice"),
        ({"epoch_unit": "days"}, "must be s, ms, us or ns"),
        ({"epoch_unit": {"at": "s"}}, "--schema 'at timestamp'"),
        ({"schema": "at moment"}, "invalid schema"),
        ({"pattern": True}, "put {topic} into"),
        ({"metrics": "http"}, "must be PORT or HOST:PORT"),
        ({"catalog": "lake"}, "needs the format iceberg"),
        ({"columns": "key"}, "sets the option columns itself"),
        ({"maxRecordsPerTriger": 1}, "maxRecordsPerTrigger"),
        ({"registry": {"url": "http://127.0.0.1:1", "colour": "red"}}, "colour"),
    ],
)
def test_invalid_arguments_are_refused(delta, options, message):
    delta.run()
    with pytest.raises(OptionError, match=message):
        delta.run(**options)


def test_other_data_is_never_overwritten(delta):
    write_deltalake(delta.table, pa.table({"n": [1]}))
    with pytest.raises(OptionError, match="was not written by this job"):
        delta.run()
    assert query(delta.table).to_pylist() == [{"n": 1}]


def test_a_missing_topic_creates_no_table(uri, tmp_path):
    with pytest.raises(BookKeeperError, match="there is no topic missing"):
        bookkeeper.spark.to_table(None, uri, "missing", tmp_path / "table")
    assert not (tmp_path / "table").exists()
