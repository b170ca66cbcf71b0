"""A Kafka client that produces as fast as it can, over several connections to each broker."""

import os
from contextlib import suppress

from confluent_kafka import Producer

from .kafka_load import settings_for

TOPIC, PARTITIONS, PRODUCERS = "flood", 6, 4
VALUE = os.urandom(1000) * 100
"""It compresses well, so the bucket stays small."""


def flood(profile, stop):
    """Keep the producers' queues full until `stop` is set. Return the bytes that were acknowledged."""
    stored_bytes = 0

    def report(error, _message):
        nonlocal stored_bytes
        stored_bytes += 0 if error else len(VALUE)

    settings = settings_for(str(profile)) | {"queue.buffering.max.kbytes": 32 << 10, "on_delivery": report}
    producers = [Producer(settings) for _ in range(PRODUCERS)]
    while not stop.wait(0.1):
        for producer in producers:
            producer.poll(0)
            with suppress(BufferError):
                while not stop.is_set():
                    producer.produce(TOPIC, VALUE)
    for producer in producers:
        producer.purge()
    return stored_bytes
