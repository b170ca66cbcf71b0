"""Runs seeds of any workload: one at a time, many in parallel processes, or repeatedly to shrink a failure."""

from __future__ import annotations

import gc
import json
import multiprocessing
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import combinations, islice

from bookkeeper.streams.segments import windows

from . import workloads
from .checkers.history import Violation
from .workloads.options import Options
from .workloads.production.workload import ProductionWorkload, is_production
from .workloads.simulation import Report, Simulation
from .world.trace import Show, TracePrinter

STEP_LIMIT = 3_000_000
STEPS_PER_SECOND = 300_000
"""The limit on callbacks per virtual second. Exceeding it, or `STEP_LIMIT` in total, fails the run as a busy loop."""

RUNS_PER_PROCESS = 200
"""A worker process is replaced after this many runs, which releases the memory that Python has kept."""

BATCH = 1000
"""The number of seeds to run between two checks of the time limit."""


def check_seed(seed: int, options: Options | None = None) -> Report:
    """Simulate one seed and return its report. Unlike `run_seed`, this raises the exception that fails the run."""
    sim = Simulation(seed, options)
    _execute(sim)
    return sim.report


def run_seed(
    seed: int,
    options: Options | None = None,
    *,
    show: Show | None = None,
    machines: tuple[str, ...] = (),
    until: float | None = None,
) -> Report:
    """Run one seed and return its report, which describes any violation.

    `show` receives a readable trace, limited to `machines` if any are given. `until` stops the run at a virtual time.
    """
    sim = Simulation(seed, options)
    if show is not None:
        sim.world.observer = TracePrinter(sim.world, show, machines)
    try:
        _execute(sim, until)
    except Violation as error:
        sim.report.violation = str(error)
    except Exception as error:
        frames = reversed(traceback.extract_tb(error.__traceback__)[-8:])
        places = "".join(f"\n    at {each.filename.rpartition('/')[2]}:{each.lineno} {each.name}" for each in frames)
        sim.report.violation = f"{type(error).__name__}: {error}{places}"
    return sim.report


def _execute(sim: Simulation, until: float | None = None) -> None:
    sim.world.loop.step_limit, sim.world.loop.steps_per_second = STEP_LIMIT, STEPS_PER_SECOND
    workload = ProductionWorkload if is_production(sim) else workloads.load(sim.options.workload)
    with _scaled_windows(sim):
        sim.execute(workload(sim).run, until)


@contextmanager
def _scaled_windows(sim: Simulation) -> Iterator[None]:
    """In half of the combined runs, read segment lists in windows although they are as short as simulated ones."""
    normal = windows.SHORT
    if sim.options.workload == "combined" and sim.world.rng_for("windows").random() < 0.5:
        windows.SHORT = 0
    try:
        yield
    finally:
        windows.SHORT = normal


