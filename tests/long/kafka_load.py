"""Kafka clients that keep a light load on a cluster, and remember what they were promised."""

import time
from collections import Counter, defaultdict
from contextlib import closing, suppress

import confluent_kafka as ck

from tests.chaos.process import PATIENCE

COMPACTED = "prices"
"""The only topic that may lose superseded records."""
JSON = "orders"
"""The only topic whose values are JSON objects, and never null."""
WRITER, READER, PASSWORD = "writer", "reader", "secret"


def client_settings(servers, user):
    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": user, "sasl.password": PASSWORD}
    connection = {"bootstrap.servers": servers, "security.protocol": "SASL_PLAINTEXT", "reconnect.backoff.max.ms": 500}
    return connection | login | {"log_level": 0}


def record(topic, number):
    """The key and value at this offset of every partition. Some values are null, and two keys repeat. Every third key
    is null, or in the compacted topic unique, so that a loss shows there too."""
    third = b"only %d" % number if topic == COMPACTED else None
    value = b'{"number": %d}' % number if topic == JSON else b"%0200d" % number if number % 7 else None
    return b"key %d" % (number % 3) if number % 3 else third, value


def lasting(topic, offsets):
    """Return those of the offsets whose records no later one supersedes, however many follow."""
    return [offset for offset in offsets if topic != COMPACTED or offset % 3 == 0]


def survivors(topic, count):
    """Return a partition's records by offset, once `count` of them are sent and compaction has caught up."""
    return {offset: record(topic, offset) for offset in (*lasting(topic, range(count)), count - 2, count - 1)}


class Producer:
    """Sends the `record` for offset 0, 1 and so on to each of the partitions, which are pairs of topic and index."""

    def __init__(self, servers, partitions, compression):
        settings = {"enable.idempotence": True, "compression.type": compression, "message.timeout.ms": 0}
        self.client = ck.Producer(client_settings(servers, WRITER) | settings)
        self.partitions, self.sent = partitions, 0

    def run(self, stop):
        while not stop.wait(0.2):
            errors = []
            for topic, index in self.partitions:
                for number in range(self.sent, self.sent + 3):
                    key, value = record(topic, number)
                    self.client.produce(topic, value, key, index, lambda error, _, to=errors: to.append(error))
            self.sent += 3
            assert self.client.flush(PATIENCE) == 0
            assert not any(errors), errors


class Group:
    """A consumer group with one member at a time. It fails on a gap, and on a record before its last commit."""

    def __init__(self, servers, name, topics):
        self.name, self.topics = name, list(topics)
        self.settings = client_settings(servers, READER) | {"group.id": name, "enable.auto.commit": False}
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
        skipped = lasting(message.topic(), range(self.received[partition], offset))
        assert not skipped, f"{self.name} skips {skipped} in {partition}"
        assert (message.key(), message.value()) == record(message.topic(), offset), f"wrong {offset} in {partition}"
        self.received[partition] = max(self.received[partition], offset + 1)

    def _commit(self, consumer, pending):
        offsets = [ck.TopicPartition(*partition, offset) for partition, offset in pending.items()]
        with suppress(ck.KafkaException):  # the coordinator is moving; the offsets stay pending
            for each in consumer.commit(offsets=offsets, asynchronous=False):
                if not each.error:
                    self.committed[each.topic, each.partition] = pending.pop((each.topic, each.partition))


def read_all(servers, partitions):
    """Return the keys and values of each partition by offset, from its start to its current end.

    The client reports the end of a partition only after an empty fetch, which never comes beside a steady producer.
    """
    settings = {"group.id": "-", "enable.auto.commit": False, "enable.partition.eof": True}
    records, unfinished = defaultdict(dict), set(partitions)
    with closing(ck.Consumer(client_settings(servers, READER) | settings)) as consumer:
        starts = {partition: ck.TopicPartition(*partition, 0) for partition in partitions}
        consumer.assign(list(starts.values()))
        while unfinished:
            message = consumer.poll(PATIENCE)
            assert message is not None, f"no response for {unfinished}"
            if not message.error():
                partition = message.topic(), message.partition()
                found = records[partition]
                assert message.offset() > next(reversed(found), -1), f"offset {message.offset()} is out of order"
                found[message.offset()] = message.key(), message.value()
                _, end = consumer.get_watermark_offsets(starts[partition], cached=True)  # as of the latest fetch
                if message.offset() + 1 == end:
                    unfinished.discard(partition)
            elif message.error().code() == ck.KafkaError._PARTITION_EOF:
                unfinished.discard((message.topic(), message.partition()))
    return records


def send(servers, user, partition, key, value):
    """Produce one record with a new client. Return the name of its error, or None."""
    (topic, index), errors = partition, []
    producer = ck.Producer(client_settings(servers, user))
    producer.produce(topic, value, key, index, lambda error, _: errors.append(error and error.name()))
    assert producer.flush(PATIENCE) == 0
    return errors[0]
