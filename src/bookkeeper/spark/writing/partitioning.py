"""Splits the rows that go to a topic among its partitions (spec streams §17.6).

A key selects the partition that Java's producer would. A row without a key is placed by a checksum of its value, not
at random, because a replayed batch is recognised by the rows of each stream.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import google_crc32c
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ... import Namespace
from ...streams.formats import buffers
from ...streams.rows.arrow import encode_rows
from ...topics.catalog import Topics
from ...topics.errors import TopicExistsError, TopicNotFoundError
from ...topics.topic import Origin, Topic, check_topic_name
from ...topics.topic import State as TopicState
from ..errors import OptionError
from .record_fields import Column, Fields

_SEED, _MULTIPLIER = np.uint32(0x9747B28C), np.uint32(0x5BD1E995)


def murmur2(keys: pa.Array) -> npt.NDArray[np.uint32]:
    """Return Kafka's hash of each key in a binary array."""
    bounds = buffers.bounds_of(keys)
    order = np.argsort(-np.diff(bounds), kind="stable")  # longest first, so each round covers a prefix
    starts, lengths = bounds[:-1][order] - bounds[0], np.diff(bounds)[order]
    data = np.concatenate([buffers.data_of(keys)[bounds[0] : bounds[-1]], np.zeros(4, np.uint8)])
    hashes = _SEED ^ lengths.astype(np.uint32)
    offsets = np.arange(0, lengths.max(initial=0) - 3, 4)
    for offset, count in zip(offsets, np.searchsorted(-lengths, -offsets - 4, side="right"), strict=True):
        word = buffers.gather(data, starts[:count] + offset, "<u4") * _MULTIPLIER
        hashes[:count] = hashes[:count] * _MULTIPLIER ^ (word ^ word >> 24) * _MULTIPLIER
    rest = lengths % 4
    tail = buffers.gather(data, starts + lengths - rest, "<u4") & ((1 << 8 * rest) - 1).astype(np.uint32)
    hashes = np.where(rest > 0, (hashes ^ tail) * _MULTIPLIER, hashes)
    hashes = (hashes ^ hashes >> 13) * _MULTIPLIER
    result = np.empty_like(hashes)
    result[order] = hashes ^ hashes >> 15
    return result


def partitions_of(fields: Fields, topic: Topic) -> buffers.Int64s:
    """Return each row's partition. Raises `OptionError` if a row names one that the topic does not have."""
    chosen = np.full(len(fields.values), -1, np.int64)
    if fields.keys is not None:
        keys = fields.keys.array
        chosen = np.where(buffers.validity(keys), (murmur2(keys) & 0x7FFFFFFF) % topic.partitions, chosen)
    if isinstance(fields.partitions, Column):
        given, numbers = buffers.validity(fields.partitions.array), buffers.unwrap(fields.partitions.array, np.int64)
        if len(wrong := numbers[given & ((numbers < 0) | (numbers >= topic.partitions))]):
            raise OptionError(
                f"topic {topic.name} has the partitions 0 to {topic.partitions - 1}, but a row names {wrong[0]}; "
                "correct the column partition, or drop it to choose by key"
            )
        chosen = np.where(given, numbers, chosen)
    if len(keyless := np.flatnonzero(chosen < 0)):
        values = fields.values.array.take(keyless)
        if fields.row is not None:
            values = encode_rows(pa.RecordBatch.from_struct_array(values), fields.row)
        chosen[keyless] = [google_crc32c.value(value or b"") % topic.partitions for value in values.to_pylist()]
    return chosen


def _refuse_partitions(stream: str, fields: Fields) -> None:
    if isinstance(fields.partitions, Column) and fields.partitions.array.null_count < len(fields.partitions):
        raise OptionError(
            f"stream {stream} is no topic, so the column partition would be lost: drop it, write to a topic, or set "
            "rowMode=typed to store it"
        )


async def listed_topic(namespace: Namespace, name: str) -> Topic | None:
    """Return the Kafka topic with this name, or None if there is none or a stream of that name takes precedence. A
    stream that has gained partitions counts as a topic."""
    topics = Topics(namespace)
    if (topic := (await topics.stored()).get(name)) is None:
        return None
    if topic.origin is not Origin.STREAM:
        return None if await namespace.exists(name) else topic
    if topic.partitions > 1:
        topic = await topics.get(name)  # unlike the list, it notices that the stream was deleted or replaced
    return topic if topic is not None and topic.grown else None


async def topic_named(namespace: Namespace, name: str) -> Topic | None:
    """Like `listed_topic`, but also find partition streams that no broker has adopted yet."""
    return await (listed_topic(namespace, name) if await namespace.exists(name) else Topics(namespace).get(name))


class Partitioner:
    """Routes a task's rows to Kafka topic partitions. With `only_topics`, every target name is taken as a topic."""

    def __init__(self, namespace: Namespace, *, only_topics: bool, create: bool) -> None:
        self._namespace = namespace
        self._only_topics = only_topics
        self._create = create
        self._targets: dict[str, Topic | None] = {}
        self.partitions: dict[str, str] = {}
        """The topic of each partition's stream, for the target topics. The sink never creates such a stream alone."""

    async def split(self, rows: list[tuple[str, Fields]]) -> list[tuple[str, Fields]]:
        """Split each topic's rows among its partitions' streams, in order. Raises `TopicError` and `OptionError`."""
        result = []
        for name, fields in rows:
            topic = await self._topic(name) if fields.values else None
            if topic is None:
                _refuse_partitions(name, fields)
                result.append((name, fields))
                continue
            chosen = partitions_of(fields, topic)
            order = np.argsort(chosen, kind="stable")
            runs = np.split(order, np.flatnonzero(np.diff(chosen[order])) + 1)
            for run in runs:
                stream = topic.stream(int(chosen[run[0]]))
                result.append((stream, replace(fields.take(run.tolist()), topic=topic)))
        return result

    async def _topic(self, name: str) -> Topic | None:
        if name not in self._targets:
            self._targets[name] = topic = await self._look_up(name)
            if topic is not None and (topic.origin is not Origin.STREAM or topic.grown):
                self.partitions |= dict.fromkeys(topic.streams, name)
        return self._targets[name]

    async def _look_up(self, name: str) -> Topic | None:
        topics, listed = Topics(self._namespace), await listed_topic(self._namespace, name)
        if listed is None and not self._only_topics:
            return None
        check_topic_name(name)
        if listed is not None and listed.state is TopicState.DELETING:
            raise TopicNotFoundError(f"topic {name} is being deleted")
        topic = await topics.get(name)
        if topic is None and self._create and self._only_topics:
            with suppress(TopicExistsError):  # another task was faster
                await topics.create(name)
        if topic is None:
            await topics.finish(name)
            topic = await topics.get(name)
        if topic is None and self._only_topics:
            raise TopicNotFoundError(f"there is no topic {name}; create it with `bookkeeper topic create {name}`")
        return topic
