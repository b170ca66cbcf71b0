"""The option `fileKind`, and the faults of files that every kind must survive. Spark and the sink are stubs."""

import gzip
import hashlib
import io
import json
import os
import random
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("pyspark")

import pyarrow as pa
import pyarrow.parquet as pq

from bookkeeper.ingest import frames
from bookkeeper.ingest.kinds.deliveries import Deliveries
from bookkeeper.ingest.parsing import scanning, survey
from bookkeeper.ingest.parsing.scanning import Scanner
from bookkeeper.spark.errors import JobError, OptionError
from tests.support.ingest_folder import Folder, has_birth_times, rows, skip_syncs, text
from tests.support.log_writers import tick
from tests.support.scale import scaled

TRACE = "".join(f"\tat Worker.step{number}\n" for number in range(6))
KINDS = ["auto", "logs", "deliveries", "cumulative"]
ROTATING = [{"fileKind": "logs"}, {"fileIdentity": "content", "changedFiles": "store"}]
growing = pytest.mark.parametrize("kind", ["auto", "logs"])


@pytest.fixture
def folder(tmp_path, monkeypatch):
    skip_syncs(monkeypatch)
    return Folder(tmp_path)


@pytest.fixture
def logs(folder):
    return partial(folder.run, fileKind="logs")


@pytest.fixture
def surveyed(monkeypatch):
    """The names of the files that were read to recognise them."""
    names, original = [], Scanner.survey
    monkeypatch.setattr(
        Scanner, "survey", lambda self, file, *more: names.append(file.path) or original(self, file, *more)
    )
    return names


def packed(codec, content):
    return pa.compress(content.encode(), codec, asbytes=True)


def checkpoint_files(folder):
    return {path: json.loads(path.read_text()) for path in Path(folder.state).glob("ingest/*.json")}


# --- the option ---


def test_the_checkpoint_keeps_the_kind(folder):
    folder.run({"a": "tea\n"})
    assert {each["format"] for each in checkpoint_files(folder).values()} == {4}
    folder.run(fileKind="deliveries")
    assert checkpoint_files(folder)[Path(folder.state, "ingest/state.json")]["kind"] == "deliveries"
    folder.run({"b": "tea\n"})
    assert folder.rows == ["tea", "tea"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"fileKind": "log"}, "auto, logs, deliveries, cumulative"),
        ({"fileKind": "logs", "fileIdentity": "path"}, "fileIdentity does not apply"),
        ({"fileKind": "logs", "format": "parquet"}, "cannot read a part"),
        ({"fileKind": "logs", "format": "json", "mode": "PERMISSIVE"}, "Spark's own reader"),
        ({"changedFiles": "accept"}, "needs fileKind=cumulative"),
        ({"header": "true"}, "header does not apply to text; name the files' format"),
    ],
)
def test_options_that_contradict_the_kind_are_refused(folder, options, message):
    with pytest.raises(OptionError, match=message):
        folder.run({"a": "1\n"}, **options)


@pytest.mark.parametrize("kind", KINDS[1:])
def test_a_kind_continues_a_checkpoint_that_had_none(folder, kind):
    folder.run({"a": text(0, 5), "b": text(5, 10)})
    folder.run({"a": text(0, 5) + text(10, 12), "c": text(12, 15)}, fileKind=kind)
    assert (folder.run(), folder.rows) == ("", rows(0, 15))


@pytest.mark.parametrize("kind", KINDS)
def test_a_moved_source_is_not_stored_again(folder, kind):
    folder.run({"app.log.1": text(0, 5), "app.log": text(5, 10)}, fileKind=kind)
    copy = shutil.copy2 if kind in ("auto", "deliveries") else shutil.copy  # with a new path and time, it may be new
    folder.source = shutil.copytree(folder.source, folder.source.with_name("moved"), copy_function=copy)
    folder.run()
    assert (folder.run(), folder.rows) == ("", rows(0, 10))


