"""Uploads, cold replays and repair with a bucket, compared with a cluster that keeps everything on its disks.

The bucket is on SeaweedFS, behind a proxy that adds 30 ms to each request. The CPU times leave both out, although they
share the cores. Values have 1 KB, and compress to half. Bookies and the broker start anew for each replay, so that
neither side reads from a cache.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from confluent_kafka import Producer

import bookkeeper
import bookkeeper.sync
from bookkeeper.administration import TierStatus
from bookkeeper.histogram import Histogram
from bookkeeper.runtime.ports import free_port
from tests.support.s3 import BUCKET, client_environment, s3_server
from tests.support.tiering import tune
from tests.support.waiting import wait_until

from . import meter
from .kafka import topics
from .programs.delayed_proxy import downloaded_bytes
from .results import Figures
from .run import Run
from .servers import OURS, Bookie, Cluster, Process, connected, http

DELAY_MS = 30
VALUE_BYTES = 1000
RECORDS = 1_000_000
"""Gives each of 200 partitions 5 MB, which is more than a bookie fetches at once."""
LEDGERS, LEDGER_ENTRIES = 20, 20_000
TIERED_SHARE = 0.9
TOPIC = "history"
LIMIT_SECONDS = 900.0
APPEND_PAUSE_SECONDS = 0.005
VOLUME_MB = 1024

FLUSH_SECONDS = 2
"""Short, so that the cost of storing the entries is over before that of their upload is measured."""
SETTINGS = {"httpServerEnabled": "true", "flushInterval": str(FLUSH_SECONDS * 1000)}


class Backlog(NamedTuple):
    partitions: int
    records: int

    @property
    def megabytes(self) -> float:
        return self.records * VALUE_BYTES / 1e6


def _value() -> bytes:
    return os.urandom(VALUE_BYTES // 2).hex().encode()


def _start_store(run: Run) -> Path:
    """Start the store and its proxy, point all later processes at them, and return the file that counts downloads."""
    directory, port = run.directory(), free_port()
    endpoint, _ = run.hold(s3_server(directory, volume_mb=VOLUME_MB))
    counter = directory / "downloaded"
    argv = [sys.executable, "-m", "bench.programs.delayed_proxy", port, endpoint.rpartition(":")[2], DELAY_MS, counter]
    run.hold(Process(argv, OURS.environment(), directory / "proxy.txt")).wait_for_line("^listening")
    others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    run.hold(mock.patch.dict(os.environ, others | client_environment(f"http://127.0.0.1:{port}"), clear=True))
    return counter


class Tiered:
    """A cluster with a bucket, whose autorecovery has a process of its own, as on a node."""

    def __init__(self, run: Run, counter: Path, bookies: int = 3, bucket: str | None = None) -> None:
        self.counter = counter
        self.cluster = run.hold(Cluster(OURS, run.directory() / "cluster", bookies, "etcd", **SETTINGS))
        self.admin = run.hold(bookkeeper.sync.connect_admin(self.cluster.uri))
        with self.autorecovery():
            self.admin.tier.enable(bucket or f"s3://{BUCKET}/{uuid.uuid4()}")

    @contextmanager
    def autorecovery(self) -> Iterator[Process]:
        argv = [sys.executable, "-m", "bookkeeper", "autorecovery", "--uri", self.cluster.uri]
        environment = OURS.environment() | {"BK_lostBookieRecoveryDelay": "3600"}  # replays restart the bookies
        with Process(argv, environment, self.cluster.directory / "autorecovery.txt") as process:
            process.wait_for_line("autorecovery runs as ")
            yield process
            process.stop()

    def evict(self) -> TierStatus:
        """Wait until the bookies have evicted everything. Later uploads stay cached. Autorecovery must be running."""

        async def keep_for(seconds: float) -> None:
            async with connected(self.cluster.uri) as driver:
                await tune(driver, local_seconds=seconds)

        def is_evicted() -> bool:
            status = self.status()
            evictions = [_metric(bookie, "bookie_tier_evictions") for bookie in self.cluster.bookies]
            is_uploaded = status.is_complete and not status.waiting_ledgers
            return is_uploaded and all(evictions) and not status.cached_bytes

        self.admin.tier.flush()
        asyncio.run(keep_for(0))
        wait_until(is_evicted, "all ledgers are evicted", LIMIT_SECONDS)
        asyncio.run(keep_for(86_400))
        return self.status()

    def status(self) -> TierStatus:
        status = self.admin.tier.status()
        assert status is not None
        return status


def _metric(bookie: Bookie, name: str) -> float:
    found = re.search(rf"^{name}\S* (\S+)", http(bookie.http_port, "/metrics"), re.M)
    if found is None:
        raise RuntimeError(f"{bookie.id} has no metric {name}")
    return float(found[1])


def _produce(servers: str, backlog: Backlog) -> None:
    topics.create(servers, TOPIC, backlog.partitions)
    failures: list[object] = []
    settings = {"enable.idempotence": True, "linger.ms": 200, "delivery.report.only.error": True, "log_level": 0}
    producer = Producer(
        {"bootstrap.servers": servers, "on_delivery": lambda error, _: failures.append(error), **settings}
    )
    for number in range(backlog.records):
        while len(producer) > 50_000:
            producer.poll(0.01)
        producer.produce(TOPIC, _value(), partition=number % backlog.partitions)
    if producer.flush(topics.TIMEOUT_SECONDS) or failures:
        raise RuntimeError(f"not all records were acknowledged: {failures[:3]}")


def _fill(cluster: Cluster, backlog: Backlog) -> None:
    """Store the backlog in closed segments."""
    with cluster.broker() as (broker, servers):
        _produce(servers, backlog)
        broker.stop()


def _write_ledgers(uri: str, ledgers: int, entries: int) -> None:
    with bookkeeper.sync.connect(uri) as client:
        for _ in range(ledgers):
            with client.create_ledger(write_quorum=3, ack_quorum=3) as writer:
                writer.append_many([_value() for _ in range(entries)])


@contextmanager
def _without_caches(cluster: Cluster) -> Iterator[tuple[Process, str]]:
    """Restart the bookies, and yield a new broker with its address."""
    cluster.restart()
    with cluster.broker() as (broker, servers):
        meter.wait_idle()
        cluster.drop_page_cache()
        yield broker, servers
        broker.stop()


def _consume(servers: str, backlog: Backlog) -> float:
    return float(OURS.run("bench.programs.replay", servers, TOPIC, *backlog).json()["seconds"])


def _replay(cluster: Cluster, backlog: Backlog) -> Figures:
    with _without_caches(cluster) as (broker, servers):
        before = meter.cpu_seconds(broker.pid, *cluster.pids)
        seconds = _consume(servers, backlog)
        cpu = meter.cpu_seconds(broker.pid, *cluster.pids) - before
    return {"MB/s": backlog.megabytes / seconds, "servers' CPU per MB, ms": cpu * 1000 / backlog.megabytes}


def _evicted_backlog(run: Run, partitions: int) -> tuple[Tiered, Backlog, TierStatus]:
    backlog = Backlog(partitions, run.scaled(RECORDS, partitions))
    tiered = Tiered(run, _start_store(run))
    _fill(tiered.cluster, backlog)
    with tiered.autorecovery():
        return tiered, backlog, tiered.evict()


def replay(partitions: int, run: Run) -> None:
    """The targets are 1.5 times the local CPU time, 0.7 times the local rate, and 1.2 bytes per stored byte."""
    tiered, backlog, status = _evicted_backlog(run, partitions)
    local = run.hold(Cluster(OURS, run.directory() / "cluster", 3, "etcd", **SETTINGS))
    _fill(local, backlog)

    def cold() -> Figures:
        before = downloaded_bytes(tiered.counter)
        figures = _replay(tiered.cluster, backlog)
        ratio = (downloaded_bytes(tiered.counter) - before) / status.bucket_bytes
        run.record(f"Downloads of a replay of {partitions} partitions", {"bytes per stored byte": ratio})
        return figures

    run.compare(f"Replay of {partitions} partitions", {"bucket": cold, "disks": partial(_replay, local, backlog)})


def upload(run: Run) -> None:
    """The target is 12 ms per MB. A first upload comes before the measurement, and loads the libraries."""
    tiered, entries = Tiered(run, _start_store(run)), run.scaled(LEDGER_ENTRIES)
    cluster, row = tiered.cluster, "Upload with its verification"
    megabytes = LEDGERS * entries * VALUE_BYTES / 1e6
    with tiered.autorecovery() as worker:
        _write_ledgers(cluster.uri, 1, entries)
        tiered.admin.tier.flush()
        for _ in range(run.results.pairs(row), run.options.pairs):
            with _open_ledgers(cluster.uri, entries):
                began, worker_before, bookies_before = time.perf_counter(), meter.cpu_seconds(worker.pid), cluster.cpu()
            tiered.admin.tier.flush()
            figures = {
                "autorecovery's CPU per MB, ms": (meter.cpu_seconds(worker.pid) - worker_before) * 1000 / megabytes,
                "bookies' CPU per MB, ms": (cluster.cpu() - bookies_before) * 1000 / megabytes,
                "MB/s": megabytes / (time.perf_counter() - began),
            }
            run.record(row, figures)


@contextmanager
def _open_ledgers(uri: str, entries: int) -> Iterator[None]:
    """Write ledgers, and close them at the end of the block, which lets their uploads begin."""
    with bookkeeper.sync.connect(uri) as client, ExitStack() as writers:
        for _ in range(LEDGERS):
            writer = writers.enter_context(client.create_ledger(write_quorum=3, ack_quorum=3))
            writer.append_many([_value() for _ in range(entries)])
        time.sleep(FLUSH_SECONDS)
        meter.wait_idle()
        yield


async def _append_until(uri: str, has_ended: Callable[[], bool]) -> Figures:
    latency = Histogram()
    async with bookkeeper.connect(uri) as client, client.create_ledger(write_quorum=3, ack_quorum=2) as writer:
        await writer.append(_value())  # opens the connections
        while not (latency.count and has_ended()):
            began = time.perf_counter()
            await writer.append(_value())
            latency.record(time.perf_counter() - began)
            await asyncio.sleep(APPEND_PAUSE_SECONDS)
    return {"p50 ms": latency.quantile(0.5) * 1000, "p99 ms": latency.quantile(0.99) * 1000}


def appends(run: Run) -> None:
    """The target is 1.5 times the p99 without. The busy side ends as soon as the uploads or the replay do.

    A replay from the disks shows how much of the delay any full-speed consumer causes on these cores.
    """
    tiered, backlog, _ = _evicted_backlog(run, 12)
    cluster = tiered.cluster
    local = run.hold(Cluster(OURS, run.directory() / "cluster", 3, "etcd", **SETTINGS))
    _fill(local, backlog)

    def during_local_replay() -> Figures:
        with _without_caches(local) as (_, servers), ThreadPoolExecutor(1) as threads:
            load = threads.submit(_consume, servers, backlog)
            figures = asyncio.run(_append_until(local.uri, load.done))
            load.result()
        return figures

    def quiet() -> Figures:
        end = time.monotonic() + run.options.seconds
        return asyncio.run(_append_until(cluster.uri, lambda: time.monotonic() > end))

    def busy() -> Figures:
        with _without_caches(cluster) as (_, servers), tiered.autorecovery(), ThreadPoolExecutor(2) as threads:
            with _open_ledgers(cluster.uri, run.scaled(LEDGER_ENTRIES)):
                pass
            loads = [threads.submit(_consume, servers, backlog), threads.submit(tiered.admin.tier.flush)]
            figures = asyncio.run(_append_until(cluster.uri, lambda: any(load.done() for load in loads)))
            for load in loads:
                load.result()
        return figures

    sides = {"during uploads and a cold replay": busy, "without": quiet, "during a local replay": during_local_replay}
    run.compare("Appends", sides)


def replacement(run: Run) -> None:
    """The target is 15%. No worker runs while the last ledgers are written, so they stay on the bookies only."""
    tiered, entries = Tiered(run, _start_store(run)), run.scaled(LEDGER_ENTRIES // 4)
    cluster, uploaded = tiered.cluster, round(LEDGERS * TIERED_SHARE)
    _write_ledgers(cluster.uri, uploaded, entries)
    with tiered.autorecovery():
        tiered.admin.tier.flush()
    _write_ledgers(cluster.uri, LEDGERS - uploaded, entries)

    cluster.grow(4)
    lost, spare = cluster.bookies[0], cluster.bookies[3]
    held = _metric(lost, "bookie_WRITE_BYTES")
    lost.stop(signal.SIGTERM)
    began = time.perf_counter()
    tiered.admin.repair.recover([lost.id])
    seconds = time.perf_counter() - began
    assert not tiered.admin.repair.affected_ledgers([lost.id])
    copied = _metric(spare, "bookie_WRITE_BYTES")
    run.record(
        "Replacing a bookie whose ledgers are 90% tiered", {"copied %": 100 * copied / held, "repair s": seconds}
    )


PARTS = {
    "replay of 12 partitions": partial(replay, 12),
    "replay of 200 partitions": partial(replay, 200),
    "upload": upload,
    "appends": appends,
    "replacement": replacement,
}
