"""Compare CPU time per append with another checkout: `python -m bench.append_cpu ../baseline`.

Both run on this interpreter with this checkout's driver, each on its own bookies, in alternating rounds. The time is
that of the client and all bookies, up to the flush of the round's last entry. Run `make compile` in both first.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import sys
import time
from pathlib import Path

from . import processor_time
from .load import BROKER, Driver, Load, interpreter

ROOT = Path(__file__).resolve().parents[1]
FLUSH_SECONDS = 2

ROWS = {
    "broker-like, v2": (BROKER, "v2"),
    "broker-like, v3": (BROKER, "v3"),
    "100 B, 1 ledger": (Load(1, 2000, (100,)), "v2"),
    "1 KB, 1 ledger": (Load(1, 2000, (1024,)), "v2"),
    "100 B, 100 ledgers": (Load(100, 5000, (100,)), "v2"),
    "1 KB, 100 ledgers": (Load(100, 5000, (1024,)), "v2"),
}
BOOKIE_SETTINGS = {
    "dbStorage_writeCacheMaxSizeMb": 256,
    "flushInterval": FLUSH_SECONDS * 1000,
    "journalMaxSizeMB": 256,
    "journalMaxBackups": 1,
    "listeningInterface": "lo",
}
# The pauses between rounds would otherwise make every writer publish its LAC.
CLIENT_SETTINGS = {"addEntryTimeoutSec": 60, "explicitLacInterval": 600_000}


def start(checkout: Path, load: Load, protocol: str) -> Driver:
    options = load.options() | {
        "bookies": load.bookies,
        "bookie-settings": json.dumps(BOOKIE_SETTINGS),
        "client-settings": json.dumps(CLIENT_SETTINGS | {"protocol": protocol}),
    }
    argv = [sys.executable, "-m", "bench.append_driver", *(f"--{key}={value}" for key, value in options.items())]
    return Driver(argv, {**os.environ, "PYTHONPATH": f"{checkout / 'src'}{os.pathsep}{ROOT}"})


def wait_flushed(driver: Driver) -> None:
    time.sleep(FLUSH_SECONDS)
    for _ in range(200):
        before = processor_time.of_descendants(driver.pid)
        time.sleep(0.3)
        if processor_time.of_descendants(driver.pid) - before < 0.015:
            return
    raise RuntimeError("the bookies are still busy a minute after the last append")


def measure(driver: Driver, seconds: float) -> dict[str, float]:
    """Return the microseconds of CPU time per append in one round."""
    client, bookies = processor_time.of_process(driver.pid), processor_time.of_descendants(driver.pid)
    scale = 1e6 / driver.run(seconds)["total"]
    wait_flushed(driver)
    client = (processor_time.of_process(driver.pid) - client) * scale
    bookies = (processor_time.of_descendants(driver.pid) - bookies) * scale
    return {"client": client, "bookies": bookies, "total": client + bookies}


def compare(name: str, options: argparse.Namespace) -> None:
    drivers, labels = [], []
    rounds: tuple[list[dict[str, float]], ...] = ([], [])
    with contextlib.ExitStack() as stack:
        for checkout in (options.baseline.resolve(), ROOT):
            drivers.append(start(checkout, *ROWS[name]))
            stack.callback(drivers[-1].close, grace=120)
            # Warm up before the next cluster starts, or both could choose the same ports.
            labels.append("{package}, {build}".format_map(drivers[-1].run(options.seconds / 2)))
        for driver in drivers:
            wait_flushed(driver)
        for pair in range(options.pairs):
            for side in (1, 0) if pair % 2 else (0, 1):
                rounds[side].append(measure(drivers[side], options.seconds))
    changes = [new["total"] / old["total"] - 1 for old, new in zip(*rounds, strict=True)]
    print(f"{name}: {statistics.median(changes):+.0%} ({min(changes):+.0%} to {max(changes):+.0%})")
    for label, found in zip(labels, rounds, strict=True):
        medians = (f"{part} {statistics.median(each[part] for each in found):5.1f}" for part in found[0])
        print("", *medians, label, sep="  ", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("baseline", type=Path, help="the root of the other checkout")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of a round")
    parser.add_argument("--only", default="", help="rows whose name contains this text")
    options = parser.parse_args()
    if not (options.baseline / "src" / "bookkeeper").is_dir():
        parser.error(f"{options.baseline} is not a checkout: it has no src/bookkeeper")
    if options.pairs < 1 or options.seconds <= 0:
        parser.error("--pairs and --seconds must be positive")
    if not (names := [name for name in ROWS if options.only in name]):
        parser.error(f"--only matches none of: {'; '.join(ROWS)}")
    print(f"CPU microseconds per append on {interpreter()}; medians, baseline first", flush=True)
    for name in names:
        compare(name, options)


if __name__ == "__main__":
    main()
