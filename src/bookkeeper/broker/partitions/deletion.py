"""Deletes the oldest records of a partition, as Kafka's DeleteRecords asks."""

from __future__ import annotations

import logging

from ...streams.dlsn import DLSN
from ...streams.formats.segment import Truncation
from ...topics.partition_log import PartitionLog, end_offset
from ..errors import Code, KafkaError
from .offsets import high_watermark
from .partition import Partition

log = logging.getLogger(__name__)

HIGH_WATERMARK = -1
"""The offset by which a client asks to delete all records."""


async def delete_records(partition: Partition, requested: int) -> int:
    """Delete the records before an offset, but none of an open transaction. Return the new log start offset."""
    if partition.topic.compacted:
        raise KafkaError(Code.POLICY_VIOLATION, "records cannot be deleted from a compacted topic")
    offset = await _deletion_end(partition, requested)
    partition_log = partition.log
    truncation = partition_log.stream.truncation()
    await partition_log.refresh()

    # First truncate the stream. That advances the start of the log, but frees no space.
    if offset > partition_log.start:
        await _complete_segment_with(partition, offset)
        new_start = max(offset, partition_log.start)  # retention may have advanced it meanwhile
        position = await partition_log.position_at(new_start)
        await _check_subscribers(partition_log, position)
        # A restore repeats a change from its receipt. `frees` makes this receipt cover the freeing below as well.
        await truncation.truncate(position, offset=new_start, frees=True)

    # Then free the space, by deleting the truncated segments. Unlike the first step, this also runs if the log already
    # starts at `offset`: the request may be a retry, whose first attempt ended between the two steps.
    if offset >= partition_log.start:
        await truncation.free()
        await partition_log.refresh()  # so that `start` shows the truncation
        _log_space_in_use(partition_log)
    return partition_log.start


async def _deletion_end(partition: Partition, requested: int) -> int:
    """Return the offset before which to delete: the requested one, or the last stable offset if that is lower.

    Raises `KafkaError` if the requested offset is negative or past the end, apart from `HIGH_WATERMARK`.
    """
    end = await high_watermark(partition)
    if requested == HIGH_WATERMARK:
        requested = end
    if not 0 <= requested <= end:
        raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
    await partition.stable.update()  # so that transactions that ended before this request count as ended
    return min(requested, partition.stable.offset)


async def _complete_segment_with(partition: Partition, offset: int) -> None:
    """Roll the open segment if it has records before an offset, because only completed ones can be truncated.

    Only the segment's writer can roll it. Raises `KafkaError` if another client is that writer.
    """
    partition_log = partition.log
    if _is_in_open_segment(partition_log, offset) and partition.appender is not None:
        await partition.appender.writer.roll()
        await partition_log.refresh()
    if _is_in_open_segment(partition_log, offset):
        log.warning("cannot delete records of %s: they are in another writer's open segment", partition_log.name)
        raise KafkaError(Code.POLICY_VIOLATION)


def _is_in_open_segment(partition_log: PartitionLog, offset: int) -> bool:
    """Return whether the record before an offset is in an open segment, whose `sequence_id` is its first offset."""
    newest = partition_log.segments[-1]
    return not newest.completed and offset > newest.sequence_id


async def _check_subscribers(partition_log: PartitionLog, position: DLSN) -> None:
    """Raise `KafkaError` if a subscriber of the stream has not read all records before a position."""
    lagging = await partition_log.stream.overtaken(position)
    if lagging:
        text = "cannot delete records of %s that are unread by %s; use `bookkeeper stream truncate --force`"
        log.warning(text, partition_log.name, ", ".join(lagging))
        raise KafkaError(Code.POLICY_VIOLATION)


def _log_space_in_use(partition_log: PartitionLog) -> None:
    """Tell the operator if deleted records share a segment with retained ones, so that their space is not freed."""
    if not partition_log.segments:
        return
    oldest = partition_log.segments[0]
    if oldest.truncation is Truncation.PARTLY:
        text = "%s: the deleted records of segment %d keep their space until all below offset %d are deleted"
        log.info(text, partition_log.name, oldest.number, end_offset(oldest))
