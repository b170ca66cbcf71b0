"""Reads all records of a topic with one Kafka consumer, and prints the duration as JSON.

Takes the brokers, the topic, and its numbers of partitions and records. The wait for the first record counts.
"""

from __future__ import annotations

import json
import sys
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition


def main(servers: str, topic: str, partitions: str, records: str) -> None:
    # By default librdkafka pauses for a second whenever its queue is full, which would hide the servers' speed.
    settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    consumer = Consumer({"bootstrap.servers": servers, **settings})
    consumer.list_topics(topic, 60)
    began = time.perf_counter()
    consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(int(partitions))])
    left = int(records)
    while left:
        messages = consumer.consume(min(10_000, left), 0.1)
        errors = [message.error() for message in messages if message.error()]
        assert not errors, errors[:3]
        left -= len(messages)
    print(json.dumps({"seconds": time.perf_counter() - began}))


if __name__ == "__main__":
    main(*sys.argv[1:])
