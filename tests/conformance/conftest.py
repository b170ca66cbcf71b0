"""The same tests on every kind of metadata store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.metadata_stores import FACTORIES, StoreUnderTest
from tests.support.scale import scaled
from tests.support.zookeeper_store import ZooKeeperUnderTest

ZOOKEEPER = "zookeeper"


LONG_ON = {
    "test_whoever_comes_next_finishes_what_died_at_any_step": ("sqlite", ZOOKEEPER),
    "test_a_slow_listener_does_not_cost_the_session": ("memory", "sqlite"),
}
"""Slow tests, and the stores on which only `make test-long` runs them."""


def pytest_itemcollected(item):
    stores = LONG_ON.get(item.originalname)
    if stores and item.callspec.params["store"] in stores:
        item.add_marker(pytest.mark.long)


@pytest.fixture(
    params=[
        *(pytest.param(name, marks=factory.marks) for name, factory in FACTORIES.items()),
        pytest.param(ZOOKEEPER, marks=ZooKeeperUnderTest.marks),
    ]
)
async def store(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[StoreUnderTest]:
    """An initialised, empty cluster."""
    found: StoreUnderTest
    if request.param == ZOOKEEPER:
        found = ZooKeeperUnderTest(tmp_path, request.getfixturevalue("zookeeper_server"))
    else:
        found = FACTORIES[request.param](tmp_path)
    found.many = scaled(1_200, found.many)
    found.many_segments = scaled(1_200, found.many_segments)
    await found.setup()
    yield found
    await found.teardown()
