"""CPU time per append of this checkout and of another, each with its own client and bookies.

The time includes the client's start, and the flush of the last entry. Each measurement has new bookies, so that both
sides have the same age and contents. Bookies that ran side by side would start their periodic work together, and only
the side being measured would pay for it.
"""

from __future__ import annotations

import time
from functools import partial

from . import meter
from .compare.clusters import new_cluster
from .results import Figures
from .run import Run
from .servers import OURS, System

FLUSH_SECONDS, WARM_SECONDS = 2, 0.5


def _measure(run: Run, system: System, load: tuple[object, ...]) -> Figures:
    with new_cluster(run, system, flushInterval=FLUSH_SECONDS * 1000) as cluster:
        for duration in WARM_SECONDS, run.options.seconds:
            before = cluster.cpu()
            client = system.run("bench.programs.append", cluster.uri, duration, *load)
            time.sleep(FLUSH_SECONDS)
            meter.wait_idle()
        scale, bookies = 1e6 / client.json()["total"], cluster.cpu() - before
    seconds = {"client": client.cost.cpu, "bookies": bookies, "total": client.cost.cpu + bookies}
    return {f"{name} µs": used * scale for name, used in seconds.items()}


def appends(row: str, run: Run) -> None:
    run.compare(row, {system.name: partial(_measure, run, system, LOADS[row]) for system in (OURS, run.baseline)})


LOADS = {
    "100 B, one ledger": (100, 1, "auto", 1),
    "1 KB, one ledger": (1024, 1, "auto", 1),
    "100 B, 100 ledgers": (100, 100, "auto", 1),
    "1 KB, 100 ledgers": (1024, 100, "auto", 1),
    "v3, 100 B, 100 ledgers": (100, 100, "v3", 1),
    "v3, in runs of 6": (100, 100, "v3", 6),
}
"""The arguments of `bench.programs.append`."""

PARTS = {row: partial(appends, row) for row in LOADS}
