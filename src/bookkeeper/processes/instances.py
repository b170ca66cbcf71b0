"""Runs and supervises several bookie processes for `bookie --instances N`, since each uses about one core.

Instances get consecutive ports, which determine their ids, the subdirectories `instance-1`, `instance-2`, ... and by
default an equal share of the memory budget. All settings are validated before any process starts.

If an instance fails during its first startup, all are stopped and the command returns its exit code. After that, a
failed instance is restarted with backoff while the others keep serving.

SIGTERM, SIGINT and SIGHUP stop all instances cleanly, and SIGQUIT is forwarded. If the supervisor is killed, they get
SIGTERM (`local.child`). It waits without a timeout, because each bookie bounds its own shutdown.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TextIO

from ..bookie.file_names import current
from ..bookie.storage.db_storage import MIB, memory_budget
from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..runtime import Files, Runtime
from ..runtime.waiting.backoff import Backoff, Pauses

FOLDER = "instance-"

DIRECTORIES = ("journalDirectories", "ledgerDirectories", "indexDirectories")

LARGEST_PORT = 65535

PAUSES = Backoff(first=1.0, longest=60.0)
"""The backoff between restarts of an instance."""

LINE_BYTES = 1 << 20
"""The longest output line that is forwarded from an instance."""

SERVES = re.compile(rb"bookie \S+ serves")


@dataclass
class Instance:
    """One supervised bookie process."""

    port: int
    settings: Mapping[str, str]
    """The settings that override the shared ones for this instance."""
    pauses: Pauses = field(default_factory=lambda: Pauses(PAUSES))
    process: Process | None = None
    has_served: bool = False
    """Whether this instance has ever completed its startup."""


def instances_of(config: ServerConfiguration, count: int, budget_mb: int) -> list[Instance]:
    """Assign ports, directories and a share of `budget_mb` to each bookie process. Raises `ConfigurationError`."""
    if config.bookieId is not None:
        raise ConfigurationError(
            "--instances with bookieId: several bookies cannot share one id; remove bookieId to use host:port ids"
        )
    if config.bookiePort == 0:
        raise ConfigurationError("--instances with bookiePort=0: set the first port; instances use consecutive ports")
    ports = {"bookiePort": config.bookiePort}
    if config.httpServerEnabled:
        ports["httpServerPort"] = config.httpServerPort
    elif config.statsProviderClass and config.prometheusStatsHttpEnable:
        ports["prometheusStatsHttpPort"] = config.prometheusStatsHttpPort
    _check_ports(ports, count)
    found = []
    for number in range(count):
        own = {key: str(port + number) for key, port in ports.items()}
        for key in DIRECTORIES:
            if roots := getattr(config, key):
                own[key] = ",".join(f"{root.rstrip('/')}/{FOLDER}{number + 1}" for root in roots)
        caches = (config.directMemoryBudgetMb, config.dbStorage_writeCacheMaxSizeMb)
        if (*caches, config.dbStorage_readAheadCacheMaxSizeMb) == (None, None, None):
            own["directMemoryBudgetMb"] = str(max(1, budget_mb // count))
        found.append(Instance(config.bookiePort + number, own))
    return found


def _check_ports(ports: Mapping[str, int], count: int) -> None:
    taken: dict[int, str] = {}
    for key, first in ports.items():
        if first + count - 1 > LARGEST_PORT:
            raise ConfigurationError(f"{key}={first}: {count} instances need ports up to {first + count - 1}")
        for port in range(first, first + count):
            if port in taken:
                raise ConfigurationError(
                    f"{key}={first} and {taken[port]}={ports[taken[port]]}: {count} instances would need port {port} "
                    f"twice; set them {count} apart"
                )
            taken[port] = key


def check_directories(config: ServerConfiguration, files: Files) -> None:
    """Raise `ConfigurationError` if a directory holds the data of a bookie that ran without --instances."""
    for key in DIRECTORIES:
        for root in getattr(config, key) or ():
            if files.is_dir(current(root)):
                raise ConfigurationError(
                    f"{key}: {root} has the data of a bookie that ran without --instances: omit --instances, or use "
                    "other directories"
                )


def left_out(config: ServerConfiguration, files: Files, count: int) -> list[str]:
    """Return the data directories left by a run with more than `count` bookie instances. Nothing serves them."""
    wanted = {f"{FOLDER}{number}" for number in range(1, count + 1)}
    roots = [root for root in config.ledgerDirectories if files.is_dir(root)]
    return [
        f"{root}/{name}"
        for root in roots
        for name in files.listdir(root)
        if name.startswith(FOLDER) and name not in wanted
    ]


def as_environment(settings: Mapping[str, Any]) -> dict[str, str]:
    """Convert settings to environment variables named BK_<key>."""
    return {
        f"BK_{key}": str(value).lower() if isinstance(value, bool) else str(value) for key, value in settings.items()
    }


async def run_instances(
    runtime: Runtime, config: ServerConfiguration, count: int, command: Sequence[str], shared: Mapping[str, Any]
) -> int:
    """Run `count` bookies with `command` until a stop signal, and return the exit code. Raises `ConfigurationError`."""
    instances = instances_of(config, count, memory_budget(runtime, config) // MIB)
    check_directories(config, runtime.files)
    for path in left_out(config, runtime.files, count):
        _write_line(sys.stderr, f"warning: {path} is not served: it belongs to an instance beyond --instances {count}")
    return await Supervisor(runtime, instances, command, as_environment(shared)).run()


class Supervisor:
    """Starts the bookie processes, forwards their output, and restarts those that fail."""

    def __init__(
        self, runtime: Runtime, instances: Sequence[Instance], command: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self._runtime = runtime
        self._instances = instances
        self._command = command
        self._environment = environment
        self._stop = asyncio.Event()
        self._startup_failure: int | None = None
        """The exit code of the instance whose failed startup stopped all others."""
        self._codes: list[int] = []
        """The exit codes of the instances that stopped on request."""

    async def run(self) -> int:
        """Supervise the bookie processes until all have stopped, and return the exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, self._stop.set)
        loop.add_signal_handler(signal.SIGQUIT, self._signal_all, signal.SIGQUIT)
        async with asyncio.TaskGroup() as group:
            for instance in self._instances:
                group.create_task(self._supervise(instance))
            await self._stop.wait()
            self._signal_all(signal.SIGTERM)
        return max(self._codes, default=0) if self._startup_failure is None else self._startup_failure

    def _signal_all(self, number: signal.Signals) -> None:
        for instance in self._instances:
            if instance.process is not None and instance.process.returncode is None:
                instance.process.send_signal(number)

    async def _supervise(self, instance: Instance) -> None:
        """Run one bookie process, and restart it after each failure until shutdown."""
        while not self._stop.is_set():
            code = await self._run_once(instance)
            how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
            if self._stop.is_set():
                in_start = code == -signal.SIGTERM  # stopped before it installed its signal handlers
                self._codes.append(0 if in_start else _exit_code(code))
                return
            if not instance.has_served:
                _write_line(
                    sys.stderr, f"error: bookie on port {instance.port} {how} during startup: stopping all instances"
                )
                self._startup_failure = _exit_code(code)
                self._stop.set()
                return
            pause = instance.pauses.next()
            _write_line(sys.stderr, f"error: bookie on port {instance.port} {how}: restarting it in {pause:g} s")
            try:
                async with asyncio.timeout(pause):
                    await self._stop.wait()
            except TimeoutError:
                continue

    async def _run_once(self, instance: Instance) -> int:
        """Run an instance's process, and return its exit code or negated signal number."""
        process = instance.process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bookkeeper.cli.local.child", str(os.getpid()), *self._command,
            stdin=DEVNULL, stdout=PIPE, stderr=PIPE, limit=LINE_BYTES, start_new_session=True,
            env={**self._runtime.environ(), **self._environment, **as_environment(instance.settings)},
        )  # fmt: skip
        if self._stop.is_set():  # while it was being started
            process.send_signal(signal.SIGTERM)
        assert process.stdout is not None
        assert process.stderr is not None
        await asyncio.gather(
            self._forward_output(instance, process.stdout, sys.stdout),
            self._forward_output(instance, process.stderr, sys.stderr),
        )
        return await process.wait()

    async def _forward_output(self, instance: Instance, lines: asyncio.StreamReader, out: TextIO) -> None:
        """Forward a bookie process's output, labelled with its port, and detect when it is ready."""
        while True:
            try:
                line = await lines.readline()
            except ValueError:
                line = b"(a line too long to be passed on)\n"
            if not line:
                return
            text = line.decode(errors="replace").rstrip()
            is_json = text.startswith('{"time": ')
            _write_line(out, f'{{"port": {instance.port}, {text[1:]}' if is_json else f"[{instance.port}] {text}")
            if out is sys.stdout and SERVES.fullmatch(line.strip()):
                instance.has_served = True
                instance.pauses.reset()
                self._report_if_ready()

    def _report_if_ready(self) -> None:
        if all(one.has_served and one.process and one.process.returncode is None for one in self._instances):
            _write_line(sys.stdout, f"all {len(self._instances)} instances serve")


def _exit_code(code: int) -> int:
    """Convert a negative return code to the shell's 128 + signal number."""
    return 128 - code if code < 0 else code


def _write_line(out: TextIO, line: str) -> None:
    out.write(line + "\n")
    out.flush()
