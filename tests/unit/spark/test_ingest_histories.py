"""Ingest against the truth of the programs that write its files, without Spark."""

import codecs
import gzip
import json
import os
import random
import shutil
from collections import Counter
from contextlib import suppress
from functools import partial

import google_crc32c
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

pytest.importorskip("pyspark")

from bookkeeper.ingest.kinds import unstated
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


def test_without_options_a_history_is_stored_exactly_or_stops_before_any_harm(tmp_path, monkeypatch):
    skip_syncs(monkeypatch)
    stops = []
    for seed in range(scaled(100, 5000)):
        (root := tmp_path / str(seed)).mkdir()
        source = Folder(root)
        disk = file_writers.Disk(source.source, random.Random(seed))
        programs, _ = file_writers.draw(disk)
        try:
            file_writers.play(disk, programs, source.run)
        except JobError as error:
            stops.append(str(error))
            assert not Counter(source.rows) - disk.rows - disk.fixed, (seed, disk.history)
        else:
            file_writers.check(disk, source.rows)
        shutil.rmtree(root)
    assert all("fileKind=" in each or "skipCopies=" in each for each in stops)
    assert 0 < len(stops) <= seed


MONDAY = "item\ntea\ncake\n"
ALIKE = {
    "has the content of": MONDAY,
    "is the beginning of": "item\ntea\n",
    "starts with all of": MONDAY + "soup\n",
}
CSV = {"format": "csv", "header": "true"}


@pytest.mark.parametrize("relation", ALIKE)
@pytest.mark.parametrize("choice", [{"fileKind": "deliveries"}, {"fileIdentity": "path"}, {"skipCopies": "false"}])
def test_a_file_that_may_be_a_copy_stops_the_run_until_it_is_declared_new(folder, relation, choice):
    folder.run({"monday": MONDAY}, **CSV)
    message = folder.stop({"tuesday": ALIKE[relation], "wednesday": "item\nrice\n"}, **CSV)
    assert message.startswith(f"tuesday {relation} monday, so it may be new or a copy; set fileKind=deliveries")
    folder.run(**CSV, **choice)
    assert (folder.run(**CSV), folder.rows) == ("", ["tea", "cake", *ALIKE[relation].split()[1:], "rice"])


@pytest.mark.parametrize("relation", ALIKE)
def test_a_file_that_is_declared_a_copy_stores_only_the_rows_that_it_adds(folder, relation):
    folder.run({"monday": MONDAY}, **CSV)
    folder.run({"tuesday": ALIKE[relation]}, fileIdentity="content", **CSV)
    folder.run(**CSV)
    assert folder.rows == max(MONDAY, ALIKE[relation], key=len).split()[1:]


@pytest.mark.parametrize("tuesday", ALIKE.values())
@pytest.mark.parametrize("monday", ["in the same run", "deleted", "cleaned"])
def test_a_file_may_also_be_a_copy_of_a_new_or_a_removed_file(folder, tuesday, monday):
    folder.write({"monday": MONDAY}, age=100)
    if monday != "in the same run":
        folder.run(cleanSource="delete" if monday == "cleaned" else "off", **CSV)
        (folder.source / "monday").unlink(missing_ok=True)
    assert "may be new or a copy" in folder.stop({"tuesday": tuesday}, **CSV)


def test_a_beginning_that_cannot_be_compared_is_never_taken_for_a_copy(folder):
    folder.run({"a": text(0, 50)}, cleanSource="delete")
    assert "remove the file if it is a copy" in folder.stop({"b": text(0, 30)}, fileIdentity="content")


def test_files_that_only_start_alike_are_new_as_long_as_they_can_be_compared(folder, monkeypatch):
    monkeypatch.setattr(unstated, "COMPARED_FILES", 2)
    for day in range(3):
        assert folder.run({f"{day}": text(0, 30) + "x" * (9 - day) + "\n"}) == ""
    assert "3 starts with the same rows as 0" in folder.stop({"3": text(0, 30) + "y\n"})
    assert len(folder.rows) == 93


@pytest.mark.parametrize("format", ["csv", "json", "parquet"])
def test_files_without_rows_are_no_copies(folder, format):
    pq.write_table(pa.table({"item": pa.array([], pa.string())}), parquet := pa.BufferOutputStream())
    empty = {"csv": "item\n", "json": "[]", "parquet": parquet.getvalue().to_pybytes()}[format]
    for files in {"a": empty, "b": empty}, {"c": empty}:
        assert folder.run(files, format=format, header="true") == ""


def test_equal_files_in_different_partitions_are_new(folder):
    folder.run({"day=1/f": text(0, 2), "day=2/f": text(0, 2), "day=3/f": text(0, 1)})
    assert len(folder.rows) == 5


def test_a_file_that_keeps_its_time_is_followed_to_its_new_name(folder):
    folder.run({"a": text(0, 5)})
    folder.rename("a", "b")
    assert folder.run() == ""
    time = (folder.source / "b").stat().st_mtime_ns
    folder.write({"b.gz": gzip.compress(text(0, 5).encode())})
    os.utime(folder.source / "b.gz", ns=(time, time))
    (folder.source / "b").unlink()
    assert (folder.run({"a": text(5, 8)}), folder.rows) == ("", rows(0, 8))


