"""Rebalances without an operator while a bookie is nearly full and others have room (spec autorecovery-admin §7.7).

Repair during an outage fills the bookies that stay up, and new ledgers are placed regardless of free space. Such a
bookie would become read-only long before the cluster is full.

Plans come from the ledger metadata, so space that a bookie has yet to reclaim causes no further moves.

The moves are optional, so none is made if this process can tell that it lacks some racks. A topology script that only
the clients have is invisible to it, here as in re-replication.
"""

from __future__ import annotations

import asyncio
import logging

from ...client.client import BookKeeper
from ...client.placement.locations import Locations, start_resolver
from ...client.placement.mapping import read_assignments
from ...client.placement.placement import policy_class
from ...client.placement.pulsar import RESOLVERS, uses_pulsar_racks
from ...client.placement.resolver import make_resolver
from ...config import ServerConfiguration
from ...errors import BookKeeperError
from ...metadata.api import MetadataDriver, Mode
from ...metadata.cluster_state.rebalance_status import read_status, status_path
from ...runtime import TaskScope, guarded
from ...types import BookieId
from ..space import Space
from .rebalancer import POLL_SECONDS, Goal, Rebalancer, has_rack_source

log = logging.getLogger(__name__)

GOAL = Goal(tolerance=0.05)
"""By default, the tolerance is about the distance between a nearly full disk and a full one."""


class Relief:
    """The auditor's periodic rebalancing. The caller owns the open `driver` and `client`."""

    def __init__(self, config: ServerConfiguration, driver: MetadataDriver, client: BookKeeper) -> None:
        self._config = config
        self._driver = driver
        self._client = client
        self._space = Space(config, client)
        self.lock_changes = 0
        """A number that changes whenever locks may have been taken or released."""

    async def run(self) -> None:
        """Check the bookies every `nearlyFullRebalanceIntervalSec`, until cancelled."""
        while self._config.nearlyFullRebalanceIntervalSec:
            await asyncio.sleep(self._config.nearlyFullRebalanceIntervalSec)
            with guarded("rebalancing of nearly full bookies"):
                try:
                    await self._relieve()
                except BookKeeperError as error:
                    log.warning("cannot rebalance nearly full bookies now: %s", error)

    async def _relieve(self) -> None:
        if not (crowded := await self._crowded()) or await self._must_yield(own_locks=0):
            return
        if reason := await self._reason_to_refrain():
            log.warning("not rebalancing %s: %s", ", ".join(crowded), reason)
            return
        rebalancer = Rebalancer(self._config, self._driver, self._client, GOAL)
        plan = await rebalancer.plan()
        if relieved := [each for each in crowded if plan.after.get(each, 0) < plan.before.get(each, 0)]:
            if await self._reason_to_refrain():  # planning may take minutes
                return
            log.info("rebalancing %d ledgers; nearly full: %s", len(plan.moves), ", ".join(relieved))
            del plan  # it is large, and the run makes its own
            await self._run_until_in_the_way(rebalancer)
            log.info("rebalancing has moved %d ledgers", rebalancer.status.moved_ledgers)

    async def _crowded(self) -> list[BookieId]:
        """Return the bookies above `diskUsageWarnThreshold`, or none if no writable bookie is below it."""
        crowded = await self._space.lacking(await self._registered(), 1, self._space.limits.repair)
        return crowded if (await self._driver.discovery.list(Mode.WRITABLE)).value.difference(crowded) else []

    async def _registered(self) -> list[BookieId]:
        listings = [await self._driver.discovery.list(mode) for mode in (Mode.WRITABLE, Mode.READ_ONLY)]
        return sorted({bookie for listing in listings for bookie in listing.value})

    async def _reason_to_refrain(self) -> str:
        """Return why a run could weaken placement or undo a drain, with the remedy; empty if it cannot."""
        if has_rack_source(self._client.context.config):
            if unlocated := await self._unlocated():
                return f"the rack lookup has failed for {', '.join(unlocated)}. Check the topology script or resolver"
        elif (await read_assignments(self._driver.tree)).racks:
            return f"the store has racks. To respect them, set reppDnsResolverClass={RESOLVERS[-1]}"
        status, _ = await read_status(self._driver)
        read_only = (await self._driver.discovery.list(Mode.READ_ONLY)).value
        if status and not status.finished and (draining := [each for each in status.drain if each in read_only]):
            return f"the drain of {', '.join(draining)} was interrupted. Finish it, or make the bookie writable"
        return ""

    async def _unlocated(self) -> list[BookieId]:
        """Return the bookies that placement has at the default location, unless a new lookup confirms that."""
        context, config = self._client.context, self._client.context.config
        default = policy_class(config).default_location
        doubtful = [bookie for bookie in await self._registered() if context.placement.location(bookie) == default]
        if not doubtful or uses_pulsar_racks(config):  # the store has no lookup that could fail unnoticed
            return []
        resolver = make_resolver(context.runtime, config)
        await start_resolver(resolver, config)
        locations = Locations(context.runtime, config, self._driver.discovery, resolver, "")
        await locations.locate(doubtful)
        return [bookie for bookie in doubtful if locations.of(bookie) != default]

    async def _must_yield(self, *, own_locks: int) -> bool:
        """Return whether an operator has paused repair, or wants to rebalance or drain."""
        listing = await self._driver.tree.children(await status_path(self._driver))
        return len(listing.names if listing else ()) > own_locks or not await self._driver.underreplication.is_enabled()

    async def _run_until_in_the_way(self, rebalancer: Rebalancer) -> None:
        tasks = TaskScope(self._client.context.runtime, "relief", lambda *_: None)  # the task's error is raised below
        try:
            running = tasks.spawn(rebalancer.run(), name="rebalancer")
            while not running.done():
                self.lock_changes += 1
                if await self._must_yield(own_locks=1):
                    return
                await asyncio.wait([running], timeout=POLL_SECONDS)
            running.result()
        finally:
            await tasks.close()
            self.lock_changes += 1
