"""The cost of a takeover and of a backlog, for this checkout and the baseline."""

from __future__ import annotations

import os
import re
import signal
from functools import partial
from itertools import repeat

from .. import meter
from ..results import Figures
from ..run import Run
from ..servers import Cluster, Process, System
from . import topics
from .protocol import Endpoint, our_cluster

TAKEOVER, PARTITIONS = "Takeover, per partition", 200
BACKLOG, RECORDS = "A backlog of 1 KB records", 300_000
SESSION = ("-X", "zkTimeout=4000")
"""Shortens the wait for the killed broker's session."""


def _calls(broker: Process) -> int:
    def reports() -> list[str]:
        return re.findall(r"^calls=(\d+)$", broker.output(), re.M)

    before = len(reports())
    os.kill(broker.pid, signal.SIGUSR1)
    broker.wait_until(lambda: len(reports()) > before)
    return int(reports()[-1])


def _take_over(cluster: Cluster, partitions: int) -> Figures:
    """Start a broker, and store a record in each partition that its killed predecessor had open."""
    with cluster.broker(*SESSION, module="bench.programs.counting") as (broker, servers):

        def totals() -> tuple[float, ...]:
            return meter.cpu_seconds(broker.pid) * 1000, _calls(broker), cluster.store.requests()

        before = totals()
        topics.produce(servers, "wide", range(partitions))
        used = [(end - start) / partitions for start, end in zip(before, totals(), strict=True)]
    return dict(zip(("CPU ms", "metadata calls", "ZooKeeper requests"), used, strict=True))


def takeover(run: Run) -> None:
    partitions, sides = run.scaled(PARTITIONS), {}
    for system in run.checkouts:
        cluster = our_cluster(run, system, "zookeeper")
        with cluster.broker(*SESSION) as (_, servers):
            topics.create(servers, "wide", partitions)
            topics.produce(servers, "wide", range(partitions))
        sides[system.name] = partial(_take_over, cluster, partitions)
    run.compare(TAKEOVER, sides)


def _with_backlog(run: Run, system: System) -> Endpoint:
    """Fill a topic, and move it from the bookies' write caches to the page cache."""
    cluster = our_cluster(run, system)
    with cluster.broker() as (broker, servers):
        topics.create(servers, "backlog")
        topics.produce(servers, "backlog", repeat(0, run.scaled(RECORDS)), 1024)
        broker.stop()
    cluster.restart()
    for path in (path for bookie in cluster.bookies for path in bookie.logs()):
        path.read_bytes()
    broker, servers = run.hold(cluster.broker("-X", "tail.cache.bytes=0"))
    endpoint = Endpoint(servers, [broker.pid, *cluster.pids])
    endpoint.run_client("read", "backlog", 1024)
    return endpoint


def backlog(run: Run) -> None:
    endpoints = {system.name: _with_backlog(run, system) for system in run.checkouts}
    run.compare(BACKLOG, {name: partial(each.run_client, "read", "backlog", 1024) for name, each in endpoints.items()})
