"""The time that a new process takes to import the blocking client, create a ledger and append an entry."""

from __future__ import annotations

import subprocess
import sys
import time
from functools import partial

from .results import Figures
from .run import Run
from .servers import OURS, SMALL_CACHES, Cluster, System

SCRIPT = """
import sys, time
from bookkeeper.sync import connect
with connect(sys.argv[1]) as client, client.create_ledger() as ledger:
    ledger.append(b"x")
    print(time.time(), time.process_time())
"""


def _measure(system: System, uri: str) -> Figures:
    began = time.time()
    ended, cpu = map(
        float, subprocess.check_output([sys.executable, "-c", SCRIPT, uri], env=system.environment()).split()
    )
    return {"ms": 1000 * (ended - began), "CPU ms": 1000 * cpu}


def first_append(run: Run) -> None:
    cluster = run.hold(Cluster(OURS, run.directory() / "cluster", store="sqlite", **SMALL_CACHES))
    run.compare("Up to the first append", {each.name: partial(_measure, each, cluster.uri) for each in run.checkouts})


PARTS = {"first append": first_append}
