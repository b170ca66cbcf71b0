"""Reads a topic across its partitions, without a broker (spec broker §2.6).

The records that exist at the start are merged by time, and each partition keeps its order. Later records follow as they
arrive. Only a few partitions keep a reader during the merge, because each reader prefetches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from datetime import datetime

from ..errors import IncorrectParameterError, MetadataStoreError
from ..runtime import TaskScope
from ..runtime.concurrency import gather_bounded
from ..streams.dlsn import DLSN
from ..streams.errors import EndOfStreamError, StreamEmptyError
from ..streams.operations import Streams
from ..streams.reading.queries import last_record, sequence_id_before
from ..streams.reading.reader import StreamReader, first_record
from ..streams.reading.starts import (
    EARLIEST,
    Last,
    Latest,
    SequenceId,
    Start,
    StartAt,
    TxId,
    parse_start,
    start_of,
)
from ..streams.reading.times import find_offset_at_time
from ..streams.stream import Stream
from ..streams.writing.arguments import epoch_ms
from .backlog import BATCH_RECORDS, Backlog, take_earliest
from .catalog import Topics
from .errors import TopicNotFoundError
from .offsets import Offsets, offsets_of
from .records import TopicRecord, converted_records
from .topic import Topic

OPEN_READERS = 16
BUFFER_BYTES = 64 << 20
"""For all partitions that keep no reader. Each holds at least one record."""
GROWTH_SECONDS = 5.0
"""How often a tailing read checks for new partitions."""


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
        backlogs = [Backlog(index, self._streams[index].history, each, budget) for index, each in ranges.items()]
        async with AsyncExitStack() as held:
            for backlog in backlogs:
                held.push_async_callback(backlog.close)
            while backlogs := await _refilled(backlogs):
                records = take_earliest(backlogs)
                for start in range(0, len(records), BATCH_RECORDS):
                    yield records[start : start + BATCH_RECORDS]

    async def _arriving(self) -> AsyncGenerator[list[TopicRecord], None]:
        """Yield the records after `ranges` in batches, as they arrive. Raises the first error of any partition."""
        results: asyncio.Queue[list[TopicRecord] | Exception] = asyncio.Queue(1)
        tasks = TaskScope(self._namespace.context.runtime, f"reading {self._topic.name}")

        async def tail(index: int, stream: Stream, start: StartAt) -> None:
            try:
                abandoned = stream.abandoned() if self._recovers else None
                async with StreamReader(stream.segments, start, catalog=stream.history, abandoned=abandoned) as reader:
                    while records := await reader.read():
                        await results.put(converted_records(index, records))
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


async def _refilled(backlogs: list[Backlog]) -> list[Backlog]:
    """Give each backlog that has no records its next ones, and return those that have not ended."""
    drained = [each for each in backlogs if not each.records]
    await gather_bounded(Backlog.read, [each for each in drained if each.needs_read], OPEN_READERS)
    for backlog in drained:
        backlog.convert()
    return [each for each in backlogs if each.records]
