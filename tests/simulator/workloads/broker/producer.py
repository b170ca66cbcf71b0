"""An idempotent producer for one partition that follows the rules of librdkafka or of Java's client.

| Event                  | librdkafka                            | Java                                              |
|------------------------|---------------------------------------|---------------------------------------------------|
| A retriable error      | Resends all, once none is in flight   | Resends a batch only while it is the oldest       |
| A later batch succeeds | Reports the earlier ones as delivered | Keeps retrying the earlier ones                   |
| The leader changes     | Waits until none is in flight         | Sends new batches there at once                   |
| A gap, at the oldest   | Fails for good                        | Starts a new epoch                                |
| A gap, at a later one  | Starts a new epoch, in all partitions | Retries                                           |
| A batch expires        | Starts a new epoch                    | Sends no new batch until the others are resolved  |

Both ignore a leader with a lower epoch than the one that they know.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message

from ...checkers.history import Violation
from .client import (
    RETRIABLE,
    Address,
    Connection,
    KafkaClient,
    KafkaRecord,
    encode_batch,
    produce_request,
    produce_result,
)

MAX_IN_FLIGHT = 5
RETRIED = RETRIABLE | {Code.UNKNOWN_TOPIC_OR_PARTITION, Code.CORRUPT_MESSAGE}


class SequenceGap(Violation):
    """A broker reported a gap that the producer did not cause. A real one would fail, or repeat records."""


@dataclass(eq=False)
class ProducerBatch:
    records: list[KafkaRecord]
    sequence: int
    attempts: int = 0


class SimulatedProducer:
    """Calls `on_delivery` with the values of each batch that it reports as delivered, and their offset or -1."""

    def __init__(
        self,
        client: KafkaClient,
        rng: random.Random,
        producer_id: int,
        target: tuple[str, int],
        on_delivery: Callable[[list[bytes], int], None],
    ) -> None:
        self.java = rng.random() < 0.4
        self.pending: list[ProducerBatch] = []
        self.renumbered: set[bytes | None] = set()
        """The values that were sent in two epochs because an earlier batch expired. They may be stored twice."""
        self.leaders: set[tuple[int, int]] = set()
        """Each pair of a leader epoch and a leader that a broker has announced."""
        self._client, self._rng, self._id, self._target, self._on_delivery = (
            client,
            rng,
            producer_id,
            target,
            on_delivery,
        )
        self._epoch = self._sequence = 0
        self._unresolved = False
        self._leader: Address | None = None
        self._leader_epoch = -1

    @property
    def room(self) -> int:
        """The number of batches that can be added."""
        return 0 if self._unresolved else MAX_IN_FLIGHT - len(self.pending)

    def add(self, records: list[KafkaRecord]) -> None:
        self.pending.append(ProducerBatch(records, self._sequence))
        self._sequence += len(records)

    def expire(self) -> None:
        """Give up on the oldest batch, as after the delivery timeout."""
        del self.pending[0]
        self._unresolved = True
        if not (self.java and self.pending):
            self._start_epoch()

    def _start_epoch(self) -> None:
        self._epoch, self._sequence, self._unresolved = self._epoch + 1, 0, False
        for batch in self.pending:
            self.renumbered.update(each.value for each in batch.records if batch.attempts)
            batch.sequence = self._sequence
            self._sequence += len(batch.records)

    async def _refresh(self) -> None:
        name, index = self._target
        with suppress(OSError):
            found = await self._client.call(None, "Metadata", topics=[{"name": name}], allow_auto_topic_creation=False)
            brokers = {each["node_id"]: (each["host"], each["port"]) for each in found["brokers"]}
            for each in found["topics"][0]["partitions"][index : index + 1]:
                leader, epoch = each["leader_id"], each["leader_epoch"]
                if leader >= 0:
                    self.leaders.add((epoch, leader))
                if not 0 <= epoch < self._leader_epoch:
                    self._leader, self._leader_epoch = brokers.get(leader), epoch

    async def send(self, on_request: Callable[[], None] = lambda: None) -> bool:
        """Send the batches that the rules allow, and return whether all succeeded. Raises `Violation`."""
        window = self.pending[:1] if self.java and any(each.attempts for each in self.pending[1:]) else self.pending[:]
        in_flight: list[asyncio.Future[Message]] = []
        connection: Connection | None = None
        if self._leader is None:
            await self._refresh()
        try:
            for batch in window:
                if in_flight and self._rng.random() < 0.3:  # the network delays this request, and earlier responses
                    await asyncio.sleep(self._rng.uniform(0, 1))
                    if self.java:
                        await self._refresh()
                if any(each.done() and each.exception() for each in in_flight) or self._leader is None:
                    break
                former, connection = connection, await self._client.connect(self._leader)
                if not self.java and former not in (None, connection):
                    break  # it handles a connection's responses before it learns that the connection has ended
                data = encode_batch(batch.records, (self._id, self._epoch, batch.sequence))
                in_flight.append(connection.send("Produce", **produce_request(*self._target, data)))
                batch.attempts += 1
                on_request()
            epoch = self._epoch
            for batch, response in zip(window, in_flight, strict=False):
                result = produce_result(await asyncio.wait_for(response, self._client.timeout))
                if self._epoch == epoch:
                    self._handle(batch, result)
        except OSError:
            self._client.reset()
        if failed := any(each in self.pending for each in window):
            await self._refresh()
        return not failed

    def _handle(self, batch: ProducerBatch, result: Message) -> None:
        code, position = Code(result["error_code"]), self.pending.index(batch)
        if code in (Code.NONE, Code.DUPLICATE_SEQUENCE_NUMBER):
            for each in [batch] if self.java else self.pending[: position + 1]:
                self.pending.remove(each)
                offset = result["base_offset"] if each is batch else -1
                self._on_delivery([record.value or b"" for record in each.records], offset)
            self._unresolved = False
        elif code is not Code.OUT_OF_ORDER_SEQUENCE_NUMBER:
            if code not in RETRIED:
                raise Violation(f"a batch failed with {code.name}: {result}")
        elif self._unresolved and not position:
            self._start_epoch()
        elif not (self.java and position):
            raise SequenceGap(f"batch {position} in flight failed with {code.name}: {result['error_message']}")
