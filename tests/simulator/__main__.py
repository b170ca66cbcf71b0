"""Runs deterministic simulations of a cluster under faults.

python -m tests.simulator --seeds 1000 --first 0     many seeds in parallel; exits with 1 if any fails
python -m tests.simulator --hours 8 --first 100000   consecutive seeds for a fixed time
python -m tests.simulator --workload combined        all workloads, faults and procedures, not only ledgers
python -m tests.simulator --seed 42                  one seed, with a readable trace
python -m tests.simulator --seed 42 --shrink         one failing seed, with as few faults as possible
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from dataclasses import replace
from itertools import count
from pathlib import Path

from bookkeeper.bookie.storage.engines import ENGINES

from .faults.plan import KINDS
from .runner import Summary, run_many, run_seed, shrink
from .workloads import WORKLOADS
from .workloads.combined.configuration import FEATURES
from .workloads.ledgers.configuration import CANCELLING
from .workloads.options import Options
from .workloads.simulation import Report

SWITCHES = {
    "corrupt_network": "flip bits in network traffic",
    "hardening": "add small limits, misbehaving clients and further faults",
    "losing": "bookies lose acknowledged entries, and restore them",
    "healing": "with autorecovery, and bookies that are lost for good",
    "scrubbing": "corrupt entry logs, which bookies then repair",
    "replacing": "bookies are formatted or rolled back",
    "failing_disks": "disks fail for good, beside autorecovery and rebalancing",
    "compacting": "with --workload combined: compact keyed streams or a topic in every run",
    "transacting": "with --workload combined: run Kafka's transactions in place of the other applications",
    "restoring": "with --workload combined: destroy and restore the metadata store under streams in every run",
    "tiering": "with --workload combined: upload to a faulty bucket and evict, also with clones, in every run",
    "production": "with --workload combined: default settings, well-filled disks and an operator; else in odd seeds",
    "stale_reads": "ledger metadata is read from lagging replicas",
}
"""The help text of each on/off command-line flag, keyed by the `Options` field that the flag sets."""


def main(argv: list[str] | None = None) -> int:
    arguments = _parser().parse_args(argv)
    options = options_of(arguments)
    if arguments.seed is None:
        return _many(arguments, options)
    if arguments.shrink:
        options, _ = shrink(arguments.seed, options, print)
    report = run_seed(arguments.seed, options, show=print, machines=tuple(arguments.machine), until=arguments.until)
    return _show(report, options)


def options_of(arguments: argparse.Namespace) -> Options:
    """Convert command-line flags to simulation options. Odd combined seeds are production runs, unless a flag shapes
    the run in a way that these do not support."""
    options = Options(
        workload=arguments.workload,
        seconds=arguments.seconds,
        faults=tuple(arguments.fault) or None,
        fault_count=arguments.fault_count,
        skip=frozenset(arguments.skip),
        calm=arguments.calm,
        engine=arguments.engine,
        programs=CANCELLING if arguments.cancellations or arguments.impatient else None,
        **{name: getattr(arguments, name) for name in SWITCHES},
    )
    mixed = Options("combined", fault_count=options.fault_count, skip=options.skip, engine=options.engine)
    is_mixed = options == replace(mixed, production=None)
    return options if is_mixed else replace(options, production=bool(options.production))


def replay_command(options: Options) -> str:
    """Return the command that replays a run with these options. The caller appends the seed."""
    words = [
        *(["--workload", options.workload] if options.workload != Options.workload else []),
        *(["--seconds", f"{options.seconds}"] if options.seconds is not None else []),
        *(word for kind in options.faults or () for word in ("--fault", kind)),
        *(["--fault-count", f"{options.fault_count}"] if options.fault_count is not None else []),
        *(word for number in sorted(options.skip) for word in ("--skip", f"{number}")),
        *([f"--{'' if options.calm else 'no-'}calm"] if options.calm is not None else []),
        *(["--engine", options.engine] if options.engine else []),
        *("--" + name.replace("_", "-") for name in SWITCHES if getattr(options, name)),
        *(["--no-production"] if options.workload == "combined" and options.production is False else []),
        *(["--impatient"] if options.programs is not None else []),
    ]
    return f"python -m tests.simulator {shlex.join(words)} --seed " if words else "make simulate SEED="


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__.partition("\n")[0])
    parser.add_argument("--workload", choices=list(WORKLOADS), default=Options.workload, help="what to simulate")
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--hours", type=float, help="run for this many hours; overrides --seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--cancellations", type=int, default=0, help="run until this many operations were cancelled")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    parser.add_argument("--json", type=Path, help="also write the summary to this file")
    parser.add_argument("--stop-after", type=int, default=0, help="stop after this many failures")
    parser.add_argument("--seed", type=int, help="run this one seed and print its trace")
    parser.add_argument("--until", type=float, help="with --seed: stop at this virtual second")
    parser.add_argument("--machine", action="append", default=[], help="with --seed: show only this machine")
    parser.add_argument(
        "--impatient", action="store_true", help="cancel operations at random awaits, as --cancellations does"
    )
    parser.add_argument(
        "--shrink", action="store_true", help="with --seed: omit the faults that a failure does not need"
    )
    parser.add_argument("--skip", type=int, action="append", default=[], help="omit the fault with this number")
    parser.add_argument(
        "--fault",
        action="append",
        default=[],
        choices=sorted(KINDS),
        metavar="KIND",
        help="inject only faults of this kind: %(choices)s",
    )
    parser.add_argument("--fault-count", type=int, help="how many faults")
    parser.add_argument("--seconds", type=float, help="virtual seconds of workload and faults")
    for name, text in SWITCHES.items():
        parser.add_argument(
            "--" + name.replace("_", "-"), action=argparse.BooleanOptionalAction, default=False, help=text
        )
    parser.set_defaults(production=None)
    parser.add_argument(
        "--calm",
        action=argparse.BooleanOptionalAction,
        help="only (or no) runs in which nothing may fail; for ledgers, with --hardening",
    )
    parser.add_argument("--engine", choices=list(ENGINES), help="storage engine; by default it depends on the seed")
    return parser


def _many(arguments: argparse.Namespace, options: Options) -> int:
    reported = 0
    cancellations = arguments.cancellations
    endless = arguments.hours is not None or cancellations
    goal = f"of {arguments.seeds} seeds"
    if endless:
        goal = f"seeds for {cancellations} cancellations" if cancellations else f"seeds in {arguments.hours:g} hours"

    def progress(summary: Summary) -> None:
        nonlocal reported
        for seed, violation, _ in summary.failures[reported:]:
            print(f"seed {seed}: {violation}", file=sys.stderr, flush=True)
        reported = len(summary.failures)
        if sys.stderr.isatty() or summary.runs % 100 == 0:
            end = "\r" if sys.stderr.isatty() else "\n"
            print(
                f"{summary.runs} {goal}, {summary.rate:,.0f} virtual seconds per second, {reported} violations",
                end=end,
                file=sys.stderr,
                flush=True,
            )

    summary = run_many(
        count(arguments.first) if endless else range(arguments.first, arguments.first + arguments.seeds),
        options,
        arguments.jobs,
        progress,
        hours=arguments.hours,
        stop_after=arguments.stop_after,
        cancellations=cancellations,
    )
    unmet = summary.unmet(FEATURES) if options.workload == "combined" else ()
    print(*summary.lines(), *unmet, *summary.verdict(replay_command(options)), sep="\n")
    if arguments.json is not None:
        arguments.json.write_text(summary.as_json())
    return 1 if summary.failures else 0


def _show(report: Report, options: Options) -> int:
    print(f"\n{report.description}")
    print(f"seed {report.seed}: {report.violation or 'no violation'}")
    print(
        f"{report.virtual_seconds:.1f} virtual seconds, {report.steps:,} callbacks, {report.ledgers} ledgers, "
        f"{report.appended} entries acknowledged, {report.reads} read, trace {report.trace_hash}"
    )
    if options.skip:
        print(f"omitted: {' '.join(f'--skip {number}' for number in sorted(options.skip))}")
    return 0 if report.violation is None else 1


if __name__ == "__main__":
    sys.exit(main())
