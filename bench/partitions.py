"""Failovers and topic administration with many partitions, on the secure nodes of `bench.nodes`. Needs root.

Kafka runs on the same machines and links, with TLS on every connection. Each measurement has a new cluster.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from . import meter
from .kafka import apache
from .nodes import SUBNET, SecureNodes, connect_machines
from .results import Figures
from .run import Run
from .servers import OURS, System

LOST_REGISTRATION = "has lost its registration"


def _run_client(prefix: list[str], workload: str, root: Path, run: Run, servers: object) -> Figures:
    argv = [sys.executable, "-m", "bench.programs.partition_client", workload, root, run.options.scale]
    return dict(meter.run_program([*prefix, *argv, json.dumps(servers)], OURS.environment()).json())


def _ours(system: System, workload: str, run: Run) -> Figures:
    with tempfile.TemporaryDirectory(prefix="data-", dir=run.options.directory) as root, ExitStack() as stack:
        nodes = SecureNodes(stack, system, Path(root))
        asyncio.run(nodes.start())
        nodes.command("acl", "add", "--principal=User:*", "--operation=Delete", "--topic=*", "--conf", "native.profile")
        servers = {kind: nodes.pids(kind) for kind in ("broker", "bookie", "etcd", "node")}
        figures = _run_client(nodes.client, workload, Path(root), run, servers)
        lost = sum(machine.output().count(LOST_REGISTRATION) for machine in nodes.machines)
        return figures | {"lost registrations": lost}


def _kafka(workload: str, run: Run) -> Figures:
    with tempfile.TemporaryDirectory(prefix="data-", dir=run.options.directory) as root, ExitStack() as stack:
        *machines, client = connect_machines(stack, Path(root, "delay"))
        hosts = {f"{SUBNET}.{number}": prefix for number, prefix in enumerate(machines, 1)}
        config, pids = stack.enter_context(apache.secure_brokers(Path(root), hosts))
        Path(root, "kafka.librdkafka.json").write_text(json.dumps(config))
        return _run_client(client, workload, Path(root), run, {"broker": pids})


def measure(row: str, workload: str, run: Run) -> None:
    sides = {system.name: partial(_ours, system, workload, run) for system in run.checkouts}
    run.compare(row, sides | {f"Kafka {apache.NEWEST}": partial(_kafka, workload, run)})


PARTS = {
    "administration": partial(measure, "Creating and deleting topics", "administration"),
    "stop": partial(measure, "A broker with 1,000 written partitions stops", "stop"),
    "kill": partial(measure, "A broker with 1,000 written partitions is killed", "kill"),
}
