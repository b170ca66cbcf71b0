"""Three secure nodes, each with etcd, a bookie and a broker, and a client on a fourth machine. Needs root.

A machine is a network namespace. Only the brokers' tail cache differs from the defaults, so that a small backlog comes
from the bookies. Each measurement has a new cluster, because the places of the leaders affect it.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from tests.chaos.process import PATIENCE, until
from tests.support.joined import COMMAND, JoinedCluster, voters_in
from tests.support.kafka_workloads import GRANTS
from tests.support.programs import require

from . import meter
from .programs.delayed_links import DEVICE, set_round_trip
from .results import Figures
from .run import Run
from .servers import OURS, System

SUBNET = "10.9.0"
KINDS = "node", "etcd", "bookie", "broker", "autorecovery", "maintain", "backup"

_CONFIGURE = f"""
ip link set lo up
ip link set {DEVICE} mtu 65000 txqueuelen 10000 up
ip address add "$0/32" dev {DEVICE}
ip route add {SUBNET}.0/24 dev {DEVICE} initcwnd 200 initrwnd 200 congctl reno
for each in rmem wmem; do echo 4096 16000000 32000000 > /proc/sys/net/ipv4/tcp_$each; done
"""
"""The large windows keep TCP from adding round trips."""


def connect_machines(stack: ExitStack, control: Path) -> list[list[str]]:
    """Create four connected network namespaces, and return the command prefix that enters each."""

    def start(*argv: str) -> str:
        words = ["setpriv", "--pdeathsig", "KILL", *argv]
        child = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, env=OURS.environment()))
        stack.callback(child.kill)
        if not (child.stdout and child.stdout.readline()):
            raise RuntimeError("this benchmark needs root, network namespaces and /dev/net/tun")
        return str(child.pid)

    set_round_trip(control, 0)
    pids = [start("unshare", "--net", "sh", "-c", "echo; exec sleep infinity") for _ in range(4)]
    start(sys.executable, "-m", "bench.programs.delayed_links", str(control), *pids)
    prefixes = [["nsenter", "--net", "--target", pid] for pid in pids]
    for number, prefix in enumerate(prefixes, 1):
        subprocess.run([*prefix, "sh", "-ec", _CONFIGURE, f"{SUBNET}.{number}"], check=True)
    return prefixes


class SecureNodes:
    """A cluster that runs until `stack` closes. `root` gets the clients' profiles, and the links' control file."""

    def __init__(self, stack: ExitStack, system: System, root: Path, *options: str) -> None:
        self._stack, self._root, self.environment = stack, root, system.environment()
        self.environment["PATH"] += f"{os.pathsep}{Path(require('etcd')).parent}"
        *self._prefixes, self.client = connect_machines(stack, root / "delay")
        self.machines = JoinedCluster(root, 3, ("--broker", *options)).machines

    def command(self, *words: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        argv = [*self._prefixes[0], *COMMAND, *map(str, words)]
        done = subprocess.run(
            argv, cwd=self._root, env=self.environment, capture_output=True, text=True, timeout=PATIENCE
        )
        if check and done.returncode:
            raise RuntimeError(f"{words} failed: {done.stderr}")
        return done

    async def start(self) -> None:
        machines, hosts = self.machines, [f"{SUBNET}.{number}" for number in (1, 2, 3)]
        self.command("cluster", "create", *hosts, "--dir", machines[0].directory)
        self._stack.callback(lambda: asyncio.run(self._kill()))
        for machine, host, prefix in zip(machines, hosts, self._prefixes, strict=True):
            machine.host, machine.join = host, self._root / f"{host}.join"
            machine.start(command=(*prefix, *COMMAND), **self.environment)
        for machine in machines:
            await machine.ready()
        join = "--join", machines[0].join
        self.command("profile", "create", "native", "--role", "full", *join)
        self.command("profile", "create", "kafka", *join, "--kafka", *GRANTS)
        status = partial(self.command, "cluster", "status", "--json", *join, check=False)
        await until(lambda: voters_in(status()) == set(hosts), "three voters", interval=1)

    def _children(self) -> list[int]:
        running = [each.process for each in self.machines if each.process.running]
        return [pid for each in running for pid in meter.descendants(each.pid)]

    def processes(self) -> dict[str, int]:
        """Return the id of each process, by a name such as `broker 2`."""
        found = {}
        for number, machine in enumerate(self.machines, 1):
            for pid in machine.process.pid, *meter.descendants(machine.process.pid):
                with suppress(FileNotFoundError, ProcessLookupError):
                    words = [Path(each).name for each in Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:6]]
                    found |= {f"{kind} {number}": pid for kind in KINDS if kind in words}
        return dict(sorted(found.items()))

    def pids(self, kind: str) -> list[int]:
        return [pid for name, pid in self.processes().items() if name.startswith(kind)]

    async def _kill(self) -> None:
        for pid in self._children():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        await asyncio.gather(*(each.process.kill() for each in self.machines))


def measure(row: str, workload: str, run: Run) -> None:
    def side(system: System) -> Figures:
        with tempfile.TemporaryDirectory(prefix="data-", dir=run.options.directory) as root, ExitStack() as stack:
            nodes = SecureNodes(stack, system, Path(root), "--set", "broker.tail.cache.bytes=1000000")
            asyncio.run(nodes.start())
            servers = json.dumps({name: nodes.pids(name) for name in ("broker", "bookie")})
            argv = [sys.executable, "-m", "bench.programs.node_client", workload, root, run.options.scale, servers]
            return dict(meter.run_program([*nodes.client, *argv], nodes.environment).json())

    run.compare(row, {system.name: partial(side, system) for system in run.checkouts})


PARTS = {
    "2 ms": partial(measure, "A round trip of 2 ms", "costs"),
    "round trips": partial(measure, "Sequential round trips", "trips"),
}
