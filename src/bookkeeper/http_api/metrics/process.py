"""Prometheus's standard process metrics, read from Linux's `/proc`. Other systems export none."""

from __future__ import annotations

from ...runtime import Files
from .exposition import Exposition

TICKS = 100
"""Clock ticks per second of CPU time, which is the same on every Linux."""


def process_metrics(files: Files, started_ms: int, out: Exposition) -> None:
    """Read this process's resource usage, with blocking calls. `started_ms` is its start in epoch milliseconds."""
    out.process("process_start_time_seconds", "gauge", started_ms / 1000)
    try:
        times = _read(files, "/proc/self/stat").rpartition(b")")[2].split()
        status = _read(files, "/proc/self/status").decode("ascii", "replace")
        descriptors = len(files.listdir("/proc/self/fd"))
    except OSError:
        return
    out.process("process_cpu_seconds_total", "counter", (int(times[11]) + int(times[12])) / TICKS)
    out.process("process_open_fds", "gauge", descriptors)
    for line in status.splitlines():
        if line.startswith("VmRSS:"):
            out.process("process_resident_memory_bytes", "gauge", int(line.split()[1]) * 1024)


def _read(files: Files, path: str) -> bytes:
    """Read a file of `/proc`, which reports a size of zero."""
    with files.open(path) as file:
        return file.pread(1 << 16, 0)
