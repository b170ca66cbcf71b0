"""Serves a partition's records as Kafka batches (spec broker §3).

The log remembers the entry at which each recent read ended. A read that soon continues there starts a read-ahead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from ...errors import BookKeeperError
from ...streams.context import NamespaceContext
from ...topics.partition_reader import ArchiveCursors as ArchiveCursors
from ...topics.partition_reader import PartitionReader, StoredEntries
from ..cluster.epochs import LeaderEpoch
from ..encoding.batches import control_batch, empty_batch, extend_batch
from ..memory import Pool
from ..repeating import repeat
from .backlog import BatchCollector, ReadOptions
from .read_ahead import ReadAhead

FILL_SECONDS = 0.25
"""After this time, a read that has records takes no further step."""

RATIO_MARGIN = 0.8
"""A step expects this share of the previous one's compression ratio. One that does not fit is wasted."""


class Log(PartitionReader):
    """A partition's reader that returns Kafka batches, and reads ahead."""

    def __init__(
        self,
        context: NamespaceContext,
        name: str,
        epoch: LeaderEpoch,
        archives: ArchiveCursors,
        responses: Pool,
        on_change: Callable[[], None],
    ) -> None:
        super().__init__(context, name, epoch, archives, repeat, on_change)
        self.key = object()
        """Identifies this log in the tail cache, which must not keep it alive."""
        self._now = context.runtime.now
        self._ahead = ReadAhead(context.runtime, name, responses)

    async def close(self) -> None:
        await self._ahead.close()
        await super().close()

    async def read(self, offset: int, options: ReadOptions) -> tuple[list[bytes], int]:
        """Read from `offset`, which must be below the high watermark. Return Kafka batches and the next offset to read.

        The result is filled in steps, across completed segments or as compression leaves room. It exceeds the size
        limit only if it is a single record.
        Its last batch covers the removed offsets that follow it, because some clients cannot pass a batch without
        records. At the end of the log, a marker takes the last missing offset, because librdkafka and KafkaJS move
        their position only for a record. Without `options.markers`, the result is empty if no record follows
        `offset`; see `cover_gap`. Raises the errors of a stream reader.
        """
        found: list[bytes] = []
        size, after_records, at_end, deadline = 0, offset, False, self._now() + FILL_SECONDS
        step_bytes = options.max_bytes
        while True:
            try:
                batches = await self._read_next(offset, options._replace(max_bytes=step_bytes))
            except BookKeeperError:
                if not found:
                    raise
                break  # the next read reports it
            more = batches.finish()
            added = sum(map(len, more))
            if found and more and size + added > options.max_bytes:
                break
            found += more
            offset, size = batches.offset, size + added
            after_records = max(after_records, batches.after_records)
            if at_end := offset >= (self.end if options.stable is None else options.stable):
                break
            ratio, has_time = max(RATIO_MARGIN * batches.size / max(added, 1), 1), self._now() < deadline
            step_bytes = min(int((options.max_bytes - size) * ratio), options.max_bytes)
            has_room = has_time and step_bytes >= options.max_bytes // 2
            if found and not (has_room and ratio > 1) and not await self.continues_at(offset, has_room):
                break
            await asyncio.sleep(0)  # there may be thousands of segments without records
        if at_end and after_records < offset and options.markers:
            marker = control_batch(offset - 1, await self.epoch_at(offset - 1))
            if not found or size + len(marker) <= options.max_bytes:
                return [*found[:-1], *(extend_batch(each, offset - 1) for each in found[-1:]), marker], offset
            offset = after_records  # the next read returns the marker
        if found:
            found[-1] = extend_batch(found[-1], offset)
        return found, offset

    async def cover_gap(self, offset: int, end: int) -> bytes:
        """Return a batch that moves a consumer from `offset` to `end`, over the missing records that end the log.

        It holds a marker before `offset`, which clients skip as they do in any batch that starts too early. A batch
        without records makes kafka-go continue at offset 1, so it serves only at offset 0.
        """
        epoch = await self.epoch_at(end - 1)
        return extend_batch(control_batch(offset - 1, epoch), end) if offset else empty_batch(offset, end, epoch)

    async def _read_next(self, offset: int, options: ReadOptions) -> BatchCollector:
        return await self.convert(offset, partial(BatchCollector, options=options), self._add_entries, options.stable)

    async def _add_entries(self, batches: BatchCollector, stored: StoredEntries) -> bool:
        ahead, ledger_id, max_bytes = self._ahead, stored.ledger_id, batches.options.max_bytes
        entry, sequential = ahead.find_end(ledger_id, batches.offset) or (await stored.find(batches.offset), False)
        while entry < stored.end and not batches.full and batches.size <= (max_bytes // 2 if sequential else 0):
            size = int((max_bytes - batches.size) * ahead.stored_share)
            entries = await ahead.take((ledger_id, entry)) or await stored.read(entry, size)
            after, used = entry + len(entries), batches.add_entries(entries)
            entry, ahead.stored_share = entry + used, batches.stored_share
            ahead.keep((ledger_id, entry), entries[used:])
            if not batches.visibility.shows(batches.offset):  # the next read skips the range, however long it is
                break
            if sequential and after < stored.end:
                largest = max(each.end - each.start for each in entries)  # a read returns at least one entry
                size = max(ahead.read_size(max_bytes), largest)
                ahead.start((ledger_id, after), size, partial(stored.read, after, size))
        ahead.note_end(ledger_id, batches.offset, entry)
        return entry >= stored.end
