"""Reads the stored records of a topic's partitions, and merges them by time (spec broker §2.6).

The merge repeatedly takes the earliest of the partitions' next records, and the lower partition's in a tie. A record
that is earlier than one before it in its partition thus follows that one at once. So the same order results from
sorting by *rank*, the highest time so far in the record's partition, which can be done for many records at a time.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from itertools import accumulate

from ..streams.errors import EndOfStreamError
from ..streams.reading.history import History
from ..streams.reading.original import WINDOW_BYTES
from ..streams.reading.records import RecordBatch
from ..streams.reading.scan import Scan
from ..streams.reading.seek import ScanOptions, resolve
from ..streams.reading.starts import SequenceId, StartAt
from .offsets import Offsets
from .records import TopicRecord, converted_batch

BATCH_RECORDS = 500
"""The records to convert or yield at a time. Many callers want only a page."""
STEP_BYTES = 256 << 10
"""The most that a partition which keeps its reader takes from it at a time."""
FIRST_STEP_BYTES = 1 << 10
"""The steps double from this size, because the first records may be all that is wanted, and lie in tiny segments."""
RECORD_OVERHEAD = 200
WINDOW_DIVISOR = 4
"""A reader that is closed after each read drops what it has read ahead. So it reads ahead this part of its budget."""

_LOWEST_TIME = -(1 << 63)


class Backlog:
    """The records of a partition in a range of offsets. With a `budget` in bytes, it keeps no reader open."""

    def __init__(self, partition: int, history: History, offsets: Offsets, budget: int | None) -> None:
        self.partition = partition
        self.records: list[TopicRecord] = []
        self.ranks: list[int] = []
        self.highest = _LOWEST_TIME
        """The rank of the last converted record."""
        self._history = history
        self._budget = budget
        self._step = FIRST_STEP_BYTES
        self._start: StartAt = SequenceId(offsets.start)
        self._end = offsets.end
        self._has_ended = offsets.start >= offsets.end
        self._unconverted: deque[RecordBatch] = deque()
        self._reader: AsyncGenerator[RecordBatch, None] | None = None

    @property
    def needs_read(self) -> bool:
        return not (self._unconverted or self._has_ended)

    async def read(self) -> None:
        """Fetch the next records. There are none only at the end of the range."""
        self._reader = self._reader or self._batches()
        room = self._step if self._budget is None else max(self._budget, 1)
        self._step = min(2 * self._step, STEP_BYTES)
        while room > 0 and not self._has_ended:
            batch = await anext(self._reader, None)
            if batch is None:
                self._has_ended = True
            else:
                room -= self._keep(batch, room)
        if self._has_ended or self._budget is not None:
            await self.close()

    async def _batches(self) -> AsyncGenerator[RecordBatch, None]:
        window = WINDOW_BYTES if self._budget is None else self._budget // WINDOW_DIVISOR
        options = ScanOptions(window_bytes=window)
        position, _ = await resolve(self._history, self._start, options)
        with suppress(EndOfStreamError):
            async with aclosing(Scan(self._history, options, position).batches()) as batches:
                async for batch in batches:
                    if isinstance(batch, RecordBatch):
                        yield batch

    def _keep(self, batch: RecordBatch, room: int) -> int:
        """Buffer the records of a batch that are in the range, and return their size. With a budget, stop at the first
        record that fills the `room`."""
        positions = batch.stored.positions
        last_position = self._end - batch.segment.sequence_id
        count = bisect_right(positions, last_position)
        size = sum(map(len, batch.stored.payloads)) + RECORD_OVERHEAD * len(positions)
        reaches_end = positions[-1] >= last_position
        if self._budget is not None and size > room:
            totals = list(accumulate(len(each) + RECORD_OVERHEAD for each in batch.stored.payloads))
            fitting = bisect_left(totals, room) + 1
            reaches_end = reaches_end and fitting >= count
            count = min(count, fitting)
        if count:
            self._unconverted.append(batch._replace(stored=batch.stored[:count]))
            self._start = self._unconverted[-1].next_position
        self._has_ended = reaches_end
        return size

    def convert(self) -> None:
        """Fill the empty `records` and `ranks` from the fetched records, if there are any."""
        assert not self.records
        while self._unconverted and (wanted := BATCH_RECORDS - len(self.records)):
            batch = self._unconverted.popleft()
            if len(batch.stored) > wanted:
                self._unconverted.appendleft(batch._replace(stored=batch.stored[wanted:]))
                batch = batch._replace(stored=batch.stored[:wanted])
            self.records += converted_batch(self.partition, batch)
        highest = self.highest
        for record in self.records:
            time = record.timestamp or 0
            highest = time if time > highest else highest
            self.ranks.append(highest)
        self.highest = highest

    async def close(self) -> None:
        reader = self._reader
        self._reader = None
        if reader is not None:
            await reader.aclose()


def take_earliest(backlogs: Sequence[Backlog]) -> list[TopicRecord]:
    """Take the records that no unconverted one can precede, in order. This drains at least one of the backlogs, which
    must all have records and be in the order of their partitions."""
    horizon, last_partition = min((each.highest, each.partition) for each in backlogs)
    ranks: list[int] = []
    records: list[TopicRecord] = []
    for each in backlogs:
        bisect = bisect_right if each.partition <= last_partition else bisect_left
        count = bisect(each.ranks, horizon)
        ranks += each.ranks[:count]
        records += each.records[:count]
        del each.ranks[:count], each.records[:count]
    order = sorted(range(len(ranks)), key=ranks.__getitem__)  # stable, so a tie goes to the lower partition
    return [records[index] for index in order]
