"""The clusters that are compared, and appends to them with either client."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import bookkeeper
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime.concurrency import gather_bounded
from tests.support.waiting import wait_until

from .. import meter
from ..clients import fill, java_driver, run_ours
from ..results import Figures
from ..run import Run
from ..servers import OURS, Cluster, System, java

LOG_BYTES = 256 << 20
PRELOADED_LEDGERS = 1000

SETTINGS: dict[str, object] = {
    "dbStorage_writeCacheMaxSizeMb": 256,
    "dbStorage_readAheadCacheMaxSizeMb": 128,
    "dbStorage_rocksDB_blockCacheSize": 32 << 20,
    "flushInterval": 10_000,
    "zkTimeout": 30_000,
    # What a part wrote is deleted and collected before the next one begins.
    "journalMaxSizeMB": 512,
    "journalMaxBackups": 1,
    "logSizeLimit": LOG_BYTES,
    "gcWaitTime": 3_000,
    "minorCompactionThreshold": 0,
    "majorCompactionThreshold": 0,
}

Load = Mapping[str, Any]
"""The options of Java's `write-bench`: `ledgers`, `window`, `size`, and optionally the write quorum `qw`."""

Appends = Callable[..., Figures]
"""Measures one round of appends: at full speed, or at the rate that it is given."""


def systems(run: Run) -> list[System]:
    return [OURS, *map(java, run.options.peers)]


def java_client(run: Run, cluster: Cluster) -> System:
    """Return the version of Java's client for a cluster: its own, or the first peer's."""
    return cluster.system if cluster.system.java else java(run.options.peers[0])


def new_cluster(run: Run, system: System, count: int = 3, **settings: object) -> Cluster:
    return Cluster(system, run.directory() / "cluster", count, **(SETTINGS | settings))


def preloaded(run: Run, count: int = 3) -> list[Cluster]:
    """Start a cluster of each system, ours first. The first three bookies hold `--preload` entries."""
    clusters = [run.hold(new_cluster(run, system)) for system in systems(run)]
    ready = time.monotonic() + run.options.age
    for cluster in clusters:
        if run.options.preload:
            asyncio.run(fill(cluster.uri, PRELOADED_LEDGERS, max(1, run.options.preload // PRELOADED_LEDGERS), 100))
        cluster.grow(count)
    time.sleep(max(0.0, ready - time.monotonic()))
    return clusters


def shared_clusters(run: Run) -> list[Cluster]:
    """Return the clusters that parts share. The ledgers that this part adds are deleted when it ends."""
    return [run.hold(_discarding(cluster)) for cluster in run.shared(preloaded)]


def compare_clusters(run: Run, row: str, clusters: list[Cluster], measure: Callable[[Cluster], Figures]) -> None:
    run.compare(row, {cluster.system.name: partial(measure, cluster) for cluster in clusters})


def collection_seconds(ledgers: int) -> float:
    """Return how long a bookie may take to collect this many deleted ledgers.

    It reads each ledger's metadata twice at a limited rate, and waits two session timeouts in between. A pass that
    began during the deletions misses some, so that wait can occur twice. The rest is a margin for a busy host.
    """
    config = ServerConfiguration.from_mapping(SETTINGS)
    return 2 * ledgers / config.gcMetadataOpRateLimit + 4 * config.zkTimeout / 1000 + 120


@contextmanager
def _discarding(cluster: Cluster) -> Iterator[Cluster]:
    async def ledgers(keep: set[int] | None = None) -> set[int]:
        async with bookkeeper.connect(cluster.uri) as client:
            found = {ledger async for ledger in client.list_ledgers()}
            if keep is not None:
                await gather_bounded(lambda each: client.delete_ledger(each, ignore_stream=True), found - keep, 100)
            return found

    before, most = asyncio.run(ledgers()), cluster.log_bytes() + 2 * LOG_BYTES * len(cluster.bookies)
    yield cluster
    limit = collection_seconds(len(asyncio.run(ledgers(keep=before)) - before))
    wait_until(lambda: cluster.log_bytes() <= most, f"{cluster.system.name} collects the deleted ledgers", limit)


def _lead_in(run: Run) -> float:
    """After a pause the caches are empty, and flushes would cost less than under sustained load."""
    return float(min(3.0, run.options.seconds))


def _figures(rate: float, found: Mapping[str, Any], client_cpu: float, bookies_cpu: float) -> Figures:
    """The CPU times are per append."""
    latency = {"p50 ms": found["p50_ms"], "p99 ms": found["p99_ms"]}
    cpu = {"bookies' CPU µs": bookies_cpu * 1e6, "total CPU µs": (client_cpu + bookies_cpu) * 1e6}
    return {"appends/s": rate, **latency, **cpu}


def java_appends(run: Run, cluster: Cluster, load: Load) -> Appends:
    """Start Java's client on a cluster of either kind, and warm it up."""
    driver = run.hold(java_driver(java_client(run, cluster), cluster.uri, "write-bench", **load))
    driver.warm_up(run, f"Java's client on {cluster.system.name}, {load['ledgers']} ledgers", "adds_per_s")

    def measure(rate: int = 0) -> Figures:
        client, bookies = meter.cpu_seconds(driver.pid), cluster.cpu()
        found = driver.run(run.options.seconds, _lead_in(run), rate)
        client, bookies = meter.cpu_seconds(driver.pid) - client, cluster.cpu() - bookies
        return _figures(found["adds_per_s"], found, client / found["total"], bookies / found["total"])

    return measure


def our_appends(run: Run, cluster: Cluster, load: Load, rate: int = 0) -> Figures:
    """Measure one round with `bookkeeper bench write`, as a user would."""
    words = ["--ledgers", load["ledgers"], "--window", load["window"], "--size", load["size"]]
    words += ["--write-quorum", load.get("qw", 3), "--ack-quorum", 2, *(["--rate", rate] if rate else [])]
    bookies = cluster.cpu()
    found = run_ours(cluster.uri, "write", *words, "--seconds", run.options.seconds, "--warm", _lead_in(run))
    client = found["cpu_seconds"] / found["entries"]
    return _figures(found["entries_per_second"], found, client, (cluster.cpu() - bookies) / found["total"])


def own_appends(run: Run, clusters: list[Cluster], load: Load) -> dict[str, Appends]:
    """Return the appends of each system with its own client."""
    ours, *peers = clusters
    theirs = {cluster.system.name: java_appends(run, cluster, load) for cluster in peers}
    return {OURS.name: partial(our_appends, run, ours, load), **theirs}