@pytest.mark.parametrize("lose", ["file", "start"])
def test_a_rule_that_loses_rows_in_silence_stops_the_run(folder, monkeypatch, lose):
    def decide(rule, surveys):
        for each in surveys if lose == "start" else ():
            delivery = rule._deliver_whole(each)
            object.__setattr__(delivery, "start", survey.Mark(6, 2))

    monkeypatch.setattr(Deliveries, "_decide", decide)
    with pytest.raises(AssertionError, match="neither stored, nor repeats, nor reported"):
        folder.run({"a": text(0, 5)}, fileKind="deliveries")
    assert folder.rows == []


# --- with and without the option ---


def test_a_log_that_repeats_the_last_lines_of_its_predecessor_is_read(folder, logs):
    run = partial(logs, pattern="app.log")
    run({"app.log": text(0, 50) + TRACE})
    folder.rename("app.log", "app-2025-03-01.log")
    run({"app.log": text(50, 52) + TRACE + text(52, 60)})
    run({"app.log": text(60, 70) + TRACE})
    assert [row for row in folder.rows if row[0] != "\t"] == rows(0, 70)


@pytest.mark.parametrize("rotated", ["app.log.1", "app.log-20250301", "app-2025-03-01.log"])
@pytest.mark.parametrize("pattern", ["", "app.log"])
def test_without_a_kind_a_rotation_stops_the_run_until_the_kind_is_set(folder, logs, rotated, pattern):
    folder.run({"app.log": text(0, 5)}, pattern=pattern)
    assert "fileKind=logs" in folder.stop({rotated: text(0, 10), "app.log": text(10, 12)}, pattern=pattern)
    logs(pattern=pattern)
    assert folder.rows == rows(0, 12)


@pytest.mark.parametrize("kind", KINDS)
def test_a_symbolic_link_beside_its_file_adds_no_rows(folder, kind):
    (folder.source / "current.log").symlink_to("day-1.log")
    assert "current.log: it is a link to day-1.log" in folder.run({"day-1.log": text(0, 5)}, fileKind=kind)
    folder.run({"day-1.log": text(0, 8)})
    assert folder.rows == rows(0, 8)


@pytest.mark.parametrize(("kind", "copies"), [("auto", 1), ("logs", 1), ("deliveries", 2)])
def test_a_hard_link_is_new_data_only_as_a_delivery(folder, kind, copies):
    folder.write({"a": "tea\n"})
    (folder.source / "b").hardlink_to(folder.source / "a")
    folder.run(fileKind=kind)
    assert folder.rows == ["tea"] * copies


@growing
@pytest.mark.parametrize("step", [0, 10])
def test_numbered_rotations_enter_oldest_first(folder, kind, step):
    folder.write({"app.log.10": text(0, 1), "app.log.2": text(1, 2), "app.log.1": text(2, 3), "app.log": text(3, 4)})
    for at, name in enumerate(["app.log.10", "app.log.2", "app.log.1", "app.log"]):
        os.utime(folder.source / name, (1000 + at * step,) * 2)
    folder.run(fileKind=kind)
    assert folder.rows == rows(0, 4)


def test_numbered_parts_keep_their_natural_order(folder):
    folder.write({"part.1": text(0, 1)})
    folder.write({"part.2": text(1, 2)}, age=100)
    folder.run()
    assert folder.rows == rows(0, 2)


@growing
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize(("format", "header"), [("text", ""), ("csv", "name\n")])
def test_leading_zeros_are_skipped_and_reported(folder, monkeypatch, kind, pack, format, header):
    monkeypatch.setattr(scanning, "CHUNK_BYTES", 1000)
    run = partial(folder.run, fileKind=kind, format=format, **({"header": "true"} if header else {}))
    run({"app.log": pack(bytes(2500))})
    assert "skipped 2,500 zero bytes" in run({"app.log": pack(bytes(2500) + (header + text(0, 5)).encode())})
    run({"app.log": pack(bytes(2500) + (header + text(0, 9)).encode())})
    assert folder.rows == rows(0, 9)


