"""A Kafka client that prints its figures as JSON. Takes the workload and the fields of `Work`.

Keyed events go to 24 partitions with the client's default settings. Transactions span six partitions, and the other
workloads use one. Producers wait for all in-sync replicas. Those that batch are idempotent and linger for up to 5 ms.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import sys
import time
from collections import deque
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from bookkeeper.cli.latency import Latencies

AT_ONCE = 1000
WARM_SECONDS = 1.0
TAIL_RATE = 1000
BATCHING = {"linger.ms": 5, "batch.size": 1_000_000, "queue.buffering.max.messages": 200_000}

TRANSACTION_PARTITIONS, COMMIT_SECONDS, TIMEOUT_SECONDS = 6, 0.1, 300
KEYED_PARTITIONS, KEYED_RATES, PAIRS_IN_FLIGHT = 24, (1000, 5000, 20_000), 2000
TRANSACTION_LOG = "__transaction_state"

Found = dict[str, float]
"""Has `total`, the number of records including the warm-up, and `rate`, the latencies or both."""


class Work(NamedTuple):
    servers: str
    topic: str
    size: int
    seconds: float
    synced: bool


def create_topic(work: Work, partitions: int) -> None:
    admin = AdminClient({"bootstrap.servers": work.servers})
    topic = NewTopic(work.topic, partitions, 3, config={"flush.messages": "1"} if work.synced else {})
    for attempts_left in reversed(range(20)):  # Kafka's brokers register one after the other
        try:
            admin.create_topics([topic])[work.topic].result(30)
            return
        except KafkaException:
            if not attempts_left:
                raise
            time.sleep(0.5)


def write(work: Work) -> Found:
    failed: list[object] = []
    producer = Producer({"bootstrap.servers": work.servers, "enable.idempotence": True, **BATCHING})
    body, total = os.urandom(work.size), 0

    def done(error: object, _: object) -> None:
        if error:
            failed.append(error)

    for seconds in (WARM_SECONDS, work.seconds):
        count, began = 0, time.perf_counter()
        while time.perf_counter() - began < seconds:
            try:
                for _ in range(AT_ONCE):
                    producer.produce(work.topic, body, callback=done)
                    count += 1
                producer.poll(0)
            except BufferError:
                producer.poll(0.01)
        producer.flush()
        took, total = time.perf_counter() - began, total + count
    assert not failed, failed[:3]
    return {"rate": count / took, "total": total}


def write_json(work: Work) -> Found:
    """Write JSON events of about `size` bytes, padded to that, with zstd."""
    producer, rng = Producer({"bootstrap.servers": work.servers, "compression.type": "zstd", **BATCHING}), Random(1)

    def event() -> bytes:
        items = [{"product": rng.randrange(9999), "state": rng.choice(["new", "paid"])} for _ in range(work.size // 37)]
        return json.dumps(items).encode().ljust(work.size)

    events, total, began = [event() for _ in range(10 * AT_ONCE)], 0, time.perf_counter()
    while time.perf_counter() - began < work.seconds:
        for each in events:
            producer.produce(work.topic, each)
        producer.flush()
        total += len(events)
    return {"total": total}


def keyed(rate: float | None, work: Work) -> Found:
    """Send keyed events at a fixed rate, where latency counts from the time at which each was due. Without a rate,
    send them as fast as possible in requests of two."""
    settings = {} if rate else {"batch.num.messages": 2, "queue.buffering.max.messages": PAIRS_IN_FLIGHT}
    producer, body, total = Producer({"bootstrap.servers": work.servers, **settings}), os.urandom(work.size), 0
    failed: list[object] = []

    def done(error: object, message: Message) -> None:
        if error:
            failed.append(error)
        elif rate:
            latency.record(time.perf_counter() - began - int(message.key() or 0) / rate)

    for partition in range(KEYED_PARTITIONS):
        producer.produce(work.topic, body, partition=partition)
    producer.flush()
    for seconds in (WARM_SECONDS, work.seconds):
        count, began, latency = 0, time.perf_counter(), Latencies()
        while (elapsed := time.perf_counter() - began) < seconds:
            with suppress(BufferError):
                while not rate or count < elapsed * rate:
                    producer.produce(work.topic, body, b"%d" % count, callback=done)
                    count += 1
            producer.poll(0.001)
        producer.flush()
        took, total = time.perf_counter() - began, total + count
    assert not failed, failed[:3]
    return {**(latency.summary() if rate else {}), "rate": count / took, "total": total}


def new_consumer(work: Work) -> Consumer:
    """By default librdkafka pauses for a second whenever its queue is full, which would hide the broker's speed."""
    settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    consumer = Consumer({"bootstrap.servers": work.servers, **settings})
    consumer.assign([TopicPartition(work.topic, 0, OFFSET_BEGINNING)])
    return consumer


