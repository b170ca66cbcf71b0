"""Runs the job `to_table` for `table_scale.py`. For each number on its input, it stores that many records, and prints
what they cost. The argument has the job's options as JSON."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pandas  # noqa: F401 - so that no measurement includes an import

import bookkeeper.spark
from bookkeeper.spark.launch import spark_session
from bookkeeper.tables import cleaning, job, pipeline  # noqa: F401
from bookkeeper.tables.formats.delta import table as delta  # noqa: F401
from bookkeeper.tables.formats.iceberg import snapshots as iceberg_snapshots
from bookkeeper.tables.formats.iceberg import table as iceberg
from bookkeeper.tables.storage import layout

from .. import meter


def follow(options: dict[str, Any]) -> None:
    stop, advance = threading.Event(), _clock(options.pop("seconds_per_batch", 0))
    real, copies = options.pop("padding", (None, 0))
    print(flush=True)
    wanted, started = int(input()), time.process_time()

    def pause(report: Any) -> None:
        nonlocal wanted, started
        if report.records >= wanted and not stop.is_set():
            print(json.dumps({"CPU s": time.process_time() - started}), flush=True)
            if not (line := sys.stdin.readline()):
                stop.set()
            if report.batches == real:
                _pad(Path(options["table"]), [advance() for _ in range(copies)])
            wanted, started = wanted + int(line or 0), time.process_time()
            advance()

    bookkeeper.spark.to_table(None, follow=True, interval=0.001, stop=stop, on_progress=pause, **options)


def _clock(seconds: int) -> Callable[[], int]:
    """Return a function that lets this time pass for snapshots and their cleaning, and returns the milliseconds."""
    start, ahead = time.time(), 0

    def advance() -> int:
        nonlocal ahead
        ahead += seconds
        return int((start + ahead) * 1000)

    if seconds:
        for module in (pipeline, cleaning, iceberg, iceberg_snapshots):
            vars(module)["time"] = SimpleNamespace(time=lambda: start + ahead, monotonic=lambda: ahead)
    return advance


def _pad(table: Path, times: list[int]) -> None:
    """Add a copy of the current snapshot for each time, with as many files as a batch leaves."""
    number = int((table / "metadata" / "version-hint.text").read_text())
    metadata = json.loads((table / "metadata" / f"v{number}.metadata.json").read_text())
    last = metadata["snapshots"][-1]
    for at in times:
        version, own = layout.version_of(last["manifest-list"]) - 1, last["snapshot-id"] - 1
        os.link(last["manifest-list"], path := f"{table}/metadata/snap-{own}-0-{layout.new_uuid(version)}.avro")
        for name in (
            f"data/{layout.new_name(version)}",
            f"metadata/{layout.new_uuid(version)}",
            f"{layout.STATES}/{version}",
        ):
            (table / f"{name}.json").touch()
        metadata["snapshot-log"].append(entry := {"snapshot-id": own, "timestamp-ms": at})
        last = last | entry | {"parent-snapshot-id": own + 1, "manifest-list": path}
        metadata["snapshots"].append(last)
    metadata["current-snapshot-id"] = metadata["refs"]["main"]["snapshot-id"] = last["snapshot-id"]
    (table / "metadata" / f"v{number + 1}.metadata.json").write_text(json.dumps(metadata))


def run_on_spark(options: dict[str, Any]) -> None:
    """Make a single run for each request, because a following job would also poll the tables that are done."""
    bookkeeper.spark.to_table(None, **options)
    with spark_session("bench", "local[2]", {}) as spark, meter.Sampler() as sampler:
        jvms = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
        print(flush=True)
        for line in sys.stdin:
            used = sampler.stopwatch()
            if bookkeeper.spark.to_table(spark, **options).records != int(line):
                raise RuntimeError(f"the job did not store {line.strip()} records")
            memory = sum(meter.megabytes(pid, "VmHWM") for pid in (os.getpid(), *map(int, jvms)))
            print(json.dumps({"CPU s": used(), "driver's MB": memory}), flush=True)


if __name__ == "__main__":
    given = json.loads(sys.argv[1]) | {"portable_names": True}
    (run_on_spark if given.pop("spark", False) else follow)(given)