@pytest.mark.parametrize("reading", ROTATING)
@pytest.mark.parametrize(("codec", "suffix"), [("zstd", "zst"), ("lz4", "lz4"), ("gzip", "gz")])
def test_a_compressed_rotation_stores_only_its_new_lines(folder, reading, codec, suffix):
    folder.run({"app.log": text(0, 50)}, **reading)
    archive = packed(codec, text(0, 52)) + packed(codec, text(52, 55))
    folder.run({f"app.log.1.{suffix}": archive, "app.log": text(55, 60)}, **reading)
    assert folder.rows == rows(0, 60)


@pytest.mark.parametrize("codec", ["zstd", "lz4"])
def test_truncated_compression_is_refused(folder, codec):
    with pytest.raises(JobError, match=f"a: the {codec} data is truncated"):
        folder.run({"a": packed(codec, text(0, 500))[:-9]})


@pytest.mark.parametrize("reading", ROTATING)
def test_digests_of_format_3_that_covered_zeros_or_compressed_bytes_are_recognised(folder, reading):
    files = {"app.log.1.zst": packed("zstd", text(0, 5)), "app.log": bytes(30) + text(5, 10).encode()}
    folder.run(files)
    for path, state in checkpoint_files(folder).items():
        for record in state["files"].values():
            content = files[record[3]]
            record[5:7] = hashlib.sha256(b"[]" + content).hexdigest()[:32], len(content)
            record[7], record[10] = (None, "") if "zst" in record[3] else ([1, *record[7][1:]], "0001" + record[10][4:])
            del record[13:]
        path.write_text(json.dumps({key: value for key, value in state.items() if key != "kind"} | {"format": 3}))
    folder.rename("app.log.1.zst", "app.log.2.zst")
    folder.run({"app.log.1": files["app.log"] + text(10, 12).encode(), "app.log": text(12, 15)}, **reading)
    assert folder.rows == rows(0, 15)
    assert 4 in {each["format"] for each in checkpoint_files(folder).values()}


# --- logs ---


def test_a_year_of_rotations_is_stored_in_order_and_not_read_again(folder, logs, surveyed, monkeypatch):
    monkeypatch.setattr(frames, "MAX_TASK_FILES", 1000)
    for day in range(365):
        folder.write({f"app.log.{365 - day}.gz": gzip.compress(f"started\n{text(day, day + 1)}".encode())}, 400 - day)
    logs({"app.log": "started\n"})
    for age in range(365, 0, -1):
        folder.rename(f"app.log.{age}.gz", f"app.log.{age + 1}.gz")
    folder.rename("app.log", "app.log.1")
    surveyed.clear()
    assert logs({"app.log.1": "started\n" + text(365, 366), "app.log": "started\n"}) == ""
    assert folder.rows == [line for row in rows(0, 366) for line in ("started", row)] + ["started"]
    assert surveyed == ["app.log.1", "app.log"]


@pytest.mark.parametrize("rotated", ["app.log.old", "yesterday", "old/app.log.1"])
def test_a_log_is_finished_under_a_name_outside_the_source(folder, logs, rotated):
    folder.write({"old/app.log.2": "before the first run\n"}, age=100)
    logs({"app.log": text(0, 5)}, pattern="app.log")
    folder.rename("app.log", rotated)
    assert logs({rotated: text(0, 8)}, pattern="app.log") == ""
    assert logs({"app.log": text(8, 10)}, pattern="app.log") == ""
    assert folder.rows == rows(0, 10)


