"""Reports the partitions that this broker cannot serve, and steps aside if another broker can (spec broker §6.5).

A broker with failing partitions probes the registered bookies, and publishes the result. If some do not respond, the
other brokers do the same. It leaves the cluster only while a registered broker reaches more bookies. So bookies that
are full or stopped move nothing, and the last broker stays.

It also leaves while its machine is demoted, unless no other broker can serve. Its clients then move as after a failure.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, suppress
from itertools import islice
from textwrap import shorten

from ..errors import BKError, MetadataError
from ..metadata.cluster_state.observations import Observations, demoted_in
from ..metadata.tree import EphemeralNode
from ..runtime import TaskScope
from ..runtime.concurrency import gather_bounded
from ..runtime.steps import one_by_one
from ..topics.reports import BrokerReport, BrokerReports
from ..types import BookieId
from .groups.coordinator import Coordinators
from .partitions.registry import Partitions
from .partitions.shared import Shared
from .repeating import repeat

log = logging.getLogger(__name__)

CHECK_SECONDS = 2.0
PROBE_SECONDS = 4.0
CONCURRENT_PROBES = 256

CONFIRM_SECONDS = 10.0
"""How long another broker must do better before this one leaves. Its report may predate a bookie's failure."""

MAX_REASONS = 100
MAX_REASON_LENGTH = 300


class Health:
    """Checks a broker's partitions and coordinators periodically. While they work, it sends no request."""

    def __init__(self, shared: Shared, partitions: Partitions, coordinators: Coordinators) -> None:
        self._runtime, self._cluster, self._namespace = shared.runtime, shared.cluster, shared.namespace
        self._partitions, self._coordinators = partitions, coordinators
        self._reports = BrokerReports(shared.namespace)
        self._others: list[BrokerReport] = []
        self._published: tuple[BrokerReport, EphemeralNode] | None = None
        self._worse_since: float | None = None
        self._is_cut_off = self._is_machine_demoted = False
        self._tasks = TaskScope(shared.runtime, "broker health")

    def start(self) -> None:
        self._tasks.spawn(repeat("watching the brokers' reports", self._follow, 0.1), name="reports")
        self._tasks.spawn(repeat("checking the broker's health", self._check, CHECK_SECONDS), name="checks")
        if self._namespace.client.context.config.machineId:
            self._tasks.spawn(repeat("watching for demotions", self._follow_demotions, 0.1), name="demotions")

    async def close(self) -> None:
        await self._tasks.close()
        await self._publish(None)

    async def _follow(self) -> None:
        async with aclosing(self._namespace.context.tree.watch_children(self._reports.path)) as changes:
            async for _ in changes:
                self._others = [each for each in await self._reports.read() if each.address != self._cluster.address]

    async def _follow_demotions(self) -> None:
        context = self._namespace.client.context
        async with aclosing(Observations(context.driver.unwrapped).watch()) as changes:
            async for observations in changes:
                self._is_machine_demoted = demoted_in(observations) == context.config.machineId
                self._step_aside_or_return()

    def _step_aside_or_return(self) -> None:
        cluster, cut_off = self._cluster, {each.address for each in self._others if each.is_cut_off}
        machine = self._namespace.client.context.config.machineId  # another broker of this machine leaves too
        others = (node.address for node in cluster.brokers.values() if node.machine != machine)
        demoted = self._is_machine_demoted and not cut_off.issuperset(others)
        if demoted and not cluster.demoted:
            log.warning("broker %d gives up its partitions and groups while its machine is demoted", cluster.node_id)
        cluster.demoted = demoted
        cluster.set_withdrawn(demoted or self._is_cut_off)

    async def _failing(self) -> dict[str, str]:
        coordinators, partitions = self._coordinators.open.values(), one_by_one(self._partitions.open.values())
        failing = {each.topic.stream(each.index): cause for each in coordinators if (cause := each.outage)}
        return failing | {each.topic.stream(each.index): cause async for each in partitions if (cause := each.outage)}

    async def _check(self) -> None:
        cluster, report = self._cluster, None
        if self._is_cut_off or await self._failing() or any(each.is_cut_off for each in self._others):
            report = await self._probe()
        registered = {node.path for node in cluster.brokers.values()}
        rivals = [each for each in self._others if each.registration in registered]
        if report is None or not report.is_cut_off or not any(map(report.is_worse_than, rivals)):
            self._worse_since, self._is_cut_off = None, False
        elif self._worse_since is None:
            self._worse_since = self._runtime.now()
        elif self._runtime.now() - self._worse_since >= CONFIRM_SECONDS and not self._is_cut_off:
            log.warning(
                "broker %d gives up its partitions and groups until it reaches these bookies again: %s",
                cluster.node_id,
                ", ".join(report.unreached),
            )
            self._is_cut_off = True
        self._step_aside_or_return()
        await self._publish(report)

    async def _probe(self) -> BrokerReport:
        client, cluster = self._namespace.client, self._cluster

        async def responds(bookie: BookieId) -> bool:
            with suppress(BKError, TimeoutError):
                async with asyncio.timeout(PROBE_SECONDS):
                    await client.check_bookie(bookie)
                return True
            return False

        bookies = sorted({*await client.writable_bookies(), *await client.readonly_bookies()})
        results = dict(zip(bookies, await gather_bounded(responds, bookies, CONCURRENT_PROBES), strict=True))
        failing = await self._failing()
        return BrokerReport(
            cluster.address,
            cluster.brokers[cluster.node_id].path if cluster.active else "",
            len(failing),
            {name: shorten(cause, MAX_REASON_LENGTH) for name, cause in islice(failing.items(), MAX_REASONS)},
            [each for each in bookies if results[each]],
            [each for each in bookies if not results[each]],
        )

    async def _publish(self, report: BrokerReport | None) -> None:
        old = self._published
        if old is not None and old[0] == report and not old[1].lost.is_set():
            return
        self._published = None if report is None else (report, await self._reports.add(report))
        if old is not None:
            with suppress(MetadataError):  # it is then deleted later
                await old[1].release()
