"""Reads a partition's records as Kafka batches, for fetches that miss the tail cache (spec broker §3.2).

Each step reads stored entries of one segment, and converts them. A response takes further steps if a segment ends, or
if compression leaves room.

A *gap* is a range of offsets that have no records to serve, as after compaction or an aborted transaction.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from ...errors import BookKeeperError
from ...streams.formats.kafka_header import extend_batch
from ...topics.partition_log import PartitionLog, end_offset
from ...topics.partition_reader import PartitionReader, SegmentRead
from ..encoding.batches import control_batch, empty_batch
from ..network.pacing import take_turn
from .backlog import BatchCollector, ReadOptions
from .shared import Shared

FILL_SECONDS = 0.25
"""After this time, a read that has records takes no further step."""

RATIO_MARGIN = 0.8
"""A step expects this share of the previous one's compression ratio. One that does not fit is wasted."""


class Batches(NamedTuple):
    """Encoded record batches, and the offset at which their consumer continues."""

    batches: list[bytes]
    next_offset: int


class _Step(NamedTuple):
    """The result of reading and converting once."""

    batches: list[bytes]
    size: int
    uncompressed_size: int
    next_offset: int
    records_end: int
    """The offset after the last record in `batches`, or 0 if there is none."""
    is_full: bool
    """Whether records were read that did not fit."""
    has_read_ahead: bool
    """Whether the segment has further entries, and those are being read ahead."""


