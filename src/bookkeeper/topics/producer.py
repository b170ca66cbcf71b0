"""Writes to a topic without a broker, choosing partitions as Java's producer does (spec broker §2.6).

A partition's writer is opened by its first record, and closed when a broker asks for the lock. So a producer that waits
for input keeps no Kafka client waiting.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from types import TracebackType
from typing import NamedTuple, Self

from ..client.arguments import Payload, wrong_type
from ..errors import BookKeeperError, IncorrectParameterError, StreamNotFoundError
from ..runtime import TaskScope
from ..runtime.concurrency import gather_bounded
from ..runtime.shielding import shielded
from ..streams.errors import RecordTooLargeError, SchemaError, StreamClosedError
from ..streams.formats.keyed import KeyedRecord, encode_keyed
from ..streams.formats.records import LARGEST_PAYLOAD
from ..streams.formats.summary import BatchSummary
from ..streams.operations import Streams
from ..streams.rows.schema import StreamSchema
from ..streams.stream import Stream
from ..streams.writing.accumulator import fail_future
from ..streams.writing.arguments import HeadersArgument, RecordFields, checked_fields
from ..streams.writing.writer import StreamWriter
from .admission import Admission, Fault, cannot_store_keys
from .catalog import CONCURRENT_STREAMS, Topics
from .consumer import checked_partitions
from .errors import TopicNotFoundError
from .key_hash import partition_of_key
from .partition_writer import writer_policy
from .replicas import min_quorums
from .topic import State, Topic

REFRESH_SECONDS = 5.0
"""A producer notices new partitions and configurations within this time."""

STICKY_BYTES = 16 << 10
"""Records without a key go to one partition until it has this much: Java's default `batch.size`."""


def fields_of(records: Iterable[KeyedRecord | Payload]) -> list[RecordFields]:
    """Validate and copy the records of a batch. Raises `WrongTypeError`."""
    if isinstance(records, bytes | bytearray | memoryview | str | Mapping) or not isinstance(records, Iterable):
        wrong_type("the records", "a list of KeyedRecord or bytes", records)
    return [
        checked_fields(each.value, each.key, each.headers, each.event_ms)
        if isinstance(each, KeyedRecord)
        else checked_fields(each, None, None, None)
        for each in records
    ]


def _summary(records: Sequence[RecordFields], payloads: Sequence[bytes], times: Sequence[int | None]) -> BatchSummary:
    largest = max(map(len, payloads))
    own = [each for each in times if each is not None]
    all_keyed = None not in [key for _, key, _, _ in records]
    return BatchSummary(largest, largest, (min(own), max(own)) if own else None, all_keyed)


def _admit_one(admission: Admission, record: BatchSummary, now: int) -> None:
    if violation := admission.check(record, (now, now)):
        kind = RecordTooLargeError if violation.fault is Fault.SIZE else IncorrectParameterError
        raise kind(violation.message + ", or use a Kafka client" * (record.size > LARGEST_PAYLOAD))


class Produced(NamedTuple):
    """Where a record is stored."""

    partition: int
    offset: int


class _Partition:
    """Appends the batches of concurrent calls together, in the order of the calls. A caller waits for each batch."""

    def __init__(self, stream: Stream, tasks: TaskScope, turns: asyncio.Semaphore, lock_timeout: float | None) -> None:
        self.stream = stream
        self.close_error: BookKeeperError | None = None
        self._tasks, self._turns, self._lock_timeout = tasks, turns, lock_timeout
        self._queue: dict[asyncio.Future[range], list[bytes]] = {}
        self._writer: StreamWriter | None = None
        self._busy = asyncio.Lock()
        self._is_due = False

    def append(self, payloads: list[bytes]) -> asyncio.Future[range]:
        """Return a future of the offsets. Cancelling it withdraws the records, unless they are being written."""
        future: asyncio.Future[range] = asyncio.get_running_loop().create_future()
        self._queue[future] = payloads
        future.add_done_callback(self._queue.pop)
        if not self._is_due:
            self._is_due = True
            self._tasks.spawn(self._send(), name=self.stream.name)
        return future

    def _take(self) -> dict[asyncio.Future[range], list[bytes]]:
        self._is_due = False
        return {future: payloads for future, payloads in self._queue.items() if not future.done()}

    async def _send(self) -> None:
        async with self._busy:
            taken = None
            try:
                writer = self._writer = self._writer or await self._open()
                taken = self._take()
                offsets = (await writer.append_batch([each for some in taken.values() for each in some])).sequence_ids
            except Exception as error:
                for future in self._take() if taken is None else taken:
                    fail_future(future, error)
                await self.release()
                return
            for future, payloads in taken.items():
                if not future.done():
                    future.set_result(offsets[: len(payloads)])
                offsets = offsets[len(payloads) :]

    async def _open(self) -> StreamWriter:
        async with self._turns:
            writer = await self.stream.open_writer(await self.stream.writer_lock(self._lock_timeout), writer_policy)
        self.close_error = None  # this writer has recovered the segment
        self._tasks.spawn(self._release_on_request(writer), name=self.stream.name)
        return writer

    async def _release_on_request(self, writer: StreamWriter) -> None:
        with suppress(BookKeeperError):
            await writer.lock_requested()
        async with self._busy:
            if writer is self._writer:
                await self.release()

    async def renew_writer(self) -> None:
        """Let the next batch open a writer with the partition's current settings."""
        async with self._busy:
            await self.release()

    async def release(self) -> None:
        if self._writer is not None:
            try:
                await self._writer.close()
            except BookKeeperError as error:
                self.close_error = error
            self._writer = None

    async def drain(self) -> None:
        if self._queue:
            await asyncio.wait(self._queue)


