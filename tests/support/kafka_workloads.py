"""Kafka applications that check their own results, for runs with restarts or faults. Call each one's `step` repeatedly.

`EVENTS` has JSON records whose `id` is their offset. `observe` takes an operation's name and its duration in seconds.
"""

import json
import time
from contextlib import closing, contextmanager
from itertools import count

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.chaos.process import PATIENCE

EVENTS, COPIES, PARTITIONS, KEYS = "t-events", "t-copies", 3, 50
WIDE, WIDE_PARTITIONS = "t-wide", 1000
GRANTS = "--write=t*", "--read=t*", "--group=g*", "--transactional-id=x*"


def ignore(_name, _seconds):
    pass


@contextmanager
def timed(observe, name):
    began = time.monotonic()
    yield
    observe(name, time.monotonic() - began)


def new_consumer(settings, group, **more):
    return Consumer(settings | {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest"} | more)


def poll(consumer, seconds=0.5):
    """Return the records that have arrived, as soon as there is one."""
    first = consumer.poll(seconds)
    found = [] if first is None else [first, *consumer.consume(1000, 0)]
    assert not [each.error() for each in found if each.error() and each.error().fatal()]
    return [each for each in found if not each.error()]


def committed_offsets(consumer):
    found = consumer.committed([TopicPartition(EVENTS, index) for index in range(PARTITIONS)], PATIENCE)
    assert not any(each.error for each in found), found
    return [max(each.offset, 0) for each in sorted(found, key=lambda each: each.partition)]


def as_offsets(positions):
    return [TopicPartition(EVENTS, *each) for each in enumerate(positions)]


class Events:
    """An idempotent producer. A step sends `burst` records to each partition."""

    def __init__(self, settings, observe=ignore, burst=1, padding=0):
        self._producer = Producer(settings | {"enable.idempotence": True})
        self._observe, self._burst, self._padding, self.sent = observe, burst, "x" * padding, 0

    def _delivered(self, error, message):
        assert not error, error
        assert message.offset() in (None, json.loads(message.value())["id"])  # a duplicate's offset can be unknown
        self._observe("produce", message.latency())

    def step(self):
        for _ in range(self._burst):
            value = json.dumps({"id": self.sent, "sent": time.time(), "padding": self._padding})
            for index in range(PARTITIONS):
                self._producer.produce(EVENTS, value, f"{index}.{self.sent % KEYS}", index, self._delivered)
            self.sent += 1
        self._producer.flush(0.5)  # a latency ends when its report is served

    def close(self):
        assert not self._producer.flush(PATIENCE)


class Follower:
    """The only member of a group. It must skip no record, and get none again that it has committed."""

    def __init__(self, settings, protocol, observe=ignore):
        self._settings, self._protocol, self._observe = settings, protocol, observe
        self._consumer, self._commit_at = None, 0
        self._next, self.committed = [0] * PARTITIONS, [0] * PARTITIONS

    def step(self):
        if self._consumer is None:
            self._consumer = new_consumer(self._settings, f"g-{self._protocol}", **{"group.protocol": self._protocol})
            self._consumer.subscribe([EVENTS])
        for record in poll(self._consumer):
            index, value = record.partition(), json.loads(record.value())
            assert self.committed[index] <= value["id"] == record.offset() <= self._next[index], (index, vars(self))
            self._next[index] = record.offset() + 1
            self._observe(f"{self._protocol} group", time.time() - value["sent"])
        if self._next != self.committed and time.monotonic() > self._commit_at:
            self._commit()

    def _commit(self):
        self._commit_at = time.monotonic() + 1
        try:
            with timed(self._observe, "offset commit"):
                done = self._consumer.commit(offsets=as_offsets(self._next), asynchronous=False)
        except KafkaException:  # the coordinator has moved, or the member must join again
            self._observe("failed offset commit", 0)
        else:
            for each in done:
                if not each.error:
                    self.committed[each.partition] = each.offset

    def close(self):
        if self._consumer is not None:
            self._consumer.close()


class Copier:
    """Copies `EVENTS` to `COPIES` exactly once, with its offsets in the transactions. It aborts every fourth one."""

    def __init__(self, settings, observe=ignore):
        self._settings, self._observe, self._numbers = settings, observe, count(1)
        self._consumer, self._producer, self._records = new_consumer(settings, "g-copier"), None, []
        self.committed = [0] * PARTITIONS

    def _resume(self):
        # librdkafka waits for a group coordinator that has left the cluster until another connection closes.
        own = {"transactional.id": "x-copier", "connections.max.idle.ms": 10_000}
        self._producer, self._records = Producer(self._settings | own), []
        self._producer.init_transactions(PATIENCE)
        stored = committed_offsets(self._consumer)
        assert all(map(int.__ge__, stored, self.committed)), f"rewound from {self.committed} to {stored}"
        self.committed = stored
        self._consumer.assign(as_offsets(stored))

    def _copy(self):
        producer, ends = self._producer, [*self.committed]
        producer.begin_transaction()
        for record in self._records:
            producer.produce(COPIES, record.value(), record.key(), record.partition())
            ends[record.partition()] = record.offset() + 1
        producer.send_offsets_to_transaction(as_offsets(ends), self._consumer.consumer_group_metadata(), PATIENCE)
        if next(self._numbers) % 4:
            producer.commit_transaction(PATIENCE)
            self.committed, self._records = ends, []
        else:
            producer.flush(PATIENCE)
            producer.abort_transaction(PATIENCE)

    def step(self):
        try:
            if self._producer is None:
                self._resume()
            self._records += poll(self._consumer)
            if self._records:
                with timed(self._observe, "transaction"):
                    self._copy()
        except KafkaException as error:
            self._observe(f"failed transaction, {error.args[0].name()}", 0)
            self._producer = None  # its successor aborts what is left

    def close(self):
        self._consumer.close()


def _administer(call, subject, done_before):
    """Repeat a call whose broker has failed, which librdkafka does not. The first attempt may have taken effect."""
    for attempt in range(10):
        [future] = call([subject], request_timeout=PATIENCE).values()
        if (error := future.exception()) is None or (attempt and error.args[0].name() == done_before):
            return
        if error.args[0].name() not in ("_TRANSPORT", "REQUEST_TIMED_OUT", "NOT_COORDINATOR"):
            break
        time.sleep(1)
    raise error


class Churn:
    """A step creates a topic and a group, uses them through new connections, and deletes them."""

    def __init__(self, settings, observe=ignore):
        self._settings, self._observe, self._numbers, self._admin = settings, observe, count(), AdminClient(settings)

    def step(self):
        topic, group = (f"{kind}-churn-{number}" for number in [next(self._numbers)] for kind in "tg")
        with timed(self._observe, "create a topic"):
            _administer(self._admin.create_topics, NewTopic(topic, PARTITIONS), "TOPIC_ALREADY_EXISTS")
        with timed(self._observe, "first produce"):
            (producer := Producer(self._settings)).list_topics(topic, PATIENCE)
            for index in range(PARTITIONS):
                producer.produce(topic, topic, partition=index)
            assert not producer.flush(PATIENCE)
        with closing(new_consumer(self._settings, group)) as consumer:
            consumer.assign([TopicPartition(topic, index, 0) for index in range(PARTITIONS)])
            assert [each.value() for each in consumer.consume(PARTITIONS, PATIENCE)] == [topic.encode()] * PARTITIONS
            consumer.commit(asynchronous=False)
        _administer(self._admin.delete_consumer_groups, group, "GROUP_ID_NOT_FOUND")
        with timed(self._observe, "delete a topic"):
            _administer(self._admin.delete_topics, topic, "UNKNOWN_TOPIC_OR_PART")

    def close(self):
        pass


class Wide:
    """A step writes to the next 20 partitions of `WIDE`, and waits until a consumer of all of them has the records."""

    def __init__(self, settings, observe=ignore):
        self._producer = Producer(settings | {"enable.idempotence": True})
        self._consumer, self._observe, self._sent = new_consumer(settings, "g-wide"), observe, 0
        self._consumer.subscribe([WIDE])
        self._exchange(WIDE_PARTITIONS)

    def _exchange(self, records):
        numbers, self._sent = range(self._sent, self._sent + records), self._sent + records
        for number in numbers:
            self._producer.produce(WIDE, str(number), partition=number % WIDE_PARTITIONS)
        found, deadline = [], time.monotonic() + PATIENCE
        while len(found) < records and time.monotonic() < deadline:
            found += [
                (each.offset() * WIDE_PARTITIONS + each.partition(), int(each.value())) for each in poll(self._consumer)
            ]
        assert sorted(found) == [(number, number) for number in numbers]

    def step(self):
        with timed(self._observe, "20 of 1,000 partitions, producer to consumer"):
            self._exchange(20)

    def close(self):
        self._consumer.close()
