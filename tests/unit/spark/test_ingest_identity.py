"""Which rows of a source are new after files were moved, rotated, extended or delivered again."""

import json
import os

import pytest

pytest.importorskip("pyspark")

from bookkeeper.ingest import checkpoint as checkpoints
from bookkeeper.ingest.files.listing import Listing
from bookkeeper.ingest.kinds.rule import upgraded
from bookkeeper.ingest.kinds.unstated import UnstatedFiles
from bookkeeper.ingest.parsing import scanning, survey
from bookkeeper.ingest.parsing.scanning import LINE, PROBLEM, TEXT, Scanner
from bookkeeper.ingest.reader_options import ReaderOptions
from bookkeeper.spark.errors import JobError
from bookkeeper.streams.formats.sink_marker import Marker
from tests.support.file_events import BY_CONTENT, Source
from tests.support.scale import scaled


class Job:
    """Ingest without Spark, into a list."""

    def __init__(self, root):
        self.root, self.markers, self.rows = root, {}, []

    def write(self, name, text):
        path = self.root / "in" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
        return path

    def run(self, files=(), format="text", *, unsettled=False, crash=False, **given):
        """Return the text of the rows that this run stores."""
        for name, text in dict(files).items():
            self.write(name, text)
        options, before = ReaderOptions(format, given), len(self.rows)
        checkpoint, scanner = checkpoints.Checkpoint(str(self.root / "state"), self.markers.get), Scanner(options)
        with checkpoint.locked():
            checkpoint.load("s", "job", bool)
            checkpoint.save()
            listing = Listing(str(self.root / "in"), options, "/state")
            for _ in range(2):
                inventory = UnstatedFiles(checkpoint.state.files, listing, scanner, lambda *_: unsettled)
                self.surveyed = inventory.unrecognised
                surveys = [scanner.survey(file, inventory.probes(), inventory.lengths(file)) for file in self.surveyed]
                if not (records := upgraded(checkpoint.state.files, surveys, name_only=False)):
                    break
                checkpoint.note(records)
            scanner = scanner.with_dialect(surveys)
            self.found = inventory.classify(surveys)
            checkpoint.note(self.found.notes)
            for each in self.found.deliveries:
                parts = each.survey.parts(each.start, each.end)
                schema = scanner.inspect(parts).schema({}, {}, json=False, typed=False)
                batch = checkpoint.begin({each.id: each.known} | each.copies)
                self.rows += [row for rows in scanner.scan(parts, schema, print) for row in rows.to_pylist()]
                self.markers["job"] = Marker(batch.epoch, "run", fingerprint=batch.token)
                if crash:
                    break
                checkpoint.commit(batch)
        assert not any(row[PROBLEM] for row in self.rows)
        return [row[TEXT].decode() for row in self.rows[before:]]


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


def test_random_file_events_store_each_row_once(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "COMPACT_EVERY", 5)
    monkeypatch.setattr(survey, "TAIL_BYTES", 0)
    monkeypatch.setattr(checkpoints, "sync_file", lambda *_: None)
    monkeypatch.setattr(checkpoints, "publish", lambda files, *names: files.move(*names))
    for seed in range(scaled(12, 600)):
        source = Source(tmp_path / str(seed) / "start", seed)
        monkeypatch.setattr(scanning, "CHUNK_BYTES", source.rng.choice([7, 40, 1 << 20]))
        monkeypatch.setattr(survey, "CUT_BYTES", source.rng.choice([1, 1 << 20]))
        job = Job(source.root)
        for _ in range(8):
            for _ in range(source.rng.randint(1, 4)):
                source.step()
            job.root = source.root
            for crash in [True, False] if source.rng.random() < 0.3 else [False]:
                job.run(format="csv", header=True, crash=crash, **BY_CONTENT)
            source.ingested()
            stored = sorted(
                ({key: row[key] for key in ("id", "note")} for row in job.rows), key=lambda row: int(row["id"])
            )
            assert (stored, job.found.changed) == (source.rows, []), f"{seed}: {source.history}"
        assert (job.run(format="csv", header=True), job.surveyed) == ([], []), seed


