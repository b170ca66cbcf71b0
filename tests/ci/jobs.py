"""Runs test processes in order, and stops those that outlast the time limit."""

import os
import signal
import subprocess
import time
from collections import defaultdict
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path

from bookkeeper.runtime.ports import PORTS_VARIABLE, bounds

from .plugin import NOT_FINISHED, NOT_REACHED, read_progress

COMPLETED = {"passed", "skipped"}


@dataclass
class Job:
    """A command whose pytest, if it has one, writes to `progress`."""

    name: str
    command: list
    progress: Path
    environ: dict = field(default_factory=dict)
    log: Path | None = None
    """Holds the output until the job ends. Without it, the output is passed through."""
    tests: dict = field(default_factory=dict)
    """The state of each test."""
    state: str = NOT_REACHED
    seconds: float = 0

    def start(self, ports):
        self.began, self.state = time.monotonic(), NOT_FINISHED
        print(f"=== {self.name}", flush=True)
        with self.log.open("w") if self.log else nullcontext() as log:
            environ = os.environ | self.environ | {PORTS_VARIABLE: ports}
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(self.command, env=environ, start_new_session=True, **streams)

    def conclude(self):
        """Record the result. Call it before `stop`, which makes tests fail."""
        status = self.process.poll()
        self.seconds = time.monotonic() - self.began
        self.tests |= read_progress(self.progress)
        if status or "failed" in self.tests.values():
            self.state = "failed"
        elif status == 0 and ("--collect-only" in self.command or COMPLETED.issuperset(self.tests.values())):
            self.state = "passed"

    def print_result(self):
        output = self.log.read_text(errors="replace") if self.log else ""
        print(f"{output}=== {self.name}: {self.state} after {self.seconds:.0f} s", flush=True)


def may_start_spark(path):
    return "spark" in path or path.startswith(("tests/long/", "tests/tables/"))


def runs_alone(path):
    """Linux divides CPU time among sessions. A deployment has dozens, which would starve a test with only one."""
    return path.startswith("tests/deploy/")


def next_job(waiting, running):
    """Return the first job that may start now, if any. Only one Spark runs at once."""
    spark_runs = any(may_start_spark(job.name) for job in running)
    job = next((job for job in waiting if not (spark_runs and may_start_spark(job.name))), None)
    return None if job and running and any(runs_alone(each.name) for each in (job, *running)) else job


def run_jobs(jobs, workers, cutoff, grace, clock=time.monotonic, on_end=lambda job: None):
    first, last = bounds()
    share = (last + 1 - first) // workers
    ranges = {f"{first + share * index}-{first + share * (index + 1) - 1}" for index in range(workers)}
    waiting, running = list(jobs), {}
    try:
        while clock() < cutoff and (waiting or running):
            free = ranges - running.keys()
            if free and (job := next_job(waiting, running.values())):
                waiting.remove(job)
                job.start(min(free))
                running[min(free)] = job
            time.sleep(0.1)
            for ports, job in list(running.items()):
                if job.process.poll() is not None:
                    del running[ports]
                    job.conclude()
                    on_end(job)
                    job.print_result()
    finally:
        for job in running.values():
            job.conclude()
            on_end(job)
        stop([job.process for job in running.values() if job.process.returncode is None], grace)
        for job in running.values():
            job.print_result()


def stop(processes, grace):
    """Interrupt process groups so that fixtures clean up, then kill what is left of them and their descendants."""
    with ExitStack() as stack:
        for pid in with_descendants([process.pid for process in processes]):
            with suppress(ProcessLookupError):
                stack.callback(kill, os.pidfd_open(pid))  # unlike the id, a descriptor never names another process
        for process in processes:
            os.killpg(process.pid, signal.SIGINT)
        end = time.monotonic() + grace
        while time.monotonic() < end and any(process.poll() is None for process in processes):
            time.sleep(0.1)
    for process in processes:
        with suppress(subprocess.TimeoutExpired):  # stuck in a frozen file system
            process.wait(10)


def kill(descriptor):
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(descriptor, signal.SIGKILL)
    os.close(descriptor)


def with_descendants(pids):
    children = defaultdict(list)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            children[int(Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()[1])].append(int(pid))
    pending = list(pids)
    while pending:
        yield (pid := pending.pop())
        pending += children.pop(pid, ())
