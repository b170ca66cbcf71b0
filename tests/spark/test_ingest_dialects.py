"""Ingest through Spark: what a source keeps between runs, times that cannot be stored, and dead letters."""

from datetime import UTC, date, datetime

import pytest

from bookkeeper.spark.errors import JobError
from bookkeeper.spark.zones import SETTING

from .test_ingest_exact import CSV, Folder

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]


@pytest.fixture
def folder(spark, cluster, tmp_path):
    return Folder(spark, cluster, tmp_path)


def test_later_files_follow_the_dialect_of_the_source(folder):
    options = {"format": "csv", "typed": True, "reading": {"header": False, "encoding": "windows-1252"}}
    folder.ingest({"1": "1,Köln\n".encode("cp1252")}, **options)
    (folder.source / "1").unlink()
    folder.ingest({"2": "2,a;b;c;d;e\n"}, **options)
    folder.ingest({"3": "3,Köln\n".encode("utf-8-sig")}, **options)
    assert [each.row["_c1"] for each in folder.records()] == ["Köln", "a;b;c;d;e", "Köln"]


def test_the_options_that_stops_name_give_the_clean_rows_of_a_spreadsheet(folder):
    sheet = "Sales\n\nitem;price;day\n;EUR;\ntea;12,5;31.01.2024\ncake;1.300,25;01.02.2024\nSumme;1.312,75;\n"
    reading = {"header": "true", "inferSchema": "true"}
    folder.ingest({"0.csv": "item;price;day\n"}, format="csv", typed=True, reading=reading)
    choices = {"decimalSeparator": ",", "dateFormat": "d.M.yyyy", "unitsRow": "skip", "totalsRow": "skip"}
    for name, value in choices.items():
        with pytest.raises(JobError, match=f"{name}='?{value}"):
            folder.ingest({"1.csv": sheet.encode("utf-16")}, format="csv", typed=True, reading=reading)
        reading[name] = value
    folder.ingest(format="csv", typed=True, reading=reading)
    assert [each.row for each in folder.records()] == [
        {"item": "tea", "price": 12.5, "day": date(2024, 1, 31)},
        {"item": "cake", "price": 1300.25, "day": date(2024, 2, 1)},
    ]


@pytest.mark.parametrize("time", ["at", "coalesce(at)"], ids=["direct", "sql"])
def test_an_event_time_before_1970_is_a_dead_letter(folder, time):
    files = {"1": "id,at\n1,1965-05-01T12:00Z\n2,1970-01-01T00:00Z\n"}
    report = folder.ingest(files, typed=True, schema="at timestamp", event_time=time, dead_letters="bad", **CSV)
    assert (report.rows, report.dead_letters, [each.timestamp for each in folder.records()]) == (1, 1, [0])
    (letter,) = folder.json("bad")
    assert "outside the years" in letter.pop("cause")
    assert letter == {"file": str(folder.source / "1"), "line": 2, "text": "1,1965-05-01T12:00Z"}


def test_a_formatted_time_that_a_clock_change_skips_is_a_bad_row(folder, spark):
    files = {"1": "id,at\n1,31.03.2024 02:30\n2,31.03.2024 03:30\n3,31.03.2024 02:30+01:00\n"}
    reading, zone = {"header": True, "timestampFormat": "dd.MM.yyyy HH:mm[XXX]"}, spark.conf.get(SETTING)
    spark.conf.set(SETTING, "Europe/Berlin")
    try:
        folder.ingest(files, format="csv", reading=reading, typed=True, schema="at timestamp", dead_letters="bad")
    finally:
        spark.conf.set(SETTING, zone)
    assert [each.row["at"] for each in folder.records()] == [datetime(2024, 3, 31, 1, 30, tzinfo=UTC)] * 2
    assert [(each["line"], "does not exist" in each["cause"]) for each in folder.json("bad")] == [(2, True)]
