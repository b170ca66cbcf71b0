"""Queries for the offsets and the size of a partition (spec broker §3.2, §3.3).

They raise `KafkaError` if the partition is not ready, and the errors of reading its stream.

A partition has an `appender` while this broker holds its stream's writer. Otherwise another client may be appending,
and the end of the log that this broker knows may be outdated.

Even a broker with an appender may have been replaced by another leader, without knowing it yet. The writer's
`confirm_ownership` asks the metadata store, and raises in that case.
"""

from __future__ import annotations

from typing import NamedTuple

from .partition import Partition


class TimedOffset(NamedTuple):
    offset: int
    timestamp: int = -1
    """That of the record at the offset, or -1 if the query was not for a record."""


async def high_watermark(partition: Partition) -> int:
    """Return the partition's current high watermark, and bring `partition.log` up to date for that."""
    others_may_write = partition.appender is None
    # A log that is not loaded yet needs no reload, because `ready` waits for its first load.
    if others_may_write and partition.log.loaded:
        await partition.log.refresh()
    await partition.ready()  # also waits for the recovery of a broker's open segment that the reload has revealed
    return partition.log.end


async def is_out_of_range(partition: Partition, offset: int) -> bool:
    """Return whether an offset is certainly past the end. A wrong True makes consumers skip or repeat records."""
    if partition.appender is not None:
        await partition.appender.writer.confirm_ownership()  # proves that no other leader has moved the end
        return offset > partition.log.end
    if not partition.end_is_known:  # the log is still being loaded or recovered
        return False
    # Another writer may have acknowledged records beyond the last add confirmed, so those count too.
    return await partition.log.is_beyond_unconfirmed_records(offset)


async def highest_position(partition: Partition) -> int:
    """Return the highest offset that a consumer can have reached.

    OffsetForLeaderEpoch reports it as the end of the log, and a consumer that is further ahead rewinds to it. It is the
    high watermark if this broker has the writer. Otherwise it also counts the records beyond the last add confirmed,
    which an earlier leader may have served.
    """
    await high_watermark(partition)  # called only to bring `partition.log` up to date
    if partition.appender is None:
        return await partition.log.end_with_unconfirmed_records()
    await partition.appender.writer.confirm_ownership()  # proves that no other leader has moved the end
    return partition.log.end


async def first_at_time(partition: Partition, time_ms: int) -> TimedOffset | None:
    """Return the first record whose timestamp is at least `time_ms`, if any."""
    await _make_records_searchable(partition)
    found = await partition.log.find_time(time_ms)
    return None if found is None else TimedOffset(*found)


async def first_with_highest_time(partition: Partition) -> TimedOffset | None:
    """Return the first record with the partition's highest timestamp, if any."""
    flushed_txid = await _make_records_searchable(partition)
    found = await partition.log.find_latest_time(flushed_txid)
    return None if found is None else TimedOffset(*found)


async def _make_records_searchable(partition: Partition) -> int:
    """Make all acknowledged records visible to stream readers. Return the writer's last txid, or 0 without a writer.

    A *txid* is the number by which a stream can be searched. A broker sets each record's txid to the highest timestamp
    so far. So the last txid is normally the partition's highest timestamp, and a search for it saves a scan.
    """
    await partition.ready()
    flushed_txid = 0
    if partition.appender is not None:
        flushed_txid = await partition.appender.writer.flush()
    await partition.log.refresh()
    return flushed_txid


async def stored_size(partition: Partition) -> int:
    """Return the partition's bytes before replication. An open segment counts only if this broker is writing it."""
    await partition.ready()
    if partition.appender is None:
        return (await partition.log.completed_size()).size
    written_segment, written_size = partition.appender.written  # the number and size of the segment it last wrote to
    completed = await partition.log.completed_size()
    is_still_open = written_segment > completed.newest_segment  # otherwise `completed` includes it
    return completed.size + written_size if is_still_open else completed.size
