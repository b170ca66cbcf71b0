"""Adds up the space of each topic's partitions, and of the streams that belong to no topic. Reads only."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from ..errors import BookKeeperError, MetadataStoreError, StreamMetadataError, StreamNotFoundError
from ..runtime.concurrency import gather_bounded
from ..streams.operations import Streams
from ..streams.space import REASONS, StreamSpace, measure
from ..streams.stream import Stream
from .catalog import Topics
from .topic import Topic

CONCURRENT_STREAMS = 32


@dataclass(slots=True)
class Usage:
    """The space of a topic, or of a single stream."""

    namespace: str
    name: str
    topic: Topic | None
    """Also set for a single stream that is a partition."""
    streams: list[StreamSpace] = field(default_factory=list)
    unmeasured: int = 0
    """The number of streams that are missing because of an error or the time limit."""

    @property
    def total(self) -> int:
        return sum(each.total for each in self.streams)

    @property
    def exact(self) -> bool:
        """False if the sizes are only lower bounds."""
        return not self.unmeasured and all(each.exact for each in self.streams)

    @property
    def by_reason(self) -> dict[str, int]:
        return {reason: sum(getattr(each, reason) for each in self.streams) for reason in REASONS}

    @property
    def held_by(self) -> dict[str, int]:
        """The bytes that each subscriber holds, the most first. Several can hold the same bytes."""
        held: Counter[str] = Counter()
        for each in self.streams:
            held.update(each.subscribers)
        return dict((+held).most_common())

    def as_json(self) -> dict[str, Any]:
        return {"total": self.total, **self.by_reason, "held_by": self.held_by, "exact": self.exact}


async def stream_usage(namespace: Streams, name: str) -> Usage:
    """Measure one stream."""
    name, topic = namespace.context.logs.paths(name).name, None
    with suppress(StreamMetadataError):  # streams work without the topic list
        topic = (await Topics(namespace).stored()).get(name.partition("/")[0])
    usage = Usage(namespace.path, name, topic if topic and name in topic.streams else None)
    await _fill(namespace, [(usage, name, usage.topic.streams.index(name) if usage.topic else 0)], None)
    return usage


async def topic_usage(
    namespace: Streams, topics: Sequence[Topic], seconds: float | None = None, streams: Sequence[str] = ()
) -> list[Usage]:
    """Measure topics, and then further `streams`, for at most `seconds`."""
    found = [Usage(namespace.path, each.name, each) for each in topics]
    found += [Usage(namespace.path, name, None) for name in streams]
    work = [
        (each, name, n) for each in found for n, name in enumerate(each.topic.streams if each.topic else [each.name])
    ]
    await _fill(namespace, sorted(work, key=lambda each: each[2]), seconds)  # so that a timeout affects all alike
    return found


async def namespace_usage(namespace: Streams, seconds: float | None = None) -> list[Usage]:
    """Measure all topics and other streams, and return the largest first."""
    topics = [each for each in (await Topics(namespace).stored()).values() if each.partitions]
    partitions = {name for each in topics for name in each.streams}
    others = [name async for name in namespace.list(recursive=True) if name not in partitions]
    return sorted(await topic_usage(namespace, topics, seconds, others), key=lambda each: (-each.total, each.name))


async def _fill(namespace: Streams, work: Sequence[tuple[Usage, str, int]], seconds: float | None) -> None:
    catalog = Topics(namespace)

    async def add(usage: Usage, name: str, partition: int) -> None:
        try:
            with suppress(StreamNotFoundError):
                stream = await Stream.load(namespace.context, name)
                policy = await (catalog.policy(usage.topic, partition) if usage.topic else stream.settings.policy())
                usage.streams.append(await measure(stream, policy))
            usage.unmeasured -= 1
        except MetadataStoreError:
            raise
        except BookKeeperError:
            return  # one damaged stream must not hide the others

    for usage, *_ in work:
        usage.unmeasured += 1
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await gather_bounded(lambda each: add(*each), work, CONCURRENT_STREAMS)
