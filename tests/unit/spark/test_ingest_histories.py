"""Ingest against the truth of the programs that write its files, without Spark."""

import gzip
import json
import random
import shutil
from contextlib import suppress
from functools import partial

import google_crc32c
import pytest

pytest.importorskip("pyspark")

from bookkeeper.spark.errors import JobError, OptionError
from tests.support import file_writers
from tests.support.ingest_folder import Folder, rows, skip_syncs, text
from tests.support.scale import scaled

from .test_ingest_runs import folder as folder

BANNER = "#software gateway\n#version 2\n#fields time client path\n"


def run_history(root, seed):
    def ingest(**options):
        if disk.rng.random() < 0.1:
            disk.history.append("fails first")
            with suppress(JobError):
                source.run(fail=True, **options)
        source.run(**options)

    root.mkdir()
    source = Folder(root)
    disk = file_writers.Disk(source.source, random.Random(seed))
    disk.history.append(seed)
    programs, options = file_writers.draw(disk)
    file_writers.play(disk, programs, partial(ingest, **options))
    file_writers.check(disk, source.rows)
    shutil.rmtree(root)


def test_histories_store_every_row_once(tmp_path, monkeypatch):
    skip_syncs(monkeypatch)
    for seed in range(scaled(100, 5000)):
        run_history(tmp_path / str(seed), seed)


@pytest.mark.parametrize("first_run", [0, 1])
def test_quiet_days_repeat_no_log_and_lose_no_banner(folder, first_run):
    for day, events in enumerate(["", text(0, 10), "", "", text(10, 20), text(20, 30)]):
        for age in range(day, 0, -1):
            (folder.source / f"app.log.{age - 1}".removesuffix(".0")).rename(folder.source / f"app.log.{age}")
        folder.write({"app.log": "started\n" + events}, age=1000 - day)
        if day >= first_run:
            folder.run()
    assert sorted(folder.rows) == sorted(["started"] * 6 + rows(0, 30))


@pytest.mark.parametrize("rotated", ["access.log.1", "../elsewhere"])
@pytest.mark.parametrize("monday", [1, 50])
def test_a_common_banner_is_no_edit(folder, rotated, monday):
    folder.run({"access.log": BANNER + text(0, monday)})
    (folder.source / "access.log").rename(folder.source / rotated)
    for end in 100, 150:
        folder.run({"access.log": BANNER + text(monday, end)}, pathGlobFilter="*.log")
    assert [row for row in folder.rows if row[0] != "#"] == rows(0, 150)


@pytest.mark.parametrize(("identity", "stored"), [("path", "tea tea tea cake"), ("auto", "tea cake")])
def test_equal_exports_are_stored_on_request_or_reported(folder, identity, stored):
    for day, sold in enumerate(["tea\n", "tea\n", "tea\ncake\n"]):
        notices = folder.run({f"{day}.txt": sold}, fileIdentity=identity, skipCopies="false")
        doubt = f"recognised {day}.txt as the stored file {day - 1}.txt; "
        doubt += "if every new name is a new file, rerun with fileIdentity=path"
        assert notices == (doubt if day and identity == "auto" else "")
        (folder.source / f"{day}.txt").unlink()
    assert folder.rows == stored.split()


@pytest.mark.parametrize("tuesday", ["tea\n", "tea\ncake\n"])
@pytest.mark.parametrize(("format", "header"), [("text", ""), ("csv", "item\n")])
def test_file_identity_path_stores_the_rows_that_passed_for_renamed(folder, tuesday, format, header):
    run = partial(folder.run, format=format, header="true")
    run({"monday": header + "tea\n"})
    (folder.source / "monday").unlink()
    assert "fileIdentity=path" in run({"tuesday": header + tuesday})
    run()
    with pytest.raises(JobError, match="batch failed"):
        run(fileIdentity="path", fail=True)
    for identity in "path", "path", "auto":
        assert (run(fileIdentity=identity), sorted(folder.rows)) == ("", sorted(["tea", *tuesday.split()]))


@pytest.mark.parametrize("remedy", [{"skipCopies": "false"}, {"fileIdentity": "path"}])
def test_a_skipped_copy_is_stored_on_request_after_its_original_is_removed(folder, remedy):
    folder.run({"monday": "tea\n"})
    assert "skipCopies=false" in folder.run({"tuesday": "tea\n"})
    (folder.source / "monday").unlink()
    for options in remedy, remedy, {}:
        assert (folder.run(**options), folder.rows) == ("", ["tea", "tea"])


@pytest.mark.parametrize("banner", ["", BANNER], ids=["plain", "banner"])
@pytest.mark.parametrize("pattern", ["*", "*.log"])
@pytest.mark.parametrize("copytruncate", [False, True])
def test_log_rotation_causes_no_warning(folder, banner, pattern, copytruncate):
    disk = file_writers.Disk(folder.source, random.Random(0))
    for day, events in enumerate([5, 30, 0, 5, 5]):
        disk.write("app.log", banner + disk.fresh([events]))
        assert all(each.startswith("skipped") for each in folder.run(pathGlobFilter=pattern).splitlines())
        if day:
            disk.copy("app.log.1", "app.log.2.gz", gzip.compress)
        if copytruncate:
            disk.write("app.log.1", disk.read("app.log"))
        else:
            disk.rename("app.log", "app.log.1")
    file_writers.check(disk, [row for row in folder.rows if row[0] != "#"])


def test_numbered_exports_do_not_pass_for_a_rotation(folder):
    folder.write({"all": text(0, 2), "day.1": "tea\n"}, age=100)
    folder.run()
    (folder.source / "day.1").unlink()
    notices = folder.run({"all.1": text(0, 4), "day.2": "tea\n"})
    assert "all.1 begins like all" in notices
    assert "recognised day.2" in notices


