"""A job writes and cleans only the table that it has started with."""

import shutil
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables import table
from bookkeeper.tables.formats import opening
from bookkeeper.tables.formats.binding import Binding
from bookkeeper.tables.formats.iceberg import catalog as iceberg_catalog
from bookkeeper.tables.tasks import Writing
from tests.support.tables import UPDATES, rows

from .clock import DAY
from .crashes import Crash
from .test_personal_data import files_with

CATALOGS = ("sql", "rest")


def values(lake, name, column="n"):
    return sorted(lake.load_table(name).scan().to_arrow()[column].to_pylist())


def store(pipeline, name, *records, catalog="sql", **options):
    pipeline.table = name
    if records:
        pipeline.send(*records)
    return pipeline.run(**{"mode": "latest", "history": 0, "catalog": catalog} | options)


def share_folder(monkeypatch):
    """Create tables as earlier releases did, in whatever folder the catalog chooses."""
    monkeypatch.setattr(iceberg_catalog, "_taken_location", lambda *_: None)
    monkeypatch.setattr(table, "has_committed_files", lambda _: False)


@pytest.mark.parametrize("catalog", CATALOGS)
def test_a_new_table_does_not_get_the_folder_of_a_renamed_one(iceberg, lake, catalog):
    store(iceberg, "shop.orders", ("a", {"n": 1}), catalog=catalog)
    lake.rename_table("shop.orders", "shop.kept")
    store(iceberg, "shop.orders", ("a", {"n": 2}), catalog=catalog)
    assert (values(lake, "shop.kept"), values(lake, "shop.orders")) == ([1], [2])
    assert lake.load_table("shop.kept").location() != lake.load_table("shop.orders").location()


@pytest.mark.parametrize("feature", ["stages", "takes_locations"])
def test_a_catalog_that_insists_on_a_used_folder_is_refused(iceberg, lake, feature):
    setattr(lake.server, feature, False)
    store(iceberg, "shop.orders", ("a", {"n": 1}), catalog="rest")
    lake.rename_table("shop.orders", "shop.kept")
    for _ in range(2):
        with pytest.raises(OptionError, match="has the files of another table"):
            store(iceberg, "shop.orders", catalog="rest")
    assert values(lake, "shop.kept") == [1]


@pytest.mark.parametrize("updates", UPDATES)
def test_two_tables_in_one_folder_each_delete_only_their_own_files(iceberg, lake, monkeypatch, pass_days, updates):
    share_folder(monkeypatch)
    records = [(str(n), {"n": n}) for n in range(9)]
    store(iceberg, "shop.orders", *records, ("late", None), ("gone", {"name": "secret"}), updates=updates)
    lake.rename_table("shop.orders", "shop.kept")
    store(iceberg, "shop.orders", updates=updates, sourceId="new")
    iceberg.send(("gone", None))
    for name in "shop.orders", "shop.kept", "shop.orders", "shop.kept":
        report = store(iceberg, name, erase_after=3 * DAY)
        pass_days(4)
    assert values(lake, "shop.kept") == values(lake, "shop.orders") == list(range(9))
    folder = Path(lake.load_table("shop.kept").location().removeprefix("file://"))
    assert not files_with(folder / "data", "secret")
    assert "also has the table of metadata/" in " ".join(report.erasure_delays)
    dropped = lake.load_table("shop.orders")
    lake.drop_table("shop.orders")
    for path in folder.glob("metadata/*.json"):
        if str(dropped.metadata.table_uuid) in path.read_text():
            path.unlink()
    assert not store(iceberg, "shop.kept").erasure_delays
    assert (len(list(folder.glob("data/*"))), list(folder.glob("_bookkeeper/tables/*/*.json"))) == (1, [])


def test_a_failed_attempt_in_a_shared_folder_is_cleaned_only_by_its_own_table(iceberg, lake, monkeypatch):
    share_folder(monkeypatch)
    store(iceberg, "shop.orders", ("a", {"n": 1}))
    lake.rename_table("shop.orders", "shop.kept")
    store(iceberg, "shop.orders", sourceId="new")
    folder, write = Path(lake.load_table("shop.kept").location().removeprefix("file://")), Writing.__call__

    def crash(*arguments):
        write(*arguments)
        raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(Writing, "__call__", crash)
        with pytest.raises(Crash):
            store(iceberg, "shop.orders", ("b", {"n": 2}))
    left = {*folder.glob("_bookkeeper/staging/*")}
    store(iceberg, "shop.kept")
    assert left == {*folder.glob("_bookkeeper/staging/*")} != set()
    store(iceberg, "shop.orders")
    assert (list(folder.glob("_bookkeeper/staging/*")), len(list(folder.glob("data/*")))) == ([], 4)


