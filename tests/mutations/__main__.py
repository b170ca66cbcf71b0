"""Runs the searches of the mutations, and exits with 1 if one misses a mutation that is not known to be rare."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import sys
from functools import partial

from .registry import Stage, mutations
from .runner import run
from .searches import Chaos


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutations", description=__doc__)
    stages = [stage.name.lower() for stage in Stage]
    parser.add_argument("--only", action="append", default=[], help="part of `module.name`")
    parser.add_argument("--stage", action="append", choices=stages, help="only the mutations of this stage")
    parser.add_argument("--chaos", action="store_true", help="include the searches on real processes (JDK)")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, help="how many runs to try; by default each search has its own limit")
    parser.add_argument("--jobs", type=int, default=multiprocessing.cpu_count(), help="processes")
    arguments = parser.parse_args()
    chosen = {
        name: each
        for name, each in mutations().items()
        if any(part in f"{each.patch.__module__.rpartition('.')[2]}.{name}" for part in arguments.only or [""])
        and each.stage.name.lower() in (arguments.stage or stages)
        and (arguments.chaos or not isinstance(each.searches[0], Chaos))
    }
    if not chosen:
        parser.error("no mutation matches")
    missed = []
    with multiprocessing.get_context("spawn").Pool(arguments.jobs, gc.freeze, maxtasksperchild=8) as pool:
        for result in pool.imap_unordered(partial(run, first=arguments.first, limit=arguments.seeds), chosen):
            print(f"{result.name:48} {result.seconds:4.0f} s  {result.text[:200]}", flush=True)
            if not result.detected:
                missed.append(result.name)
    print(f"{len(chosen) - len(missed)} of {len(chosen)} detected")
    return int(any(chosen[name].stage is not Stage.RARE for name in missed))


if __name__ == "__main__":
    sys.exit(main())
