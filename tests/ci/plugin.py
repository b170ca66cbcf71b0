"""The pytest options `--stage`, `--only`, `--shuffle` and `--progress`."""

import json
import os
import random
from collections import Counter
from pathlib import Path

import pytest

from .stages import STAGES, by_file, may_hold, stage_of

CAUSES = ".causes"
NOT_REACHED, NOT_FINISHED = "not reached", "not finished"


def pytest_addoption(parser):
    parser.addoption(
        "--stage", choices=STAGES, action="append", help="of the tests that -m selects, run only those of these stages"
    )
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the files in the random order of this seed")
    parser.addoption("--only", type=Path, help="run only the tests whose ids this JSON file lists")
    parser.addoption("--progress", type=Path, help="append each change of a test's state to this file")


def pytest_configure(config):
    if config.option.progress and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Progress(config.option.progress))


def pytest_ignore_collect(collection_path, config):
    path = os.path.relpath(collection_path, config.rootpath)
    if config.option.stage and not any(may_hold(stage, path) for stage in config.option.stage):
        return True
    return None


@pytest.hookimpl(trylast=True)  # after the conftest files have added their marks
def pytest_collection_modifyitems(config, items):
    def is_selected(item):
        case = getattr(item, "callspec", None)
        needs = (*item.fixturenames, case and case.params.get("new_store"))
        is_first_case = not (case and any(case.indices.values()))
        marks = {mark.name for mark in item.iter_markers()}
        return stage_of(item.nodeid, marks, needs, is_first_case=is_first_case) in config.option.stage

    if config.option.stage:
        select(config, items, is_selected)
    if config.option.only:
        listed = set(json.loads(config.option.only.read_text()))
        select(config, items, lambda item: item.nodeid in listed)
    if config.option.shuffle is not None:
        paths = sorted(by_file(item.nodeid for item in items))
        random.Random(config.option.shuffle).shuffle(paths)
        ranks = {path: rank for rank, path in enumerate(paths)}
        items.sort(key=lambda item: ranks[item.nodeid.partition("::")[0]])


def select(config, items, is_selected):
    selected, deselected = [], []
    for item in items:
        (selected if is_selected(item) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


class Progress:
    """Writes each state at once, so that it is known even if pytest is killed."""

    def __init__(self, path):
        self.path = path
        self.outcomes = {}

    def write(self, state, *test_ids, seconds=0):
        with self.path.open("a") as file:
            file.write(json.dumps([state, test_ids, seconds]) + "\n")

    def pytest_collection_finish(self, session):
        self.write(NOT_REACHED, *(item.nodeid for item in session.items))

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids):
        self.write(NOT_REACHED, *ids)

    def pytest_collectreport(self, report):
        if report.failed:
            self.write("failed", report.nodeid)

    def pytest_runtest_logstart(self, nodeid):
        self.write(NOT_FINISHED, nodeid)

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self.outcomes[report.nodeid] = report.outcome
        if report.failed:
            errors = [line[:300] for line in report.longreprtext.splitlines() if line.startswith("E ")]
            with self.path.with_name(self.path.name + CAUSES).open("a", errors="backslashreplace") as file:
                print(report.nodeid, *errors[:8], report.longreprtext.rpartition("\n")[2][:300], sep="\n", file=file)
        ended = report.failed or report.when == "teardown"
        state = self.outcomes.get(report.nodeid, NOT_FINISHED) if ended else NOT_FINISHED
        self.write(state, report.nodeid, seconds=report.duration)


def read_causes(directory):
    """Return the errors of the tests that failed, for the end of a log whose middle may be cut."""
    return "".join(path.read_text() for path in sorted(directory.glob(f"*{CAUSES}")))[:8000]


def _events(path):
    return map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else ())


def read_progress(path):
    """Return the latest state of each test. A failure is final."""
    states = {}
    for state, test_ids, _ in _events(path):
        states |= {each: state for each in test_ids if states.get(each) != "failed"}
    return states


def read_durations(path):
    """Return the seconds that each passed test took, with its fixtures."""
    durations = Counter()
    for _, test_ids, seconds in _events(path):
        durations.update(dict.fromkeys(test_ids, seconds))
    return {each: durations[each] for each, state in read_progress(path).items() if state == "passed"}
