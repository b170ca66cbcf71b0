"""Checks that a bookie keeps acknowledged entries when it crashes during appends, flushes, compaction and replay.

As a script, it runs `python -m tests.simulator --workload crashes` once for each storage engine.
"""

from __future__ import annotations

import argparse
import os
import sys

from bookkeeper.bookie.storage.engines import ENGINES

from .__main__ import replay_command
from .runner import run_many
from .workloads.options import Options


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.crashes", description=__doc__.split("\n")[0])
    parser.add_argument("--engine", action="append", choices=list(ENGINES), help="default: all")
    parser.add_argument("--seeds", type=int, default=2000, help="seeds per engine")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    failed = False
    for engine in arguments.engine or ENGINES:
        options = Options(workload="crashes", engine=engine)
        summary = run_many(seeds, options, arguments.jobs, lambda _: None)
        totals = ", ".join(f"{count:,} {what}" for what, count in sorted(summary.counts.items()))
        print(f"{engine}: {len(seeds):,} seeds, {len(summary.failures)} violations; {totals}", flush=True)
        if summary.failures:
            print(*summary.verdict(replay_command(options)), sep="\n")
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
