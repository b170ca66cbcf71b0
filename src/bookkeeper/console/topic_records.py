"""Pages of a topic's records in both directions, and a bounded search in them. Takes no lock and recovers nothing.

A page starts at `from` and goes forwards, or else goes backwards from `before` or from the end. Its links to the
neighbouring pages name an offset for each partition.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any

from .. import EARLIEST, Namespace, SequenceId, TopicRecord
from ..errors import IncorrectParameterError
from ..runtime import Runtime
from ..streams.reading.starts import parse_start, shown_time
from ..tables.serde.display import Display, Shown, can_decode
from ..topics.consumer import TopicConsumer
from ..topics.offsets import Offsets
from ..topics.topic import Topic
from ..web.messages import Request
from .backwards import newest_first
from .listing import PAGE_SIZE
from .previews import LONG_BYTES, contents, preview
from .records import GONE, valid_time
from .search import Search

REGISTRY_DEFAULTS = {"timeout": "3"}

Batches = AsyncGenerator[list[TopicRecord], None]


async def page(
    namespace: Namespace, topic: Topic, request: Request, registry: Mapping[str, str] | None
) -> dict[str, Any]:
    """Return a page of the records that contain `q`. With `whole`, return only the record at `from`, but all of it."""
    runtime = namespace.context.runtime
    given = request.parameters
    only = [request.integer("partition")] if given.get("partition") else None
    consumer = TopicConsumer(namespace, topic, only, recovers=False)
    await consumer.seek(EARLIEST)
    bounds = dict(consumer.ranges)
    is_forward = bool(given.get("from"))
    origin = await _locate(runtime, consumer, given.get("from") or given.get("before"))
    if is_forward:
        await consumer.seek(origin)
        batches = consumer.batches(tail=False)
    else:
        batches = _backwards(namespace, topic, {n: Offsets(each.start, origin[n]) for n, each in bounds.items()})
    async with aclosing(_decoded(runtime, batches, topic, registry)) as records:
        if request.flag("whole"):
            return await _whole(records, request.integer("from"))
        search = Search(given.get("q", ""), runtime.now)
        reached = dict(origin)
        found: list[dict[str, Any]] = []
        undecoded = 0
        has_more = False
        async for shown in records:
            has_more = len(found) == PAGE_SIZE or search.is_exhausted
            if has_more:
                break
            record = shown.record
            reached[record.partition] = record.offset + 1 if is_forward else record.offset
            undecoded += bool(shown.problem)
            if search.matches(record.key, record.headers, record.value):
                found.append(_describe(shown))
    first, end = (origin, reached) if is_forward else (reached, origin)
    has_older = any(first[n] > each.start for n, each in bounds.items()) if is_forward else has_more
    has_newer = has_more if is_forward else any(end[n] < each.end for n, each in bounds.items())
    return {
        "records": found,
        "scanned": search.scanned,
        "undecoded": undecoded,
        "older": _cursor(first) if has_older else None,
        "newer": _cursor(end) if has_newer else None,
    }


async def _locate(runtime: Runtime, consumer: TopicConsumer, text: str | None) -> dict[int, int]:
    """Return each partition's offset for a start, or else its end. An offset outside a partition stands for its
    nearer end, because partitions differ in length, and retention moves their starts."""
    bounds = consumer.ranges
    if not text:
        return {index: each.end for index, each in bounds.items()}
    starts = parse_start(text, runtime.wall_ms)
    if not isinstance(starts, dict | SequenceId):
        await consumer.seek(starts)
        return {index: each.start for index, each in consumer.ranges.items()}
    offsets = {}
    for index, each in bounds.items():
        start = starts.get(index) if isinstance(starts, dict) else starts
        wanted = start.sequence_id if isinstance(start, SequenceId) else each.start
        offsets[index] = min(max(wanted, each.start), each.end)
    return offsets


def _cursor(offsets: Mapping[int, int]) -> str:
    return ",".join(f"{index}={offset}" for index, offset in offsets.items() if offset) or "earliest"


async def _whole(records: AsyncGenerator[Shown, None], offset: int) -> dict[str, Any]:
    shown = await anext(records, None)
    if shown is None or shown.record.offset != offset:
        raise IncorrectParameterError(GONE)
    return {"records": [_describe(shown, is_whole=True)]}


async def _backwards(namespace: Namespace, topic: Topic, ranges: Mapping[int, Offsets]) -> Batches:
    indexes = {topic.stream(index): index for index in ranges}
    async with aclosing(newest_first(namespace, {name: ranges[index] for name, index in indexes.items()})) as batches:
        async for batch in batches:
            yield [
                TopicRecord(indexes[name], r.sequence_id, shown_time(r), r.key, r.value, r.headers, r.schema)
                for name, r in batch
            ]


async def _decoded(
    runtime: Runtime, batches: Batches, topic: Topic, registry: Mapping[str, str] | None
) -> AsyncGenerator[Shown, None]:
    """Decode on a worker thread, because loading the decoders and asking the registry block."""
    worker = runtime.workers("decoding")
    display: Display | None = None
    connect = partial(Display, registry and {**REGISTRY_DEFAULTS, **registry}, decode=can_decode(), topic=topic.name)
    try:
        async with aclosing(batches):
            async for batch in batches:
                display = display or await worker.submit(connect)
                for shown in await worker.submit(display.show, batch):
                    yield Shown(shown.record) if _is_number(shown) and display.failure is None else shown
    finally:
        await worker.close()
        if display is not None:
            display.close()


def _is_number(shown: Shown) -> bool:
    """Return whether an undecoded value is a 64-bit integer, which starts like one that names a schema."""
    record = shown.record
    return shown.problem is not None and record.schema is None and len(record.value or b"") == LONG_BYTES


def _describe(shown: Shown, *, is_whole: bool = False) -> dict[str, Any]:
    record = shown.record
    return {
        "partition": record.partition,
        "offset": str(record.offset),
        "time_ms": valid_time(record.timestamp),
        "summary": preview(record.value),
        "error": shown.problem,
        **contents(record.key, record.headers, record.value, is_whole=is_whole),
    }
