"""One test's leftovers do not decide the result of a later test."""

import os
import subprocess
import sys

from tests.support import seeds

from .__main__ import ROOT
from .plugin import read_progress

SAMPLE = """
import gc, logging, os, signal, sys, warnings, pytest

class Reader:
    def __init__(self):
        self.cycle = self
    def __del__(self):
        warnings.warn("dropped without close", ResourceWarning)

kept = []

def state():
    tuning = gc.get_threshold(), sys.getswitchinterval()
    level = logging.getLogger("bookkeeper").level
    return os.getenv("LEFT"), os.getcwd(), level, signal.getsignal(signal.SIGTERM), tuning

BEFORE = state()

def collect_strictly():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        gc.unfreeze()
        gc.collect()

@pytest.fixture
def reader():
    return Reader()

@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_may_drop_readers(reader):
    logging.getLogger().warning("%s", Reader())
    kept.append(Reader())

def test_is_strict():
    kept.clear()
    collect_strictly()

def test_leaks(reader):
    pass

def test_is_strict_again():
    collect_strictly()

def test_changes_the_process():
    os.environ["LEFT"] = "over"
    os.chdir("/")
    logging.getLogger("bookkeeper").setLevel(logging.CRITICAL)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    gc.set_threshold(5)
    sys.setswitchinterval(1)

def test_has_the_original_process():
    assert state() == BEFORE
"""


def failures(directory, *plugins):
    (directory / "test_it.py").write_text(SAMPLE)
    (progress := directory / "progress").unlink(missing_ok=True)
    options = ["-Werror::ResourceWarning", "-Werror::pytest.PytestUnraisableExceptionWarning", f"--progress={progress}"]
    options += [word for name in ("tests.ci.plugin", *plugins) for word in ("-p", name)]
    environ = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=directory, env=environ)
    states = read_progress(progress)
    assert len(states) == 6
    return {test_id.partition("::test_")[2] for test_id, state in states.items() if state != "passed"}


def test_only_the_test_that_leaks_fails(tmp_path):
    assert failures(tmp_path) >= {"is_strict", "has_the_original_process"}
    assert failures(tmp_path, "tests.support.isolation") == {"leaks"}


def test_the_seeds_follow_the_commit_unless_the_variable_is_set(monkeypatch):
    def first_at(commit):
        monkeypatch.setattr(subprocess, "check_output", lambda *_, **__: commit)
        return seeds.first_seed.__wrapped__()

    monkeypatch.delenv(seeds.VARIABLE)
    assert first_at("163ea8e2") == first_at("163ea8e2") != first_at("19e75a10")
    monkeypatch.setenv(seeds.VARIABLE, "7")
    assert first_at("163ea8e2") == 7
