"""Runs autorecovery and rebalancing on client machines, which can fail too (`--healing`, `--failing-disks`)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from bookkeeper.autorecovery.daemon import AutoRecovery
from bookkeeper.autorecovery.rebalancing.rebalancer import Goal, Rebalancer
from bookkeeper.client.client import BookKeeper
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime import TaskScope
from bookkeeper.sites.keeper import RecoveryPoints
from bookkeeper.types import BookieId

from ...world.cluster import SESSION_TIMEOUT_MS, URI, SimulatedCluster
from .programs import Programs


def _draw_settings(rng: random.Random) -> dict[str, Any]:
    """Choose random autorecovery settings that act within a short run. The run must pass with any of them."""
    settings: dict[str, Any] = {
        "rwRereplicateBackoffMs": rng.choice((100, 1000)),
        "openLedgerRereplicationGracePeriod": rng.choice((100, 1000, 5000)),
        "lockReleaseOfFailedLedgerGracePeriod": rng.choice((320, 6400)),
        "lostBookieRecoveryDelay": rng.choice((0, 0, 2)),
        "auditorPeriodicBookieCheckInterval": rng.choice((2, 86400)),
        "auditorPeriodicCheckInterval": rng.choice((1, 5, 86400)),
        "auditorReplicasCheckInterval": rng.choice((0, 3)),
        "auditorPeriodicPlacementPolicyCheckInterval": rng.choice((0, 2)),
        "repairedPlacementPolicyNotAdheringBookieEnabled": rng.random() < 0.5,
        "auditorLedgerVerificationPercentage": rng.choice((0, 50, 100)),
        "rereplicationEntryBatchSize": rng.choice((1, 10, 100)),
    }
    settings["bookieRestartGracePeriodSec"] = 0 if settings["rwRereplicateBackoffMs"] == 100 else 3
    pace = rng.choice(((-1, 1), (-1, 0.05), (20_000, 1)))
    settings["replicationRateByBytes"], settings["replicationTimeShare"] = pace
    return settings


FINAL_SETTINGS: dict[str, Any] = {
    "bookieRestartGracePeriodSec": 3,
    "rwRereplicateBackoffMs": 200,
    "openLedgerRereplicationGracePeriod": 1000,
    "lockReleaseOfFailedLedgerGracePeriod": 3200,
    "auditorPeriodicBookieCheckInterval": 5,
    "auditorPeriodicCheckInterval": 5,
    "auditorLedgerVerificationPercentage": 100,
}
"""Settings for the autorecovery that must repair everything after the faults have ended."""


class Healers:
    """A simulated client program that runs autorecovery for a random time, with random settings."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        programs, now = self._programs, asyncio.get_running_loop().time
        end = now() + rng.choice((2.0, 10.0, 60.0))
        await run_autorecovery(programs.cluster, bk, _draw_settings(rng), lambda: programs.stopped or now() >= end)


class Rebalancers:
    """A simulated client that rebalances replicas across bookies or drains a bookie, and may be interrupted midway."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        cluster = self._programs.cluster
        await asyncio.sleep(rng.random() * 2)
        drained = [cluster.bookie_id(rng.choice(cluster.names))] if rng.random() < 0.6 else []
        config = ServerConfiguration.from_mapping({"flushInterval": 300, "zkTimeout": SESSION_TIMEOUT_MS})
        driver = cluster.driver(bk.context.runtime.hostname())
        rebalancer = Rebalancer(config, driver, bk, Goal(drain=drained, rate=rng.choice((0, 2000, 20_000))))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.choice((0.3, 2.0, 8.0))):
                    await rebalancer.run()
        finally:
            if rebalancer.status.moved_ledgers:
                cluster.world.sometimes("rebalancing moved a replica")
                cluster.world.feature("drain" if drained else "rebalance")


async def run_autorecovery(
    cluster: SimulatedCluster, bk: BookKeeper, settings: dict[str, Any], should_stop: Callable[[], bool]
) -> None:
    """Run an auditor and a replication worker on the client's machine until `should_stop` returns True."""
    runtime = bk.context.runtime
    name = runtime.hostname()
    config = ServerConfiguration.from_mapping(settings)
    points = partial(RecoveryPoints, uri=URI)
    daemon = AutoRecovery(runtime, config, BookieId(f"{name}:0"), cluster.driver(name), bk, points)
    tasks = TaskScope(runtime, "healer")
    try:
        working = tasks.spawn(daemon.run(), name="autorecovery")
        while not should_stop():
            await asyncio.sleep(0.1)
            if working.done():
                working.result()
    finally:
        await tasks.close()
    stats = daemon.repair.stats
    if stats.NUM_ENTRIES_WRITTEN:
        cluster.world.feature("autorecovery")
    for event, count in (
        ("re-replicated a ledger", stats.NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED),
        ("moved a misplaced ledger", stats.NUM_NOT_ADHERING_PLACEMENT_LEDGERS_REPLICATED),
        ("failed to repair a fragment", stats.fragments_failed),
        ("could not read an entry", stats.NUM_ENTRIES_UNABLE_TO_READ_FOR_REPLICATION),
    ):
        if count:
            cluster.world.sometimes(f"autorecovery: {event}")
