"""Writes to a topic without a broker, choosing partitions as Java's producer does (spec broker §2.6).

A partition's writer is opened by its first record, and closed when a broker asks for the lock. So a producer that waits
for input keeps no Kafka client waiting.
"""

from __future__ import annotations

import asyncio
import struct
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from ...errors import BookKeeperError, IncorrectParameterError
from ...metadata.walking import gather_bounded
from ...runtime import TaskScope
from ..formats.keyed import KeyedRecord, encode_keyed
from ..formats.records import LARGEST_PAYLOAD
from ..operations import Streams
from ..stream import Stream
from ..writing.writer import StreamWriter
from .catalog import CONCURRENT_STREAMS, LOCK_SECONDS, Topics
from .configs import number
from .consumer import checked_partitions
from .errors import TopicNotFoundError
from .partition_writer import writer_policy
from .topic import Topic

STICKY_BYTES = 16 << 10
"""Records without a key go to one partition until it has this much: Java's default `batch.size`."""

_MULTIPLIER, _MASK = 0x5BD1E995, 0xFFFFFFFF


def partition_of_key(key: bytes, partitions: int) -> int:
    """Return the partition that Java's producer chooses, by the key's MurmurHash2."""
    whole, value = len(key) & ~3, 0x9747B28C ^ len(key)
    for (word,) in struct.iter_unpack("<I", key[:whole]):
        word = word * _MULTIPLIER & _MASK
        value = (value * _MULTIPLIER ^ (word ^ word >> 24) * _MULTIPLIER) & _MASK
    if whole < len(key):
        value = (value ^ int.from_bytes(key[whole:], "little")) * _MULTIPLIER & _MASK
    value = (value ^ value >> 13) * _MULTIPLIER & _MASK
    return ((value ^ value >> 15) & 0x7FFFFFFF) % partitions


class _Partition:
    def __init__(self, stream: Stream, keyed: bool, tasks: TaskScope) -> None:
        self.keyed = keyed
        self._stream, self._tasks = stream, tasks
        self._writer: StreamWriter | None = None
        self._busy = asyncio.Lock()

    async def append(self, payloads: Sequence[bytes]) -> None:
        async with self._busy:
            if self._writer is None:
                self._writer = await self._stream.open_writer(await self._stream.lock(LOCK_SECONDS), writer_policy)
                self._tasks.spawn(self._release_on_request(self._writer), name=self._stream.name)
            await self._writer.append_batch(payloads)

    async def _release_on_request(self, writer: StreamWriter) -> None:
        with suppress(BookKeeperError):
            await writer.lock_requested()
        await self.close()

    async def close(self) -> None:
        async with self._busy:
            if self._writer is not None:
                with suppress(BookKeeperError):  # `append` has reported on every record
                    await self._writer.close()
                self._writer = None


class TopicProducer:
    """Writes batches of records: call `refresh`, `add` for each record, and then `flush`."""

    def __init__(self, namespace: Streams, topic: Topic, partition: int | None = None) -> None:
        """With `partition`, all records go to that one. Raises `IncorrectParameterError`."""
        checked_partitions(topic, None if partition is None else [partition])
        self.stored = 0
        """The number of acknowledged records."""
        self._context, self._catalog, self._topic, self._fixed = namespace.context, Topics(namespace), topic, partition
        self._tasks = TaskScope(self._context.runtime, f"writing {topic.name}")
        self._partitions: dict[int, _Partition] = {}
        self._queued: dict[int, list[bytes]] = defaultdict(list)
        self._keyless_bytes = self._context.runtime.random("topic producer").randrange(topic.partitions) * STICKY_BYTES

    async def refresh(self) -> None:
        """Take over new partitions and configurations. Raises `TopicNotFoundError`."""
        if (topic := await self._catalog.get(self._topic.name)) is None or self._topic.id not in ("", topic.id):
            raise TopicNotFoundError(f"topic {self._topic.name} was deleted")
        self._topic = topic

    async def add(self, record: KeyedRecord) -> None:
        """Queue a record with the current time. Raises `IncorrectParameterError` if the topic does not accept it."""
        topic, index = self._topic, self._fixed
        if record.key is None and topic.compacts:
            raise IncorrectParameterError(f"topic {topic.name} is compacted: give every record a key")
        payload = encode_keyed(record.value, record.key, record.headers, self._context.runtime.wall_ms())
        if len(payload) > (limit := min(number(topic.configs, "max.message.bytes"), LARGEST_PAYLOAD)):
            remedy = "raise max.message.bytes" if limit < LARGEST_PAYLOAD else "use a Kafka client"
            raise IncorrectParameterError(f"the record exceeds {limit:,} bytes: split it, or {remedy}")
        if index is None and record.key is not None:
            index = partition_of_key(record.key, topic.partitions)
        elif index is None:
            index = self._keyless_bytes // STICKY_BYTES % topic.partitions
            self._keyless_bytes += min(len(payload), STICKY_BYTES)
        if index not in self._partitions:
            stream = await Stream.load(self._context, topic.stream(index))
            self._partitions[index] = _Partition(stream, await stream.settings.keyed(), self._tasks)
        if not self._partitions[index].keyed:
            if record.value is None or record.key is not None or record.headers:
                raise IncorrectParameterError(
                    f"stream {topic.stream(index)} cannot store keys, headers or null values; convert it with "
                    f"`bookkeeper stream policy {topic.stream(index)} --codec kv1`"
                )
            payload = record.value
        self._queued[index].append(payload)

    async def flush(self) -> None:
        """Store the queued records. If a partition fails, the others finish before its error is raised."""
        queued, self._queued = self._queued, defaultdict(list)
        errors: list[BookKeeperError] = []

        async def send(index: int) -> None:
            try:
                await self._partitions[index].append(queued[index])
                self.stored += len(queued[index])
            except BookKeeperError as error:
                errors.append(error)

        await gather_bounded(send, queued, CONCURRENT_STREAMS)
        if errors:
            raise errors[0]

    async def close(self) -> None:
        await self._tasks.close()
        await gather_bounded(_Partition.close, self._partitions.values(), CONCURRENT_STREAMS)
