"""Whole ingest runs with real files and checkpoints. Spark and the sink are stubs."""

import gzip
import os
import time
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark")

from bookkeeper.ingest.files import writers
from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.parsing import scanning
from bookkeeper.spark.errors import JobError
from tests.support.ingest_folder import Folder, rows, text


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path)


@pytest.fixture
def by_content(folder):
    return partial(folder.run, fileIdentity="content", changedFiles="store")


@pytest.mark.parametrize("mode", ["delete", "archive"])
@pytest.mark.parametrize("settling", [{"settleTime": "3600s"}, {"settle": 3600}])
def test_a_file_that_is_being_written_is_not_cleaned(folder, tmp_path, mode, settling):
    options = {"cleanSource": mode, "sourceArchiveDir": str(tmp_path / "done"), **settling}
    with (folder.source / "log").open("w") as writer:
        print(text(0, 10), end="", file=writer, flush=True)
        folder.run(**options)
        writer.write(text(10, 20))
    folder.run(**options)
    assert (folder.rows, folder.names) == (rows(0, 20), ["log"])


def test_by_default_a_new_file_is_cleaned_at_once_and_a_grown_one_is_not(folder):
    folder.run({"grown": text(0, 1)})
    folder.run({"grown": text(0, 2), "new": text(2, 3)}, cleanSource="delete")
    assert (folder.rows, folder.names) == (rows(0, 3), ["grown"])


def test_a_file_is_cleaned_once_it_has_settled(folder):
    folder.write({"log": text(0, 2)}, age=100)
    folder.run(cleanSource="delete", settleTime="3600s")
    folder.run(cleanSource="delete", settleTime="3600s")
    assert folder.names == ["log"]
    folder.run(cleanSource="delete", settleTime="50s")
    assert (folder.rows, folder.names) == (rows(0, 2), [])


def test_the_next_run_cleans_what_a_failure_left(folder, monkeypatch):
    options, clean = {"cleanSource": "delete", "wholetext": "true"}, Listing.clean

    def refuse_b(listing, file):
        if file.path == "b":
            raise PermissionError("b")
        return clean(listing, file)

    with monkeypatch.context() as patch:
        patch.setattr(Listing, "clean", refuse_b)
        with pytest.raises(PermissionError):
            folder.run({"a": "1", "b": "2", "c": "0"}, **options)
        assert folder.run(**options) == "b is stored, but cleanSource cannot remove it: b"
        assert folder.names == ["b"]
    folder.run(**options)
    assert folder.names == []
    assert folder.run({"a": "3", "b": "4"}, **options) == ""
    assert folder.rows == list("12034")


def test_other_content_with_the_stored_size_and_time_is_not_cleaned(folder):
    folder.run({"a": "1\n", "b": "2\n"})
    path = folder.source / "a"
    before = path.stat()
    path.write_text("3\n")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert "a is kept" in folder.run(cleanSource="delete")
    assert folder.names == ["a"]
    os.utime(path, (before.st_mtime - 1,) * 2)
    folder.run(cleanSource="delete", changedFiles="store")
    assert (folder.rows, folder.names) == (list("123"), [])


def test_turning_cleaning_on_removes_only_what_is_stored(folder):
    folder.run({"kept": text(0, 5), "edited": text(5, 10), "old": text(10, 15), "excluded.x": text(15, 20)})
    (folder.source / "old").rename(folder.source / "renamed")
    files = {"copy": text(0, 5), "edited": "first\n" + text(5, 10)}
    folder.run(files, cleanSource="delete", pathGlobFilter="*[!x]", skipCopies="true", changedFiles="skip")
    assert (sorted(folder.rows), folder.names) == (sorted(rows(0, 20)), ["copy", "edited", "excluded.x"])


def test_a_copy_replaces_an_original_that_is_truncated_after_a_failed_batch(folder, by_content):
    by_content({"log": text(0, 100)})
    with pytest.raises(JobError, match="batch failed"):
        by_content({"log": text(0, 200), "log.1": text(0, 200)}, fail=True)
    by_content({"log": text(200, 210)})
    assert folder.rows == rows(0, 210)


def test_a_copy_replaces_an_original_whose_last_line_was_held_back(folder, by_content):
    by_content({"log": text(0, 10)})
    assert "skipped log.1: " in by_content(dict.fromkeys(["log", "log.1"], text(0, 20) + "row 20"))
    by_content({"log": text(21, 30)}, settleTime="0")
    assert folder.rows == rows(0, 30)


