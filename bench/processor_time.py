"""Processor time that other processes used, in seconds, as Linux counts it."""

from __future__ import annotations

import contextlib
import os
import resource
import threading
import time
from collections.abc import Container
from pathlib import Path
from typing import Self

HZ = os.sysconf("SC_CLK_TCK")


def of_process(pid: int) -> float:
    """What a process has used by itself."""
    user, system = _fields(pid)[11:13]
    return (int(user) + int(system)) / HZ


def page_faults(pid: int) -> int:
    """Count the minor page faults of a process."""
    return int(_fields(pid)[7])


def of_ended_children() -> float:
    """What the children of this process have used that it has waited for."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def of_descendants(pid: int, without: Container[int] = ()) -> float:
    """What the processes that a process started have used, and those that these started, ended ones too; not those
    `without`. Of the children of `pid` itself only the living count."""
    running = _all_processes()
    children: dict[int, list[int]] = {}
    for child, fields in running.items():
        children.setdefault(int(fields[1]), []).append(child)
    ticks = 0
    waiting = [child for child in children.get(pid, ()) if child not in without]
    while waiting:
        process = waiting.pop()
        ticks += sum(map(int, running[process][11:15]))
        waiting += [child for child in children.get(process, ()) if child not in without]
    return ticks / HZ


class Sampler:
    """Adds up the CPU time of this process and its descendants by polling them, without the time of the polling.

    Unlike `of_descendants`, it counts processes that nobody waits for, such as the workers of PySpark's daemon. It
    misses at most the last `INTERVAL` of each.
    """

    INTERVAL = 0.03

    def __init__(self) -> None:
        self.used = {os.getpid(): 0.0}
        """The seconds of each process so far, including those that have ended."""
        self._unrelated: set[int] = set()
        self._overhead = 0.0
        self._lock, self._stop = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def seconds(self) -> float:
        with self._lock:
            self._poll()
            return sum(self.used.values()) - self._overhead

    def _poll(self) -> None:
        running = {int(name) for name in os.listdir("/proc") if name.isdigit()}
        self._unrelated &= running
        found = {}
        for pid in running - self._unrelated:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found[pid] = _fields(pid)
        for pid, fields in sorted(found.items(), key=lambda each: (int(each[1][19]), each[0])):  # parents start first
            if pid in self.used or int(fields[1]) in self.used:
                self.used[pid] = (int(fields[11]) + int(fields[12])) / HZ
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


def _all_processes() -> dict[int, list[str]]:
    found: dict[int, list[str]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # ended meanwhile
            found[int(path.name)] = _fields(int(path.name))
    return found


def _fields(pid: int) -> list[str]:
    """From the state on: what stands behind the name, which may have blanks."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
