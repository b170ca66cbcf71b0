"""With `fileKind=logs`, ingest stores every line that real writers preserve, once and in order."""

import random
import shutil
from contextlib import ExitStack, closing, suppress
from posixpath import basename

import pytest

pytest.importorskip("pyspark")

from bookkeeper.spark.errors import JobError
from tests.support import log_writers
from tests.support.ingest_folder import Folder, skip_syncs
from tests.support.scale import scaled

SOURCES = [
    {"recursiveFileLookup": "true"},
    {},
    {"pathGlobFilter": "???.log"},
    {"pattern": "{app,web}.log"},
]


@pytest.fixture(scope="module")
def jvm():
    with log_writers.log4j_process() as process:
        yield process


def run_history(root, seed, jvm):
    """Interleave writers with ingest runs, some of which fail before or after they have stored a batch."""
    root.mkdir()
    rng, folder = random.Random(seed), Folder(root)
    writers = log_writers.draw(folder.source, rng, jvm)
    options = {"fileKind": "logs", "settle": 3600, "maxFilesPerTrigger": rng.choice(["1", "1000"])}
    options |= rng.choice(SOURCES) | writers[0].options

    def ingest():
        if rng.random() < 0.2:
            with suppress(JobError):
                folder.run(fail=rng.choice([True, "after storing"]), **options)
        notices = folder.run(**options)
        assert not folder.report.changed
        for writer in writers:
            writer.ingested()
            origins = (basename(name).startswith(writer.path.stem) for name in folder.origins)
            stored = [row for row, own in zip(folder.rows, origins, strict=True) if own]
            expected = writer.preserved[: len(stored)] if writer.is_held_back(notices) else writer.preserved
            assert stored == expected, f"seed {seed}, {options}: {writer.history}\n{notices}"
        assert "was not found" not in notices or any(each.outruns for each in writers), f"seed {seed}: {notices}"

    with ExitStack() as stack:
        programs = [stack.enter_context(closing(each.play())) for each in writers]
        list(map(next, programs))
        if options.get("recursiveFileLookup") is None:  # rotations outside the source are read from the first run on
            ingest()
        eagerness = rng.choice([0.05, 0.2, 0.5])
        while programs:
            step = next(program := rng.choice(programs), StopIteration)
            if step is StopIteration:
                programs.remove(program)
            if step == log_writers.RUN or not programs or rng.random() < eagerness:
                ingest()
    shutil.rmtree(root)


def test_a_sample_of_histories_stores_every_line_once_and_in_order(tmp_path, monkeypatch, jvm):
    skip_syncs(monkeypatch)
    for seed in range(20):
        run_history(tmp_path / str(seed), seed, jvm)


@pytest.mark.long
@pytest.mark.parametrize("first", range(4))
def test_histories_store_every_line_once_and_in_order(tmp_path, monkeypatch, jvm, first):
    skip_syncs(monkeypatch)
    for seed in range(100 + first, 100 + scaled(240, 2000), 4):
        run_history(tmp_path / str(seed), seed, jvm)
