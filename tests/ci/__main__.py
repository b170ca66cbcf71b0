"""Runs the gate, the release set, or the slower tests of some files. An unfinished test fails the run."""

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
from pathlib import Path

from tests.support import seeds

from .changes import changed_files, concerned_tests
from .jobs import COMPLETED, Job, may_start_spark, run_jobs, runs_alone
from .plugin import NOT_REACHED, read_causes, read_durations
from .resuming import Results, fingerprint
from .stages import STAGES, by_file

ROOT = Path(__file__).parents[2]
TARGETS = {"quick": "test", "standard": "test-standard", "site": "site", "interop": "test-interop"}
"""The stages that are targets of make. In the others, each file runs in a process of its own."""

GATE = (*TARGETS, "end-to-end")
RELEASE_SET = (*GATE, "long")
SLOWER = "slower"
"""The only stage of `--paths` and `--changed`: whatever `make test` leaves out of those files."""

NO_TESTS_COLLECTED = 5
MINUTES = 85
"""Stops a gate that hangs. It is twice what the gate may take on two idle cores, because hosts vary that much."""


def parse_arguments(words=None):
    parser = argparse.ArgumentParser(prog="python -m tests.ci", description=__doc__)
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--release", "--all", action="store_true", help="run every test that has not yet passed on these sources"
    )
    which.add_argument("--stages", nargs="+", choices=RELEASE_SET, help="run only these stages")
    which.add_argument("--paths", nargs="+", help="run the tests in these paths that `make test` leaves out")
    which.add_argument(
        "--changed", metavar="BASE", help="the same for the tests that concern the changes since this commit or branch"
    )
    parser.add_argument("--plan", action="store_true", help="with --changed: list the test files, and run none")
    for name, kind, default, meaning in (
        ("minutes", float, None, f"stop and fail after this time: {MINUTES} for the gate, otherwise unlimited"),
        ("grace", float, 0.75, "minutes in which stopped tests may clean up"),
        ("started", float, time.time(), "when set-up began, in seconds since 1970"),
        ("workers", int, 2, "processes in the stages that run file by file"),
    ):
        variable = f"CI_{name.upper()}"
        parser.add_argument(
            f"--{name}", type=kind, default=os.getenv(variable) or default, help=f"{meaning} ({variable})"
        )
    options = parser.parse_args(words)
    if options.release:
        options.stages, options.title = RELEASE_SET, "the release set"
    elif options.stages:
        options.stages, options.title = tuple(dict.fromkeys(options.stages)), "the selected stages"
    elif options.paths or options.changed:
        options.stages, options.title = (SLOWER,), "the selected tests"
    else:
        options.stages, options.title = GATE, "the gate"
    if options.minutes is None:
        options.minutes = MINUTES if options.stages == GATE else math.inf
    if not (options.minutes > 0 and options.grace >= 0 and options.workers > 0):
        parser.error("CI_MINUTES and CI_WORKERS must be positive, and CI_GRACE must not be negative")
    if options.plan and not options.changed:
        parser.error("--plan needs --changed")
    options.cutoff = time.monotonic() + options.started - time.time() + 60 * options.minutes
    return options


def run(jobs, options, workers=1, on_end=lambda job: None):
    run_jobs(jobs, workers, options.cutoff, 60 * options.grace, on_end=on_end)
    return jobs


def pytest_command(stage):
    stages = [each for each in STAGES if each != "quick"] if stage == SLOWER else [stage]
    selection = ["-m", "", *(f"--stage={each}" for each in stages)]
    return [sys.executable, "-m", "pytest", *selection, "--timeout=3600", "-rfEs"]


def run_target(stage, options, scratch):
    progress, target = scratch / stage, TARGETS[stage]
    argument = shlex.quote(f"--progress={progress}")
    environ = {"PYTEST_ARGS": f"{os.getenv('PYTEST_ARGS', '')} {argument}", "MAKEFLAGS": ""}
    return run([Job(f"make {target}", ["make", "--no-print-directory", target], progress, environ)], options)


