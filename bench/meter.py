"""Measures what processes use, as Linux counts it."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

from .results import Figures

HZ = os.sysconf("SC_CLK_TCK")
IDLE_CORES, IDLE_INTERVAL, IDLE_LIMIT_SECONDS = 0.15, 0.5, 60.0
PROGRAM_LIMIT_SECONDS = 1800.0


def cpu_seconds(*pids: int) -> float:
    """Return the CPU time of running processes, without their children's."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the id that clock_getcpuclockid returns


def host_seconds() -> Figures:
    """Return how long the cores have been idle, have waited for I/O, and were taken by the hypervisor, since the boot.

    Stolen time delays every process, although the CPU time of none grows.
    """
    ticks = Path("/proc/stat").read_text().split()
    return {name: int(ticks[index]) / HZ for name, index in {"idle s": 4, "I/O wait s": 5, "stolen s": 8}.items()}


def proc_value(pid: int, file: str, name: str) -> int:
    return int(Path(f"/proc/{pid}/{file}").read_text().partition(f"{name}:")[2].split()[0])


def megabytes(pid: int, field: str = "VmRSS") -> float:
    """Return the resident memory of a process, or another field of its status, such as its peak `VmHWM`."""
    return proc_value(pid, "status", field) * 1024 / 1e6


def reset_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def descendants(pid: int) -> list[int]:
    children = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                children += map(int, path.read_text().split())
    return [each for child in children for each in (child, *descendants(child))]


def wait_idle(*pids: int, cores: float = IDLE_CORES, limit: float = IDLE_LIMIT_SECONDS) -> None:
    """Wait up to `limit` seconds for the end of background work, by default in all processes that this one started."""
    deadline = time.monotonic() + limit
    while (watched := pids or descendants(os.getpid())) and time.monotonic() < deadline:
        with contextlib.suppress(OSError):  # one has exited
            before = cpu_seconds(*watched)
            time.sleep(IDLE_INTERVAL)
            if cpu_seconds(*watched) - before < cores * IDLE_INTERVAL:
                return


class Cost(NamedTuple):
    """Totals of one process. Bytes read include the page cache and sockets."""

    cpu: float = 0.0
    read: float = 0.0
    peak_mb: float = 0.0

    @classmethod
    def so_far(cls, pid: int) -> Cost:
        return cls(cpu_seconds(pid), proc_value(pid, "io", "rchar"), megabytes(pid, "VmHWM"))

    def since(self, start: Cost) -> Cost:
        return Cost(self.cpu - start.cpu, self.read - start.read, self.peak_mb)

    def figures(self, units: float = 1.0, time_unit: str = "s") -> Figures:
        """Return the cost of one of `units` units of work."""
        cpu = self.cpu / units * {"s": 1, "ms": 1e3, "µs": 1e6}[time_unit]
        return {f"CPU {time_unit}": cpu, "bytes read": self.read / units, "peak MB": self.peak_mb}


class Finished(NamedTuple):
    output: str
    cost: Cost

    def json(self) -> Any:
        """Decode the first object that begins a line. Log lines may surround it."""
        return json.JSONDecoder().raw_decode(self.output, f"\n{self.output}".index("\n{"))[0]


def run_program(argv: Sequence[object], environment: Mapping[str, str], codes: Container[int] = (0,)) -> Finished:
    """Run a program to its end. Raises RuntimeError if it hangs, or if its exit code is not in `codes`."""
    words, peak, deadline = [*map(str, argv)], 0.0, time.monotonic() + PROGRAM_LIMIT_SECONDS
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+", errors="replace") as errors:
        with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=environment) as child:
            try:
                while os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is None:
                    if time.monotonic() > deadline:
                        raise RuntimeError(f"{' '.join(words)} did not end within {PROGRAM_LIMIT_SECONDS:g} s")
                    with contextlib.suppress(IndexError):  # it has just exited
                        peak = megabytes(child.pid, "VmHWM")  # `ru_maxrss` would include this process at the fork
                    time.sleep(0.05)
                cost = Cost(cpu_seconds(child.pid), 0.0, peak)
            finally:
                child.kill()
        output.seek(0)
        errors.seek(0)
        if child.returncode not in codes:
            text = output.read()[-500:] + errors.read()[-2500:]
            raise RuntimeError(f"{' '.join(words)} exited with {child.returncode}: {text}")
        return Finished(output.read(), cost)


class Sampler:
    """Adds up the CPU time of this process and its descendants by polling them, without the time of the polling.

    It counts processes that nobody waits for, such as the workers of PySpark's daemon, and misses at most the last
    `INTERVAL` of each.
    """

    INTERVAL = 0.03

    def __init__(self) -> None:
        self._running = {os.getpid(): 0.0}
        self._ended: Counter[int] = Counter()
        self._unrelated: set[int] = set()
        self._overhead = 0.0
        self._lock, self._stop = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def stopwatch(self, ignored: Container[int] = ()) -> Callable[[], float]:
        """Return a function that gives the CPU seconds since now, of all processes but the `ignored` ones."""

        def seconds() -> float:
            with self._lock:
                self._poll()
                used = [*self._running.items(), *self._ended.items()]
                return sum(each for pid, each in used if pid not in ignored) - self._overhead

        before = seconds()
        return lambda: seconds() - before

    def _poll(self) -> None:
        running = {int(name) for name in os.listdir("/proc") if name.isdigit()}
        self._unrelated &= running
        for pid in self._running.keys() - running:  # an unrelated process may get its id
            self._ended[pid] += self._running.pop(pid)
        found = {}
        for pid in running - self._unrelated:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found[pid] = _fields(pid)
        for pid, fields in sorted(found.items(), key=lambda each: (int(each[1][19]), each[0])):  # parents start first
            if pid in self._running or int(fields[1]) in self._running:
                self._running[pid] = (int(fields[11]) + int(fields[12])) / HZ
            else:
                self._unrelated.add(pid)

    def _run(self) -> None:
        while not self._stop.wait(self.INTERVAL):
            with self._lock:
                self._poll()
                self._overhead = time.thread_time()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


def _fields(pid: int) -> list[str]:
    """Return the fields of a process's `stat` that follow its name, which may contain spaces."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
