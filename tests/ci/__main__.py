"""Runs the stages within a time limit, and lists the tests that it did not reach. See docs/testing.md."""

import argparse
import json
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
from .shards import SHARDS, STATE, Rotation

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
        ("minutes", float, 65, "start no long test after this time"),
        ("grace", float, 20, "stop all running tests this many minutes later"),
        ("started", float, time.time(), "when set-up began, in seconds since 1970"),
        ("workers", int, 2, "processes in the long stage"),
        ("slice", float, 3, "minutes after which a file of long tests yields to the others"),
        ("base", str, None, "the commit since which packages count as changed"),
        ("state", Path, STATE, "the file that remembers the next shard"),
        ("shard", int, None, f"run this shard of long tests, from 0 to {SHARDS - 1}, and remember nothing"),
        ("seed", str, order.git(ROOT, "log", "-1", "--format=%cs"), "shuffles the long tests"),
    ):
        variable = f"CI_{name.upper()}"
        parser.add_argument(
            f"--{name}", type=kind, default=os.getenv(variable) or default, help=f"{meaning} ({variable})"
        )
    options = parser.parse_args()
    if not (options.minutes > 0 and min(options.grace, options.slice) >= 0 and options.workers > 0):
        parser.error("CI_MINUTES and CI_WORKERS must be positive, and CI_GRACE and CI_SLICE must not be negative")
    if options.shard not in (None, *range(SHARDS)):
        parser.error(f"CI_SHARD must be between 0 and {SHARDS - 1}")
    options.rotation = Rotation.load(options.state) if options.shard is None else Rotation(options.shard)
    try:
        options.base = order.find_base(ROOT, options.base, options.rotation.passed_commit)
    except ValueError as error:
        parser.error(str(error))
    options.deadline = time.monotonic() + options.started - time.time() + 60 * options.minutes
    options.cutoff = options.deadline + 60 * options.grace
    return options


def run_target(stage, options, scratch):
    """Run a required stage, which may use all the time up to the cutoff."""
    progress, target = scratch / stage, TARGETS[stage]
    argument = shlex.quote(f"--progress={progress}")
    environ = {"PYTEST_ARGS": f"{os.getenv('PYTEST_ARGS', '')} {argument}", "MAKEFLAGS": ""}
    job = Job(f"make {target}", ["make", "--no-print-directory", target], progress, environ, required=True)
    run_jobs([job], 1, options.cutoff, options.cutoff)
    return [job]


def plan_long(options, scratch):
    """Return the finished job that listed the long tests, and the jobs that run them, in order and with reasons."""
    progress = scratch / "long"
    command = [*LONG, "--collect-only", "-q", f"--progress={progress}", *options.paths]
    listing = Job("listing the long tests", command, progress)
    run_jobs([listing], 1, options.cutoff, options.cutoff)
    if listing.state != "passed":
        return listing, []
    changed, rotation = order.changed_paths(ROOT, options.base), options.rotation
    settings = f"CI_BASE={options.base} CI_SHARD={rotation.shard} CI_SEED={options.seed}"
    print(f"{settings}; changed packages:", *sorted(order.packages_of(changed)))
    schedule = [f"--deadline={options.deadline}", f"--slice={60 * options.slice}", f"--shuffle-cases={options.seed}"]
    compiled = {"BOOKKEEPER_COMPILED": os.getenv("BOOKKEEPER_COMPILED", "auto")}
    due, planned = (rotation.current(listing.tests), set(rotation.overdue)), []
    for index, (reason, path, ids) in enumerate(order.ordered(ROOT, listing.tests, changed, options.seed, *due)):
        progress = scratch / f"long-{index}"
        (only := progress.with_suffix(".json")).write_text(json.dumps(ids))
        command = [*LONG, *schedule, f"--only={only}", f"--progress={progress}", f"--basetemp={progress}.d", path]
        build = compiled if path.startswith("tests/interop/") else {}
        log, tests = progress.with_suffix(".log"), dict.fromkeys(ids, NOT_REACHED)
        planned.append(
            (reason, Job(f"{path} ({reason})", command, progress, build, log, tests, order.PRIORITIES[reason]))
        )
    return listing, planned


def run_long(options, scratch, earlier):
    """Run each file in a process of its own, and leave the next shard to the next run."""
    listing, planned = plan_long(options, scratch)
    jobs, rotation = [job for _, job in planned], options.rotation
    run_jobs(jobs, options.workers, options.deadline, options.cutoff)
    if jobs and not options.paths and options.shard is None:
        rotation.advance({test_id: state for job in jobs for test_id, state in job.tests.items()})
        if has_passed(earlier + jobs):
            rotation.passed_commit = order.git(ROOT, "rev-parse", "HEAD")
        rotation.save(options.state)
        print(f"the next run takes shard {rotation.shard} of {SHARDS}, after {len(rotation.overdue)} overdue tests")
    return jobs or [listing]


def print_plan(options):
    with tempfile.TemporaryDirectory(prefix="ci-") as scratch:
        _, planned = plan_long(options, Path(scratch))
    print("\norder  tests  reason    file")
    for number, (reason, job) in enumerate(planned, 1):
        print(f"{number:5}  {len(job.tests):5}  {reason:8}  {job.command[-1]}")
    return 0 if planned else 1


def by_file(tests):
    files = defaultdict(dict)
    for test_id, state in tests.items():
        files[test_id.partition("::")[0]][test_id] = state
    return files


def omissions(job):
    """Describe what failed or did not run to its end."""
    if job.state != "passed" and (job.required or job.state not in job.tests.values()):
        yield f"{job.state}: {job.name}"
    for path, tests in by_file(job.tests).items():
        if set(tests.values()) == {NOT_REACHED}:
            yield f"{NOT_REACHED}: {path} (all {len(tests)})"
        else:
            yield from (f"{state}: {name}" for name, state in tests.items() if state not in ("passed", "skipped"))


def count(jobs):
    return Counter(state for job in jobs for state in job.tests.values())


def has_passed(jobs):
    """Running out of time is no failure, unless a required stage is incomplete or no test has passed."""
    allowed = ("passed", NOT_FINISHED, NOT_REACHED)
    return count(jobs)["passed"] > 0 and all(
        job.state == "passed" if job.required else job.state in allowed for job in jobs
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
        ran = run_long(options, scratch, jobs) if stage == "long" else run_target(stage, options, scratch)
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
