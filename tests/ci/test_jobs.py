"""The time limit, with real pytest processes and a clock that the sample tests advance."""

import fcntl
import math
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from .__main__ import ROOT, TARGETS, has_passed, omissions, run_target
from .jobs import Job, next_job, run_jobs
from .plugin import read_causes, read_durations

RECORDS_ITS_CASES = """
import pytest
@pytest.mark.parametrize("case", {cases})
def test_case(case):
    with open("order", "a") as file:
        print(case, file=file)
    assert case != "fails"
"""
HANGS = """
import fcntl, signal, subprocess
from pathlib import Path
def test_passes(): pass
def test_earlier(): assert {passes}
def test_hangs():
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    fcntl.flock(lock := open("lock", "w"), fcntl.LOCK_EX)
    server = subprocess.Popen(["sleep", "3600"], stdout=lock, start_new_session=True)
    Path("cutoff").touch()
    server.wait()
def test_late(): pass
"""


HANGS_IN_TEARDOWN = """
import pathlib, time, pytest
@pytest.fixture
def server():
    yield
    pathlib.Path("cutoff").touch()
    time.sleep(3600)
def test_passes(): pass
def test_last(server): pass
"""
EXITS = """
import os
def test_passes(): pass
def test_last(): os._exit(0)
"""


def pytest_job(name, *options):
    command = [sys.executable, "-m", "pytest", "-p", "tests.ci.plugin", "--progress=progress", "--basetemp=tmp"]
    environ = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    return Job(name, [*command, *options], Path("progress"), environ, Path("log"))


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a test file and then another command. Returns the verdict and the listed omissions."""
    monkeypatch.chdir(tmp_path)

    def run(source, *options, then=None):
        Path("test_it.py").write_text(source)
        both = [pytest_job("sample", *options), *([Job("next", [then], Path("none"))] if then else [])]
        run_jobs(both, 1, 1, 0.1, clock=Path("cutoff").exists)
        return has_passed(both), [line for job in both for line in omissions(job)]

    return run


@pytest.mark.parametrize("options", [(), ("-p", "xdist.plugin", "-n1")], ids=["serial", "xdist"])
def test_a_complete_run_passes_and_has_durations(run, options):
    assert run("import pytest\ndef test_a(): pass\ndef test_b(): pytest.skip()", *options, then="true") == (True, [])
    assert list(read_durations(Path("progress"))) == ["test_it.py::test_a"]


@pytest.mark.parametrize("stage", TARGETS)
@pytest.mark.parametrize("in_time", [True, False])
def test_a_required_stage_must_finish(stage, in_time, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("Makefile").write_text(f"{TARGETS[stage]}:\n\techo $$PYTEST_ARGS > arguments\n")
    options = SimpleNamespace(grace=0, cutoff=math.inf if in_time else 0)
    other = Job("other", [], Path(), tests={"test": "passed"}, state="passed")
    assert has_passed([other, *run_target(stage, options, tmp_path)]) == in_time


@pytest.mark.parametrize("source", [HANGS_IN_TEARDOWN, EXITS], ids=["teardown", "exit"])
def test_an_unfinished_test_fails_the_run(run, source):
    assert run(source) == (False, ["not finished: test_it.py::test_last"])


def test_only_the_listed_tests_run(run):
    Path("ids").write_text('["test_it.py::test_case[b]"]')
    run(RECORDS_ITS_CASES.format(cases=["a", "b", "c"]), "--only=ids")
    assert Path("order").read_text().split() == ["b"]


@pytest.mark.parametrize("passes", [True, False])
def test_the_cutoff_kills_a_test_with_its_servers_and_hides_no_earlier_failure(run, passes):
    listed = [] if passes else ["failed: test_it.py::test_earlier"]
    listed += ["not finished: test_it.py::test_hangs", "not reached: test_it.py::test_late", "not reached: next"]
    assert run(HANGS.format(passes=passes), then="true") == (False, listed)
    with Path("lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # blocks while the server lives


def test_a_command_that_fails_outside_a_test_fails_the_run(run):
    assert run("def test_passes(): pass", then="false") == (False, ["failed: next"])


def test_a_seed_shuffles_the_files_but_not_their_tests(run):
    def order(seed):
        Path("order").unlink(missing_ok=True)
        assert run("", f"--shuffle={seed}") == (True, [])
        return Path("order").read_text().split()

    for name in "abcdef":
        Path(f"test_{name}.py").write_text(RECORDS_ITS_CASES.format(cases=[f"{name}1", f"{name}2"]))
    first = order(1)
    assert first == order(1) != order(2)
    assert first[1::2] == [each.replace("1", "2") for each in first[::2]]


@pytest.mark.parametrize(
    ("waiting", "running", "expected"),
    [
        ("unit model", "spark", "unit"),
        ("spark unit", "spark", "unit"),
        ("long unit", "", "long"),
        ("long unit", "model", "long"),
        ("long unit", "spark", "unit"),
        ("spark long unit", "long", "unit"),
        ("spark", "long", None),
    ],
)
def test_which_files_run_concurrently(waiting, running, expected):
    def jobs_in(directories):
        return [Job(f"tests/{name}/test_it.py", [], Path()) for name in directories.split()]

    job = next_job(jobs_in(waiting), jobs_in(running))
    assert (job and job.name.split("/")[1]) == expected


def test_a_deployment_waits_for_the_machine_and_keeps_it_to_itself():
    deployment, other = (Job(name, [], Path()) for name in ("tests/deploy/test_a.py", "tests/unit/test_b.py"))
    assert next_job([deployment, other], []) is deployment
    assert next_job([deployment, other], [other]) is None
    assert next_job([other], [deployment]) is None


def test_the_cause_of_a_failure_is_kept_for_the_summary(run):
    run("def test_a(): raise OSError('disk on fire')")
    assert "OSError: disk on fire" in read_causes(Path())