def follow(work: Work) -> Found:
    """Consume while another process produces as fast as it can. The rate is from the first record to the last."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        consumer, producing = new_consumer(work), pool.apply_async(write, [work])
        count, began, last = 0, 0.0, 0.0
        while not producing.ready() or count < producing.get()["total"]:
            if messages := consumer.consume(10_000, 0.05):
                count, last = count + len(messages), time.perf_counter()
                began = began or last
    return {"rate": count / (last - began), "total": count}


def read(work: Work) -> Found:
    consumer = new_consumer(work)
    _, end = consumer.get_watermark_offsets(TopicPartition(work.topic, 0), timeout=30)
    count, began = 0, 0.0
    while count < end:
        if messages := consumer.consume(min(10_000, end - count), 1.0):
            began = began or time.perf_counter()
            count += len(messages)
            assert all(len(message.value()) == work.size for message in messages)
    return {"rate": count / (time.perf_counter() - began), "total": count}


def alone(work: Work) -> Found:
    producer = Producer({"bootstrap.servers": work.servers, "acks": "all", "linger.ms": 0})
    body, total = os.urandom(work.size), 0
    for seconds in (WARM_SECONDS, work.seconds):
        began, latency = time.perf_counter(), Latencies()
        while (now := time.perf_counter()) - began < seconds:
            producer.produce(work.topic, body)
            producer.flush()
            latency.record(time.perf_counter() - now)
        total += latency.count
    return {**latency.summary(), "total": total}


async def tail(work: Work) -> Found:
    """This uses aiokafka, because confluent-kafka's consumer waits for a batch."""
    import aiokafka

    producer = aiokafka.AIOKafkaProducer(bootstrap_servers=work.servers, enable_idempotence=True, linger_ms=0)
    consumer = aiokafka.AIOKafkaConsumer(bootstrap_servers=work.servers, enable_auto_commit=False)
    sent: deque[float] = deque()
    latency, total = Latencies(), max(1, int(work.seconds * TAIL_RATE))

    async def consume() -> None:
        while latency.count < total:
            for messages in (await consumer.getmany(timeout_ms=100)).values():
                now = time.perf_counter()
                for _ in messages:
                    latency.record(now - sent.popleft())

    async with producer, consumer, asyncio.TaskGroup() as tasks:
        consumer.assign([aiokafka.TopicPartition(work.topic, 0)])
        await consumer.seek_to_beginning()
        tasks.create_task(consume())
        began, sends = time.perf_counter(), []
        while len(sends) < total:
            while len(sends) < min(total, int((time.perf_counter() - began) * TAIL_RATE)):
                sent.append(time.perf_counter())
                sends.append(await producer.send(work.topic, bytes(work.size)))
            await asyncio.sleep(1 / TAIL_RATE)
        await asyncio.gather(*sends)
    return {**latency.summary(), "total": total}


def transactional_producer(work: Work, number: int = 0) -> Producer:
    """Return an initialised producer. Kafka's log of transactions is then synced like the topic."""
    producer = Producer({"bootstrap.servers": work.servers, "transactional.id": f"{work.topic}-{number}", **BATCHING})
    producer.init_transactions(TIMEOUT_SECONDS)
    producer.list_topics(work.topic, TIMEOUT_SECONDS)
    admin = AdminClient({"bootstrap.servers": work.servers})
    if TRANSACTION_LOG in admin.list_topics(timeout=TIMEOUT_SECONDS).topics:
        operation = AlterConfigOpType.SET if work.synced else AlterConfigOpType.DELETE
        entry = ConfigEntry("flush.messages", "1", incremental_operation=operation)
        resource = ConfigResource("topic", TRANSACTION_LOG, incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(TIMEOUT_SECONDS)
    return producer


def transact(work: Work) -> Found:
    """Produce as fast as possible, and commit after 100 ms. A commit's latency excludes the wait for its records."""
    producer, body, total = transactional_producer(work), os.urandom(work.size), 0
    for seconds in (WARM_SECONDS, work.seconds):
        count, began, latency = 0, time.perf_counter(), Latencies()
        while (opened := time.perf_counter()) - began < seconds:
            producer.begin_transaction()
            while time.perf_counter() - opened < COMMIT_SECONDS:
                try:
                    for _ in range(AT_ONCE):
                        producer.produce(work.topic, body, partition=count % TRANSACTION_PARTITIONS)
                        count += 1
                    producer.poll(0)
                except BufferError:
                    producer.poll(0.01)
            producer.flush()
            flushed = time.perf_counter()
            producer.commit_transaction(TIMEOUT_SECONDS)  # fails if any record did
            latency.record(time.perf_counter() - flushed)
        took, total = time.perf_counter() - began, total + count
    return {**latency.summary(), "rate": count / took, "total": total}


def commit_steadily(work: Work, producer: Producer, seconds: float, latency: Latencies) -> None:
    """Every 100 ms, commit a record in each partition, and record the duration of that whole transaction."""
    body, end = os.urandom(work.size), time.perf_counter() + seconds
    while (opened := time.perf_counter()) < end:
        producer.begin_transaction()
        for partition in range(TRANSACTION_PARTITIONS):
            producer.produce(work.topic, body, partition=partition)
        producer.commit_transaction(TIMEOUT_SECONDS)
        latency.record(took := time.perf_counter() - opened)
        time.sleep(max(COMMIT_SECONDS - took, 0))


def small_transactions(work: Work) -> Found:
    producer, warm, latency = transactional_producer(work), Latencies(), Latencies()
    commit_steadily(work, producer, WARM_SECONDS, warm)
    commit_steadily(work, producer, work.seconds, latency)
    return {**latency.summary(), "total": (warm.count + latency.count) * TRANSACTION_PARTITIONS}


WORKLOADS = {"write": write, "read": read, "follow": follow, "alone": alone, "tail": lambda w: asyncio.run(tail(w))}
WORKLOADS["write JSON"] = write_json
KEYED = {f"keyed {rate}": partial(keyed, rate) for rate in KEYED_RATES} | {"keyed pairs": partial(keyed, None)}
TRANSACTIONAL = {"transact": transact, "small transactions": small_transactions}


def main(workload: str, servers: str, topic: str, size: str, seconds: str, synced: str) -> None:
    work = Work(servers, topic, int(size), float(seconds), synced == "True")
    if workload != "read":
        partitions = (
            TRANSACTION_PARTITIONS if workload in TRANSACTIONAL else KEYED_PARTITIONS if workload in KEYED else 1
        )
        create_topic(work, partitions)
    print(json.dumps((WORKLOADS | KEYED | TRANSACTIONAL)[workload](work)))


if __name__ == "__main__":
    main(*sys.argv[1:])
