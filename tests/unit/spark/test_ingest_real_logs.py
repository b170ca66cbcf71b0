"""With `fileKind=logs`, ingest stores every line that real writers preserve, once and in order."""

import random
import shutil
from contextlib import ExitStack, closing, suppress
from itertools import product
from operator import ne
from posixpath import basename

import pytest

pytest.importorskip("pyspark")

from bookkeeper.ingest.files.birth import with_birth
from bookkeeper.ingest.kinds import logs
from bookkeeper.spark.errors import JobError
from tests.support import log_writers
from tests.support.ingest_folder import Folder, has_birth_times, skip_syncs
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


class Oracle:
    """Checks what each run stores of one writer's log: all new lines of the files that exist, once and in order.

    There are three exceptions. In each, another history leaves the same names, bytes and order of times, so no reader
    could be right in both. The report must name the file.

    1. Rotation has deleted a file that the last run read, and a later file starts with all that was read. If rotation
       copies or compresses, if the log was written to after its rename, or if there are no birth times, that file
       equals a copy of the deleted one. Exactly that beginning may be left out. Only one such case has no notice:
       without birth times, a new log with the old inode and no rotation beside it equals a log that has grown.
    2. `renamecopy` makes its copy after the next log has started. If that log starts with all of the copy, this equals
       `copytruncate` just before the truncation, where storing the copy would repeat its lines. Unless an earlier run
       has read from the rotated file, its lines may wait until the log is written to.
    3. A copied or compressed rotation of at least 1 KiB, such as a long banner, is the beginning of the live log.
       Logrotate's `copy` leaves the same files, so these lines may be stored only once.
    """

    def __init__(self, writer, births):
        self._writer, self._births, self._count, self._read = writer, births, 0, {}
        self._inode = None

    def check(self, stored, notices):
        writer, files, existing = self._writer, self._writer.files, self._writer.existing()
        writer.history.append("run")
        new, self._count = stored[self._count :], len(stored)
        own = [line for line in notices.splitlines() if writer.path.stem in line]
        doubts, copies = (sum(text in line for line in own) for text in ("counts as that file", "it is a copy of"))
        assert not (self._births and writer.only_renames and doubts + copies), "a renamed log is in doubt"
        deleted = [files[at][:length] for at, length in self._read.items() if at not in existing and length]
        assert deleted or not any("was not found" in line for line in own), "a file that exists is reported missing"
        banners = [files[at] for at in existing[:-1] if is_long_prefix(files[at], files[-1])]
        read = [self._read.get(at, 0) for at in existing]
        choices = [
            {done, *(len(lines) for lines in deleted + banners if files[at][: len(lines)] == lines)}
            for at, done in zip(existing, read, strict=True)
        ]
        inode, self._inode = self._inode, writer.path.stat().st_ino if writer.path.exists() else None
        as_if_grown = not self._births and len(existing) == 1 and inode is not None and inode == self._inode
        named = (doubts + as_if_grown if deleted else 0) + (copies if banners else 0)
        whole = {at: len(files[at]) for at in existing}
        waits = copies and writer.may_pass_for_a_copy() and not self._read.get(len(files) - 2)
        allowed = [
            ([line for at, start in zip(existing, starts, strict=True) for line in files[at][start : ends[at]]], ends)
            for ends in ([whole | {len(files) - 2: 0}] if waits else []) + [whole]
            for starts in product(*choices)
            if sum(map(ne, starts, read)) <= named
        ]
        assert new in [lines for lines, _ in allowed]
        self._read = next(ends for lines, ends in allowed if lines == new)


def is_long_prefix(lines, log):
    return sum(len(line) + 1 for line in lines) >= logs.FINGERPRINT_BYTES and log[: len(lines)] == lines


