"""The same tests on every kind of metadata store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.etcd import EtcdUnderTest
from tests.support.metadata_stores import FACTORIES, StoreUnderTest
from tests.support.scale import scaled
from tests.support.zookeeper_store import ZooKeeperUnderTest

ZOOKEEPER = "zookeeper"
ETCD = "etcd"


LONG_ON = {
    "test_the_next_client_finishes_after_a_crash_at_any_step": ("sqlite", ZOOKEEPER, ETCD),
    "test_a_slow_listener_does_not_cost_the_session": ("memory", "sqlite", ETCD),
}
"""Slow tests, and the stores on which only `make test-long` runs them."""

LONG_ON_ETCD = ("test_streams.py", "test_stream_namespaces.py", "test_stream_retention.py")
"""These use the store only through the tree, whose own tests always run."""


def pytest_itemcollected(item):
    store = item.callspec.params.get("new_store") if hasattr(item, "callspec") else None
    if store in LONG_ON.get(item.originalname, ()) or (store == ETCD and item.path.name in LONG_ON_ETCD):
        item.add_marker(pytest.mark.long)


@pytest.fixture(
    params=[
        *(pytest.param(name, marks=factory.marks) for name, factory in FACTORIES.items()),
        pytest.param(ZOOKEEPER, marks=ZooKeeperUnderTest.marks),
        ETCD,
    ]
)
def new_store(request: pytest.FixtureRequest, tmp_path: Path) -> StoreUnderTest:
    found: StoreUnderTest
    if request.param == ZOOKEEPER:
        found = ZooKeeperUnderTest(tmp_path, request.getfixturevalue("zookeeper_server"))
    elif request.param == ETCD:
        found = EtcdUnderTest(tmp_path, request.getfixturevalue("etcd_server"))
    else:
        found = FACTORIES[request.param](tmp_path)
    found.many = scaled(1_200, found.many)
    found.many_segments = scaled(1_200, found.many_segments)
    return found


@pytest.fixture
async def store(new_store: StoreUnderTest) -> AsyncIterator[StoreUnderTest]:
    """An initialised, empty cluster."""
    await new_store.setup()
    yield new_store
    await new_store.teardown()
