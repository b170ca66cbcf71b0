"""Transactional producers, their readers and an operator as programs of the combined workload.

Producers share their transactional ids, so they fence each other. A record that may be committed has a key of its own,
and one that will be aborted takes a committed record's key, which compaction must keep.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from functools import partial

from bookkeeper import KeyedRecord
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError, StreamStateError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.errors import TopicNotFoundError
from bookkeeper.topics.topic import OFFSETS_TOPIC, State
from bookkeeper.topics.transactions.admin import finish_unattended

from ...checkers.history import Violation
from ...checkers.transactions import Attempt, TransactionChecker
from ..broker.brokers import PORT
from ..broker.client import KafkaClient, KafkaRecord, produce_request
from ..broker.requests import RequestFailed, checked
from ..broker.transactional import TransactionalProducer
from ..ledgers.clients import Program
from ..ledgers.programs import Programs, eventually
from ..simulation import Simulation
from ..streams.base import namespace_of
from .kafka import ATTEMPTS, TOLERATED, KafkaPrograms

TOPIC = "transfers"
PARTITIONS = range(2)
SCRATCH = "scratch"
"""A further participant, which is deleted and created again, also during transactions."""
SCRATCH_PARTITION = -1
"""Its number in the checker."""
NAMES = ("first", "second", "fourth")

PUBLICATION_SECONDS = 3.0
"""A commit outlives the loss of its log record only once its notice is written."""

ENDED = {Code.PRODUCER_FENCED, Code.INVALID_PRODUCER_EPOCH, Code.UNKNOWN_TOPIC_OR_PARTITION}
REPLACED = Code.INVALID_TXN_STATE, Code.OUT_OF_ORDER_SEQUENCE_NUMBER
"""A topic that was created again is not in the transaction, and lacks the producer's earlier batches."""


def _succeeds(code: Code, *tolerated: Code) -> None:
    checked({"error_code": code}, {*ENDED, *tolerated})