def run_files(stage, options, scratch, results):
    """Run each file in a process of its own, without the tests that `results` has as completed."""
    progress = scratch / stage
    command = [*pytest_command(stage), "--collect-only", "-q", f"--progress={progress}", *(options.paths or ())]
    (listing,) = run([Job(f"listing the {stage} tests", command, progress)], options)
    if options.changed and listing.state == "failed" and listing.process.returncode == NO_TESTS_COLLECTED:
        print("`make test` runs all tests of these files")
        sys.exit(0)
    if listing.state != "passed":
        return [listing]
    files, jobs = by_file(each for each in listing.tests if each not in results.completed), []
    compiled = {"BOOKKEEPER_COMPILED": os.getenv("BOOKKEEPER_COMPILED", "auto")}
    # Files that restrict the other worker come first, so that the rest can fill the gaps.
    for index, path in enumerate(sorted(files, key=lambda path: (not runs_alone(path), not may_start_spark(path)))):
        progress = scratch / f"{stage}-{index}"
        (only := progress.with_suffix(".json")).write_text(json.dumps(files[path]))
        command = [*pytest_command(stage), f"--only={only}", f"--progress={progress}", f"--basetemp={progress}.d", path]
        build, tests = compiled if path.startswith("tests/interop/") else {}, dict.fromkeys(files[path], NOT_REACHED)
        jobs.append(Job(path, command, progress, build, progress.with_suffix(".log"), tests))
    earlier = {each: results.completed[each] for each in listing.tests if each in results.completed}
    return [already_passed(stage, earlier), *run(jobs, options, options.workers, results.add_tests)]


def already_passed(stage, tests):
    return Job(stage, [], Path(os.devnull), tests=tests, state="passed")


def run_stage(stage, options, scratch, results):
    if stage not in TARGETS:
        return run_files(stage, options, scratch, results)
    if stage in results.stages:
        print(f"=== make {TARGETS[stage]}: passed in an earlier run")
        return [already_passed(stage, results.stages[stage])]
    (job,) = run_target(stage, options, scratch)
    results.add_stage(stage, job)
    return [job]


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


def slowest_files(jobs, number=15):
    seconds = Counter()
    for job in jobs:
        for test_id, duration in read_durations(job.progress).items():
            seconds[test_id.partition("::")[0]] += duration
    return [f"{duration:6.0f} s  {path}" for path, duration in seconds.most_common(number)]


def print_summary(jobs, times, scratch, results):
    print("\n=== slowest files", *slowest_files(jobs), sep="\n")
    if causes := read_causes(scratch):
        print("\n=== causes", causes, sep="\n")
    if results.failed_earlier:
        print("\n=== failed in an earlier run on the same sources", *sorted(results.failed_earlier), sep="\n")
    print("\n=== summary", *sorted((line for job in jobs for line in omissions(job)), reverse=True), sep="\n")
    print(f"the commit's seeds start at {seeds.VARIABLE}={seeds.first_seed()}")
    for stage, seconds, counts in times:
        states = ", ".join(f"{state}: {number}" for state, number in counts.items())
        print(f"{stage:11}{seconds / 60:5.1f} min  {states}")


def main(words=None):
    options = parse_arguments(words)
    os.chdir(ROOT)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # as in the Makefile
    os.environ[seeds.VARIABLE] = str(seeds.first_seed())
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if options.release:
        os.environ["REQUIRE_PROGRAMS"] = "1"  # a test that is skipped for want of a program must not count as done
    if options.changed:
        options.paths = concerned_tests(ROOT, changed_files(ROOT, options.changed))
        print("\n".join(options.paths) or f"no test concerns the changes since {options.changed}")
        if options.plan or not options.paths:
            return 0
    scratch = Path(tempfile.mkdtemp(prefix="ci-"))
    sources = fingerprint(ROOT) if options.release else None
    results = Results(ROOT / "build" / "release" / f"{sources}.jsonl" if sources else scratch / "results.jsonl")
    jobs, times = [], [("set-up", time.time() - options.started, {})]
    for stage in options.stages:
        began = time.monotonic()
        ran = run_stage(stage, options, scratch, results)
        times.append((stage, time.monotonic() - began, count(ran)))
        jobs += ran
    if sources and fingerprint(ROOT) != sources:
        results.path.unlink(missing_ok=True)
        jobs.append(
            Job("the sources changed during the run, so no result is kept", [], scratch / "none", state="failed")
        )
    total, passed = count(jobs), has_passed(jobs)
    print_summary(jobs, [*times, ("total", time.time() - options.started, total)], scratch, results)
    if passed:
        shutil.rmtree(scratch, ignore_errors=True)
    print(f"CI passed: {options.title}" if passed else f"CI failed: {options.title}; logs and files are in {scratch}")
    failed = total.total() - total["passed"] - total["skipped"]
    print(f"{total['passed']} passed, {failed} failed, {total['skipped']} skipped")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
