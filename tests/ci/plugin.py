"""The pytest options `--stage`, `--only`, `--deadline`, `--progress`, `--slice` and `--shuffle-cases`."""

import json
import os
import time
from itertools import groupby
from pathlib import Path

import pytest

from .order import shuffle_key
from .stages import STAGES, may_hold_quick_tests, stage_of

NOT_REACHED, NOT_FINISHED = "not reached", "not finished"
TOO_LATE = "the time limit has passed"


def pytest_addoption(parser):
    parser.addoption("--stage", choices=STAGES, help="of the tests that -m selects, run only those of this stage")
    parser.addoption("--only", type=Path, help="run only the tests whose ids this JSON file lists")
    parser.addoption("--deadline", type=float, help="start no test after this value of time.monotonic()")
    parser.addoption("--progress", type=Path, help="append each change of a test's state to this file")
    parser.addoption("--slice", type=float, help="resume the tests in --progress, and start none after so many seconds")
    parser.addoption("--shuffle-cases", metavar="SEED", help="shuffle the cases of each parametrized test")


def pytest_configure(config):
    if config.option.progress and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Progress(config.option.progress))
    if config.option.slice is not None:
        if not config.option.progress:
            raise pytest.UsageError("--slice needs --progress, which records where to resume")
        config.pluginmanager.register(TimeSlice(config.option.slice, read_progress(config.option.progress)))


def pytest_ignore_collect(collection_path, config):
    if config.option.stage == "quick" and not may_hold_quick_tests(os.path.relpath(collection_path, config.rootpath)):
        return True
    return None


@pytest.hookimpl(trylast=True)  # after the conftest files have added their marks
def pytest_collection_modifyitems(config, items):
    def is_selected(item):
        store = item.callspec.params.get("new_store") if hasattr(item, "callspec") else None
        marks = {mark.name for mark in item.iter_markers()}
        return stage_of(item.nodeid, marks, (*item.fixturenames, store)) == config.option.stage

    if config.option.stage:
        select(config, items, is_selected)
    if config.option.only:
        listed = set(json.loads(config.option.only.read_text()))
        select(config, items, lambda item: item.nodeid in listed)
    if seed := config.option.shuffle_cases:
        tests = (cases for _, cases in groupby(items, lambda item: item.nodeid.partition("[")[0]))
        items[:] = [item for cases in tests for item in sorted(cases, key=lambda item: shuffle_key(seed, item.nodeid))]


def select(config, items, is_selected):
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    deadline = item.config.option.deadline
    if deadline is not None and time.monotonic() >= deadline:
        pytest.skip(TOO_LATE)


class TimeSlice:
    """Runs the tests that earlier slices have not reached: at least one, and more until the time is up."""

    def __init__(self, seconds, states):
        self.seconds, self.end = seconds, None
        self.started = {test_id for test_id, state in states.items() if state != NOT_REACHED}

    def pytest_collection_modifyitems(self, config, items):
        select(config, items, lambda item: item.nodeid not in self.started)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        if self.end is None:
            self.end = time.monotonic() + self.seconds
        elif time.monotonic() >= self.end:
            pytest.skip(TOO_LATE)


class Progress:
    """Writes each state at once, so that it is known even if pytest is killed."""

    def __init__(self, path):
        self.path = path

    def write(self, state, *test_ids):
        with self.path.open("a") as file:
            file.write(json.dumps([state, test_ids]) + "\n")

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
        if report.skipped and TOO_LATE in str(report.longrepr):
            self.write(NOT_REACHED, report.nodeid)
        elif report.when == "call" or not report.passed:
            self.write(report.outcome, report.nodeid)


def read_progress(path):
    """Return the latest state of each test. A failure is final."""
    states = {}
    for line in path.read_text().split("\n")[:-1] if path.exists() else ():
        state, test_ids = json.loads(line)
        states |= {each: state for each in test_ids if states.get(each) != "failed"}
    return states
