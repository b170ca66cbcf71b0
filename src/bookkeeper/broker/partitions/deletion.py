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
    end = await high_watermark(partition)
    if requested == HIGH_WATERMARK:
        requested = end
    if not 0 <= requested <= end:
        raise KafkaError(Code.OFFSET_OUT_OF_RANGE)
    await partition.stable.update()
    offset = min(requested, partition.stable.offset)

    records = partition.log
    truncation = records.stream.truncation()
    await records.refresh()
    if offset > records.start:
        await _complete_segment_with(partition, offset)
        new_start = max(offset, records.start)  # retention may have advanced it meanwhile
        position = await records.position_at(new_start)
        await _check_subscribers(records, position)
        await truncation.truncate(position, offset=new_start, frees=True)
    if offset >= records.start:  # also for a repeated request, whose first attempt may have ended here
        await truncation.free()
        await records.refresh()
        _log_space_in_use(records)
    return records.start


async def _complete_segment_with(partition: Partition, offset: int) -> None:
    """Roll the open segment if it has records before an offset, because only completed ones can be truncated."""
    records = partition.log
    if _is_in_open_segment(records, offset) and partition.appender is not None:
        await partition.appender.writer.roll()
        await records.refresh()
    if _is_in_open_segment(records, offset):
        log.warning("cannot delete records of %s: they are in another writer's open segment", records.name)
        raise KafkaError(Code.POLICY_VIOLATION)


def _is_in_open_segment(records: PartitionLog, offset: int) -> bool:
    newest = records.segments[-1]
    return not newest.completed and offset > newest.sequence_id


async def _check_subscribers(records: PartitionLog, position: DLSN) -> None:
    """Raise `KafkaError` if a subscriber of the stream has not read all records before a position."""
    lagging = await records.stream.overtaken(position)
    if lagging:
        text = "cannot delete records of %s that are unread by %s; use `bookkeeper stream truncate --force`"
        log.warning(text, records.name, ", ".join(lagging))
        raise KafkaError(Code.POLICY_VIOLATION)


def _log_space_in_use(records: PartitionLog) -> None:
    """Tell the operator if deleted records share a segment with retained ones, so that their space is not freed."""
    if not records.segments:
        return
    oldest = records.segments[0]
    if oldest.truncation is Truncation.PARTLY:
        text = "%s: the deleted records of segment %d keep their space until all below offset %d are deleted"
        log.info(text, records.name, oldest.number, end_offset(oldest))