def test_a_copy_of_a_grown_file_is_never_stored(folder, by_content):
    by_content({"log": text(0, 10)})
    for files in {"log": text(0, 20), "log.1": text(0, 20)}, {"log": text(0, 30)}, {}:
        assert "skipped log.1: " in by_content(files)
    assert folder.rows == rows(0, 30)


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("length", [2, 40, 110])
def test_a_backup_of_a_growing_file_is_skipped(folder, by_content, monkeypatch, pack, length):
    monkeypatch.setattr(scanning, "CHUNK_BYTES", 100)
    by_content({"log": text(0, 100)})
    assert "skipped log.bak: " in by_content({"log": text(0, 120), "log.bak": pack(text(0, length).encode())})
    (folder.source / "log").unlink()
    assert "skipped log.bak: " in by_content()
    assert folder.rows == rows(0, 120)


@pytest.mark.parametrize("settle", [0, 3600])
def test_a_copy_in_progress_is_skipped(folder, by_content, settle):
    by_content({"log": text(0, 100)}, settle=settle)
    for part in text(0, 40) + "ro", text(0, 40) + "ro", text(0, 70):
        assert "skipped log.1: " in by_content({"log.1": part}, settle=settle)
    by_content({"log.1": text(0, 100), "log": text(100, 110)}, settle=settle)
    assert folder.rows == rows(0, 110)


def test_a_backup_replaces_an_original_that_is_truncated_after_a_failed_batch(folder, by_content):
    by_content({"log": text(0, 100)})
    with pytest.raises(JobError, match="batch failed"):
        by_content({"log": text(0, 120), "log.bak": text(0, 110)}, fail=True)
    by_content({"log": text(120, 130)})
    assert folder.rows == rows(0, 110) + rows(120, 130)


def test_a_file_that_only_began_like_another_is_stored_in_full(folder):
    folder.run({"a": text(0, 10)})
    assert "skipped b: it may still be written to" in folder.run({"b": text(0, 3)}, settle=3600)
    assert folder.run({"b": text(0, 3) + text(10, 20)}, settle=3600) == ""
    assert folder.rows == rows(0, 10) + rows(0, 3) + rows(10, 20)


def test_a_skipped_partial_copy_is_stored_on_request(folder):
    folder.run({"a": text(0, 10)})
    folder.run({"b": text(0, 5)}, skipCopies="true")
    assert folder.run(skipCopies="false") == ""
    assert folder.rows == rows(0, 10) + rows(0, 5)


@pytest.mark.parametrize("kind", ["auto", "logs", "deliveries", "cumulative"])
def test_the_last_line_of_an_open_file_waits_however_long_its_writer_pauses(folder, kind):
    with (path := folder.source / "log").open("w") as writer:
        if writers.has_writer(str(path)) is None:
            pytest.skip("this file system has no leases")
        print("one\ntw", end="", file=writer, flush=True)
        os.utime(path, (1e9, 1e9))
        assert "may still be written to" in folder.run(fileKind=kind)
        writer.write("o\n")
    folder.run()
    assert folder.rows == ["one", "two"]


def test_the_last_line_of_a_new_log_waits_if_its_writers_are_unknown(folder, monkeypatch):
    monkeypatch.setattr(writers, "LOCAL_FILE_SYSTEMS", ())
    folder.run({"log": "one\ntw"}, fileKind="logs")
    folder.run({"log": "one\ntwo\n"})
    assert folder.rows == ["one", "two"]


def test_an_open_file_is_not_cleaned_however_long_its_writer_pauses(folder):
    with (path := folder.source / "log").open("w") as writer:
        if writers.has_writer(str(path)) is None:
            pytest.skip("this file system has no leases")
        print(text(0, 10), end="", file=writer, flush=True)
        os.utime(path, (1e9, 1e9))
        assert "log is kept for now" in folder.run(cleanSource="delete")
        writer.write(text(10, 20))
    folder.run(cleanSource="delete", settleTime="0")
    assert (folder.rows, folder.names) == (rows(0, 20), [])


def test_a_run_waits_before_it_cleans_files_whose_writers_are_unknown(folder, monkeypatch):
    def sleep(seconds):
        folder.write({"busy": text(0, 2)})
        clock.time = lambda: time.time() + seconds

    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=sleep)
    monkeypatch.setattr("bookkeeper.ingest.job.time", clock)
    monkeypatch.setattr(writers, "LOCAL_FILE_SYSTEMS", ())
    folder.run({"busy": text(0, 1), "done": text(2, 3)}, cleanSource="delete")
    assert folder.names == ["busy"]
    folder.run()
    assert sorted(folder.rows) == rows(0, 3)
