"""Checks the records that exceed a stream's limit against the limits of their topic (spec streams §17.6).

The sink accepts what a broker would accept from a producer, whose `max.message.bytes` applies after compression.
"""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa

from ... import Namespace, RecordTooLargeError
from ...streams.formats.records import LARGEST_PAYLOAD
from ...streams.topics.configs import largest_record, number
from ...streams.topics.members import lowest_level
from ...streams.topics.topic import Topic
from .bodies import lengths_of
from .record_fields import Column


async def allows_large(namespace: Namespace, topic: Topic | None, payloads: Sequence[bytes]) -> bool:
    """Return whether the payloads go to a topic, and some are too large for a plain stream. Raises
    `RecordTooLargeError` if one is too large for the topic."""
    if topic is None:
        return False
    largest = lengths_of(payloads.array).max() if isinstance(payloads, Column) else max(map(len, payloads))
    if largest <= LARGEST_PAYLOAD:
        return False
    frame = namespace.client.context.config.nettyMaxFrameSizeBytes
    if largest > (limit := largest_record(frame, await lowest_level(namespace))):
        raise RecordTooLargeError(
            f"topic {topic.name}: a record has {largest} bytes, and the brokers' limit is {limit}; split it"
        )
    limit = number(topic.configs, "max.message.bytes")
    for payload in payloads:
        if len(payload) > max(limit, LARGEST_PAYLOAD) and len(pa.compress(payload, "zstd")) > limit:
            raise RecordTooLargeError(
                f"topic {topic.name}: a record of {len(payload)} bytes exceeds max.message.bytes={limit}, even if "
                f"compressed; raise that with `bookkeeper topic alter {topic.name} --config max.message.bytes=...`"
            )
    return True
