"""Finds the bookies that are too slow for a client's writers, and reports them (spec client §6.6).

It samples the connections while adds are in flight, and `quorum.lag` judges each bookie. The result goes to
`ClientContext.slow_bookies`, on which writers and placement act, and to the metadata store, for operators and
autorecovery. The cost depends on the number of connections, not of writers.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable
from itertools import islice

from ..errors import MetadataError
from ..metadata.cluster_state.bookie_records import BookieRecords, SlowReport
from ..metadata.cluster_state.observations import Observation, Observations
from ..quorum.lag import Backlog, Lag, Sample
from ..runtime.awake import AwakeClock
from ..types import BookieId
from .context import ClientContext, SlowBookie
from .wire.connection import Connection
from .wire.pool import ConnectionPool

log = logging.getLogger(__name__)

SAMPLE_SECONDS = 0.1
REPORT_SECONDS = 10.0
"""The interval at which a report is renewed. Another client withdraws it when the bookie keeps up with that one."""

ROUTES_COMPARED = 32
"""A bookie's peers are the ensemble of the ledger with the most adds in flight, among this many of a connection."""


class SlowBookies:
    """Maintains `ClientContext.slow_bookies`."""

    def __init__(self, context: ClientContext, pool: ConnectionPool) -> None:
        config = context.config
        self._context = context
        self._pool = pool
        self._limit = config.slowBookieLagSec
        self._headroom = 3 * self._limit
        if config.addEntryQuorumTimeoutSec > 0:  # a writer that needs the bookie waits behind the longer queue
            self._headroom = min(self._headroom, config.addEntryQuorumTimeoutSec / 4)
        self._clock = AwakeClock(context.runtime, SAMPLE_SECONDS, "search for slow bookies", self._sample)
        self._backlogs: dict[Connection, Backlog] = {}
        self._lags: dict[BookieId, Lag] = {}
        self._reports: dict[BookieId, asyncio.Task[None]] = {}
        if self._limit:
            pool.watch_backlogs(self._clock.start)

    def close(self) -> None:
        self._pool.watch_backlogs(lambda: None)
        self._clock.stop()

    def _sample(self) -> None:
        now = self._clock.tick * SAMPLE_SECONDS
        known, lags = self._backlogs, self._lags
        self._backlogs = {each: known.get(each) or Backlog() for each in self._pool.connections if each.traffic.sent}
        samples: defaultdict[BookieId, Sample] = defaultdict(Sample)
        for each, backlog in self._backlogs.items():
            backlog.add_to(
                samples[each.bookie], now, each.traffic.sent, each.traffic.answered, each.written, each.unsent()
            )
        for bookie in dict.fromkeys((*lags, *samples)):
            if bookie not in lags:
                lags[bookie] = Lag(self._limit, self._headroom, now)
                samples[bookie].offered = samples[bookie].offered_bytes = 0  # those of an unknown period
            lags[bookie].count_load(samples[bookie])
        for bookie, lag in lags.items():
            sample = samples[bookie]
            if (verdict := self._context.slow_bookies.get(bookie)) is not None:
                sample.dropped, verdict.dropped = verdict.dropped, 0
            peers = [each for each in self._peers(bookie) if each in lags] if sample.delay else []
            lag.update(now, sample, [(lags[each], samples[each]) for each in peers])
            self._publish(bookie, lag)
        for each in self._backlogs:
            each.allow(lags[each.bookie].allowance)
        if all(lag.at_rest and not (lag.allowance or samples[bookie].in_flight) for bookie, lag in lags.items()):
            self._clock.stop()
            lags.clear()

    def _peers(self, bookie: BookieId) -> list[BookieId]:
        """List the working bookies that get the same entries as this one.

        Those on the client's machine count only if there are no others, because they do not share its link.
        """
        connections = (each for each in self._backlogs if each.bookie == bookie)
        routes = (route for each in connections for route in islice(each.traffic.in_use, ROUTES_COMPARED))
        busiest = max(routes, key=lambda route: route.sent - route.answered, default=None)
        placement, own = self._context.placement, self._context.config.machineId
        ensemble = busiest.ensemble if busiest else ()
        peers = [each for each in ensemble if each != bookie and each in placement.writable]
        return [each for each in peers if placement.machines.of(each) != own] or peers

    def _publish(self, bookie: BookieId, lag: Lag) -> None:
        context, slow = self._context, self._context.slow_bookies
        if lag.trails:
            context.placement.note_slow([bookie])
        if lag.slow and bookie not in slow:
            log.warning(
                "bookie %s is far slower than its peers. Writers replace it or stop waiting for it where they can, "
                "so copies are missing until their ledgers are repaired. Check its network link and its journal disk",
                bookie,
            )
        if lag.slow:
            slow.setdefault(bookie, SlowBookie()).is_behind = lag.is_behind
            if bookie not in self._reports:
                self._reports[bookie] = context.tasks.spawn(self._report(bookie), name=f"report of {bookie}")
        elif slow.pop(bookie, None) is not None:
            log.warning("bookie %s no longer counts as slow, and writers wait for it again", bookie)

    async def _report(self, bookie: BookieId) -> None:
        """Keep the report on a slow bookie, and on a machine of the cluster also its observation."""
        context, runtime = self._context, self._context.runtime
        records, observations = BookieRecords(context.driver.unwrapped), Observations(context.driver.unwrapped)
        try:
            while bookie in context.slow_bookies:
                await _store(bookie, records.report_slow(bookie, SlowReport(runtime.wall_ms(), runtime.hostname())))
                if own := context.config.machineId:
                    seen = Observation(own, [context.placement.machines.of(bookie)])
                    await _store(bookie, observations.publish(seen))
                await asyncio.sleep(REPORT_SECONDS)
            await _store(bookie, records.report_slow(bookie, None))
        finally:
            del self._reports[bookie]
            if not context.closed:  # or it ends with the session
                await _store(bookie, observations.withdraw())


async def _store(bookie: BookieId, change: Awaitable[None]) -> None:
    try:
        async with asyncio.timeout(REPORT_SECONDS):
            await change
    except (MetadataError, TimeoutError) as error:
        log.info("cannot update the report on the slow bookie %s: %r", bookie, error)
