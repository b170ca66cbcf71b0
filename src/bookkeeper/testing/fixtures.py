"""Fixtures for pytest. Each test gets its own cluster.

Enable them with `pytest_plugins = ["bookkeeper.testing.fixtures"]` in the top-level `conftest.py`. They are not
registered on installation, so that other test runs do not import this package.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from .. import Namespace, open_namespace, sync
from ..client.client import BookKeeper, connect
from .cluster import NAMESPACE, EmbeddedCluster

async_fixture: Any
try:
    from pytest_asyncio import fixture as async_fixture
except ImportError:  # AnyIO's plugin runs plain fixtures
    async_fixture = pytest.fixture


@pytest.fixture
def bookkeeper_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[EmbeddedCluster]:
    """An `EmbeddedCluster` of four bookies with the namespace `/streams`. `BOOKKEEPER_URI` points to it."""
    with EmbeddedCluster() as cluster:
        monkeypatch.setenv("BOOKKEEPER_URI", cluster.uri)
        for name in ("BOOKKEEPER_NAMESPACE", "BOOKIE_CONF"):  # commands must not reach the developer's own cluster
            monkeypatch.delenv(name, raising=False)
        with sync.connect(cluster.uri) as client:
            sync.open_namespace(NAMESPACE, client=client, create=True).close()
        yield cluster


@pytest.fixture
def bookkeeper_broker(bookkeeper_cluster: EmbeddedCluster) -> str:
    """The address of a broker on `/streams`, for a Kafka client's `bootstrap.servers`. Needs the `broker` extra."""
    return bookkeeper_cluster.add_broker()


@pytest.fixture
def bookkeeper_bucket(bookkeeper_cluster: EmbeddedCluster) -> str:
    """The `file://` URL of a bucket to which the cluster uploads its closed ledgers."""
    return bookkeeper_cluster.add_bucket()


@async_fixture  # type: ignore[untyped-decorator]
async def bookkeeper_client(bookkeeper_cluster: EmbeddedCluster) -> AsyncIterator[BookKeeper]:
    """A connected asyncio client."""
    async with connect(bookkeeper_cluster.uri) as client:
        yield client


@async_fixture  # type: ignore[untyped-decorator]
async def bookkeeper_namespace(bookkeeper_client: BookKeeper) -> AsyncIterator[Namespace]:
    """The empty namespace `/streams`, for asyncio."""
    async with open_namespace(NAMESPACE, client=bookkeeper_client, create=True) as namespace:
        yield namespace


@pytest.fixture
def bookkeeper_sync_client(bookkeeper_cluster: EmbeddedCluster) -> Iterator[sync.BookKeeper]:
    """A connected blocking client."""
    with sync.connect(bookkeeper_cluster.uri) as client:
        yield client


@pytest.fixture
def bookkeeper_sync_namespace(bookkeeper_sync_client: sync.BookKeeper) -> Iterator[sync.Namespace]:
    """The empty namespace `/streams`, for the blocking API."""
    with sync.open_namespace(NAMESPACE, client=bookkeeper_sync_client, create=True) as namespace:
        yield namespace
