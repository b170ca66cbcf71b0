"""Offsets of partitions and the lag of consumer groups, read from the metadata and the bookies (spec broker §3)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from ..errors import (
    BKError,
    BookKeeperError,
    ClientClosedError,
    MetadataStoreError,
    NoSuchLedgerError,
    StreamError,
    StreamNotFoundError,
)
from ..metadata.stores.id_blocks import BLOCK_BITS
from ..runtime.concurrency import gather_bounded
from ..streams.formats.segment import SegmentMetadata, Truncation
from ..streams.operations import Streams
from ..streams.reading.history import History
from ..streams.reading.segment_list import has_gap, with_offsets
from ..streams.stream import Stream
from .catalog import CONCURRENT_STREAMS, Topics
from .groups import CommittedOffset, StoredGroup, StoredMember, TopicPartition
from .topic import Topic

Failures = dict[TopicPartition, BookKeeperError]

MAX_EPOCH = (1 << 31) - 1

VISIBLE_AFTER_SECONDS = 0.5
"""How long a broker's newest record, such as a group's change, may take to become visible to stream readers."""


class Offsets(NamedTuple):
    """The start and end offsets of a Kafka partition."""

    start: int
    """The offset of the oldest retained record, or `end` if there is none."""
    end: int
    """The offset after the newest record that is visible to readers of the stream."""


class Lag(NamedTuple):
    """The progress of a group in one partition."""

    committed: int
    start: int
    end: int

    @property
    def lag(self) -> int:
        """The retained records that the group has not consumed."""
        return max(self.end - max(self.committed, self.start), 0)

    @property
    def missed(self) -> int:
        """The records that were deleted before the group consumed them."""
        return max(self.start - self.committed, 0)


async def start_offset(history: History, segments: Sequence[SegmentMetadata]) -> int:
    """Return a partition's log start offset, given its segments with known offsets. Reads at most one entry, and
    none if the truncation has stored the offset."""
    for segment in segments:
        mark = await history.mark() if segment.truncation is Truncation.PARTLY else None
        if mark is not None and mark.offset is not None and mark.before == segment.first:
            return mark.offset
        if segment.truncation is not Truncation.TRUNCATED:
            return segment.sequence_id + await history.cursor(segment).records_before(segment.first)
    return segments[-1].sequence_id + segments[-1].records if segments else 0


async def end_offset(history: History, segments: Sequence[SegmentMetadata]) -> int:
    """Return the offset after a partition's last visible record, given its segments with known offsets."""
    if not segments:
        return 0
    last = segments[-1]
    return last.sequence_id + await history.cursor(last).records_before(last.following)


async def offsets_of(stream: str, history: History, segments: Sequence[SegmentMetadata]) -> Offsets:
    """Return a partition's start and end. Callers read many partitions, so a missing ledger's error names this one."""
    try:
        return Offsets(await start_offset(history, segments), await end_offset(history, segments))
    except NoSuchLedgerError as error:
        message = f"cannot read the offsets of {stream}: {error}; run `bookkeeper doctor`"
        raise type(error)(message, ledger_id=error.ledger_id) from error


def epoch_of(ledger_id: int) -> int:
    """Return the Kafka leader epoch of a ledger's records: the id's high bits, which grow after a metadata restore."""
    return min(ledger_id >> BLOCK_BITS, MAX_EPOCH)


async def end_of_epoch(history: History, segments: Sequence[SegmentMetadata], epoch: int, current: int) -> int | None:
    """Return the offset of the first record of a later leader epoch, or None if there is none. `segments` are those
    with offsets, and may have a gap."""

    def search(segments: Sequence[SegmentMetadata]) -> int | None:
        later = (segment for segment in segments if epoch < min(epoch_of(segment.ledger_id), current))
        return next((segment.sequence_id for segment in later), None)

    if (found := search(segments)) is None or not has_gap([each for each in segments if each.sequence_id <= found]):
        return found
    earlier = search(with_offsets(await history.segments()))
    return found if earlier is None else min(found, earlier)


async def resume_offset(namespace: Streams, stream: str, committed: CommittedOffset, epoch: int) -> int:
    """Return the offset at which a consumer group resumes, normally the committed one. If a metadata restore lost
    records that it had consumed, return the first lost offset, because new records reuse those offsets."""
    if committed.leader_epoch >= epoch:
        return committed.offset
    history = (loaded := await Stream.load(namespace.context, stream)).history
    segments = await history.with_sequence_ids(await history.ends())
    if (end := await end_of_epoch(history, segments, committed.leader_epoch, epoch)) is None:
        end = await end_offset(history, segments)
        if end < committed.offset and segments and not segments[-1].completed and await loaded.owner():
            await asyncio.sleep(VISIBLE_AFTER_SECONDS)  # consumers get records before stream readers do
            end = await end_offset(history, segments)
    return min(committed.offset, end)


async def stream_offsets(namespace: Streams, stream: str) -> Offsets:
    """Return the start and end offset of a partition's stream. Raises `StreamNotFoundError` and read errors."""
    history = (await Stream.load(namespace.context, stream)).history
    segments = await history.with_sequence_ids(await history.ends())
    return await offsets_of(stream, history, segments)


