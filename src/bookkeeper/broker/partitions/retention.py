"""Applies retention to the partitions that this broker leads (spec broker §2.3).

After a purge, a partition is left alone until a watch reports a change of its policy, segments or subscribers, records
are added under a size limit, or its oldest segment is old enough. So an idle partition costs no metadata request.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from ... import RetentionMode, RetentionPolicy
from ...errors import BookKeeperError
from ...metadata.walking import gather_bounded
from ...runtime import TaskScope
from ...streams.formats.segment import SegmentMetadata, Truncation
from ...streams.names.windows import NEWEST, Focus, omits_older
from ...streams.stream import Stream
from ...streams.topics.configs import effective_policy, upgraded_settings
from ...streams.topics.topic import Topic
from ..cluster.membership import repeat
from .partition import Partitions, Shared
from .schedules import Schedule, Schedules

log = logging.getLogger(__name__)

CONCURRENT_PURGES = 8

URGENT_SECONDS = 10.0
"""The longest time between two passes while a bookie is read-only, and so possibly full."""

SPARED_LEDGER = "spared_ledger"
"""In a stream's settings: a truncated ledger that a release up to 0.4.0 has kept for its producer state."""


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
        self._clock = shared.namespace.context.ledgers.clock
        self._default: RetentionPolicy | None = None
        self._tasks = TaskScope(self._runtime, "retention")
        self._schedules = Schedules(self._runtime, self._cluster, self._tasks)

    def start(self) -> None:
        self._tasks.spawn(repeat("retention", self._run_pass, min(self._interval, URGENT_SECONDS)), name="passes")

    async def close(self) -> None:
        await self._tasks.close()

    async def _run_pass(self) -> None:
        self._default = (await self._namespace.policy()).retention
        led = self._schedules.select(self._cluster.topics.values())
        await gather_bounded(lambda each: self._visit(*each), led, CONCURRENT_PURGES)
        left = self._interval - URGENT_SECONDS  # `repeat` waits for the rest
        while left > 0 and not self._namespace.client.context.placement.read_only:
            await asyncio.sleep(min(left, URGENT_SECONDS))
            left -= URGENT_SECONDS

    def _written(self, topic: Topic, index: int) -> tuple[int, int] | None:
        partition = self._partitions.open.get((topic.name, index))
        return None if partition is None or partition.appender is None else partition.appender.written

    async def _visit(self, topic: Topic, index: int, schedule: Schedule) -> None:
        written = self._written(topic, index)
        inputs = self._default, topic, written if topic.configs.get("retention.bytes") else written and written[0]
        try:
            await schedule.run_if_due(inputs, partial(self._maintain, topic, index, schedule))
        except BookKeeperError as error:
            if self._cluster.leads(topic, index):
                log.warning("cannot apply the retention of %s: %s", topic.stream(index), error)

    async def _maintain(self, topic: Topic, index: int, schedule: Schedule) -> float:
        """Upgrade a partition's stream settings and apply retention. Return the seconds until it is due again."""
        settings = self._namespace.context.settings(topic.stream(index))
        await schedule.watch("policy", settings.watch())
        own = await settings.own()
        if upgraded_settings(topic, own) != own:  # for `stream maintain`, which knows no topics
            await settings.update(partial(upgraded_settings, topic))
        if SPARED_LEDGER in own:
            await self._delete_spared(topic, index, own[SPARED_LEDGER])
        if (topic.configs or not topic.adopted) and (self._default or effective_policy(topic, own, {}).retention):
            return await self._purge(topic, index, schedule)
        return math.inf

    async def _delete_spared(self, topic: Topic, index: int, ledger_id: int) -> None:
        stream = await Stream.load(self._namespace.context, topic.stream(index))
        for segment in await stream.segments.listed(Focus(0)):
            if segment.ledger_id == ledger_id:
                await stream.truncation().delete_ledger_of(segment)
        await stream.settings.update(
            lambda own: dict(item for item in own.items() if item != (SPARED_LEDGER, ledger_id))
        )

    async def _purge(self, topic: Topic, index: int, schedule: Schedule) -> float:
        """Apply a partition's retention policy, and return the seconds until the next segment can expire."""
        stream = await Stream.load(self._namespace.context, topic.stream(index))
        policy = (await self._cluster.catalog.policy(topic, index)).retention
        if policy is None or policy.mode is RetentionMode.NONE:
            return math.inf
        await schedule.watch("segments", stream.segment_changes())
        only_by_age = policy.max_age is not None and policy.max_bytes is None
        if not only_by_age:  # a subscriber may hold segments during this purge, and leave before the check below
            await schedule.watch("subscribers", stream.context.tree.watch_children(stream.paths.subscribers))
        number, size = self._written(topic, index) or (0, 0)

        async def with_open_segment(policy: RetentionPolicy | None) -> RetentionPolicy | None:
            """Return the retention policy with its size limit reduced by the open segment, which Kafka counts too."""
            if policy is None or policy.keep_bytes is None:
                return policy
            listed = await stream.segments.listed(Focus(number))
            is_open = any(each.number == number and not each.completed for each in listed)
            return replace(policy, keep_bytes=max(policy.keep_bytes - size * is_open, 0))

        async def in_force() -> bool:
            now = await with_open_segment((await self._cluster.catalog.policy(topic, index)).retention)
            await self._cluster.refresh()
            return now == applied and self._cluster.topics.get(topic.name) == topic

        applied = await with_open_segment(policy) or policy
        await stream.retain(applied, in_force)
        if not only_by_age and await stream.truncation().unread() is not None:
            return 0  # a subscriber may be holding segments, and its progress is not watched
        segments = [*await _ends(stream, policy)]
        newest_truncated = [each.truncation for each in segments if each.completed] == [Truncation.TRUNCATED]
        if newest_truncated and not await stream.context.ledgers.size_of(segments[0]):
            del segments[0]  # only its record is left, which always stays
        return _seconds_left(segments, policy, self._clock.cached().latest, self._written(topic, index) is not None)


async def _ends(stream: Stream, policy: RetentionPolicy) -> Sequence[SegmentMetadata]:
    """Return at least the segments that `_seconds_left` considers: the oldest, and any open ones."""
    if policy.min_segments:
        return (await stream.segments.load()).segments
    if not omits_older(newest := await stream.segments.listed(NEWEST)):
        return newest
    oldest = await stream.segments.listed(Focus(0, relist=False))
    return [*(each for each in oldest if each.last_number < newest[0].number), *newest]


def _seconds_left(segments: list[SegmentMetadata], policy: RetentionPolicy, now_ms: int, writing: bool) -> float:
    """Return the seconds until a partition's oldest segment can expire by age, or infinity if none can."""
    completed = [each for each in segments if each.completed]
    kept = max(policy.min_segments, policy.mode is RetentionMode.EXPLICIT)
    times = [
        each.completed_ms
        for each in completed[: max(len(completed) - kept, 0)]
        if policy.mode is RetentionMode.AUTO or each.truncation is Truncation.TRUNCATED
    ]
    if policy.max_age is None:
        return math.inf
    if policy.age_limit is not None and not writing:
        times += [each.first_txid for each in segments if not each.completed]
    return policy.max_age - max(now_ms - times[0], 0) / 1000 if times else math.inf