@pytest.mark.parametrize(("format", "size"), [("text", 50), ("csv", 3)])
@pytest.mark.parametrize("backup", ["f.2024-06-01", "f.bak"])
@pytest.mark.parametrize("pattern", ["*", "f"])
def test_a_file_that_is_edited_after_a_backup_is_not_read_again(folder, format, size, backup, pattern):
    run = partial(folder.run, format=format, pathGlobFilter=pattern)
    run({"f": text(0, size)})
    folder.write({backup: text(0, size)})
    for at in 0, size // 2, size - 1:
        folder.write({"f": text(0, at) + "corrected\n" + text(at + 1, size)}, age=-1 - at)
        assert "f has changed" in run()
    assert folder.rows == rows(0, size)


@pytest.mark.parametrize("pattern", ["*", "f"])
@pytest.mark.parametrize(
    ("choice", "notice", "stored"), [("auto", "changedFiles=skip", 20), ("skip", "f has changed", 10)]
)
def test_a_short_text_after_a_backup_may_be_the_next_log(folder, pattern, choice, notice, stored):
    folder.run({"f": text(0, 10)})
    files = {"f-20240601": text(0, 10), "f": text(0, 5) + "corrected\n" + text(6, 10)}
    assert notice in folder.run(files, pathGlobFilter=pattern, changedFiles=choice)
    assert len(folder.rows) == stored


def test_the_advice_for_mixed_encodings_stores_all_files(folder):
    with pytest.raises(JobError, match=r"b: .*with encoding=utf-8 and a pathGlobFilter"):
        folder.run({"a": "Zürich\n".encode("cp1252"), "b": "Köln\n"}, encoding="cp1252")
    folder.run(encoding="utf-8", pathGlobFilter="b")
    assert (folder.run(encoding="cp1252"), folder.rows) == ("", ["Köln", "Zürich"])


def test_by_content_a_stored_file_that_catches_up_is_a_copy(folder):
    for name, end in ("backup", 1), ("notes", 3), ("backup", 2):
        folder.run({name: text(0, end)}, fileIdentity="content")
    assert folder.rows == rows(0, 3)


def test_an_unfinished_upload_waits(folder):
    assert "unfinished upload" in folder.run({"orders.csv.filepart": "1,100\n2,2"})
    (folder.source / "orders.csv.filepart").unlink()
    folder.run({"orders.csv": "1,100\n2,250\n"})
    folder.run({"wanted.part": "3,1\n"}, pathGlobFilter="*.part")
    assert folder.rows == ["1,100", "2,250", "3,1"]


@pytest.mark.parametrize("size", [3, 10, 100])
@pytest.mark.parametrize("end", ["\n", ""])
def test_edited_files_are_not_read_again(folder, size, end):
    old = rows(0, size)
    edits = [old[::-1], old[:2], ["new", *old], [*old[1:], "new"]]
    edits += [[*old[:at], *new, *old[at + 1 :]] for at in (0, size // 2, size - 2, size - 1) for new in ([], ["fixed"])]
    edits += [["fixed", *old[1:-1], "total"], [*old[:-1], "fixed", "new"]] if size >= 10 else []
    folder.run({"f": "\n".join(old) + end})
    for age, lines in enumerate(edits, 1):
        folder.write({"f": "\n".join(lines) + end}, age)
        assert "changedFiles=store" in folder.run(), lines
    assert folder.rows == old
    folder.run(changedFiles="store")
    assert (folder.run(), folder.rows) == ("", old + edits[-1])


def test_a_replaced_file_is_left_out_on_request(folder):
    folder.run({"f": text(0, 5)})
    assert "changedFiles=skip" in folder.run({"f": text(5, 11)})
    assert "f has changed" in folder.run({"f": text(11, 20)}, changedFiles="skip")
    assert folder.rows == rows(0, 11)
    with pytest.raises(OptionError, match="auto, store, skip"):
        folder.run(changedFiles="yes")


def test_a_rotated_name_that_is_used_again_is_no_edit(folder):
    folder.run({"log.1": text(0, 25) + "monday\n"})
    folder.run({"log.1": text(0, 25) + "tuesday\n"})
    assert folder.rows[-1] == "tuesday"


def test_an_overwrite_with_equal_content_is_reported(folder):
    folder.write({"f": "tea\n"}, age=100)
    folder.run()
    assert "f was written again" in folder.run({"f": "tea\n"})
    assert (folder.run(), folder.rows) == ("", ["tea"])


def test_of_the_changed_files_of_format_2_only_a_rotated_log_is_read(folder, tmp_path):
    def old(record):
        lines = [google_crc32c.value(line) for line in files[record[3]].encode().splitlines()]
        return [*record[:7], lines[:3] + lines[-2:], *record[8:10]]

    folder.run(files := {"log": BANNER + text(0, 50), "cut": text(100, 130), "grows": text(130, 140)})
    folder.run({"log": BANNER + text(50, 100), "cut": text(100, 128)}, changedFiles="skip")
    for path in tmp_path.glob("state/ingest/*.json"):
        state = json.loads(path.read_text())
        path.write_text(json.dumps(state | {"format": 2, "files": {k: old(v) for k, v in state["files"].items()}}))
    assert "cut has changed" in folder.run({"grows": text(130, 150), "log.1": files["log"]}, pathGlobFilter="*[!1]")
    assert sorted(row for row in folder.rows if row[0] != "#") == sorted(rows(0, 150))
