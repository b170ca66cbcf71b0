"""The interface through which a broker applies retention, compaction and tiering to a partition (spec broker §2)."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from ..errors import NotOwnerError
from ..streams.compaction.compactor import Compacted
from ..streams.formats.segment import SegmentMetadata, Truncation
from ..streams.operations import Streams
from ..streams.retention.choice import RetentionMode, RetentionPolicy
from ..streams.segments.windows import NEWEST, Focus, omits_older
from ..streams.stream import Stream
from .catalog import Topics
from .configs import compaction_policy, effective_policy, upgraded_settings
from .local_retention import LocalRetentions
from .tier_settings import LocalPolicy
from .topic import Topic

Watch = Callable[[str, AsyncGenerator[object, None]], Awaitable[None]]
"""Starts a named watch of metadata, whose next change makes the work due again."""

Written = Callable[[], tuple[int, int] | None]
"""Returns the number and size of the caller's open segment, or None if the caller has no writer."""

SPARED_LEDGER = "spared_ledger"
"""In a stream's settings: a truncated ledger that a release up to 0.4.0 has kept for its producer state."""


class PartitionMaintenance:
    """One run of a partition's background work. It removes records only after `is_current` has confirmed `topic`."""

    def __init__(
        self,
        namespace: Streams,
        catalog: Topics,
        topic: Topic,
        index: int,
        watch: Watch,
        is_current: Callable[[], Awaitable[bool]],
    ) -> None:
        self._context, self._catalog = namespace.context, catalog
        self._topic, self._index, self._name = topic, index, topic.stream(index)
        self._watch, self._is_current = watch, is_current

    async def compact(self, written: Written, memory: int, pause: Callable[[int], Awaitable[None]]) -> Compacted:
        """Compact the partition if needed. The result's `due_in` assumes that the caller writes no more records."""
        stream = await Stream.load(self._context, self._name)
        await self._watch("policy", stream.settings.watch())
        await self._watch("segments", stream.segment_changes())
        await self._catalog.store_compaction(self._topic, self._index)
        policy = compaction_policy(self._topic)
        recheck = policy is not None and written() is None and await _complete_foreign_segment(stream)
        done = await stream.compact(policy, self._is_current, memory=memory, pause=pause)
        return replace(done, due_in=0) if recheck else done

    async def retain(self, default: RetentionPolicy | None, written: Written) -> float:
        """Upgrade a partition's stream settings and apply retention. Return the seconds until it is due again."""
        topic, settings = self._topic, self._context.settings(self._name)
        await self._watch("policy", settings.watch())
        own = await settings.own()
        if upgraded_settings(topic, own) != own:  # for `stream maintain`, which knows no topics
            await settings.update(partial(upgraded_settings, topic))
        if SPARED_LEDGER in own:
            await self._delete_spared(own[SPARED_LEDGER])
        if (topic.configs or not topic.adopted) and (default or effective_policy(topic, own, {}).retention):
            return await self._purge(written)
        return math.inf

    async def retain_locally(self, retentions: LocalRetentions) -> None:
        """Store the topic's local retention in the ledgers of the partition's completed segments."""
        stream = await Stream.load(self._context, self._name)
        policy = LocalPolicy.of(self._topic.configs)
        if policy != LocalPolicy():  # new ledgers have the default
            await self._watch("segments", stream.segment_changes())
        await retentions.apply(policy, (await stream.segments.load()).segments, self._is_current)

    async def copy_producer_state(self, written_segment: int | None) -> None:
        """Copy the producer state to the metadata store if the next writer would need a segment that can be evicted.

        `written_segment` is the number of the segment with the caller's newest batch, or None without a writer.
        """
        stream = await Stream.load(self._context, self._name)
        await self._watch("segments", stream.segment_changes())
        newest = await stream.segments.listed(NEWEST)
        has_state_in_open_segment = any(not each.completed and each.number == written_segment for each in newest)
        if not has_state_in_open_segment:
            await stream.producers.copy_early([each for each in newest if each.completed])

    async def _delete_spared(self, ledger_id: int) -> None:
        stream = await Stream.load(self._context, self._name)
        for segment in await stream.segments.listed(Focus(0)):
            if segment.ledger_id == ledger_id:
                await stream.truncation().delete_ledger_of(segment)
        await stream.settings.update(
            lambda own: dict(item for item in own.items() if item != (SPARED_LEDGER, ledger_id))
        )

    async def _purge(self, written: Written) -> float:
        """Apply a partition's retention policy, and return the seconds until the next segment can expire."""
        stream = await Stream.load(self._context, self._name)
        stored = await self._catalog.policy(self._topic, self._index)
        policy = stored.retention
        if policy is None or policy.mode is RetentionMode.NONE:
            return math.inf
        await self._watch("segments", stream.segment_changes())
        only_by_age = policy.max_age is not None and policy.max_bytes is None
        if not only_by_age:  # a subscriber may hold segments during this purge, and leave before the check below
            await self._watch("subscribers", stream.context.tree.watch_children(stream.paths.subscribers))
        with_open_segment = partial(_with_open_segment, stream, *(written() or (0, 0)))

        async def in_force() -> bool:
            now = await self._catalog.policy(self._topic, self._index)
            is_same = await with_open_segment(now.retention) == applied
            return await self._is_current() and is_same and now.offloaded_files == stored.offloaded_files

        applied = await with_open_segment(policy) or policy
        await stream.retain(applied, in_force, stored.offloaded_files)
        if await stream.offloads.numbers():
            return 0  # neither the copies' ages nor the progress of the offload job are watched
        if not only_by_age and await stream.truncation().unread() is not None:
            return 0  # a subscriber may be holding segments, and its progress is not watched
        segments = [*await _ends(stream, policy)]
        newest_truncated = [each.truncation for each in segments if each.completed] == [Truncation.TRUNCATED]
        if newest_truncated and not await stream.context.ledgers.size_of(segments[0]):
            del segments[0]  # only its record is left, which always stays
        return _seconds_left(segments, policy, self._context.ledgers.clock.cached().latest, written() is not None)


async def _with_open_segment(
    stream: Stream, number: int, size: int, policy: RetentionPolicy | None
) -> RetentionPolicy | None:
    """Return a retention policy with its size limit reduced by the open segment, which Kafka counts too."""
    if policy is None or policy.keep_bytes is None:
        return policy
    listed = await stream.segments.listed(Focus(number))
    is_open = any(each.number == number and not each.completed for each in listed)
    return replace(policy, keep_bytes=max(policy.keep_bytes - size * is_open, 0))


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


async def _complete_foreign_segment(stream: Stream) -> bool:
    """Recover a segment that a dead writer left open, so that it can be compacted. Return whether any writer, dead or
    alive, had a segment open."""
    if all(each.completed for each in (await stream.segments.listed(NEWEST))[-2:]):
        return False
    if await stream.owner() is None:
        with suppress(NotOwnerError):
            await stream.recover(0)
    return True
