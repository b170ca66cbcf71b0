"""Applies retention to the partitions that this broker leads (spec broker §2.3).

After a purge, a partition is left alone until a watch reports a change of its policy, segments or subscribers, records
are added under a size limit, or its oldest segment is old enough. So an idle partition costs no metadata request.

The broker also tells the offload job whether it can open the files whose ledgers that job is about to delete.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from ... import RetentionPolicy
from ...errors import BookKeeperError
from ...runtime import TaskScope
from ...runtime.concurrency import gather_bounded
from ...topics.archive_checks import respond_to_checks
from ...topics.partition_maintenance import PartitionMaintenance
from ...topics.topic import Topic
from ..repeating import repeat
from .registry import Partitions
from .schedules import Schedule, Schedules
from .shared import Shared

log = logging.getLogger(__name__)

CONCURRENT_PURGES = 8

URGENT_SECONDS = 10.0
"""The longest time between two passes while a bookie is read-only, and so possibly full."""


class Retention:
    """Periodically applies retention to the partitions that this broker leads.

    A stream that was not created as a topic and has no topic configs is left to `bookkeeper stream maintain`.
    """

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self._namespace = shared.namespace
        self._runtime = shared.runtime
        self._cluster = shared.cluster
        self._interval = shared.config.log_retention_check_interval_ms / 1000
        self._partitions = partitions
        self._default: RetentionPolicy | None = None
        self._tasks = TaskScope(self._runtime, "retention")
        self._schedules = Schedules(self._runtime, self._cluster, self._tasks)

    def start(self) -> None:
        self._tasks.spawn(repeat("retention", self._run_pass, min(self._interval, URGENT_SECONDS)), name="passes")
        respond = partial(respond_to_checks, self._namespace.context, lambda: self._cluster.node_id)
        self._tasks.spawn(repeat("checking offloaded files", respond, 1.0), name="archives")

    async def close(self) -> None:
        await self._tasks.close()

    async def _run_pass(self) -> None:
        self._default = (await self._namespace.policy()).retention
        led = await self._schedules.select(self._cluster.topics.values())
        await gather_bounded(lambda each: self._visit(*each), led, CONCURRENT_PURGES)
        left = self._interval - URGENT_SECONDS  # `repeat` waits for the rest
        while left > 0 and not self._namespace.client.context.placement.read_only:
            await asyncio.sleep(min(left, URGENT_SECONDS))
            left -= URGENT_SECONDS

    async def _visit(self, topic: Topic, index: int, schedule: Schedule) -> None:
        await asyncio.sleep(0)  # most visits wait for nothing else
        written = self._partitions.written(topic, index)
        inputs = self._default, topic, written if topic.configs.get("retention.bytes") else written and written[0]
        try:
            await schedule.run_if_due(inputs, partial(self._maintain, topic, index, schedule))
        except BookKeeperError as error:
            if self._cluster.leads(topic, index):
                log.warning("cannot apply the retention of %s: %s", topic.stream(index), error)

    async def _maintain(self, topic: Topic, index: int, schedule: Schedule) -> float:
        async def is_current() -> bool:
            await self._cluster.refresh()
            return self._cluster.topics.get(topic.name) == topic

        maintenance = PartitionMaintenance(
            self._namespace, self._cluster.catalog, topic, index, schedule.watch, is_current
        )
        return await maintenance.retain(self._default, partial(self._partitions.written, topic, index))