class TransactionPrograms:
    """Uses one topic through the brokers of `kafka`, and directly."""

    def __init__(self, sim: Simulation, programs: Programs, kafka: KafkaPrograms) -> None:
        self._sim, self._programs, self._kafka, self._counts = sim, programs, kafka, sim.report.counts
        self._checker = TransactionChecker()
        self._prepared: dict[str, tuple[TransactionalProducer, Attempt]] = {}
        """By machine, a transaction that only lacks its commit. Like Flink's checkpoint, it survives a crash."""
        self._has_deleted = False
        self.table: dict[str, tuple[str, Program]] = {
            "transactional producers": ("tp", self.produce),
            "committed consumers": ("tc", self.consume),
            "committed readers": ("tr", self.read),
            "transaction operators": ("to", self.operate),
        }

    async def prepare(self, bk: BookKeeper) -> None:
        namespace, rng = namespace_of(self._sim, bk), self._sim.world.rng_for("transactions")
        configs = {"segment.ms": rng.choice(("700", "2000", "60000"))}
        if rng.random() < 0.4:
            grace = rng.choice(("3600000", "500")) if self._programs.configuration.restores else "500"
            configs |= {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0", "file.delete.delay.ms": grace}
        await Topics(namespace).create(TOPIC, len(PARTITIONS), configs)
        await Topics(namespace).create(SCRATCH, 1, {})
        await Topics(namespace).create_offsets_topic(rng.choice((1, 2)))

    # --- writing ---

    async def produce(self, bk: BookKeeper, rng: random.Random) -> None:
        machine = bk.context.runtime.hostname()
        await asyncio.sleep(rng.random() * 0.5)
        with self._kafka.client(bk) as client:
            if machine in self._prepared:
                self._prepared[machine][0].client = client
                await self._commit(machine)
            producer = TransactionalProducer(client, rng.choice(NAMES), ATTEMPTS)
            _succeeds(await producer.initialise(timeout_ms := rng.choice((1500, 20_000))))
            await self._check_offset(producer, producer.name)
            while not self._programs.stopped:
                await self._transact(bk, producer, rng, timeout_ms)
                await asyncio.sleep(rng.choice((0.0, 0.0, 0.5)))

    async def _transact(
        self, bk: BookKeeper, producer: TransactionalProducer, rng: random.Random, timeout_ms: int
    ) -> None:
        attempt, commits, client = self._checker.begin(producer.name), rng.random() < 0.6, producer.client
        late = await client.new_connection(await client.coordinator(producer.name)) if rng.random() < 0.15 else None
        try:
            if late is not None:
                await asyncio.wait_for(late.send("ApiVersions"), client.timeout)
            for _ in range(rng.randint(1, 2)):
                await self._send(producer, attempt, commits, rng)
                await asyncio.sleep(rng.choice((0.0, 0.0, 0.3)))
            if rng.random() < 0.3:
                await self._send_to_scratch(namespace_of(self._sim, bk), producer, attempt, rng)
            if late is not None:  # a copy of an earlier transaction's commit arrives now
                late.send("EndTxn", **producer.identity, committed=True)
                await asyncio.sleep(0.05)
        finally:
            if late is not None:
                late.transport.close()
        if rng.random() < 0.6:
            _succeeds(await producer.send_offset(f"{producer.name}s", TOPIC, 0, str(attempt.number)))
            attempt.has_offset = True
        if commits:
            self._prepared[machine := bk.context.runtime.hostname()] = producer, attempt
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.0, 1.0)))
            await self._commit(machine)
        else:
            await self._abort(producer, attempt, rng, timeout_ms)

    async def _send(self, producer: TransactionalProducer, attempt: Attempt, commits: bool, rng: random.Random) -> None:
        """Send batches to some partitions at once, with up to five in flight for each."""
        partitions = rng.sample(PARTITIONS, rng.randint(1, len(PARTITIONS)))
        for partition in partitions:
            _succeeds(await producer.add(TOPIC, partition))
        batches = {
            at: [self._records(attempt, at, commits, rng) for _ in range(rng.choice((1, 2, 5)))] for at in partitions
        }
        _succeeds(await producer.produce_all(TOPIC, batches))

    async def _send_to_scratch(
        self, namespace: Namespace, producer: TransactionalProducer, attempt: Attempt, rng: random.Random
    ) -> None:
        """Send batches to that topic, and perhaps replace it before, while or after they are in flight."""

        async def replace() -> None:
            with suppress(BookKeeperError):
                await self._replace_scratch(namespace)
                self._counts["topics deleted in transactions"] += 1

        async def send() -> None:
            await asyncio.sleep(rng.choice((0.0, 0.02, 0.3)))
            values = [self._checker.offer(attempt, SCRATCH_PARTITION) for _ in range(rng.randint(1, 3))]
            _succeeds(await producer.produce(SCRATCH, 0, *([KafkaRecord(each)] for each in values)), *REPLACED)
            self._checker.stored_in(topic_id, values)

        if (topic := (await Topics(namespace).stored()).get(SCRATCH)) is None or await producer.add(SCRATCH, 0):
            return
        topic_id = topic.id
        await send()
        if (choice := rng.random()) < 0.2:
            await replace()
        elif choice < 0.4:
            for error in filter(None, await asyncio.gather(replace(), send(), return_exceptions=True)):
                raise error

    async def _replace_scratch(self, namespace: Namespace) -> None:
        self._has_deleted = True
        with suppress(TopicNotFoundError):
            await Topics(namespace).delete(SCRATCH)
        await Topics(namespace).create(SCRATCH, 1, {})

    def _records(self, attempt: Attempt, partition: int, commits: bool, rng: random.Random) -> list[KafkaRecord]:
        keys = [
            value for each in self._checker.attempts if each.committed for at, value in each.values if at == partition
        ]
        values = [self._checker.offer(attempt, partition) for _ in range(rng.randint(1, 3))]
        return [KafkaRecord(each, rng.choice(keys) if keys and not commits else each) for each in values]

    async def _commit(self, machine: str) -> None:
        producer, attempt = self._prepared[machine]
        attempt.commit_requested = True
        code = await producer.end(True)
        del self._prepared[machine]
        _succeeds(code)
        attempt.committed = True
        self._counts["transactions committed"] += 1

    async def _abort(
        self, producer: TransactionalProducer, attempt: Attempt, rng: random.Random, timeout_ms: int
    ) -> None:
        """Abandon a transaction, abort it, or give up a batch in flight and start a new epoch as clients then do."""
        self._counts["transactions aborted"] += 1
        if (choice := rng.random()) < 0.15:
            raise RequestFailed
        if choice < 0.6:
            _succeeds(await producer.end(False))
            return
        partition, client = attempt.values[0][0], producer.client
        batch = producer.batch(TOPIC, partition, self._records(attempt, partition, False, rng))
        other = await client.new_connection(await client.leader(TOPIC, partition))
        try:
            other.send("Produce", **produce_request(TOPIC, partition, batch), transactional_id=producer.name)
            _succeeds(await producer.initialise(timeout_ms))
        finally:
            other.transport.close()

    async def operate(self, bk: BookKeeper, rng: random.Random) -> None:
        """Abort a transaction, replace a topic, let a week pass for the logs, or append a record without a broker."""
        await asyncio.sleep(rng.random() * 5)
        namespace, partition = namespace_of(self._sim, bk), rng.choice(PARTITIONS)
        if self._programs.stopped:
            return
        if (choice := rng.random()) < 0.3:
            for each in (await namespace.transactions.list())[:1]:
                await namespace.transactions.abort(each.transactional_id)
        elif choice < 0.45:
            await self._replace_scratch(namespace)
        elif choice < 0.7:
            for name in (await Topics(namespace).stored())[OFFSETS_TOPIC].streams:
                await (await Stream.load(namespace.context, name)).truncation().free()
        else:
            await self._append(namespace, partition, rng)

    async def _append(self, namespace: Namespace, partition: int, rng: random.Random) -> None:
        async with namespace.open_writer(f"{TOPIC}/{partition}", lock_timeout=2) as writer:
            value = self._checker.offer(attempt := self._checker.begin(""), partition)
            attempt.commit_requested = True
            await writer.append(KeyedRecord(value, value).encode())
            attempt.committed = True
            await asyncio.sleep(rng.choice((0.0, 2.0)))

    # --- reading ---

    async def _check_offset(self, producer: TransactionalProducer, name: str) -> None:
        producer.client.read_committed, least = True, self._checker.latest_offset(name)
        found = checked(await producer.retry(partial(producer.client.committed, f"{name}s", TOPIC, 0)))
        self._checker.offset_fetched(int(found["metadata"] or -1), least)

    async def consume(self, bk: BookKeeper, rng: random.Random) -> None:
        await asyncio.sleep(rng.random())
        with self._kafka.client(bk) as client:
            client.read_committed, partition, size = True, rng.choice(PARTITIONS), rng.choice((1, 1 << 20))
            if rng.random() < 0.3:
                records = (await client.fetch(SCRATCH, 0, 0))["records"]
                self._checker.read_deletable([each.value for each in records.values()])
            offset = rng.randint(0, checked(await client.list_offset(TOPIC, partition), TOLERATED)["offset"])
            while not self._programs.stopped and rng.random() < 0.95:
                offset = self._fetched(
                    partition, offset, checked(await client.fetch(TOPIC, partition, offset, 1000, size), TOLERATED)
                )

    def _fetched(self, partition: int, offset: int, result: Message) -> int:
        values = {at: each.value for at, each in result["records"].items()}
        self._checker.delivered(partition, range(offset, end := int(result["next_offset"])), values)
        self._counts["committed records fetched"] += len(values)
        return end

    async def read(self, bk: BookKeeper, rng: random.Random) -> None:
        await asyncio.sleep(rng.random())
        partition, offset, tail = rng.choice(PARTITIONS), 0, rng.random() < 0.7
        async with namespace_of(self._sim, bk).open_reader(f"{TOPIC}/{partition}", tail=tail) as reader:
            while not self._programs.stopped and (records := await reader.read(timeout=3)):
                values = {each.sequence_id: each.value or b"" for each in records}
                self._checker.delivered(partition, range(offset, offset := max(values) + 1), values)
                self._counts["committed records read"] += len(values)

    # --- after the faults ---

    async def verify(self, bk: BookKeeper) -> None:
        """Check that a broker, or else maintenance alone, ends every transaction, and that all readers then agree."""
        runtime, namespace = bk.context.runtime, namespace_of(self._sim, bk)
        start = partial(self._kafka.start_broker, bk, rng := runtime.random("transactions"))
        broker = await start() if rng.random() < 0.5 else None

        async def finish() -> None:
            if broker is None:
                await finish_unattended(namespace)
            if left := await namespace.transactions.list():
                raise StreamStateError(str(left))

        await eventually("a transaction hangs", finish)
        final = await self._verify_partitions(namespace)
        await eventually("a topic is unreadable", partial(self._verify_scratch, namespace))
        broker, client = broker or await start(), KafkaClient(runtime, [(runtime.hostname(), PORT)])
        for name in NAMES:
            await self._check_offset(TransactionalProducer(client, name, 300), name)
        for partition in PARTITIONS:
            offset, end = 0, 1
            for _ in range(100):
                result = checked(await client.retry(partial(client.fetch, TOPIC, partition, offset)))
                if (offset := self._fetched(partition, offset, result)) == (end := result["high_watermark"]):
                    break
            else:
                raise Violation(f"a consumer is stuck at offset {offset} of {end} in partition {partition}")
        self._checker.verify(final)
        if rng.random() < 0.5:
            await self._lose_log_segments(namespace, client, rng)
            await eventually("a transaction hangs", finish)
            await self._verify_partitions(namespace)
        client.reset()
        await broker.stop()

    async def _verify_partitions(self, namespace: Namespace) -> list[dict[int, bytes]]:
        reads = (partial(_read_all, namespace, f"{TOPIC}/{at}") for at in PARTITIONS)
        self._checker.verify(final := [await eventually("a partition is unreadable", each) for each in reads])
        return final

    async def _verify_scratch(self, namespace: Namespace) -> None:
        topic = (await Topics(namespace).stored()).get(SCRATCH)
        if topic is None or topic.state is not State.READY:
            return
        if self._has_deleted and self._programs.configuration.restores:  # it may be back without its deleted ledgers
            async with namespace.open_reader(topic.stream(0), tail=False, skip_lost=True) as reader:
                self._checker.read_deletable([each.value or b"" async for each in reader])
        else:
            self._checker.read_deletable([*(await _read_all(namespace, topic.stream(0))).values()], topic.id)

    async def _lose_log_segments(self, namespace: Namespace, client: KafkaClient, rng: random.Random) -> None:
        """Run transactions before and after the coordinators' logs lose their open segments."""
        producers: dict[str, TransactionalProducer] = {}

        async def transact(name: str) -> None:
            if (producer := producers.pop(name, None)) is None or rng.random() < 0.3:
                producer = TransactionalProducer(client, name, 300)
                _succeeds(await producer.initialise(10_000))
            await self._send(producer, attempt := self._checker.begin(name), commits := rng.random() < 0.5, rng)
            if commits or rng.random() < 0.5:
                attempt.commit_requested = commits
                _succeeds(await producer.end(commits))
                attempt.committed, producers[name] = commits, producer

        for number in range(8):
            with suppress(RequestFailed):
                await transact(rng.choice(NAMES))
            if number == 3:
                await asyncio.sleep(PUBLICATION_SECONDS)
                for name in (await Topics(namespace).stored())[OFFSETS_TOPIC].streams:
                    await eventually("a log cannot be recovered", partial(_drop_open_segment, namespace, name))
                self._counts["logs with lost segments"] += 1


async def _drop_open_segment(namespace: Namespace, name: str) -> None:
    for segment in (await namespace.info(name)).segments[-1:]:
        if not segment.completed:
            await namespace.client.delete_ledger(segment.ledger_id, ignore_stream=True)
    await namespace.recover(name, drop_missing=True)


async def _read_all(namespace: Namespace, name: str) -> dict[int, bytes]:
    await namespace.recover(name)
    async with namespace.open_reader(name, tail=False) as reader:
        found = {each.sequence_id: each.value or b"" async for each in reader}
    if (count := await namespace.count(name)) != len(found):
        raise Violation(f"{name} has {len(found)} committed records, but its count is {count}")
    return found
