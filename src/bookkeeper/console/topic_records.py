"""Pages of a topic's records, and a bounded search in them. Takes no lock and recovers nothing."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any

from .. import Namespace, TopicRecord
from ..runtime import Runtime
from ..streams.reading.starts import CLOCK_TXIDS
from ..tables.serde.display import Display, Shown, can_decode
from ..topics.consumer import TopicConsumer
from ..topics.topic import Topic
from ..web.messages import Request
from .previews import formatted, preview
from .records import MAX_HEADERS, PAGE_SIZE, SEARCH_BYTES, SEARCH_RECORDS, SEARCH_SECONDS, VALUE_BYTES

LATEST_RECORDS = 1000
"""The page of the latest records reads about this many, and at least one of each partition."""
REGISTRY_DEFAULTS = {"timeout": "3"}

Batches = AsyncGenerator[list[TopicRecord], None]


async def page(
    namespace: Namespace, topic: Topic, request: Request, registry: Mapping[str, str] | None
) -> dict[str, Any]:
    """Return the records from `from` on that contain `q`, with the start of the next page; or else the latest ones."""
    runtime, start, query = namespace.context.runtime, request.parameters.get("from"), request.parameters.get("q", "")
    only = [request.integer("partition")] if request.parameters.get("partition") else None
    consumer = TopicConsumer(namespace, topic, only, recovers=False)
    if not start and not query:
        depth = min(max(LATEST_RECORDS // (1 if only else topic.partitions), 1), PAGE_SIZE)
        await consumer.seek(-depth)
        async with aclosing(_decoded(runtime, _latest(consumer), topic, registry)) as records:
            return {
                "records": [_describe(each) async for each in records],
                "depth": depth if depth < PAGE_SIZE else None,
            }
    await consumer.seek(start or "earliest")
    offsets = {index: each.start for index, each in consumer.ranges.items()}
    found, scanned, size, undecoded, remaining, deadline = [], 0, 0, 0, 0, runtime.now() + SEARCH_SECONDS
    async with aclosing(_decoded(runtime, consumer.batches(tail=False), topic, registry)) as records:
        async for shown in records:
            offsets[shown.record.partition] = shown.record.offset + 1
            scanned, size, undecoded = (
                scanned + 1,
                size + len(shown.record.value or b""),
                undecoded + bool(shown.problem),
            )
            if shown.contains(query):
                found.append(_describe(shown))
            exhausted = scanned >= SEARCH_RECORDS or size >= SEARCH_BYTES or runtime.now() > deadline
            if len(found) == PAGE_SIZE or (query and exhausted):
                remaining = sum(each.end - offsets[index] for index, each in consumer.ranges.items())
                break
    newer = ",".join(f"{index}={offset}" for index, offset in offsets.items() if offset) if remaining else None
    return {"records": found, "scanned": scanned, "undecoded": undecoded, "remaining": remaining, "newer": newer}


async def _latest(consumer: TopicConsumer) -> Batches:
    latest: deque[TopicRecord] = deque(maxlen=PAGE_SIZE)
    async with aclosing(consumer.batches(tail=False)) as batches:
        async for batch in batches:
            latest += batch
    if latest:
        yield [*reversed(latest)]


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
                    yield shown
    finally:
        await worker.close()
        if display is not None:
            display.close()


def _describe(shown: Shown) -> dict[str, Any]:
    record, time = shown.record, shown.record.timestamp
    return {
        "partition": record.partition,
        "offset": str(record.offset),
        "time_ms": time if time is not None and abs(time) < CLOCK_TXIDS.stop else None,
        "key": preview(record.key),
        "headers": [
            [preview(name.encode(errors="replace")), preview(value)] for name, value in record.headers[:MAX_HEADERS]
        ],
        "more_headers": max(len(record.headers) - MAX_HEADERS, 0),
        "summary": preview(record.value),
        "value": formatted(record.value, VALUE_BYTES),
        "error": shown.problem,
    }