def test_another_log_with_a_similar_name_stays_outside_the_source(folder, logs):
    logs({"app.log": text(0, 5)}, pattern="app.log")
    assert "skipped app-2.log: " in logs(
        {"app-2.log": "other\n", "host/app.log": "x\n", "host/app.log.1": "y\n"}, pattern="app.log"
    )
    folder.rename("app.log", "app.log.1")
    logs({"app.log": text(5, 8)}, pattern="app.log")
    assert folder.rows == rows(0, 8)


def test_a_log_that_the_source_no_longer_selects_is_left_alone(folder, logs):
    logs({"app.log": text(0, 2), "web.log": text(2, 4)})
    assert logs({"web.log": text(2, 6)}, pattern="app.log") == ""
    assert folder.rows == rows(0, 4)
    assert (logs(), folder.rows) == ("", rows(0, 6))


def test_logs_that_differ_by_a_number_grow_independently(folder, logs):
    names = ["worker.log", "worker-1.log", "worker-2.log"]
    for lines in range(1, 4):
        logs(dict.fromkeys(names, "ping\n" * lines), cleanSource="delete", settleTime="0")
    assert (folder.rows, folder.names) == (["ping"] * 9, sorted(names))


def test_a_link_is_followed_to_each_new_file(folder, logs):
    for day in range(3):
        (folder.source / "current").unlink(missing_ok=True)
        (folder.source / "current").symlink_to(f"days/{day}.log")
        logs({f"days/{day}.log": text(10 * day, 10 * day + 5)}, pattern="current", cleanSource="delete", settleTime="0")
        folder.write({f"days/{day}.log": text(10 * day, 10 * day + 10)}, age=1)
    assert folder.rows == rows(0, 25)


def test_a_reused_inode_does_not_hide_a_new_log(folder, logs):
    logs({"app.log": text(0, 5)})
    assert "app.log was rotated or truncated, and its earlier file was not found" in logs({"app.log": text(5, 20)})
    assert (logs(), folder.rows) == ("", rows(0, 20))


def test_a_log_that_equals_a_deleted_one_is_new(folder, logs):
    folder.write({"app.log": "started\n"}, age=100)
    logs()
    (folder.source / "app.log").unlink()
    logs()
    logs({"app.log": "started\n"})
    assert folder.rows == ["started"] * 2


def test_a_rotation_that_may_be_a_deleted_one_or_its_successor_is_reported(folder, logs):
    folder.write({"app.log.1": "ping\n", "app.log": ""}, age=100)
    logs()
    folder.write({"app.log.2.gz": gzip.compress(b"ping\nping\n")})
    (folder.source / "app.log.1").unlink()
    assert "app.log.2.gz starts with all 5 bytes stored from app.log.1" in logs()
    assert folder.rows == ["ping"] * 2


@pytest.fixture
def disk(folder):
    """Append to or overwrite a file with the file system's own times, and wait until they have advanced."""

    def write(name, content, mode="a"):
        with (folder.source / name).open(mode) as file:
            file.write(content)
        tick(folder.source.parent)

    if not has_birth_times(folder.source):
        pytest.skip("the file system has no birth times")
    return write


@pytest.mark.parametrize("rotations", [0, 1])
def test_a_deleted_log_is_told_from_a_successor_with_the_same_start(folder, logs, disk, rotations):
    disk("app.log", "started\n")
    logs()
    (folder.source / "app.log").unlink()
    disk("app.log", "started\nevent\n")
    for _ in range(rotations):
        folder.rename("app.log", "app.log.1")
    assert "its earlier file was not found" in logs()
    assert folder.rows == ["started", "started", "event"]


@pytest.mark.parametrize("rotated", ["", "other\n"])
def test_a_truncated_log_does_not_continue_past_a_newer_rotation(folder, logs, disk, rotated):
    disk("app.log", "ping\n")
    logs()
    disk("app.log.1", rotated)
    disk("app.log", "ping\nping\n", "w")
    assert "its earlier file was not found" in logs()
    assert folder.rows == ["ping", *rotated.split(), "ping", "ping"]


