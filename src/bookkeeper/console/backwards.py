"""Reads streams from newer to older records, merged by time. Takes no lock and recovers nothing.

A reader only moves forwards, so each stream is read in consecutive windows of offsets. A window is twice as long as the
one before, which also crosses the gaps that compaction and aborted transactions leave.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress

from .. import EndOfStreamError, Namespace, Record, SequenceId
from ..runtime.concurrency import gather_bounded
from ..streams.reading.starts import shown_time
from ..topics.offsets import Offsets

FIRST_RECORDS = 1000
"""The first windows of all streams together cover about this many offsets, and at least one each."""
LONGEST_FIRST_WINDOW = 26
"""A page, and the record which shows that another one follows."""
BATCH_RECORDS = 500
BUFFER_BYTES = 32 << 20
"""For all windows together. Each holds at least one record."""
RECORD_OVERHEAD = 400
OPEN_READERS = 16


class _Window:
    """The newest records of a range that have not been yielded."""

    def __init__(self, namespace: Namespace, stream: str, offsets: Offsets, streams: int) -> None:
        self.records: deque[Record] = deque()
        self._namespace = namespace
        self._stream = stream
        self._start, self._end = offsets
        self._length = min(max(FIRST_RECORDS // streams, 1), LONGEST_FIRST_WINDOW)
        self._budget = BUFFER_BYTES // streams

    async def fill(self) -> None:
        """Read the preceding records. There are none only at the start of the range."""
        while not self.records and self._start < self._end:
            first = max(self._end - self._length, self._start)
            is_whole = await self._read(first)
            end = first if is_whole else self.records[0].sequence_id
            self._length = 2 * self._length if is_whole else self._end - end
            self._end = end

    async def _read(self, first: int) -> bool:
        """Read from `first` to the end of the range. Return False if the oldest records did not fit the budget."""
        size = 0
        is_whole = True
        opening = self._namespace.open_reader(
            self._stream, SequenceId(first), tail=False, skip_truncated=True, recover_abandoned=False
        )
        with suppress(EndOfStreamError):
            async with opening as reader:
                while batch := await reader.read(min(self._end - first, BATCH_RECORDS)):
                    wanted = [record for record in batch if record.sequence_id < self._end]
                    self.records += wanted
                    size += sum(map(_size, wanted))
                    while size > self._budget and len(self.records) > 1:
                        size -= _size(self.records.popleft())
                        is_whole = False
                    if batch[-1].sequence_id + 1 >= self._end:
                        break
        return is_whole


def _size(record: Record) -> int:
    return len(record.payload) + RECORD_OVERHEAD


async def newest_first(
    namespace: Namespace, ranges: Mapping[str, Offsets]
) -> AsyncGenerator[list[tuple[str, Record]], None]:
    """Yield the records of a range of each stream in batches, each with the name of its stream."""
    windows = {name: _Window(namespace, name, offsets, len(ranges)) for name, offsets in ranges.items()}
    await gather_bounded(_Window.fill, windows.values(), OPEN_READERS)

    def head(name: str) -> tuple[int, str]:
        return -(shown_time(windows[name].records[-1]) or 0), name

    heads = sorted(head(name) for name, window in windows.items() if window.records)
    batch = []
    while heads:
        _, name = heapq.heappop(heads)
        window = windows[name]
        batch.append((name, window.records.pop()))
        if not window.records or len(batch) == BATCH_RECORDS:
            yield batch
            batch = []
        await window.fill()
        if window.records:
            heapq.heappush(heads, head(name))