def test_the_rest_of_a_rotated_log_precedes_its_successor(job):
    job.run({"app.log": "one\n"})
    assert job.run({"app.log.1": "one\ntwo\n", "app.log": "three\n"}, **BY_CONTENT) == ["two", "three"]
    assert [row[LINE] for row in job.rows] == [1, 2, 1]
    assert not job.found.warnings


@pytest.mark.parametrize(
    ("first", "more"), [("a\nb", "\nc"), ("a\r\nb\r", "\nc\r\n"), ("a\rb", "\r\nc"), ("a\nb\r", "c")]
)
def test_a_line_end_may_arrive_later(job, first, more):
    assert job.run({"log": first}) + job.run({"log": first + more}) == ["a", "b", "c"]
    assert not job.found.warnings


def test_an_incomplete_line_is_held_back_or_reported(job):
    assert job.run({"log": "one\ntw"}, unsettled=True) == ["one"]
    assert list(job.found.skipped) == [f"{job.root}/in/log from line 2"]
    assert job.run({"log": "one\ntwo\nthr"}, unsettled=True) == ["two"]
    assert job.run() == ["thr"]
    assert job.run({"log": "one\ntwo\nthree\n"}) == ["three"]
    assert "line 3 was stored before it was complete" in job.found.warnings[0]


@pytest.mark.parametrize(
    ("format", "start", "rest", "rows"),
    [("json", '[{"a":1},\n', '{"a":2}]', ['{"a":1}', '{"a":2}']), ("csv", '1,"x\n', 'y"\n', ['1,"x\ny"'])],
)
def test_a_file_that_is_being_written_waits(job, format, start, rest, rows):
    assert job.run({"f": start}, format, unsettled=True) == []
    assert job.run({"f": start + rest}, format) == rows


def test_an_extended_json_array_is_not_stored_again(job):
    job.run({"f": '[{"a":1}]'}, "json")
    with pytest.raises(JobError, match="f has changed"):
        job.run({"f": '[{"a":1},{"a":2}]'}, "json")


def test_a_file_that_is_replaced_after_its_survey_is_refused(job):
    path, options = job.write("f", "a\n"), ReaderOptions("text", {})
    found = Scanner(options).survey(*Listing(str(path), options, "/state").files)
    schema, parts = scanning.pa.schema([]), found.parts(found.start, found.whole.end)
    path.write_text("a\nb\n")
    assert [batch[TEXT].to_pylist() for batch in Scanner(options).scan(parts, schema, print)] == [[b"a"]]
    path.write_text("b\n")
    with pytest.raises(JobError, match="changed during the ingest"):
        list(Scanner(options).scan(parts, schema, print))


@pytest.mark.parametrize("sizes", [True, False])
@pytest.mark.parametrize("folder", ["in", "elsewhere"])
def test_a_checkpoint_of_the_first_format_learns_the_content(job, sizes, folder):
    files = {}
    for time, name in enumerate(["kept", "app.log", "edited"], 1):
        os.utime(job.write(name, f"{name}\n"), (time, time))
        files[f"{job.root}/{folder if name != 'edited' else 'in'}/{name}"] = [
            len(name) + 1 if sizes else None,
            1000 * time,
        ]
    state = {"format": 1, "sink": "job", "stream": "s", "epoch": 0, "token": "t", "files": files, "columns": ""}
    (job.root / "state/ingest").mkdir(parents=True)
    (job.root / "state/ingest/state.json").write_text(json.dumps(state))
    job.markers["job"] = Marker(0, "run", fingerprint="t")
    with pytest.raises(JobError, match="edited has changed"):
        job.run({"edited": "other\n", "new": "new\n"})
    assert job.run(changedFiles="skip") == ["new"]
    assert job.run({"kept": "kept\nmore\n"}) == ["more"]
    assert job.run({"app.log.1": "app.log\n"}, skipCopies=True) == []
