"""Three secure nodes under all kinds of load at once, with latency, memory and descriptors by the minute. Needs root.

The nodes have default settings, and a round trip takes 2 ms. In the fourth sixth of the run, one machine's link is
too narrow. The applications check their records, and all logs stay in the folder `mixed`.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from math import ceil
from pathlib import Path

from tests.chaos.process import PATIENCE
from tests.support.kafka_workloads import COPIES, EVENTS, PARTITIONS, WIDE, WIDE_PARTITIONS
from tests.support.tables import has_rows, job_command, rows
from tests.support.waiting import wait_until

from . import meter
from .nodes import SecureNodes
from .programs.delayed_links import limit_machine, set_round_trip
from .programs.mixed_client import NAMES
from .results import Figures
from .run import Run
from .servers import OURS

ROUND_TRIP_MS, SLOW_BYTES_PER_SECOND = 2, 150_000
STALL_SECONDS, START_SECONDS = 1.0, 45.0
JOB = "table job"

Samples = dict[str, list[tuple[float, float]]]
"""The end and the duration of each operation, by its name."""


class Applications:
    def __init__(self, stack: ExitStack, nodes: SecureNodes, root: Path) -> None:
        self._root, self.processes = root, {}
        conf = "--conf", "native.profile"
        for topic, partitions in {EVENTS: PARTITIONS, COPIES: PARTITIONS, WIDE: WIDE_PARTITIONS}.items():
            nodes.command("topic", "create", topic, "--partitions", partitions, *conf)
        nodes.command("acl", "add", "--principal=User:*", "--operation=Delete", "--topic=*", "--group=*", *conf)
        uri = f"distributedlog-{nodes.machines[0].config().metadataServiceUri}?namespace=/streams"
        commands = {name: [sys.executable, "-m", "bench.programs.mixed_client", name, str(root)] for name in NAMES}
        commands[JOB] = job_command(uri, COPIES, root / "table", profile=root / "native.profile", follow=True)
        for name, argv in commands.items():
            with (root / f"{name}.samples").open("w") as out, (root / f"{name}.log").open("w") as errors:
                child = subprocess.Popen([*nodes.client, *argv], env=nodes.environment, stdout=out, stderr=errors)
            self.processes[name] = stack.enter_context(child)
            stack.callback(child.kill)

    def check(self) -> None:
        for name, child in self.processes.items():
            if child.poll():
                raise RuntimeError(f"{name} has failed: {(self._root / f'{name}.log').read_text()[-450:]}")

    def _stop(self, name: str) -> None:
        self.processes[name].terminate()
        self.processes[name].wait(PATIENCE)
        self.check()

    def finish(self) -> int:
        """Return the number of records, after checking that each has reached both groups, and the table once."""

        def counts() -> tuple[int, ...]:
            time.sleep(1)
            self.check()
            exists = has_rows(table := self._root / "table")
            return tuple(rows(table, "count(*), count(distinct (_partition, id))", "")[0]) if exists else (0, 0)

        self._stop("producer")
        sent = (self._root / "producer.samples").read_bytes().count(b"\n")
        wait_until(lambda: counts()[1] >= sent, "the table to catch up", PATIENCE)
        for name in NAMES:
            self._stop(name)
        consumed = [(self._root / f"{name}.samples").read_bytes().count(b"group\n") for name in ("classic", "consumer")]
        if {*counts(), *consumed} != {sent}:
            raise RuntimeError(f"of {sent} records, the table has {counts()}, and the groups got {consumed}")
        return sent

    def samples(self, began: float) -> Samples:
        found: Samples = defaultdict(list)
        for name in NAMES:
            for line in (self._root / f"{name}.samples").read_text().splitlines():
                end, seconds, operation = line.split(" ", 2)
                found[operation].append((float(end) - began, float(seconds)))
        return found


def stalls(samples: list[tuple[float, float]]) -> Iterator[tuple[float, float]]:
    """Yield the start and the longest duration of each run of overlapping operations that took too long."""
    first = last = longest = 0.0
    for start, end in sorted((end - seconds, end) for end, seconds in samples if seconds > STALL_SECONDS):
        if longest and start > last:
            yield first, longest
            longest = 0.0
        first, last = (first, max(last, end)) if longest else (start, end)
        longest = max(longest, end - start)
    if longest:
        yield first, longest


def _percentiles(durations: list[float]) -> Figures:
    ordered, shares = sorted(durations), {"p50": 0.5, "p99": 0.99, "longest": 1}
    return {f"{name} ms": 1000 * ordered[ceil(share * len(ordered)) - 1] for name, share in shares.items()}


def _record_latency(run: Run, samples: Samples, intervals: int, slow: range, seconds: float) -> None:
    table: dict[tuple[str, int], Figures] = defaultdict(dict)
    for operation, each in samples.items():
        by_interval = defaultdict(list)
        for end, duration in each:
            by_interval[int(end // seconds)].append(duration)
        for number in by_interval.keys() & range(intervals):
            for figure, value in _percentiles(by_interval[number]).items():
                table[figure, number][f"{operation} {figure}"] = value
        for phase, numbers in {"healthy": {*range(intervals)} - {*slow}, "slow machine": slow}.items():
            if durations := [duration for number in numbers for duration in by_interval[number]]:
                run.record(f"{operation}, {phase}", {"count": len(durations), **_percentiles(durations)})
        if found := [f"{longest:.1f} s at {start:.0f} s" for start, longest in stalls(each) if start >= 0]:
            run.results.notes.append(f"Stalls of {operation}: {', '.join(found)}.")
    for (figure, number), figures in sorted(table.items()):
        run.record(f"Minute {(number + 1) * seconds / 60:g}, {figure}", figures)


def _record_processes(run: Run, minute: float, pids: Mapping[str, int]) -> None:
    """Fails if a process has ended. Counts only anonymous memory, because a host can reclaim the pages of programs."""
    meters: dict[str, Callable[[int], float]] = {
        "MB": lambda pid: meter.megabytes(pid, "RssAnon"),
        "descriptors": lambda pid: len(os.listdir(f"/proc/{pid}/fd")),
    }
    for unit, read in (meters | {"CPU s": meter.cpu_seconds}).items():
        run.record(f"Minute {minute:g}, {unit}", {f"{name} {unit}": read(pid) for name, pid in pids.items()})


def _keep_logs(root: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for path in (*root.glob("*.log"), *root.glob("*.samples")):
        shutil.copy(path, folder)


def mixed(run: Run) -> None:
    root, stack = run.directory(), run.hold(ExitStack())
    stack.callback(_keep_logs, root, run.options.directory / "mixed")
    asyncio.run((nodes := SecureNodes(stack, OURS, root)).start())
    set_round_trip(root / "delay", ROUND_TRIP_MS)
    applications = Applications(stack, nodes, root)
    time.sleep(START_SECONDS)
    pids = nodes.processes() | {name: applications.processes[name].pid for name in ("ledgers", JOB)}
    intervals, began = max(6, round(run.options.minutes)), time.time()
    seconds, slow = 60 * run.options.minutes / intervals, range(intervals // 2, intervals * 2 // 3)
    clock, span = time.strftime("%H:%M:%S"), f"{slow.start * seconds:.0f} s to {slow.stop * seconds:.0f} s"
    run.results.notes.append(f"The measurement began at {clock}. The third machine was slow from {span}.")
    for number in range(intervals):
        limit_machine(root / "delay", len(nodes.machines) if number in slow else 0, SLOW_BYTES_PER_SECOND)
        time.sleep(max(0.0, began + (number + 1) * seconds - time.time()))
        applications.check()
        _record_processes(run, (number + 1) * seconds / 60, pids)
        run.record(f"Minute {(number + 1) * seconds / 60:g}, the host since its start", meter.host_seconds())
    run.results.notes.append(f"Both groups and the table got each of {applications.finish():,} records once.")
    doctor = nodes.command("doctor", "--conf", "native.profile", check=False)
    (root / "doctor.log").write_text(doctor.stdout)
    run.results.notes.append(f"At the end, `doctor` exited with {doctor.returncode}.")
    _record_latency(run, applications.samples(began), intervals, slow, seconds)


PARTS = {"mixed load": mixed}
