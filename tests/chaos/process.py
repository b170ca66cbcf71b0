"""Child processes that end with the campaign, and waiting for conditions."""

import asyncio
import contextlib
import inspect
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
LAUNCHER = (sys.executable, "-m", "tests.chaos.launcher")
PATIENCE = 300


class Stuck(AssertionError):
    """The cluster did not reach a state that it must reach."""


async def until(condition, what, *, seconds=PATIENCE, interval=0.2):
    deadline = time.monotonic() + seconds
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        if time.monotonic() > deadline:
            raise Stuck(f"waited {seconds} s for {what}")
        await asyncio.sleep(interval)


class Process:
    def __init__(self, log):
        self.log, self.name = log, log.stem
        self._child = None

    def spawn(self, *argv, **variables):
        assert not self.running, self.name
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *map(str, argv)],
                cwd=REPOSITORY,
                env={**os.environ, **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def pid(self):
        return self._child.pid

    @property
    def running(self):
        return self._child is not None and self._child.poll() is None

    def output(self):
        return self.log.read_text(errors="replace")

    def resident_mb(self):
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20

    async def exit_code(self):
        await until(lambda: not self.running, f"{self.name} to exit", interval=0.05)
        return self._child.returncode

    async def stop(self, how=signal.SIGTERM):
        if self.running:
            self._child.send_signal(how)
            await self.exit_code()

    async def kill(self):
        await self.stop(signal.SIGKILL)

    @contextlib.contextmanager
    def paused(self):
        self._child.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._child.send_signal(signal.SIGCONT)
