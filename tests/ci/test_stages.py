"""The stages partition the tests, and the quick one reaches every package."""

import os
import re
import shlex
import subprocess
import sys

import pytest

from .__main__ import GATE, RELEASE_SET, ROOT, TARGETS, parse_arguments, pytest_command
from .plugin import read_progress
from .stages import END_TO_END, QUICK, RELEASE_ONLY, STAGES, TOO_SLOW_FOR_QUICK, stage_of

SAMPLE = """
import pytest
def test_plain(): pass
@pytest.mark.zookeeper
def test_server(): pass
@pytest.mark.long
def test_long(): pass
"""
INTEROP_SAMPLE = f"{SAMPLE}\npytestmark = pytest.mark.interop"


def pytest_commands():
    """The arguments of each pytest run of the release set that takes new tests, without those for parallelism."""
    make = ["make", "--dry-run", "--old-file=.venv/.quick", "PARALLEL=PYTEST", *TARGETS.values()]
    recipes = subprocess.check_output(make, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    return [*map(shlex.split, re.findall(r"PYTEST ([^|\n]*)", recipes)), pytest_command("long")[3:]]


def test_the_commands_of_ci_select_each_test_once_and_the_data_path_on_both_builds(tmp_path):
    commands = pytest_commands()
    named = {word for command in commands for word in command if word.startswith("tests/")}
    named = {path if path.endswith(".py") else f"{path}/test_new.py" for path in named}
    files = dict.fromkeys(
        [*named, "tests/new/test_new.py", "tests/long/test_new.py", "tests/unit/quorum/test_new.py"], SAMPLE
    )
    files |= dict.fromkeys(["tests/interop/test_new.py", "tests/broker/test_peer.py"], INTEROP_SAMPLE)
    for path, source in (files | {"pyproject.toml": (ROOT / "pyproject.toml").read_text()}).items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(source)
    selected = []
    for index, arguments in enumerate(commands):
        command = [sys.executable, "-m", "pytest", "-p", "tests.ci.plugin", "--co", f"--progress={index}", *arguments]
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
        selected += read_progress(tmp_path / str(index))
    for path in files:
        builds = 2 if path in named and path.startswith(("tests/unit/", "tests/fuzz/")) else 1
        assert [selected.count(f"{path}::test_{name}") for name in ("plain", "server", "long")] == [
            builds,
            builds,
            1,
        ], path


def test_an_interop_test_that_no_stage_collects_is_refused():
    with pytest.raises(pytest.UsageError, match="move it"):
        stage_of("tests/unit/test_new.py::test", {"interop"})


def test_the_gate_has_every_stage_but_long_and_the_release_set_has_all():
    assert parse_arguments([]).stages == GATE
    assert parse_arguments(["--release"]).stages == RELEASE_SET
    assert (set(STAGES) - set(GATE), set(STAGES) - set(RELEASE_SET)) == ({"long"}, set())


def test_a_new_test_is_in_the_gate_unless_it_is_marked_long():
    for path in {prefix.partition("::")[0] for prefix in (*RELEASE_ONLY, *END_TO_END)}:
        assert stage_of(f"{path}::test_new", set()) in GATE
        assert stage_of(f"{path}::test_new", {"long"}) == "long"
    assert {stage_of(test_id, {"long"}) for test_id in END_TO_END} == {"end-to-end"}


def test_a_line_of_the_list_moves_a_function_a_case_or_all_cases_but_the_first(monkeypatch):
    monkeypatch.setattr("tests.ci.stages.RELEASE_ONLY", {"f.py::test_a", "f.py::test_b[y]", "f.py::test_c[1:]"})
    cases = [(f"f.py::test_{name}[{case}]", case == "x") for name in ("a", "ab", "b", "c") for case in "xy"]
    moved = [test_id for test_id, is_first in cases if stage_of(test_id, set(), is_first_case=is_first) == "long"]
    assert moved == ["f.py::test_a[x]", "f.py::test_a[y]", "f.py::test_b[y]", "f.py::test_c[y]"]


@pytest.mark.parametrize("prefix", [*QUICK, *TOO_SLOW_FOR_QUICK, *END_TO_END, *sorted(RELEASE_ONLY)])
def test_the_stages_name_existing_tests(prefix):
    path, _, function = prefix.partition("[")[0].partition("::")
    assert (ROOT / path).exists()
    unmarked = "" if prefix in END_TO_END else "(?<!mark.long)"
    assert not function or re.search(rf"{unmarked}\n(async )?def {function}\(", (ROOT / path).read_text())


def test_the_quick_stage_reaches_every_package():
    packages = {path.parent.name for path in ROOT.glob("src/bookkeeper/[a-z]*/__init__.py")}
    named = {part for prefix in QUICK for part in prefix.split("/")}
    elsewhere = {
        "administration": "tests/simulation/test_admin.py",
        "ingest": "tests/unit/spark/test_ingest_times.py",
        "namespace": "tests/conformance/test_streams.py",
        "processes": "tests/unit/cli/test_instances.py",
        "restoring": "tests/unit/broker/test_restored_partitions.py",
        "settings": "tests/unit/cli/test_shell.py",
        "sites": "tests/simulation/test_new_sites.py::"
        "test_a_new_site_has_whole_transactions_although_their_producer_goes_on",
        "topics": "tests/unit/broker/test_topic_requests.py",
        "web": "tests/unit/http_api/test_http.py",
    }
    assert set(elsewhere.values()) <= set(QUICK)
    assert packages - named - set(elsewhere) == {"testing"}  # tests/broker runs on it


@pytest.mark.parametrize("failing", [None, "ruff", "mypy", "python", "pytest"])
def test_make_test_fails_if_any_of_its_concurrent_steps_fails(tmp_path, failing):
    (tmp_path / "bin").mkdir()
    for name in ("ruff", "mypy", "python", "pytest", "java"):
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\necho '{name} version \"17'\nexit {int(name == failing)}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    for stamp in (".base", ".ready", ".collected"):
        (tmp_path / stamp).touch()
    command = ["make", "test", f"VENV={tmp_path}", "PYTHON=true"]
    environ = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True)
    assert bool(done.returncode) == bool(failing), done.stderr
    assert f"{failing or 'pytest'} version" in done.stdout
