"""Runs and supervises several bookie processes for `bookie --instances N`, since each uses about one core.

Instances get consecutive ports, which determine their ids, the subdirectories `instance-1`, `instance-2`, ... and by
default an equal share of the memory budget. All settings are validated before any process starts.

If an instance fails during its first startup, all are stopped and the command returns its exit code. After that, a
failed instance is restarted with backoff while the others keep serving.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..bookie.file_names import INSTANCE_PREFIX, current
from ..bookie.memory_budget import MIB, memory_budget
from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..runtime import Files, Runtime
from .shares import journal_shares
from .supervisor import Child, Supervisor, write_line

DIRECTORIES = ("journalDirectories", "ledgerDirectories", "indexDirectories")

LARGEST_PORT = 65535

MAX_INSTANCES = 64
"""The most bookies on one machine. More bookies than cores bring no gain."""


@dataclass
class Instance:
    """One of a machine's bookies."""

    port: int
    settings: Mapping[str, str]
    """The settings that override the shared ones for this instance."""


def instances_of(config: ServerConfiguration, count: int, budget_mb: int, memory_bytes: int) -> list[Instance]:
    """Assign ports, directories, a share of `budget_mb` and of the journal's default limits to each bookie process.

    `memory_bytes` is the machine's memory. Raises `ConfigurationError`.
    """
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
                own[key] = ",".join(f"{root.rstrip('/')}/{INSTANCE_PREFIX}{number + 1}" for root in roots)
        caches = (config.directMemoryBudgetMb, config.dbStorage_writeCacheMaxSizeMb)
        if (*caches, config.dbStorage_readAheadCacheMaxSizeMb) == (None, None, None):
            own["directMemoryBudgetMb"] = str(max(1, budget_mb // count))
        found.append(Instance(config.bookiePort + number, own | journal_shares(config, count, memory_bytes)))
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


def check_directories(config: ServerConfiguration, files: Files, remedy: str = "omit --instances") -> None:
    """Raise `ConfigurationError` if a directory holds the data of a bookie that ran without --instances."""
    for key in DIRECTORIES:
        for root in getattr(config, key) or ():
            if files.is_dir(current(root)):
                raise ConfigurationError(
                    f"{key}: {root} has the data of a bookie that ran without --instances: {remedy}, or use "
                    "other directories"
                )


def left_out(config: ServerConfiguration, files: Files, count: int) -> list[str]:
    """Return the data directories left by a run with more than `count` bookie instances. Nothing serves them."""
    wanted = {f"{INSTANCE_PREFIX}{number}" for number in range(1, count + 1)}
    roots = [root for root in config.ledgerDirectories if files.is_dir(root)]
    return [
        f"{root}/{name}"
        for root in roots
        for name in files.listdir(root)
        if name.startswith(INSTANCE_PREFIX) and name not in wanted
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
    instances = instances_of(config, count, memory_budget(runtime, config) // MIB, runtime.physical_memory())
    check_directories(config, runtime.files)
    for path in left_out(config, runtime.files, count):
        write_line(sys.stderr, f"warning: {path} is not served: it belongs to an instance beyond --instances {count}")
    environment = {**runtime.environ(), **as_environment(shared)}
    return await Supervisor(
        [Child(one.port, command, environment | as_environment(one.settings)) for one in instances]
    ).run()