def shrink(seed: int, options: Options, on_step: Callable[[str], None]) -> tuple[Options, Report]:
    """Omit as many faults as possible while the seed still fails. Returns the resulting options and their report."""
    report = run_seed(seed, options)
    size = max(1, len(report.plan) // 2)
    while report.violation is not None and size:
        remaining = [number for number in range(len(report.plan)) if number not in options.skip]
        for start in range(0, len(remaining), size):
            attempt = replace(options, skip=options.skip.union(remaining[start : start + size]))
            tried = run_seed(seed, attempt)
            if tried.violation is not None:
                options, report = attempt, tried
                on_step(f"{len(options.skip)} faults omitted: {tried.violation.splitlines()[0]}")
                break
        else:
            size //= 2
    return options, report


@dataclass
class Summary:
    """The totals of many runs' reports."""

    runs: int = 0
    virtual_seconds: float = 0.0
    steps: int = 0
    ledgers: int = 0
    appended: int = 0
    reads: int = 0
    recoveries: int = 0
    compared: int = 0
    under_replicated: int = 0
    real_seconds: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    injected: Counter[str] = field(default_factory=Counter)
    cancellations: int = 0
    cancelled: Counter[str] = field(default_factory=Counter)
    seen: Counter[str] = field(default_factory=Counter)
    """For each coverage event (see `World.sometimes`), the number of runs in which it occurred."""
    first_seen: dict[str, int] = field(default_factory=dict)
    """For each coverage event, the seed of the first finished run in which it occurred."""
    met: dict[str, set[str]] = field(default_factory=dict)
    """For each feature (see `World.feature`), those that took effect in a run together with it."""
    failures: list[tuple[int, str, str]] = field(default_factory=list)
    """The seed, violation and configuration of each failed run."""

    def add(self, report: Report) -> None:
        self.runs += 1
        for name in (
            "virtual_seconds",
            "steps",
            "ledgers",
            "appended",
            "reads",
            "recoveries",
            "compared",
            "under_replicated",
        ):
            setattr(self, name, getattr(self, name) + getattr(report, name))
        self.counts += report.counts
        self.injected += report.injected
        self.cancelled += report.cancelled
        self.cancellations += report.cancelled.total()
        for event in report.seen:
            self.seen[event] += 1
            self.first_seen.setdefault(event, report.seed)
        for feature in report.features:
            self.met.setdefault(feature, set()).update(report.features)
        if report.violation is not None:
            self.failures.append((report.seed, report.violation, report.description))

    @property
    def rate(self) -> float:
        """Virtual seconds per real second."""
        return self.virtual_seconds / self.real_seconds if self.real_seconds else 0.0

    def as_json(self) -> str:
        return json.dumps(vars(self), indent=1, default=sorted)

    def lines(self) -> Iterator[str]:
        """Format the statistics for a terminal."""
        yield (
            f"{self.runs:,} runs in {self.real_seconds:,.0f} s: {self.virtual_seconds:,.0f} virtual seconds "
            f"({self.rate:,.0f} per second), {self.steps:,} callbacks"
        )
        if self.ledgers:
            yield (
                f"{self.ledgers:,} ledgers, {self.appended:,} entries acknowledged, {self.reads:,} read, "
                f"{self.recoveries:,} recoveries, {self.compared:,} entries verified after a bookie's restart"
            )
        cancelled = f"{self.cancellations:,} operations cancelled at {len(self.cancelled)} awaits"
        for title, counts in (("totals", self.counts), ("faults injected", self.injected), (cancelled, self.cancelled)):
            if counts:
                yield f"\n{title}"
                yield from (f"  {count:9,}  {name}" for name, count in _largest_first(counts))
        yield "\nrare events: runs that saw them, first seed"
        yield from (f"  {count:9,}  {self.first_seen[name]:7}  {name}" for name, count in _largest_first(self.seen))
        yield ""

    def unmet(self, features: Sequence[str]) -> Iterator[str]:
        """Format the features that took effect in no run, and the pairs of the others that never did together."""
        pairs = list(combinations([each for each in features if each in self.met], 2))
        apart = [(one, other) for one, other in pairs if other not in self.met[one]]
        yield f"features never reached: {', '.join(each for each in features if each not in self.met) or 'none'}"
        yield f"pairs of features that never met: {len(apart):,} of {len(pairs):,}"
        for feature in dict(apart):
            yield f"  {feature}: {', '.join(other for one, other in apart if one == feature)}"
        yield ""

    def verdict(self, replay: str) -> Iterator[str]:
        """Format the failed runs for a terminal. `replay` is the command that repeats a run, without the final seed."""
        if not self.failures:
            yield "no violation"
        for seed, violation, description in sorted(self.failures):
            yield f"VIOLATION  seed {seed}: {violation}"
            if description:
                yield f"           {description}"
            yield f"           replay: {replay}{seed}"


def _largest_first(counts: Counter[str]) -> list[tuple[str, int]]:
    return sorted(counts.items(), key=lambda item: (-item[1], item[0]))


def run_many(
    seeds: Iterable[int],
    options: Options,
    jobs: int,
    progress: Callable[[Summary], None],
    *,
    hours: float | None = None,
    stop_after: int = 0,
    cancellations: int = 0,
) -> Summary:
    """Run one simulation per seed in `jobs` processes, and call `progress` with the totals after each run.

    Optionally stops early: after `hours`, `stop_after` failed runs or `cancellations` cancelled client operations.
    """
    summary, started, remaining = Summary(), time.monotonic(), iter(seeds)
    # Spawned, not forked, so that nothing that this process has imported or patched affects a run.
    with multiprocessing.get_context("spawn").Pool(jobs, _prepare, (options.workload,), RUNS_PER_PROCESS) as pool:
        while batch := list(islice(remaining, BATCH)):
            for report in pool.imap_unordered(partial(run_seed, options=options), batch):
                summary.add(report)
                summary.real_seconds = time.monotonic() - started
                progress(summary)
                if 0 < stop_after <= len(summary.failures) or 0 < cancellations <= summary.cancellations:
                    return summary
            if hours is not None and summary.real_seconds >= hours * 3600:
                break
    return summary


def _prepare(workload: str) -> None:
    workloads.load(workload)
    gc.collect()
    gc.freeze()  # each run ends with a full collection, which need not visit the modules