@pytest.mark.parametrize("older_rotation", [False, True])
def test_a_copied_log_is_in_doubt_unless_an_older_rotation_remains(folder, logs, disk, older_rotation):
    disk("app.log.1", "old\n" * older_rotation)
    disk("app.log", "ping\n")
    logs()
    folder.rename("app.log.1", "app.log.2" if older_rotation else "../deleted")
    disk("app.log.1", "ping\npong\n")
    disk("app.log", "next\n", "w")
    with pytest.raises(JobError, match="driver died"):
        logs(fail="after storing")
    assert any("app.log.1 starts with all 5 bytes" in each for each in folder.logged) != older_rotation
    assert (logs(), folder.rows[-3:], folder.rows.count("ping")) == ("", ["ping", "pong", "next"], 1)


def test_a_renamed_log_with_only_a_long_banner_is_no_copy(folder, logs, disk):
    disk("app.log", text(0, 200))
    folder.rename("app.log", "app.log.1")
    disk("app.log", text(0, 201))
    assert (logs(), folder.rows) == ("", rows(0, 200) + rows(0, 201))


def test_a_mirrored_log_continues_although_each_transfer_replaces_it(folder, logs, disk):
    for count in 1, 2, 3:
        disk("../transfer", "ping\n" * count)
        os.utime(folder.source / "../transfer", (count, count))
        folder.rename("../transfer", "app.log")
        assert (logs(), folder.rows) == ("", ["ping"] * count)


def test_a_rotation_that_equals_its_untouched_log_waits_for_the_next_line(folder, logs):
    folder.write({"app.log": "started\n"}, age=100)
    folder.write({"app.log.1": "started\n"}, age=50)
    assert ("app.log.1: it is a copy of app.log" in logs(), folder.rows) == (True, ["started"])
    assert "skipCopies=false" in folder.stop({"app.log": "started\nevent\n"})
    logs(skipCopies="false")
    assert folder.rows == ["started", "started", "event"]


def test_skip_copies_false_waits_for_the_truncation_of_a_log_that_was_just_copied(folder, logs):
    folder.write({"app.log": text(0, 200)}, age=100)
    logs()
    folder.write({"app.log.1": text(0, 200)}, age=1)
    logs({"app.log": text(0, 210)}, skipCopies="false")
    folder.write({"app.log.1": text(0, 210)})
    logs({"app.log": text(210, 220)}, skipCopies="false")
    assert folder.rows == rows(0, 220)


def move_to_another_disk(folder):
    """Give all files new inodes and birth times, the live log last, and keep their modification times."""
    old = folder.source.rename(folder.source.with_name("old"))
    folder.source.mkdir()
    for path in sorted(old.iterdir(), reverse=True):
        tick(old.parent)
        shutil.copy2(path, folder.source)


def write_copy(folder, name, content):
    folder.write({name: gzip.compress(content.encode()) if name.endswith(".gz") else content}, age=50)


@pytest.mark.parametrize("name", ["app.log.1", "app.log.1.gz"])
@pytest.mark.parametrize("end", [200, 300])
def test_a_known_copy_stays_one_after_its_directory_is_moved(folder, logs, name, end):
    folder.write({"app.log": text(0, 200)}, age=100)
    write_copy(folder, name, text(0, 200))
    logs()
    move_to_another_disk(folder)
    for stop in end, 400:
        assert f"{name}: it is a copy of app.log" in logs({"app.log": text(0, stop)} if stop > 200 else {})
        assert folder.rows == rows(0, stop)


@pytest.mark.parametrize("name", ["app.log.1", "app.log.1.gz"])
@pytest.mark.parametrize("stored_before", [False, True])
@pytest.mark.parametrize("skip", [False, True])
def test_an_unknown_copy_that_was_moved_needs_a_choice(folder, logs, name, stored_before, skip):
    if not has_birth_times(folder.source):
        pytest.skip("the file system has no birth times")
    folder.write({"app.log": text(0, 200)}, age=100)
    if stored_before:
        logs()
    write_copy(folder, name, text(0, 200))
    move_to_another_disk(folder)
    assert "set skipCopies=true" in folder.stop({"app.log": text(0, 300)}, fileKind="logs")
    logs(skipCopies=skip)
    assert folder.rows == ([] if skip else rows(0, 200)) + rows(0, 300)