@pytest.mark.parametrize("catalog", CATALOGS)
def test_a_following_job_does_not_create_a_renamed_table_again(iceberg, lake, catalog):
    store(iceberg, "shop.people", ("a", {"n": 1, "email": "x"}), omit="email", erase_after=DAY, catalog=catalog)
    rename = partial(lake.rename_table, "shop.people", "shop.customers")
    with pytest.raises(JobError, match=r"was dropped, renamed or moved.*--omit 'email' --erase-after 86400 --hist"):
        iceberg.follow(rename, mode="latest", catalog=catalog)
    assert lake.list_tables("shop") == [("shop", "customers")]


@pytest.mark.parametrize("moment", ["idle", "writing"])
@pytest.mark.parametrize("replaced", [False, True])
def test_a_following_job_leaves_a_folder_alone_whose_table_has_gone(pipeline, monkeypatch, moment, replaced):
    place, other, write = pipeline.table, pipeline.table.with_name("other"), Writing.__call__
    pipeline.send_values({"n": 1})
    pipeline.run(history=0)
    place.rename(other)
    pipeline.run(history=0)

    def move():
        shutil.rmtree(place)
        if replaced:
            other.rename(place)

    def move_while_writing(*arguments):
        found = write(*arguments)
        move()
        return found

    def send():
        pipeline.send_values({"n": 2})
        move() if moment == "idle" else monkeypatch.setattr(Writing, "__call__", move_while_writing)

    with pytest.raises(JobError, match="was replaced by another" if replaced else "was dropped, renamed or moved"):
        pipeline.follow(send)
    assert rows(place, "n") == [(1,)] if replaced else not [*place.glob("_delta_log/*"), *place.glob("metadata/*.json")]


def test_a_pattern_waits_for_a_table_to_get_its_name_back(iceberg, lake, namespace, quick_retries, caplog):
    namespace.topics.create(f"{iceberg.topic}-other", 1)
    iceberg.send_values({"n": 1})
    topic, name, steps = iceberg.topic, f"shop.{iceberg.topic.replace('-', '_')}", []

    class Done(BaseException):
        pass

    def on_progress(report):
        own = report.tables[topic]
        if own.records and not steps:
            steps.append(lake.rename_table(name, "shop.away"))
        elif own.error and len(steps) == 1:
            assert ("shop", name[5:]) not in lake.list_tables("shop")
            steps.append(lake.rename_table("shop.away", name))
        elif not own.error and len(steps) == 2:
            raise Done

    iceberg.topic, iceberg.table = f"{topic}(?:-other)?", "shop.{topic}"
    with pytest.raises(Done):
        iceberg.run(pattern=True, follow=True, interval=0.001, catalog="sql", on_progress=on_progress)
    assert "was dropped, renamed or moved" in caplog.text


def test_a_folder_with_the_files_of_another_table_is_refused(pipeline):
    pipeline.send_values({"n": 1})
    pipeline.run()
    log = pipeline.table / ("_delta_log" if pipeline.format == "delta" else "metadata")
    log.rename(kept := log.with_name("kept"))
    with pytest.raises(OptionError, match="has the files of another table"):
        pipeline.run(history=0)
    kept.rename(log)
    assert pipeline.rows("n") == [(1,)]


def test_delta_is_refused_in_the_folder_of_a_catalogs_table(iceberg, lake, tmp_path):
    store(iceberg, "shop.orders")
    iceberg.format, iceberg.table = "delta", tmp_path / "lake/shop/orders"
    with pytest.raises(OptionError, match="another format"):
        iceberg.run()


def test_a_table_that_is_refused_for_its_format_is_closed(tmp_path, monkeypatch):
    (tmp_path / "_delta_log").mkdir()
    opened = Mock()
    monkeypatch.setattr(opening, "open_unchecked", lambda *_: opened)
    with pytest.raises(OptionError, match="another format"):
        opening.open_format(Mock(format="iceberg", catalog=None), str(tmp_path), Binding(str(tmp_path)))
    opened.close.assert_called_once_with()


def test_a_rebuilt_table_repeats_no_dead_letter(delta):
    delta.send_values({"n": 1, "email": "x"}, b"bad")
    assert delta.run(dead_letters=delta.letters, omit="email").remembered_options == "--omit 'email'"
    delta.table.rename(delta.table.with_name("old"))
    delta.send_values(b"worse")
    delta.run(dead_letters=delta.letters, omit="email", maxRecordsPerTrigger=1)
    assert rows(delta.letters, "_offset") == [(1,), (2,)]


def test_a_delta_table_that_cannot_be_created_fails_at_once(delta, tmp_path):
    (tmp_path / "file").touch()
    for delta.table, cause in (tmp_path / "file/table", "Not a directory"), (tmp_path / "a%20b", "would decode the %"):
        with pytest.raises((JobError, OptionError), match=cause):
            delta.run(retry_timeout=600)
    delta.table = tmp_path / "missing/../table"
    assert delta.run().batches == 1
