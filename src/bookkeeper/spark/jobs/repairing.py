"""What a task needs to repair ledgers: autorecovery's own code, and its lock on each ledger.

Theory of operation

- A task repairs with a driver and a client of its own, through `autorecovery.repair`: there is one implementation.
- It holds the lock of autorecovery for each ledger that it works on. So jobs and autorecovery's workers may run side
  by side: whoever has the lock repairs the ledger, and the job lists it as `locked` and goes on.
- A ledger that is whole afterwards loses its mark, if it had one and nobody has marked it anew meanwhile.
- A rate is that of one task. Spark gives tasks nothing that they could share: the rate of a job is that of a task times
  the tasks that run at once, which `at_once` bounds.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeVar

from ...autorecovery.daemon import connected, repair_with
from ...autorecovery.repair import Repair
from ...client.client import BookKeeper
from ...config import ServerConfiguration
from ...metadata.api import MetadataDriver
from ..options import ReadOptions
from ..session import Session

T = TypeVar("T")


@dataclass(frozen=True)
class Tools:
    """What repairs."""

    driver: MetadataDriver
    client: BookKeeper
    repair: Repair


@asynccontextmanager
async def tools(here: Session, options: ReadOptions, rate: int = -1) -> AsyncIterator[Tools]:
    """A driver, a client, and repair that reads `rate` bytes a second; -1: as fast as it can."""
    runtime = here.client.context.runtime
    config = ServerConfiguration.from_mapping({**dict(options.client), "replicationRateByBytes": rate})
    async with connected(runtime, config, options.uri) as (driver, client):
        yield Tools(driver, client, repair_with(runtime, config, driver, client))


def with_tools(here: Session, options: ReadOptions, work: Callable[[Tools], Awaitable[T]]) -> T:
    """At the driver: what `work` makes of the tools."""

    async def run() -> T:
        async with tools(here, options) as mine:
            return await work(mine)

    return here.run(run())


def dealt(units: Sequence[T], at_once: int | None) -> list[list[T]]:
    """Units as tasks: one each, or dealt in turns to as many as may run at once."""
    count = min(len(units), at_once) if at_once else len(units)
    return [list(units[start::count]) for start in range(count)]