def test_the_birth_of_a_mirrored_log_says_nothing_after_it_has_grown_in_place(folder, logs):
    folder.write({"app.log": text(0, 200)}, age=100)
    logs()
    write_copy(folder, "app.log.1.gz", text(0, 200))
    logs({"app.log": text(0, 300)})
    assert folder.rows == rows(0, 300)


def test_lines_between_the_copy_and_the_truncation_are_stored_once(folder, logs):
    folder.write({"app.log": text(0, 200)}, age=100)
    logs()
    assert "app.log.1: it is a copy of app.log" in logs({"app.log.1": text(0, 190) + "ro"})
    folder.write({"app.log.1": text(0, 210)}, age=50)
    logs({"app.log": text(0, 220)})
    assert "not found" not in logs({"app.log": text(220, 230)})
    assert folder.rows == rows(0, 230)


@pytest.mark.parametrize(("skip", "stored"), [(False, rows(0, 5) + rows(0, 8)), (True, rows(0, 8))])
def test_a_short_log_that_starts_with_its_rotation_needs_a_choice(folder, logs, skip, stored):
    folder.write({"app.log": text(0, 5)}, age=100)
    logs()
    folder.write({"app.log.1": text(0, 5)}, age=50)
    assert "set skipCopies=true" in folder.stop({"app.log": text(0, 8)})
    logs(skipCopies=skip)
    assert folder.rows == stored


def test_a_rotation_is_read_once_while_it_is_being_compressed(folder, logs):
    folder.write({"app-1.log": text(0, 50), "app.log": text(50, 60)}, age=100)
    archive = gzip.compress(text(0, 50).encode())
    for part in archive[:40], archive:
        assert "being compressed" in logs({"app-1.log.gz": part})
    (folder.source / "app-1.log").unlink()
    assert (logs(), folder.rows) == ("", rows(0, 60))


def test_logs_that_are_uploaded_again_with_new_times_are_recognised(folder, logs):
    folder.write({"app.log.1": text(0, 200)}, age=200)
    folder.write({"app.log": text(200, 400)}, age=100)
    logs()
    for age, (name, content) in enumerate(
        {"app.log.2": text(0, 200), "app.log.1": text(200, 450), "app.log": text(450, 460)}.items()
    ):
        folder.write({name: content}, age)
    assert (logs(), folder.rows) == ("", rows(0, 460))


def test_a_rotation_between_listing_and_reading_is_noticed(folder, logs, monkeypatch):
    original = Scanner.survey

    def rotate_first(*arguments):
        monkeypatch.setattr(Scanner, "survey", original)
        folder.rename("app.log", "app.log.1")
        folder.write({"app.log": text(8, 20)})
        return original(*arguments)

    logs({"app.log": text(0, 5)})
    monkeypatch.setattr(Scanner, "survey", rotate_first)
    assert (logs({"app.log": text(0, 8)}), folder.rows) == ("", rows(0, 20))


@pytest.mark.parametrize(("pattern", "left"), [("", ["app.log"]), ("*.log", ["app.log", "app.log.1"])])
def test_clean_source_spares_live_logs_and_files_outside_the_source(folder, logs, pattern, left):
    run = partial(logs, pattern=pattern, cleanSource="delete")
    folder.write({"app.log": text(0, 5)}, age=900)
    run()
    folder.rename("app.log", "app.log.1")
    folder.write({"app.log.1": text(0, 8)}, age=800)
    run()
    assert folder.names == ["app.log.1"]  # its writer has not started the next log yet
    folder.write({"app.log": text(8, 10)}, age=700)
    assert (run(), run(), folder.names, folder.rows) == ("", "", left, rows(0, 10))


