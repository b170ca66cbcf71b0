"""The background work that a bucket needs for the partitions that this broker leads (spec broker §2.9).

It stores the topics' local retention in their ledgers, and copies the producer state of idle partitions to the metadata
store. Both wait for a bucket. They start while `tier enable` still checks the servers, so pins precede any eviction.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable
from functools import partial

from ...bucket.damage import request_scan
from ...errors import BookKeeperError, StreamConflictError
from ...metadata.cluster_state.tier_config import TierConfig
from ...runtime import TaskScope
from ...runtime.concurrency import gather_bounded
from ...topics.bucket_state import stored_tier_config
from ...topics.local_retention import LocalRetentions
from ...topics.partition_maintenance import PartitionMaintenance
from ...topics.tier_settings import TIERING
from ...topics.topic import OFFSETS_TOPIC, Topic
from ..repeating import repeat
from .registry import Partitions
from .schedules import Schedule, Schedules
from .shared import Shared

log = logging.getLogger(__name__)

CONCURRENT_PARTITIONS = 8

RETENTION_SECONDS = 1.0
"""Well below the interval of uploads, so that a new segment mostly has its retention first, and needs no scan."""

PRODUCERS_SECONDS = 5.0

SCAN_PAUSE_HEADS = 15
"""Unless a topic was reconfigured, a scan follows any other only after this many intervals of `head`: 15 minutes."""


class Scans:
    """Asks all servers to read all ledgers' metadata again. That is expensive, so brokers share and space the scans."""

    def __init__(self, shared: Shared) -> None:
        self._client = shared.namespace.client
        self._bucket = shared.bucket
        self._now = shared.runtime.now
        self._has_new_changes = False
        self._is_urgent = False
        self._outdated: int | None = None
        """The value of `TierConfig.scans` after the changes that wait for a scan. Any later scan covers them."""

    def note_change(self) -> None:
        self._has_new_changes = True

    def hurry(self) -> None:
        """Shorten the pause before the scan for the changes so far, because an operator waits for their effect."""
        self._is_urgent = self._is_urgent or self._has_new_changes

    async def request_if_due(self, config: TierConfig) -> None:
        if not self._has_new_changes and self._outdated is None:
            return
        stored = await stored_tier_config(self._client)
        if self._has_new_changes:
            config = await stored.read() or config
            self._outdated = config.scans
            self._has_new_changes = False
        assert self._outdated is not None
        if config.scans <= self._outdated:
            pause = config.tuning.head_seconds * (1 if self._is_urgent else SCAN_PAUSE_HEADS)
            if self._now() < self._bucket.scanned_at + pause:
                return
            await request_scan(stored)
        self._outdated = None
        self._is_urgent = False


class Tiering:
    """Periodically visits the partitions that this broker leads. A visit of an unchanged one sends no request."""

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self._namespace = shared.namespace
        self._cluster = shared.cluster
        self._bucket = shared.bucket
        self._partitions = partitions
        self._scans = Scans(shared)
        self._tasks = TaskScope(shared.runtime, "tiering")
        self._retention_schedules = Schedules(shared.runtime, shared.cluster, self._tasks)
        self._producer_schedules = Schedules(shared.runtime, shared.cluster, self._tasks)
        self._retentions: dict[tuple[Schedule, int], LocalRetentions] = {}
        """By leader epoch too, because a restore of the metadata makes what they know outdated."""
        self._applied: dict[LocalRetentions, Hashable] = {}
        """The settings that each has last applied completely."""

    def start(self) -> None:
        self._tasks.spawn(repeat("watching the bucket", self._bucket.follow, 0.1), name="bucket")
        self._tasks.spawn(repeat("local retention", self._retain_all, RETENTION_SECONDS), name="retention")
        self._tasks.spawn(repeat("copying producer state", self._copy_all, PRODUCERS_SECONDS), name="producers")

    async def close(self) -> None:
        await self._tasks.close()

    # --- local retention ---

    async def _retain_all(self) -> None:
        config = await self._bucket.until_expected()
        # A setting that was reset stays among the keys, so its effect is undone.
        topics = [topic for topic in self._cluster.topics.values() if not TIERING.isdisjoint(topic.configs)]
        led = await self._retention_schedules.select(topics)

        default_ms = round(config.tuning.local_seconds * 1000)
        create = partial(LocalRetentions, self._namespace.client, default_ms, self._scans.note_change)
        epoch = self._cluster.epoch
        self._retentions = {(each, epoch): self._retentions.get((each, epoch)) or create() for _, _, each in led}
        self._applied = {each: self._applied.get(each) for each in self._retentions.values()}

        await gather_bounded(lambda each: self._retain(*each, epoch), led, CONCURRENT_PARTITIONS)
        await self._scans.request_if_due(self._bucket.config or config)

    async def _retain(self, topic: Topic, index: int, schedule: Schedule, epoch: int) -> None:
        retentions = self._retentions[schedule, epoch]
        settings = tuple(topic.configs.get(name) for name in sorted(TIERING))

        async def apply() -> float:
            await self._maintenance(topic, index, schedule).retain_locally(retentions)
            if self._applied[retentions] != settings:
                self._applied[retentions] = settings
                self._scans.hurry()
            return math.inf

        try:
            await schedule.run_if_due((settings, epoch), apply)
        except StreamConflictError:
            pass  # the next pass has the current topic
        except BookKeeperError as error:
            if self._cluster.leads(topic, index):
                log.warning("cannot apply the local retention of %s: %s", topic.stream(index), error)

    # --- producer state ---

    async def _copy_all(self) -> None:
        await self._bucket.until_expected()
        topics = [topic for topic in self._cluster.topics.values() if topic.name != OFFSETS_TOPIC]
        led = await self._producer_schedules.select(topics)
        await gather_bounded(lambda each: self._copy(*each), led, CONCURRENT_PARTITIONS)

    async def _copy(self, topic: Topic, index: int, schedule: Schedule) -> None:
        written = self._partitions.written(topic, index)
        written_segment = None if written is None else written[0]

        async def copy() -> float:
            await self._maintenance(topic, index, schedule).copy_producer_state(written_segment)
            return math.inf

        try:
            await schedule.run_if_due(written_segment, copy)
        except BookKeeperError as error:  # such as during an outage of the bucket, which is reported elsewhere
            log.debug("cannot yet copy the producer state of %s: %s", topic.stream(index), error)

    def _maintenance(self, topic: Topic, index: int, schedule: Schedule) -> PartitionMaintenance:
        cluster = self._cluster

        async def is_current() -> bool:
            await cluster.refresh()
            return cluster.leads(topic, index) and cluster.topics[topic.name].configs == topic.configs

        return PartitionMaintenance(self._namespace, cluster.catalog, topic, index, schedule.watch, is_current)