class BatchReader:
    """Builds the record batches of one partition from its stored entries."""

    def __init__(self, shared: Shared, log: PartitionLog) -> None:
        self._log = log
        self._reader = PartitionReader(shared.runtime, log, shared.archives, shared.responses)
        self._now = shared.runtime.now
        self._stored_share = 1.0
        """The stored bytes per uncompressed byte in the last step, by which the next one is sized."""

    async def close(self) -> None:
        await self._reader.close()

    async def read(self, offset: int, options: ReadOptions) -> Batches:
        """Read from `offset`, which must be below the high watermark. Raises the errors of a stream reader.

        Takes steps until the log ends, or until there are batches and a further step is not worth it. The response's
        limit counts compressed bytes, but a step's counts uncompressed ones. So one step may leave much room.

        The result exceeds the size limit only if it is a single record. Without `options.markers`, it is empty if no
        record follows `offset`; see `cover_gap`.
        """
        found: list[bytes] = []
        room = options.max_bytes  # what the result may still add, after compression
        step_bytes = options.max_bytes  # the limit of the next step, before compression
        records_end = offset  # after the last record found, whereas `offset` also passes missing ones
        deadline = self._now() + FILL_SECONDS
        while True:
            # Take a step. The first step that has batches is kept even if they exceed `room`.
            try:
                step = await self._step(offset, options._replace(max_bytes=step_bytes), is_first=not found)
            except BookKeeperError:
                if not found:
                    raise
                break  # return what was found; the next read starts here, and meets the error if it persists
            if found and step.batches and step.size > room:
                break  # the step's batches compressed less than expected, so drop them

            found += step.batches
            room -= step.size
            offset = step.next_offset
            records_end = max(records_end, step.records_end)

            # Stop at the end of the log, or at the last stable offset if only committed records are wanted.
            readable_end = self._log.end if options.stable is None else options.stable
            if offset >= readable_end:
                log_ends_with_gap = records_end < offset
                if log_ends_with_gap and options.markers:
                    return await self._end_with_marker(found, records_end=records_end, log_end=offset, room=room)
                break

            # Size the next step to fill the room once compressed. Less than half of a full step counts as no room.
            step_bytes = min(int(room * _expected_compression(step)), options.max_bytes)
            has_room_and_time = step_bytes >= options.max_bytes // 2 and self._now() < deadline
            if found and not await self._is_worth_another_step(step, has_room_and_time):
                break
            await asyncio.sleep(0)  # there may be thousands of segments without records
        return Batches(_covering(found, offset), offset)

    async def _step(self, offset: int, options: ReadOptions, *, is_first: bool) -> _Step:
        """Read entries from an offset on, convert those that fit, and start reading ahead for the next step.

        `is_first` says that no earlier step has found a batch.
        """
        stored_bytes = int(options.max_bytes * self._stored_share)  # about `max_bytes` once they are decompressed
        read = await self._reader.read(offset, stored_bytes, options.stable)
        # If the conversion fails or is cancelled, these two values tell the reader that nothing was used.
        used_entries = 0
        next_offset = offset
        try:
            await take_turn()  # the conversion is most of a fetch's work
            collector = BatchCollector(read, options, is_first=is_first)
            used_entries = collector.add(read)
            next_offset = collector.offset
        finally:  # the reader keeps the unused entries for the read that continues at `next_offset`
            await self._reader.finish(read, used_entries=used_entries, next_offset=next_offset)

        if read.entry_count:  # a read that only skips a gap shows no compression ratio
            self._stored_share = collector.stored_share
        has_read_ahead = self._read_ahead(read, next_offset, options.max_bytes)

        batches = collector.finish()
        return _Step(
            batches=batches,
            size=sum(map(len, batches)),
            uncompressed_size=collector.size,
            next_offset=next_offset,
            records_end=collector.records_end,
            is_full=collector.full,
            has_read_ahead=has_read_ahead,
        )

    def _read_ahead(self, read: SegmentRead, next_offset: int, max_bytes: int) -> bool:
        """Start fetching the entries after a read, if the consumer will want them. Return whether that was started.

        The consumer continues at `next_offset`, and takes `max_bytes` at a time, counted before compression. It is
        expected back only if the read is *sequential*: it has continued a recent one, or came from an offloaded file.
        """
        next_is_aborted = not read.visibility.shows(next_offset)  # the next read skips aborted records unread
        is_at_segment_end = read.segment.completed and next_offset >= end_offset(read.segment)
        if not read.is_sequential or next_is_aborted or is_at_segment_end:
            return False
        self._reader.read_ahead(read, int(max_bytes * self._stored_share))
        return True

    async def _is_worth_another_step(self, step: _Step, has_room_and_time: bool) -> bool:
        """Return whether a response that has records should be filled further, after this step.

        `has_room_and_time` says that at least half of a full step would still fit, and `FILL_SECONDS` have not passed.
        """
        if step.is_full and not step.batches:
            return False  # not even one more entry fits
        if has_room_and_time and _expected_compression(step) > 1:
            return True  # compression has left room, which another step can fill
        if has_room_and_time and step.has_read_ahead and not step.is_full:
            return True  # the next entries are on their way already

        # A step ends with its segment. Go on if a completed one follows, so that short segments share a response.
        next_segment = await self._log.completed_segment_at(step.next_offset)
        if next_segment is None:
            return False
        # A segment without records adds nothing to the response, so pass it even without room or time.
        return has_room_and_time or not next_segment.stored_records

    async def _end_with_marker(self, batches: list[bytes], *, records_end: int, log_end: int, room: int) -> Batches:
        """Add a commit marker at the last of the missing offsets that end the log.

        librdkafka and KafkaJS move their position only for a record, so they would otherwise never reach the end.
        The offsets from `records_end` up to `log_end` have no records, and `room` is the bytes left in the response.
        """
        marker_offset = log_end - 1
        marker = control_batch(marker_offset, await self._log.epoch_at(marker_offset))
        if batches and len(marker) > room:  # the next read returns the marker
            return Batches(_covering(batches, records_end), records_end)
        up_to_marker = _covering(batches, marker_offset)  # the last batch now spans the gap before the marker
        return Batches([*up_to_marker, marker], log_end)

    async def cover_gap(self, offset: int, end: int) -> bytes:
        """Return a batch that moves a consumer from `offset` to `end`, over the missing records that end the log.

        A batch without records would make kafka-go continue at offset 1. So the batch holds a commit marker at
        `offset - 1`, which clients skip like any record before the offset that they asked for. Only at offset 0 is the
        batch empty, since no offset precedes 0.
        """
        epoch = await self._log.epoch_at(end - 1)
        if offset == 0:
            return empty_batch(offset, end, epoch)
        return extend_batch(control_batch(offset - 1, epoch), end)


def _expected_compression(step: _Step) -> float:
    """Return the compression ratio that the step after this one can count on, which is at least 1."""
    ratio = step.uncompressed_size / max(step.size, 1)
    return max(RATIO_MARGIN * ratio, 1)


def _covering(batches: list[bytes], end: int) -> list[bytes]:
    """Extend the last batch over the removed offsets up to `end`. Some clients cannot pass a batch without records."""
    if not batches:
        return batches
    return [*batches[:-1], extend_batch(batches[-1], end)]
