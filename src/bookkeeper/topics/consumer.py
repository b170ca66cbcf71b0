"""Reads a topic across its partitions, without a broker (spec broker §2.6).

The records that exist at the start are merged by time, and each partition keeps its order. Later records follow as they
arrive. Only a few partitions keep a reader during the merge, because each reader prefetches.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from datetime import datetime
from typing import NamedTuple

from ..errors import IncorrectParameterError, MetadataStoreError
from ..runtime import TaskScope
from ..runtime.concurrency import gather_bounded
from ..streams.dlsn import DLSN
from ..streams.errors import EndOfStreamError, StreamEmptyError
from ..streams.formats.keyed import Headers
from ..streams.operations import Streams
from ..streams.reading.queries import last_record, sequence_id_before
from ..streams.reading.reader import StreamReader, first_record
from ..streams.reading.records import Record
from ..streams.reading.starts import (
    EARLIEST,
    Last,
    Latest,
    SequenceId,
    Start,
    StartAt,
    TxId,
    parse_start,
    shown_time,
    start_of,
)
from ..streams.reading.times import find_offset_at_time
from ..streams.rows.schema import StreamSchema
from ..streams.stream import Stream
from ..streams.writing.arguments import epoch_ms
from .catalog import Topics
from .errors import TopicNotFoundError
from .offsets import Offsets, offsets_of
from .topic import Topic

FIRST_RECORDS, BATCH_RECORDS = 25, 500
"""A partition's first read is short, because many callers want only a page."""
OPEN_READERS = 16
BUFFER_BYTES = 64 << 20
"""For all partitions that keep no reader. Each holds at least one record."""
RECORD_OVERHEAD = 200
GROWTH_SECONDS = 5.0
"""How often a tailing read checks for new partitions."""


class TopicRecord(NamedTuple):
    """A record of a topic, returned by `TopicAdmin.read`."""

    partition: int
    offset: int
    timestamp: int | None
    """Milliseconds since 1970, or None if the record has no time."""
    key: bytes | None
    value: bytes | None
    """None for a tombstone."""
    headers: Headers
    schema: StreamSchema | None = None
    """The schema whose `decode` turns the value into a row, if the partition is a typed stream."""


def _converted(index: int, record: Record) -> TopicRecord:
    fields = record.key, record.value, record.headers, record.schema
    return TopicRecord(index, record.sequence_id, shown_time(record), *fields)


def checked_partitions(topic: Topic, indexes: Iterable[int] | None) -> Sequence[int]:
    """Return the given partitions in order, or all. Raises `IncorrectParameterError`."""
    wanted = range(topic.partitions) if indexes is None else sorted(set(indexes))
    if not wanted or not all(type(index) is int and 0 <= index < topic.partitions for index in wanted):
        existing = "only partition 0" if topic.partitions == 1 else f"the partitions 0 to {topic.partitions - 1}"
        given = ", ".join(map(repr, wanted)) or "none"
        raise IncorrectParameterError(f"topic {topic.name} has {existing}, but you selected {given}")
    return wanted


async def offsets_from(stream: Stream, start: StartAt) -> Offsets:
    """Return the offset that `start` stands for, and the partition's end. Raises `IncorrectParameterError`."""
    history = stream.history
    segments = await history.with_sequence_ids(await history.ends())
    first, end = await offsets_of(stream.name, history, segments)
    stored_end = end
    if (undecided := await history.first_undecided(segments)) is not None:
        end = max(min(end, undecided.offset), first)
    if isinstance(start, datetime):
        found = await find_offset_at_time(history, segments, epoch_ms(start))
        return Offsets(end if found is None else min(found[0], end), end)
    if start == EARLIEST or isinstance(start, Latest):
        return Offsets(first if start == EARLIEST else end, end)
    if isinstance(start, DLSN | TxId):
        with suppress(StreamEmptyError, EndOfStreamError):
            return Offsets(max(first, min((await first_record(history, start)).sequence_id, end)), end)
        return Offsets(end, end)
    if isinstance(start, Last):
        with suppress(StreamEmptyError):
            last = await last_record(history)
            first = max(first, await sequence_id_before(history, last, start.count - 1))
            end = max(end, last.sequence_id + 1)
        return Offsets(first, end)
    if not first <= (offset := start.sequence_id) <= stored_end:
        raise IncorrectParameterError(f"offset {offset} is not in {stream.name}: choose from {first} to {stored_end}")
    return Offsets(offset, max(offset, end))


def _reader(stream: Stream, start: StartAt, *, tail: bool, recovers: bool = False) -> StreamReader:
    abandoned = stream.abandoned() if recovers else None
    return StreamReader(stream.segments, start, tail=tail, catalog=stream.history, abandoned=abandoned)