async def partition_offsets(namespace: Streams, topic: Topic) -> list[Offsets]:
    """Return the start and end offset of each partition, in order. Raises `StreamNotFoundError` and read errors."""
    return await gather_bounded(lambda stream: stream_offsets(namespace, stream), topic.streams, CONCURRENT_STREAMS)


async def lag_of(
    history: History, segments: Sequence[SegmentMetadata], offsets: Offsets, committed: CommittedOffset
) -> Lag:
    """Return a group's progress in a partition. Offsets that were used again after a restore count as unread."""
    reused = await end_of_epoch(history, segments, committed.leader_epoch, MAX_EPOCH)
    return Lag(committed.offset if reused is None else min(committed.offset, reused), *offsets)


async def group_lag(namespace: Streams, group: StoredGroup) -> dict[TopicPartition, Lag]:
    """Return a consumer group's lag in each existing partition for which the group has committed an offset."""
    return (await groups_lag(namespace, {"": group}))[""]


@contextmanager
def _noting_failure(key: TopicPartition, failures: Failures | None) -> Iterator[None]:
    try:
        yield
    except StreamNotFoundError:
        pass  # deleted, and the topic list does not say so yet
    except (BKError, StreamError) as error:
        if failures is None or isinstance(error, MetadataStoreError | ClientClosedError):
            raise
        failures[key] = error


async def groups_lag(
    namespace: Streams, groups: Mapping[str, StoredGroup], failures: Failures | None = None
) -> dict[str, dict[TopicPartition, Lag]]:
    """Return each consumer group's lag in the existing partitions it has committed to. Each partition is read once.

    - `failures`: collects the errors of unreadable partitions, which are then omitted instead of failing the call.
    """
    topics = await Topics(namespace).stored()
    commits: dict[TopicPartition, dict[str, CommittedOffset]] = {}
    for group_id, group in groups.items():
        for (name, partition), committed in group.offsets.items():
            if (topic := topics.get(name)) and topic.id == committed.topic_id and partition < topic.partitions:
                commits.setdefault((name, partition), {})[group_id] = committed

    async def read(key: TopicPartition) -> dict[str, Lag]:
        stream, lags = topics[key[0]].stream(key[1]), {}
        with _noting_failure(key, failures):
            history = (await Stream.load(namespace.context, stream)).history
            segments = await history.with_sequence_ids(await history.ends())
            offsets = await offsets_of(stream, history, segments)
            for group_id, committed in commits[key].items():
                lags[group_id] = await lag_of(history, segments, offsets, committed)
        return lags

    result: dict[str, dict[TopicPartition, Lag]] = {group_id: {} for group_id in groups}
    for key, lags in zip(sorted(commits), await gather_bounded(read, sorted(commits), CONCURRENT_STREAMS), strict=True):
        for group_id, lag in lags.items():
            result[group_id][key] = lag
    return result


class Progress(NamedTuple):
    """A consumer group's committed offset, lag and assigned member in one partition."""

    topic: str
    partition: int
    committed: int | None
    """None if the group has not committed to the partition."""
    start: int
    end: int
    lag: int | None
    member: StoredMember | None


async def group_progress(namespace: Streams, group: StoredGroup) -> list[Progress]:
    """Return a consumer group's committed offset, lag and assigned member per partition. Covers its assigned partitions
    and every topic in which it has committed an offset. Raises the same errors as `stream_offsets`."""
    lags, owners = await group_lag(namespace, group), group.owners
    others = (await uncommitted_offsets(namespace, {"": group}, {"": lags}))[""]
    rows = [Progress(*key, lag.committed, lag.start, lag.end, lag.lag, owners.get(key)) for key, lag in lags.items()]
    rows += [Progress(*key, None, start, end, None, owners.get(key)) for key, (start, end) in others.items()]
    return sorted(rows, key=lambda row: row[:2])


async def uncommitted_offsets(
    namespace: Streams,
    groups: Mapping[str, StoredGroup],
    lags: Mapping[str, Mapping[TopicPartition, Lag]],
    failures: Failures | None = None,
) -> dict[str, dict[TopicPartition, Offsets]]:
    """Return the partitions that each group's lag omits: those without a commit that are assigned to a member or belong
    to a topic with commits. Each partition is read once. `failures` is as for `groups_lag`."""
    topics = await Topics(namespace).stored()
    wanted, found = {}, {}
    for group_id, group in groups.items():
        names = topics.keys() & {name for name, _ in lags[group_id]}
        siblings = {(name, index) for name in names for index in range(topics[name].partitions)}
        wanted[group_id] = sorted((group.owners.keys() | siblings) - lags[group_id].keys())

    async def read(key: TopicPartition) -> None:
        if (topic := topics.get(key[0])) and 0 <= key[1] < topic.partitions and key not in (failures or ()):
            with _noting_failure(key, failures):
                found[key] = await stream_offsets(namespace, topic.stream(key[1]))

    await gather_bounded(read, sorted({key for keys in wanted.values() for key in keys}), CONCURRENT_STREAMS)
    return {group_id: {key: found[key] for key in keys if key in found} for group_id, keys in wanted.items()}
