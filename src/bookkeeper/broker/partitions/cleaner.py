"""Kafka's log cleaner: compacts the partitions that this broker leads, one at a time (spec broker §2.5).

Compaction takes no lock, so producers continue meanwhile. It shares the event loop with them, and works in short steps.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from functools import partial

from ...errors import BookKeeperError, StreamConflictError
from ...runtime import Runtime, TaskScope
from ...runtime.steps import one_by_one
from ...topics.partition_maintenance import PartitionMaintenance
from ...topics.topic import Topic
from ..repeating import repeat
from .registry import Partitions
from .schedules import Schedule, Schedules
from .shared import Shared

log = logging.getLogger(__name__)

REST_SECONDS = 0.002
"""The pause between two steps: long enough that most requests are delayed by at most one."""

BUSY_SHARE = 0.3
"""On a saturated broker, the cleaner's working time relative to that of everything else."""

MAX_BURST_SECONDS = 0.02


class _Throttle:
    """Paces compaction to a byte rate, and to a share of the event loop's time."""

    def __init__(self, runtime: Runtime, bytes_per_second: float) -> None:
        self._now = runtime.now
        self._rate = bytes_per_second
        self._bytes = 0
        self._burst_end = 0.0

    async def pause(self, size: int) -> None:
        """Sleep to pace compaction after it has processed `size` bytes. If a busy event loop prolongs the sleep,
        briefly skip further sleeps so that compaction is not starved."""
        self._bytes += size
        if (started := self._now()) >= self._burst_end:
            seconds, self._bytes = max(self._bytes / self._rate, REST_SECONDS), 0
            await asyncio.sleep(seconds)
            if (late := self._now() - started - seconds) > REST_SECONDS:
                self._burst_end = self._now() + min(late * BUSY_SHARE, MAX_BURST_SECONDS)


class Cleaner:
    """Periodically compacts the topics that have compaction enabled, and deletes the ledgers that it has replaced."""

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self.totals = Counter(runs=0, removed_records=0, read_bytes=0, written_bytes=0, deleted_ledgers=0)
        self.running: str | None = None
        """The stream that is being compacted."""
        self.failing: set[str] = set()
        """The streams whose latest attempt failed."""
        self._namespace = shared.namespace
        self._config = shared.config
        self._cluster = shared.cluster
        self._partitions = partitions
        self._throttle = _Throttle(shared.runtime, shared.config.log_cleaner_io_max_bytes_per_second)
        self._tasks = TaskScope(shared.runtime, "cleaner")
        self._schedules = Schedules(shared.runtime, shared.cluster, self._tasks)

    def start(self) -> None:
        if self._config.log_cleaner_enable:
            interval_ms = self._config.log_cleaner_backoff_ms or self._config.log_retention_check_interval_ms
            self._tasks.spawn(repeat("compaction", self._run_round, interval_ms / 1000), name="rounds")

    async def close(self) -> None:
        await self._tasks.close()

    async def _run_round(self) -> None:
        led = await self._schedules.select(topic for topic in self._cluster.topics.values() if topic.compaction_enabled)
        merges = bool(led) and await self._namespace.context.defaults.merging_enabled()
        if self.failing:
            self.failing &= {topic.stream(index) async for topic, index, _ in one_by_one(led)}
        async for topic, index, schedule in one_by_one(led):
            try:
                if self._is_current(topic, index):
                    await schedule.run_if_due((topic.configs, merges), partial(self._clean, topic, index, schedule))
                self.failing.discard(topic.stream(index))
            except BookKeeperError as error:
                if self._is_current(topic, index):
                    self.failing.add(topic.stream(index))
                    log.warning("compaction of %s failed and will be retried: %s", topic.stream(index), error)
            finally:
                self.running = None

    def _is_current(self, topic: Topic, index: int) -> bool:
        """Return whether this broker still leads the partition, and its topic has the same configurations."""
        return self._cluster.leads(topic, index) and self._cluster.topics[topic.name].configs == topic.configs

    async def _clean(self, topic: Topic, index: int, schedule: Schedule) -> float:
        """Compact a partition if needed. Return the seconds until the next run is due, assuming no new writes."""

        async def in_force() -> bool:
            await self._cluster.refresh()
            return self._is_current(topic, index)

        async def pause(size: int) -> None:
            if not self._is_current(topic, index):
                raise StreamConflictError(f"{name} has another leader or policy")
            if self.running is None:
                self.running = name
                log.info("compacting %s", name)
            await self._throttle.pause(size)

        name, written = topic.stream(index), partial(self._partitions.written, topic, index)
        maintenance = PartitionMaintenance(
            self._namespace, self._cluster.catalog, topic, index, schedule.watch, in_force
        )
        done = await maintenance.compact(written, self._config.log_cleaner_dedupe_buffer_size, pause)
        self.totals.update(runs=int(done.segments > 0), removed_records=done.removed, deleted_ledgers=len(done.deleted))
        self.totals.update(read_bytes=done.bytes_read, written_bytes=done.bytes_written + done.bytes_merged)
        if self.running:
            log.info("compacted %s: removed %d records, wrote %d bytes", name, done.removed, done.bytes_written)
        return done.due_in
