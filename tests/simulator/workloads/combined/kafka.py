"""Brokers, an idempotent producer and a consumer group as programs of the combined workload."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message
from bookkeeper.client.client import BookKeeper

from ...checkers.history import Violation
from ...checkers.records import RecordChecker, Stream
from ..broker.brokers import PORT, SETTINGS
from ..broker.client import RETRIABLE, KafkaClient, KafkaRecord
from ..broker.producer import SimulatedProducer
from ..broker.requests import GROUP, REJOIN, RequestFailed, checked, join_group
from ..ledgers.clients import Program
from ..ledgers.programs import Programs
from ..simulation import Simulation
from ..streams.base import namespace_of
from .streams import PARTITION, TOPIC

REQUEST_SECONDS = 4.0
ATTEMPTS = 8
EARLIEST = -2

TOLERATED = RETRIABLE | REJOIN | {Code.UNKNOWN_TOPIC_OR_PARTITION}
PRODUCER_FORGOTTEN = {Code.OUT_OF_ORDER_SEQUENCE_NUMBER}
"""Possible after the topic was deleted, or all its records have expired."""


class KafkaPrograms:
    """Serves and uses one topic with one partition."""

    def __init__(self, sim: Simulation, programs: Programs, checker: RecordChecker) -> None:
        self._sim, self._programs, self._checker = sim, programs, checker
        self._addresses = [(f"k{number + 1}", PORT) for number in range(programs.configuration.programs["brokers"])]
        self.table: dict[str, tuple[str, Program]] = {
            "brokers": ("k", self.serve),
            "producers": ("kp", self.produce),
            "consumers": ("kc", self.consume),
        }

    async def start_broker(self, bk: BookKeeper, rng: random.Random) -> Broker:
        """Start a broker with random settings on the client's machine."""
        runtime = bk.context.runtime
        settings = {
            **SETTINGS,
            "listeners": f"PLAINTEXT://{runtime.hostname()}:{PORT}",
            "allowUnauthenticatedAccess": True,
            "log.retention.check.interval.ms": 2000,
            "tail.cache.bytes": rng.choice((0, 1 << 20)),
            "log.cleaner.backoff.ms": 1000,
            "log.cleaner.dedupe.buffer.size": runtime.random("cleaner memory").choice((1000, 1 << 20)),
            "queued.max.response.bytes": runtime.random("response memory").choice((4096, 1_100_000, 64 << 20)),
        }
        broker = Broker(namespace_of(self._sim, bk), BrokerConfiguration.from_mapping(settings))
        await broker.start()
        return broker

    async def serve(self, bk: BookKeeper, rng: random.Random) -> None:
        """Run a broker for a random time, and stop it cleanly."""
        runtime, broker = bk.context.runtime, await self.start_broker(bk, rng)
        end = runtime.now() + rng.choice((4.0, 60.0))
        while not self._programs.stopped and runtime.now() < end:
            await asyncio.sleep(0.5)
        await broker.stop()

    @contextmanager
    def client(self, bk: BookKeeper) -> Iterator[KafkaClient]:
        """Provide a Kafka client for a block, which ends silently at the first failed request."""
        client = KafkaClient(bk.context.runtime, self._addresses, REQUEST_SECONDS)
        with suppress(OSError, RequestFailed):
            yield client
        client.reset()

    async def produce(self, bk: BookKeeper, rng: random.Random) -> None:
        """Produce under one producer id, with several batches in flight, until one has failed too often."""

        def delivered(payloads: list[bytes], _offset: int) -> None:
            self._checker.acknowledged(payloads)
            self._sim.world.feature("brokers")

        await asyncio.sleep(rng.random())
        with self.client(bk) as client:
            producer_id = checked(await client.call(None, "InitProducerId", transactional_id=None))["producer_id"]
            producer, failures = SimulatedProducer(client, rng, producer_id, (TOPIC, 0), delivered), 0
            while not self._programs.stopped and failures < ATTEMPTS:
                for _ in range(min(rng.randint(1, 2), producer.room)):
                    producer.add([*map(KafkaRecord, self._checker.offer(rng.randint(1, 3)))])
                failures = 0 if await producer.send() else failures + 1
                await asyncio.sleep(0.5 if failures else rng.random() * 1.5)

    async def send(self, client: KafkaClient, topic: str, batch: bytes) -> Message:
        """Produce a batch with retries, and return the response. Raises `RequestFailed`."""
        for _ in range(ATTEMPTS):
            with suppress(OSError, RequestFailed):
                result = await client.produce(topic, 0, batch)
                return checked(result, TOLERATED | PRODUCER_FORGOTTEN)
            if self._programs.stopped:
                break
            client.reset()
            await asyncio.sleep(0.5)
        raise RequestFailed

    async def consume(self, bk: BookKeeper, rng: random.Random) -> None:
        """Join the group as a new member, and consume from its committed offset until a request fails."""
        await asyncio.sleep(rng.random())
        if (stream := self._checker.streams.get(PARTITION)) is None:
            return
        with self.client(bk) as client:
            member_id, generation, partitions = await join_group(client, "")
            if 0 not in partitions:
                return
            offset = max(0, checked(await client.committed(GROUP, TOPIC, 0), TOLERATED)["committed_offset"])
            if offset < stream.committed and not stream.doomed:
                raise Violation(f"offset {stream.committed} was committed, but {offset} is returned")
            await self._consume(client, stream, offset, member_id, generation)

    async def _consume(self, client: KafkaClient, stream: Stream, offset: int, member_id: str, generation: int) -> None:
        payloads: list[bytes] = []
        while not self._programs.stopped:
            result = await client.fetch(TOPIC, 0, offset, 300)
            if stream.doomed:
                return
            if result["error_code"] == Code.OFFSET_OUT_OF_RANGE:
                offset = checked(await client.list_offset(TOPIC, 0, EARLIEST), TOLERATED)["offset"]
                payloads, stream.committed = [], min(stream.committed, offset)
            elif records := checked(result, TOLERATED)["records"]:
                payloads += [record.value for record in records.values()]
                self._checker.delivered(payloads, from_start=False)
                offset, member = max(records) + 1, {"member_id": member_id, "generation_id_or_member_epoch": generation}
                checked(await client.commit(GROUP, TOPIC, 0, offset, **member), TOLERATED)
                stream.committed = offset
                self._sim.world.feature("consumer group")
            checked(await client.to_group("Heartbeat", GROUP, member_id=member_id, generation_id=generation), TOLERATED)
            await asyncio.sleep(1.0)