def test_a_rotation_in_a_partition_directory_is_finished(folder, logs):
    logs({"host=01/app.log": text(0, 5)}, pathGlobFilter="*.log")
    folder.rename("host=01/app.log", "host=01/app.log.1")
    logs({"host=01/app.log.1": text(0, 8)}, pathGlobFilter="*.log")
    assert folder.rows == rows(0, 8)


# --- deliveries ---


def test_every_new_path_is_a_new_delivery(folder):
    for day, sold in enumerate(["tea\n", "tea\n", "tea\ncake\n", "tea\n"]):
        assert folder.run({f"{day}.txt": sold}, fileKind="deliveries") == ""
    folder.rename("0.txt", "4.txt")
    folder.run()
    assert folder.rows == ["tea", "tea", "tea", "cake", "tea", "tea"]


def test_a_delivery_that_changes_stops_the_run(folder):
    folder.write({"a": text(0, 5)}, age=100)
    folder.run(fileKind="deliveries")
    assert "a was written again" in folder.run({"a": text(0, 5)})
    assert "a was stored before it was complete" in folder.run({"a": text(0, 8)})
    assert "a has changed" in folder.stop({"a": text(8, 10)})
    assert "a has changed" in folder.run(changedFiles="skip")
    assert ("a has changed" in folder.run(), folder.rows) == (True, rows(0, 8))
    folder.run(changedFiles="store")
    assert (folder.run(), folder.rows) == ("", rows(0, 10))


def test_a_delivery_waits_until_it_has_settled_and_cleaning_frees_its_path(folder):
    run = partial(folder.run, fileKind="deliveries", cleanSource="delete")
    assert ("may still be written" in run({"a": text(0, 2)}, settleTime="1h"), folder.rows) == (True, [])
    run({"a": text(0, 5)})
    run({"a": text(5, 8)})
    assert (folder.rows, folder.names) == (rows(0, 8), [])


@pytest.mark.parametrize("kind", ["auto", "deliveries"])
@pytest.mark.parametrize("reuse", [{"cleanSource": "delete"}, {"changedFiles": "store"}])
@pytest.mark.parametrize(("skip", "count"), [(False, 2), (True, 1)])
def test_the_same_content_under_a_name_that_is_used_again_needs_a_choice(folder, kind, reuse, skip, count):
    folder.write({"sales": "tea\n"}, age=200)
    folder.run(fileKind=kind, **reuse)
    folder.write({"sales": "tea\n"}, age=100)
    assert "skipCopies=false to store it" in folder.stop(**reuse)
    assert folder.names == ["sales"]
    folder.run(skipCopies=skip, **reuse)
    assert (folder.run(**reuse), folder.rows) == ("", ["tea"] * count)


@pytest.mark.parametrize("kind", ["auto", "deliveries"])
def test_a_file_that_had_only_its_header_is_read_once_it_has_rows(folder, kind):
    for content in "item\n", "item\ntea\n":
        assert folder.run({"sales": content}, format="csv", header="true", fileKind=kind) == ""
    assert folder.rows == ["tea"]


# --- cumulative exports ---


def export(count, first="9.99"):
    return f"day,price\n0,{first}\n" + "".join(f"{day},1.25\n" for day in range(1, count))


@pytest.mark.parametrize("names", [["p.csv"] * 3, ["jan.csv", "feb.csv", "mar.csv"]])
def test_a_correction_stops_the_run_until_it_is_accepted(folder, names):
    run = partial(folder.run, format="csv", header="true", fileKind="cumulative")
    run({names[0]: export(40)})
    assert "changedFiles=accept" in folder.stop({names[1]: export(45, "9.90")}, format="csv", header="true")
    assert "has changed" in run(changedFiles="skip")
    assert "lacks 1 stored rows" in run(changedFiles="accept")
    assert run({names[2]: export(50, "9.90")}) == ""
    lines = export(50).splitlines()
    assert folder.rows == [*lines[1:41], "0,9.90", *lines[41:]]
    assert len(list(Path(folder.state).glob("ingest/rows-*"))) == 1


