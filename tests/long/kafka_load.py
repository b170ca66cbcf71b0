"""Kafka clients that keep a light load on a cluster, and remember what they were promised."""

import time
from collections import Counter, defaultdict
from contextlib import closing, suppress

import confluent_kafka as ck

from tests.chaos.process import PATIENCE


def client_settings(servers):
    return {"bootstrap.servers": servers, "reconnect.backoff.max.ms": 500, "log_level": 0}


def record(number):
    """The key and value at this offset of every partition. Keys repeat, and some keys and values are null."""
    return b"key %d" % (number % 3) if number % 3 else None, b"%0200d" % number if number % 7 else None


class Producer:
    """Sends `record(0)`, `record(1)` and so on to each of the partitions, which are pairs of topic and index."""

    def __init__(self, servers, partitions, compression):
        settings = {"enable.idempotence": True, "compression.type": compression, "message.timeout.ms": 0}
        self.client, self.partitions, self.sent = ck.Producer(client_settings(servers) | settings), partitions, 0

    def run(self, stop):
        while not stop.wait(0.2):
            errors = []
            for topic, index in self.partitions:
                for key, value in map(record, range(self.sent, self.sent + 3)):
                    self.client.produce(topic, value, key, index, lambda error, _, to=errors: to.append(error))
            self.sent += 3
            assert self.client.flush(PATIENCE) == 0
            assert not any(errors), errors


class Group:
    """A consumer group with one member at a time. It fails on a gap, and on a record before its last commit."""

    def __init__(self, servers, name, topics):
        self.name, self.topics = name, list(topics)
        self.settings = client_settings(servers) | {"group.id": name, "enable.auto.commit": False}
        self.received, self.committed = Counter(), Counter()

    def has_committed(self, offsets):
        return all(self.committed[partition] >= offset for partition, offset in offsets.items())

    def run(self, done):
        """Join, consume and commit until `done()`, and leave."""
        pending = {}
        with closing(ck.Consumer(self.settings | {"auto.offset.reset": "earliest"})) as consumer:
            consumer.subscribe(self.topics, on_assign=lambda *_: pending.clear())
            while not done():
                commit_at = time.monotonic() + 0.5
                while time.monotonic() < commit_at:
                    if (message := consumer.poll(0.1)) is not None and not message.error():
                        self._check(message)
                        pending[message.topic(), message.partition()] = message.offset() + 1
                if pending:
                    self._commit(consumer, pending)

    def _check(self, message):
        partition, offset = (message.topic(), message.partition()), message.offset()
        assert offset >= self.committed[partition], f"{self.name} is rewound to {offset} in {partition}"
        assert offset <= self.received[partition], f"{self.name} skips to {offset} in {partition}"
        assert (message.key(), message.value()) == record(offset), f"wrong record at {offset} in {partition}"
        self.received[partition] = max(self.received[partition], offset + 1)

    def _commit(self, consumer, pending):
        offsets = [ck.TopicPartition(*partition, offset) for partition, offset in pending.items()]
        with suppress(ck.KafkaException):  # the coordinator is moving; the offsets stay pending
            for each in consumer.commit(offsets=offsets, asynchronous=False):
                if not each.error:
                    self.committed[each.topic, each.partition] = pending.pop((each.topic, each.partition))


def read_all(servers, partitions):
    """Return the keys and values of each partition, from its start to its current end."""
    settings = client_settings(servers) | {"group.id": "-", "enable.auto.commit": False, "enable.partition.eof": True}
    records, unfinished = defaultdict(list), set(partitions)
    with closing(ck.Consumer(settings)) as consumer:
        consumer.assign([ck.TopicPartition(*partition, 0) for partition in partitions])
        while unfinished:
            message = consumer.poll(PATIENCE)
            assert message is not None, f"no response for {unfinished}"
            if not message.error():
                records[message.topic(), message.partition()].append((message.key(), message.value()))
            elif message.error().code() == ck.KafkaError._PARTITION_EOF:
                unfinished.discard((message.topic(), message.partition()))
    return records
