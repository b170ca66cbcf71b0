"""A pytest plugin that keeps one test's leftovers from deciding another test's result.

Garbage: a dropped reader, writer or socket warns when it is collected. So each test's garbage is collected at its end,
where the warning fails that test. Whatever is still alive then is frozen, and is never collected under a later test.
Freezing also keeps each collection as small as one test. A simulation is exempt from the warning, because its crashed
machines close nothing.

Settings of the process: commands and servers that run inside pytest change log levels, signal handlers, variables and
the interpreter's tuning, and have no reason to undo that. These are restored after each test and each file.
"""

import gc
import logging
import os
import signal
import sys
import traceback
import warnings
from contextlib import contextmanager

import pytest

SIGNALS = signal.SIGHUP, signal.SIGINT, signal.SIGTERM
RUNS_BEFORE = pytest.StashKey[int]()

YOUNG_OBJECTS = 50_000
"""Each test ends with a collection anyway. Python's default of 700 slows down tests that allocate much."""


def pytest_configure(config):
    gc.set_threshold(YOUNG_OBJECTS)
    patch = pytest.MonkeyPatch()
    patch.setattr(gc, "unfreeze", lambda: None)  # a bookie that restarts itself would thaw what earlier tests left
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Pause garbage collection, because nearly every object that collecting tests creates stays alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _simulated_runs():
    loop = sys.modules.get("tests.simulator.world.loop")
    return loop.SimulatedLoop.disposed if loop else 0


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[RUNS_BEFORE] = _simulated_runs()


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outermost, because captured log records refer to their arguments
def pytest_runtest_teardown(item):
    try:
        return (yield)
    finally:
        item.funcargs.clear()
        errors = collect_garbage()
        if errors and _simulated_runs() == item.stash.get(RUNS_BEFORE, None):
            message = "\n".join(["Finalizers failed in the garbage of this test:", *errors])
            warnings.warn(pytest.PytestUnraisableExceptionWarning(message), stacklevel=1)


def collect_garbage():
    """Collect garbage and freeze the remaining objects. Return the errors that finalizers raised, as text."""
    errors, hook = [], sys.unraisablehook
    sys.unraisablehook = lambda raised: errors.append("".join(traceback.format_exception(raised.exc_value)))
    try:
        gc.collect()
    finally:
        sys.unraisablehook = hook
    gc.freeze()
    return errors


def _loggers():
    named = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(each for each in named if isinstance(each, logging.Logger))]


@contextmanager
def restoring_the_process():
    environ, directory = dict(os.environ), os.getcwd()
    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    thresholds, interval = gc.get_threshold(), sys.getswitchinterval()
    levels = {logger: logger.level for logger in _loggers()}
    yield
    for logger in _loggers():
        level = levels.get(logger, logging.NOTSET if logger.name.startswith(("bookkeeper", "kazoo")) else logger.level)
        if logger.level != level:
            logger.setLevel(level)
    gc.set_threshold(*thresholds)
    sys.setswitchinterval(interval)
    for number, handler in handlers.items():
        if handler is not None and signal.getsignal(number) is not handler:
            signal.signal(number, handler)
    os.chdir(directory)
    for name in os.environ.keys() - environ.keys() - {"PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    for name, value in environ.items() - os.environ.items():
        os.environ[name] = value


@pytest.fixture(autouse=True)
def _restored_after_the_test():
    with restoring_the_process():
        yield


@pytest.fixture(autouse=True, scope="module")
def _restored_after_the_file():
    with restoring_the_process():
        yield