def test_a_file_that_was_reported_as_changed_without_a_kind_can_be_continued(folder):
    run = partial(folder.run, format="csv", header="true")
    run({"p.csv": export(40)})
    assert "p.csv has changed" in run({"p.csv": export(45, "9.90")}, changedFiles="skip")
    assert "changedFiles=accept" in folder.stop(format="csv", header="true", fileKind="cumulative")
    assert "first 40 rows count as stored" in run(fileKind="cumulative", changedFiles="accept")
    run({"p.csv": export(50, "9.90")})
    assert folder.rows == export(50).splitlines()[1:]


def test_an_earlier_or_half_written_version_stores_nothing(folder):
    folder.run({"a": text(0, 10)}, fileKind="cumulative")
    assert "a lacks 7 stored rows" in folder.run({"a": text(0, 3)})
    assert "may still be written" in folder.run({"a": text(0, 10) + "ro"})
    assert "late lacks 4 stored rows" in folder.run({"a": text(0, 12), "late": text(0, 8)})
    assert (folder.run(), folder.rows) == ("", rows(0, 12))


def test_json_arrays_and_parquet_files_can_be_cumulative(tmp_path):
    def parquet(ids):
        pq.write_table(
            pa.table({"id": ids, "at": pa.array(ids, pa.timestamp("s"))}), data := io.BytesIO(), row_group_size=2
        )
        return data.getvalue()

    for format, encode in ("json", lambda ids: json.dumps([{"id": each} for each in ids])), ("parquet", parquet):
        (tmp_path / format).mkdir()
        folder = Folder(tmp_path / format)
        for ids in [1, 2, 2], [3, 1, 2, 2, 2, 4]:
            assert folder.run({"f": encode(ids)}, format=format, fileKind="cumulative") == ""
        assert [(json.loads(row) if format == "json" else row)["id"] for row in folder.rows] == [1, 2, 2, 3, 2, 4]


def test_damaged_row_hashes_are_refused(folder):
    folder.run({"a": text(0, 5)}, fileKind="cumulative")
    (path,) = Path(folder.state).glob("ingest/rows-*")
    path.write_bytes(path.read_bytes()[8:])
    with pytest.raises(JobError, match="is damaged"):
        folder.run({"a": text(0, 8)})


@pytest.mark.parametrize("seed", range(scaled(30, 500)))
def test_corrected_exports_store_each_row_once_through_crashes(folder, seed):
    rng, exports, expected = random.Random(seed), {"a": [], "b": []}, []
    overwrites = rng.random() < 0.5
    options = {"fileKind": "cumulative", "changedFiles": "accept", "maxFilesPerTrigger": rng.choice(["1", "9"])}
    for day in range(8):
        for name, lines in exports.items():
            added = [f"{name} {day} {number}" for number in range(rng.choice([0, 1, 3]) if day else 9)]
            if added and day and rng.random() < 0.4:
                del lines[rng.choice([at for at, line in enumerate(lines) if line != f"{name} again"])]
            added += [f"{name} again"] * rng.choice([0, 0, 1])
            at = rng.choice([0, len(lines), len(lines), len(lines) // 2])
            lines[at:at], expected = added, expected + added
            folder.write({name if overwrites else f"{name}-{day}": "".join(f"{line}\n" for line in lines)}, 100 - day)
        if overwrites or day == 7 or rng.random() < 0.4:
            with suppress(JobError):
                folder.run(fail=rng.choice([False, True, "after storing"]), **options)
            folder.run(**options)
            assert sorted(folder.rows) == sorted(expected)
    assert folder.run() == ""