class TopicProducer:
    """Writes to a topic without a broker. Returned by `TopicAdmin.open_producer`.

        async with namespace.topics.open_producer("orders") as producer:
            partition, offset = await producer.send(b"paid", key=b"order-1")

    Tasks may share a producer. Their records are written together, and each partition has them in the order of the
    calls. A call that fails or is cancelled may still have stored its records. The producer stays usable.
    """

    def __init__(self, namespace: Streams, topic: Topic, lock_timeout: float | None) -> None:
        self.stored = 0
        """The number of acknowledged records, including those of calls that failed in another partition."""
        self.refused: int | None = None
        """The index of the record for which the latest call was refused."""
        self._context, self._catalog, self._lock_timeout = namespace.context, Topics(namespace), lock_timeout
        self._runtime = namespace.context.runtime
        self._admission, self._refreshed_at = Admission(topic, LARGEST_PAYLOAD), self._runtime.now()
        self._min_quorums = min_quorums(topic) if topic.state is State.READY else None
        self._tasks = TaskScope(self._runtime, f"writing {topic.name}")
        self._partitions: dict[int, _Partition] = {}
        self._formats: dict[int, tuple[bool, StreamSchema | None]] = {}
        self._keyless_bytes = self._runtime.random("topic producer").randrange(topic.partitions) * STICKY_BYTES
        self._accepting, self._turns = asyncio.Lock(), asyncio.Semaphore(CONCURRENT_STREAMS)
        self._closing: asyncio.Task[None] | None = None

    async def send(
        self,
        value: Payload | None,
        *,
        key: Payload | None = None,
        headers: HeadersArgument | None = None,
        timestamp: datetime | int | None = None,
        partition: int | None = None,
    ) -> Produced:
        """Write a record, wait for its acknowledgement, and return its partition and offset.

        - `value`: None with a key is a tombstone.
        - `timestamp`: a datetime or milliseconds since 1970. Default: now, as always with `LogAppendTime`.
        - `partition`: by default the one that Java's producer chooses for the key. Records without a key fill the
          partitions in turn, 16 KiB at a time.

        Raises `IncorrectParameterError`, `RecordTooLargeError` or `SchemaError` if the topic refuses the record,
        and `TopicNotFoundError`: nothing was written. Also raises the errors of `open_writer` and of `append`.
        """
        return (await self._send([checked_fields(value, key, headers, timestamp)], partition))[0]

    async def send_batch(
        self, records: Iterable[KeyedRecord | Payload], *, partition: int | None = None
    ) -> list[Produced]:
        """Write records or plain values, wait until all are acknowledged, and return where each is stored.

        If the topic does not accept one, none is written. After another error of `send`, some may be stored.
        """
        return await self._send(fields_of(records), partition)

    async def _send(self, records: Sequence[RecordFields], partition: int | None) -> list[Produced]:
        if self._closing is not None:
            raise StreamClosedError("the producer is closed")
        async with self._accepting:
            indexes, batches = await self._admit(records, partition)
            futures = {index: self._partitions[index].append(payloads) for index, payloads in batches.items()}
        outcomes = await asyncio.gather(*futures.values(), return_exceptions=True)
        self.stored += sum(len(each) for each in outcomes if isinstance(each, range))
        if any(isinstance(each, StreamNotFoundError) for each in outcomes):
            await self._refresh()  # says so if the topic was deleted
        offsets = {index: iter(future.result()) for index, future in futures.items()}
        return [Produced(index, next(offsets[index])) for index in indexes]

    async def _admit(
        self, records: Sequence[RecordFields], partition: int | None
    ) -> tuple[list[int], dict[int, list[bytes]]]:
        """Return each record's partition, and the payloads of each partition. Only current settings refuse a record."""
        routed, known, self.refused = None, len(self._partitions), None
        if self._runtime.now() < self._refreshed_at + REFRESH_SECONDS:
            with suppress(IncorrectParameterError, RecordTooLargeError, SchemaError, StreamNotFoundError):
                routed = await self._route(records, partition)
        if routed is None:
            await self._refresh()
            routed = await self._route(records, partition)
        if len(self._partitions) > known:  # their streams could belong to a later topic of this name
            await self._refresh()
        return routed

    async def _refresh(self) -> None:
        self.refused, self._refreshed_at, before = None, -math.inf, self._admission.topic
        if (topic := await self._catalog.get(before.name)) is None or before.id not in ("", topic.id):
            raise TopicNotFoundError(f"topic {before.name} was deleted")
        if min_quorums(topic) != self._min_quorums and topic.state is State.READY:
            await gather_bounded(_Partition.renew_writer, [*self._partitions.values()], CONCURRENT_STREAMS)
            self._min_quorums = min_quorums(topic)
        self._admission, self._refreshed_at = Admission(topic, LARGEST_PAYLOAD), self._runtime.now()
        self._formats = {index: each for index, each in self._formats.items() if each[0]}  # others may be converted

    async def _route(
        self, records: Sequence[RecordFields], partition: int | None
    ) -> tuple[list[int], dict[int, list[bytes]]]:
        admission, topic, now = self._admission, self._admission.topic, self._runtime.wall_ms()
        if partition is not None:
            checked_partitions(topic, [partition])
        times = [None if admission.replaces_times else timestamp for _, _, _, timestamp in records]
        payloads = self._encoded(records, times, now)
        are_admitted = not records or admission.check(_summary(records, payloads, times), (now, now)) is None
        indexes: list[int] = []
        batches: dict[int, list[bytes]] = defaultdict(list)
        for (value, key, headers, _), payload, time in zip(records, payloads, times, strict=True):
            self.refused = len(indexes)
            size = len(payload)
            if not are_admitted:  # find the record that is at fault
                _admit_one(admission, _summary([records[self.refused]], [payload], [time]), now)
            index = self._choose(key, size, topic.partitions) if partition is None else partition
            keyed, schema = self._formats.get(index) or await self._load(topic, index)
            if not keyed:
                if value is None or key is not None or headers or time is not None:
                    raise IncorrectParameterError(cannot_store_keys(topic.stream(index)))
                payload = value
            if schema is not None and value is not None and not schema.recognises(value):
                raise SchemaError(
                    f"stream {topic.stream(index)} has typed rows: encode the values with its schema. After a change "
                    "of the schema, open a new producer"
                )
            indexes.append(index)
            batches[index].append(payload)
        self.refused = None
        return indexes, batches

    def _encoded(self, records: Sequence[RecordFields], times: Sequence[int | None], now: int) -> list[bytes]:
        payloads: list[bytes] = []
        for (value, key, headers, _), time in zip(records, times, strict=True):
            self.refused = len(payloads)
            payloads.append(encode_keyed(value, key, headers, now if time is None else time))
        return payloads

    def _choose(self, key: bytes | None, size: int, partitions: int) -> int:
        if key is not None:
            return partition_of_key(key, partitions)
        index = self._keyless_bytes // STICKY_BYTES % partitions
        self._keyless_bytes += min(size, STICKY_BYTES)
        return index

    async def _load(self, topic: Topic, index: int) -> tuple[bool, StreamSchema | None]:
        if index not in self._partitions:
            stream = await Stream.load(self._context, topic.stream(index))
            self._partitions[index] = _Partition(stream, self._tasks, self._turns, self._lock_timeout)
        settings = self._partitions[index].stream.settings
        self._formats[index] = await settings.keyed(), await settings.schema()
        return self._formats[index]

    async def close(self) -> None:
        """Finish the calls in progress, make all records visible, and release the partitions.

        Raises the error of a partition that could not be closed. Its acknowledged records are safe, but the last ones
        may be invisible until it is recovered. If this call is cancelled, closing continues in the background.
        """
        self._closing = self._closing or self._runtime.spawn(self._close(), name="closing a topic producer")
        await shielded(self._closing)
        errors = [each.close_error for each in self._partitions.values() if each.close_error]
        self._partitions.clear()
        if errors:
            raise errors[0]

    async def _close(self) -> None:
        async with self._accepting:
            for partition in self._partitions.values():
                await partition.drain()
            await self._tasks.close()
            await gather_bounded(_Partition.release, self._partitions.values(), CONCURRENT_STREAMS)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
