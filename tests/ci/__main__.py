"""Runs the stages within a time limit, and lists the tests that it did not reach. See docs/testing.md."""

import argparse
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path

from . import order
from .jobs import Job, run_jobs
from .plugin import NOT_FINISHED, NOT_REACHED

ROOT = Path(__file__).parents[2]
TARGETS = {"quick": "test", "standard": "test-standard", "site": "site", "interop": "test-interop"}
LONG = [sys.executable, "-m", "pytest", "-m", "long", "--stage=long", "--timeout=3600", "-rfEs"]


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.ci", description=__doc__)
    stages = [*TARGETS, "long"]
    parser.add_argument("--stages", nargs="+", choices=stages, default=stages)
    parser.add_argument("--paths", nargs="+", default=[], help="limit the long stage to these files and directories")
    parser.add_argument("--plan", action="store_true", help="print the order of the long stage, and run no test")
    for name, kind, default, meaning in (
        ("minutes", float, 65, "start no test after this time"),
        ("grace", float, 15, "stop running tests this many minutes later"),
        ("started", float, time.time(), "when set-up began, in seconds since 1970"),
        ("workers", int, 2, "processes in the long stage"),
        ("slice", float, 3, "minutes after which a file of long tests yields to the others"),
        ("base", str, None, "the commit since which packages count as changed"),
        ("seed", str, order.git(ROOT, "log", "-1", "--format=%cs"), "shuffles the long tests"),
    ):
        variable = f"CI_{name.upper()}"
        parser.add_argument(
            f"--{name}", type=kind, default=os.getenv(variable) or default, help=f"{meaning} ({variable})"
        )
    options = parser.parse_args()
    if not (options.minutes > 0 and min(options.grace, options.slice) >= 0 and options.workers > 0):
        parser.error("CI_MINUTES and CI_WORKERS must be positive, and CI_GRACE and CI_SLICE must not be negative")
    try:
        options.base = order.find_base(ROOT, options.base)
    except ValueError as error:
        parser.error(str(error))
    options.deadline = time.monotonic() + options.started - time.time() + 60 * options.minutes
    options.cutoff = options.deadline + 60 * options.grace
    return options


def run_target(stage, options, scratch):
    progress = scratch / stage
    arguments = shlex.join([f"--deadline={options.deadline}", f"--progress={progress}"])
    environ = {"PYTEST_ARGS": f"{os.getenv('PYTEST_ARGS', '')} {arguments}", "MAKEFLAGS": ""}
    job = Job(f"make {TARGETS[stage]}", ["make", "--no-print-directory", TARGETS[stage]], progress, environ)
    run_jobs([job], 1, options.deadline, options.cutoff)
    return [job]


def plan_long(options, scratch):
    """Return the finished job that listed the long tests, and a job for each of their files, in order."""
    progress = scratch / "long"
    command = [*LONG, "--collect-only", "-q", f"--progress={progress}", *options.paths]
    listing = Job("listing the long tests", command, progress)
    run_jobs([listing], 1, options.cutoff, options.cutoff)
    if listing.state == "failed":
        return listing, []
    changed = order.changed_paths(ROOT, options.base)
    print(f"CI_BASE={options.base} CI_SEED={options.seed}; changed packages:", *sorted(order.packages_of(changed)))
    schedule = [f"--deadline={options.deadline}", f"--slice={60 * options.slice}", f"--shuffle-cases={options.seed}"]
    compiled = {"BOOKKEEPER_COMPILED": os.getenv("BOOKKEEPER_COMPILED", "auto")}
    files, jobs = by_file(listing.tests), []
    for index, path in enumerate(order.ordered(ROOT, files, changed, options.seed)):
        progress = scratch / f"long-{index}"
        command = [*LONG, *schedule, f"--progress={progress}", f"--basetemp={progress}.d", path]
        build = compiled if path.startswith("tests/interop/") else {}
        priority = order.priority(ROOT, path, changed)
        jobs.append(Job(path, command, progress, build, progress.with_suffix(".log"), files[path], priority))
    return listing, jobs


def run_long(options, scratch):
    """Run each file in a process of its own."""
    listing, jobs = plan_long(options, scratch)
    run_jobs(jobs, options.workers, options.deadline, options.cutoff)
    return jobs or [listing]


def print_plan(options):
    with tempfile.TemporaryDirectory(prefix="ci-") as scratch:
        _, jobs = plan_long(options, Path(scratch))
    print("\norder  tests  reason    file")
    for number, job in enumerate(jobs, 1):
        print(f"{number:5}  {len(job.tests):5}  {'rotation' if job.priority else 'change':8}  {job.name}")
    return 0 if jobs else 1


def by_file(tests):
    files = defaultdict(dict)
    for test_id, state in tests.items():
        files[test_id.partition("::")[0]][test_id] = state
    return files


def omissions(job):
    """Describe what failed or did not run to its end."""
    if job.state != "passed" and job.state not in job.tests.values():
        yield f"{job.state}: {job.name}"
    for path, tests in by_file(job.tests).items():
        if set(tests.values()) == {NOT_REACHED}:
            yield f"{NOT_REACHED}: {path} (all {len(tests)})"
        else:
            yield from (f"{state}: {name}" for name, state in tests.items() if state not in ("passed", "skipped"))


def count(jobs):
    return Counter(state for job in jobs for state in job.tests.values())


def has_passed(jobs):
    """Running out of time is no failure, unless `make test` is incomplete or no test has passed."""
    allowed = ("passed", NOT_FINISHED, NOT_REACHED)
    return count(jobs)["passed"] > 0 and all(
        job.state == "passed" if job.name == "make test" else job.state in allowed for job in jobs
    )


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
    for stage in dict.fromkeys(options.stages):
        began = time.monotonic()
        ran = run_long(options, scratch) if stage == "long" else run_target(stage, options, scratch)
        times.append((stage, time.monotonic() - began, count(ran)))
        jobs += ran
    total, passed = count(jobs), has_passed(jobs)
    print("\n=== summary", *sorted((line for job in jobs for line in omissions(job)), reverse=True), sep="\n")
    for stage, seconds, counts in (*times, ("total", time.time() - options.started, total)):
        print(f"{stage:9}{seconds / 60:5.1f} min ", ", ".join(f"{state}: {number}" for state, number in counts.items()))
    if passed:
        shutil.rmtree(scratch, ignore_errors=True)
    print("CI passed" if passed else f"CI failed; the logs and files of the long tests are in {scratch}")
    print(f"{total['passed']} passed, {total['failed']} failed, {total['skipped']} skipped")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
