"""Runs the required stages and one shard of the long tests. An unfinished test fails the run. See docs/testing.md."""

import argparse
import json
import math
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from datetime import date
from pathlib import Path

from . import postponing
from .jobs import COMPLETED, Job, may_start_spark, run_jobs, runs_alone
from .plugin import NOT_REACHED, read_causes, read_durations
from .shards import ALWAYS, DURATIONS, STATE, Durations, Rotation, by_file, function_of, guarantee_files, shards_of

ROOT = Path(__file__).parents[2]
TARGETS = {"quick": "test", "standard": "test-standard", "site": "site", "interop": "test-interop"}
LONG = [sys.executable, "-m", "pytest", "-m", "long", "--stage=long", "--timeout=3600", "-rfEs"]

MINUTES = 85
MARGIN = 1.6
"""A shard is chosen only if it would still end in time when it takes this many times longer than expected."""

STAGE_MARGIN = 1.15
"""The same for the other stages, whose many tests vary less in sum."""


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.ci", description=__doc__)
    stages = [*TARGETS, "long"]
    parser.add_argument("--stages", nargs="+", choices=stages, default=stages)
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--all", action="store_true", help="run every long test")
    which.add_argument("--paths", nargs="+", default=[], help="run the long tests in these files and directories")
    parser.add_argument("--plan", action="store_true", help="print the shards, and run no test")
    parser.add_argument("--record", action="store_true", help=f"store the measured durations in {DURATIONS.name}")
    for name, kind, default, meaning in (
        ("minutes", float, None, f"stop and fail after this time: {MINUTES}, unless --all, --paths or --record"),
        ("grace", float, 0.75, "minutes in which stopped tests may clean up"),
        ("started", float, time.time(), "when set-up began, in seconds since 1970"),
        ("workers", int, 2, "processes in the long stage"),
        ("state", Path, STATE, "the file that remembers which long tests are due"),
        ("shard", int, None, "run this shard of the long tests, and remember nothing"),
    ):
        variable = f"CI_{name.upper()}"
        parser.add_argument(
            f"--{name}", type=kind, default=os.getenv(variable) or default, help=f"{meaning} ({variable})"
        )
    options = parser.parse_args()
    if options.minutes is None:
        options.minutes = math.inf if options.all or options.paths or options.record else MINUTES
    if not (options.minutes > 0 and options.grace >= 0 and options.workers > 0):
        parser.error("CI_MINUTES and CI_WORKERS must be positive, and CI_GRACE must not be negative")
    options.cutoff = time.monotonic() + options.started - time.time() + 60 * options.minutes
    options.durations = Durations(json.loads(DURATIONS.read_text()))
    return options


def run(jobs, options, workers=1):
    run_jobs(jobs, workers, options.cutoff, 60 * options.grace)
    return jobs


def files_to_postpone(stage, options, measured, seconds_left):
    """Return the files without which this stage and the later ones fit, at the speed of the `measured` stages."""
    if stage not in postponing.STAGES:
        return {}
    durations, later = options.durations, {*options.stages} - {*measured}
    reserved = MARGIN * durations.of_shard(ALWAYS) if "long" in later else 0
    available = (seconds_left / durations.slowdown(measured) - reserved) / STAGE_MARGIN
    share = 1 - available / sum(durations[each] for each in later - {"long"})
    state = options.state.with_name(f"postponed-{stage}.json")
    return postponing.postpone(durations, stage, share, state, date.today().toordinal())


def run_target(stage, options, scratch, postponed=()):
    progress, target = scratch / stage, TARGETS[stage]
    argument = shlex.join([f"--progress={progress}", *(f"--deselect={path}" for path in postponed)])
    environ = {"PYTEST_ARGS": f"{os.getenv('PYTEST_ARGS', '')} {argument}", "MAKEFLAGS": ""}
    return run([Job(f"make {target}", ["make", "--no-print-directory", target], progress, environ)], options)


def list_long(options, scratch):
    progress = scratch / "long"
    command = [*LONG, "--collect-only", "-q", f"--progress={progress}", *options.paths]
    return run([Job("listing the long tests", command, progress)], options)[0]


def run_files(test_ids, options, scratch):
    """Run each file in a process of its own. Files that restrict the other worker come first, then the longest."""
    files, jobs = by_file(test_ids), []
    ranks = {path: (runs_alone(path), may_start_spark(path), options.durations.of_file(files[path])) for path in files}
    compiled = {"BOOKKEEPER_COMPILED": os.getenv("BOOKKEEPER_COMPILED", "auto")}
    for index, path in enumerate(sorted(files, key=ranks.get, reverse=True)):
        progress = scratch / f"long-{index}"
        (only := progress.with_suffix(".json")).write_text(json.dumps(files[path]))
        command = [*LONG, f"--only={only}", f"--progress={progress}", f"--basetemp={progress}.d", path]
        build, tests = compiled if path.startswith("tests/interop/") else {}, dict.fromkeys(files[path], NOT_REACHED)
        jobs.append(Job(path, command, progress, build, progress.with_suffix(".log"), tests))
    return run(jobs, options, options.workers)


