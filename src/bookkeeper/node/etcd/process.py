"""Runs etcd as a child process, and passes on its warnings."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections.abc import Mapping, Sequence
from contextlib import suppress

from ...processes.supervisor import LINE_BYTES
from ...runtime import Runtime

log = logging.getLogger("bookkeeper.etcd")

STOP_SECONDS = 20.0

REPEAT_SECONDS = 60.0
"""The least time between two warnings of one kind. etcd logs each failed attempt to reach a peer."""

MAX_KINDS = 200

_ROUTINE = ("simple token is not", "grpc server on single port", "TCP streaming connection", "lease not found")


class EtcdProcess:
    """One run of etcd. Create it with `start`."""

    def __init__(self, runtime: Runtime, process: Process, level: int) -> None:
        self._runtime = runtime
        self._process = process
        self._level = level
        self._logged_at: dict[str, float] = {}
        self.pid = process.pid
        self.last_message = ""
        """Its latest warning or error, which explains an exit."""
        self.ended = runtime.spawn(self._follow(), name="etcd")
        """Completes with its exit code."""

    @staticmethod
    async def start(
        runtime: Runtime, command: Sequence[str], environment: Mapping[str, str], level: int = logging.WARNING
    ) -> EtcdProcess:
        """Start a process that ends with this one, and whose output is logged at `level`. Raises `OSError`."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bookkeeper.cli.local.child", str(os.getpid()), "--exec", *command,
            stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, limit=LINE_BYTES, start_new_session=True, env=environment,
        )  # fmt: skip
        return EtcdProcess(runtime, process, level)

    async def stop(self) -> None:
        """End the process. A leader first hands over to another member."""
        self._level = logging.DEBUG  # it warns about each connection that it closes
        self.send_signal(signal.SIGTERM)
        try:
            await asyncio.wait([self.ended], timeout=STOP_SECONDS)
        finally:
            self.send_signal(signal.SIGKILL)
        await asyncio.wait([self.ended])

    def send_signal(self, number: signal.Signals) -> None:
        if self._process.returncode is None:
            with suppress(ProcessLookupError):
                self._process.send_signal(number)

    async def _follow(self) -> int:
        assert self._process.stdout is not None
        has_panicked = False
        while not self._process.stdout.at_eof():
            with suppress(ValueError):  # the line is too long
                line = (await self._process.stdout.readline()).decode(errors="replace").strip()
                kind, text = _parse(line)
                if text and not any(each in text for each in _ROUTINE):
                    self._log(kind, text)
                    self.last_message = self.last_message if has_panicked else text[:500]
                    has_panicked |= line.startswith("panic:")  # only its stack follows
        return await self._process.wait()

    def _log(self, kind: str, text: str) -> None:
        now = self._runtime.now()
        is_repeat = kind in self._logged_at and now - self._logged_at[kind] < REPEAT_SECONDS
        log.log(logging.DEBUG if is_repeat else self._level, "%s", text)
        if len(self._logged_at) >= MAX_KINDS:
            self._logged_at.clear()
        if not is_repeat:
            self._logged_at[kind] = now


def _parse(line: str) -> tuple[str, str]:
    """Return a log line's kind and its text. Requests are left out, because they can quote stored values."""
    try:
        fields = json.loads(line)
        kind = str(fields.pop("msg"))
    except (ValueError, KeyError, AttributeError, TypeError):
        return "".join(filter(str.isalpha, line))[:60], line
    omitted = "level", "ts", "caller", "stacktrace", "request", "response"
    return kind, " ".join([kind, *(f"{key}={value}" for key, value in fields.items() if not key.startswith(omitted))])
