"""Kafka's Produce API."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import closing
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from ...topics.acls import Operation, ResourceType
from ..access.authorizer import TOPIC
from ..disk_space import DiskSpace
from ..encoding import wire
from ..encoding.batches import STEP_BYTES, Decompressor, check_batch, unpack_batch, validate_in_steps
from ..encoding.produced import ProducedBatch
from ..errors import CloseConnection, Code, KafkaError
from ..memory import Pool
from ..network.messages import Message, Request
from ..network.pacing import ELEMENTS_PER_ITERATION, take_turn
from ..network.service import Reply, Work
from ..partitions.partition import Partition
from ..partitions.registry import Partitions
from ..partitions.shared import Shared
from ..stats import Traffic
from .redirects import Redirects
from .retries import RETRIABLE, Attempt, ExpectedRetries

WORK_PER_ITERATION = 4 << 20
BATCH_WORK, RECORD_WORK = 8192, 64
"""Work is counted in bytes. After `WORK_PER_ITERATION`, it yields to the event loop."""

FIRST_VERSION_WITH_STORAGE_ERROR = 4

_WRITE = Operation.WRITE

_UNWRITABLE = RETRIABLE | {Code.POLICY_VIOLATION}
"""The errors of an append that are the partition's fault, not the batch's. The last is that of a sealed stream."""


class _Pause(Enum):
    """A point in a request at which other work should run first."""

    BETWEEN_BATCHES = auto()
    WITHIN_BATCH = auto()


class _Unpacked(NamedTuple):
    """The outcome of decompressing a batch and validating its records."""

    decompressed_size: int
    error: KafkaError | None


_NOT_UNPACKED = _Unpacked(0, None)


class _Produce:
    """A Produce request in flight. It responds once every partition has a result."""

    __slots__ = ("access", "body", "failure", "outstanding", "reply", "request", "response", "size", "topics")

    def __init__(self, request: Request[wire.ProduceRequest], reply: Reply) -> None:
        self.request = request
        self.body = request.body
        self.access = request.access
        self.reply = reply
        self.topics: list[Message] = []
        self.response: Message = {"responses": self.topics}
        self.outstanding = 1
        self.size = 0
        self.failure: KafkaError | None = None

    def finish_one(self) -> None:
        self.outstanding -= 1
        if self.outstanding:
            return
        if self.body["acks"]:
            self.reply(self.response)
        elif self.failure is None:
            self.reply(None)
        else:  # the only way to tell a producer that expects no response
            self.reply(CloseConnection(f"a request with acks=0 failed: {self.failure.error_code.name} {self.failure}"))


class ProducerApis:
    """The handler for Produce. Regardless of `acks`, a batch is synced on an ack quorum of bookies."""

    def __init__(self, shared: Shared, partitions: Partitions, pool: Pool, traffic: Traffic, disks: DiskSpace) -> None:
        self._disks = disks
        self._max_bytes = shared.config.socket_request_max_bytes
        self._partitions = partitions
        self._pool = pool
        self._traffic = traffic
        self._wall_ms = shared.runtime.wall_ms
        self._agreed_time = shared.namespace.context.ledgers.clock.cached_range
        self._decompressor = Decompressor(shared.config.decompressed_max_bytes)
        self._retries = ExpectedRetries(shared.runtime.now)
        self._redirects = Redirects(shared.runtime, shared.cluster)
        self._must_yield = shared.scheduler.must_yield
        self._work = 0

    def produce(self, request: Request[wire.ProduceRequest], reply: Reply) -> Work | None:
        """Handle Produce. If the request is large, return an async function that processes the rest of it, which the
        caller must await before starting the connection's next request."""
        steps = self._steps(_Produce(request, reply))
        pause = next(steps, None)
        return None if pause is None else partial(self._finish_steps, pause, steps)

    async def _finish_steps(self, first_pause: _Pause, steps: Generator[_Pause, None, None]) -> None:
        with closing(steps):  # after a cancellation, this frees the memory of a batch that has begun
            await self._until_next_step(first_pause)
            for pause in steps:
                await asyncio.sleep(0)
                await self._until_next_step(pause)

    async def _until_next_step(self, pause: _Pause) -> None:
        if pause is _Pause.BETWEEN_BATCHES:  # a batch that has begun holds memory, and might wait for itself
            await self._pool.until_free(may_use_reserve=True)
        await take_turn()

    def _steps(self, produce: _Produce) -> Generator[_Pause, None, None]:
        """Queue the request's batches. Yield wherever other work should run first."""
        for number, topic in enumerate(produce.body["topic_data"], 1):
            if not number % ELEMENTS_PER_ITERATION:
                yield _Pause.BETWEEN_BATCHES
            results: list[Message] = []
            produce.topics.append({"name": topic["name"], "partition_responses": results})
            for data in topic["partition_data"]:
                has_begun = produce.size > 0
                if self._work >= WORK_PER_ITERATION or (has_begun and self._must_yield()):
                    self._work = 0
                    yield _Pause.BETWEEN_BATCHES
                batch = ProducedBatch(data["records"] or b"")
                received_size = batch.size
                unpacked = _NOT_UNPACKED
                may_be_large = batch.codec or received_size > STEP_BYTES
                if may_be_large:
                    unpacked = yield from self._unpack(produce, topic["name"], data["index"], batch)
                results.append(self._queue(produce, topic["name"], data["index"], batch, unpacked.error))
                size = received_size + unpacked.decompressed_size
                produce.size += size
                self._work += size + BATCH_WORK
        produce.finish_one()

    def _unpack(
        self, produce: _Produce, name: str, index: int, batch: ProducedBatch
    ) -> Generator[_Pause, None, _Unpacked]:
        """Decompress a batch and validate its records, with a pause whenever the client's slice is used up.

        This decides nothing: the partition or the permissions may change in a pause, so `_queue` checks them again.
        """
        output_before = self._decompressor.output_bytes
        try:
            produce.access.check(_WRITE, TOPIC, name)
            partition = self._partitions.get(name, index)
            self._check(produce)
            unpack_batch(batch, partition.admission, self._decompressor)
        except KafkaError as error:
            return _Unpacked(self._decompressor.output_bytes - output_before, error)
        decompressed_size = self._decompressor.output_bytes - output_before

        self._pool.take(batch.size)  # many connections may pause with such a batch
        try:
            for _ in validate_in_steps(batch):
                if self._must_yield():
                    yield _Pause.WITHIN_BATCH
        except KafkaError as error:
            return _Unpacked(decompressed_size, error)
        finally:
            self._pool.release(batch.size)
        return _Unpacked(decompressed_size, None)

    def _queue(
        self, produce: _Produce, name: str, index: int, batch: ProducedBatch, unpacking_error: KafkaError | None
    ) -> Message:
        """Validate and enqueue a batch. Return its partition response, which is filled in when the append completes."""
        result = {"index": index, "base_offset": -1}
        request = produce.request
        key = name, index, batch.producer_id, batch.producer_epoch
        attempt = self._retries.arrived(key, batch.sequence, request.connected_at)
        try:
            produce.access.check(_WRITE, TOPIC, name)
            partition = self._partitions.get(name, index)
            self._check(produce)
            self._check_space(produce, partition, len(batch.data))
            if unpacking_error is not None:
                raise unpacking_error
            check_batch(batch, partition.admission, self._wall_ms(), self._agreed_time, self._decompressor)
            if batch.transactional_id is not None:
                batch.transactional_id = _transactional_id(produce)
        except KafkaError as error:
            self._fail(produce, result, attempt, error)
            return result
        self._work += RECORD_WORK * batch.record_count
        produce.outstanding += 1
        self._pool.take(batch.size)
        batch.is_oldest = attempt.is_oldest
        partition.writes.started()
        self._partitions.append(partition, batch, partial(self._appended, produce, result, partition, batch, attempt))
        return result

    def _fail(self, produce: _Produce, result: Message, attempt: Attempt, error: KafkaError) -> None:
        produce.failure = error = self._retries.failed(attempt, error)
        self._traffic.failed("Produce", error)
        result |= error.fields()
        self._redirects.add(produce.request, produce.response, result, *attempt.key[:2])

    def _check(self, produce: _Produce) -> None:
        if produce.request.outdated:
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER, "a broker has failed: refresh the metadata")
        if produce.body["acks"] not in (-1, 0, 1):
            raise KafkaError(Code.INVALID_REQUIRED_ACKS)
        if produce.size > self._max_bytes:
            message = f"the request exceeds {self._max_bytes} bytes when it is decompressed (socket.request.max.bytes)"
            raise KafkaError(Code.MESSAGE_TOO_LARGE, message)

    def _check_space(self, produce: _Produce, partition: Partition, size: int) -> None:
        reason = self._disks.refusal(partition.topic.name, size)
        if reason is None:
            return
        knows_storage_error = produce.request.version >= FIRST_VERSION_WITH_STORAGE_ERROR
        error = KafkaError(Code.KAFKA_STORAGE_ERROR if knows_storage_error else Code.NOT_ENOUGH_REPLICAS, reason)
        partition.writes.started()
        partition.writes.ended(error)  # so that `doctor` reports it if it lasts
        raise error

    def _appended(
        self,
        produce: _Produce,
        result: Message,
        partition: Partition,
        batch: ProducedBatch,
        attempt: Attempt,
        outcome: int | KafkaError,
    ) -> None:
        self._pool.release(batch.size)
        result["log_start_offset"] = partition.log.start
        if isinstance(outcome, KafkaError):
            partition.writes.ended(outcome if outcome.error_code in _UNWRITABLE else None)
            self._fail(produce, result, attempt, outcome)
        else:
            partition.writes.ended()
            self._retries.stored(attempt)
            result["base_offset"] = outcome
            result["log_append_time_ms"] = batch.reported_time
            self._traffic.produced(partition.topic.name, batch.record_count, len(batch.data))
        produce.finish_one()


def _transactional_id(produce: _Produce) -> str:
    if (name := produce.body["transactional_id"]) is None:
        raise KafkaError(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "a transactional batch needs a transactional id")
    produce.access.check(_WRITE, ResourceType.TRANSACTIONAL_ID, name)
    return name
