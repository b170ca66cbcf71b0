"""Memory that is freed is kept by the process."""

from __future__ import annotations

import subprocess
import sys

import pytest

import bookkeeper
from bookkeeper.config import ClientConfiguration
from bookkeeper.runtime.heap import keep_freed_memory
from bookkeeper.runtime.real import RealRuntime

FAULTS = """
import resource
from bookkeeper.runtime.heap import keep_freed_memory
print(keep_freed_memory() if {keep} else False)
piece = bytes(1_000_000)
[b"".join([piece, piece]) for _ in range(4)]
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(100):
    [b"".join([piece, piece]) for _ in range(4)]
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def faults(*, keep: bool) -> int:
    done = subprocess.run([sys.executable, "-c", FAULTS.format(keep=keep)], capture_output=True, text=True, check=True)
    kept, count = done.stdout.split()
    if keep and kept == "False":
        pytest.skip("the C library is not glibc")
    return int(count)


def test_large_objects_cost_no_page_faults() -> None:
    assert faults(keep=True) < 1000 < faults(keep=False)


def test_it_may_be_said_again() -> None:
    assert keep_freed_memory() == keep_freed_memory()


@pytest.mark.parametrize(("policy", "keeps"), [(None, False), ("PooledDirect", True), ("UnpooledHeap", False)])
def test_a_client_keeps_freed_memory_only_when_asked(policy: str | None, keeps: bool) -> None:
    class Noting(RealRuntime):
        kept = False

        def keep_freed_memory(self) -> None:
            self.kept = True

    runtime = Noting()
    settings = {} if policy is None else {"allocatorPoolingPolicy": policy}
    bookkeeper.connect("memory://heap", config=ClientConfiguration.from_mapping(settings), runtime=runtime)
    assert runtime.kept is keeps


FRAGMENTED = """
import threading, time
from bookkeeper.runtime import heap
def resident():
    return int(open("/proc/self/statm").read().split()[1]) >> 8
def poll(cpu, seconds=10):
    clock[0] += seconds
    clock[1] += cpu
    trimmer.poll()
    for thread in threading.enumerate()[1:]:
        thread.join()
    return resident()
clock = [0.0, 0.0]
time.monotonic, time.process_time = lambda: clock[0], lambda: clock[1]
trimmer = heap.IdleTrimmer()
print(heap.keep_freed_memory())
pieces = [b"x" * 500_000 for _ in range(200)][9::10]
print(resident(), poll(cpu=5), poll(cpu=0, seconds=60), poll(cpu=0, seconds=heap.IDLE_SECONDS))
"""


def test_free_memory_inside_the_heap_is_released_when_the_process_is_idle():
    done = subprocess.run([sys.executable, "-c", FRAGMENTED], capture_output=True, text=True, check=True)
    kept, *megabytes = done.stdout.split()
    if kept == "False":
        pytest.skip("the C library is not glibc")
    before, busy, paused, idle = map(int, megabytes)
    assert min(busy, paused) >= before > idle + 64
