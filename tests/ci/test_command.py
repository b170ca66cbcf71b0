"""The command in a small repository: it runs whole sets or the tests of a change, and resumes only the release set."""

import os
import subprocess
import sys

import pytest

from .__main__ import ROOT, TARGETS
from .jobs import Job
from .resuming import Results, fingerprint, git
from .stages import END_TO_END

MAIN = """
import pathlib, sys
from tests.ci import __main__ as ci
ci.ROOT = pathlib.Path.cwd()
sys.exit(ci.main())
"""
TEST = """
import os, pytest
@pytest.mark.long
def {name}():
    with open("ran", "a") as file:
        print("{word}", file=file)
    assert os.environ["FAILING"] != "{word}"
"""


@pytest.fixture
def repository(tmp_path):
    path, _, name = END_TO_END[1].partition("::")
    files = {
        ".gitignore": "ran\nbuild\n__pycache__\n.pytest_cache\n",
        "pytest.ini": "[pytest]\nmarkers = long\naddopts = -p tests.ci.plugin -p pytest_timeout",
        "Makefile": "".join(f"{target}:\n\t@echo {stage} >> ran\n" for stage, target in TARGETS.items()),
        path: TEST.format(name=name, word="end-to-end"),
        "tests/unit/test_long.py": TEST.format(name="test_a", word="a") + TEST.format(name="test_b", word="b"),
    }
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    git(tmp_path, "init", "-q")
    git(tmp_path, "add", ".")
    git(tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "first")
    return tmp_path


def run(repository, *words, failing=""):
    """Return the exit code, the stages and tests that ran, and the output."""
    (repository / "ran").write_text("")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("CI_", "PYTEST_"))}
    environ |= {"PYTHONPATH": str(ROOT), "FAILING": failing, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environ["TMPDIR"] = str(repository.parent)
    command = [sys.executable, "-c", MAIN, *words]
    done = subprocess.run(command, cwd=repository, env=environ, capture_output=True, text=True)
    return done.returncode, (repository / "ran").read_text().split(), done.stdout + done.stderr


def test_the_release_set_resumes_after_a_failure_and_the_gate_runs_whole(repository):
    gate = [*TARGETS, "end-to-end"]
    assert run(repository, "--release", failing="b")[:2] == (1, [*gate, "a", "b"])
    code, ran, output = run(repository, "--release")
    assert (code, ran) == (0, ["b"])
    assert "failed in an earlier run on the same sources\ntests/unit/test_long.py::test_b" in output
    assert output.endswith("CI passed: the release set\n3 passed, 0 failed, 0 skipped\n")
    assert run(repository)[:2] == (0, gate)


def test_any_change_of_the_sources_starts_the_release_set_again(repository):
    seen = [fingerprint(repository)]
    (repository / "ran").write_text("ignored")
    assert fingerprint(repository) == seen[0]
    for path, text in ("Makefile", "changed"), ("new.py", "one"), ("new.py", "two"):
        (repository / path).write_text(text)
        seen.append(fingerprint(repository))
    assert len(set(seen)) == 4


@pytest.mark.parametrize(
    ("state", "second", "completed"),
    [("not finished", "not finished", {"a"}), ("failed", "failed", {"a"}), ("failed", "passed", set())],
    ids=["interrupted", "a test failed", "the process failed"],
)
def test_only_tests_that_have_passed_are_left_out(tmp_path, state, second, completed):
    (path := tmp_path / "results").write_text('{"stage": "torn by a k')
    job = Job("file", [], tmp_path, tests={"a": "passed", "b": second}, state=state)
    Results(path).add_tests(job)
    Results(path).add_stage("quick", job)
    assert (Results(path).completed.keys(), Results(path).stages) == (completed, {})


def test_a_change_runs_only_the_slower_tests_that_concern_it(repository):
    assert run(repository, "--changed", "HEAD")[:2] == (0, [])
    (repository / "tests/test_links.py").write_text("def test_quick(): assert False")
    assert run(repository, "--changed", "HEAD")[:2] == (0, [])
    with (repository / "tests/unit/test_long.py").open("a") as file:
        file.write("# changed")
    assert run(repository, "--changed", "HEAD")[:2] == (0, ["a", "b"])
