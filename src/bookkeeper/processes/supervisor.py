"""Runs `bookkeeper` commands as child processes, forwards their output, and restarts those that end or hang.

Bookies start before the other children, and stop after them. If one fails during its first startup, all are stopped.

SIGTERM, SIGINT and SIGHUP stop all children cleanly, and SIGQUIT is forwarded to bookies. If the supervisor is killed,
they get SIGTERM (`local.child`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TextIO

from ..runtime.waiting.backoff import Backoff, Pauses
from . import link, notification
from .hangs import HANG_SECONDS, HANG_SIGNAL, HangDetector
from .link import ChildLink

PAUSES = Backoff(first=1.0, longest=60.0)
"""The backoff between restarts of a child."""

LINE_BYTES = 1 << 20
"""The longest output line that is forwarded from a child."""

BOOKIES_FIRST_SECONDS = 120.0
"""How long the other children wait for the bookies to start. One that waits for a disk must not hold them back."""

CLIENT_STOP_SECONDS = 30.0
"""How long a child that stores nothing may take to stop. Bookies bound their own shutdown."""

STACKS_SECONDS = 5.0
"""How long a hung child may take to print its stacks."""

BOOKIE_READY = re.compile(r"bookie \S+ serves")


@dataclass
class Child:
    """One supervised process."""

    label: int | str
    """A bookie's port, or the name of another process."""
    command: Sequence[str]
    environment: Mapping[str, str]
    ready_line: re.Pattern[str] = BOOKIE_READY
    """Matches the start of the line that the process prints when it is ready."""
    pauses: Pauses = field(default_factory=lambda: Pauses(PAUSES))
    process: Process | None = None
    link: ChildLink | None = None
    """The link to the running process."""
    is_responsive: bool = True
    """Whether its event loop has sent a heartbeat recently."""
    is_ready: bool = False
    was_ready: bool = False
    """Whether it has ever completed its startup."""
    failures: int = 0
    is_restarting: bool = False
    """Whether its process was asked to end, so that its exit is no failure."""
    attempted: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when its first startup has succeeded or failed."""

    @property
    def is_bookie(self) -> bool:
        return isinstance(self.label, int)

    def __str__(self) -> str:
        return f"bookie on port {self.label}" if self.is_bookie else str(self.label)

    def send_signal(self, number: signal.Signals) -> None:
        if self.process is not None and self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self.process.send_signal(number)


class Supervisor:
    """Supervises bookies, and the clients that start after them. Subclasses can change the policy."""

    what = "instances"
    """The name of the children in messages."""

    def __init__(self, children: Sequence[Child], hang_seconds: float = HANG_SECONDS) -> None:
        self._hang_seconds = hang_seconds
        self.children = children
        self.bookies = [child for child in children if child.is_bookie]
        self.stopping = asyncio.Event()
        self._failure: int | None = None
        """The exit code after a failed startup."""
        self._codes: list[int] = []
        """The exit codes of the bookies that stopped on request."""

    def failure_code(self, child: Child, code: int) -> int | None:
        """Return the supervisor's exit code if the end of this child stops all others, or None to restart it."""
        return None if child.was_ready else code or 1

    async def before_start(self) -> None:
        """Wait until a child can start. This precedes the start of all, when it may raise, and each restart."""

    def on_change(self) -> None:
        """React to a child that has become ready or has failed."""
        if all(child.is_ready for child in self.children):
            write_line(sys.stdout, f"all {len(self.children)} instances serve")
            notification.notify_ready()

    def stop(self, code: int | None = None) -> None:
        """Stop all children. `code` replaces the exit code that they would give the supervisor."""
        self._failure = code
        self.stopping.set()

    def restart(self, children: Iterable[Child]) -> None:
        """Stop these children cleanly, if they run, and start them again. They count as not ready from now on."""
        for child in children:
            if child.link is not None and not child.is_restarting:
                child.is_restarting, child.is_ready = True, False
                child.send_signal(signal.SIGTERM)

    async def run(self) -> int:
        """Supervise the children until all have stopped, and return the exit code."""
        loop = asyncio.get_running_loop()
        on_stop_signal(self.stopping.set)
        loop.add_signal_handler(signal.SIGQUIT, _signal_all, self.bookies, signal.SIGQUIT)
        clients = [child for child in self.children if not child.is_bookie]
        await self._unless_stopping(self.before_start())
        async with asyncio.TaskGroup() as group:
            for child in self.bookies:
                group.create_task(self._supervise(child))
            running = [group.create_task(self._supervise(child)) for child in clients]
            await self.stopping.wait()
            if running:  # a broker needs the bookies to hand over its partitions
                _signal_all(clients, signal.SIGTERM)
                await asyncio.wait(running, timeout=CLIENT_STOP_SECONDS)
                _signal_all(clients, signal.SIGKILL)
            _signal_all(self.bookies, signal.SIGTERM)
        return max(self._codes, default=0) if self._failure is None else self._failure

    async def _supervise(self, child: Child) -> None:
        """Run one child, and restart it after each failure until shutdown."""
        await self._unless_stopping(self._await_turn(child))
        while not self.stopping.is_set():
            code = await self._run_once(child)
            child.is_ready = False
            if self.stopping.is_set():
                if child.is_bookie and code != -signal.SIGTERM:  # which ends one that has no signal handlers yet
                    self._codes.append(_exit_code(code))
                return
            if child.is_restarting:
                child.is_restarting = False
                await self._unless_stopping(self.before_start())
                continue
            child.failures += 1
            how = f"was killed by {_signal_name(-code)}" if code < 0 else f"ended with exit code {code}"
            if (failure := self.failure_code(child, _exit_code(code))) is not None:
                write_line(sys.stderr, f"error: {child} {how} during startup: stopping all {self.what}")
                self.stop(failure)
                return
            pause = child.pauses.next()
            write_line(sys.stderr, f"error: {child} {how}: restarting it in {pause:g} s")
            child.attempted.set()
            self.on_change()
            await self._unless_stopping(self._await_restart(pause))

    async def _await_turn(self, child: Child) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BOOKIES_FIRST_SECONDS):
                for bookie in () if child.is_bookie else self.bookies:
                    await bookie.attempted.wait()

    async def _await_restart(self, pause: float) -> None:
        await asyncio.sleep(pause)
        await self.before_start()

    async def _unless_stopping(self, work: Coroutine[Any, Any, None]) -> None:
        working, stopping = asyncio.create_task(work), asyncio.create_task(self.stopping.wait())
        await asyncio.wait([working, stopping], return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        working.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await working

    async def _run_once(self, child: Child) -> int:
        """Run a child's process, and return its exit code or negated signal number."""
        with contextlib.ExitStack() as stack:
            try:
                child_link = stack.enter_context(contextlib.closing(ChildLink()))
                process = child.process = await _spawn(child, child_link)
            except OSError as error:  # such as a shortage of memory, which must not end the other children
                write_line(sys.stderr, f"error: cannot start a process: {error}")
                return 126
            child.link, child.is_responsive = child_link, True
            stack.callback(setattr, child, "link", None)
            stack.callback(asyncio.create_task(self._end_if_hung(child, process.pid, child_link)).cancel)
            if self.stopping.is_set():  # while it was being started
                child.send_signal(signal.SIGTERM)
            assert process.stdout is not None
            assert process.stderr is not None
            await asyncio.gather(
                self._forward_output(child, process.stdout, sys.stdout),
                self._forward_output(child, process.stderr, sys.stderr),
            )
            return await process.wait()

    async def _end_if_hung(self, child: Child, pid: int, child_link: ChildLink) -> None:
        """Watch a process from its start to its exit. Ending it is as safe as a crash."""
        detector = HangDetector(pid, self._hang_seconds)
        while not detector.hangs:
            await asyncio.sleep(detector.interval)
            detector.check(had_heartbeat=child_link.had_heartbeat(), is_starting=not child.is_ready)
            child.is_responsive = detector.is_responsive
        write_line(sys.stderr, f"error: {child} has hung for {self._hang_seconds:g} s: ending it with a stack dump")
        child.send_signal(HANG_SIGNAL)
        child.send_signal(signal.SIGCONT)  # a stopped process handles no signal
        await asyncio.sleep(STACKS_SECONDS)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)  # a script that it has started would keep its pipes open

    async def _forward_output(self, child: Child, lines: asyncio.StreamReader, out: TextIO) -> None:
        """Forward a child's output with its label, and detect when it is ready."""
        member = f'"{"port" if child.is_bookie else "process"}": {json.dumps(child.label)}'
        while True:
            try:
                line = await lines.readline()
            except ValueError:
                line = b"(a line too long to be passed on)\n"
            if not line:
                return
            text = line.decode(errors="replace").rstrip()
            write_line(out, f"{{{member}, {text[1:]}" if text.startswith('{"time": ') else f"[{child.label}] {text}")
            if child.ready_line.match(text) and not (self.stopping.is_set() or child.is_restarting):
                child.is_ready = child.was_ready = child.is_responsive = True
                child.attempted.set()
                child.pauses.reset()
                self.on_change()


def on_stop_signal(action: Callable[[], object]) -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # under nohup
            asyncio.get_running_loop().add_signal_handler(number, action)


async def _spawn(child: Child, child_link: ChildLink) -> Process:
    environment = {key: value for key, value in child.environment.items() if key != notification.VARIABLE}
    with child_link.inherited as inherited:
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bookkeeper.cli.local.child", str(os.getpid()), *child.command,
            stdin=DEVNULL, stdout=PIPE, stderr=PIPE, limit=LINE_BYTES, start_new_session=True,
            pass_fds=[inherited.fileno()], env=environment | {link.VARIABLE: str(inherited.fileno())},
        )  # fmt: skip


def _signal_all(children: Iterable[Child], number: signal.Signals) -> None:
    for child in children:
        child.send_signal(number)


def _signal_name(number: int) -> str:
    return next((each.name for each in signal.Signals if each == number), f"signal {number}")


def _exit_code(code: int) -> int:
    """Convert a negative return code to the shell's 128 + signal number."""
    return 128 - code if code < 0 else code


def write_line(out: TextIO, line: str) -> None:
    """Write a line in one piece. A server's streams neither block nor fail (`output`)."""
    out.write(line + "\n")
