"""Decides whether a process hangs, from the heartbeats of its event loop (spec bookie-server §1.16).

Time is counted in the observer's own checks, so a pause of the whole machine counts as one check. A check without a
heartbeat raises the suspicion, unless the kernel shows a reason for the silence, which lowers it:

- A thread waits for a disk. Any thread counts, because it may hold the interpreter's lock. A restart would not help.
- The process is starting, and a thread computes. A restart would repeat that work.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from pathlib import Path

CHECK_SECONDS = 1.0
HEARTBEAT_SECONDS = CHECK_SECONDS / 2

UNRESPONSIVE_SECONDS = 10.0
HANG_SECONDS = 60.0

HANG_SIGNAL = signal.SIGUSR2
"""Makes a server print its stacks and end. Unlike SIGABRT, it leaves no core file with data and secrets."""


class HangDetector:
    """Observes one process. Call `check` every `interval` seconds."""

    def __init__(self, pid: int, timeout: float) -> None:
        self.interval = min(CHECK_SECONDS, timeout / 4)
        self._pid = pid
        self._timeout = timeout
        self._silence = 0.0
        self._suspicion = 0.0

    @property
    def is_responsive(self) -> bool:
        return self._silence < min(UNRESPONSIVE_SECONDS, self._timeout / 2)

    @property
    def hangs(self) -> bool:
        return self._suspicion >= self._timeout

    def check(self, *, had_heartbeat: bool, is_starting: bool) -> None:
        if had_heartbeat:
            self._silence = self._suspicion = 0.0
            return
        states = thread_states(self._pid)
        is_explained = "D" in states or (is_starting and "R" in states)
        self._silence += self.interval
        self._suspicion = max(0.0, self._suspicion + (-self.interval if is_explained else self.interval))


def thread_states(pid: int) -> set[str]:
    """Return Linux's state letters for the threads of a process, except the calling one. Without `/proc`, assume R."""
    if not os.path.isdir("/proc/self/task"):
        return {"R"}
    states = set()
    with contextlib.suppress(OSError):  # the process has ended
        for thread in set(os.listdir(f"/proc/{pid}/task")) - {str(threading.get_native_id())}:
            with contextlib.suppress(OSError):
                states.add(Path(f"/proc/{pid}/task/{thread}/stat").read_bytes().rpartition(b") ")[2][:1].decode())
    return states
