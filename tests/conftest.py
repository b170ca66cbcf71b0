"""Fixtures for every test."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings

from tests.support import seeds
from tests.support.build import import_uncompiled
from tests.support.java_classes import java_options
from tests.support.scale import FULL, scaled

if TYPE_CHECKING:
    from tests.support.zookeeper import ServerThread

import_uncompiled()

from bookkeeper.runtime.ports import PORTS_VARIABLE, bounds  # noqa: E402

pytest_plugins = ["tests.ci.plugin", "tests.support.isolation"]

# No deadline, because load must not fail a test. Only the full run tries new examples each time.
settings.register_profile(
    "suite",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    max_examples=scaled(25, 100),
    derandomize=not FULL,
    database=None,
    print_blob=True,
)
settings.load_profile("suite")

os.environ.setdefault("JDK_JAVA_OPTIONS", java_options())

# All workers must collect the same seeds, even if a commit is made while they start.
os.environ[seeds.VARIABLE] = str(seeds.first_seed())

# How full and how slow the machine is says nothing about a cluster.
os.environ.update(BOOKKEEPER_DOCTOR_DISK_FULL="1", BOOKKEEPER_DOCTOR_SLOW="600")

# Commands under test are interrupted. A shell that starts the tests in the background ignores that, for all below it.
signal.signal(signal.SIGINT, signal.default_int_handler)


def _ports_of_this_process() -> str:
    """Of what tests side by side each has a range of its own: a bookie that was killed finds its port free again."""
    first, last = bounds()
    share = (last + 1 - first) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    first += share * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    return f"{first}-{first + share - 1}"


if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ[PORTS_VARIABLE] = _ports_of_this_process()


START_FIRST = ("spark", "simulation", "chaos", "integration", "conformance", "unit/metadata")
"""Slow directories start first, so that short files fill the gaps at the end of a parallel run.

Spark runs beside the simulations, which start no servers. It gives a query's Python process a fixed 10 seconds to
start, and Linux gives each server's session as much CPU time as all of pytest and Spark together.
"""


def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: [not item.nodeid.startswith(f"tests/{name}/") for name in START_FIRST])


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    """Distribute by file, but keep all Spark tests on one worker, where they share a session."""
    from xdist.scheduler import LoadFileScheduling

    class Scheduler(LoadFileScheduling):
        def _split_scope(self, nodeid):
            return "spark" if nodeid.startswith("tests/spark/") else super()._split_scope(nodeid)

    return Scheduler(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.fixture(scope="session")
def etcd_server(tmp_path_factory):
    """A real etcd with default limits; each test uses `new_uri()` in it."""
    from tests.support.etcd import shared_server

    yield from shared_server(tmp_path_factory.mktemp("etcd"))


@pytest.fixture(scope="session")
def zookeeper_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerThread]:
    """A real ZooKeeper server; each test uses `new_root()` in it. Fails without a JDK 17+."""
    from tests.support.zookeeper import ServerThread

    server = ServerThread(tmp_path_factory.mktemp("zookeeper"))
    yield server
    server.close()


@pytest.fixture
def default_sighup():
    """Commands keep ignoring SIGHUP under nohup, so a test that sends it must undo that."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)
