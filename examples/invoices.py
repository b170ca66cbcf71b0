"""Turns each record of the topic `purchases` into exactly one of the topic `invoices`, however often it is killed.

    pip install confluent-kafka
    python3 examples/invoices.py invoicing.librdkafka.json invoicing-1

docs/develop/transactions.md explains it.
"""

import argparse
import json
import os
import signal
import threading
from contextlib import closing
from pathlib import Path

from confluent_kafka import Consumer, KafkaException, Message, Producer, TopicPartition

GROUP = {
    "group.id": "invoicing",
    "auto.offset.reset": "earliest",
    "enable.auto.commit": False,  # the transaction commits the offsets
    "isolation.level": "read_committed",
}


def process(batch: list[Message], consumer: Consumer, producer: Producer, crash: bool) -> None:
    """Commit the invoices of a batch together with the offsets that follow it."""
    producer.begin_transaction()
    offsets = {}
    for message in batch:
        purchase = json.loads(message.value())
        invoice = {"purchase": purchase["id"], "cents": purchase["count"] * purchase["cents"]}
        producer.produce("invoices", json.dumps(invoice), message.key())
        offsets[message.partition()] = TopicPartition(message.topic(), message.partition(), message.offset() + 1)
    producer.send_offsets_to_transaction(list(offsets.values()), consumer.consumer_group_metadata())
    if crash:
        producer.flush()
        print("crashing before the commit", flush=True)
        os._exit(1)
    producer.commit_transaction()  # raises if any invoice was not stored


def main(profile: Path, name: str, crash: bool) -> None:
    settings = json.loads(profile.read_text())
    producer = Producer(settings | {"transactional.id": name, "connections.max.idle.ms": 10_000})
    producer.init_transactions()  # fences the previous run, and aborts its open transaction

    stopping = threading.Event()
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, lambda *_: stopping.set())

    batch: list[Message] = []
    with closing(Consumer(settings | GROUP | {"group.instance.id": name})) as consumer:
        # After a rebalance, all partitions restart at their committed offsets, so the batch is read again.
        consumer.subscribe(["purchases"], on_revoke=lambda *_: batch.clear())
        while not stopping.is_set():
            message = consumer.poll(0 if batch else 1)
            if message is not None:
                if message.error():
                    raise KafkaException(message.error())
                batch.append(message)
            if batch and (message is None or len(batch) == 500):
                process(batch, consumer, producer, crash)
                batch.clear()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("profile", type=Path, help="the JSON file of a Kafka profile")
    parser.add_argument("name", help="this instance's name, which must stay the same after a restart")
    parser.add_argument("--crash", action="store_true", help="exit just before the first commit")
    main(**vars(parser.parse_args()))
