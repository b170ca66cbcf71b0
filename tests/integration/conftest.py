"""Clusters of real bookie processes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.loop_thread import LoopThread
from bookkeeper.runtime.real import RealRuntime

SMALL = {"dbStorage_writeCacheMaxSizeMb": 16, "dbStorage_readAheadCacheMaxSizeMb": 8, "flushInterval": 1000}
"""Little memory, so that caches overflow, and checkpoints so often that kills meet every stage of them."""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Four bookies on the embedded metadata store."""
    async with LocalCluster(RealRuntime(), tmp_path, 4, settings=SMALL) as running:
        yield running


@pytest.fixture(scope="module")
def shared_uri(tmp_path_factory):
    """The URI of three bookies with default settings, for a module whose tests do not stop or damage them."""
    thread = LoopThread("test-cluster")
    shared = LocalCluster(RealRuntime(), tmp_path_factory.mktemp("cluster"), 3)
    try:
        thread.submit(shared.start()).result()
        yield shared.uri
    finally:
        thread.submit(shared.stop()).result()
        thread.stop()