class _Backlog:
    """The records of a partition in a range of offsets. With a `budget` in bytes, it keeps no reader open."""

    def __init__(self, stream: Stream, offsets: Offsets, budget: int | None) -> None:
        self.records: deque[Record] = deque()
        self._stream, self._budget = stream, budget
        self._next, self._end = offsets
        self._start: StartAt = SequenceId(offsets.start)
        self._reader: StreamReader | None = None

    async def fill(self) -> None:
        """Read the next records. There are none only at the end of the range."""
        if self._next >= self._end:
            return
        self._reader = self._reader or _reader(self._stream, self._start, tail=False)
        size, most = 0, FIRST_RECORDS if isinstance(self._start, SequenceId) else BATCH_RECORDS
        with suppress(EndOfStreamError):
            for record in await self._reader.read(most):
                if record.sequence_id >= self._end or (self._budget is not None and size > self._budget):
                    self._next = record.sequence_id
                    break
                self.records.append(record)
                self._next, size = record.sequence_id + 1, size + len(record.payload) + RECORD_OVERHEAD
        if self.records:
            self._start = self.records[-1].position.next()
        if self._budget is not None:
            await self.close()

    async def close(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            await reader.close()


class TopicConsumer:
    """One read of a topic: call `seek`, then iterate over `batches`."""

    def __init__(self, namespace: Streams, topic: Topic, partitions: Sequence[int] | None, *, recovers: bool) -> None:
        self.ranges: dict[int, Offsets] = {}
        """By partition, the offsets of the selected records that existed at the start."""
        self._namespace, self._topic, self._recovers = namespace, topic, recovers
        self._indexes, self._follows_growth = checked_partitions(topic, partitions), partitions is None
        self._streams: dict[int, Stream] = {}

    async def seek(self, start: Start) -> None:
        starts = parse_start(start, self._namespace.context.runtime.wall_ms)
        if isinstance(starts, DLSN) and starts != EARLIEST and len(self._indexes) > 1:
            raise IncorrectParameterError("a position belongs to one partition: select that partition")

        async def locate(index: int) -> Offsets:
            stream = self._streams[index] = await Stream.load(self._namespace.context, self._topic.stream(index))
            if self._recovers:
                await stream.abandoned().wait_until_visible()
            return await offsets_from(stream, start_of(starts, stream.name))

        if isinstance(starts, dict) and starts:
            checked_partitions(self._topic, list(starts))
        self.ranges = dict(zip(self._indexes, await gather_bounded(locate, self._indexes, OPEN_READERS), strict=True))

    async def batches(self, *, tail: bool) -> AsyncGenerator[list[TopicRecord], None]:
        for phase in (self._stored, self._arriving) if tail else (self._stored,):
            async with aclosing(phase()) as batches:
                async for batch in batches:
                    yield batch

    async def _stored(self) -> AsyncGenerator[list[TopicRecord], None]:
        """Yield the records of `ranges` in batches, merged by time."""
        ranges = {index: each for index, each in self.ranges.items() if each.start < each.end}
        budget = BUFFER_BYTES // len(ranges) if len(ranges) > OPEN_READERS else None
        backlogs = {index: _Backlog(self._streams[index], each, budget) for index, each in ranges.items()}
        async with AsyncExitStack() as held:
            for backlog in backlogs.values():
                held.push_async_callback(backlog.close)
            await gather_bounded(_Backlog.fill, backlogs.values(), OPEN_READERS)
            heads = sorted((_time(each.records[0]), index) for index, each in backlogs.items() if each.records)
            batch = []
            while heads:
                backlog = backlogs[index := heapq.heappop(heads)[1]]
                batch.append(_converted(index, backlog.records.popleft()))
                if not backlog.records or len(batch) == BATCH_RECORDS:
                    yield batch
                    batch = []
                if not backlog.records:
                    await backlog.fill()
                if backlog.records:
                    heapq.heappush(heads, (_time(backlog.records[0]), index))

    async def _arriving(self) -> AsyncGenerator[list[TopicRecord], None]:
        """Yield the records after `ranges` in batches, as they arrive. Raises the first error of any partition."""
        results: asyncio.Queue[list[TopicRecord] | Exception] = asyncio.Queue(1)
        tasks = TaskScope(self._namespace.context.runtime, f"reading {self._topic.name}")

        async def tail(index: int, stream: Stream, start: StartAt) -> None:
            try:
                async with _reader(stream, start, tail=True, recovers=self._recovers) as reader:
                    while records := await reader.read():
                        await results.put([_converted(index, record) for record in records])
            except EndOfStreamError:
                pass
            except Exception as error:
                await results.put(error)

        async def grow() -> None:
            try:
                async for index, stream in self._new_partitions():
                    tasks.spawn(tail(index, stream, EARLIEST), name=str(index))
            except Exception as error:
                await results.put(error)

        try:
            for index, offsets in self.ranges.items():
                tasks.spawn(tail(index, self._streams[index], SequenceId(offsets.end)), name=str(index))
            tasks.spawn(grow(), name="growth")
            while not isinstance(result := await results.get(), Exception):
                yield result
            raise result
        finally:
            await tasks.close()

    async def _new_partitions(self) -> AsyncGenerator[tuple[int, Stream], None]:
        known, catalog = self._topic.partitions, Topics(self._namespace)
        while self._follows_growth:
            await asyncio.sleep(GROWTH_SECONDS)
            with suppress(MetadataStoreError):  # checked again later
                if (topic := await catalog.get(self._topic.name)) is None or self._topic.id not in ("", topic.id):
                    raise TopicNotFoundError(f"topic {self._topic.name} was deleted")
                while known < topic.partitions:
                    yield known, await Stream.load(self._namespace.context, topic.stream(known))
                    known += 1


def _time(record: Record) -> int:
    return shown_time(record) or 0
