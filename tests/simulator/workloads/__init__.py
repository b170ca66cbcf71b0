"""The simulation's test scenarios (workloads). Each builds a cluster, uses it under faults, and checks the results.

A workload is a class with the `Workload` interface and an entry in `WORKLOADS`.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import Protocol, cast

from .simulation import Simulation

WORKLOADS = {
    "combined": "combined.workload:CombinedWorkload",
    "ledgers": "combined.workload:CombinedWorkload",
    "crashes": "crashes:CrashWorkload",
    "speeds": "speeds:SpeedWorkload",
    "streams": "presets.publishing:PublishingWorkload",
    "writers": "presets.writers:WriterWorkload",
    "delivery": "presets.delivery:DeliveryWorkload",
    "sinks": "presets.exactly_once:SinkWorkload",
    "appends": "presets.at_least_once:AppendWorkload",
    "sites": "sites.workload:SiteWorkload",
    "broker": "presets.broker:BrokerWorkload",
}
"""The import path of each workload class, by the name that `--workload` takes. A run imports only its own workload."""


class Workload(Protocol):
    """A simulated test scenario. Its constructor takes a `Simulation`, and must call `Simulation.create_cluster`."""

    async def run(self) -> None:
        """Run the workload against the cluster, whose bookies are already up. Any exception counts as a violation."""


def load(name: str) -> Callable[[Simulation], Workload]:
    """Import the class of a registered workload."""
    return cast(Callable[[Simulation], Workload], pkgutil.resolve_name(f"{__name__}.{WORKLOADS[name]}"))
