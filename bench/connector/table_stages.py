"""Runs the job `to_table` for `table_backlog.py` as if it had a cluster, and prints the CPU time of its longest path.

The arguments are the job's options as JSON, the factor for its size limits, and the cluster's cores. Each task runs in
this process, on a copy of its input as under Spark. A stage takes as long as its tasks need on those cores, and all
else is the driver's part. That leaves out the start of Spark's tasks.
"""

from __future__ import annotations

import heapq
import json
import pickle
import sys
import time
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

import pandas  # noqa: F401 - so that no measurement includes an import

import bookkeeper.spark
from bookkeeper.tables import job, runner, source
from bookkeeper.tables.formats.delta import table as delta  # noqa: F401
from bookkeeper.tables.storage import layout

LIMITS = {
    "storage.layout": ("FILE_BYTES", "SMALL_BYTES"),
    "runner": ("DRIVER_BYTES",),
    "tasks": ("ROW_GROUP_BYTES",),
    "source": ("BATCH_BYTES", "MAX_BATCH_BYTES", "SHARD_BYTES"),
    "upsert.latest": ("SEARCHED_KEYS",),
    "table": ("MARKED_BYTES",),
    "storage.exchange": ("INLINE_BYTES",),
}


def scale_limits(factor: float) -> None:
    for name, limits in LIMITS.items():
        settings = vars(import_module(f"bookkeeper.tables.{name}"))
        settings.update({each: max(1, int(settings[each] * factor)) for each in limits})
    layout.packed.__defaults__ = (layout.FILE_BYTES,)
    for name in source._DEFAULTS.keys() & {"maxbytespertrigger", "targetpartitionbytes"}:
        source._DEFAULTS[name] = str(int((int(source._DEFAULTS[name].removesuffix("m")) << 20) * factor))


class Stages:
    """Stands in for the job's `TaskRunner`."""

    def __init__(self, cores: int) -> None:
        self.cores, self.in_tasks, self.sequential = cores, 0.0, 0.0

    def parallelism(self) -> int:
        return self.cores

    def close(self) -> None:
        pass

    def __call__(self, units: Sequence[Any], work: Callable[[Any], Any], size: float) -> list[Any]:
        if size <= runner.DRIVER_BYTES or not units:
            return list(map(work, units))
        shipped, results, busy = pickle.dumps((work, list(map(pickle.dumps, units)))), [], [0.0] * self.cores
        for number in range(len(units)):
            started = time.process_time()
            own_work, packed = pickle.loads(shipped)
            results.append(pickle.dumps(own_work(pickle.loads(packed[number]))))
            used = time.process_time() - started
            heapq.heapreplace(busy, busy[0] + used)
            self.in_tasks += used
        self.sequential += max(busy)
        name = getattr(getattr(work, "func", work), "__name__", type(work).__name__)
        print(f"{name}: {len(units)} tasks, {sum(busy):.2f} s in all, {max(busy):.2f} s in sequence", file=sys.stderr)
        return list(map(pickle.loads, results))


def main() -> None:
    scale_limits(float(sys.argv[2]))
    stages = Stages(int(sys.argv[3]))
    vars(job)["TaskRunner"] = lambda *_, **__: stages
    started = time.process_time()
    report = bookkeeper.spark.to_table(None, **json.loads(sys.argv[1]))
    total = time.process_time() - started
    driver = total - stages.in_tasks
    figures = {"usable cores": total / (driver + stages.sequential), "CPU s": total, "driver's CPU s": driver}
    print(json.dumps(figures | {"records": report.records}))


if __name__ == "__main__":
    main()