@pytest.mark.parametrize("reading", [{}, {"fileIdentity": "path"}, {"skipCopies": "false"}])
def test_a_source_that_was_moved_without_its_times_needs_a_choice(folder, reading):
    folder.write({"a": text(0, 5), "b": text(5, 8)}, age=100)
    folder.run(**reading)
    folder.source = shutil.copytree(folder.source, folder.source.with_name("moved"), copy_function=shutil.copy)
    assert "fileIdentity=content" in folder.stop({"b": text(5, 10)}, **reading)
    folder.run(fileIdentity="content")
    assert (folder.run(**reading), folder.rows) == ("", rows(0, 10))


def test_a_file_that_is_being_written_again_waits(folder):
    folder.run({"f": text(0, 30)})
    assert "may still be written to" in folder.run({"f": text(0, 10)}, settle=3600)
    folder.run({"f": text(0, 40)}, settle=3600)
    assert "f has changed" in folder.stop({"f": text(40, 45)}, settle=3600)
    assert folder.rows == rows(0, 40)


@pytest.mark.parametrize("remedy", [{"skipCopies": "false"}, {"fileIdentity": "path"}])
def test_a_skipped_copy_is_stored_on_request_after_its_original_is_removed(folder, remedy):
    folder.run({"monday": "tea\n"})
    assert "skipCopies=false" in folder.run({"tuesday": "tea\n"}, skipCopies="true")
    assert "tuesday: it is a copy of monday" in folder.run()
    (folder.source / "monday").unlink()
    for options in remedy, remedy, {}:
        assert (folder.run(**options), folder.rows) == ("", ["tea", "tea"])


@pytest.mark.parametrize("kind", ["auto", "logs", "deliveries", "cumulative"])
def test_a_checkpoint_of_utf_16_without_a_byte_order_mark_continues_with_its_encoding(folder, kind):
    def wide(stop):
        return {"wide": text(0, stop).encode("utf-16-le")}

    folder.write(wide(5), age=100)
    folder.run(fileKind=kind, encoding="utf-16-le")  # release 0.7.0 wrote the same checkpoint without the option
    assert folder.run() == ""
    for choice in {}, {"changedFiles": "auto" if kind == "logs" else "store"}:
        assert "wide, line 1: the text contains NUL" in folder.stop(wide(8), **choice)
    folder.run({"marked": codecs.BOM_UTF8 + text(8, 9).encode()}, encoding="utf-16-le")
    assert sorted(folder.rows) == rows(0, 9)


def test_mixed_encodings_are_stored_by_one_run_for_each(folder):
    folder.write({"a": "Zürich\n".encode("cp1252"), "b": "Köln\n"})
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
def test_an_edited_or_replaced_file_stops_the_run(folder, size, end):
    old = rows(0, size)
    edits = [old[::-1], old[:2], ["new", *old], [*old[1:], "new"], ["other"]]
    edits += [[*old[:at], *new, *old[at + 1 :]] for at in (0, size // 2, size - 2, size - 1) for new in ([], ["fixed"])]
    edits += [["fixed", *old[1:-1], "total"], [*old[:-1], "fixed", "new"]] if size >= 10 else []
    folder.run({"f": "\n".join(old) + end})
    for age, lines in enumerate(edits, 1):
        folder.write({"f": "\n".join(lines) + end}, age)
        assert "changedFiles=store" in folder.stop(), lines
    folder.run(changedFiles="store")
    assert (folder.run(), folder.rows) == ("", old + edits[-1])


def test_a_replaced_file_is_left_out_on_request(folder):
    folder.run({"f": text(0, 5)})
    assert "changedFiles=skip" in folder.stop({"f": text(5, 11)})
    assert "f has changed" in folder.run(changedFiles="skip")
    assert "f has changed" in folder.run({"g": text(11, 12)})
    assert "changedFiles=skip" in folder.stop({"f": text(5, 10)})
    assert folder.rows == [*rows(0, 5), "row 11"]
    with pytest.raises(OptionError, match="auto, store, skip"):
        folder.run(changedFiles="yes")


@pytest.mark.parametrize(
    ("choice", "count"), [({"skipCopies": "true"}, 1), ({"changedFiles": "store", "skipCopies": "false"}, 2)]
)
def test_an_overwrite_with_equal_content_needs_a_choice(folder, choice, count):
    folder.write({"f": "tea\n"}, age=100)
    folder.run()
    assert "may still be written to" in folder.run({"f": "tea\n"}, settle=3600)
    assert "f was written again with the stored content, so it may be new or a copy" in folder.stop()
    folder.run(**choice)
    assert (folder.run(), folder.rows) == ("", ["tea"] * count)


def test_a_checkpoint_of_format_2_continues(folder, tmp_path):
    def old(record):
        lines = [google_crc32c.value(line) for line in files[record[3]].encode().splitlines()]
        return [*record[:7], lines[:3] + lines[-2:], *record[8:10]]

    folder.run(files := {"log": BANNER + text(0, 50), "cut": text(100, 130), "grows": text(130, 140)})
    folder.run({"log": BANNER + text(50, 100), "cut": text(100, 128)}, changedFiles="skip")
    for path in tmp_path.glob("state/ingest/*.json"):
        state = json.loads(path.read_text())
        path.write_text(json.dumps(state | {"format": 2, "files": {k: old(v) for k, v in state["files"].items()}}))
    assert "cut has changed" in folder.run({"grows": text(130, 150)})
    assert "may be new or a copy" in folder.stop({"part": text(130, 135)})
    (folder.source / "part").unlink()
    folder.run({"new": BANNER + text(50, 100)})
    assert sorted(row for row in folder.rows if row[0] != "#") == sorted(rows(0, 150))
