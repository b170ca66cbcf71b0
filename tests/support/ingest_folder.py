"""Runs ingest on real files and checkpoints, with a list in place of Spark and the sink."""

import os
import subprocess
import time
from dataclasses import replace
from types import SimpleNamespace

import pyarrow as pa
import pytest

from bookkeeper.ingest import checkpoint as checkpoints
from bookkeeper.ingest.job import IngestPlan, Run
from bookkeeper.ingest.parsing.scanning import FILE, TEXT
from bookkeeper.spark.errors import JobError
from bookkeeper.streams.formats.sink_marker import Marker

SPARK = SimpleNamespace(conf={}, sparkContext=SimpleNamespace(defaultParallelism=1))


def rows(start, stop):
    return [f"row {number}" for number in range(start, stop)]


def text(start, stop):
    return "".join(f"{row}\n" for row in rows(start, stop))


def skip_syncs(monkeypatch):
    """Make checkpoints cheap, and compact them often."""
    monkeypatch.setattr(checkpoints, "COMPACT_EVERY", 3)
    monkeypatch.setattr(checkpoints, "sync_file", lambda *_: None)
    monkeypatch.setattr(checkpoints, "publish", lambda files, *names: files.move(*names))


def has_birth_times(directory):
    return subprocess.run(["stat", "-c", "%W", directory], capture_output=True, check=False).stdout.strip() not in b"0"


class ListRun(Run):
    """Stores the text of all new rows in the list of a `Folder`."""

    def __init__(self, folder, plan, settle, fail):
        self._folder, self._fail = folder, fail
        super().__init__(SPARK, plan, settle)

    def batches(self, checkpoint):
        scanner, size = replace(self._classify(checkpoint), keep_text=True), self._options.batch_files
        self._frames = SimpleNamespace(schema=pa.schema([]), warnings=[])
        for at in range(0, len(self._found.deliveries), size):
            files = self._found.deliveries[at : at + size]
            parts = [part for each in files for part in each.parts]
            schema = scanner.inspect(parts).schema({}, {}, json=False, typed=False)
            found = [row for batch in scanner.scan(parts, schema, print) for row in batch.to_pylist()]
            yield files, found, checkpoints.Decisions()

    def _log(self, notice):
        self._folder.logged.append(notice)

    def schema_change(self, rows):
        return SimpleNamespace(descriptions=[])

    def _write(self, rows, change, identity, files=()):
        if self._fail is True:
            raise JobError("the batch failed")
        self._folder.rows += [row[TEXT].decode() if row[TEXT] is not None else row for row in rows]
        self._folder.origins += [row[FILE] for row in rows]
        self._folder.marker = Marker(int(identity["epoch"]), "run", fingerprint=identity["fingerprint"])
        if self._fail == "after storing":
            raise JobError("the driver died")
        return len(rows), 0

    def _marker(self, sink):
        return self._folder.marker

    def _call(self, action):
        return None


class Folder:
    """A source directory with its checkpoint. `rows` has the stored rows, and `origins` the file of each.
    `logged` has the notices that were logged before a run changed anything."""

    def __init__(self, root):
        self.source, self.state, self.rows, self.marker = root / "in", str(root / "state"), [], None
        self.origins, self.logged, self.report = [], [], None
        self.source.mkdir()

    @property
    def names(self):
        return sorted(path.name for path in self.source.iterdir())

    def write(self, files, age=0):
        for name, content in files.items():
            (self.source / name).parent.mkdir(exist_ok=True)
            (self.source / name).write_bytes(content if isinstance(content, bytes) else content.encode())
            os.utime(self.source / name, (time.time() - age,) * 2)

    def rename(self, name, new):
        (self.source / name).rename(self.source / new)

    def run(self, files=(), *, pattern="", format="text", settle=0, fail=False, **reading):
        """Return the notices, with file names relative to the source.

        `fail` is True to fail the first batch, or "after storing" to stop between its write and its checkpoint.
        """
        self.write(dict(files))
        source = str(self.source / pattern)
        plan = IngestPlan("distributedlog://localhost/x", "s", source, format, self.state, reading=reading)
        run, checkpoint = ListRun(self, plan, settle, fail), checkpoints.Checkpoint(self.state, lambda _: self.marker)
        with checkpoint.locked():
            checkpoint.load("s", None, bool)
            checkpoint.save()
            run.store_files(checkpoint, None)
        self.report = run.report
        return "\n".join(run.report.notices).replace(f"{self.source}/", "")

    def stop(self, files=(), **options):
        """Return the error of a run that must fail without storing a row, with file names relative to the source."""
        before = list(self.rows)
        with pytest.raises(JobError) as error:
            self.run(files, **options)
        assert self.rows == before
        return str(error.value).replace(f"{self.source}/", "")
