"""Converts a query's positions in topics to Kafka's offsets, for its progress report (spec streams §17.4).

Python sources cannot report metrics, so the numbers are part of the offsets' JSON. The query never depends on them.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from ...errors import BookKeeperError
from ...runtime.concurrency import gather_bounded
from ...streams.catalog.offloads import Offloaded
from ...streams.dlsn import DLSN
from ...streams.reading.seek import RangePlanner
from ..planning import AT_ONCE
from .offsets import Offset, Positions
from .subscription import topic_partition

log = logging.getLogger(__name__)

_Place = tuple[str, DLSN, int | None]
"""A stream, a position in it, and the ledger id by which the position differs from one in a recreated stream."""


class KafkaOffsets:
    """Looks up the offsets of a batch's end and of the partitions' ends. An idle partition is looked up only once."""

    def __init__(self) -> None:
        self._known: dict[_Place, int] = {}

    async def reported(
        self, streams: Mapping[str, RangePlanner], end: Offset, latest: Offset
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the JSON of a batch's end and of the latest offset, with Kafka's offsets and the lag between them."""
        known, self._known = self._known, {}
        reached = await self._look_up(streams, end.positions, known)
        available = await self._look_up(streams, latest.positions, known | self._known)
        lag = {name: max(available[name] - reached[name], 0) for name in available.keys() & reached.keys()}
        return _extended(end, offsets=reached), _extended(latest, offsets=available, lag=lag)

    async def _look_up(
        self,
        streams: Mapping[str, RangePlanner],
        positions: Positions,
        known: Mapping[_Place, int],
    ) -> dict[str, int]:
        found: dict[str, int] = {}

        async def look_up(name: str) -> None:
            position = positions[name]
            key = (name, position, position.tag)
            offset = known[key] if key in known else await sequence_id_at(name, streams[name], position)
            if offset is not None:
                self._known[key] = offset
                found[name] = offset

        await gather_bounded(look_up, positions.keys() & streams.keys(), AT_ONCE)
        return found


async def sequence_id_at(name: str, stream: RangePlanner, position: DLSN) -> int | None:
    """Return the sequence id, or Kafka offset, of the record at a position. Reads at most one entry.

    Returns None if that entry is unreadable, or in an offloaded file, for which the driver may lack the credentials.
    """
    extents = stream.layout.extents
    begun = [extent for extent in extents if DLSN(extent.segment.number, 0, 0) < position]
    if not begun:
        return max(extents[0].segment.sequence_id, 0) if extents else 0
    segment = begun[-1].segment
    if segment.sequence_id < 0:
        return None
    if isinstance(begun[-1].source, Offloaded) and position.segment <= segment.last_number:
        return None
    try:
        return segment.sequence_id + await stream.history.cursor(segment).records_before(position)
    except BookKeeperError as error:
        log.info("%s: cannot find the offset of position %s: %s", name, position, error)
        return None


def _extended(offset: Offset, **numbers: Mapping[str, int]) -> dict[str, Any]:
    """Return an offset's JSON with further keys, each in Kafka's form `{topic: {partition: number}}`."""
    made = offset.to_json()
    for key, by_stream in numbers.items():
        topics: dict[str, dict[str, int]] = {}
        for name, number in by_stream.items():
            topic, partition = topic_partition(name)
            topics.setdefault(topic, {})[str(partition)] = number
        made[key] = {topic: dict(sorted(topics[topic].items())) for topic in sorted(topics)}
    return dict(sorted(made.items()))
