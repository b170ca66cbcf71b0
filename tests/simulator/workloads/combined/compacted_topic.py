"""An idempotent Kafka producer and a consumer of a compacted topic, as programs of the combined workload."""

from __future__ import annotations

import asyncio
import math
import random
from functools import partial

from bookkeeper.broker.encoding.batches import compress
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message
from bookkeeper.client.client import BookKeeper
from bookkeeper.streams.formats.keyed import KeyedRecord

from ...checkers.history import Violation
from ...checkers.keyed_log import KeyedLog
from ..broker.brokers import PORT
from ..broker.client import KafkaClient, KafkaRecord, encode_batch, encode_records
from ..broker.requests import checked
from ..ledgers.clients import Program
from ..ledgers.programs import Programs
from ..planned_faults import RECOVERY_SECONDS
from ..simulation import Simulation
from .kafka import EARLIEST, TOLERATED, KafkaPrograms
from .keyed_streams import PARTITION, TOPIC, KeyedPrograms

CODECS = (0, 0, 1, 2, 3, 4)
"""None, gzip, Snappy, LZ4 and Zstandard."""

FETCH_BYTES = (1, 300, 2000, 1 << 20)

NOTICE_SECONDS = 5.0
"""In a run without faults, a broker must stop serving a removed record within this time."""


class CompactedTopic:
    """Uses one compacted topic with one partition through the brokers of `kafka`."""

    def __init__(self, sim: Simulation, programs: Programs, kafka: KafkaPrograms, keyed: KeyedPrograms) -> None:
        self._sim, self._programs, self._kafka, self._keyed = sim, programs, kafka, keyed
        self._checker, self._now = keyed.checker, sim.world.loop.time
        self.table: dict[str, tuple[str, Program]] = {
            "keyed producers": ("cp", self.produce),
            "keyed consumers": ("cf", self.consume),
        }

    async def produce(self, bk: BookKeeper, rng: random.Random) -> None:
        """Produce under one producer id. Some batches are resent seconds later, as if their response had been lost."""
        await asyncio.sleep(rng.random())
        with self._kafka.client(bk) as client:
            producer_id = checked(await client.call(None, "InitProducerId", transactional_id=None))["producer_id"]
            sequence = 0
            while not self._programs.stopped:
                records, codec = self._keyed.offer(rng), rng.choice(CODECS)
                sent = [KafkaRecord(each.value, each.key, each.event_ms or 0, tuple(each.headers)) for each in records]
                batch = encode_batch(sent, (producer_id, 0, sequence), codec, compress(codec, encode_records(sent)))
                self._acknowledged(await self._kafka.send(client, TOPIC, batch), batch, records)
                if rng.random() < 0.06:
                    await asyncio.sleep(rng.uniform(1, 4))
                    self._acknowledged(await self._kafka.send(client, TOPIC, batch), batch, records)
                sequence += len(records)
                await asyncio.sleep(rng.choice((0.0, 0.3, 0.8)))

    def _acknowledged(self, result: Message, batch: bytes, records: list[KeyedRecord]) -> None:
        if result["base_offset"] >= 0 and (log := self._checker.acknowledged(records, result["base_offset"])):
            log.last_batch = batch, records

    async def consume(self, bk: BookKeeper, rng: random.Random) -> None:
        """Fetch for a while, from the start or from any offset at which a consumer could have stopped."""
        await asyncio.sleep(rng.random() * 2)
        if (log := self._checker.log(PARTITION)) is None:
            return
        offset, size = rng.choice((0, rng.randint(0, len(log.completed)))), rng.choice(FETCH_BYTES)
        with self._kafka.client(bk) as client:
            for _ in range(rng.randint(2, 12)):
                since = -math.inf if self._sim.report.injected else self._now() - NOTICE_SECONDS
                result = await client.fetch(TOPIC, 0, offset, 300, size)
                if self._programs.stopped or self._checker.is_of_deleted_stream(_records(result).values()):
                    return
                if not self._checker.is_current(log, PARTITION):
                    return
                if result["error_code"] == Code.OFFSET_OUT_OF_RANGE and log.may_be_truncated:
                    offset = checked(await client.list_offset(TOPIC, 0, EARLIEST), TOLERATED)["offset"]
                else:
                    offset = self._fetched(log, offset, checked(result, TOLERATED), since)
                await asyncio.sleep(rng.choice((0.0, 0.0, 0.8)))

    def _fetched(self, log: KeyedLog, offset: int, result: Message, since: float) -> int:
        """Check a fetch from `offset`, and return the offset of the next one."""
        end: int = result["next_offset"]
        self._checker.delivered(log, range(offset, end), _records(result), since)
        self._sim.report.counts["keyed records fetched"] += len(result["records"])
        return end

    async def verify(self, bk: BookKeeper) -> None:
        """Check that a broker alone compacts the topic fully, still recognises a duplicate, and serves what is left."""
        if (log := self._checker.log(PARTITION)) is None:
            return
        runtime, deadline = bk.context.runtime, self._now() + RECOVERY_SECONDS
        broker = await self._kafka.start_broker(bk, runtime.random("final broker"))
        client, replaced = KafkaClient(runtime, [(runtime.hostname(), PORT)]), self._checker.in_grace
        while left := [*log.obsolete(), *(f"ledger {each}" for each in self._checker.leaked() if each in replaced)]:
            if self._now() > deadline:
                raise Violation(f"the broker has not removed {left[0]} after {RECOVERY_SECONDS:.0f} s")
            await asyncio.sleep(1)
        if log.last_batch is not None and not log.may_be_truncated:
            result = await client.retry(partial(client.produce, TOPIC, 0, log.last_batch[0]))
            self._acknowledged(checked(result), *log.last_batch)
        await self._fetch_all(client, log, runtime.random("final broker").choice(FETCH_BYTES))
        client.reset()
        await broker.stop()

    async def _fetch_all(self, client: KafkaClient, log: KeyedLog, size: int) -> None:
        offset = checked(await client.retry(partial(client.list_offset, TOPIC, 0, EARLIEST)))["offset"]
        end = checked(await client.retry(partial(client.list_offset, TOPIC, 0)))["offset"]
        if end != len(log.completed) or (offset > log.truncated_to and log.stream.max_age is None):
            raise Violation(f"the topic's offsets are {offset} to {end}, but {len(log.completed)} records were stored")
        self._checker.delivered(log, range(offset), {}, -math.inf)
        while offset < end:
            result = checked(await client.retry(partial(client.fetch, TOPIC, 0, offset, 5000, size)))
            if result["next_offset"] == offset:
                raise Violation(f"a consumer is stuck at offset {offset} of {end}")
            offset = self._fetched(log, offset, result, self._now() - NOTICE_SECONDS)


def _records(result: Message) -> dict[int, KeyedRecord]:
    return {
        at: KeyedRecord(each.value, each.key, each.headers, each.timestamp) for at, each in result["records"].items()
    }