def run_history(root, seed, jvm, monkeypatch):
    """Interleave writers with ingest runs, some of which fail before or after they have stored a batch."""
    root.mkdir()
    rng, folder = random.Random(seed), Folder(root)
    writers = log_writers.draw(folder.source, rng, jvm)
    options = {"fileKind": "logs", "settle": 3600, "maxFilesPerTrigger": rng.choice(["1", "1000"])}
    options |= rng.choice(SOURCES) | writers[0].options
    births = rng.random() < 0.85 and has_birth_times(root)
    monkeypatch.setattr(logs, "with_birth", with_birth if births else lambda file: file)
    oracles = [Oracle(each, births) for each in writers]

    def ingest():
        if rng.random() < 0.2:
            with suppress(JobError):
                folder.run(fail=rng.choice([True, "after storing"]), **options)
        try:
            folder.run(**options)
        except JobError as error:
            if "set skipCopies=true if rotation only copies" not in str(error):
                raise
            assert not (births and all(each.only_renames for each in writers)), "a renamed log is in doubt"
            folder.run(skipCopies="false", settleTime="0", **options)  # a writer that only copies has the option
        notices, folder.logged = "\n".join(folder.logged).replace(str(folder.source), ""), []
        assert not folder.report.changed
        for writer, oracle in zip(writers, oracles, strict=True):
            origins = (basename(name).startswith(writer.path.stem) for name in folder.origins)
            try:
                oracle.check([row for row, own in zip(folder.rows, origins, strict=True) if own], notices)
            except AssertionError as error:
                error.add_note(f"seed {seed}, {options}, birth times: {births}\n{writer.history}\n{notices}")
                raise

    with ExitStack() as stack:
        programs = [stack.enter_context(closing(each.play())) for each in writers]
        list(map(next, programs))
        if options.get("recursiveFileLookup") is None:  # rotations outside the source are read from the first run on
            ingest()
        eagerness = rng.choice([0.05, 0.1, 0.2, 0.5])
        while programs:
            step = next(program := rng.choice(programs), StopIteration)
            if step is StopIteration:
                programs.remove(program)
            if not programs or rng.random() < eagerness:
                ingest()
    shutil.rmtree(root)


def test_a_sample_of_histories_stores_every_line_once_and_in_order(tmp_path, monkeypatch, jvm):
    skip_syncs(monkeypatch)
    for seed in range(20):
        run_history(tmp_path / str(seed), seed, jvm, monkeypatch)


def copied_log(folder, rng):
    writers = iter(lambda: log_writers.Logrotate(folder.source, "app", rng), None)
    return next(each for each in writers if (each.mode, each.style) == ("copy", "events"))


@pytest.mark.parametrize("seed", range(scaled(8, 200)))
def test_a_log_that_is_rotated_by_copying_is_stored_once_although_it_is_moved(tmp_path, monkeypatch, seed):
    """Only a log with a fingerprint can be told from a new one after a move. A move and a rotation between the same
    two runs also need `skipCopies`, because a renamed log with a long banner leaves the same files."""
    skip_syncs(monkeypatch)
    rng, folder = random.Random(seed), Folder(tmp_path)
    writer = copied_log(folder, rng)
    options = rng.choice(SOURCES) | rng.choice([{}, {"skipCopies": "true"}])

    def ingest():
        if "skipCopies" not in options or rng.random() < 0.5:
            notices = folder.run(fileKind="logs", settle=3600, **options)
            writer.history.append("run")
            assert folder.rows == writer.files[0], f"{options} {writer.history} {notices!r}"

    with closing(writer.play()) as steps:
        for _ in steps:
            ingest()
            if rng.random() < 0.3:
                writer.move()
                ingest()


@pytest.mark.parametrize("seed", range(scaled(8, 200)))
def test_a_run_stops_before_a_repeat_after_a_move_and_its_advice_continues(tmp_path, monkeypatch, seed):
    skip_syncs(monkeypatch)
    rng, folder = random.Random(seed), Folder(tmp_path)
    writer, options, read = copied_log(folder, rng), dict(rng.choice(SOURCES)), 0
    with closing(writer.play()) as steps:
        for _ in steps:
            if rng.random() < 0.3:
                writer.move()
            if rng.random() < 0.4:
                folder.rows, new, read = [], writer.files[0][read:], len(writer.files[0])
                try:
                    folder.run(fileKind="logs", settle=3600, **options)
                except JobError as error:
                    if "set skipCopies=true" not in str(error):
                        raise
                    options["skipCopies"] = "true"
                    folder.run(fileKind="logs", settle=3600, **options)
                writer.history.append(f"run {options}")
                assert folder.rows == new, writer.history


@pytest.mark.long
@pytest.mark.parametrize("first", range(4))
def test_histories_store_every_line_once_and_in_order(tmp_path, monkeypatch, jvm, first):
    skip_syncs(monkeypatch)
    failures = []
    for seed in range(100 + first, 100 + scaled(240, 2000), 4):
        try:
            run_history(tmp_path / str(seed), seed, jvm, monkeypatch)
        except AssertionError as error:
            failures.append(error)
    if failures:
        raise ExceptionGroup(f"{len(failures)} histories failed", failures)