def choose_tests(shards, rotation, durations, seconds):
    """Return the first shard that fits these seconds, or else the due tests that do, or else the shortest test."""
    for number in rotation.order():
        if durations.of_shard(shards[number]) <= seconds:
            print(f"CI_SHARD={number} of {len(shards)}")
            return shards[number]
    print("no shard fits the remaining time, so only some of the due tests run")
    chosen = []
    for test_id in rotation.overdue:
        if durations.of_shard([*chosen, test_id]) <= seconds:
            chosen.append(test_id)
    return chosen or [min(rotation.numbers, key=lambda each: durations.of_file([each]))]


def run_long(options, scratch, stage_seconds):
    listing, durations = list_long(options, scratch), options.durations
    if listing.state != "passed":
        return [listing]
    if options.all or options.paths:
        return run_files(listing.tests, options, scratch)
    shards, always = shards_of(listing.tests, durations), [each for each in ALWAYS if each in listing.tests]
    if options.shard is not None:
        if options.shard not in range(len(shards)):
            sys.exit(f"CI_SHARD must be between 0 and {len(shards) - 1}")
        return run_files([*always, *shards[options.shard]], options, scratch)
    rotation = Rotation(options.state, shards, date.today().toordinal(), guarantee_files())
    slowdown = durations.slowdown(stage_seconds)
    seconds = (options.cutoff - time.monotonic()) / (slowdown * MARGIN) - durations.of_shard(always)
    chosen = [*always, *choose_tests(shards, rotation, durations, seconds)]
    print(f"{len(chosen)} long tests, about {durations.of_shard(chosen) * slowdown / 60:.0f} minutes")
    jobs = run_files(chosen, options, scratch)
    rotation.advance({test_id for job in jobs if job.state == "passed" for test_id in job.tests} - {*always})
    return jobs


def print_plan(options):
    with tempfile.TemporaryDirectory(prefix="ci-") as scratch:
        listing = list_long(options, Path(scratch))
    for number, shard in enumerate(shards_of(listing.tests, options.durations)):
        print(f"\nshard {number}: {options.durations.of_shard(shard) / 60:.1f} minutes")
        for path, ids in by_file(shard).items():
            print(f"{len(ids):5} tests {options.durations.of_file(ids):5.0f} s  {path}")
    return 0 if listing.state == "passed" else 1


def record(stage, jobs, options):
    durations = options.durations
    if stage == "long":
        durations.record({name: seconds for job in jobs for name, seconds in read_durations(job.progress).items()})
        if options.all and has_passed(jobs):
            existing = {name for job in jobs for each in job.tests for name in (each, function_of(each))}
            for name in durations.keys() - existing:
                if name.partition(" ")[0] not in TARGETS:
                    del durations[name]
    elif jobs[0].state == "passed":
        durations.record({stage: jobs[0].seconds})
        if stage in postponing.STAGES:
            tests = read_durations(jobs[0].progress)
            files = {path: sum(map(tests.get, ids)) for path, ids in by_file(tests).items()}
            postponing.record_files(durations, stage, files)
    DURATIONS.write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n")


def omissions(job):
    """Describe what failed or did not run to its end."""
    if job.state != "passed" and job.state not in job.tests.values():
        yield f"{job.state}: {job.name}"
    for path, ids in by_file(job.tests).items():
        if all(job.tests[each] == NOT_REACHED for each in ids):
            yield f"{NOT_REACHED}: {path} (all {len(ids)})"
        else:
            yield from (f"{job.tests[each]}: {each}" for each in ids if job.tests[each] not in COMPLETED)


def count(jobs):
    return Counter(state for job in jobs for state in job.tests.values())


def has_passed(jobs):
    return count(jobs)["passed"] > 0 and all(job.state == "passed" for job in jobs)


def main():
    options = parse_arguments()
    os.chdir(ROOT)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # as in the Makefile
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if options.plan:
        return print_plan(options)
    jobs, times = [], [("set-up", time.time() - options.started, {})]
    scratch = Path(tempfile.mkdtemp(prefix="ci-"))
    measured, postponed = {}, []
    for stage in dict.fromkeys(options.stages):
        began = time.monotonic()
        files = files_to_postpone(stage, options, measured, options.cutoff - began)
        ran = run_long(options, scratch, measured) if stage == "long" else run_target(stage, options, scratch, files)
        seconds = time.monotonic() - began
        times.append((stage, seconds, count(ran)))
        measured[stage] = seconds / (1 - sum(files.values()) / options.durations[stage]) if files else seconds
        postponed += files
        jobs += ran
        if options.record and not files:
            record(stage, ran, options)
    total, passed = count(jobs), has_passed(jobs)
    if postponed:
        print("\n=== postponed to a later run, because this host is slow", *postponed, sep="\n")
    if causes := read_causes(scratch):
        print("\n=== causes", causes, sep="\n")
    print("\n=== summary", *sorted((line for job in jobs for line in omissions(job)), reverse=True), sep="\n")
    for stage, seconds, counts in (*times, ("total", time.time() - options.started, total)):
        print(f"{stage:9}{seconds / 60:5.1f} min ", ", ".join(f"{state}: {number}" for state, number in counts.items()))
    if passed:
        shutil.rmtree(scratch, ignore_errors=True)
    print("CI passed" if passed else f"CI failed; the logs and files of the long tests are in {scratch}")
    failed = total.total() - total["passed"] - total["skipped"]
    print(f"{total['passed']} passed, {failed} failed, {total['skipped']} skipped")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
