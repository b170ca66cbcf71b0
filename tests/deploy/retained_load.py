"""Writes to topics of mixed retention, and verifies all that they retain: `python retained_load.py SERVERS DISK TIMES`.

The load is `TIMES` the bytes of one `DISK`. Retention goes by size, so that a slow machine keeps the same amount.
"""

import hashlib
import sys
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

RECORD_BYTES = 16 << 10
DISKS_PER_SECOND = 0.004
"""Retention runs once a minute, and a bookie confirms a deletion for 20 s. A third of the disk is written meanwhile."""

TOPICS = {"forever": (1, None), "long": (6, 0.15), "short-a": (16, 0.01), "short-b": (17, 0.01)}
"""Each topic's records per round, and the share of a disk that it keeps."""


def value_of(topic, offset):
    return hashlib.shake_128(f"{topic} {offset}".encode()).digest(RECORD_BYTES)


def create(client, disk):
    admin = AdminClient(client)
    for name, (_, share) in TOPICS.items():
        config = {"segment.bytes": disk // 100, "retention.bytes": int(share * disk) if share else -1}
        admin.create_topics([NewTopic(name, 1, config={key: str(v) for key, v in config.items()})])[name].result()


def produce(client, disk, times):
    def delivered(error, _):
        assert error is None, error

    producer = Producer(client | {"enable.idempotence": True, "on_delivery": delivered})
    share = sum(count for count, _ in TOPICS.values()) * RECORD_BYTES / disk
    rounds, due = int(times / share) + 1, time.monotonic()
    for number in range(rounds):
        for name, (count, _) in TOPICS.items():
            for offset in range(number * count, (number + 1) * count):
                producer.produce(name, value_of(name, offset))
        producer.flush()
        due = max(due + share / DISKS_PER_SECOND, time.monotonic() - 1)
        time.sleep(max(0, due - time.monotonic()))
    return rounds


def verify(client, disk, rounds):
    settings = {"group.id": "verifier", "enable.partition.eof": True, "auto.offset.reset": "earliest"}
    consumer = Consumer(client | settings)
    for name, (count, share) in TOPICS.items():
        consumer.assign([partition := TopicPartition(name, 0, OFFSET_BEGINNING)])
        offsets = []
        while not (message := consumer.poll()).error():
            assert message.value() == value_of(name, message.offset())
            offsets.append(message.offset())
        assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
        first, end = consumer.get_watermark_offsets(partition)  # retention may have advanced during the read
        assert end == rounds * count
        assert [offset for offset in offsets if offset >= first] == list(range(first, end))
        assert first == 0 or (share and (end - first) * RECORD_BYTES >= 0.99 * share * disk), (name, first, end)
        print(f"{name}: verified offsets {first} to {end - 1}", flush=True)
    consumer.close()


if __name__ == "__main__":
    servers, disk_bytes = {"bootstrap.servers": sys.argv[1]}, int(sys.argv[2])
    create(servers, disk_bytes)
    verify(servers, disk_bytes, produce(servers, disk_bytes, float(sys.argv[3])))
