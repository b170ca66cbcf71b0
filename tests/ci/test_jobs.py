"""The time limit, with real pytest processes and a clock that the sample tests advance."""

import fcntl
import sys
from pathlib import Path

import pytest

from . import jobs
from .__main__ import ROOT, has_passed, omissions
from .jobs import Job, next_job, run_jobs

DEADLINE, CUTOFF = 1, 2
PASSES_THE_DEADLINE = """
from pathlib import Path
def test_first(request):
    request.config.option.deadline = 0
    Path("tick-1").touch()
def test_late(): assert False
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
    Path("tick-1").touch()
    Path("tick-2").touch()
    server.wait()
def test_late(): pass
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a test file and then a failing command. Returns the verdict and the listed omissions."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(jobs, "CLEANUP_SECONDS", 0.1)

    def run(source, *options, name="sample"):
        Path("test_it.py").write_text(source)
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "tests.ci.plugin",
            "--progress=progress",
            "--basetemp=tmp",
            *options,
        ]
        environ = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        both = [Job(name, command, Path("progress"), environ, Path("log")), Job("next", ["false"], Path("none"))]
        run_jobs(both, 1, DEADLINE, CUTOFF, clock=lambda: len(list(tmp_path.glob("tick-*"))))
        return has_passed(both), [line for job in both for line in omissions(job)]

    return run


@pytest.mark.parametrize("options", [(), ("-p", "xdist.plugin", "-n1")], ids=["serial", "xdist"])
def test_nothing_starts_after_the_deadline(run, options):
    listed = ["not finished: sample", "not reached: test_it.py::test_late", "not reached: next"]
    assert run(PASSES_THE_DEADLINE, *options) == (True, listed)


def test_the_quick_stage_must_finish(run):
    assert not run(PASSES_THE_DEADLINE, name="make test")[0]


@pytest.mark.parametrize("passes", [True, False])
def test_the_cutoff_kills_a_test_with_its_servers_and_hides_no_earlier_failure(run, passes):
    listed = [] if passes else ["failed: test_it.py::test_earlier"]
    listed += ["not finished: test_it.py::test_hangs", "not reached: test_it.py::test_late", "not reached: next"]
    assert run(HANGS.format(passes=passes)) == (passes, listed)
    with Path("lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # blocks while the server lives


def test_a_command_that_fails_outside_a_test_fails_the_run(run):
    assert run("def test_passes(): pass") == (False, ["failed: next"])


@pytest.mark.parametrize(
    ("waiting", "running", "expected"),
    [
        ("unit model", "spark", "unit"),
        ("spark unit", "spark", "unit"),
        ("long unit", "", "long"),
        ("long unit", "model", None),
        ("unit", "long", None),
    ],
)
def test_which_files_run_concurrently(waiting, running, expected):
    def jobs_in(directories):
        return [Job(f"tests/{name}/test_it.py", [], Path()) for name in directories.split()]

    job = next_job(jobs_in(waiting), jobs_in(running))
    assert (job and job.name.split("/")[1]) == expected
