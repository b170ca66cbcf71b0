"""The checkpoint of an ingest stays bounded while its files come and go. Spark and the sink are stubs."""

import gzip
from contextlib import suppress
from pathlib import Path

import pytest

pytest.importorskip("pyspark")

from bookkeeper.ingest import checkpoint as checkpoints
from bookkeeper.ingest.kinds.cumulative import CumulativeExports
from bookkeeper.ingest.kinds.logs import Logs
from bookkeeper.ingest.kinds.rule import Rule
from bookkeeper.spark.errors import JobError
from tests.support.ingest_folder import Folder, rows, skip_syncs, text
from tests.support.scale import scaled

DAYS, REMEMBERED = scaled(30, 365), 4


@pytest.fixture
def folder(tmp_path, monkeypatch):
    skip_syncs(monkeypatch)
    for rule in Rule, Logs, CumulativeExports:
        monkeypatch.setattr(rule, "remembered", REMEMBERED)
    monkeypatch.setattr(checkpoints, "MAX_NOTES", 8)
    monkeypatch.setattr(checkpoints, "MAX_ATTEMPTS", 3)
    return Folder(tmp_path)


def records(folder):
    checkpoint = checkpoints.Checkpoint(folder.state, lambda _: folder.marker)
    checkpoint.load("s", None, bool)
    return list(checkpoint.state.files.values())


def files(folder, pattern="*"):
    return list(Path(folder.state, "ingest").glob(pattern))


@pytest.mark.parametrize("pattern", ["", "app.log"])
@pytest.mark.parametrize("copies", [False, True])
def test_deleted_rotations_are_forgotten(folder, pattern, copies):
    for day in range(DAYS):
        first = 0 if copies else day
        folder.write({"app.log": text(200 * first, 200 * day + 200)}, age=2 * (DAYS - day))
        folder.run(fileKind="logs", pattern=pattern)
        content = (folder.source / "app.log").read_bytes()
        folder.write({f"app.log-{day:04}.gz": gzip.compress(content, 1)}, age=2 * (DAYS - day) - 1)
        (folder.source / f"app.log-{day - 3:04}.gz").unlink(missing_ok=True)
    assert folder.rows == rows(0, 200 * DAYS)
    assert len(records(folder)) <= REMEMBERED + 7


def test_deleted_logs_with_dated_names_are_forgotten(folder):
    for day in range(DAYS):
        (folder.source / f"app-{day - 2:04}.log").unlink(missing_ok=True)
        folder.run({f"app-{day:04}.log": text(day, day + 1)}, fileKind="logs")
    assert folder.rows == rows(0, DAYS)
    assert len(records(folder)) <= REMEMBERED + 7


@pytest.mark.parametrize(("kind", "clean"), [("deliveries", "off"), ("deliveries", "delete"), ("auto", "delete")])
def test_only_the_last_deleted_deliveries_are_remembered(folder, kind, clean):
    for day in range(DAYS):
        folder.run({f"day{day}": text(day, day + 1)}, fileKind=kind, cleanSource=clean)
        (folder.source / f"day{day}").unlink(missing_ok=True)
    assert len(records(folder)) == REMEMBERED + 1
    folder.run({f"day{DAYS - 3}": text(DAYS - 3, DAYS - 2)}, skipCopies="true")
    assert folder.rows == rows(0, DAYS)


def test_without_a_kind_a_file_that_was_moved_away_is_never_forgotten(folder):
    for day in range(3 * REMEMBERED):
        folder.run({f"day{day}": text(day, day + 1)})
        (folder.source / f"day{day}").unlink()
    assert "back has the content of day0" in folder.stop({"back": text(0, 1)})


@pytest.mark.parametrize("kind", ["logs", "deliveries", "cumulative"])
def test_files_outside_the_current_pattern_are_not_forgotten(folder, kind):
    for day in range(3 * REMEMBERED):
        folder.run({f"day{day}/f": text(day, day + 1)}, fileKind=kind, pattern=f"day{day}")
    assert (folder.run(pattern="*"), folder.rows) == ("", rows(0, 3 * REMEMBERED))


def test_a_changed_delivery_is_not_forgotten(folder):
    folder.run({"first": "stored\n"}, fileKind="deliveries")
    for day in range(3 * REMEMBERED):
        files = {"first": f"edit {day}\n", f"day{day}": text(day, day + 1)}
        assert "first has changed" in folder.run(files, changedFiles="skip")
        (folder.source / f"day{day}").unlink()
    assert folder.rows == ["stored", *rows(0, 3 * REMEMBERED)]


@pytest.mark.parametrize("growth", [0, 1])
@pytest.mark.parametrize("name", ["export", "export-{}"])
def test_an_export_keeps_one_file_of_row_hashes(folder, name, growth):
    folder.run({"rare": "a\nb\n"}, fileKind="cumulative")
    (folder.source / "rare").unlink()
    for day in range(DAYS):
        folder.write({name.format(day): text(0, 5 + growth * day)}, age=DAYS - day)
        folder.run()
        (folder.source / name.format(day)).unlink()
        assert len(files(folder, "rows-*")) == 2
    assert len(records(folder)) <= REMEMBERED + 4
    assert sum(path.stat().st_size for path in files(folder, "*.json")) < 6000
    folder.run({"rare": "a\nb\nc\n"})
    assert folder.rows == ["a", "b", *rows(0, 5 + growth * (DAYS - 1)), "c"]


def test_a_batch_that_keeps_failing_leaves_a_bounded_number_of_files(folder):
    folder.write({"export": text(0, 5)})
    for _ in range(10):
        with suppress(JobError):
            folder.run(fileKind="cumulative", fail=True)
    assert (len(files(folder, "0-*")), len(files(folder, "rows-*"))) == (checkpoints.MAX_ATTEMPTS + 1, 1)
    Path(folder.state, "ingest/.interrupted.tmp").touch()
    for count in 5, 6, 7:
        folder.run({"export": text(0, count)})
    assert (folder.rows, len(files(folder))) == (rows(0, 7), 3)
