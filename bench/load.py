"""Append loads, and the control of a driver process that applies a load in rounds.

A driver (`bench.append_driver`, or Java's `Drive` with `paced=true`) reads a line `LEAD_IN SECONDS`, works for both
periods, and prints the figures of the second as a line of JSON. It stays warm between rounds and exits at end of input.
"""

from __future__ import annotations

import contextlib
import json
import platform
import statistics
import subprocess
import sysconfig
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

TIMEOUT_SECONDS = 600.0


@dataclass(frozen=True)
class Load:
    """One producer appends to its ledgers in rotation, with at most `window` appends in flight."""

    ledgers: int
    window: int
    sizes: tuple[int, ...]
    """Entry sizes, used in rotation."""
    ages: tuple[int, ...] = (0,)
    """The number of entries in each ledger before the first round, used in rotation."""
    bookies: int = 3
    write_quorum: int = 3
    """The ensemble size is 3, and the ack quorum 2."""

    def options(self) -> dict[str, object]:
        sizes, ages = (",".join(map(str, numbers)) for numbers in (self.sizes, self.ages))
        return {"ledgers": self.ledgers, "window": self.window, "sizes": sizes, "ages": ages}


BROKER = Load(
    ledgers=5000,
    window=5000,
    # A prime number of sizes, so that each ledger gets all of them.
    sizes=tuple(4096 if n % 50 == 49 else 1024 if n % 10 == 4 else 50 + n * 37 % 200 for n in range(101)),
    # Entry ids take one, two and three bytes in protocol v3.
    ages=tuple(17_000 if n == 999 else n * 37 % 300 if n % 4 == 0 else n % 7 for n in range(1000)),
    bookies=5,
)


def interpreter() -> str:
    """Name this interpreter and the optimisations that it was built with."""
    configured = sysconfig.get_config_var("CONFIG_ARGS") or ""
    # Debian uses profiles without the configure option, so the absence of the option proves nothing.
    found = [name for name, flag in (("PGO", "--enable-optimizations"), ("LTO", "--with-lto")) if flag in configured]
    build = ", ".join([*(found or ["no PGO or LTO option"]), platform.python_compiler()])
    return f"{platform.python_implementation()} {platform.python_version()} ({build})"


def warm_up(rate_over: Callable[[float], float], seconds: float) -> dict[str, Any]:
    """Run for `seconds`, then until the rate is steady, but at most twice as long.

    The rate is steady when the medians of the last three intervals and of the three before differ by under 10%.
    """
    rates: list[float] = []
    steady = False
    while not steady and len(rates) < 12:
        rates.append(rate_over(max(seconds / 6, 0.05)))
        if len(rates) >= 6:
            earlier, recent = statistics.median(rates[-6:-3]), statistics.median(rates[-3:])
            steady = abs(recent - earlier) < 0.1 * earlier
    return {"steady": steady, "rates": [round(rate) for rate in rates]}


class Driver:
    """A running driver process."""

    def __init__(self, argv: Sequence[str], environ: Mapping[str, str]) -> None:
        self._log = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115
        self._process = subprocess.Popen(
            argv, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log, text=True
        )
        self.pid = self._process.pid

    def run(self, seconds: float, lead_in: float = 0.0) -> dict[str, Any]:
        """Run one round. Raises RuntimeError if the driver exits or hangs."""
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        watchdog = threading.Timer(lead_in + seconds + TIMEOUT_SECONDS, process.kill)
        watchdog.start()
        try:
            with contextlib.suppress(BrokenPipeError):
                print(lead_in, seconds, file=process.stdin, flush=True)
            for line in process.stdout:
                if line.startswith("{"):
                    return dict(json.loads(line))
            code = process.wait()
        finally:
            watchdog.cancel()
        self._log.seek(0)
        raise RuntimeError(f"the driver exited with {code}: {self._log.read()[-3000:]}")

    def close(self, grace: float = 0.0) -> None:
        """End the input, and kill the process if it has not exited after `grace` seconds."""
        with self._log, contextlib.suppress(BrokenPipeError, subprocess.TimeoutExpired), self._process as process:
            try:
                process.communicate(timeout=grace)
            finally:
                process.kill()
