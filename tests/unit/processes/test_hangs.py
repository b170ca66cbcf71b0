"""A supervisor and systemd's watchdog end a process that hangs, and no other."""

import asyncio
import os
import re
import socket
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from bookkeeper.processes import hangs, notification, supervisor
from bookkeeper.processes.supervisor import Child, Supervisor
from tests.support.waiting import until

from . import server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads the states of threads from /proc")

TIMEOUT = 2.0


def child_that(how, *arguments, ready_line="ready"):
    return Child(how, ["--exec", sys.executable, server.__file__, how, *arguments], os.environ, re.compile(ready_line))


@asynccontextmanager
async def supervised(*children):
    running = asyncio.create_task((parent := Supervisor(children, TIMEOUT)).run())
    try:
        yield
    finally:
        parent.stopping.set()
        await running


@pytest.mark.slow
async def test_hung_children_are_replaced_after_their_stacks_are_logged(capsys, monkeypatch):
    monkeypatch.setattr(supervisor, "STACKS_SECONDS", TIMEOUT)
    children = [child_that(how) for how in ("deadlock", "spin", "hold_interpreter", "stop", "ignore_signal")]
    async with supervised(*children):
        for child in children:
            await until(lambda child=child: child.failures and child.is_ready, f"{child} is replaced", pause=0.05)
    log = capsys.readouterr().err
    for child in children[:-1]:
        assert re.search(rf"\[{child}\] +File .*server.py.* in {child}\n", log), log
    assert "ignore_signal was killed by SIGKILL" in log


@pytest.mark.slow
async def test_a_long_start_and_a_slow_disk_are_not_hangs(tmp_path):
    os.mkfifo(disk := tmp_path / "disk")
    starting = child_that("replay", str(2.5 * TIMEOUT), ready_line="survived")
    waiting = child_that("wait_uninterruptibly", str(disk))
    async with supervised(starting, waiting):
        try:
            await until(lambda: starting.is_ready or starting.failures, "the start ends", pause=0.05)
            await until(lambda: waiting.is_ready and not waiting.is_responsive, "the wait is noticed", pause=0.05)
        finally:
            os.close(os.open(disk, os.O_RDWR))
        await until(lambda: waiting.is_responsive, "the wait ends", pause=0.05)
        assert (starting.failures, waiting.failures) == (0, 0)


@pytest.mark.parametrize(
    ("samples", "is_starting", "expected"),
    [("S", True, True), ("T", True, True), ("R", False, True), ("DDR", False, False), ("SSSSD", False, True)],
)
def test_the_prevailing_state_decides(monkeypatch, samples, is_starting, expected):
    detector = hangs.HangDetector(1, 60)
    for state in samples * 200:
        monkeypatch.setattr(hangs, "thread_states", lambda _, state=state: {"S", state})
        detector.check(had_heartbeat=False, is_starting=is_starting)
    assert (detector.hangs, detector.is_responsive) == (expected, False)


@pytest.mark.slow
@pytest.mark.parametrize(("words", "is_hang"), [(["deadlock"], True), (["replay", "0"], False)])
def test_the_watchdog_is_fed_until_the_loop_hangs(words, is_hang):
    name = f"bookkeeper-test-watchdog-{os.getpid()}"
    environ = os.environ | {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": str(int(TIMEOUT * 1e6))}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(60)
        with subprocess.Popen([sys.executable, server.__file__, *words], env=environ) as process:
            try:
                assert manager.recv(100) in (b"WATCHDOG=1", b"READY=1")
                assert any(manager.recv(100) == b"WATCHDOG=trigger" for _ in range(100 if is_hang else 7)) == is_hang
            finally:
                process.kill()


@pytest.mark.parametrize("variables", [{}, {"WATCHDOG_USEC": "5000000", "WATCHDOG_PID": "0"}])
def test_only_the_watchdog_of_this_process_is_fed(monkeypatch, variables):
    monkeypatch.setattr(os, "environ", {"NOTIFY_SOCKET": "unused", **variables})
    assert notification.take_watchdog_timeout() is None
