"""A Kafka client that takes as much of a broker as it can, and prints its rate after SECONDS.

usage: python -m bench.programs.greedy PATTERN SERVERS TOPIC SECONDS
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

CLIENT_ID = "greedy"
VALUE_BYTES = 10_000
CONSUMERS = 32
METADATA_LOOPS = 16

Settings = dict[str, object]


def produce(settings: Settings, topic: str, end: float, *, codec: str) -> float:
    """Send full batches until `end`, and return the acknowledged MB."""
    acknowledged = 0

    def count(error: object, _message: object) -> None:
        nonlocal acknowledged
        if error:
            raise RuntimeError(f"a record was refused: {error}")
        acknowledged += VALUE_BYTES

    own = {"compression.type": codec, "linger.ms": 50, "queue.buffering.max.kbytes": 16_384, "on_delivery": count}
    producer = Producer(settings | own | {"enable.idempotence": True})
    value = os.urandom(VALUE_BYTES) if codec == "none" else os.urandom(VALUE_BYTES // 100) * 100
    while time.monotonic() < end:
        try:
            producer.produce(topic, value)
        except BufferError:
            producer.poll(0.05)
        producer.poll(0)
    return acknowledged / 1e6


def replay(settings: Settings, topic: str, end: float) -> float:
    """Read the topic over and over until `end`, and return the MB."""
    own = {"group.id": CLIENT_ID, "enable.auto.commit": False, "enable.partition.eof": True}
    consumer = Consumer(settings | own | {"queued.max.messages.kbytes": 4096, "fetch.queue.backoff.ms": 10})
    start = TopicPartition(topic, 0, 0)
    consumer.assign([start])
    size = 0
    while time.monotonic() < end:
        for message in consumer.consume(100, 0.1):
            if message.error():
                consumer.seek(start)
            else:
                size += len(message)
    consumer.close()
    return size / 1e6


def list_topics(settings: Settings, _topic: str, end: float) -> float:
    """Ask for all metadata until `end`, and return the number of requests."""
    admin = AdminClient(settings)
    requests = 0
    while time.monotonic() < end:
        admin.list_topics(timeout=60)
        requests += 1
    return requests


PATTERNS: dict[str, tuple[Callable[[Settings, str, float], float], int]] = {
    "produce": (partial(produce, codec="none"), 1),
    "zstd": (partial(produce, codec="zstd"), 1),
    "consume": (replay, 1),
    "replay": (replay, CONSUMERS),
    "metadata": (list_topics, METADATA_LOOPS),
}
"""Each pattern's client, and how many of them run at once."""


def main(pattern: str, servers: str, topic: str, seconds: float) -> None:
    client, count = PATTERNS[pattern]
    settings: Settings = {"bootstrap.servers": servers, "client.id": CLIENT_ID, "log_level": 0}
    print("ready", flush=True)
    end = time.monotonic() + seconds
    with ThreadPoolExecutor(count) as threads:
        total = sum(threads.map(lambda _: client(settings, topic, end), range(count)))
    print(json.dumps({"rate": total / seconds}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], float(sys.argv[4]))
