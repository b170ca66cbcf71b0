"""Records where a topic's partitions ended when it gained more (spec broker §2.4).

Added partitions move keys. A key's records before those ends precede its other ones, whatever their timestamps say.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from ..errors import BKError, StreamMetadataError, StreamStateError
from ..record_format import RecordFormat, Style
from ..runtime.concurrency import gather_bounded
from ..streams.errors import StreamEmptyError
from ..streams.operations import Streams
from ..streams.stream import Stream
from .lists import Keyed, OrderedList
from .topic import Topic

MAX_BYTES = 500_000
READ_SECONDS = 15.0
CONCURRENT_STREAMS = 32


class _Record(NamedTuple):
    growths: list[tuple[str, list[int]]]
    """The topic's id and each partition's next offset, oldest first."""


_FORMAT = RecordFormat(_Record, "growths of topics", Style.COMPACT, StreamMetadataError)


class Growths(OrderedList[_Record]):
    """The growths of a namespace's topics."""

    def __init__(self, namespace: Streams) -> None:
        super().__init__(namespace, "growths", _Record([]))

    def _parse(self, data: bytes) -> _Record:
        return _FORMAT.decode(data, self.path)

    def _rows(self, value: _Record) -> Keyed:
        rows, counts = {}, Counter[str]()
        for topic_id, ends in value.growths:
            counts[key := f"{topic_id}/{len(ends)}"] += 1  # a growth that was interrupted is recorded again
            rows[f"{key}/{counts[key]}"] = ends
        return rows

    def _value(self, rows: Keyed) -> _Record:
        return _Record([(key.partition("/")[0], ends) for key, ends in rows.items()])

    async def of(self, topic: Topic) -> list[list[int]]:
        """Return each partition's next offset at each growth of a topic."""
        return [ends for topic_id, ends in (await self.read()).growths if topic_id == topic.id]

    async def record(self, topic: Topic) -> None:
        """Store the present ends. Raises `StreamStateError` if a partition cannot be read."""
        ends = list(await gather_bounded(self._end, topic.streams, CONCURRENT_STREAMS))

        async def extended(old: _Record) -> _Record:
            new = _Record([*old.growths, (topic.id, ends)])
            while len(_FORMAT.encode(new)) > MAX_BYTES:
                del new.growths[: 1 + len(new.growths) // 10]
            return new

        if any(ends):
            await self.update(extended)

    async def prune(self, topics: Callable[[], Awaitable[Mapping[str, Topic]]]) -> None:
        """Delete the growths of deleted topics. A topic is listed before it grows, so `topics` is read second."""

        async def pruned(old: _Record) -> _Record:
            ids = {each.id for each in (await topics()).values()} if old.growths else set()
            return _Record([each for each in old.growths if each[0] in ids])

        await self.update(pruned)

    async def _end(self, name: str) -> int:
        try:
            async with asyncio.timeout(READ_SECONDS):
                abandoned = (await Stream.load(self._namespace.context, name)).abandoned()
                await abandoned.recover()  # a dead writer's last records would never become visible
                await abandoned.wait_until_visible()
                return (await self._namespace.last(name)).sequence_id + 1
        except StreamEmptyError:
            return 0
        except (BKError, TimeoutError) as error:
            raise StreamStateError(
                f"no partition is added while the end of {name} cannot be read ({str(error) or 'timed out'}), because "
                "tables could then apply a moved key's records in the wrong order: start its bookies, and try again"
            ) from error
